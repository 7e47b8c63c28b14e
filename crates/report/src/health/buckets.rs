//! Health checks of buckets: missing regions and superseded generations.

use std::collections::BTreeSet;

use quorate_protocol::{ClusterStatus, Superseded, last_region_text};

/// The warnings of `quorate status` about the buckets that are not covered.
pub(super) fn uncovered(status: &ClusterStatus) -> Vec<String> {
    let nodes = status.nodes.iter();
    let leaving = nodes.clone().flat_map(|node| &node.leaving_buckets);
    let leaving = BTreeSet::from_iter(leaving);
    let uncovered = nodes.flat_map(|node| &node.uncovered_buckets);
    let uncovered = BTreeSet::from_iter(uncovered);
    let mut warnings = Vec::from_iter(uncovered.into_iter().map(|name| {
        format!(
            "Bucket '{name}' has no replicas, because the cluster has no node in its regions. Drop \
             it, or add a node in one of its regions. Then restore it from a backup."
        )
    }));
    if !leaving.is_empty() {
        warnings.push(format!(
            "The layout change is stalled, because {}. They accept no writes until then.",
            last_region_text(leaving)
        ));
    }
    warnings
}

/// A note for `quorate status` about each superseded generation that a node reports.
pub(crate) fn superseded(status: &ClusterStatus) -> impl Iterator<Item = String> {
    let nodes = status.nodes.iter();
    let names = nodes.flat_map(|node| &node.superseded);
    BTreeSet::from_iter(names).into_iter().map(|name| {
        format!(
            "Bucket '{}' was in use when it was created. Writes that raced with the creation, if \
             any, are in '{name}'. When all nodes are up, save them with `quorate export --r \
             all`. Then remove that name with `quorate bucket drop`.",
            Superseded::bucket_of(name)
        )
    })
}
