//! Determines which nodes replicate a vnode, and detects misrouted requests. Whether a request is
//! meant for this node depends on the vnode, the bucket generation, and the layouts that both nodes
//! know.
//!
//! `node::messages` checks every request from another node with these functions. `cluster::layouts`
//! lists what a replica rejects in each stage of a layout change.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{
    BucketId, Header, MaintenanceRequest, Message, OldestExchangeInfo, Rejection, ReplicaReply,
    ReplicaRequest, RequestId, VnodeId, VnodeTombstones,
};
use quorate_ring::{KeyspaceId, NodeId};

use crate::cluster::buckets::BucketPolicy;
use crate::cluster::target::KeyTarget;
use crate::context::NodeContext;
use crate::permissions::Permission;
use crate::time::Time;

impl NodeContext {
    /// The replicas of a vnode that are in this node's region and up, including this node.
    pub(crate) fn reachable_region_replicas(&self, vnode: VnodeId) -> impl Iterator<Item = NodeId> {
        let placement = self.buckets.placement(vnode.keyspace);
        let region = placement.map(|placement| placement.region());
        let replicas = placement.map_or(&[][..], |placement| placement.primaries(vnode.partition));
        replicas
            .iter()
            .filter(move |replica| Some(replica.region) == region && self.is_up(replica.node))
            .map(|replica| replica.node)
    }

    /// Whether the local replica of a vnode may lack writes that other replicas in its region have.
    /// This is the case after a restart, a stall or a network partition, after the node rejected
    /// writes because its disk was too slow or too full, and after it became the write owner. The
    /// replica is current again once it has completed an exchange with each of the others that are
    /// up. Replicas in other regions are ignored, because they are compared less often and most
    /// reads do not query them either.
    pub(crate) fn may_be_behind(&self, vnode: VnodeId) -> bool {
        if !self.is_replica(vnode) {
            return false;
        }
        if !self.replica.vnodes.is_complete(vnode) {
            return true;
        }
        let me = self.config.me;
        // Ignore bootstrapping replicas, which have no data that this replica lacks.
        let mut others = self
            .reachable_region_replicas(vnode)
            .filter(|node| *node != me && !self.is_new_on(vnode, *node));
        others.any(|node| !self.is_caught_up_with(vnode, node))
    }

    /// Whether this node has completed an exchange with `node` since the last time that it may have
    /// missed writes from `node`.
    pub(super) fn is_caught_up_with(&self, vnode: VnodeId, node: NodeId) -> bool {
        let up_since = self.peers.get(&node).map(|peer| peer.up_since);
        self.freshness.is_caught_up_with(vnode, node, up_since)
    }

    /// Whether this node has a replica of the vnode that counts for read quorums.
    pub(crate) fn has_readable_replica(&self, vnode: VnodeId) -> bool {
        self.is_replica(vnode) && self.replica.vnodes.may(Permission::ServeQuorumReads, vnode)
    }

    /// Whether the local replica of a key may lack writes coordinated by another replica in its
    /// region. Exclusive writes go to the first replica in a region, so only that replica has all
    /// of them immediately.
    pub(crate) fn may_miss_exclusive_writes(&self, target: &KeyTarget) -> bool {
        let placement = &target.policy.placement;
        let me = self.config.me;
        let mut replicas = placement
            .readers(target.vnode.partition)
            .iter()
            .filter(|replica| replica.region == placement.region());
        let is_first = replicas.next().is_some_and(|first| first.node == me);
        // Assume missed writes if no other replica in the region is in contact. This node may have
        // just started, or may not have noticed that idle peers lost their connections to it.
        let is_cut_off = replicas.next().is_some()
            && !self
                .reachable_region_replicas(target.vnode)
                .any(|node| self.is_in_contact(node));
        !is_first
            || is_cut_off
            || self.shares_writes_with_other_owner(target)
            || self.may_be_behind(target.vnode)
    }

    /// Whether a write must see writes that an owner in another region has coordinated. The home
    /// region decides the exclusive Redis commands of all regions, while each region coordinates
    /// its other commands. These owners see each other's writes only in the caller's quorum.
    fn shares_writes_with_other_owner(&self, target: &KeyTarget) -> bool {
        let placement = &target.policy.placement;
        let caller = target.origin.map_or(self.config.me, |origin| origin.node);
        let region = placement.region_of(caller);
        let mut replicas = placement.readers(target.vnode.partition).iter();
        !self.has_local_conditions(&target.policy)
            && target.home_region() != Some(region)
            && replicas.any(|replica| replica.region == region)
    }

