//! Retention: deletes old backups.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;

use crate::catalog::{BackupCatalog, History, ambiguity_error, has_copies};
use crate::checkpoints::Checkpoints;
use crate::error::Error;
use crate::lineage::HistoryId;
use crate::manifest::{COMPLETE, DATA, DELETED, Manifest, list_manifests};
use crate::repository::Repository;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// The grace period for a deleted backup's files, which a restore may still be reading.
const DELETED_KEPT_MS: u64 = DAY_MS;

/// The retention policy for backups. For example, `24h,7d,4w` keeps all backups from the last 24
/// hours, plus the newest backup of each of the last 7 days and 4 weeks. The latest backup is
/// always kept.
///
/// Only hours, days and weeks that contain a backup are counted, regardless of their age. A backup
/// with a wrong timestamp therefore displaces at most one hour, day or week.
///
/// A partial backup never displaces a complete backup, nor the latest backup of a bucket that is
/// missing from the partial one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RetentionPolicy(Vec<(usize, u64)>);

impl std::str::FromStr for RetentionPolicy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts: Option<Vec<_>> = text.split(',').map(parse_period).collect();
        parts.map(RetentionPolicy).ok_or_else(|| {
            format!(
                "invalid retention policy '{text}': expected hourly, daily and weekly counts, \
                 such as 24h,7d,4w"
            )
        })
    }
}

/// Parses a term such as `7d` into the number of periods and their length in milliseconds.
fn parse_period(term: &str) -> Option<(usize, u64)> {
    let term = term.trim();
    let unit = match term.chars().last()? {
        'h' => HOUR_MS,
        'd' => DAY_MS,
        'w' => 7 * DAY_MS,
        _ => return None,
    };
    let count = term[..term.len() - 1].parse().ok()?;
    (count > 0).then_some((count, unit))
}

impl RetentionPolicy {
    /// Returns whether to keep each of one history's backups, which are sorted newest first.
    fn keep_flags_for_backups(&self, backups: &[&Manifest]) -> Vec<bool> {
        let all_times: Vec<_> = backups.iter().map(|backup| backup.started_ms).collect();
        let mut kept = self.keep_flags_for_times(&all_times);
        // Apply the policy to the complete backups alone, so that partial ones cannot displace
        // them.
        let complete: Vec<_> = (0..backups.len())
            .filter(|index| !backups[*index].is_partial())
            .collect();
        let times: Vec<_> = complete
            .iter()
            .map(|index| backups[*index].started_ms)
            .collect();
        for (index, is_kept) in complete.into_iter().zip(self.keep_flags_for_times(&times)) {
            kept[index] = is_kept;
        }
        let remaining = backups.iter().zip(&kept).filter(|(_, is_kept)| **is_kept);
        let mut missing: BTreeSet<&String> =
            remaining.flat_map(|(backup, _)| &backup.missing).collect();
        for (backup, is_kept) in backups.iter().zip(&mut kept) {
            for bucket in &backup.buckets {
                *is_kept |= missing.remove(&bucket.name);
            }
        }
        kept
    }

    /// Returns whether to keep each backup, given the start times in order of newest backup first.
    fn keep_flags_for_times(&self, times: &[u64]) -> Vec<bool> {
        let mut kept = vec![false; times.len()];
        if let Some(latest) = kept.first_mut() {
            *latest = true;
        }
        for (count, unit) in &self.0 {
            let mut periods = BTreeSet::new();
            for (time, kept) in times.iter().zip(&mut kept) {
                let is_known = periods.contains(&(time / unit));
                if is_known || periods.len() < *count {
                    *kept |= !is_known || *unit == HOUR_MS;
                    periods.insert(time / unit);
                }
            }
        }
        kept
    }
}

/// Options for [`prune`].
#[derive(Clone, Copy, Debug, Default)]
pub struct PruneOptions<'a> {
    /// The history that is pruned. `None` prunes each cluster in the repository separately.
    pub history: Option<&'a HistoryId>,
    /// Whether to delete the files of pruned backups immediately. Otherwise they are retained for a
    /// day, because a restore may be reading them.
    pub at_once: bool,
    /// Whether to only report what would be deleted.
    pub dry_run: bool,
}

/// The result of pruning.
#[derive(Clone, Debug, Default)]
pub struct PruneSummary {
    /// The backups that were deleted.
    pub backups: Vec<Manifest>,
    /// The paths of files that are named like manifests but cannot be decoded. These files are
    /// retained. Their backups' data is deleted, because it cannot be decrypted without a manifest.
    pub unreadable: Vec<String>,
    /// The number of backups that are left.
    pub kept: usize,
    /// The number of unreferenced files that were deleted.
    pub files: u64,
    /// The total size of the deleted files, in bytes.
    pub bytes: u64,
}

