//! The roles that a credential can be granted.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The permissions of a credential.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Read keys, list them, and show the properties of buckets.
    Read,
    /// Everything that `read` allows, and write and delete keys.
    Write,
    /// List, create, change and drop buckets.
    Buckets,
    /// Read the metrics, the status of the nodes, request samples, and the list of credentials.
    Metrics,
    /// Everything that `metrics` allows, and change the cluster: its layout, repairs, credentials.
    /// Also list the buckets, unless the credential is limited to some buckets.
    Operator,
}

impl Role {
    /// All roles.
    pub const ALL: [Role; 5] = [
        Role::Read,
        Role::Write,
        Role::Buckets,
        Role::Metrics,
        Role::Operator,
    ];

    /// The role's user-facing name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Role::Read => "read",
            Role::Write => "write",
            Role::Buckets => "buckets",
            Role::Metrics => "metrics",
            Role::Operator => "operator",
        }
    }

    /// Whether this role allows everything that `other` allows.
    pub(crate) fn includes(self, other: Role) -> bool {
        self == other
            || matches!(
                (self, other),
                (Role::Write, Role::Read) | (Role::Operator, Role::Metrics)
            )
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Role::ALL.into_iter().find(|role| role.name() == text);
        found.ok_or_else(|| {
            let names = Role::ALL.map(Role::name).join(", ");
            format!("invalid role '{text}': expected one of {names}")
        })
    }
}
