//! The configuration of a node, or of all nodes of a machine: one TOML file. An environment
//! variable or a command-line flag can override every key.
//!
//! A file for several nodes has one `[nodes.NAME]` table per node. Top-level keys apply to all
//! nodes.
//!
//! Later sources win: first the file, then the environment (`QUORATE_` and the key in capitals),
//! then flags. Unknown keys are errors, because ignoring a mistyped `durability` would lose data.
//! Relative paths in the file are relative to the file's directory. All other relative paths are
//! relative to the current directory.
//!
//! To add a setting, add a row to `table.rs`. A frontend or backup setting also needs a field in
//! `frontends.rs` or `backups.rs`. Then `QUORATE_UPDATE_DOCS=1 cargo test -p quorate-server --lib
//! the_settings_reference` updates `docs/reference/settings.md`.

mod addresses;
mod backups;
mod changed_defaults;
mod check;
mod editor;
mod error;
mod frontends;
mod key;
mod parse;
#[cfg(test)]
mod reference;
mod reserve;
mod shared;
mod size;
mod sizes;
mod sources;
mod table;

use std::collections::BTreeMap;
use std::path::Path;

use quorate_ring::{Layout, NodeSpec};

pub use addresses::ClientAddresses;
pub use backups::BackupConfig;
pub(crate) use changed_defaults::missing_explicit_settings;
pub use check::ValidatedConfig;
pub(crate) use editor::ConfigEditor;
pub use error::{ConfigError, SettingSource};
pub use frontends::FrontendConfig;
pub use key::Key;
pub use quorate_storage::disk::Durability;
pub use reserve::DiskReserve;
pub(crate) use shared::read_shared_settings;
pub use size::parse as parse_size;
pub use sources::read_settings;
pub use table::{KEYS, NodeConfig};

/// The network profile, which determines the timeouts between nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Network {
    /// One data centre or region: round trips of a few milliseconds.
    Lan,
    /// Several regions: round trips of a few hundred milliseconds.
    Wan,
}

impl Network {
    /// Resolves `network = "auto"` from the live layouts. The region in `own` is used only if no
    /// layout contains the node, because a layout may have moved the node to another region.
    pub(crate) fn auto<'a>(own: &NodeSpec, layouts: impl Iterator<Item = &'a Layout>) -> Network {
        let layouts: Vec<&Layout> = layouts.collect();
        let placed = layouts.iter().find_map(|layout| layout.node(own.id));
        let region = placed.unwrap_or(own).region.as_str();
        if layouts
            .iter()
            .all(|layout| layout.regions().all(|other| other == region))
        {
            Network::Lan
        } else {
            Network::Wan
        }
    }
}

/// The log output format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

impl std::str::FromStr for LogFormat {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "text" => Ok(LogFormat::Text),
            "json" => Ok(LogFormat::Json),
            _ => Err("expected \"text\" or \"json\"".to_owned()),
        }
    }
}

impl NodeConfig {
    /// Like [`NodeConfig::load_all`], for a file with only one node. Other nodes are ignored.
    ///
    /// # Errors
    ///
    /// Any [`ConfigError`].
    pub fn load(
        path: &Path,
        env: impl IntoIterator<Item = (String, String)>,
        overrides: BTreeMap<String, String>,
    ) -> Result<Self, ConfigError> {
        let mut nodes = Self::load_all(path, env, overrides)?;
        Ok(nodes.remove(0))
    }

    /// Reads the configurations of all nodes in a file. Reads the file, then the `QUORATE_…`
    /// variables in `env`, then `overrides`, which maps keys to values as given by flags.
    ///
    /// # Errors
    ///
    /// Any [`ConfigError`], which names the source, the key and the fix. An unknown `QUORATE_…`
    /// variable is also an error, unless it belongs to another tool or is a Kubernetes service
    /// variable.
    pub fn load_all(
        path: &Path,
        env: impl IntoIterator<Item = (String, String)>,
        overrides: BTreeMap<String, String>,
    ) -> Result<Vec<Self>, ConfigError> {
        sources::load_text(path, &sources::read_file(path)?, env, overrides)
    }

    /// Reads all files that the configuration names, and checks that they are consistent:
    /// - The layout or `node` contains this node.
    /// - The certificate belongs to this node and this cluster.
    /// - The secret is well-formed.
    ///
    /// # Errors
    ///
    /// Any [`ConfigError`]. No file is modified.
    pub fn check(&self) -> Result<ValidatedConfig, ConfigError> {
        check::check(self)
    }

    /// Checks that each node whose data is from before 0.4.0 sets the keys whose defaults have
    /// changed since. Call it before any of the nodes starts.
    ///
    /// # Errors
    ///
    /// [`ConfigError::ChangedDefaults`]. No file is modified.
    pub fn check_upgrade(nodes: &[NodeConfig]) -> Result<(), ConfigError> {
        nodes.iter().try_for_each(changed_defaults::check)
    }

    /// Returns the node with the lowest id, which the machine has had for the longest time. Nodes
    /// whose files are unusable come last.
    #[must_use]
    pub fn oldest(nodes: Vec<NodeConfig>) -> Option<NodeConfig> {
        let id = |node: &NodeConfig| node.check().map_or(u64::MAX, |checked| checked.id.0);
        nodes.into_iter().min_by_key(id)
    }

    /// Checks that the nodes behind a machine address belong to one cluster. Their machine names
    /// may differ, because a node's files keep the name from before a `cluster relocate`. It skips
    /// nodes whose files are unusable, because those must not keep the others from starting.
    ///
    /// # Errors
    ///
    /// A [`ConfigError`] that names two nodes that differ.
    pub fn check_machine(nodes: &[NodeConfig]) -> Result<(), ConfigError> {
        addresses::check_identities(nodes)
    }
}