/// Deletes the backups that the retention policy does not keep, and all unreferenced files. With
/// [`PruneOptions::at_once`], this works even if the storage is full.
///
/// Backups that several histories share are kept. A copy of a cluster may have pruned them before
/// the second history began, so they are also brought back during their grace period.
///
/// # Errors
/// If the storage fails, or if a cluster has several histories and none is selected. After
/// [`Error::UnsupportedVersion`], nothing was deleted, because this version cannot tell which files
/// a newer backup needs.
pub fn prune<'a>(
    repository: &'a Repository,
    policy: &'a RetentionPolicy,
    options: PruneOptions<'a>,
) -> BoxFuture<'a, Result<PruneSummary, Error>> {
    // A boxed future is compiled here, instead of once in each crate that awaits it.
    Box::pin(run(repository, Some(policy), options))
}

/// Deletes a history at once, except for the backups that it shares with others.
///
/// # Errors
/// As [`prune`]. Also if it is the cluster's only history.
pub async fn drop_history(
    repository: &Repository,
    history: &HistoryId,
    dry_run: bool,
) -> Result<PruneSummary, Error> {
    let options = PruneOptions {
        history: Some(history),
        at_once: true,
        dry_run,
    };
    run(repository, None, options).await
}

/// Prunes by `policy`. Without one, drops the selected history.
async fn run(
    repository: &Repository,
    policy: Option<&RetentionPolicy>,
    options: PruneOptions<'_>,
) -> Result<PruneSummary, Error> {
    // A backup first writes its unfinished manifest, then its files, and then its complete
    // manifest. Read them in the opposite order, so that no file appears to be unused.
    let data = repository.list(DATA).await?;
    let unfinished = Checkpoints::list(repository).await?;
    let catalog = BackupCatalog::load(repository).await?;
    // Without its manifest, the files of a backup would look unused.
    if let Some(path) = catalog.archived.first() {
        return Err(Error::Archived { path: path.clone() });
    }
    let scope = Scope::new(&catalog, options.history)?;
    let dropped = match policy {
        Some(_) => None,
        None => options.history,
    };
    if dropped.is_some() && scope.others.is_empty() {
        return Err(Error::Rejected(
            "cannot drop the only history of a cluster; use --keep to prune it".to_owned(),
        ));
    }
    let mut outdated = Vec::new();
    // Obsolete manifests, which a retention policy may still protect because they are recent. They
    // have no effect, and must not keep the prune from deleting old data.
    let mut leftovers = Vec::new();
    let mut in_progress = Vec::new();
    for saved in unfinished {
        if let Err(error @ Error::UnsupportedVersion { .. }) = saved.load_latest(repository).await {
            return Err(error);
        }
        // If a later backup exists, no node will resume this unfinished backup.
        let is_superseded = catalog
            .all
            .iter()
            .any(|backup| backup.history == saved.history && backup.number >= saved.number);
        if scope.has_cluster(&saved.history) && dropped == Some(&saved.history) {
            outdated.extend(saved.paths.into_values());
        } else if scope.has_cluster(&saved.history) && is_superseded {
            leftovers.extend(saved.paths.into_values());
        } else {
            let data = repository.path(DATA);
            in_progress.push(format!("{data}/{}/{}-", saved.history, saved.name));
        }
    }
    // The deleted backups whose files must be retained.
    let mut in_grace_period = Vec::new();
    for saved in list_manifests(repository, DELETED).await? {
        if !scope.has_cluster(&saved.history) {
            continue;
        }
        match Manifest::load(repository, &saved.path).await {
            Ok(deleted) if !is_in_grace_period(repository, &deleted) => leftovers.push(saved.path),
            Ok(deleted) if !options.at_once || scope.is_needed_by_others(&deleted) => {
                in_grace_period.push(deleted);
            }
            Ok(_) | Err(Error::Damaged { .. }) => outdated.push(saved.path),
            Err(error) => return Err(error),
        }
    }
    let mut pruned = PruneSummary {
        unreadable: catalog.damaged.clone(),
        ..PruneSummary::default()
    };
    for history in &scope.selected {
        let backups: Vec<&Manifest> = history.backups.iter().rev().copied().collect();
        let keep_flags = match policy {
            Some(policy) => policy.keep_flags_for_backups(&backups),
            None => vec![false; backups.len()],
        };
        for (backup, is_kept) in backups.into_iter().zip(keep_flags).rev() {
            if is_kept || scope.is_needed_by_others(backup) {
                pruned.kept += 1;
            } else {
                pruned.backups.push(backup.clone());
            }
        }
    }
    let path_of = |backup: &Manifest| backup.path(repository, COMPLETE);
    // Changes start only here, after the format of every manifest has been checked.
    if !options.dry_run {
        let listed: BTreeSet<String> = catalog.all.iter().map(path_of).collect();
        for deleted in &in_grace_period {
            // The deleted manifest stays, or a concurrent prune could miss both.
            if scope.is_shared(deleted) && !listed.contains(&path_of(deleted)) {
                deleted.clone().save(repository, COMPLETE).await?;
            }
        }
        for backup in &pruned.backups {
            // An interrupted prune may have saved it, and the storage may forbid an overwrite.
            let is_saved = in_grace_period
                .iter()
                .any(|it| path_of(it) == path_of(backup));
            if !options.at_once && !is_saved {
                backup.clone().save(repository, DELETED).await?;
            }
            repository.delete(&path_of(backup)).await?;
        }
        for path in &outdated {
            repository.delete(path).await?;
        }
        repository.delete_leftovers(&leftovers).await;
    }
    let mut released = BTreeSet::new();
    if options.at_once {
        released.extend(pruned.backups.iter().map(path_of));
    }
    let needed: BTreeSet<&str> = catalog
        .all
        .iter()
        .filter(|backup| !released.contains(&path_of(backup)))
        .chain(&in_grace_period)
        .flat_map(Manifest::files)
        .map(|file| file.path.as_str())
        .collect();
    for file in data {
        let path = file.location.to_string();
        let history = HistoryId::from(path.split('/').nth(2).unwrap_or_default().to_owned());
        let is_needed = needed.contains(path.as_str())
            || in_progress.iter().any(|prefix| path.starts_with(prefix));
        if is_needed || !scope.has_cluster(&history) {
            continue;
        }
        pruned.files += 1;
        pruned.bytes += file.size;
        if !options.dry_run {
            repository.delete(&path).await?;
        }
    }
    Ok(pruned)
}

