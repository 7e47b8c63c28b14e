//! Health checks of buckets: missing regions, superseded generations and large counters.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{ClusterStatus, SupersededGenerations, last_region_message};

use crate::warning::{Warning, WarningCode};

/// The maximum number of keys in one note.
const KEYS_MAX: usize = 5;

/// Warns about buckets that have no replicas, or whose last region is leaving.
pub(super) fn missing_replica_warnings(status: &ClusterStatus) -> Vec<Warning> {
    let leaving: BTreeSet<_> = status
        .nodes
        .iter()
        .flat_map(|node| &node.leaving_buckets)
        .collect();
    let uncovered: BTreeSet<_> = status
        .nodes
        .iter()
        .flat_map(|node| &node.uncovered_buckets)
        .collect();
    let mut warnings: Vec<_> = uncovered
        .into_iter()
        .map(|name| {
            Warning::new(
                WarningCode::BucketWithoutReplicas,
                format!(
                    "Bucket '{name}' has no replicas: no nodes remain in its regions. Drop the \
                 bucket or add a node in one of these regions, then restore the bucket from a \
                 backup."
                ),
            )
        })
        .collect();
    if !leaving.is_empty() {
        warnings.push(Warning::new(
            WarningCode::LastRegionLeaving,
            format!(
                "Layout change blocked: {}. Affected buckets are read-only.",
                last_region_message(leaving)
            ),
        ));
    }
    warnings
}

/// Returns a `quorate status` note for each superseded bucket generation that a node reports.
pub(crate) fn superseded_notes(status: &ClusterStatus) -> impl Iterator<Item = Warning> {
    let names: BTreeSet<_> = status
        .nodes
        .iter()
        .flat_map(|node| &node.superseded)
        .collect();
    names.into_iter().map(|name| {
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

/// Returns a note per bucket that has keys whose counter totals are near their size limit. These
/// are not warnings, because any client could then make `status --check` fail.
pub(crate) fn large_counter_notes(status: &ClusterStatus) -> impl Iterator<Item = Warning> {
    let mut buckets: BTreeMap<&str, BTreeSet<&String>> = BTreeMap::new();
    for large in status.nodes.iter().flat_map(|node| &node.large_counters) {
        buckets
            .entry(&large.bucket)
            .or_default()
            .extend(&large.keys);
    }
    buckets.into_iter().map(|(bucket, keys)| {
        let quoted: Vec<String> = keys
            .iter()
            .take(KEYS_MAX)
            .map(|key| format!("'{}'", key.escape_debug()))
            .collect();
        let examples = if quoted.is_empty() {
            "key names require read access".to_owned()
        } else {
            format!("including {}", quoted.join(", "))
        };
        Warning::new(
            WarningCode::LargeCounters,
            format!(
                "Bucket '{bucket}' has keys near the size limit for counter totals ({examples}). \
                 They grow with node restarts and duplicated increments, and increments fail at \
                 the limit. Compact the keys as described in the maintenance guide."
            ),
        )
    })
}
