//! `quorate backup restore`

use std::collections::BTreeMap;
use std::time::Instant;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use quorate_backup::{KeySelection, Progress, RestoreOptions, RestoreSummary, bucket_flags};
use quorate_protocol::{format_timestamp, shell_word};
use serde_json::json;

use super::choice::HistoryArgs;
use super::{
    KeyArgs, damage_as_json, load_catalog, pluralize, print_damage, rate_limit, run_with_progress,
};
use crate::failure::Failure;
use crate::output::{self, Format, remark};
use crate::runtime;
use crate::timestamp::parse_timestamp;

/// Restore a backup into this cluster
///
/// The target cluster may have any number of nodes. Each bucket is closed to clients until it has
/// all its keys. Non-empty buckets are skipped; use --bucket and --as to restore them under another
/// name. A bucket is also skipped if it exists with a different consistency, cannot be created or
/// written, or is missing from a partial backup. The remaining buckets are still restored, but the
/// exit code is 1.
///
/// To bring deleted keys back into a live bucket, use --missing-only.
#[derive(Args)]
#[command(group(ArgGroup::new("selection").multiple(true).requires("missing_only")))]
pub(super) struct RestoreArgs {
    /// Backup location
    #[arg(long, value_name = "LOCATION")]
    from: String,

    /// Restore the latest backup started at or before this time, such as 2030-01-31T12:00:00Z
    /// [default: latest]
    #[arg(long, value_name = "TIME", value_parser = parse_timestamp, overrides_with = "at")]
    at: Option<u64>,

    #[command(flatten)]
    history: HistoryArgs,

    /// Buckets to restore, comma-separated [default: all]
    #[arg(long = "bucket", value_name = "BUCKET", value_delimiter = ',')]
    buckets: Vec<String>,

    /// Restore a single bucket under this name
    #[arg(
        long = "as",
        value_name = "NAME",
        requires = "buckets",
        overrides_with = "new_name"
    )]
    new_name: Option<String>,

    /// Resume an interrupted restore of the same backup. Buckets that are open again are not
    /// changed
    #[arg(
        long = "continue",
        overrides_with = "continues",
        conflicts_with = "selection"
    )]
    continues: bool,

    /// Keep the bucket open, and restore only the selected keys that are absent on all primaries.
    /// Existing keys are reported and left unchanged
    #[arg(
        long,
        requires_all = ["buckets", "selection"],
        conflicts_with_all = ["continues", "credentials"]
    )]
    missing_only: bool,

    /// With --missing-only, a key to restore (repeatable)
    #[arg(
        long = "only-key",
        value_name = "KEY",
        group = "selection",
        value_parser = NonEmptyStringValueParser::new()
    )]
    keys: Vec<String>,

    /// With --missing-only, restore the keys with this prefix (repeatable)
    #[arg(
        long = "prefix",
        value_name = "PREFIX",
        group = "selection",
        value_parser = NonEmptyStringValueParser::new()
    )]
    prefixes: Vec<String>,

    /// Also restore client credentials from the latest backup, keeping existing ones. Tokens
    /// revoked after that backup become valid again. The exit code is 1 if the backup has no
    /// credentials
    #[arg(long, overrides_with = "credentials")]
    credentials: bool,

    /// Write rate limit (0 for unlimited)
    #[arg(long, value_name = "BYTES", default_value_t = 0)]
    bytes_per_second: u64,

    #[command(flatten)]
    key: KeyArgs,
}

impl RestoreArgs {
    /// Returns the flags that resume this restore. They can be appended to the original command
    /// line.
    fn resume_flags(&self) -> String {
        let mut flags = Vec::new();
        for bucket in &self.buckets {
            flags.push(self.flags_for_bucket(bucket));
        }
        if self.credentials {
            flags.push("--credentials".to_owned());
        }
        flags.push("--continue".to_owned());
        flags.join(" ")
    }

    fn flags_for_bucket(&self, bucket: &str) -> String {
        bucket_flags(bucket, self.new_name.as_deref().unwrap_or(bucket))
    }

