//! Calculates which data is lost with dead nodes.

use std::collections::BTreeSet;

use quorate_client::Client;
use quorate_protocol::{
    ApplyLayout, ClusterStatus, Coverage, KnownLayouts, LayoutChange, LifecycleState,
    ProposedLayout, last_region_text,
};
use quorate_report::Machines;
use quorate_ring::{Layout, Losses, NodeId};

use crate::commands::bucket::all_buckets;
use crate::failure::Failure;

/// The losses caused by all dead nodes, in the worst case over all replica sets and live layouts.
/// The two numbers may come from different sets.
pub(super) fn losses(known: &KnownLayouts, apply: &ApplyLayout) -> Losses {
    let (live, mut most) = (&known.live, Losses::default());
    if apply.dead.is_empty() {
        return most;
    }
    let earlier = live.changes.iter().flat_map(|change| &change.chosen.dead);
    let dead: BTreeSet<NodeId> = earlier.chain(&apply.dead).copied().collect();
    for named in &known.sets {
        for losses in live.all().map(|layout| layout.losses(&named.set, &dead)) {
            most.gone = most.gone.max(losses.gone);
            most.uncertain = most.uncertain.max(losses.uncertain);
        }
    }
    most
}

/// The buckets that lose their last region with the next layout.
#[derive(Default)]
pub(super) struct BucketsLosingLastRegion {
    pub(super) warnings: Vec<String>,
    /// The buckets that block the change, because their nodes are not dead.
    pub(super) leaving: Vec<String>,
}

pub(super) async fn last_regions(
    client: &Client,
    known: &KnownLayouts,
    next: &Layout,
    apply: &ApplyLayout,
) -> Result<BucketsLosingLastRegion, Failure> {
    let live = &known.live;
    let keeps = |region: &str| next.regions().any(|kept| kept == region);
    if live.all().flat_map(Layout::regions).all(keeps) {
        return Ok(BucketsLosingLastRegion::default());
    }
    let mut then = live.clone();
    then.changes.push(LayoutChange::new(ProposedLayout {
        layout: next.clone(),
        dead: apply.dead.clone(),
    }));
    let (mut words, mut leaving) = (Vec::new(), Vec::new());
    for bucket in all_buckets(client).await? {
        let mut sets = known.sets.iter().map(|named| &named.set);
        let Some(set) = sets.find(|set| set.id() == bucket.replica_set_id) else {
            continue;
        };
        let name = bucket.name;
        match then.coverage(set) {
            Coverage::LastRegionRetiring => leaving.push(name),
            Coverage::NoReplicas if live.coverage(set) != Coverage::NoReplicas => {
                words.push(format!(
                    "Bucket '{name}' loses all its data, because all nodes of its regions are dead."
                ))
            }
            Coverage::Covered | Coverage::NoReplicas => {}
        }
    }
    if !leaving.is_empty() {
        words.push(format!(
            "The change is refused, because {}. With --override-buckets --accept-loss, they are \
             dropped, unless they are in the replica set default.",
            last_region_text(&leaving)
        ));
    }
    Ok(BucketsLosingLastRegion {
        warnings: words,
        leaving,
    })
}

/// Returns a warning if the removal of dead nodes has a majority only with unrecovered votes, which
/// count only in a forced change.
pub(super) fn unrecovered_voters(
    current: &Layout,
    apply: &ApplyLayout,
    status: &ClusterStatus,
) -> Option<String> {
    let is_unrecovered = |id: NodeId| {
        let mut nodes = status.nodes.iter();
        nodes.any(|node| node.id == id.0 && node.maintenance.state != LifecycleState::Active)
    };
    let members = current.nodes();
    let remaining = members.iter().filter(|node| !apply.dead.contains(&node.id));
    let (unrecovered, voters): (Vec<_>, Vec<_>) =
        remaining.partition(|node| is_unrecovered(node.id));
    if apply.dead.is_empty() || unrecovered.is_empty() || voters.len() > members.len() / 2 {
        return None;
    }
    let names = Vec::from_iter(unrecovered.iter().map(|node| node.name.as_str()));
    Some(format!(
        "Too few nodes can vote on the layout, because {} may have lost state. The change needs \
         --accept-loss, which may discard an earlier layout change. Never start the dead nodes \
         again.",
        Machines::of(members).names(&names).join(", ")
    ))
}

/// Returns warnings about lost data, for the operator who is about to apply the layout.
pub(super) fn describe_losses(
    current: &Layout,
    apply: &ApplyLayout,
    losses: Losses,
) -> Vec<String> {
    let dead = apply.dead.iter().filter_map(|id| current.node(*id));
    let dead: Vec<&str> = dead.map(|spec| spec.name.as_str()).collect();
    let dead = Machines::of(current.nodes()).names(&dead).join(", ");
    let mut words = vec![if losses.is_none() {
        format!("Without {dead}, no majority of the nodes is left to choose a layout.")
    } else {
        format!(
            "Without {dead}, {losses} (the cluster has {} partitions).",
            current.partitions()
        )
    }];
    if losses.gone > 0 {
        words.push("Partitions without a replica lose all their data.".to_owned());
    }
    if losses.uncertain > 0 {
        words.push(
            "Partitions without a majority may lose writes that were acknowledged.".to_owned(),
        );
    }
    words.push(format!(
        "Before you apply this layout, recover as many of these nodes as possible. Afterwards, \
         never start {dead} again: they may have writes, and a layout, that the others do not have."
    ));
    words
}
