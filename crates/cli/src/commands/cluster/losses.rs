//! Calculates the data loss caused by removing dead nodes.

use std::collections::BTreeSet;

use quorate_client::Client;
use quorate_protocol::{
    ApplyLayoutRequest, ClusterStatus, KeyspaceCoverage, LayoutChange, LifecycleState,
    NodeLayoutStatus, ProposedLayout, last_region_message,
};
use quorate_report::{MachineMap, Warning, WarningCode};
use quorate_ring::{Layout, NodeId, PartitionLossCounts};

use crate::commands::bucket::all_buckets;
use crate::failure::Failure;

/// Counts the partitions affected by all dead nodes, taking the worst case over all keyspaces and
/// live layouts. The two counts may come from different keyspaces.
pub(super) fn count_partition_losses(
    known: &NodeLayoutStatus,
    apply: &ApplyLayoutRequest,
) -> PartitionLossCounts {
    let live = &known.live;
    let mut worst = PartitionLossCounts::default();
    if apply.dead.is_empty() {
        return worst;
    }
    let earlier = live.changes.iter().flat_map(|change| &change.chosen.dead);
    let dead: BTreeSet<NodeId> = earlier.chain(&apply.dead).copied().collect();
    for named in &known.keyspaces {
        for losses in live
            .all()
            .map(|layout| layout.losses(&named.keyspace, &dead))
        {
            worst.gone = worst.gone.max(losses.gone);
            worst.uncertain = worst.uncertain.max(losses.uncertain);
        }
    }
    worst
}

/// The buckets that lose their last region with the next layout.
#[derive(Default)]
pub(super) struct DataLossReport {
    pub(super) warnings: Vec<Warning>,
    /// The buckets that block the change, because their last region is leaving while its nodes are
    /// not declared dead.
    pub(super) leaving: Vec<String>,
}

pub(super) async fn find_buckets_losing_last_region(
    client: &Client,
    known: &NodeLayoutStatus,
    next: &Layout,
    apply: &ApplyLayoutRequest,
) -> Result<DataLossReport, Failure> {
    let live = &known.live;
    let mut regions = live.all().flat_map(Layout::regions);
    if regions.all(|region| next.regions().any(|kept| kept == region)) {
        return Ok(DataLossReport::default());
    }
    let mut with_change = live.clone();
    with_change.changes.push(LayoutChange::new(ProposedLayout {
        layout: next.clone(),
        dead: apply.dead.clone(),
    }));
    let mut warnings = Vec::new();
    let mut leaving = Vec::new();
    for bucket in all_buckets(client).await? {
        let mut keyspaces = known.keyspaces.iter().map(|named| &named.keyspace);
        let Some(keyspace) = keyspaces.find(|keyspace| keyspace.id() == bucket.keyspace_id) else {
            continue;
        };
        let name = bucket.name;
        match with_change.coverage(keyspace) {
            KeyspaceCoverage::LastRegionRetiring => leaving.push(name),
            KeyspaceCoverage::NoReplicas
                if live.coverage(keyspace) != KeyspaceCoverage::NoReplicas =>
            {
                warnings.push(Warning::new(
                    WarningCode::BucketDataLoss,
                    format!(
                        "Bucket '{name}' will lose all its data: all nodes in its regions are \
                         dead."
                    ),
                ))
            }
            KeyspaceCoverage::Covered | KeyspaceCoverage::NoReplicas => {}
        }
    }
    if !leaving.is_empty() {
        warnings.push(Warning::new(
            WarningCode::LastRegionLeaving,
            format!(
                "The change will be rejected: {}. Use --override-buckets --accept-loss to drop \
                 these buckets (not supported in the default keyspace).",
                last_region_message(&leaving)
            ),
        ));
    }
    Ok(DataLossReport { warnings, leaving })
}

/// Returns the reasons why the change requires `--accept-loss`. Empty if it does not.
pub(super) fn forced_change_warnings(
    current: &Layout,
    apply: &ApplyLayoutRequest,
    status: &ClusterStatus,
    losses: PartitionLossCounts,
) -> Vec<Warning> {
    let members = current.nodes();
    let remaining = members.iter().filter(|node| !apply.dead.contains(&node.id));
    if !losses.is_none() || remaining.count() <= members.len() / 2 {
        return describe_losses(current, apply, losses);
    }
    unrecovered_voters_warning(current, apply, status)
        .into_iter()
        .collect()
}

/// Warns if removing the dead nodes reaches a majority only with the votes of unrecovered nodes,
/// which count only in a forced change.
fn unrecovered_voters_warning(
    current: &Layout,
    apply: &ApplyLayoutRequest,
    status: &ClusterStatus,
) -> Option<Warning> {
    let is_unrecovered = |id: NodeId| {
        status
            .nodes
            .iter()
            .any(|node| node.id == id.0 && node.maintenance.state != LifecycleState::Active)
    };
    let members = current.nodes();
    let remaining = members.iter().filter(|node| !apply.dead.contains(&node.id));
    let (unrecovered, voters): (Vec<_>, Vec<_>) =
        remaining.partition(|node| is_unrecovered(node.id));
    if apply.dead.is_empty() || unrecovered.is_empty() || voters.len() > members.len() / 2 {
        return None;
    }
    let names: Vec<_> = unrecovered.iter().map(|node| node.name.as_str()).collect();
    Some(
        Warning::new(
            WarningCode::ForcedLayoutChange,
            format!(
                "Layout quorum unavailable: {} may have lost state. The change requires \
                 --accept-loss, which may discard an earlier layout change. Never restart the \
                 dead nodes.",
                MachineMap::from_specs(members).names(&names).join(", ")
            ),
        )
        .with_nodes(&names),
    )
}

/// Returns the data loss warnings to show before the operator applies the layout.
fn describe_losses(
    current: &Layout,
    apply: &ApplyLayoutRequest,
    losses: PartitionLossCounts,
) -> Vec<Warning> {
    let dead: Vec<&str> = apply
        .dead
        .iter()
        .filter_map(|id| current.node(*id))
        .map(|spec| spec.name.as_str())
        .collect();
    let names = MachineMap::from_specs(current.nodes())
        .names(&dead)
        .join(", ");
    let partitions = current.partitions();
    let mut warnings = Vec::new();
    if losses.gone > 0 {
        warnings.push(Warning::new(
            WarningCode::PartitionDataLoss,
            format!(
                "Data loss: {} of {partitions} partitions lose all their replicas.",
                losses.gone
            ),
        ));
    }
    if losses.uncertain > 0 {
        warnings.push(Warning::new(
            WarningCode::PossibleWriteLoss,
            format!(
                "Acknowledged writes may be lost: {} of {partitions} partitions lose a majority of \
                 their replicas.",
                losses.uncertain
            ),
        ));
    }
    let quorum = if losses.is_none() {
        "layout"
    } else {
        "replica"
    };
    let message = format!(
        "The change requires --accept-loss: no {quorum} quorum without {names}. Try to recover \
         these nodes first. Restarting them after the change is unsafe."
    );
    warnings.push(Warning::new(WarningCode::ForcedLayoutChange, message).with_nodes(&dead));
    warnings
}
