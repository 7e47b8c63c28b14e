//! Health checks: derives warnings for operators from the status of the nodes.

pub(crate) mod availability;
pub(crate) mod backups;
pub(crate) mod buckets;
mod certificates;
pub(crate) mod expired;
pub(crate) mod overload;
pub(crate) mod redis;
pub(crate) mod redundancy;
mod settings;

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{
    CLOCK_SKEW_MAX, ClusterStatus, DISK_BACKLOG_BYTES_MAX, DISK_BACKLOG_BYTES_MIN, LifecycleState,
    NonMember, RegionLink, span_text,
};

use crate::machines::MachineMap;
use crate::nodes::{NodeOverview, NodeState, ReportedStatus};
use crate::regions::{self, RegionOverview, RegionState};
use crate::warning::{Warning, WarningCode};

/// Clocks that differ by more than this number of seconds are reported. Values with a ttl expire by
/// these clocks, writes to `lww` buckets are ordered by them, and operators compare the times in
/// logs. A node whose clock is off by half an hour detects that itself.
const CLOCK_S_MAX: u64 = 5;

/// A node is reported if its free space is less than its total space (data and free space) divided
/// by this number, because compaction and anti-entropy need free space.
const FREE_PART_MIN: u64 = 10;

/// The largest partition is reported if it has at least this number of bytes, and
/// [`PARTITION_RATIO_MAX`] times the average. The cluster cannot split a group, so its nodes get
/// more requests and more data than the others.
const PARTITION_BYTES_MAX: u64 = 1 << 30;

/// See [`PARTITION_BYTES_MAX`].
const PARTITION_RATIO_MAX: u64 = 4;

/// A bucket of Redis clients is reported if it has grown by this number of keys without an expiry
/// time, and if the free space of the disk is less than the data.
const UNDATED_KEYS_MAX: u64 = 100_000;

/// A node that does not know a new layout after this number of seconds is reported. Reachable nodes
/// learn of a new layout within a second or two.
const LAYOUT_S_MAX: u64 = 10;

/// A node is reported if it still does not know whether it has lost state, this number of seconds
/// after its start. Usually it knows within a second.
const UNVERIFIED_S_MAX: u64 = 10;

