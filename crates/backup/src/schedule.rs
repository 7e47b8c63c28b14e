//! The backup scheduler: decides when a node makes the next backup.
//!
//! The nodes need no consensus. Each polls the repository, and begins a backup if the latest is old
//! and no other is under way. A backup counts only if the node can decrypt its manifest. Its age
//! comes from the wall clock only when the node sees the first one. From then on, the node measures
//! itself how long ago new backups appeared, so wrong clocks do not matter.

use std::time::Duration;

use quorate_client::Client;
use quorate_protocol::timestamp_text;

use crate::create::{CreateOptions, CreateSummary, create};
use crate::error::Error;
use crate::manifest::Manifest;
use crate::progress::Progress;
use crate::prune::{PruneOptions, RetentionPolicy, prune};
use crate::repository::Repository;

/// A backup that has made no progress for this long was interrupted. Another node then continues
/// it.
const INTERRUPTED_AFTER: Duration = Duration::from_secs(180);

/// The clocks of two nodes may differ by this much. A backup with a later time was made by a node
/// whose clock was wrong.
const CLOCKS_DIFFER_MS: u64 = 60_000;

/// How long a node reports that the latest backup is gone.
const REPORTS_FOR: Duration = Duration::from_secs(24 * 3600);

/// The pauses after consecutive partial backups. After the last one, the normal interval applies
/// until a backup is complete, because a bucket may fail permanently and each retry scans all keys.
const RETRY_PAUSES: [Duration; 3] = [
    Duration::from_secs(300),
    Duration::from_secs(600),
    Duration::from_secs(1_200),
];

/// How many missing buckets a warning names.
const NAMED_MAX: usize = 5;

/// When a node makes backups, and what it remembers about them.
#[derive(Debug)]
pub struct Schedule {
    /// The time from the beginning of one backup to that of the next.
    interval: Duration,
    /// Which backups to keep. `None` for all.
    keep: Option<RetentionPolicy>,
    /// The result of the last check. `None` before the first.
    seen: Option<LatestBackup>,
    /// The unfinished backup, by the time of its last progress, and since when it has been so.
    under_way: Option<(u64, Duration)>,
    /// The backup that is gone although it was the latest, and when this was noticed.
    gone: Option<(String, Duration)>,
    /// The warning from the last prune.
    about_old: Option<String>,
}

/// The latest backup at the time of a look.
#[derive(Debug)]
struct LatestBackup {
    /// Its number and time. `None` if there was none.
    backup: Option<(u64, u64)>,
    /// The buckets that it lacks.
    missing: Vec<String>,
    /// If it is partial, the number of the first in this series of partial backups.
    first_partial: Option<u64>,
    /// When it began, by the clock that never jumps. It may have begun before that clock.
    age: Duration,
    aged_at: Duration,
    looked_at: Duration,
}

/// The node's next action.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScheduleDecision {
    /// The next backup is due after this time.
    Wait(Duration),
    /// A backup is due, but one is under way. If that makes no progress, this node continues it
    /// after this time.
    InProgress(Duration),
    /// It makes a backup.
    Start,
}

impl Schedule {
    /// A schedule that has seen no backup yet.
    #[must_use]
    pub fn new(interval: Duration, keep: Option<RetentionPolicy>) -> Schedule {
        Schedule {
            interval,
            keep,
            seen: None,
            under_way: None,
            gone: None,
            about_old: None,
        }
    }

    /// How long ago the latest backup began. `None` if there is none, or before the first look.
    #[must_use]
    pub fn age(&self, repository: &Repository) -> Option<Duration> {
        let seen = self.seen.as_ref().filter(|seen| seen.backup.is_some())?;
        Some(seen.age_at(repository.shared_clock().elapsed()))
    }

    /// The buckets that the latest backup lacks, whichever node has made it.
    #[must_use]
    pub fn missing_buckets(&self) -> &[String] {
        self.seen.as_ref().map_or(&[], |seen| &seen.missing)
    }

