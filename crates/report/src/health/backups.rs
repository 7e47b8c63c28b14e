//! Health checks of scheduled backups.

use std::collections::BTreeMap;

use quorate_protocol::{BackupStatus, format_seconds};

use crate::nodes::NodeOverview;
use crate::warning::{Warning, WarningCode};

/// The grace period in seconds. A backup is overdue once the last one is older than two intervals
/// plus this period.
const BACKUP_S_MAX: u64 = 600;

/// The maximum age of the last backup in seconds while another one is running. The first backup of
/// a large cluster is slow, but a backup that never finishes must still be reported.
const BACKUP_TAKES_S_MAX: u64 = 86_400;

/// Returns the latest backup known to any node, and its age in seconds. Each node timestamps it
/// with its own clock, so only the ages are comparable.
fn latest_backup(nodes: &[NodeOverview]) -> Option<(&BackupStatus, u64)> {
    let reported = nodes.iter().filter_map(|node| node.reported.as_ref());
    let backups = reported
        .filter_map(|report| Some((report.backup.as_ref()?, report.clock_s)))
        .map(|(backup, now)| (backup, now.saturating_sub(backup.last_s)));
    backups.min_by_key(|(backup, age)| (backup.last_s == 0, *age))
}

/// Returns the name and backup status of each node that reports one.
fn backup_statuses(nodes: &[NodeOverview]) -> impl Iterator<Item = (&str, &BackupStatus)> {
    nodes.iter().filter_map(|node| {
        let reported = node.reported.as_ref()?;
        Some((&*node.name, reported.backup.as_ref()?))
    })
}

/// Returns a note with the age of the latest scheduled backup.
pub(crate) fn latest_backup_note(nodes: &[NodeOverview]) -> Option<Warning> {
    let (latest, age) = latest_backup(nodes)?;
    let running = backup_statuses(nodes)
        .find(|(_, backup)| backup.running)
        .map_or(String::new(), |(name, _)| {
            format!(" A backup is running on {name}.")
        });
    let message = match latest.last_s {
        // Omit the note if the node reports an error. It may have failed to list the backups, so a
        // backup could still exist.
        0 if latest.error.is_some() => return None,
        0 => format!("No scheduled backup has completed yet.{running}"),
        _ => format!(
            "Latest backup started {} ago.{running}",
            format_seconds(age)
        ),
    };
    Some(Warning::new(WarningCode::BackupStatus, message))
}

/// Warns if backups fail on all nodes, or if the next backup is overdue.
pub(super) fn failing_or_overdue_warning(nodes: &[NodeOverview]) -> Option<Warning> {
    let (latest, age) = latest_backup(nodes)?;
    let mut errors: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, backup) in backup_statuses(nodes) {
        if let Some(error) = &backup.error {
            errors.entry(error).or_default().push(name);
        }
    }
    let errors = errors
        .iter()
        .map(|(error, names)| format!("{}: {error}", names.join(", ")))
        .collect::<Vec<_>>()
        .join("; ");
    if backup_statuses(nodes).all(|(_, backup)| backup.error.is_some()) {
        return Some(Warning::new(
            WarningCode::BackupFailing,
            format!("Backups are failing on all nodes. {errors}."),
        ));
    }
    let reported = nodes.iter().filter_map(|node| node.reported.as_ref());
    let uptime = reported.map(|report| report.uptime_s).max().unwrap_or(0);
    let running = backup_statuses(nodes).find(|(_, backup)| backup.running);
    let age_max = 2 * latest.interval_s + BACKUP_S_MAX;
    let age_max = match running {
        Some(_) => age_max.max(BACKUP_TAKES_S_MAX),
        None => age_max,
    };
    if age.min(uptime) <= age_max {
        return None;
    }
    let advice = match (errors.is_empty(), running) {
        (false, _) => errors,
        (true, Some((name, _))) => {
            format!(
                "A backup is still running on {name}. If its log shows no errors, raise \
                 `background_bytes_per_second`"
            )
        }
        (true, None) => "Check the node logs".to_owned(),
    };
    let every = format_seconds(latest.interval_s);
    Some(Warning::new(
        WarningCode::BackupOverdue,
        format!("Backup overdue: scheduled every {every}. {advice}."),
    ))
}

/// Warns about problems with backups that otherwise succeed. All nodes see the same backups, so one
/// node's report is enough.
pub(super) fn degraded_warning(nodes: &[NodeOverview]) -> Option<Warning> {
    let mut warnings = backup_statuses(nodes).filter_map(|(_, backup)| backup.warning.as_ref());
    let warning = warnings.next()?;
    Some(Warning::new(
        WarningCode::BackupDegraded,
        format!("Backups degraded: {warning}."),
    ))
}
