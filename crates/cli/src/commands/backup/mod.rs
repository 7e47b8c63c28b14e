//! `quorate backup`

mod choice;
mod prune;
mod restore;
mod verify;

use std::future::Future;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use nix::unistd::{Gid, Uid, geteuid};
use quorate_backup::{
    BackupCatalog, CorruptFile, CreateOptions, CreateSummary, Error, Inventory, Key, Manifest,
    Progress, Repository, local_directory,
};
use quorate_protocol::{format_seconds, format_timestamp};
use serde_json::json;

use self::choice::history_label;
use self::prune::PruneArgs;
use self::restore::RestoreArgs;
use self::verify::VerifyArgs;
use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::output::{self, Format, human_bytes, remark};
use crate::progress::RunProgress;
use crate::runtime;

/// The default file name of the encryption key.
const KEY_NAME: &str = "backup.key";

/// The interval between progress updates.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Create and restore backups
///
/// A backup contains one merged copy of all buckets, including siblings, expiry times and
/// properties. The cluster stays online. Subsequent backups to the same location are incremental.
///
/// Backups are stored in a directory or in object storage: s3://BUCKET/PATH, gs://BUCKET/PATH or
/// azure://CONTAINER/PATH. Credentials are read from the standard environment variables, such as
/// AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL.
///
/// All data is encrypted. The first backup creates the encryption key, backup.key, next to
/// client.toml. Keep a copy of this file elsewhere: backups cannot be restored without the key.
#[derive(Args)]
pub(crate) struct BackupArgs {
    #[command(subcommand)]
    action: BackupCommand,
}

#[derive(Subcommand)]
enum BackupCommand {
    Create(CreateArgs),
    Restore(RestoreArgs),
    List(ListArgs),
    Verify(VerifyArgs),
    Prune(PruneArgs),
}

#[derive(Args)]
struct KeyArgs {
    /// Backup encryption key file [default: backup.key next to client.toml, or in the current
    /// directory for `quorate dev`]
    #[arg(long, value_name = "FILE", env = "QUORATE_BACKUP_KEY")]
    key: Option<PathBuf>,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Back up all buckets
///
/// Resumes the previous backup if it was interrupted. Unreadable buckets are skipped, which results
/// in a partial backup and exit code 1.
#[derive(Args)]
struct CreateArgs {
    /// Backup location: an existing directory or a URL
    #[arg(long, value_name = "LOCATION")]
    to: String,

    /// Create a full backup that shares no files with earlier backups
    #[arg(long)]
    full: bool,

    /// Read rate limit (0 for unlimited)
    #[arg(long, value_name = "BYTES", default_value_t = CreateOptions::DEFAULT_BYTES_PER_SECOND)]
    bytes_per_second: u64,

    #[command(flatten)]
    key: KeyArgs,
}

/// List the backups
#[derive(Args)]
struct ListArgs {
    /// Backup location
    #[arg(long, value_name = "LOCATION")]
    from: String,

    #[command(flatten)]
    key: KeyArgs,
}

fn backup_failure(error: Error) -> Failure {
    match error {
        Error::NotFound(message) => Failure::NotFound(message),
        error => Failure::new(error),
    }
}

impl KeyArgs {
    fn path(&self) -> Result<PathBuf, Failure> {
        match &self.key {
            Some(path) => Ok(path.clone()),
            // `quorate dev` deletes its directory on exit, so keep the key in the working
            // directory.
            None if self.cluster.config.is_none() => Ok(KEY_NAME.into()),
            None => {
                let config = self.cluster.file()?;
                Ok(config.parent().unwrap_or(Path::new("")).join(KEY_NAME))
            }
        }
    }

    /// Opens a backup repository with an existing key.
    fn open(&self, location: &str) -> Result<Repository, Failure> {
        let key = Key::load(&self.path()?).map_err(backup_failure)?;
        let repository = Repository::open(location, key).map_err(backup_failure)?;
        drop_privileges_to_owner(location)?;
        Ok(repository)
    }

