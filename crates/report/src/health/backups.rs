//! Health checks of scheduled backups.

use std::collections::BTreeMap;

use quorate_protocol::{BackupStatus, span_text};

use crate::nodes::NodeOverview;
use crate::warning::{Warning, WarningCode};

/// A backup is late if it began this number of seconds more than two intervals ago.
const BACKUP_S_MAX: u64 = 600;

/// While a node makes a backup, the last one may be this old. The first backup of a large cluster
/// takes long, but one that never ends must be reported.
const BACKUP_TAKES_S_MAX: u64 = 86_400;

/// The latest backup that any node knows, and its age. Each node dates it by its own clock, so only
/// the ages can be compared.
fn latest(nodes: &[NodeOverview]) -> Option<(&BackupStatus, u64)> {
    let reported = nodes.iter().filter_map(|node| node.reported.as_ref());
    let backups = reported.filter_map(|report| Some((report.backup.as_ref()?, report.clock_s)));
    let backups = backups.map(|(backup, now)| (backup, now.saturating_sub(backup.last_s)));
    backups.min_by_key(|(backup, age)| (backup.last_s == 0, *age))
}

/// Health checks for scheduled backups.
fn backups(nodes: &[NodeOverview]) -> impl Iterator<Item = (&str, &BackupStatus)> {
    nodes.iter().filter_map(|node| {
        let reported = node.reported.as_ref()?;
        Some((&*node.name, reported.backup.as_ref()?))
    })
}

/// Says when the last scheduled backup was made.
pub(crate) fn last(nodes: &[NodeOverview]) -> Option<Warning> {
    let (latest, age) = latest(nodes)?;
    let running = backups(nodes).find(|(_, backup)| backup.running);
    let running = running.map_or(String::new(), |(name, _)| {
        format!(" A backup is running on {name}.")
    });
    let message = match latest.last_s {
        // A backup may exist if the node could not list them.
        0 if latest.error.is_some() => return None,
        0 => format!("No scheduled backup has completed yet.{running}"),
        _ => format!("Latest backup started {} ago.{running}", span_text(age)),
    };
    Some(Warning::new(WarningCode::BackupStatus, message))
}

/// Reports that no node can make backups, or that the last one is old and no other is under way.
pub(super) fn late(nodes: &[NodeOverview]) -> Option<Warning> {
    let (latest, age) = latest(nodes)?;
    let mut errors: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, backup) in backups(nodes) {
        if let Some(error) = &backup.error {
            errors.entry(error).or_default().push(name);
        }
    }
    let errors = errors.iter();
    let errors = errors.map(|(error, names)| format!("{}: {error}", names.join(", ")));
    let errors = errors.collect::<Vec<_>>().join("; ");
    if backups(nodes).all(|(_, backup)| backup.error.is_some()) {
        return Some(Warning::new(
            WarningCode::BackupFailing,
            format!("Backups are failing on all nodes. {errors}."),
        ));
    }
    let reported = nodes.iter().filter_map(|node| node.reported.as_ref());
    let uptime = reported.map(|report| report.uptime_s).max().unwrap_or(0);
    let maker = backups(nodes).find(|(_, backup)| backup.running);
    let age_max = 2 * latest.interval_s + BACKUP_S_MAX;
    let age_max = match maker {
        Some(_) => age_max.max(BACKUP_TAKES_S_MAX),
        None => age_max,
    };
    if age.min(uptime) <= age_max {
        return None;
    }
    let why = match (errors.is_empty(), maker) {
        (false, _) => errors,
        (true, Some((name, _))) => {
            format!(
                "A backup is still running on {name}. If its log shows no errors, raise \
                 `background_bytes_per_second`"
            )
        }
        (true, None) => "Check the node logs".to_owned(),
    };
    let every = span_text(latest.interval_s);
    Some(Warning::new(
        WarningCode::BackupOverdue,
        format!("Backup overdue: scheduled every {every}. {why}."),
    ))
}

/// Problems with backups that otherwise succeed. All nodes see the same backups, so one report is
/// enough.
pub(super) fn degraded(nodes: &[NodeOverview]) -> Option<Warning> {
    let mut warnings = backups(nodes).filter_map(|(_, backup)| backup.warning.as_ref());
    let warning = warnings.next()?;
    Some(Warning::new(
        WarningCode::BackupDegraded,
        format!("Backups degraded: {warning}."),
    ))
}
