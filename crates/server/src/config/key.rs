//! The metadata of one configuration key.

/// A key of the configuration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Key {
    /// The key's name in the file. The flag has the same name with `-` for `_`.
    pub name: &'static str,
    /// The default value. `None` if the key is required.
    pub default: Option<&'static str>,
    /// A description of the key for people.
    pub meaning: &'static str,
    pub(super) scope: Scope,
    pub(super) form: ValueKind,
}

/// Which nodes have the same value for a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Scope {
    /// A new node takes over the value of the other nodes.
    Shared,
    /// The key describes a single node, for example its files. `http_insecure` is such a key,
    /// because it permits one `http_listen`.
    Own,
    /// Like `Own`. In addition, two nodes of a machine must have different values.
    Unique,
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

    /// Whether a gateway without a node has this key too.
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
