//! Retention: deletes old backups.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::Error;
use crate::manifest::{
    BackupCatalog, COMPLETE, DATA, DELETED, Manifest, UNFINISHED, list_manifests,
};
use crate::repository::Repository;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// How long the files of a deleted backup stay, because a restore may be reading them.
const DELETED_KEPT_MS: u64 = DAY_MS;

/// Which backups to keep, such as `24h,7d,4w`: all of the last 24 hours that have any, and the last
/// one of each of the last 7 days and 4 weeks that have any. The latest backup is always kept.
///
/// The rule counts hours, days and weeks with backups, and never asks how long ago they were. So a
/// clock that is wrong costs at most the place of one hour, day or week.
///
/// Partial backups never displace a complete one, or the latest copy of a bucket that they lack.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RetentionPolicy(Vec<(usize, u64)>);

impl std::str::FromStr for RetentionPolicy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let part = |part: &str| {
            let part = part.trim();
            let unit = match part.chars().last()? {
                'h' => HOUR_MS,
                'd' => DAY_MS,
                'w' => 7 * DAY_MS,
                _ => return None,
            };
            let count = part[..part.len() - 1].parse().ok()?;
            (count > 0).then_some((count, unit))
        };
        let parts: Option<Vec<_>> = text.split(',').map(part).collect();
        parts.map(RetentionPolicy).ok_or_else(|| {
            format!(
                "invalid retention policy '{text}': expected hourly, daily and weekly counts, \
                 such as 24h,7d,4w"
            )
        })
    }
}

impl RetentionPolicy {
    /// Which backups of one cluster to keep. The latest backup is the first one.
    fn kept_backups(&self, backups: &[&Manifest]) -> Vec<bool> {
        let mut kept = self.kept(&Vec::from_iter(backups.iter().map(|b| b.started_ms)));
        // Complete backups are kept as if there were no partial ones.
        let complete = Vec::from_iter((0..backups.len()).filter(|at| !backups[*at].is_partial()));
        let times = Vec::from_iter(complete.iter().map(|at| backups[*at].started_ms));
        for (at, is_kept) in complete.into_iter().zip(self.kept(&times)) {
            kept[at] = is_kept;
        }
        let remaining = backups.iter().zip(&kept).filter(|(_, is_kept)| **is_kept);
        let missing = remaining.flat_map(|(backup, _)| &backup.missing);
        let mut missing: BTreeSet<&String> = missing.collect();
        for (backup, is_kept) in backups.iter().zip(&mut kept) {
            for bucket in &backup.buckets {
                *is_kept |= missing.remove(&bucket.name);
            }
        }
        kept
    }

