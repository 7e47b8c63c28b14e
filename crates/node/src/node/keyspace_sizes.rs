//! Estimates the size of each keyspace on this node, for the status.
//!
//! The Merkle trees provide the key count, and a random sample provides the mean record size. A
//! tree's leaves are ordered by hash, so its first leaves form such a sample. Samples are taken
//! only for status requests, and may miss large records that make up less than 1 % of the keys.
//!
//! A status request must not wait for a slow disk, so on such a disk the scrubbed vnodes serve as
//! the sample.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_protocol::{KeyspaceStatus, VnodeId};
use quorate_ring::KeyspaceId;

use crate::cluster::placement::Placement;
use crate::context::NodeContext;
use crate::node::Node;
use crate::permissions::VnodeState;
use crate::replica::read::bulk::RecordSample;
use crate::time::Time;

/// The sampling budget per status request, in work units: about 110 small records, or 4 MiB.
const STATUS_UNITS: usize = 1024;
/// A size sample is replaced after this time, or earlier if the key count has changed by 1/8.
const SAMPLE_VALID_FOR: Duration = Duration::from_secs(10);

/// The latest sample of each keyspace.
#[derive(Debug, Default)]
pub(crate) struct KeyspaceSizeEstimator(BTreeMap<KeyspaceId, SizeSample>);

#[derive(Debug, Default)]
struct SizeSample {
    /// The mean size of a key with its record, in bytes. `None` before the first sample.
    record_bytes: Option<u64>,
    taken_at: Time,
    /// The number of keys when the sample was taken.
    keys: u64,
}

impl SizeSample {
    fn is_valid(&self, now: Time, keys: u64) -> bool {
        now.since(self.taken_at) < SAMPLE_VALID_FOR && keys.abs_diff(self.keys) <= self.keys / 8
    }
}

/// The estimated number of a keyspace's keys on this node.
struct KeyspaceKeyCount {
    count: u64,
    /// The vnodes that have keys.
    vnodes: Vec<VnodeId>,
}

impl KeyspaceKeyCount {
    /// Extrapolates the key count from the Merkle trees that are loaded.
    fn estimate(cx: &NodeContext, placement: &Placement) -> Self {
        let mut total = 0_u64;
        let mut loaded = 0_u64;
        let mut count = 0_u64;
        let mut vnodes = Vec::new();
        for vnode in placement.own_vnodes() {
            total += 1;
            if let Some(hashes) = cx.replica.vnodes.hashes(vnode) {
                loaded += 1;
                count += hashes.tree.count();
                if !hashes.tree.is_empty() {
                    vnodes.push(vnode);
                }
            }
        }
        // Each node starts at a different vnode, so that sampling errors cancel out across the
        // cluster.
        let first = cx.config.me.0 % vnodes.len().max(1) as u64;
        vnodes.rotate_left(first as usize);
        let count = (count * total).checked_div(loaded).unwrap_or(0);
        KeyspaceKeyCount { count, vnodes }
    }
}

impl KeyspaceSizeEstimator {
    /// Returns the size in bytes of each keyspace in use. Refreshes as many outdated samples as the
    /// budget allows.
    fn estimate(&mut self, cx: &NodeContext) -> BTreeMap<KeyspaceId, u64> {
        let in_use = cx.buckets.placements_in_use();
        let keyspaces: BTreeMap<_, _> = in_use
            .map(|p| (p.keyspace_id(), KeyspaceKeyCount::estimate(cx, p)))
            .collect();
        self.0
            .retain(|keyspace, _| keyspaces.contains_key(keyspace));
        let mut outdated: Vec<_> = keyspaces
            .iter()
            .filter(|(keyspace, keys)| {
                let sample = self.0.entry(**keyspace).or_default();
                keys.count > 0 && !sample.is_valid(cx.now, keys.count)
            })
            .collect();
        outdated.sort_by_key(|(keyspace, _)| self.0[*keyspace].taken_at);
        let mut budget = STATUS_UNITS;
        let units = STATUS_UNITS / outdated.len().max(1);
        for (keyspace, keys) in outdated {
            let records = if cx.replica.disk.has_slow_reads() {
                scrubbed_records(cx, &keys.vnodes)
            } else if budget > 0 {
                cx.replica.sample_records(&keys.vnodes, units)
            } else {
                break;
            };
            budget = budget.saturating_sub(records.units);
            if let Some(bytes) = records.bytes.checked_div(records.count) {
                let sample = SizeSample {
                    record_bytes: Some(bytes),
                    taken_at: cx.now,
                    keys: keys.count,
                };
                self.0.insert(*keyspace, sample);
            }
        }
        // Until a keyspace has a sample, assume the average record size of the whole disk.
        let all_keys: u64 = keyspaces.values().map(|keys| keys.count).sum();
        let average_bytes = cx.host_stats.disk_bytes / all_keys.max(1);
        let sizes = keyspaces.iter().map(|(keyspace, keys)| {
            let record_bytes = self.0[keyspace].record_bytes.unwrap_or(average_bytes);
            (*keyspace, keys.count.saturating_mul(record_bytes))
        });
        sizes.collect()
    }
}

/// Sums up the records that the latest scrubs of these vnodes found.
fn scrubbed_records(cx: &NodeContext, vnodes: &[VnodeId]) -> RecordSample {
    let mut found = RecordSample::default();
    for size in vnodes
        .iter()
        .filter_map(|id| cx.replica.vnodes.scrubbed_size(*id))
    {
        found.count += size.records;
        found.bytes += size.bytes;
    }
    found
}

impl Node {
    /// Returns the status of each keyspace that is in use or being purged on this node.
    pub(super) fn keyspace_statuses(&mut self) -> Vec<KeyspaceStatus> {
        let sizes = self.keyspace_sizes.estimate(&self.cx);
        let stages = self.membership.keyspace_purge_stages(&self.cx);
        let keyspaces: BTreeSet<_> = sizes.keys().chain(stages.keys()).collect();
        let cx = &self.cx;
        let statuses = keyspaces.into_iter().map(|keyspace| KeyspaceStatus {
            keyspace: *keyspace,
            bytes: sizes.get(keyspace).copied().unwrap_or(0),
            keyspace_purge: stages.get(keyspace).copied(),
            recovering: own_partitions(cx, *keyspace, |vnode| is_recovering(cx, vnode)),
            non_voting: own_partitions(cx, *keyspace, |vnode| is_non_voting(cx, vnode)),
        });
        statuses.collect()
    }
}

/// Returns this node's partitions of a keyspace whose vnodes match a predicate, in ascending order.
fn own_partitions(
    cx: &NodeContext,
    keyspace: KeyspaceId,
    matches: impl Fn(VnodeId) -> bool,
) -> Vec<u16> {
    cx.buckets
        .placement(keyspace)
        .into_iter()
        .flat_map(|placement| placement.own_vnodes())
        .filter(|vnode| matches(*vnode))
        .map(|vnode| vnode.partition.0)
        .collect()
}

fn is_recovering(cx: &NodeContext, vnode: VnodeId) -> bool {
    !cx.replica.vnodes.is_complete(vnode) && !cx.is_bootstrapping(vnode)
}

/// Whether a linearizable vnode may have forgotten votes (rule L12).
fn is_non_voting(cx: &NodeContext, vnode: VnodeId) -> bool {
    cx.is_linearizable(vnode) && cx.vnode_state(vnode) == VnodeState::Recovering
}