    pub(super) fn run(mut self, format: Format) -> Result<(), Failure> {
        self.buckets.dedup();
        let started = Instant::now();
        let mut buckets: BTreeMap<String, String> = BTreeMap::new();
        for bucket in &self.buckets {
            buckets.insert(bucket.clone(), bucket.clone());
        }
        if let Some(name) = &self.new_name {
            let [bucket] = &self.buckets[..] else {
                return Err(Failure::Usage(
                    "--as requires exactly one --bucket".to_owned(),
                ));
            };
            buckets.insert(bucket.clone(), name.clone());
        }
        let mut options = RestoreOptions {
            buckets: Some(buckets).filter(|buckets| !buckets.is_empty()),
            continues: self.continues,
            missing_only: self.missing_only.then(|| KeySelection {
                keys: self.keys.iter().cloned().collect(),
                prefixes: self.prefixes.iter().cloned().collect(),
            }),
            credentials: self.credentials,
            history: None,
            bytes_per_second: rate_limit(self.bytes_per_second),
        };
        let (backups, history, manifest, restored) = runtime::block_on_workers(async {
            let client = self.key.cluster.connect().await?;
            let repository = self.key.open(&self.from)?;
            let backups = load_catalog(&repository, &self.from).await?;
            let (history, manifest) = self.history.select_backup(&backups, self.at, &self.from)?;
            options.history = Some(history.clone());
            let time = format_timestamp(manifest.started_ms);
            remark(&format!("restoring backup from {time}"));
            let progress = Progress::default();
            let restore =
                quorate_backup::restore(&client, &repository, &manifest, &options, &progress);
            let restored = run_with_progress(
                "keys",
                &progress,
                "the restore is incomplete",
                Box::pin(restore),
            )
            .await;
            let has_begun = progress.keys() > 0 || progress.keys_expected().is_some();
            if restored.is_err() && has_begun && !self.missing_only {
                let cluster = history.short_cluster();
                let number = history.number;
                let flags = self.resume_flags();
                remark(&format!(
                    "the buckets stay closed to clients; to resume, rerun with: --at {time} \
                     --cluster {cluster} --history {number} {flags}"
                ));
            }
            let restored = restored?;
            Ok((backups, history, manifest, restored))
        })?;
        if let Some(ms) = restored.credentials_ms {
            let time = format_timestamp(ms);
            remark(&format!(
                "restored credentials from {time}: tokens and certificates revoked since then \
                 are valid again; review `quorate access list` and revoke them"
            ));
        }
        print_damage(&restored.damage);
        for (bucket, reason) in &restored.left_out {
            remark(&format!("skipped bucket '{bucket}': {reason}"));
        }
        let mut missing = Vec::new();
        for bucket in &restored.missing {
            let latest = backups.latest_with_bucket(&history, bucket);
            let time = latest.map(|latest| format_timestamp(latest.started_ms));
            let hint = match &time {
                Some(time) if bucket == quorate_protocol::CLUSTER_BUCKET => {
                    format!("credentials were last backed up at {time}")
                }
                Some(time) => {
                    let flags = self.flags_for_bucket(bucket);
                    format!("restore the bucket's latest backup with --at {time} {flags}")
                }
                None => "bucket not found in any backup".to_owned(),
            };
            remark(&format!(
                "partial backup is missing bucket '{bucket}'; {hint}"
            ));
            missing.push(json!({ "bucket": bucket, "latest_backup": time }));
        }
        for rejected in &restored.rejected {
            remark(&format!("not restored: {rejected}"));
        }
        print_unrestored_keys(&restored);
        for bucket in &restored.closed {
            remark(&format!(
                "bucket '{bucket}' is incomplete and stays closed to clients; rerun with \
                 --continue, or accept its state with `quorate bucket open {}`",
                shell_word(bucket)
            ));
        }
        let existing: Vec<_> = restored
            .existing
            .iter()
            .map(|(bucket, key)| json!({ "bucket": bucket, "key": key }))
            .collect();
        let seconds = started.elapsed().as_secs_f64();
        match format {
            Format::Json => output::json(&json!({
                "time": format_timestamp(manifest.started_ms),
                "keys": restored.keys,
                "present": restored.present,
                "existing": existing,
                "closed": restored.closed,
                "expired": restored.expired,
                "lost": restored.lost,
                "rejected": restored.rejected_count,
                "skipped": restored.left_out.keys().collect::<Vec<_>>(),
                "missing": missing,
                "corruption": damage_as_json(&restored.damage),
                "seconds": seconds,
            }))?,
            Format::Table => output::line(&format!(
                "{} restored in {seconds:.1} s, {} already present, {} expired, {} rejected, {} \
                 lost",
                pluralize(restored.keys, "key"),
                restored.present,
                restored.expired,
                restored.rejected_count,
                restored.lost,
            ))?,
        }
        Failure::reported_unless(restored.is_complete())
    }
}

/// Reports the keys and prefixes that `--missing-only` has selected, but not restored.
fn print_unrestored_keys(restored: &RestoreSummary) {
    for (bucket, key) in &restored.existing {
        let key = output::escape(key);
        remark(&format!(
            "key '{key}' exists in bucket '{bucket}'; left unchanged"
        ));
    }
    let unlisted = restored.present - restored.existing.len() as u64;
    if !restored.existing.is_empty() && unlisted > 0 {
        remark(&format!("{unlisted} more existing keys are not listed"));
    }
    let keys = restored.unmatched.keys.iter().map(|key| ("key", key));
    let prefixes = restored
        .unmatched
        .prefixes
        .iter()
        .map(|prefix| ("prefix", prefix));
    for (noun, text) in keys.chain(prefixes) {
        let text = output::escape(text);
        remark(&format!(
            "{noun} '{text}' not found in this backup; select an earlier one with --at"
        ));
    }
}