    /// Looks at the backups of a cluster, and decides what to do. `stagger` is how much later than
    /// the first node this one begins.
    ///
    /// # Errors
    /// If the storage fails.
    pub async fn poll(
        &mut self,
        repository: &Repository,
        cluster: &str,
        stagger: Duration,
    ) -> Result<ScheduleDecision, Error> {
        let latest = Manifest::latest(repository, cluster).await?;
        let now = repository.shared_clock().elapsed();
        self.see(repository, latest.as_ref());
        let age = self
            .seen
            .as_ref()
            .map_or(Duration::ZERO, |seen| seen.age_at(now));
        let retry_age = latest.as_ref().and_then(|latest| self.retry_age(latest));
        let due_age = retry_age.unwrap_or(self.interval).min(self.interval);
        if let Some(wait) = (due_age + stagger).checked_sub(age)
            && !wait.is_zero()
        {
            return Ok(ScheduleDecision::Wait(wait));
        }
        let number = latest.map_or(0, |latest| latest.number) + 1;
        let Some(unfinished) = Manifest::unfinished(repository, cluster, number).await? else {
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

    /// The age at which the latest backup is retried. `None` if it is complete, or if no retries
    /// are left. The retries of all nodes count.
    fn retry_age(&self, latest: &Manifest) -> Option<Duration> {
        let first_partial = self.seen.as_ref()?.first_partial?;
        let retries = usize::try_from(latest.number.checked_sub(first_partial)?).ok()?;
        let took_ms = latest.finished_ms.saturating_sub(latest.started_ms);
        Some(Duration::from_millis(took_ms) + *RETRY_PAUSES.get(retries)?)
    }

    /// Remembers the latest backup.
    fn see(&mut self, repository: &Repository, latest: Option<&Manifest>) {
        let (clock, backup) = (
            repository.shared_clock(),
            latest.map(|latest| (latest.number, latest.started_ms)),
        );
        let (now, now_ms) = (clock.elapsed(), clock.now_ms());
        if let Some(seen) = self.seen.as_mut().filter(|seen| seen.backup == backup) {
            seen.looked_at = now;
            return;
        }
        let before = self.seen.take();
        let known = before.as_ref().and_then(|before| before.backup);
        if let Some((number, started_ms)) = known
            && backup.is_none_or(|(latest, _)| latest < number)
        {
            self.gone = Some((timestamp_text(started_ms), now));
        }
        let first_partial = before.as_ref().and_then(|before| before.first_partial);
        let partial = latest.filter(|latest| latest.is_partial());
        let age = match latest {
            // One is due.
            None => self.interval,
            Some(latest) => {
                let by_clock = now_ms.checked_sub(latest.started_ms);
                let by_clock = by_clock.map(Duration::from_millis);
                match before {
                    // The time is wrong, so make one.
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
            backup,
            missing: latest.map_or_else(Vec::new, |latest| latest.missing.clone()),
            first_partial: partial.map(|latest| first_partial.unwrap_or(latest.number)),
            age,
            aged_at: now,
            looked_at: now,
        });
    }

    /// Makes a backup, and deletes old ones. If the storage has no space left, deletes the old ones
    /// first, and tries again.
    ///
    /// # Errors
    /// As [`create`].
    pub async fn back_up(
        &mut self,
        client: &Client,
        repository: &Repository,
        options: CreateOptions,
    ) -> Result<CreateSummary, Error> {
        let cluster = client.layout().cluster().to_string();
        let old = PruneOptions {
            cluster: Some(&cluster),
            ..PruneOptions::default()
        };
        let progress = Progress::default();
        let mut created = create(client, repository, options, &progress).await;
        if created.as_ref().is_err_and(Error::is_full)
            && let Some(rule) = &self.keep
        {
            let at_once = PruneOptions {
                at_once: true,
                ..old
            };
            prune(repository, rule, at_once).await?;
            created = create(client, repository, options, &progress).await;
        }
        let created = created?;
        self.see(repository, Some(&created.manifest));
        if let Some(rule) = &self.keep {
            self.about_old = match prune(repository, rule, old).await {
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

    /// Backup problems that do not prevent new backups.
    #[must_use]
    pub fn warning(&self, repository: &Repository) -> Option<String> {
        let warnings = [self.partial_warning(), self.repository_warning(repository)];
        let warnings = warnings.into_iter().flatten();
        warnings.reduce(|first, second| format!("{first}; {second}"))
    }

    fn partial_warning(&self) -> Option<String> {
        let missing = self.missing_buckets();
        let named = missing.iter().take(NAMED_MAX);
        let named = named.map(|name| format!("'{name}'"));
        let named = named.reduce(|all, name| format!("{all}, {name}"))?;
        let more = match missing.len().saturating_sub(NAMED_MAX) {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        Some(format!(
            "latest backup is partial: failed to read {named}{more}; run `quorate backup \
             create` to retry"
        ))
    }

    fn repository_warning(&self, repository: &Repository) -> Option<String> {
        let clock = repository.shared_clock();
        let is_recent = |(_, since): &&(String, Duration)| clock.elapsed() - *since < REPORTS_FOR;
        if let Some((time, _)) = self.gone.as_ref().filter(is_recent) {
            return Some(format!(
                "latest backup ({time}) is missing; check for external deletion or an unmounted \
                 file system"
            ));
        }
        let latest = self.seen.as_ref().and_then(|seen| seen.backup);
        match latest {
            Some((_, started_ms)) if started_ms > clock.now_ms() + CLOCKS_DIFFER_MS => {
                let time = timestamp_text(started_ms);
                Some(format!(
                    "latest backup timestamp {time} is in the future; check for clock skew"
                ))
            }
            _ => self.about_old.clone(),
        }
    }
}

impl LatestBackup {
    fn age_at(&self, now: Duration) -> Duration {
        self.age + now.saturating_sub(self.aged_at)
    }
}