/// Runs all health checks, except those of regions and availability.
pub(crate) fn warnings(
    nodes: &[NodeOverview],
    regions: &[RegionOverview],
    links: &[RegionLink],
    status: &ClusterStatus,
    now_s: u64,
) -> Vec<Warning> {
    let machines = MachineMap::new(nodes.iter().map(|node| (&*node.name, &*node.machine)));
    let mut warnings = Vec::new();
    let is_unreachable = |node: &&NodeOverview| {
        let mut regions = regions.iter().filter(|region| region.name == node.region);
        regions.any(|region| region.state == RegionState::Unreachable)
    };
    // If a whole region is unreachable, its nodes are not reported one by one.
    let others = nodes.iter().filter(|node| !is_unreachable(node));
    // Neither are running nodes behind a saturated link.
    let reporter = nodes.iter().find(|node| node.name == status.node);
    let here = reporter.map_or("", |node| &node.region);
    let others = others.filter(|node| {
        node.state != NodeState::Partitioned || !regions::is_saturated(links, here, &node.region)
    });
    warnings.extend(others.filter_map(|node| unavailable(node, nodes, status)));
    // A node that joins is not in the layout of the overview yet.
    let mut changing = Vec::from_iter(status.silent.iter().map(String::as_str));
    changing.retain(|name| {
        let mut missed = status.nodes.iter().flat_map(|by| &by.unreachable);
        nodes.iter().all(|node| node.name != *name) && missed.any(|missed| missed == name)
    });
    if !changing.is_empty() {
        warnings.push(
            Warning::new(
                WarningCode::LayoutChangeBlocked,
                format!(
                    "Layout change blocked by unreachable nodes: {}. Run `quorate cluster \
                     progress`.",
                    changing.join(", ")
                ),
            )
            .with_nodes(&changing),
        );
    }
    // An unreachable node needs no further warning if it is down, or if its whole region is
    // unreachable from the region of the node that reports it, or behind a saturated link.
    let is_told = |name: &str, by: &NodeOverview| {
        let mut nodes = nodes.iter();
        nodes.find(|node| node.name == name).is_some_and(|node| {
            matches!(node.state, NodeState::Down | NodeState::Partitioned)
                || regions::is_cut(links, &by.region, &node.region)
                || regions::is_saturated(links, &by.region, &node.region)
        })
    };
    // Nodes do not all learn of a new layout at the same time.
    let newest = status.nodes.iter();
    let newest = newest.max_by_key(|reported| (reported.layout_version, reported.layout_s));
    let newest = newest.filter(|reported| reported.layout_s > LAYOUT_S_MAX);
    for node in nodes {
        let Some(reported) = &node.reported else {
            continue;
        };
        // All other nodes report a node that is down. Reporting it once is enough.
        let unseen: Vec<&str> = reported
            .unreachable
            .iter()
            .map(String::as_str)
            .filter(|name| !is_told(name, node) && !changing.contains(name))
            .collect();
        if !unseen.is_empty() {
            let (name, peers) = (&node.name, machines.names(&unseen).join(", "));
            let message = format!(
                "Partial network partition: {name} cannot reach {peers}. Check network \
                 connectivity."
            );
            let warning = Warning::for_node(WarningCode::PeerUnreachable, name, message);
            warnings.push(warning.with_cause(&peers));
        }
        if let Some(newest) = newest
            && reported.layout_version < newest.layout_version
        {
            warnings.push(Warning::for_node(
                WarningCode::LayoutOutdated,
                &node.name,
                format!(
                    "{} has an outdated layout: version {} ({} has been on version {} for {}). \
                     Requests between these nodes are failing. Check the log, network and disk \
                     space of {}.",
                    node.name,
                    reported.layout_version,
                    newest.name,
                    newest.layout_version,
                    span_text(newest.layout_s),
                    node.name
                ),
            ));
        }
        warnings.extend(own_problems(&node.name, reported));
    }
    warnings.extend(buckets::uncovered(status));
    warnings.extend(large_partition(nodes));
    warnings.extend(keys_without_ttl(nodes));
    warnings.extend(backups::late(nodes));
    warnings.extend(backups::degraded(nodes));
    warnings.extend(clocks(nodes, now_s));
    warnings.extend(certificates::ca_expiring(nodes));
    warnings.extend(secrets(status));
    warnings.extend(settings::mismatches(status, &machines));
    let copies = status
        .non_members
        .iter()
        .filter(|non_member| non_member.is_duplicate);
    warnings.extend(copies.map(|NonMember { name, quic, .. }| {
        Warning::for_node(
            WarningCode::DuplicateNode,
            name,
            format!(
                "Duplicate node: a second process at {quic} uses the identity of {name}. Stop \
                 the process and add the host with `quorate enroll`."
            ),
        )
    }));
    Warning::group_by_machine(&warnings, &machines)
}

