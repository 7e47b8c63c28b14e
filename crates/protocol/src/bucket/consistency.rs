//! The consistency model of a bucket.

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

/// The consistency model of a bucket, fixed at creation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Consistency {
    /// Writes succeed on each side of a network partition, and the replicas converge afterwards.
    #[default]
    Eventual,
    /// The gets and writes of each key or group are linearizable. They fail without a majority of
    /// the primaries.
    Linearizable,
}

impl Consistency {
    /// Returns the user-facing name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Consistency::Eventual => "eventual",
            Consistency::Linearizable => "linearizable",
        }
    }

    /// Whether this is [`Consistency::Linearizable`].
    #[must_use]
    pub fn is_linearizable(self) -> bool {
        self == Consistency::Linearizable
    }
}

impl std::str::FromStr for Consistency {
    type Err = String;

    /// Parses a user-facing name.
    fn from_str(text: &str) -> Result<Self, String> {
        let all = [Consistency::Eventual, Consistency::Linearizable];
        let known = all.into_iter().find(|model| model.name() == text);
        known.ok_or_else(|| {
            format!("invalid consistency '{text}': expected eventual or linearizable")
        })
    }
}

impl std::fmt::Display for Consistency {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}
