//! `quorate backup prune`

use clap::Args;
use quorate_backup::{Error, PruneOptions, PruneSummary, RetentionPolicy, drop_history, prune};
use quorate_protocol::format_timestamp;
use serde_json::json;

use super::choice::{HistoryArgs, history_label};
use super::{KeyArgs, backup_failure, load_catalog, pluralize};
use crate::failure::Failure;
use crate::output::{self, Format, human_bytes, remark};
use crate::runtime;

/// Delete old backups and reclaim their space immediately
///
/// A partial backup never causes the deletion of a complete backup, or of the latest copy of a
/// bucket that the partial backup lacks. If a cluster has several histories, select one with
/// --history. The backups that they share are kept.
///
/// Do not prune a backup that is being restored. Automatic pruning by the nodes has a grace period
/// of one day.
#[derive(Args)]
pub(super) struct PruneArgs {
    /// Backup location
    #[arg(long, value_name = "LOCATION")]
    from: String,

    /// Retention policy: 24h,7d,4w keeps all backups from the last 24 hours, plus 7 daily and 4
    /// weekly backups. Periods without backups do not count, and the latest backup is always kept
    #[arg(long, value_name = "POLICY", required_unless_present = "drop")]
    keep: Option<RetentionPolicy>,

    /// Delete the whole history that --history selects, such as that of a discarded copy
    #[arg(long, requires = "history", conflicts_with = "keep")]
    drop: bool,

    #[command(flatten)]
    source: HistoryArgs,

    /// Only show what would be deleted
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    key: KeyArgs,
}

impl PruneArgs {
    async fn prune(&self) -> Result<PruneSummary, Failure> {
        let repository = self.key.open(&self.from)?;
        let history = if self.source.is_empty() {
            None
        } else {
            let catalog = load_catalog(&repository, &self.from).await?;
            let history = self.source.select_history(&catalog, None, &self.from)?;
            Some(history.id().clone())
        };
        let pruned = match &self.keep {
            Some(policy) => {
                let options = PruneOptions {
                    history: history.as_ref(),
                    at_once: true,
                    dry_run: self.dry_run,
                };
                prune(&repository, policy, options).await
            }
            None => {
                let history = history.expect("--drop requires --history");
                drop_history(&repository, &history, self.dry_run).await
            }
        };
        pruned.map_err(|error| match error {
            Error::UnsupportedVersion { .. } => {
                Failure::new(format!("prune failed: {error}; nothing was deleted"))
            }
            error => backup_failure(error),
        })
    }

    pub(super) fn run(self, format: Format) -> Result<(), Failure> {
        let pruned = runtime::block_on(self.prune())?;
        if format == Format::Json {
            let times = pruned
                .backups
                .iter()
                .map(|old| format_timestamp(old.started_ms));
            return output::json(&json!({
                "deleted": times.collect::<Vec<_>>(),
                "kept": pruned.kept,
                "files": pruned.files,
                "bytes": pruned.bytes,
            }));
        }
        for path in &pruned.unreadable {
            remark(&format!(
                "invalid backup {path}: corrupt or unrecognized file"
            ));
        }
        let would = if self.dry_run { "would be " } else { "" };
        for old in &pruned.backups {
            let cluster = history_label(old, &pruned.backups);
            let time = format_timestamp(old.started_ms);
            output::line(&format!("{cluster}  {time}  {would}deleted"))?;
        }
        output::line(&format!(
            "{} {would}deleted, {} kept: {} {would}freed",
            pluralize(pruned.backups.len() as u64, "backup"),
            pruned.kept,
            human_bytes(pruned.bytes),
        ))
    }
}
