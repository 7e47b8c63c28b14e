//! Health checks of buckets: missing regions and superseded generations.

use std::collections::BTreeSet;

use quorate_protocol::{ClusterStatus, SupersededGenerations, last_region_text};

use crate::warning::{Warning, WarningCode};

/// The warnings of `quorate status` about the buckets that are not covered.
pub(super) fn uncovered(status: &ClusterStatus) -> Vec<Warning> {
    let nodes = status.nodes.iter();
    let leaving = nodes.clone().flat_map(|node| &node.leaving_buckets);
    let leaving = BTreeSet::from_iter(leaving);
    let uncovered = nodes.flat_map(|node| &node.uncovered_buckets);
    let uncovered = BTreeSet::from_iter(uncovered);
    let mut warnings = Vec::from_iter(uncovered.into_iter().map(|name| {
        Warning::new(
            WarningCode::BucketWithoutReplicas,
            format!(
                "Bucket '{name}' has no replicas: no nodes remain in its regions. Drop the \
                 bucket or add a node in one of these regions, then restore the bucket from a \
                 backup."
            ),
        )
    }));
    if !leaving.is_empty() {
        warnings.push(Warning::new(
            WarningCode::LastRegionLeaving,
            format!(
                "Layout change blocked: {}. Affected buckets are read-only.",
                last_region_text(leaving)
            ),
        ));
    }
    warnings
}

/// A note for `quorate status` about each superseded generation that a node reports.
pub(crate) fn superseded(status: &ClusterStatus) -> impl Iterator<Item = Warning> {
    let nodes = status.nodes.iter();
    let names = nodes.flat_map(|node| &node.superseded);
    BTreeSet::from_iter(names).into_iter().map(|name| {
        Warning::new(
            WarningCode::BucketSuperseded,
            format!(
                "Writes may have raced with the creation of bucket '{}' and are retained in \
                 '{name}'. When all nodes are up, save them with `quorate export --r all`, then \
                 remove '{name}' with `quorate bucket drop`.",
                SupersededGenerations::bucket_of(name)
            ),
        )
    })
}
