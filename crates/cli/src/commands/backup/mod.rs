//! `quorate backup`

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
    BackupCatalog, CorruptFile, CreateOptions, CreateSummary, Error, Key, Manifest, Progress,
    PruneOptions, Repository, RetentionPolicy, directory_of,
};
use quorate_protocol::{span_text, timestamp_text};
use serde_json::json;

use self::restore::RestoreArgs;
use self::verify::VerifyArgs;
use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::output::{self, Format, human_bytes, remark};
use crate::progress::RunProgress;
use crate::runtime;

/// The name of the key's file, if the user gives none.
const KEY_NAME: &str = "backup.key";

/// How often the progress is shown.
const SHOW_EVERY: Duration = Duration::from_millis(100);

/// Create and restore backups
///
/// A backup contains one merged copy of all buckets, including siblings, expiry times and
/// properties. The cluster stays online. Subsequent backups to the same location are incremental.
///
/// Backups are stored in a directory or in object storage: s3://BUCKET/PATH, gs://BUCKET/PATH or
/// azure://CONTAINER/PATH. Credentials are read from the usual variables, such as
/// AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL.
///
/// All data is encrypted. The key is in the file backup.key beside client.toml, and the first
/// backup creates it. Keep a copy of this file elsewhere: without it, no backup can be restored.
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

/// Delete old backups and reclaim their space immediately
///
/// Partial backups never displace a complete one, or the latest copy of a bucket that they lack.
///
/// Do not prune a backup that is being restored. Automatic pruning by the nodes has a grace period
/// of one day.
#[derive(Args)]
struct PruneArgs {
    /// Backup location
    #[arg(long, value_name = "LOCATION")]
    from: String,

    /// Retention policy: 24h,7d,4w keeps all backups from the last 24 hours, plus 7 daily and 4
    /// weekly backups. Periods without backups do not count, and the latest backup is always kept
    #[arg(long, value_name = "POLICY")]
    keep: RetentionPolicy,

    /// Only show what would be deleted
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    key: KeyArgs,
}

fn failure(error: Error) -> Failure {
    match error {
        Error::NotFound(what) => Failure::NotFound(what),
        error => Failure::new(error),
    }
}

impl KeyArgs {
    fn path(&self) -> Result<PathBuf, Failure> {
        match &self.key {
            Some(path) => Ok(path.clone()),
            // The directory of `quorate dev` is deleted at its end.
            None if self.cluster.config.is_none() => Ok(KEY_NAME.into()),
            None => {
                let config = self.cluster.file()?;
                Ok(config.parent().unwrap_or(Path::new("")).join(KEY_NAME))
            }
        }
    }

    /// Opens the place of existing backups.
    fn open(&self, place: &str) -> Result<Repository, Failure> {
        let key = Key::load(&self.path()?).map_err(failure)?;
        let repository = Repository::open(place, key).map_err(failure)?;
        act_as_owner(place)?;
        Ok(repository)
    }

    /// Opens a place for a new backup. The first backup creates the key.
    async fn open_or_begin(&self, place: &str) -> Result<Repository, Failure> {
        let path = self.path()?;
        if path.exists() {
            return self.open(place);
        }
        let key = Key::generate();
        let repository = Repository::open(place, key.clone()).map_err(failure)?;
        if let Some(others) = repository.others().await.map_err(failure)? {
            return Err(Failure::new(format!(
                "backup key {} not found, but {place} is not empty: {others}; pass the existing \
                 key with --key, or use another location",
                path.display()
            )));
        }
        key.save(&path).map_err(failure)?;
        remark(&format!(
            "created backup key {}; keep a copy elsewhere, as backups cannot be restored \
             without it",
            path.display()
        ));
        act_as_owner(place)?;
        Ok(repository)
    }
}

/// If root uses a directory of another user, this process permanently takes that user's rights.
///
/// The user can put symbolic links there. Root would follow them, and delete files elsewhere. And
/// the nodes, which often run as this user, need access to the new files.
fn act_as_owner(place: &str) -> Result<(), Failure> {
    let Some(directory) = directory_of(place).filter(|_| geteuid().is_root()) else {
        return Ok(());
    };
    let failed = |error: std::io::Error| {
        Failure::new(format!(
            "failed to switch to the owner of {place}: {error}; run the command as that user"
        ))
    };
    let owner = directory.metadata().map_err(failed)?;
    let (user, group) = (Uid::from_raw(owner.uid()), Gid::from_raw(owner.gid()));
    if user.is_root() {
        return Ok(());
    }
    switch_user(user, group).map_err(failed)
}

