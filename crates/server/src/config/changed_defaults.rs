//! The defaults that changed in 0.4.0. A node with older data must set them explicitly, because
//! the new defaults could lock its clients out, and the old ones are unsafe.

use quorate_storage::disk::was_created_before_0_4;

use super::sources::MergedSettings;
use super::{ConfigError, NodeConfig};

/// A setting whose default has changed.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct ChangedDefault {
    key: &'static str,
    /// The new and the old value, with their effects.
    choices: &'static str,
}

const CHANGED_DEFAULTS: &[ChangedDefault] = &[
    ChangedDefault {
        key: "http_authentication",
        choices: "\"token\" (the new default: HTTP and Redis clients need a token) or \"none\" \
                  (as before: anyone who can connect has all roles)",
    },
    ChangedDefault {
        key: "auto_create_buckets",
        choices: "false (the new default: new buckets must be created) or true (as before: a \
                  write creates its bucket; keep this while you may roll back)",
    },
];

impl ChangedDefault {
    fn describe(&self) -> String {
        format!("{} = {}", self.key, self.choices)
    }
}

/// Describes the changed defaults that these lines of TOML do not set, each with its values.
pub(crate) fn missing_explicit_settings(lines: &str) -> Vec<String> {
    CHANGED_DEFAULTS
        .iter()
        .filter(|changed| !lines.lines().any(|line| line.starts_with(changed.key)))
        .map(ChangedDefault::describe)
        .collect()
}

impl MergedSettings<'_> {
    /// Returns the changed defaults that are in effect, because no source sets their keys.
    pub(super) fn changed_defaults(&self) -> Vec<&'static ChangedDefault> {
        CHANGED_DEFAULTS
            .iter()
            .filter(|changed| !self.is_explicit(changed.key))
            .collect()
    }
}

/// See [`NodeConfig::check_upgrade`].
pub(super) fn check(node: &NodeConfig) -> Result<(), ConfigError> {
    if node.changed_defaults.is_empty() || !was_created_before_0_4(&node.data_dir) {
        return Ok(());
    }
    let settings = node
        .changed_defaults
        .iter()
        .map(|changed| changed.describe())
        .collect();
    Err(ConfigError::ChangedDefaults {
        config: node.file.clone(),
        data_dir: node.data_dir.clone(),
        settings,
    })
}
