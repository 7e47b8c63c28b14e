//! The backup scheduler: decides when a node makes the next backup.
//!
//! The nodes need no consensus. Each polls the repository, and starts a backup if the latest one is
//! too old and none is in progress. Only manifests that the node can decrypt count, and none that
//! a copy of the cluster has made. The wall clock determines only the age of the first backup that
//! a node sees. After that, the node uses its monotonic clock to measure when new backups appear,
//! so clock skew does not matter.

use std::time::Duration;

use quorate_client::Client;
use quorate_protocol::format_timestamp;

use crate::catalog::BackupCatalog;
use crate::create::{CreateOptions, CreateSummary, create};
use crate::error::Error;
use crate::inventory::Inventory;
use crate::lineage::HistoryId;
use crate::manifest::Manifest;
use crate::position::Position;
use crate::progress::Progress;
use crate::prune::{PruneOptions, RetentionPolicy, prune};
use crate::receipts::ReceiptStore;
use crate::repository::Repository;
use crate::retries::ATTEMPTS_MAX;

/// A backup without progress for this long is considered interrupted, and another node resumes it.
const INTERRUPTED_AFTER: Duration = Duration::from_secs(180);

/// The tolerated clock skew between nodes. A backup dated further in the future triggers a warning.
const CLOCK_SKEW_MS_MAX: u64 = 60_000;

/// How long a node keeps warning after the latest backup has disappeared.
const MISSING_WARNING_DURATION: Duration = Duration::from_secs(24 * 3600);

/// The retry delays after consecutive partial backups. After the last retry, backups run at the
/// normal interval until one is complete. Retries are limited because a bucket may fail permanently
/// and each retry scans all keys.
const RETRY_PAUSES: [Duration; 3] = [
    Duration::from_secs(300),
    Duration::from_secs(600),
    Duration::from_secs(1_200),
];

/// How often a node checks that the retained backups still have their files.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(3600);

/// The maximum number of missing buckets listed in a warning.
const NAMED_MAX: usize = 5;

/// A node's backup schedule, and what it last observed in the repository.
#[derive(Debug)]
pub struct Schedule {
    /// The time between the starts of consecutive backups.
    interval: Duration,
    /// The retention policy. `None` keeps all backups.
    keep: Option<RetentionPolicy>,
    /// The latest backup as of the last poll. `None` before the first poll.
    seen: Option<LatestBackup>,
    /// The unfinished backup's last save time, and the monotonic time when this node first saw that
    /// value.
    under_way: Option<(u64, Duration)>,
    /// If the latest backup has disappeared: its timestamp, and when this node noticed.
    gone: Option<(String, Duration)>,
    /// The warning from the last prune.
    about_old: Option<String>,
    /// The numbers and start times of the backups that lack files, oldest first.
    damaged: Vec<(u64, u64)>,
    /// The monotonic time at which `damaged` was determined. `None` if that is due.
    inspected_at: Option<Duration>,
}

/// The latest backup as of the most recent poll.
#[derive(Debug)]
struct LatestBackup {
    /// The number of the cluster's history.
    history: u32,
    /// The backup's number and start time. `None` if there was no backup.
    backup: Option<(u64, u64)>,
    /// The buckets that the backup lacks.
    missing: Vec<String>,
    /// If the backup is partial, the backup number at which the current streak of partial backups
    /// began.
    first_partial: Option<u64>,
    /// The backup's age at the monotonic time `aged_at`. An age is stored instead of a start time,
    /// because the backup may predate the monotonic clock's origin.
    age: Duration,
    aged_at: Duration,
    looked_at: Duration,
}

/// The node's next action.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScheduleDecision {
    /// The next backup is due after this time.
    Wait(Duration),
    /// A backup is due, but one is already in progress. If it stalls, this node resumes it after
    /// the given time.
    InProgress(Duration),
    /// Start a backup now.
    Start,
}

impl Schedule {
    /// Creates a schedule that has not polled the repository yet.
    #[must_use]
    pub fn new(interval: Duration, keep: Option<RetentionPolicy>) -> Schedule {
        Schedule {
            interval,
            keep,
            seen: None,
            under_way: None,
            gone: None,
            about_old: None,
            damaged: Vec::new(),
            inspected_at: None,
        }
    }

    /// Returns the time since the latest backup started. `None` if there is none, or before the
    /// first poll.
    #[must_use]
    pub fn age(&self, repository: &Repository) -> Option<Duration> {
        let seen = self.seen.as_ref().filter(|seen| seen.backup.is_some())?;
        Some(seen.age_at(repository.shared_clock().elapsed()))
    }

    /// Returns the buckets missing from the latest backup, regardless of which node created it.
    #[must_use]
    pub fn missing_buckets(&self) -> &[String] {
        self.seen.as_ref().map_or(&[], |seen| &seen.missing)
    }