#[cfg(target_os = "linux")]
fn switch_user(user: Uid, group: Gid) -> std::io::Result<()> {
    nix::unistd::setgroups(&[group])?;
    nix::unistd::setgid(group)?;
    Ok(nix::unistd::setuid(user)?)
}

/// Without `setgroups`, the process would keep root's supplementary groups.
#[cfg(not(target_os = "linux"))]
fn switch_user(_user: Uid, _group: Gid) -> std::io::Result<()> {
    Err(std::io::Error::other("switching users requires Linux"))
}

/// Runs an operation, and shows its progress and remarks. Ctrl-C interrupts it.
async fn watch<T>(
    noun: &'static str,
    progress: &Progress,
    how_to_continue: &str,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Failure> {
    let mut work = pin!(work);
    let mut stopped = pin!(runtime::stop_signal()?);
    let mut shown = RunProgress::start(noun, None, None);
    let result = loop {
        tokio::select! {
            result = &mut work => break result.map_err(failure),
            signal = &mut stopped => {
                break Err(Failure::new(format!("interrupted by {signal}; {how_to_continue}")));
            }
            () = tokio::time::sleep(SHOW_EVERY) => {
                print_remarks(progress, &shown);
                shown.show(progress.keys(), progress.bytes(), progress.keys_expected());
            }
            () = shown.due() => shown.print_line(),
        }
    };
    print_remarks(progress, &shown);
    shown.finish();
    result
}

fn print_remarks(progress: &Progress, shown: &RunProgress) {
    for text in progress.take_remarks() {
        shown.above(|| remark(&text));
    }
}

/// Such as `1 key` and `2 keys`.
fn count(number: u64, noun: &str) -> String {
    match number {
        1 => format!("1 {noun}"),
        _ => format!("{number} {noun}s"),
    }
}

fn limit(bytes_per_second: u64) -> Option<u64> {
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
        let began = Instant::now();
        let created = runtime::block_on(async {
            let client = self.key.cluster.connect().await?;
            let repository = self.key.open_or_begin(&self.to).await?;
            let options = CreateOptions {
                bytes_per_second: limit(self.bytes_per_second),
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
            watch(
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
            failures,
        } = created;
        if is_first {
            let to = &self.to;
            remark(&format!(
                "no previous backup of this cluster found at {to}; uploaded a full backup (if \
                 unexpected, check that the file system is mounted)"
            ));
        }
        if is_continued {
            remark("resumed interrupted backup");
        }
        if manifest.lacks_region {
            remark("region unreachable: the backup may be missing its latest writes");
        }
        for (bucket, error) in &failures {
            remark(&format!("skipped bucket '{bucket}': {error}"));
        }
        let partial = if manifest.is_partial() {
            "partial "
        } else {
            ""
        };
        let seconds = began.elapsed().as_secs_f64();
        match format {
            Format::Json => output::json(&describe(&manifest))?,
            Format::Table => output::line(&format!(
                "{partial}backup of {}: {} in {}, {} uploaded in {seconds:.1} s",
                timestamp_text(manifest.started_ms),
                count(manifest.keys(), "key"),
                count(manifest.clients_buckets().count() as u64, "bucket"),
                human_bytes(manifest.uploaded),
            ))?,
        }
        Failure::reported_unless(!manifest.is_partial())
    }
}

/// Whether a backup is complete, or which buckets it lacks.
fn state(backup: &Manifest) -> String {
    const NAMED_MAX: usize = 3;
    match backup.missing.len() {
        0 => "complete".to_owned(),
        1..=NAMED_MAX => format!("partial, missing {}", backup.missing.join(", ")),
        missing => format!("partial, missing {missing} buckets"),
    }
}

fn describe(manifest: &Manifest) -> serde_json::Value {
    let buckets = manifest.clients_buckets();
    let buckets = buckets.map(|bucket| json!({ "name": bucket.name, "keys": bucket.keys }));
    json!({
        "time": timestamp_text(manifest.started_ms),
        "seconds": (manifest.finished_ms - manifest.started_ms) as f64 / 1e3,
        "cluster": manifest.cluster,
        "keys": manifest.keys(),
        "bytes": manifest.bytes(),
        "uploaded": manifest.uploaded,
        "missing_region": manifest.lacks_region,
        "partial": manifest.is_partial(),
        "missing": manifest.missing,
        "buckets": buckets.collect::<Vec<_>>(),
    })
}

/// Reads all manifests, and names the damaged ones. If there are none, says what is there instead.
async fn load(repository: &Repository, place: &str) -> Result<BackupCatalog, Failure> {
    let backups = BackupCatalog::load(repository).await.map_err(failure)?;
    for path in &backups.damaged {
        remark(&format!(
            "invalid backup {path}: corrupt or unrecognized file"
        ));
    }
    if backups.all.is_empty()
        && let Some(others) = repository.others().await.map_err(failure)?
    {
        return Err(Failure::NotFound(format!(
            "no backup found at {place} for this key: {others}"
        )));
    }
    Ok(backups)
}

/// The latest backup that began at a time or earlier. If the place has backups of several clusters,
/// `cluster` must say which one is meant. After the loss of a cluster, the new one may have made a
/// backup of nothing already.
fn choose(
    backups: &BackupCatalog,
    cluster: Option<&str>,
    at: Option<u64>,
    place: &str,
) -> Result<Manifest, Failure> {
    let mut latest = backups.latest(at);
    latest.retain(|backup| cluster.is_none_or(|c| backup.cluster.starts_with(c)));
    if latest.len() > 1 {
        let clusters = latest.iter().map(|backup| {
            let (id, keys) = (short(backup), backup.keys());
            let time = timestamp_text(backup.started_ms);
            format!("--cluster {id}: {keys} keys, {time}")
        });
        let clusters: Vec<String> = clusters.collect();
        return Err(Failure::new(format!(
            "{place} contains backups of multiple clusters; select one:\n{}",
            clusters.join("\n")
        )));
    }
    latest.pop().cloned().ok_or_else(|| {
        Failure::NotFound(match at {
            None => format!("no matching backup found at {place}"),
            Some(at) => format!(
                "no backup found at {place} that started at or before {}; see `quorate backup \
                 list`",
                timestamp_text(at)
            ),
        })
    })
}

/// The abbreviated cluster id.
fn short(manifest: &Manifest) -> &str {
    manifest.cluster.get(..8).unwrap_or(&manifest.cluster)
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
    let damage = damage.iter();
    damage
        .map(|d| json!({ "file": d.file, "buckets": d.buckets }))
        .collect()
}

impl ListArgs {
    fn run(self, format: Format) -> Result<(), Failure> {
        let backups = runtime::block_on(async {
            let repository = self.key.open(&self.from)?;
            Ok(load(&repository, &self.from).await?.all)
        })?;
        if format == Format::Json {
            let backups: Vec<_> = backups.iter().map(describe).collect();
            return output::json(&json!({ "backups": backups }));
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
                short(backup).to_owned(),
                timestamp_text(backup.started_ms),
                span_text((backup.finished_ms - backup.started_ms) / 1_000),
                backup.clients_buckets().count().to_string(),
                backup.keys().to_string(),
                human_bytes(backup.uploaded),
                human_bytes(backup.bytes()),
                state(backup),
            ]);
        }
        output::lines(&table.trim_fmt())
    }
}

impl PruneArgs {
    fn run(self, format: Format) -> Result<(), Failure> {
        let pruned = runtime::block_on(async {
            let repository = self.key.open(&self.from)?;
            let options = PruneOptions {
                at_once: true,
                dry_run: self.dry_run,
                ..PruneOptions::default()
            };
            let pruned = quorate_backup::prune(&repository, &self.keep, options).await;
            pruned.map_err(|error| match error {
                Error::UnsupportedVersion { .. } => {
                    Failure::new(format!("prune failed: {error}; nothing was deleted"))
                }
                error => failure(error),
            })
        })?;
        if format == Format::Json {
            let times = pruned
                .backups
                .iter()
                .map(|old| timestamp_text(old.started_ms));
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
            let (cluster, time) = (short(old), timestamp_text(old.started_ms));
            output::line(&format!("{cluster}  {time}  {would}deleted"))?;
        }
        output::line(&format!(
            "{} {would}deleted, {} kept: {} {would}freed",
            count(pruned.backups.len() as u64, "backup"),
            pruned.kept,
            human_bytes(pruned.bytes),
        ))
    }
}
