//! `quorate backup verify`

use std::collections::BTreeMap;

use clap::Args;
use quorate_backup::{Manifest, Progress};
use quorate_protocol::{format_timestamp, parse_timestamp};
use serde_json::json;

use super::{
    KeyArgs, completeness_text, damage_as_json, load_catalog, print_damage, run_with_progress,
    select_backup, short_cluster_id,
};
use crate::failure::Failure;
use crate::output::{self, Format};
use crate::runtime;

/// Verify backup integrity by reading all data
///
/// The exit code is 1 if the latest backup of a cluster is damaged or partial, or a backup cannot
/// be read.
#[derive(Args)]
pub(super) struct VerifyArgs {
    /// Backup location
    #[arg(long, value_name = "LOCATION")]
    from: String,

    /// Verify only the latest backup started at or before this time [default: all backups]
    #[arg(long, value_name = "TIME", value_parser = parse_timestamp)]
    at: Option<u64>,

    /// Filter by cluster id or id prefix
    #[arg(long = "cluster", value_name = "ID")]
    of_cluster: Option<String>,

    #[command(flatten)]
    key: KeyArgs,
}

impl VerifyArgs {
    pub(super) fn run(self, format: Format) -> Result<(), Failure> {
        let (backups, unreadable, verified) = runtime::block_on(async {
            let repository = self.key.open(&self.from)?;
            let found = load_catalog(&repository, &self.from).await?;
            let cluster = self.of_cluster.as_deref();
            let backups = match self.at {
                None => found
                    .all
                    .into_iter()
                    .filter(|backup| cluster.is_none_or(|id| backup.cluster.starts_with(id)))
                    .collect(),
                Some(_) => vec![select_backup(&found, cluster, self.at, &self.from)?],
            };
            let damaged = found.damaged;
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
                        "cluster": backup.cluster,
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
                    let state = if is_intact(backup) {
                        completeness_text(backup)
                    } else {
                        "damaged".to_owned()
                    };
                    table.add_row([
                        short_cluster_id(backup).to_owned(),
                        format_timestamp(backup.started_ms),
                        backup.keys().to_string(),
                        state,
                    ]);
                }
                output::lines(&table.trim_fmt())?;
            }
        }
        let latest: BTreeMap<&String, &Manifest> = backups
            .iter()
            .map(|backup| (&backup.cluster, backup))
            .collect();
        Failure::reported_unless(unreadable.is_empty() && latest.into_values().all(is_complete))
    }
}