    /// Checks the cluster's backups in the repository, and decides what to do. `stagger` is this
    /// node's delay relative to the first node.
    ///
    /// # Errors
    /// If the storage fails, or the cluster cannot tell which backups are its own.
    pub async fn poll(
        &mut self,
        client: &Client,
        repository: &Repository,
        stagger: Duration,
    ) -> Result<ScheduleDecision, Error> {
        let position = Position::find(client, repository, ATTEMPTS_MAX).await?;
        let latest = position.latest.as_ref();
        let store = ReceiptStore::new(client, 1);
        // A backup of a cluster that could not write counts only while this one cannot either.
        // Otherwise, a read-only copy could keep the original from ever making a backup.
        let is_unrecorded =
            latest.is_some_and(|latest| latest.lineage.is_some() && !latest.has_own_receipt());
        let now = repository.shared_clock().elapsed();
        self.observe_latest(repository, position.history.number, latest);
        if self
            .inspected_at
            .is_none_or(|at| now - at >= INSPECTION_INTERVAL)
        {
            // A failed inspection must not prevent the next backup, which reports the cause.
            if let Ok(damaged) = damaged_backups(repository, &position.history).await {
                self.damaged = damaged;
            }
            self.inspected_at = Some(now);
        }
        let is_damaged =
            latest.is_some_and(|latest| self.damaged.contains(&(latest.number, latest.started_ms)));
        let is_due_now = is_damaged || (is_unrecorded && store.is_writable().await);
        let age = self
            .seen
            .as_ref()
            .map_or(Duration::ZERO, |seen| seen.age_at(now));
        let retry_age = latest.and_then(|latest| self.retry_age(latest));
        let due_age = retry_age.unwrap_or(self.interval).min(self.interval);
        if let Some(wait) = (due_age + stagger).checked_sub(age)
            && !wait.is_zero()
            && !is_due_now
        {
            return Ok(ScheduleDecision::Wait(wait));
        }
        let Some(unfinished) = position.unfinished(&store, repository).await? else {
            return Ok(ScheduleDecision::Start);
        };
        let progress = unfinished.saved_ms;
        let known = self.under_way.filter(|(known, _)| *known == progress);
        let (_, since) = *self.under_way.insert(known.unwrap_or((progress, now)));
        let wait = INTERRUPTED_AFTER.saturating_sub(now.saturating_sub(since));
        Ok(if wait.is_zero() {
            ScheduleDecision::Start
        } else {
            ScheduleDecision::InProgress(wait)
        })
    }

    /// Returns the age at which a partial backup is retried. `None` if the backup is complete or
    /// the retries, counted across all nodes, are exhausted.
    fn retry_age(&self, latest: &Manifest) -> Option<Duration> {
        let first_partial = self.seen.as_ref()?.first_partial?;
        let retries = usize::try_from(latest.number.checked_sub(first_partial)?).ok()?;
        let took_ms = latest.finished_ms.saturating_sub(latest.started_ms);
        Some(Duration::from_millis(took_ms) + *RETRY_PAUSES.get(retries)?)
    }

    /// Records the latest backup of the cluster's history, and estimates its age.
    fn observe_latest(&mut self, repository: &Repository, history: u32, latest: Option<&Manifest>) {
        // The numbers of a new history start over, although no backup has disappeared.
        self.seen.take_if(|seen| seen.history < history);
        let clock = repository.shared_clock();
        let backup = latest.map(|latest| (latest.number, latest.started_ms));
        let now = clock.elapsed();
        let now_ms = clock.now_ms();
        if let Some(seen) = self.seen.as_mut().filter(|seen| seen.backup == backup) {
            seen.looked_at = now;
            return;
        }
        // The node that has made this backup may have pruned the damaged ones.
        if !self.damaged.is_empty() {
            self.inspected_at = None;
        }
        let before = self.seen.take();
        let known = before.as_ref().and_then(|before| before.backup);
        if let Some((number, started_ms)) = known
            && backup.is_none_or(|(latest, _)| latest < number)
        {
            self.gone = Some((format_timestamp(started_ms), now));
        }
        let first_partial = before.as_ref().and_then(|before| before.first_partial);
        let partial = latest.filter(|latest| latest.is_partial());
        let age = match latest {
            // Without any backup, one is due immediately.
            None => self.interval,
            Some(latest) => {
                let by_clock = now_ms
                    .checked_sub(latest.started_ms)
                    .map(Duration::from_millis);
                match before {
                    // A start time in the future means that a clock is wrong, so a backup is due.
                    None => by_clock.unwrap_or(self.interval),
                    Some(before) => {
                        let took = latest.finished_ms.saturating_sub(latest.started_ms);
                        let at_most = Duration::from_millis(took) + (now - before.looked_at);
                        by_clock.unwrap_or_default().min(at_most)
                    }
                }
            }
        };
        self.seen = Some(LatestBackup {
            history,
            backup,
            missing: latest.map_or_else(Vec::new, |latest| latest.missing.clone()),
            first_partial: partial.map(|latest| first_partial.unwrap_or(latest.number)),
            age,
            aged_at: now,
            looked_at: now,
        });
    }

