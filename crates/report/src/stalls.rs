//! Finds out from the status of the nodes why a layout change stalls.

use quorate_protocol::{
    ClusterStatus, KnownLayouts, LayoutChange, NodeStatus, last_region_text, reserve_floor,
};
use quorate_ring::{Layout, NodeId, Partition, ReplicaSet};

/// Why a node holds up the layout change, as words that follow its name.
pub(crate) fn stall_of(id: NodeId, known: &KnownLayouts, status: &ClusterStatus) -> Option<String> {
    let live = &known.live;
    let told = status.nodes.iter().find(|told| told.id == id.0);
    let not_ready = |told: &NodeStatus| Some(format!("is not ready: {}", told.not_ready.as_ref()?));
    if live.changes.is_empty() {
        return told
            .filter(|told| told.maintenance.to_drop > 0)
            .and_then(not_ready);
    }
    if live.is_dead(id) {
        return None;
    }
    let Some(told) = told else {
        let name = &live.node(id)?.name;
        let failure = status
            .nodes
            .iter()
            .find_map(|other| other.failed_neighbours.get(name));
        return Some(failure.map_or("does not answer".to_owned(), |why| {
            format!("cannot run: {why}")
        }));
    };
    // All nodes soon know such buckets, so only the first one reports them.
    let mut members = status
        .nodes
        .iter()
        .filter(|by| !live.is_dead(NodeId(by.id)));
    let first = members.find(|by| !by.leaving_buckets.is_empty());
    let buckets = &told.leaving_buckets;
    if !buckets.is_empty() && first.is_some_and(|first| first.id == told.id) {
        return Some(format!("has found that {}", last_region_text(buckets)));
    }
    // A node that does not answer is named itself.
    let answers = |name: &&String| {
        let mut others = status.nodes.iter();
        others.any(|other| other.name == **name && !live.is_dead(NodeId(other.id)))
    };
    if let Some(other) = told.unreachable.iter().find(answers) {
        return Some(format!("cannot reach {other}"));
    }
    not_ready(told).or_else(|| stall_of_ready(told, known))
}

fn stall_of_ready(told: &NodeStatus, known: &KnownLayouts) -> Option<String> {
    let work = &told.maintenance;
    let is_fenced = told.layout_version >= known.live.newest().version();
    let mut unhealthy = told.unhealthy.iter();
    Some(
        if let Some((_, symptom)) = unhealthy.find(|(id, _)| *id == told.id) {
            format!("is unhealthy, because {symptom}")
        } else if !is_fenced && work.to_drop > 0 {
            "is still deleting the partitions that an earlier change took from it".to_owned()
        } else if !is_fenced {
            "has not stored the new layout yet".to_owned()
        } else if lacks_room(told, known) {
            "has no disk space for the data that it lacks (make room, or let it leave)".to_owned()
        } else if work.corrupt_keys > 0 {
            "has corrupt records that are not repaired yet".to_owned()
        } else if work.recovering > 0 {
            "is recovering lost data from other replicas".to_owned()
        } else if work.missing_value_checks_active > 0 {
            "is asking other replicas whether missing values were deleted".to_owned()
        } else {
            return None;
        },
    )
}

/// Whether a node refuses data that the change may still have to give it.
fn lacks_room(told: &NodeStatus, known: &KnownLayouts) -> bool {
    let (id, work, live) = (NodeId(told.id), &told.maintenance, &known.live);
    let (free, reserve) = (told.disk_free_bytes, told.disk_reserve_bytes);
    if free >= reserve || live.newest().node(id).is_none() {
        return false;
    }
    let is_at_floor = free <= reserve_floor(reserve);
    if live.change().is_some_and(LayoutChange::is_complete) {
        return is_at_floor;
    }
    let gains = |set: &ReplicaSet| {
        let holds = |layout: &Layout, partition| layout.primaries(partition, set).contains(&id);
        let mut partitions = (0..live.current.partitions()).map(Partition);
        partitions.any(|p| holds(live.newest(), p) && !holds(&live.current, p))
    };
    work.bootstrap_partitions_done < work.bootstrap_partitions
        && (is_at_floor || known.sets.iter().any(|named| gains(&named.set)))
}