/// The histories that a prune affects.
struct Scope<'a> {
    /// The histories to prune, at most one per cluster.
    selected: Vec<History<'a>>,
    /// The other histories of the same cluster.
    others: Vec<History<'a>>,
}

impl<'a> Scope<'a> {
    fn new(catalog: &'a BackupCatalog, selected: Option<&HistoryId>) -> Result<Self, Error> {
        let mut histories = catalog.histories();
        match selected {
            Some(id) => histories.retain(|history| history.id().cluster == id.cluster),
            None if has_copies(&histories) => return Err(ambiguity_error(&histories)),
            None => {}
        }
        let (selected, others) = histories
            .into_iter()
            .partition(|history| selected.is_none_or(|id| id == history.id()));
        Ok(Scope { selected, others })
    }

    /// Whether the history's cluster is pruned. That excludes a cluster without a readable backup,
    /// because there is then no way to tell which files are needed.
    fn has_cluster(&self, id: &HistoryId) -> bool {
        let mut selected = self.selected.iter();
        selected.any(|history| history.id().cluster == id.cluster)
    }

    fn is_needed_by_others(&self, backup: &Manifest) -> bool {
        self.others.iter().any(|history| history.contains(backup))
    }

    fn is_shared(&self, backup: &Manifest) -> bool {
        let histories = self.selected.iter().chain(&self.others);
        histories.filter(|history| history.contains(backup)).count() > 1
    }
}

/// Whether a backup was deleted less than a day ago. Uses the absolute difference, because a wrong
/// clock may have put the deletion time in the future.
fn is_in_grace_period(repository: &Repository, deleted: &Manifest) -> bool {
    repository.now_ms().abs_diff(deleted.saved_ms) < DELETED_KEPT_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = DAY_MS;
    const HOUR: u64 = HOUR_MS;

    /// Returns the backup times that a policy keeps. `times` is in backup order.
    fn retained_times(rule: &str, times: &[u64]) -> Vec<u64> {
        let latest_first: Vec<u64> = times.iter().rev().copied().collect();
        let policy: RetentionPolicy = rule.parse().unwrap();
        let kept = policy.keep_flags_for_times(&latest_first);
        latest_first
            .into_iter()
            .zip(kept)
            .rev()
            .filter_map(|(time, is_kept)| is_kept.then_some(time))
            .collect()
    }

    #[test]
    fn a_rule_keeps_the_last_backup_of_each_period() {
        let times = [
            DAY + HOUR,
            8 * DAY + HOUR,
            20 * DAY + HOUR,
            20 * DAY + 9 * HOUR,
            21 * DAY + 3 * HOUR,
            21 * DAY + 5 * HOUR,
            21 * DAY + 5 * HOUR + 600_000,
        ];
        assert_eq!(
            retained_times("1d, 3w", &times),
            [times[1], times[3], times[6]]
        );
        assert_eq!(retained_times("2d", &times), [times[3], times[6]]);
        assert_eq!(
            retained_times("2h", &times),
            times[4..],
            "all of an hour stay"
        );
        assert_eq!(retained_times("1d", &times), times[6..]);
        assert!(retained_times("1d", &[]).is_empty());
        for wrong in ["", "7", "d", "0d", "7x", "7d,,4w"] {
            assert!(wrong.parse::<RetentionPolicy>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_wrong_clock_deletes_no_other_backups() {
        let mut times: Vec<u64> = (0..24).map(|hour| 30 * DAY + hour * HOUR).collect();
        for wrong in [0, 50 * DAY] {
            times.push(wrong);
            assert_eq!(retained_times("25h", &times).len(), 25);
            times.pop();
        }
        times.insert(20, 50 * DAY);
        assert_eq!(
            retained_times("1d", &times),
            [30 * DAY + 23 * HOUR],
            "not the wrong one"
        );
    }
}