/// Why a node cannot serve requests, as the node that was asked sees it. If all nodes of a machine
/// are down, this reports the machine once, for its first node.
fn unavailable(
    node: &NodeOverview,
    nodes: &[NodeOverview],
    status: &ClusterStatus,
) -> Option<Warning> {
    let (name, reporter) = (&node.name, &status.node);
    let mut neighbours = status.nodes.iter();
    let failure = neighbours.find_map(|other| other.failed_colocated_nodes.get(&node.name));
    if let (NodeState::Down, Some(reason)) = (node.state, failure) {
        let message = format!("{name} has failed: {reason}. Attempting a restart every minute.");
        return Some(Warning::for_node(WarningCode::NodeFailed, name, message).with_cause(reason));
    }
    // An unhealthy node may not respond in time, so the other nodes report it too.
    let mut known = status.nodes.iter().flat_map(|by| &by.unhealthy);
    if let Some((_, symptom)) = known.find(|(id, _)| *id == node.id.0)
        && node.reason.is_none()
    {
        let message = format!("{name} is unhealthy: {symptom}. Check its log, disk and network.");
        let warning = Warning::for_node(WarningCode::NodeUnhealthy, name, message);
        return Some(warning.with_cause(symptom));
    }
    match (node.state, &node.reason) {
        (NodeState::Down, _) => {
            let on_machine = nodes.iter().filter(|other| other.machine == node.machine);
            let on_machine: Vec<&NodeOverview> = on_machine.collect();
            let is_lost = on_machine.iter().all(|node| node.state == NodeState::Down);
            let names: Vec<&str> = on_machine.iter().map(|node| &*node.name).collect();
            let details = format!(
                "no response to {reporter}. Check that the process is running and UDP {} is \
                 reachable.",
                node.quic
            );
            if !is_lost || names.len() == 1 {
                let message = format!("{name} is down: {details}");
                return Some(Warning::for_node(WarningCode::NodeDown, name, message));
            }
            (names[0] == name).then(|| {
                let (machine, count) = (&node.machine, names.len());
                let message = format!("Machine {machine} ({count} nodes) is down: {details}");
                Warning::new(WarningCode::MachineDown, message).with_nodes(&names)
            })
        }
        (NodeState::Partitioned, _) => Some(Warning::for_node(
            WarningCode::NodePartitioned,
            name,
            format!(
                "{name} is unreachable from {reporter}, but reachable from other nodes. Check the \
                 network between them."
            ),
        )),
        (_, Some(reason)) => {
            let message = format!("{name} is not ready: {reason}.");
            Some(Warning::for_node(WarningCode::NodeNotReady, name, message).with_cause(reason))
        }
        _ => None,
    }
}

/// The problems that a node reports of itself.
fn own_problems(name: &str, reported: &ReportedStatus) -> Vec<Warning> {
    let mut warnings = Vec::new();
    let maintenance = &reported.maintenance;
    if maintenance.recovering > 0 {
        warnings.push(Warning::for_node(
            WarningCode::NodeRecovering,
            name,
            format!(
                "{name} is recovering lost data: {} partitions remaining. Reads of these \
                 partitions are disabled on this node.",
                maintenance.recovering
            ),
        ));
    }
    // A node is active soon after its start, unless it reaches too few other nodes.
    // A waiting node names its own remedy, as the reason why it is not ready.
    let is_stuck = !matches!(
        maintenance.state,
        LifecycleState::Active | LifecycleState::Waiting
    );
    if is_stuck && reported.uptime_s > UNVERIFIED_S_MAX {
        warnings.push(
            Warning::for_node(
                WarningCode::NodeInactive,
                name,
                format!(
                    "{name} is not active (state: {}): {}. Check that its peers are running and \
                     reachable.",
                    maintenance.state.name(),
                    maintenance.state.reason()
                ),
            )
            .with_cause(maintenance.state.name()),
        );
    }
    if maintenance.corrupt_keys > 0 {
        warnings.push(Warning::for_node(
            WarningCode::CorruptRecords,
            name,
            format!(
                "{name} has {} corrupt records; repair from other replicas is in progress. Check \
                 its disk.",
                maintenance.corrupt_keys
            ),
        ));
    }
    let overload = reported.traffic.overload.iter();
    warnings.extend(overload.flat_map(|overload| overload::warnings(overload, name)));
    warnings.extend(certificates::renewal_due(name, reported));
    if reported.disk_backlog_bytes > DISK_BACKLOG_BYTES_MIN as u64 / 4 * 3 {
        warnings.push(Warning::for_node(
            WarningCode::DiskSlow,
            name,
            format!(
                "Slow disk on {name}: {} MiB of writes queued. The node rejects writes at {} to {} \
                 MiB, depending on its memory. Check the disk and competing I/O.",
                reported.disk_backlog_bytes >> 20,
                DISK_BACKLOG_BYTES_MIN >> 20,
                DISK_BACKLOG_BYTES_MAX >> 20
            ),
        ));
    }
    let is_low =
        reported.disk_free_bytes < (reported.disk_bytes + reported.disk_free_bytes) / FREE_PART_MIN;
    if reported.disk_free_bytes < reported.disk_reserve_bytes {
        warnings.push(Warning::for_node(
            WarningCode::DiskFull,
            name,
            format!(
                "Disk full on {name}: {} bytes free, {} reserved. Puts are forwarded to other \
                 replicas; reads and deletes still work. Free disk space or add nodes.",
                reported.disk_free_bytes, reported.disk_reserve_bytes
            ),
        ));
    } else if is_low && reported.disk_free_bytes > 0 {
        warnings.push(Warning::for_node(
            WarningCode::DiskSpaceLow,
            name,
            format!(
                "Low disk space on {name}: {} bytes free, {} used. Free disk space or add nodes.",
                reported.disk_free_bytes, reported.disk_bytes
            ),
        ));
    }
    warnings
}

