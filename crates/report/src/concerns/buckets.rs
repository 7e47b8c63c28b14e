//! Health checks of buckets: missing regions, missing majorities, and superseded generations.

use std::collections::BTreeSet;

use quorate_protocol::{ClusterStatus, KnownLayouts, Superseded, last_region_text};
use quorate_ring::{NodeId, Partition};

/// The warnings of `quorate status` about the buckets that are not covered.
pub(super) fn uncovered(status: &ClusterStatus) -> Vec<String> {
    let nodes = status.nodes.iter();
    let leaving = nodes.clone().flat_map(|node| &node.leaving_buckets);
    let leaving = BTreeSet::from_iter(leaving);
    let uncovered = nodes.flat_map(|node| &node.uncovered_buckets);
    let uncovered = BTreeSet::from_iter(uncovered);
    let mut concerns = Vec::from_iter(uncovered.into_iter().map(|name| {
        format!(
            "Bucket '{name}' has no replicas, because the cluster has no node in its regions. Drop \
             it, or add a node in one of its regions. Then restore it from a backup."
        )
    }));
    if !leaving.is_empty() {
        concerns.push(format!(
            "The layout change is stalled, because {}. They accept no writes until then.",
            last_region_text(leaving)
        ));
    }
    concerns
}

/// The warnings about linearizable replica sets that lack a majority for some partitions. A write
/// needs one in each live layout.
pub(crate) fn without_majority(
    known: &KnownLayouts,
    down: &BTreeSet<NodeId>,
    asked: &str,
) -> Vec<String> {
    let (partitions, mut concerns) = (known.live.current.partitions(), Vec::new());
    for named in known.sets.iter().filter(|named| named.set.is_linearizable) {
        let lacks_majority = |partition: &Partition| {
            known.live.all().any(|layout| {
                let primaries = layout.primaries(*partition, &named.set);
                let lost = primaries.iter().filter(|id| down.contains(*id)).count();
                lost > 0 && 2 * lost >= primaries.len()
            })
        };
        let count = (0..partitions)
            .map(Partition)
            .filter(lacks_majority)
            .count();
        if count > 0 {
            concerns.push(format!(
                "The linearizable buckets of replica set {} are unavailable for {count} of \
                 {partitions} partitions, because no majority of their primaries answers {asked}.",
                named.name
            ));
        }
    }
    concerns
}

/// A note for `quorate status` about each superseded generation that a node reports.
pub(crate) fn superseded(status: &ClusterStatus) -> impl Iterator<Item = String> {
    let nodes = status.nodes.iter();
    let names = nodes.flat_map(|node| &node.superseded);
    BTreeSet::from_iter(names).into_iter().map(|name| {
        format!(
            "Bucket '{}' was in use when it was created. Writes that raced with the creation, if \
             any, are in '{name}'. When all nodes are up, save them with `quorate export --r \
             all`. Then remove that name with `quorate bucket delete`.",
            Superseded::bucket_of(name)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{first, known};

    #[test]
    fn only_linearizable_sets_need_a_majority() {
        let mut known = known(&[&first(&["eu"; 3])]);
        let (one, two) = ([NodeId(2)].into(), [NodeId(2), NodeId(3)].into());
        assert!(without_majority(&known, &two, "node-1").is_empty());
        known.sets[0].set.is_linearizable = true;
        assert!(without_majority(&known, &one, "node-1").is_empty());
        let concerns = without_majority(&known, &two, "node-1");
        assert!(concerns[0].contains("for 256 of 256 partitions"));
    }
}