    /// Opens the repository for a new backup, generating the key if this is the first backup.
    async fn open_or_create(&self, location: &str) -> Result<Repository, Failure> {
        let path = self.path()?;
        if path.exists() {
            return self.open(location);
        }
        let key = Key::generate();
        let repository = Repository::open(location, key.clone()).map_err(backup_failure)?;
        if let Some(others) = repository
            .other_keys_warning()
            .await
            .map_err(backup_failure)?
        {
            return Err(Failure::new(format!(
                "backup key {} not found, but {location} is not empty: {others}; pass the existing \
                 key with --key, or use another location",
                path.display()
            )));
        }
        key.save(&path).map_err(backup_failure)?;
        remark(&format!(
            "created backup key {}; keep a copy elsewhere, as backups cannot be restored \
             without it",
            path.display()
        ));
        drop_privileges_to_owner(location)?;
        Ok(repository)
    }
}

/// When running as root on another user's directory, permanently drops privileges to that user.
///
/// The owner could plant symbolic links that make root delete files elsewhere. In addition, the
/// nodes often run as this user and need access to the new files.
fn drop_privileges_to_owner(location: &str) -> Result<(), Failure> {
    let Some(directory) = local_directory(location) else {
        return Ok(());
    };
    if !geteuid().is_root() {
        return Ok(());
    }
    let to_failure = |error: std::io::Error| {
        Failure::new(format!(
            "failed to switch to the owner of {location}: {error}; run the command as that user"
        ))
    };
    let owner = directory.metadata().map_err(to_failure)?;
    let user = Uid::from_raw(owner.uid());
    let group = Gid::from_raw(owner.gid());
    if user.is_root() {
        return Ok(());
    }
    switch_user(user, group).map_err(to_failure)
}

#[cfg(target_os = "linux")]
fn switch_user(user: Uid, group: Gid) -> std::io::Result<()> {
    nix::unistd::setgroups(&[group])?;
    nix::unistd::setgid(group)?;
    Ok(nix::unistd::setuid(user)?)
}

/// Always fails outside Linux, because without `setgroups` the process would keep root's
/// supplementary groups.
#[cfg(not(target_os = "linux"))]
fn switch_user(_user: Uid, _group: Gid) -> std::io::Result<()> {
    Err(std::io::Error::other("switching users requires Linux"))
}

/// Runs an operation while displaying its progress and messages. Ctrl-C interrupts it.
async fn run_with_progress<T>(
    noun: &'static str,
    progress: &Progress,
    resume_hint: &str,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Failure> {
    let mut work = pin!(work);
    let mut stopped = pin!(runtime::stop_signal()?);
    let mut display = RunProgress::start(noun, None, None);
    let result = loop {
        tokio::select! {
            result = &mut work => break result.map_err(backup_failure),
            signal = &mut stopped => {
                break Err(Failure::new(format!("interrupted by {signal}; {resume_hint}")));
            }
            () = tokio::time::sleep(PROGRESS_INTERVAL) => {
                print_remarks(progress, &display);
                display.show(progress.keys(), progress.bytes(), progress.keys_expected());
            }
            () = display.tick() => display.print_line(),
        }
    };
    print_remarks(progress, &display);
    display.finish();
    result
}

fn print_remarks(progress: &Progress, display: &RunProgress) {
    for text in progress.take_remarks() {
        display.suspend(|| remark(&text));
    }
}

/// Formats a count with its noun, such as `1 key` or `2 keys`.
fn pluralize(number: u64, noun: &str) -> String {
    match number {
        1 => format!("1 {noun}"),
        _ => format!("{number} {noun}s"),
    }
}

fn rate_limit(bytes_per_second: u64) -> Option<u64> {
    Some(bytes_per_second).filter(|rate| *rate > 0)
}

impl BackupArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        match self.action {
            BackupCommand::Create(create) => create.run(format),
            BackupCommand::Restore(restore) => restore.run(format),
            BackupCommand::List(list) => list.run(format),
            BackupCommand::Verify(verify) => verify.run(format),
            BackupCommand::Prune(prune) => prune.run(format),
        }
    }
}

impl CreateArgs {
    fn run(self, format: Format) -> Result<(), Failure> {
        let started = Instant::now();
        let created = runtime::block_on(async {
            let client = self.key.cluster.connect().await?;
            let repository = self.key.open_or_create(&self.to).await?;
            let options = CreateOptions {
                bytes_per_second: rate_limit(self.bytes_per_second),
                full: self.full,
                ..CreateOptions::default()
            };
            let progress = Progress::default();
            let create = Box::pin(quorate_backup::create(
                &client,
                &repository,
                options,
                &progress,
            ));
            run_with_progress(
                "keys",
                &progress,
                "rerun the command to resume the backup",
                create,
            )
            .await
        })?;
        let CreateSummary {
            manifest,
            is_continued,
            is_first,
            is_new_history,
            failures,
        } = created;
        if is_first {
            let to = &self.to;
            remark(&format!(
                "no previous backup of this cluster found at {to}; uploaded a full backup (if \
                 unexpected, check that the file system is mounted)"
            ));
        }
        let history = manifest.history.number;
        if is_new_history {
            remark(&format!(
                "this cluster did not make the latest backup, so it was copied or reverted; \
                 started history {history}, which a restore selects with --history {history}"
            ));
        }
        if is_continued {
            remark("resumed interrupted backup");
        }
        if manifest.lacks_region {
            remark("region unreachable: the backup may be missing its latest writes");
        }
        if manifest.may_lack_buckets {
            remark(
                "bucket list may be incomplete: the unreachable nodes could form a write quorum; \
                 run `quorate status`",
            );
        }
        for (bucket, error) in &failures {
            remark(&format!("skipped bucket '{bucket}': {error}"));
        }
        let partial = if manifest.is_partial() {
            "partial "
        } else {
            ""
        };
        let seconds = started.elapsed().as_secs_f64();
        match format {
            Format::Json => output::json(&manifest_to_json(&manifest))?,
            Format::Table => output::line(&format!(
                "{partial}backup of {}: {} in {}, {} uploaded in {seconds:.1} s",
                format_timestamp(manifest.started_ms),
                pluralize(manifest.keys(), "key"),
                pluralize(manifest.user_buckets().count() as u64, "bucket"),
                human_bytes(manifest.uploaded),
            ))?,
        }
        Failure::reported_unless(!manifest.is_partial())
    }
}