    /// Creates a backup, and then prunes old ones. If the storage is full, prunes first and
    /// retries.
    ///
    /// # Errors
    /// As [`create`].
    pub async fn back_up(
        &mut self,
        client: &Client,
        repository: &Repository,
        options: CreateOptions,
    ) -> Result<CreateSummary, Error> {
        let progress = Progress::default();
        let mut created = create(client, repository, options, &progress).await;
        if created.as_ref().is_err_and(Error::is_full)
            && let Some(rule) = &self.keep
        {
            let position = Position::find(client, repository, options.attempts).await?;
            let at_once = PruneOptions {
                history: Some(&position.history),
                at_once: true,
                dry_run: false,
            };
            prune(repository, rule, at_once).await?;
            created = create(client, repository, options, &progress).await;
        }
        let created = created?;
        let history = &created.manifest.history;
        self.observe_latest(repository, history.number, Some(&created.manifest));
        if let Some(rule) = &self.keep {
            let prune_options = PruneOptions {
                history: Some(history),
                ..PruneOptions::default()
            };
            self.about_old = match prune(repository, rule, prune_options).await {
                Ok(pruned) => pruned.unreadable.first().map(|path| {
                    format!(
                        "invalid backup manifest {path}: corrupt or unrecognized file; inspect \
                         and delete it"
                    )
                }),
                Err(error) => Some(format!("failed to prune old backups: {error}")),
            };
        }
        Ok(created)
    }

    /// Returns a warning about problems that do not prevent new backups.
    #[must_use]
    pub fn warning(&self, repository: &Repository) -> Option<String> {
        let warnings = [
            self.partial_warning(),
            self.damage_warning(),
            self.repository_warning(repository),
        ]
        .into_iter()
        .flatten();
        warnings.reduce(|first, second| format!("{first}; {second}"))
    }

    fn partial_warning(&self) -> Option<String> {
        let missing = self.missing_buckets();
        let named = missing
            .iter()
            .take(NAMED_MAX)
            .map(|name| format!("'{name}'"))
            .reduce(|all, name| format!("{all}, {name}"))?;
        let more = match missing.len().saturating_sub(NAMED_MAX) {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        Some(format!(
            "latest backup is partial: failed to read {named}{more}; run `quorate backup \
             create` to retry"
        ))
    }

    fn damage_warning(&self) -> Option<String> {
        let (_, started_ms) = self.damaged.last()?;
        Some(format!(
            "backups with missing or archived files: {}, the latest from {}; check the storage's \
             lifecycle rules, and run `quorate backup verify`",
            self.damaged.len(),
            format_timestamp(*started_ms)
        ))
    }

    fn repository_warning(&self, repository: &Repository) -> Option<String> {
        let clock = repository.shared_clock();
        if let Some((time, since)) = &self.gone
            && clock.elapsed() - *since < MISSING_WARNING_DURATION
        {
            return Some(format!(
                "latest backup ({time}) is missing; check for external deletion or an unmounted \
                 file system"
            ));
        }
        let latest = self.seen.as_ref().and_then(|seen| seen.backup);
        match latest {
            Some((_, started_ms)) if started_ms > clock.now_ms() + CLOCK_SKEW_MS_MAX => {
                let time = format_timestamp(started_ms);
                Some(format!(
                    "latest backup timestamp {time} is in the future; check for clock skew"
                ))
            }
            _ => self.about_old.clone(),
        }
    }
}

/// Returns the numbers and start times of the history's backups that lack files, oldest first.
async fn damaged_backups(
    repository: &Repository,
    history: &HistoryId,
) -> Result<Vec<(u64, u64)>, Error> {
    let catalog = BackupCatalog::load(repository).await?;
    let mut inventory = Inventory::list(repository, Some(history)).await?;
    inventory.remove_archived(repository, &catalog.all).await?;
    let damaged = catalog
        .all
        .iter()
        .filter(|backup| backup.history == *history && !inventory.has_all_files(backup));
    Ok(damaged
        .map(|backup| (backup.number, backup.started_ms))
        .collect())
}

impl LatestBackup {
    fn age_at(&self, now: Duration) -> Duration {
        self.age + now.saturating_sub(self.aged_at)
    }
}