    /// Whether each region decides the exclusive writes of this bucket for itself.
    pub(crate) fn has_local_conditions(&self, policy: &BucketPolicy) -> bool {
        let is_local_in_0_3 = policy.values.serializes_all_writes && !policy.is_linearizable();
        policy.local_conditions || (is_local_in_0_3 && !self.layouts.is_at_level_2())
    }

    /// Returns the least recently compared pair of replicas, for `quorate status`.
    pub(crate) fn oldest_exchange(&self) -> Option<OldestExchangeInfo> {
        let own_region = self.region_of(self.config.me);
        // In each interval, a vnode is compared with only one replica per remote region, so only
        // the latest comparison with each such region counts.
        let mut latest = BTreeMap::new();
        let in_use = self.vnodes_in_use();
        for (vnode, peer) in self.replica_pairs() {
            if in_use.binary_search(&vnode).is_err() {
                continue;
            }
            let region = self.region_of(peer);
            let local_peer = (region == own_region).then_some(peer);
            let compared = (self.freshness.last_equal_at(vnode, peer), peer);
            let known = latest
                .entry((vnode, region, local_peer))
                .or_insert(compared);
            *known = compared.max(*known);
        }
        let latest = latest
            .into_iter()
            .map(|((vnode, ..), (compared_at, peer))| (compared_at, vnode, peer));
        let (compared_at, vnode, peer) = latest.min()?;
        Some(OldestExchangeInfo {
            partition: vnode.partition.0,
            node: self.name_of(peer),
            seconds: self
                .now
                .since(compared_at.unwrap_or(Time::default()))
                .as_secs(),
            never: compared_at.is_none(),
        })
    }

    /// Whether this node may serve a request for a vnode. Requests about records need a replica of
    /// the vnode, and requests about hints need a non-replica. A region that has left the keyspace
    /// stores no new hints. It still serves reads of its existing hints, because a session may
    /// reference the nodes that hold them.
    pub(crate) fn owns_request_target(&self, request: &ReplicaRequest) -> bool {
        // `hint_for` is `None` for a request about records. For a request about hints, it holds the
        // hints' optional target node.
        let (vnode, hint_for) = match request {
            ReplicaRequest::Merge(merge) => (merge.vnode, merge.hint_for.map(Some)),
            ReplicaRequest::Read(read) => (read.vnode, read.hinted.then_some(None)),
            ReplicaRequest::Consensus(message) => (message.vnode, None),
            ReplicaRequest::Maintenance(message) => return self.owns_maintenance_target(message),
            _ => return true,
        };
        let Some(hint_for) = hint_for else {
            return self.is_replica(vnode);
        };
        let placement = self.buckets.placement(vnode.keyspace);
        placement.is_some_and(|p| {
            vnode.partition.0 < self.layouts.partitions()
                && !p.is_replica(vnode, self.config.me)
                && hint_for.is_none_or(|replica| p.may_store() && p.is_replica(vnode, replica))
        })
    }

    pub(crate) fn is_replica(&self, vnode: VnodeId) -> bool {
        let placement = self.buckets.placement(vnode.keyspace);
        placement.is_some_and(|p| p.is_replica(vnode, self.config.me))
    }

    /// Returns, for each key in the request, whether it must no longer be written because its
    /// bucket generation has ended.
    pub(crate) fn obsolete_key_flags(&mut self, request: &VnodeTombstones) -> Vec<bool> {
        let keyspace = request.vnode.keyspace;
        request
            .keys
            .iter()
            .map(|entry| !self.is_accessible(entry.bucket, keyspace))
            .collect()
    }

    /// Whether this node is a replica for the vnode of a maintenance request.
    pub(crate) fn owns_maintenance_target(&self, request: &MaintenanceRequest) -> bool {
        match request {
            MaintenanceRequest::CommitReport(_)
            | MaintenanceRequest::Handshake(_)
            | MaintenanceRequest::Roots(_) => true,
            MaintenanceRequest::Repair(vnode) => self.is_replica(*vnode),
            MaintenanceRequest::Root(message) => self.is_replica(message.vnode),
            MaintenanceRequest::Stream(message) => self.is_replica(message.vnode),
            MaintenanceRequest::Parts(message) => self.is_replica(message.vnode),
            MaintenanceRequest::Tombstones(message) => self.is_replica(message.vnode),
            MaintenanceRequest::Reconcile(message) => self.is_replica(message.vnode),
            MaintenanceRequest::DotStatuses(message) => self.is_replica(message.vnode),
            MaintenanceRequest::ConfirmTombstones(message)
            | MaintenanceRequest::PurgeTombstones(message) => self.is_replica(message.vnode),
        }
    }

