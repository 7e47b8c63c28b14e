//! Availability: which reads and writes currently fail, and whether a layout change has a quorum.
//!
//! A replica counts only if it may serve or vote (`permissions`). The result covers plain gets and
//! puts with default bucket quorums, as seen by the queried node.

mod partition;
mod permissions;

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{
    BucketGroup, BucketQuorums, ClusterStatus, KeyspaceCoverage, LiveLayouts, NamedKeyspace,
    NodeLayoutStatus, Quorum,
};
use quorate_ring::{Layout, NodeId, NodeSpec, Partition};
use serde::{Deserialize, Serialize};

use partition::PartitionReplicas;
use permissions::NodeCapabilities;

/// Current read and write availability.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Availability {
    /// The number of partitions.
    pub partitions: u16,
    /// Buckets with failing reads or writes. Empty if all quorums are available.
    pub outages: Vec<Outage>,
    /// Whether a majority of the nodes may vote on a layout change.
    pub can_change_layout: bool,
}

/// Buckets of one keyspace whose gets or puts fail with their default quorums.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Outage {
    /// Keyspace name.
    pub keyspace: String,
    /// Whether the buckets are linearizable.
    pub linearizable: bool,
    /// The names of the first few buckets.
    pub buckets: Vec<String>,
    /// The number of buckets. 0 if only buckets that do not exist yet are affected.
    pub bucket_count: u64,
    /// Regions with affected clients, excluding regions without a running node.
    pub regions: Vec<String>,
    /// The number of partitions in which gets fail.
    pub failing_reads: u16,
    /// The number of partitions in which gets fail even with `r=1`.
    pub failing_r1_reads: u16,
    /// The number of partitions in which puts fail.
    pub failing_writes: u16,
}

impl Availability {
    /// Returns full availability if all nodes have responded and none is restricted. Otherwise
    /// returns `None`, and the caller must use [`Availability::new`].
    pub(crate) fn full_if_unrestricted(status: &ClusterStatus, layout: &Layout) -> Option<Self> {
        let is_unrestricted =
            status.silent.is_empty() && status.nodes.iter().all(permissions::is_unrestricted);
        is_unrestricted.then(|| Availability {
            partitions: layout.partitions(),
            outages: Vec::new(),
            can_change_layout: true,
        })
    }

    /// Computes the availability from the node statuses. `cut_off` holds the nodes that reported no
    /// status, but are reachable from other nodes.
    pub(crate) fn new(
        status: &ClusterStatus,
        known: &NodeLayoutStatus,
        cut_off: &BTreeSet<NodeId>,
    ) -> Self {
        let live = &known.live;
        let permissions = NodeCapabilities::new(status, cut_off);
        let mut outages = Vec::new();
        for named in &known.keyspaces {
            // A keyspace without replicas has its own warning.
            if live.coverage(&named.keyspace) != KeyspaceCoverage::NoReplicas {
                outages.extend(keyspace_outages(
                    named,
                    &status.bucket_groups,
                    live,
                    &permissions,
                ));
            }
        }
        let members = live.newest().nodes();
        let voters = members
            .iter()
            .filter(|node| permissions.may_vote_on_layouts(node.id));
        Availability {
            partitions: live.current.partitions(),
            outages,
            can_change_layout: voters.count() > members.len() / 2,
        }
    }
}

/// Returns the outages of one keyspace. Regions with equal failure counts share an entry.
fn keyspace_outages(
    named: &NamedKeyspace,
    groups: &[BucketGroup],
    live: &LiveLayouts,
    permissions: &NodeCapabilities<'_>,
) -> Vec<Outage> {
    let keyspace = &named.keyspace;
    let id = named.keyspace.id();
    let mut regions = BTreeSet::new();
    let mut fallbacks = BTreeMap::new();
    for layout in live.all() {
        let replication = layout.replication(keyspace);
        for node in layout.nodes() {
            if permissions.is_running(node.id) {
                regions.insert(node.region.as_str());
            }
            if replication.covers(&node.region) {
                fallbacks.insert(node.id, node);
            }
        }
    }
    let fallbacks: Vec<&NodeSpec> = fallbacks.into_values().collect();
    let partitions: Vec<_> = (0..live.current.partitions())
        .map(|index| {
            PartitionReplicas::new(live, permissions, &fallbacks, keyspace, Partition(index))
        })
        .collect();

    let mut outages = Vec::new();
    for group in groups.iter().filter(|group| group.keyspace == id) {
        let mut by_failures: BTreeMap<FailureCounts, Vec<String>> = BTreeMap::new();
        for region in &regions {
            let failures = FailureCounts::count(&partitions, group.quorums, region);
            if failures != FailureCounts::default() {
                by_failures
                    .entry(failures)
                    .or_default()
                    .push((*region).to_owned());
            }
        }
        outages.extend(by_failures.into_iter().map(|(failures, regions)| Outage {
            keyspace: named.name.clone(),
            linearizable: keyspace.is_linearizable,
            buckets: group.names.clone(),
            bucket_count: group.count,
            regions,
            failing_reads: failures.reads,
            failing_r1_reads: failures.r1_reads,
            failing_writes: failures.writes,
        }));
    }
    outages
}

/// The number of partitions in which each request type fails for the clients of one region.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct FailureCounts {
    reads: u16,
    r1_reads: u16,
    writes: u16,
}

impl FailureCounts {
    fn count(partitions: &[PartitionReplicas<'_>], quorums: BucketQuorums, region: &str) -> Self {
        let weakest = BucketQuorums {
            r: Quorum::Count(1),
            ..quorums
        };
        let mut failures = FailureCounts::default();
        for partition in partitions {
            if !partition.can_read(quorums, region) {
                failures.reads += 1;
                failures.r1_reads += u16::from(!partition.can_read(weakest, region));
            }
            failures.writes += u16::from(!partition.can_write(quorums, region));
        }
        failures
    }
}

#[cfg(test)]
mod tests;
