//! `quorate backup verify`

use std::collections::BTreeMap;

use clap::Args;
use quorate_backup::{HistoryId, Manifest, Progress};
use quorate_protocol::format_timestamp;
use serde_json::json;

use super::choice::{HistoryArgs, history_label};
use super::{KeyArgs, damage_as_json, load_catalog, print_damage, run_with_progress, state_text};
use crate::failure::Failure;
use crate::output::{self, Format};
use crate::runtime;
use crate::timestamp::parse_timestamp;

/// Verify backup integrity by reading all data
///
/// The exit code is 1 if a backup is damaged or cannot be read, or if the latest backup of a
/// history is partial.
#[derive(Args)]
pub(super) struct VerifyArgs {
    /// Backup location
    #[arg(long, value_name = "LOCATION")]
    from: String,

    /// Verify only the latest backup started at or before this time [default: all backups]
    #[arg(long, value_name = "TIME", value_parser = parse_timestamp)]
    at: Option<u64>,

    #[command(flatten)]
    history: HistoryArgs,

    #[command(flatten)]
    key: KeyArgs,
}

impl VerifyArgs {
    pub(super) fn run(self, format: Format) -> Result<(), Failure> {
        let (backups, unreadable, verified) = runtime::block_on(async {
            let repository = self.key.open(&self.from)?;
            let found = load_catalog(&repository, &self.from).await?;
            let backups = match self.at {
                None => self.history.matching_backups(&found),
                Some(_) => vec![self.history.select_backup(&found, self.at, &self.from)?.1],
            };
            let damaged = [found.damaged, found.archived].concat();
            if backups.is_empty() {
                let message = format!("no matching backup found at {}", self.from);
                return Err(Failure::NotFound(message));
            }
            let progress = Progress::default();
            let verify = quorate_backup::verify(&repository, &backups, &progress);
            let verified =
                run_with_progress("files", &progress, "no changes were made", verify).await?;
            Ok((backups, damaged, verified))
        })?;
        print_damage(&verified.damage);
        let is_intact = |backup: &Manifest| verified.damaged_files(backup).next().is_none();
        let is_complete = |backup: &Manifest| is_intact(backup) && !backup.is_partial();
        match format {
            Format::Json => {
                let backups = backups.iter().map(|backup| {
                    json!({
                        "cluster": backup.history.cluster,
                        "history": backup.history.number,
                        "time": format_timestamp(backup.started_ms),
                        "complete": is_complete(backup),
                        "partial": backup.is_partial(),
                        "missing": backup.missing,
                    })
                });
                output::json(&json!({
                    "backups": backups.collect::<Vec<_>>(),
                    "unreadable": unreadable,
                    "files": verified.files,
                    "bytes": verified.bytes,
                    "corruption": damage_as_json(&verified.damage),
                }))?;
            }
            Format::Table => {
                let mut table = output::table(&["CLUSTER", "TIME", "KEYS", "STATE"]);
                for backup in &backups {
                    table.add_row([
                        history_label(backup, &backups),
                        format_timestamp(backup.started_ms),
                        backup.keys().to_string(),
                        state_text(backup, is_intact(backup)),
                    ]);
                }
                output::lines(&table.trim_fmt())?;
            }
        }
        let latest: BTreeMap<&HistoryId, &Manifest> = backups
            .iter()
            .map(|backup| (&backup.history, backup))
            .collect();
        let are_intact = unreadable.is_empty() && verified.damage.is_empty();
        Failure::reported_unless(are_intact && latest.into_values().all(is_complete))
    }
}