    /// Whether records of this bucket generation may be read and written, which requires that the
    /// generation is known and has not ended.
    pub(crate) fn is_accessible(&self, bucket: BucketId, keyspace: KeyspaceId) -> bool {
        !self.buckets.is_generation_dropped(bucket, keyspace)
            && !self.buckets.is_unknown_generation(bucket)
    }

    /// The primaries of a vnode, in the order of the preference list.
    pub(crate) fn primaries(&self, vnode: VnodeId) -> Vec<NodeId> {
        let placement = self.buckets.placement(vnode.keyspace);
        let replicas = placement.map_or(&[][..], |p| p.primaries(vnode.partition));
        replicas.iter().map(|replica| replica.node).collect()
    }

    /// The vnodes that this node replicates, in ascending order.
    pub(crate) fn own_vnodes(&self) -> Vec<VnodeId> {
        let all: BTreeSet<_> = self
            .buckets
            .placements()
            .flat_map(|placement| placement.own_vnodes())
            .collect();
        all.into_iter().collect()
    }

    /// Like [`NodeContext::own_vnodes`], but excludes keyspaces whose buckets have all been
    /// dropped. Nodes that have since restarted do not know such a keyspace, and reject exchanges
    /// of its vnodes.
    pub(crate) fn vnodes_in_use(&self) -> Vec<VnodeId> {
        let in_use: BTreeSet<KeyspaceId> = self
            .buckets
            .placements_in_use()
            .map(|p| p.keyspace_id())
            .collect();
        let mut own = self.own_vnodes();
        own.retain(|vnode| in_use.contains(&vnode.keyspace));
        own
    }

    /// Every vnode of this node, paired with each of its other replicas.
    pub(crate) fn replica_pairs(&self) -> Vec<(VnodeId, NodeId)> {
        let mut pairs = Vec::new();
        for vnode in self.own_vnodes() {
            let others = self
                .primaries(vnode)
                .into_iter()
                .filter(|n| *n != self.config.me);
            pairs.extend(others.map(|node| (vnode, node)));
        }
        pairs
    }

    /// Returns the replicas with which a vnode is compared in every interval: all others in the
    /// local region, and one in each remote region. One suffices because the replicas within a
    /// region compare with each other, and cross-region links are slow. The local replicas choose
    /// different remote partners if enough are reachable.
    ///
    /// Once a remote partner has delivered the missed writes, the other replicas of its region are
    /// added if they are [overdue](NodeContext::is_comparison_overdue).
    pub(crate) fn exchange_partners(&self, vnode: VnodeId) -> Vec<NodeId> {
        let mut regions: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
        for node in self.primaries(vnode) {
            regions.entry(self.region_of(node)).or_default().push(node);
        }
        let me = self.config.me;
        let own = regions.remove(self.region_of(me)).unwrap_or_default();
        let position = own.iter().position(|node| *node == me).unwrap_or(0);
        let mut partners = own;
        for mut others in regions.into_values() {
            others.retain(|node| self.is_up(*node));
            let Some(&partner) = others.iter().cycle().nth(position) else {
                continue;
            };
            let is_current = self.is_caught_up_with(vnode, partner);
            others.retain(|node| {
                *node == partner || (is_current && self.is_comparison_overdue(vnode, *node))
            });
            partners.extend(others);
        }
        partners
    }

    /// Whether a request is about a bucket generation that this node does not know yet. A node
    /// stores a client's write only if it also has the bucket's name.
    pub(crate) fn is_for_unknown_generation(&self, request: &ReplicaRequest) -> bool {
        match request {
            // Fast paths for the most frequent requests, which avoid an allocation.
            ReplicaRequest::Merge(merge) => merge
                .changes
                .iter()
                .any(|change| !self.buckets.has_name_for(change.bucket)),
            ReplicaRequest::Read(read) => self.buckets.is_unknown_generation(read.bucket),
            ReplicaRequest::Consensus(message) => message
                .changes()
                .any(|change| self.buckets.is_unknown_generation(change.bucket)),
            other => buckets_and_size(other)
                .0
                .iter()
                .any(|b| self.buckets.is_unknown_generation(*b)),
        }
    }
}

