//! Health checks: derives warnings for operators from the status of the nodes.

pub(crate) mod availability;
pub(crate) mod backups;
pub(crate) mod buckets;
mod certificates;
pub(crate) mod cores;
pub(crate) mod expired;
pub(crate) mod hosts;
mod latency;
pub(crate) mod overload;
pub(crate) mod redis;
pub(crate) mod redundancy;
mod settings;
mod slow;

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{
    CLOCK_SKEW_MAX, ClusterStatus, DISK_BACKLOG_BYTES_MAX, DISK_BACKLOG_BYTES_MIN, LifecycleState,
    NonMember, RegionLink, escape, format_seconds, shell_word,
};
use quorate_ring::Layout;

use crate::latency::{LatencyFigure, likely_cause_of_silence};
use crate::machines::MachineMap;
use crate::nodes::{NodeOverview, NodeState, ReportedStatus};
use crate::regions::{self, RegionOverview, RegionState};
use crate::warning::{Warning, WarningCode};

/// The maximum clock skew in seconds before a warning. TTL expiry, write ordering in `lww` buckets
/// and log timestamps all depend on node clocks. A node detects a skew of half an hour by itself.
const CLOCK_S_MAX: u64 = 5;

/// Free space is low if it is below this fraction (1/n) of data size plus free space. Compaction
/// and anti-entropy need the headroom.
const FREE_PART_MIN: u64 = 10;

/// The largest partition is reported if it has at least this many bytes and is
/// [`PARTITION_RATIO_MAX`] times the average size. The cluster cannot split a key group, so the
/// group's replicas get more requests and data than other nodes.
const PARTITION_BYTES_MAX: u64 = 1 << 30;

/// See [`PARTITION_BYTES_MAX`].
const PARTITION_RATIO_MAX: u64 = 4;

/// A Redis bucket is reported once it has gained this many keys without a TTL and the disk is more
/// than half full.
const KEYS_WITHOUT_TTL_MAX: u64 = 100_000;

/// A node is reported if it has not received a new layout after this many seconds. Reachable nodes
/// receive it within a second or two.
const LAYOUT_S_MAX: u64 = 10;

/// A node is reported if it has not verified its state this many seconds after startup.
/// Verification usually takes less than a second.
const UNVERIFIED_S_MAX: u64 = 10;

/// Runs all health checks that need no layout history. `quorate status` passes all nodes, and a
/// node that [checks itself](crate::LocalChecks) passes only its own status.
pub(crate) fn run_checks(
    nodes: &[NodeOverview],
    regions: &[RegionOverview],
    links: &[RegionLink],
    status: &ClusterStatus,
    layout: &Layout,
    now_s: u64,
) -> Vec<Warning> {
    let local_region = layout
        .node_by_name(&status.node)
        .map_or("", |spec| spec.region.as_str());
    let mut all = regions::warnings(regions, links, &status.node, local_region);
    all.extend(warnings(nodes, regions, links, status, now_s));
    let redundancy = redundancy::warnings(status, layout);
    let machines = MachineMap::from_specs(layout.nodes());
    all.extend(Warning::group_by_machine(&redundancy, &machines));
    all
}