    /// Which backups to keep, given their times. The latest backup is the first one.
    fn kept(&self, times: &[u64]) -> Vec<bool> {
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

/// Selects the backups to delete.
#[derive(Clone, Copy, Debug, Default)]
pub struct PruneOptions<'a> {
    /// The cluster whose backups are deleted. `None` for all clusters at this place, one by one.
    pub cluster: Option<&'a str>,
    /// Whether to delete the files of deleted backups at once, to get their space back. Otherwise
    /// they stay for a day, because a restore may be reading them.
    pub at_once: bool,
    /// Whether to change nothing, and only say what would be deleted.
    pub dry_run: bool,
}

/// The result of pruning.
#[derive(Clone, Debug, Default)]
pub struct PruneSummary {
    /// The backups that were deleted.
    pub backups: Vec<Manifest>,
    /// The paths of files that look like manifests and are none. They stay, but the data of their
    /// backups does not, because it cannot be decrypted without the manifest.
    pub unreadable: Vec<String>,
    /// The number of backups that are left.
    pub kept: usize,
    /// The number of files that were deleted, because no backup needs them.
    pub files: u64,
    /// Their size in bytes.
    pub bytes: u64,
}

/// Deletes the backups that a rule does not keep, and the files that no backup needs any more. With
/// [`PruneOptions::at_once`], this needs no space.
///
/// # Errors
/// If the storage fails. With [`Error::UnsupportedVersion`], nothing was deleted, because it is
/// unknown which files the backups of a later version need.
pub async fn prune(
    repository: &Repository,
    rule: &RetentionPolicy,
    options: PruneOptions<'_>,
) -> Result<PruneSummary, Error> {
    // A backup first writes its unfinished manifest, then its files, and then its complete
    // manifest. Read them in the opposite order, so that no file appears to be unused.
    let data = repository.list(DATA).await?;
    let unfinished = list_manifests(repository, UNFINISHED).await?;
    let BackupCatalog { all, damaged } = BackupCatalog::load(repository).await?;
    let mut clusters: BTreeMap<&str, Vec<&Manifest>> = BTreeMap::new();
    for backup in all.iter().rev() {
        let of_cluster = clusters.entry(&backup.cluster).or_default();
        of_cluster.push(backup);
    }
    clusters.retain(|name, _| options.cluster.is_none_or(|cluster| cluster == *name));
    let mut pruned = PruneSummary {
        unreadable: damaged,
        ..PruneSummary::default()
    };
    // The beginnings of the paths of files that are needed.
    let mut needed: BTreeSet<String> = BTreeSet::new();
    let mut outdated = Vec::new();
    let latest = |cluster: &str| Some(clusters.get(cluster)?.first()?.number);
    let mut under_way = Vec::new();
    for saved in unfinished {
        if let Err(error @ Error::UnsupportedVersion { .. }) =
            Manifest::load(repository, &saved.path).await
        {
            return Err(error);
        }
        match latest(&saved.cluster) {
            // No node continues it, because there is a later backup.
            Some(latest) if saved.number <= latest => outdated.push(saved.path),
            _ => under_way.push(format!(
                "{}/{}/{}-",
                repository.path(DATA),
                saved.cluster,
                saved.name
            )),
        }
    }
    for saved in list_manifests(repository, DELETED).await? {
        if latest(&saved.cluster).is_none() {
            continue;
        }
        match Manifest::load(repository, &saved.path).await {
            Ok(deleted) if !options.at_once && is_recent(repository, &deleted) => {
                needed.extend(deleted.files().map(|file| file.path.clone()));
            }
            Ok(_) | Err(Error::Damaged { .. }) => outdated.push(saved.path),
            Err(error) => return Err(error),
        }
    }
    // Nothing was deleted until here, so that a backup of a later version keeps all of its files.
    for backups in clusters.values() {
        for (backup, is_kept) in backups.iter().zip(rule.kept_backups(backups)) {
            if is_kept {
                pruned.kept += 1;
                needed.extend(backup.files().map(|file| file.path.clone()));
                continue;
            }
            pruned.backups.push(Manifest::clone(backup));
            if !options.at_once {
                needed.extend(backup.files().map(|file| file.path.clone()));
            }
            if options.dry_run {
                continue;
            }
            if !options.at_once {
                Manifest::clone(backup).save(repository, DELETED).await?;
            }
            let path = backup.path(repository, COMPLETE);
            repository.delete(&path).await?;
        }
    }
    pruned.backups.reverse();
    for file in data {
        let path = file.location.to_string();
        let cluster = path.split('/').nth(2).unwrap_or_default();
        let is_needed = needed.contains(&path) || under_way.iter().any(|u| path.starts_with(u));
        // Without a readable backup of the cluster, it is unknown what is needed.
        if is_needed || latest(cluster).is_none() {
            continue;
        }
        pruned.files += 1;
        pruned.bytes += file.size;
        if !options.dry_run {
            repository.delete(&path).await?;
        }
    }
    for path in outdated.iter().filter(|_| !options.dry_run) {
        repository.delete(path).await?;
    }
    Ok(pruned)
}

/// Whether a backup was deleted less than a day ago. If its time is in the future, a clock was
/// wrong, so the difference counts.
fn is_recent(repository: &Repository, deleted: &Manifest) -> bool {
    repository.now_ms().abs_diff(deleted.saved_ms) < DELETED_KEPT_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = DAY_MS;
    const HOUR: u64 = HOUR_MS;

    /// The times that a rule keeps. They are given in the order of the backups.
    fn kept(rule: &str, times: &[u64]) -> Vec<u64> {
        let latest_first: Vec<u64> = times.iter().rev().copied().collect();
        let kept = rule.parse::<RetentionPolicy>().unwrap().kept(&latest_first);
        let kept = latest_first.into_iter().zip(kept).rev();
        kept.filter_map(|(time, is_kept)| is_kept.then_some(time))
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
        assert_eq!(kept("1d, 3w", &times), [times[1], times[3], times[6]]);
        assert_eq!(kept("2d", &times), [times[3], times[6]]);
        assert_eq!(kept("2h", &times), times[4..], "all of an hour stay");
        assert_eq!(kept("1d", &times), times[6..]);
        assert!(kept("1d", &[]).is_empty());
        for wrong in ["", "7", "d", "0d", "7x", "7d,,4w"] {
            assert!(wrong.parse::<RetentionPolicy>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_wrong_clock_deletes_no_other_backups() {
        let mut times: Vec<u64> = (0..24).map(|hour| 30 * DAY + hour * HOUR).collect();
        for wrong in [0, 50 * DAY] {
            times.push(wrong);
            assert_eq!(kept("25h", &times).len(), 25);
            times.pop();
        }
        times.insert(20, 50 * DAY);
        assert_eq!(
            kept("1d", &times),
            [30 * DAY + 23 * HOUR],
            "not the wrong one"
        );
    }
}