/// Returns the bucket generations that a request accesses, and its payload size in bytes.
pub(crate) fn buckets_and_size(request: &ReplicaRequest) -> (Vec<BucketId>, usize) {
    match request {
        ReplicaRequest::Merge(merge) => {
            let buckets = merge.changes.iter().map(|change| change.bucket);
            (buckets.collect(), merge.bytes())
        }
        ReplicaRequest::Consensus(message) => {
            let buckets = message.changes().map(|change| change.bucket);
            (buckets.collect(), message.bytes())
        }
        ReplicaRequest::Read(read) => (vec![read.bucket], read.known_dots.len() + read.key.len()),
        ReplicaRequest::Scan(scan) => {
            let bytes = scan.listed.iter().map(|key| key.len()).sum();
            (vec![scan.bucket], bytes)
        }
        ReplicaRequest::Maintenance(maintenance) => match &**maintenance {
            MaintenanceRequest::Reconcile(message) => {
                let bytes = message
                    .records
                    .iter()
                    .map(|r| r.record.len() + r.key.len())
                    .sum();
                (message.records.iter().map(|r| r.bucket).collect(), bytes)
            }
            MaintenanceRequest::ConfirmTombstones(message)
            | MaintenanceRequest::PurgeTombstones(message) => {
                let bytes = message
                    .keys
                    .iter()
                    .map(|r| r.dots.len() + r.key.len())
                    .sum();
                (message.keys.iter().map(|r| r.bucket).collect(), bytes)
            }
            _ => (Vec::new(), 0),
        },
        _ => (Vec::new(), 0),
    }
}

impl NodeContext {
    /// Resolves a target again in the current live layouts. Returns `None` if its bucket now has a
    /// different keyspace or kind, which means that the target belongs to an earlier generation.
    /// This prevents a write of the old kind from continuing in the new generation.
    pub(crate) fn updated_target(&self, target: &KeyTarget) -> Option<KeyTarget> {
        let policy = self.buckets.resolve(&target.bucket).1;
        let same_keyspace = policy.placement.keyspace_id() == target.vnode.keyspace;
        let same_kind = policy.kind == target.policy.kind;
        (same_keyspace && same_kind).then(|| KeyTarget {
            policy,
            ..target.clone()
        })
    }

    /// Rejects a request that is not meant for this node according to its layouts. The rejection
    /// carries the version of its latest layout.
    pub(crate) fn reject_wrong_layout(&mut self, from: NodeId, id: RequestId) {
        let version = self.layouts.version();
        let rejected = ReplicaReply::Rejected(Rejection::LayoutMismatch { version });
        self.send(from, Message::Reply(id, rejected));
    }

    /// Whether this node may serve a request with the layout version in `header`. See rule R4.
    pub(crate) fn accepts_layout_version(&self, header: &Header, request: &ReplicaRequest) -> bool {
        let requested_version = header.layout_version;
        let local_version = self.layouts.version();
        match request {
            ReplicaRequest::Status | ReplicaRequest::Layout(_) | ReplicaRequest::Buckets(_) => true,
            ReplicaRequest::Ownership(_)
            | ReplicaRequest::Permission(_)
            | ReplicaRequest::Recall(_)
            | ReplicaRequest::Stopping => true,
            ReplicaRequest::Maintenance(maintenance) => match **maintenance {
                MaintenanceRequest::CommitReport(_) | MaintenanceRequest::Handshake(_) => true,
                _ => requested_version == local_version,
            },
            ReplicaRequest::Consensus(_) => requested_version == local_version,
            ReplicaRequest::Read(_) | ReplicaRequest::Scan(_) => {
                self.layouts.may_read(requested_version)
            }
            ReplicaRequest::Merge(merge) if merge.hint_for.is_none() => {
                match requested_version.checked_sub(local_version) {
                    Some(0) => true,
                    // The sender is one layout ahead. Accept the write only if this node holds the
                    // vnode in its own latest layout. Otherwise it would delete the write together
                    // with the vnode's old data, even though the sender's layout may make it a
                    // replica again.
                    Some(1) => self.is_in_latest_layout(merge.vnode),
                    _ => false,
                }
            }
            ReplicaRequest::Merge(_) | ReplicaRequest::Bucket(_) => {
                requested_version >= local_version
            }
        }
    }

    /// Whether a replica of the vnode was declared dead in a layout change that is still in
    /// progress. No tombstone can be purged meanwhile: the dead node may still be running and may
    /// become a replica again after the change, so its confirmation would be needed too.
    pub(crate) fn has_dead_replica(&self, vnode: VnodeId) -> bool {
        let placement = self.buckets.placement(vnode.keyspace);
        placement.is_some_and(|p| p.dead_replicas(vnode.partition).next().is_some())
    }
}