/// Reports the largest partition if it is much larger than the others. All its replicas find it, so
/// only one node is named.
fn large_partition(nodes: &[NodeOverview]) -> Option<Warning> {
    let largest = nodes.iter().filter_map(|node| {
        let largest = node.reported.as_ref()?.largest_partition.as_ref()?;
        Some((&*node.name, largest))
    });
    let (name, largest) = largest.max_by_key(|(_, largest)| largest.bytes)?;
    if largest.bytes < PARTITION_BYTES_MAX
        || largest.bytes / PARTITION_RATIO_MAX < largest.average_bytes
    {
        return None;
    }
    let why = match &largest.group {
        None => "Check for very large values".to_owned(),
        Some(group) => format!(
            "Split the largest key group or hash tag, '{}' in bucket '{}' ({} MiB)",
            group.group,
            group.bucket,
            group.bytes >> 20
        ),
    };
    Some(Warning::for_node(
        WarningCode::LargePartition,
        name,
        format!(
            "Large partition on {name}: {} MiB, average {} MiB. {why}.",
            largest.bytes >> 20,
            largest.average_bytes >> 20,
        ),
    ))
}

/// A bucket of Redis clients that may fill a disk, because its keys never expire. Redis would
/// delete the oldest ones then, so such applications rely on that.
fn keys_without_ttl(nodes: &[NodeOverview]) -> Option<Warning> {
    let growing = nodes.iter().filter_map(|node| {
        let reported = node.reported.as_ref()?;
        let undated = reported.keys_without_ttl.as_ref()?;
        let has_little_room = reported.disk_free_bytes < reported.disk_bytes;
        let is_growing = undated.keys >= UNDATED_KEYS_MAX && has_little_room;
        is_growing.then_some((&*node.name, undated))
    });
    let (name, undated) = growing.max_by_key(|(_, undated)| undated.keys)?;
    Some(Warning::for_node(
        WarningCode::KeysWithoutTtl,
        name,
        format!(
            "Redis keys without a TTL are filling the disk of {name}: {} keys added to bucket \
             '{bucket}' since startup, disk over 50% full. Keys are never evicted. Set a TTL, for \
             example with `quorate bucket update {bucket} --ttl 7d`.",
            undated.keys,
            bucket = undated.bucket,
        ),
    ))
}

/// Names the nodes whose context secret differs from that of the others.
fn secrets(status: &ClusterStatus) -> Option<Warning> {
    let mut names: BTreeMap<u32, Vec<&str>> = BTreeMap::new();
    for reported in &status.nodes {
        names
            .entry(reported.secret)
            .or_default()
            .push(&reported.name);
    }
    if names.len() < 2 {
        return None;
    }
    let largest = names.values().map(Vec::len).max().unwrap_or(0);
    let (others, few): (Vec<_>, Vec<_>) = names.values().partition(|names| names.len() == largest);
    // Without a single largest group, any of the nodes may have the wrong file.
    let suspects: Vec<&str> = if others.len() == 1 {
        few.into_iter().flatten().copied().collect()
    } else {
        status.nodes.iter().map(|node| &*node.name).collect()
    };
    Some(
        Warning::new(
            WarningCode::SecretMismatch,
            format!(
                "Cluster secret mismatch on {}. Copy the correct `secret` file to the affected \
                 nodes and restart them.",
                suspects.join(", ")
            ),
        )
        .with_nodes(&suspects),
    )
}