/// Describes a backup as damaged, complete or partial, including which buckets are missing.
fn state_text(backup: &Manifest, is_intact: bool) -> String {
    const NAMED_MAX: usize = 3;
    match backup.missing.len() {
        _ if !is_intact => "damaged".to_owned(),
        0 if backup.may_lack_buckets => "complete, but may lack new buckets".to_owned(),
        0 => "complete".to_owned(),
        1..=NAMED_MAX => format!("partial, missing {}", backup.missing.join(", ")),
        missing => format!("partial, missing {missing} buckets"),
    }
}

fn manifest_to_json(manifest: &Manifest) -> serde_json::Value {
    let buckets = manifest
        .user_buckets()
        .map(|bucket| json!({ "name": bucket.name, "keys": bucket.keys }));
    json!({
        "time": format_timestamp(manifest.started_ms),
        "seconds": (manifest.finished_ms - manifest.started_ms) as f64 / 1e3,
        "cluster": manifest.history.cluster,
        "history": manifest.history.number,
        "keys": manifest.keys(),
        "bytes": manifest.bytes(),
        "uploaded": manifest.uploaded,
        "missing_region": manifest.lacks_region,
        "may_lack_buckets": manifest.may_lack_buckets,
        "partial": manifest.is_partial(),
        "missing": manifest.missing,
        "buckets": buckets.collect::<Vec<_>>(),
    })
}

/// Reads all manifests and reports the damaged ones. Fails if there are no backups for this key but
/// the location holds other data.
async fn load_catalog(repository: &Repository, location: &str) -> Result<BackupCatalog, Failure> {
    let backups = BackupCatalog::load(repository)
        .await
        .map_err(backup_failure)?;
    for path in &backups.damaged {
        remark(&format!(
            "invalid backup {path}: corrupt or unrecognized file"
        ));
    }
    for path in backups.archived.iter().cloned() {
        remark(&Error::Archived { path }.to_string());
    }
    if backups.all.is_empty()
        && let Some(others) = repository
            .other_keys_warning()
            .await
            .map_err(backup_failure)?
    {
        return Err(Failure::NotFound(format!(
            "no backup found at {location} for this key: {others}"
        )));
    }
    Ok(backups)
}

fn print_damage(damage: &[CorruptFile]) {
    for CorruptFile { file, buckets } in damage {
        remark(&format!(
            "{file} is damaged or missing (affects {})",
            buckets.join(", ")
        ));
    }
}

fn damage_as_json(damage: &[CorruptFile]) -> Vec<serde_json::Value> {
    damage
        .iter()
        .map(|d| json!({ "file": d.file, "buckets": d.buckets }))
        .collect()
}

impl ListArgs {
    fn run(self, format: Format) -> Result<(), Failure> {
        let (backups, inventory) = runtime::block_on(async {
            let repository = self.key.open(&self.from)?;
            let catalog = load_catalog(&repository, &self.from).await?;
            let inventory = Inventory::list(&repository, None).await;
            let mut inventory = inventory.map_err(backup_failure)?;
            let removed = inventory.remove_archived(&repository, &catalog.all).await;
            removed.map_err(backup_failure)?;
            Ok((catalog.all, inventory))
        })?;
        if format == Format::Json {
            let backups = backups.iter().map(|backup| {
                let mut json = manifest_to_json(backup);
                json["damaged"] = (!inventory.has_all_files(backup)).into();
                json
            });
            return output::json(&json!({ "backups": backups.collect::<Vec<_>>() }));
        }
        if backups.is_empty() {
            remark(&format!("no backup found at {}", self.from));
            return Ok(());
        }
        let headings = [
            "CLUSTER", "TIME", "DURATION", "BUCKETS", "KEYS", "UPLOADED", "SIZE", "STATE",
        ];
        let mut table = output::table(&headings);
        for backup in &backups {
            table.add_row([
                history_label(backup, &backups),
                format_timestamp(backup.started_ms),
                format_seconds((backup.finished_ms - backup.started_ms) / 1_000),
                backup.user_buckets().count().to_string(),
                backup.keys().to_string(),
                human_bytes(backup.uploaded),
                human_bytes(backup.bytes()),
                state_text(backup, inventory.has_all_files(backup)),
            ]);
        }
        output::lines(&table.trim_fmt())
    }
}
