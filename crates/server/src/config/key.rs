//! The metadata of one configuration key.

/// A configuration key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Key {
    /// The key's name in the file. The flag has the same name with `-` for `_`.
    pub name: &'static str,
    /// The default value. `None` if the key is required.
    pub default: Option<&'static str>,
    /// The key's help text.
    pub meaning: &'static str,
    pub(super) scope: Scope,
    pub(super) form: ValueKind,
}

/// Whether a key's value is shared between nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Scope {
    /// A new node inherits the value from the existing nodes.
    Shared,
    /// The value is specific to one node, such as a file path. This includes `http_insecure`,
    /// because it approves one particular `http_listen` address.
    Own,
    /// Like `Own`, and the value must also differ between nodes on the same machine.
    Unique,
    /// The value applies to the whole process, so a `[nodes.NAME]` table cannot set it.
    Machine,
}

/// The TOML type that a key accepts in addition to strings and integers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ValueKind {
    Text,
    Flag,
    List,
}

impl Key {
    /// The environment variable for this key.
    #[must_use]
    pub fn variable(&self) -> String {
        format!("QUORATE_{}", self.name.to_uppercase())
    }

    /// Whether this key also applies to a standalone gateway.
    #[must_use]
    pub fn is_for_gateways(&self) -> bool {
        self.name.starts_with("http_")
            || self.name == "credential_percent"
            || matches!(
                self.name,
                "admin_listen" | "redis_listen" | "redis_scripts" | "value_bytes_max"
            )
    }
}
