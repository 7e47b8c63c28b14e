//! `quorate backup verify`

use std::collections::BTreeMap;

use clap::Args;
use quorate_backup::{Manifest, Progress};
use quorate_protocol::{parse_timestamp, timestamp_text};
use serde_json::json;

use super::{KeyArgs, choose, damage_as_json, load, print_damage, short, state, watch};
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
            let found = load(&repository, &self.from).await?;
            let cluster = self.of_cluster.as_deref();
            let backups = match self.at {
                None => {
                    let is_meant = |b: &Manifest| cluster.is_none_or(|c| b.cluster.starts_with(c));
                    found.all.into_iter().filter(is_meant).collect()
                }
                Some(_) => vec![choose(&found, cluster, self.at, &self.from)?],
            };
            let damaged = found.damaged;
            if backups.is_empty() {
                let what = format!("no matching backup found at {}", self.from);
                return Err(Failure::NotFound(what));
            }
            let progress = Progress::default();
            let verify = quorate_backup::verify(&repository, &backups, &progress);
            let verified = watch("files", &progress, "no changes were made", verify).await?;
            Ok((backups, damaged, verified))
        })?;
        print_damage(&verified.damage);
        let is_intact = |backup: &Manifest| verified.damage_of(backup).next().is_none();
        let is_complete = |backup: &Manifest| is_intact(backup) && !backup.is_partial();
        match format {
            Format::Json => {
                let backups = backups.iter().map(|backup| {
                    json!({
                        "cluster": backup.cluster,
                        "time": timestamp_text(backup.started_ms),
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
                        state(backup)
                    } else {
                        "damaged".to_owned()
                    };
                    table.add_row([
                        short(backup).to_owned(),
                        timestamp_text(backup.started_ms),
                        backup.keys().to_string(),
                        state,
                    ]);
                }
                output::lines(&table.trim_fmt())?;
            }
        }
        let latest = backups.iter().map(|backup| (&backup.cluster, backup));
        let latest: BTreeMap<&String, &Manifest> = latest.collect();
        Failure::reported_unless(unreadable.is_empty() && latest.into_values().all(is_complete))
    }
}
