//! Calculates which data is lost with dead nodes.

use std::collections::BTreeSet;

use quorate_client::Client;
use quorate_protocol::{
    ApplyLayout, BucketDescription, Coverage, LayoutChange, LiveLayouts, ProposedLayout,
    last_region_text,
};
use quorate_report::Machines;
use quorate_ring::{Layout, Losses, NodeId, ReplicaSet};

use crate::failure::Failure;

/// The losses caused by all dead nodes, in the worst case over all buckets and live layouts. The
/// two numbers may come from different buckets.
pub(super) async fn losses(
    client: &Client,
    live: &LiveLayouts,
    apply: &ApplyLayout,
) -> Result<Losses, Failure> {
    if apply.dead.is_empty() {
        return Ok(Losses::default());
    }
    let earlier = live.changes.iter().flat_map(|change| &change.chosen.dead);
    let dead: BTreeSet<NodeId> = earlier.chain(&apply.dead).copied().collect();
    // Include the default replica set, even if no bucket uses it yet.
    let mut sets = vec![(live.current.replicas(), None)];
    let buckets = client.buckets().await.map_err(Failure::new)?;
    let buckets = buckets.into_iter().map(BucketDescription::from);
    sets.extend(buckets.map(|bucket| (bucket.n, bucket.regions)));
    let mut most = Losses::default();
    for (n, regions) in sets {
        let set = ReplicaSet::new(n, regions).map_err(Failure::new)?;
        for losses in live.all().map(|layout| layout.losses(&set, &dead)) {
            most.gone = most.gone.max(losses.gone);
            most.uncertain = most.uncertain.max(losses.uncertain);
        }
    }
    Ok(most)
}

/// Returns warnings about the buckets that lose their last region with the next layout.
pub(super) async fn last_regions(
    client: &Client,
    live: &LiveLayouts,
    next: &Layout,
    apply: &ApplyLayout,
) -> Result<Vec<String>, Failure> {
    let keeps = |region: &str| next.regions().any(|kept| kept == region);
    if live.all().flat_map(Layout::regions).all(keeps) {
        return Ok(Vec::new());
    }
    let mut then = live.clone();
    then.changes.push(LayoutChange::new(ProposedLayout {
        layout: next.clone(),
        dead: apply.dead.clone(),
    }));
    let (mut words, mut leaving) = (Vec::new(), Vec::new());
    for bucket in client.buckets().await.map_err(Failure::new)? {
        let BucketDescription {
            name, n, regions, ..
        } = bucket.into();
        let set = ReplicaSet::new(n, regions).map_err(Failure::new)?;
        match then.coverage(&set) {
            Coverage::LastRegionRetiring => leaving.push(name),
            Coverage::NoReplicas if live.coverage(&set) != Coverage::NoReplicas => {
                words.push(format!(
                    "Bucket '{name}' loses all its data, because all nodes of its regions are dead."
                ))
            }
            Coverage::Covered | Coverage::NoReplicas => {}
        }
    }
    if !leaving.is_empty() {
        words.push(format!(
            "The change is refused, because {}.",
            last_region_text(leaving)
        ));
    }
    Ok(words)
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
