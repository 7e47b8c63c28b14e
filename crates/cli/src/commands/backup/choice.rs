//! The choice of a history and a backup, for all commands that read a backup location.

use clap::Args;
use quorate_backup::{BackupCatalog, History, HistoryChoice, HistoryId, Manifest};
use quorate_protocol::format_timestamp;

use super::backup_failure;
use crate::failure::Failure;

#[derive(Args)]
pub(super) struct HistoryArgs {
    /// Cluster id or id prefix, if the location contains backups of several clusters
    #[arg(long = "cluster", value_name = "ID", overrides_with = "of_cluster")]
    of_cluster: Option<String>,

    /// History number, if a copy of the cluster has made backups in the same location
    #[arg(long, value_name = "NUMBER", overrides_with = "history")]
    history: Option<u32>,
}

impl HistoryArgs {
    fn choice(&self) -> HistoryChoice<'_> {
        HistoryChoice {
            cluster: self.of_cluster.as_deref(),
            history: self.history,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.of_cluster.is_none() && self.history.is_none()
    }

    /// Returns all backups that the flags allow.
    pub(super) fn matching_backups(&self, catalog: &BackupCatalog) -> Vec<Manifest> {
        let backups = catalog.all.iter();
        backups
            .filter(|backup| self.choice().matches(&backup.history))
            .cloned()
            .collect()
    }

    /// Selects one history. If the flags allow several, fails and lists them.
    pub(super) fn select_history<'a>(
        &self,
        catalog: &'a BackupCatalog,
        at: Option<u64>,
        location: &str,
    ) -> Result<History<'a>, Failure> {
        let history = catalog.choose(self.choice(), at).map_err(backup_failure)?;
        history.ok_or_else(|| not_found(at, location))
    }

    /// Selects one history, and its latest backup that started at or before `at`.
    pub(super) fn select_backup(
        &self,
        catalog: &BackupCatalog,
        at: Option<u64>,
        location: &str,
    ) -> Result<(HistoryId, Manifest), Failure> {
        let history = self.select_history(catalog, at, location)?;
        let backup = history.latest(at).ok_or_else(|| not_found(at, location))?;
        Ok((history.id().clone(), backup.clone()))
    }
}

fn not_found(at: Option<u64>, location: &str) -> Failure {
    Failure::NotFound(match at {
        None => format!("no matching backup found at {location}"),
        Some(at) => format!(
            "no backup found at {location} that started at or before {}; see `quorate backup list`",
            format_timestamp(at)
        ),
    })
}

/// Names a backup's cluster in a table of `all` backups, and its history if there is a later one.
pub(super) fn history_label(backup: &Manifest, all: &[Manifest]) -> String {
    let id = &backup.history;
    let has_copies = all
        .iter()
        .any(|other| other.history.cluster == id.cluster && other.history.number > 1);
    if has_copies {
        format!("{} history {}", id.short_cluster(), id.number)
    } else {
        id.short_cluster().to_owned()
    }
}
