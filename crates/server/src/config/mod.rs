//! The configuration of a node, or of all nodes of a machine: one TOML file. An environment
//! variable or a command-line flag can override every key.
//!
//! A file for several nodes has a table `[nodes.NAME]` for each of them. Keys outside of these
//! tables are for all nodes.
//!
//! Later sources win: first the file, then the environment (`QUORATE_` and the key in capitals),
//! then flags. Unknown keys are errors, because ignoring a mistyped `durability` would lose data.
//! Relative paths in the file are relative to the file's directory. All other relative paths are
//! relative to the current directory.
//!
//! A new setting is one row in `table.rs`. If it belongs to the frontends or to backups,
//! `frontends.rs` or `backups.rs` also puts it into its group.

mod backups;
mod check;
mod error;
mod frontends;
mod key;
mod parse;
mod reserve;
mod shared;
mod size;
mod sizes;
mod sources;
mod table;

use std::collections::BTreeMap;
use std::path::Path;

use quorate_ring::{Layout, NodeSpec};

pub use backups::BackupConfig;
pub use check::ValidatedConfig;
pub use error::{ConfigError, SettingSource};
pub use frontends::FrontendConfig;
pub use key::Key;
pub use reserve::DiskReserve;
pub(crate) use shared::settings_of_nodes;
pub use table::{KEYS, NodeConfig};

/// When a write is acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Durability {
    /// When the write is on disk.
    Fsync,
    /// When the operating system has the write. It survives a crash of the process, but not a power
    /// failure.
    Os,
}

/// The network between the nodes. It determines the timeouts between them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Network {
    /// One data centre or region: round trips of a few milliseconds.
    Lan,
    /// Several regions: round trips of a few hundred milliseconds.
    Wan,
}

impl Network {
    /// The meaning of `auto` for a node with these live layouts. The region in `own` counts only if
    /// no layout contains the node, because a layout may have moved the node to another region.
    pub(crate) fn auto<'a>(own: &NodeSpec, layouts: impl Iterator<Item = &'a Layout>) -> Network {
        let layouts: Vec<&Layout> = layouts.collect();
        let placed = layouts.iter().find_map(|layout| layout.node(own.id));
        let region = placed.unwrap_or(own).region.as_str();
        let is_local = |layout: &&Layout| layout.regions().all(|other| other == region);
        if layouts.iter().all(is_local) {
            Network::Lan
        } else {
            Network::Wan
        }
    }
}

/// The format of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LogFormat {
    /// Text for people.
    #[default]
    Text,
    /// One JSON document per line, for programs.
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
    /// Any [`ConfigError`]. It names the source, the key and the remedy. An unknown `QUORATE_…`
    /// variable is an error too, unless it belongs to another command or Kubernetes sets it for a
    /// service.
    pub fn load_all(
        path: &Path,
        env: impl IntoIterator<Item = (String, String)>,
        overrides: BTreeMap<String, String>,
    ) -> Result<Vec<Self>, ConfigError> {
        sources::load(path, env, overrides)
    }

    /// Reads all files that the configuration names, and checks that they are consistent:
    /// - The layout or `node` contains this node.
    /// - The certificate belongs to this node and this cluster.
    /// - The secret is well-formed.
    ///
    /// # Errors
    ///
    /// Any [`ConfigError`]. This function changes no file.
    pub fn check(&self) -> Result<ValidatedConfig, ConfigError> {
        check::check(self)
    }
}