/// Names the nodes whose clocks differ from the others. A node that has found a fault in its own
/// clock reports that itself.
fn clocks(nodes: &[NodeOverview], now_s: u64) -> Vec<Warning> {
    const REMEDY: &str = "TTLs, `lww` ordering and certificates depend on the clock. Check NTP.";
    let reported = nodes
        .iter()
        .filter_map(|node| Some((node, node.reported.as_ref()?)));
    let reported: Vec<(&NodeOverview, &ReportedStatus)> = reported
        .filter(|(_, reported)| reported.clock_s > 0)
        .collect();
    if let Some(tie) = tie_of_regions(&reported) {
        return vec![tie];
    }
    let faults = reported.iter().filter_map(|(node, reported)| {
        let fault = reported.clock_fault.as_ref()?;
        Some(Warning::for_node(
            WarningCode::ClockFault,
            &node.name,
            format!(
                "Clock fault: {fault}. The node rejects writes to `lww` buckets and map \
                 registers, and writes with a TTL. Check NTP."
            ),
        ))
    });
    let mut warnings: Vec<Warning> = faults.collect();
    let mut all: Vec<u64> = reported
        .iter()
        .map(|(_, reported)| reported.clock_s)
        .collect();
    // The clock of the caller counts like that of a node.
    all.extend((now_s > 0).then_some(now_s));
    all.sort_unstable();
    let Some(&median) = all.get(all.len() / 2) else {
        return warnings;
    };
    let silent = reported
        .iter()
        .filter(|(_, reported)| reported.clock_fault.is_none());
    // With only two clocks, it is unknown which of them is wrong.
    if let [first, last] = all[..] {
        if last - first > CLOCK_S_MAX && warnings.is_empty() {
            let names: Vec<&str> = silent.map(|(node, _)| node.name.as_str()).collect();
            let here = if names.len() == 1 {
                " and this machine"
            } else {
                ""
            };
            warnings.push(
                Warning::new(
                    WarningCode::ClockSkew,
                    format!(
                        "Clock skew between {}{here}: {}. {REMEDY}",
                        names.join(" and "),
                        span_text(last - first)
                    ),
                )
                .with_nodes(&names),
            );
        }
        return warnings;
    }
    let apart = silent.filter(|(_, reported)| reported.clock_s.abs_diff(median) > CLOCK_S_MAX);
    warnings.extend(apart.map(|(node, reported)| {
        let way = if reported.clock_s < median {
            "behind"
        } else {
            "ahead of"
        };
        Warning::for_node(
            WarningCode::ClockSkew,
            &node.name,
            format!(
                "Clock skew on {}: {} {way} the cluster median. {REMEDY}",
                node.name,
                span_text(reported.clock_s.abs_diff(median))
            ),
        )
    }));
    warnings
}

/// Names the regions on both sides, if the clocks of half of the nodes contradict the other half.
fn tie_of_regions(reported: &[(&NodeOverview, &ReportedStatus)]) -> Option<Warning> {
    let clocks = reported.iter();
    let mut clocks = Vec::from_iter(clocks.map(|(node, status)| (status.clock_s, &*node.region)));
    clocks.sort_unstable();
    let (early, late) = clocks.split_at(clocks.len() / 2);
    let apart_s = late.first()?.0 - early.last()?.0;
    let [behind, ahead] =
        [early, late].map(|half| BTreeSet::from_iter(half.iter().map(|(_, region)| *region)));
    let is_tie = early.len() == late.len() && apart_s > CLOCK_SKEW_MAX.as_secs();
    let rejects = reported.iter().all(|(_, one)| one.clock_fault.is_some());
    (is_tie && rejects && behind.is_disjoint(&ahead)).then(|| {
        Warning::new(
            WarningCode::RegionClockConflict,
            format!(
                "Clock conflict: region {} is {} ahead of region {}, and no majority of nodes \
                 agrees on the time. All nodes reject Redis writes, writes to `lww` buckets and \
                 map registers, and writes with a TTL. Check NTP, or stop the nodes with wrong \
                 clocks.",
                Vec::from_iter(ahead).join(" and "),
                span_text(apart_s),
                Vec::from_iter(behind).join(" and ")
            ),
        )
    })
}

#[cfg(test)]
mod tests;