/// Runs all health checks, except those of regions, redundancy and availability.
fn warnings(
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
    // If a whole region is unreachable, its nodes are not reported individually.
    let others = nodes.iter().filter(|node| !is_unreachable(node));
    // Running nodes behind a saturated inter-region link are not reported individually either.
    let reporter = nodes.iter().find(|node| node.name == status.node);
    let local_region = reporter.map_or("", |node| &node.region);
    let others = others.filter(|node| {
        node.state != NodeState::Partitioned
            || !regions::is_saturated(links, local_region, &node.region)
    });
    warnings.extend(others.filter_map(|node| unavailable_node_warning(node, nodes, status)));
    // Check unreachable joining nodes separately, because they are not in the overview's layout.
    let mut changing: Vec<_> = status.silent.iter().map(String::as_str).collect();
    changing.retain(|name| {
        let mut unreachable = status.nodes.iter().flat_map(|node| &node.unreachable);
        nodes.iter().all(|node| node.name != *name) && unreachable.any(|peer| peer == name)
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
    // Skip the warning for an unreachable peer if another warning covers it: the peer is down, one
    // of the two is paused, or the link between their regions is down or saturated.
    let is_already_reported = |name: &str, observer: &NodeOverview| {
        nodes
            .iter()
            .find(|node| node.name == name)
            .is_some_and(|node| {
                matches!(node.state, NodeState::Down | NodeState::Partitioned)
                    || is_paused(node)
                    || is_paused(observer)
                    || regions::is_link_down(links, &observer.region, &node.region)
                    || regions::is_saturated(links, &observer.region, &node.region)
            })
    };
    // Layouts take time to propagate, so ignore a very recent one.
    let newest = status
        .nodes
        .iter()
        .max_by_key(|reported| (reported.layout_version, reported.layout_s))
        .filter(|reported| reported.layout_s > LAYOUT_S_MAX);
    for node in nodes {
        let Some(reported) = &node.reported else {
            continue;
        };
        // Every node reports a down peer as unreachable, but one warning is enough.
        let unreachable_peers: Vec<&str> = reported
            .unreachable
            .iter()
            .map(String::as_str)
            .filter(|name| !is_already_reported(name, node) && !changing.contains(name))
            .collect();
        if !unreachable_peers.is_empty() {
            let name = &node.name;
            let peers = machines.names(&unreachable_peers).join(", ");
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
                    format_seconds(newest.layout_s),
                    node.name
                ),
            ));
        }
        warnings.extend(self_reported_warnings(&node.name, reported));
        warnings.extend(certificates::expiry_warning(&node.name, reported, now_s));
        if let Some(figures) = &node.latency {
            warnings.extend(latency::packet_loss_warning(&node.name, figures));
        }
    }
    for reported in &status.nodes {
        warnings.extend(slow::slow_node_warning(reported, nodes));
    }
    warnings.extend(buckets::missing_replica_warnings(status));
    warnings.extend(large_partition_warning(nodes));
    warnings.extend(keys_without_ttl_warning(nodes));
    warnings.extend(backups::failing_or_overdue_warning(nodes));
    warnings.extend(backups::degraded_warning(nodes));
    warnings.extend(clock_warnings(nodes, now_s));
    warnings.extend(certificates::ca_expiry_warning(nodes));
    warnings.extend(secret_mismatch_warning(status));
    warnings.extend(settings::mismatch_warnings(status, &machines));
    warnings.extend(unsupported_version_warning(status, &machines));
    let duplicates = status
        .non_members
        .iter()
        .filter(|non_member| non_member.is_duplicate);
    warnings.extend(duplicates.map(|NonMember { name, quic, .. }| {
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

/// Warns of nodes that run 0.2, which stops a rolling upgrade that skips 0.3. Both versions have
/// feature level 1, so only the version string tells them apart.
fn unsupported_version_warning(status: &ClusterStatus, machines: &MachineMap) -> Option<Warning> {
    let names: Vec<&str> = status
        .nodes
        .iter()
        .filter(|node| node.release.starts_with("0.2."))
        .map(|node| node.name.as_str())
        .collect();
    if names.is_empty() {
        return None;
    }
    let message = format!(
        "Unsupported version: 0.2 is running on {}. Upgrade the cluster to 0.3.0 first, with the \
         CLI of 0.3.0.",
        machines.names(&names).join(", ")
    );
    Some(Warning::new(WarningCode::UnsupportedVersion, message).with_nodes(&names))
}

/// Whether a node is not ready while its event loop lags. That explains its lost connections.
fn is_paused(node: &NodeOverview) -> bool {
    let latency = node.latency.as_ref();
    node.state == NodeState::NotReady
        && latency.is_some_and(|latency| latency.is_outlier(LatencyFigure::EventLoopLag))
}

/// Warns if a node cannot serve requests, as seen by the queried node. If all nodes of a machine
/// are down, only the first one produces a warning, which covers the machine.
fn unavailable_node_warning(
    node: &NodeOverview,
    nodes: &[NodeOverview],
    status: &ClusterStatus,
) -> Option<Warning> {
    let name = &node.name;
    let reporter = &status.node;
    let failure = status
        .nodes
        .iter()
        .find_map(|other| other.failed_colocated_nodes.get(&node.name));
    if let (NodeState::Down, Some(reason)) = (node.state, failure) {
        let message = format!("{name} has failed: {reason}. Attempting a restart every minute.");
        return Some(Warning::for_node(WarningCode::NodeFailed, name, message).with_cause(reason));
    }
    let likely_cause = match (&node.latency, &node.reported) {
        (Some(figures), _) => figures.likely_cause(),
        (None, None) => likely_cause_of_silence(node.id, &status.nodes),
        (None, Some(_)) => None,
    };
    // Look for symptoms in the other nodes' reports, because an unhealthy node may not respond in
    // time.
    let mut symptoms = status.nodes.iter().flat_map(|observer| &observer.unhealthy);
    if let Some((_, symptom)) = symptoms.find(|(id, _)| *id == node.id.0) {
        return Some(unhealthy_node_warning(node, symptom, likely_cause));
    }
    match (node.state, &node.reason) {
        (NodeState::Down, _) => {
            let on_machine: Vec<&NodeOverview> = nodes
                .iter()
                .filter(|other| other.machine == node.machine)
                .collect();
            let is_lost = on_machine.iter().all(|node| node.state == NodeState::Down);
            let names: Vec<&str> = on_machine.iter().map(|node| &*node.name).collect();
            let advice = likely_cause.unwrap_or_else(|| {
                let address = &node.quic;
                format!("Check that the process is running and UDP {address} is reachable.")
            });
            let details = format!("no response to {reporter}. {advice}");
            if !is_lost || names.len() == 1 {
                let message = format!("{name} is down: {details}");
                return Some(Warning::for_node(WarningCode::NodeDown, name, message));
            }
            (names[0] == name).then(|| {
                let machine = &node.machine;
                let count = names.len();
                let message = format!("Machine {machine} ({count} nodes) is down: {details}");
                Warning::new(WarningCode::MachineDown, message).with_nodes(&names)
            })
        }
        (NodeState::Partitioned, _) => Some(Warning::for_node(
            WarningCode::NodePartitioned,
            name,
            format!(
                "{name} is unreachable from {reporter}, but reachable from other nodes. {}",
                likely_cause
                    .as_deref()
                    .unwrap_or("Check the network between them.")
            ),
        )),
        (_, Some(reason)) => {
            let message = match likely_cause {
                Some(cause) if is_paused(node) => format!("{name} is not ready: {reason}. {cause}"),
                _ => format!("{name} is not ready: {reason}."),
            };
            Some(Warning::for_node(WarningCode::NodeNotReady, name, message).with_cause(reason))
        }
        _ => None,
    }
}

/// Warns about an unhealthy node, with the likely cause if its figures show one.
fn unhealthy_node_warning(
    node: &NodeOverview,
    symptom: &str,
    likely_cause: Option<String>,
) -> Warning {
    let name = &node.name;
    let advice = likely_cause.unwrap_or_else(|| "Check its log, disk and network.".to_owned());
    let (code, state, cause) = match &node.reason {
        Some(reason) => (WarningCode::NodeNotReady, "not ready", reason.as_str()),
        None => (WarningCode::NodeUnhealthy, "unhealthy", symptom),
    };
    let message = format!("{name} is {state}: {cause}. {advice}");
    Warning::for_node(code, name, message).with_cause(cause)
}

/// Returns warnings for the problems that a node reports about itself.
fn self_reported_warnings(name: &str, reported: &ReportedStatus) -> Vec<Warning> {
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
    // Warn about a node that does not become active soon after startup, which means that it reaches
    // too few peers. Skip a waiting node, because its not-ready reason includes the remedy.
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
    warnings.extend(corrupt_block_warning(name, reported));
    let overload = reported.traffic.overload.iter();
    warnings.extend(overload.flat_map(|overload| overload::warnings(overload, name)));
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

/// Warns about a corrupt block, which remains in its file after its records are repaired.
fn corrupt_block_warning(name: &str, reported: &ReportedStatus) -> Option<Warning> {
    let files = reported.corrupt_files.as_ref()?.join(", ");
    let message = format!(
        "Corrupt block on {name} (suspect files: {files}): a compaction that reads it stops all \
         writes on this node. Rebuild {name} before you stop any other node: see \
         docs/operating/failures.md#corrupt-blocks."
    );
    Some(Warning::for_node(WarningCode::CorruptBlock, name, message).with_cause(name))
}

/// Warns if the largest partition is much larger than the average. All its replicas report it, so
/// the warning names only one node.
fn large_partition_warning(nodes: &[NodeOverview]) -> Option<Warning> {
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
    let advice = match &largest.group {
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
            "Large partition on {name}: {} MiB, average {} MiB. {advice}.",
            largest.bytes >> 20,
            largest.average_bytes >> 20,
        ),
    ))
}

/// Warns about a Redis bucket that may fill a disk because its keys never expire. Such applications
/// often rely on Redis evicting the oldest keys, which Quorate does not do.
fn keys_without_ttl_warning(nodes: &[NodeOverview]) -> Option<Warning> {
    let growing = nodes.iter().filter_map(|node| {
        let reported = node.reported.as_ref()?;
        let stats = reported.keys_without_ttl.as_ref()?;
        let has_little_room = reported.disk_free_bytes < reported.disk_bytes;
        let is_growing = stats.keys >= KEYS_WITHOUT_TTL_MAX && has_little_room;
        is_growing.then_some((&*node.name, stats))
    });
    let (name, stats) = growing.max_by_key(|(_, stats)| stats.keys)?;
    Some(Warning::for_node(
        WarningCode::KeysWithoutTtl,
        name,
        format!(
            "Redis keys without a TTL are filling the disk of {name}: {} keys added to bucket \
             '{bucket}' since startup, disk over 50% full. Keys are never evicted. Set a TTL, for \
             example with `quorate bucket update {word} --ttl 7d`.",
            stats.keys,
            bucket = escape(&stats.bucket),
            word = shell_word(&stats.bucket),
        ),
    ))
}

/// Warns about the nodes whose context secret differs from the majority's.
fn secret_mismatch_warning(status: &ClusterStatus) -> Option<Warning> {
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
    let (largest_groups, minorities): (Vec<_>, Vec<_>) =
        names.values().partition(|names| names.len() == largest);
    // If no secret is used by more nodes than any other, list all nodes, because any of them may
    // have the wrong file.
    let suspects: Vec<&str> = if largest_groups.len() == 1 {
        minorities.into_iter().flatten().copied().collect()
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

/// Warns about clock faults, which nodes detect themselves, and about clock skew between nodes.
fn clock_warnings(nodes: &[NodeOverview], now_s: u64) -> Vec<Warning> {
    const REMEDY: &str = "TTLs, `lww` ordering and certificates depend on the clock. Check NTP.";
    let reported: Vec<(&NodeOverview, &ReportedStatus)> = nodes
        .iter()
        .filter_map(|node| Some((node, node.reported.as_ref()?)))
        .filter(|(_, reported)| reported.clock_s > 0)
        .collect();
    // The nodes of a machine share its clock, so one of them represents it.
    let mut seen = BTreeSet::new();
    let mut per_machine = reported.clone();
    per_machine.retain(|(node, _)| seen.insert(node.machine.as_str()));
    if let Some(conflict) = region_clock_conflict(&per_machine) {
        return vec![conflict];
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
    let mut clocks: Vec<u64> = per_machine
        .iter()
        .map(|(_, reported)| reported.clock_s)
        .collect();
    // The caller's clock counts as one more sample.
    if now_s > 0 {
        clocks.push(now_s);
    }
    clocks.sort_unstable();
    let Some(&median) = clocks.get(clocks.len() / 2) else {
        return warnings;
    };
    let without_fault = reported
        .iter()
        .filter(|(_, reported)| reported.clock_fault.is_none());
    // With only two clocks, report both, because there is no majority to show which one is wrong.
    if let [first, last] = clocks[..] {
        if last - first > CLOCK_S_MAX && warnings.is_empty() {
            let names: Vec<&str> = without_fault.map(|(node, _)| node.name.as_str()).collect();
            let machines: Vec<&str> = per_machine.iter().map(|(node, _)| &*node.machine).collect();
            let here = if machines.len() == 1 {
                " and this machine"
            } else {
                ""
            };
            warnings.push(
                Warning::new(
                    WarningCode::ClockSkew,
                    format!(
                        "Clock skew between {}{here}: {}. {REMEDY}",
                        machines.join(" and "),
                        format_seconds(last - first)
                    ),
                )
                .with_nodes(&names),
            );
        }
        return warnings;
    }
    let skewed =
        without_fault.filter(|(_, reported)| reported.clock_s.abs_diff(median) > CLOCK_S_MAX);
    warnings.extend(skewed.map(|(node, reported)| {
        let direction = if reported.clock_s < median {
            "behind"
        } else {
            "ahead of"
        };
        Warning::for_node(
            WarningCode::ClockSkew,
            &node.name,
            format!(
                "Clock skew on {}: {} {direction} the cluster median. {REMEDY}",
                node.name,
                format_seconds(reported.clock_s.abs_diff(median))
            ),
        )
    }));
    warnings
}

/// Warns if the regions split into two groups, each with half of the machines, whose clocks
/// disagree. `reported` has one node per machine.
fn region_clock_conflict(reported: &[(&NodeOverview, &ReportedStatus)]) -> Option<Warning> {
    let mut clocks: Vec<_> = reported
        .iter()
        .map(|(node, status)| (status.clock_s, &*node.region))
        .collect();
    clocks.sort_unstable();
    let (early, late) = clocks.split_at(clocks.len() / 2);
    let apart_s = late.first()?.0 - early.last()?.0;
    let [behind, ahead] = [early, late].map(|half| {
        half.iter()
            .map(|(_, region)| *region)
            .collect::<BTreeSet<_>>()
    });
    let is_tie = early.len() == late.len() && apart_s > CLOCK_SKEW_MAX.as_secs();
    let all_have_faults = reported
        .iter()
        .all(|(_, status)| status.clock_fault.is_some());
    (is_tie && all_have_faults && behind.is_disjoint(&ahead)).then(|| {
        Warning::new(
            WarningCode::RegionClockConflict,
            format!(
                "Clock conflict: region {} is {} ahead of region {}, and no majority of machines \
                 agrees on the time. All nodes reject Redis writes, writes to `lww` buckets and \
                 map registers, and writes with a TTL. Check NTP, or stop the nodes with wrong \
                 clocks.",
                ahead.into_iter().collect::<Vec<_>>().join(" and "),
                format_seconds(apart_s),
                behind.into_iter().collect::<Vec<_>>().join(" and ")
            ),
        )
    })
}

#[cfg(test)]
mod tests;
