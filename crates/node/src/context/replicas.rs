//! Detects misrouted requests: which nodes replicate a vnode, and whether a request is for this
//! node. That depends on the vnode, on the generation of the bucket, and on the layouts that both
//! nodes know.
//!
//! `node::messages` checks each request of another node with these functions. Decision 20 gives the
//! reasons for the rules about layouts.

use std::collections::{BTreeMap, BTreeSet};

use quorate_crdt::SyncState;
use quorate_protocol::{
    BucketId, Header, MaintenanceRequest, Message, OldestExchangeInfo, Rejection, ReplicaReply,
    ReplicaRequest, RequestId, VnodeId, VnodeTombstones,
};
use quorate_ring::{KeyspaceId, NodeId};

use crate::cluster::target::KeyTarget;
use crate::context::NodeContext;
use crate::permissions::Permission;
use crate::time::Time;

impl NodeContext {
    /// The replicas of a vnode that are in this node's region and up, including this node.
    pub(crate) fn neighbours(&self, vnode: VnodeId) -> impl Iterator<Item = NodeId> {
        let replicas = self.primaries(vnode).into_iter();
        replicas.filter(|node| self.is_in_own_region(*node) && self.is_up(*node))
    }

    /// Whether this node's replica of a vnode may lack writes that the others in its region have.
    /// That is so after a start or a stall, after this node was cut off, and after it rejected
    /// writes because its disk was too slow or too full. It is also so when it takes ownership of
    /// exclusive writes. It ends with the next complete exchange with each of the others that are
    /// up. Replicas in other regions do not count, because they are compared less often, and most
    /// reads do not ask them either.
    pub(crate) fn may_be_behind(&self, vnode: VnodeId) -> bool {
        // Only an exchange ends this state, and without maintenance there are none.
        if !self.config.maintenance || !self.is_replica(vnode) {
            return false;
        }
        if !self.replica.is_complete(vnode) {
            return true;
        }
        let me = self.config.me;
        // A replica that is being bootstrapped has nothing that this one lacks.
        let mut others = self
            .neighbours(vnode)
            .filter(|node| *node != me && !self.is_new_on(vnode, *node));
        others.any(|node| !self.is_caught_up_with(vnode, node))
    }

    /// Whether an exchange with this replica has completed since this node last may have missed
    /// its writes.
    fn is_caught_up_with(&self, vnode: VnodeId, node: NodeId) -> bool {
        let missed_at = self.missed_writes_at.get(&vnode).copied();
        let up_since = self.peers.get(&node).map(|peer| peer.up_since);
        let equal_at = self.last_equal_at.get(&(vnode, node)).copied();
        equal_at >= up_since.max(missed_at).max(self.resumed_at)
    }

    /// The replicas of a vnode whose earlier writes this node has.
    pub(crate) fn sync_state(&self, vnode: VnodeId) -> SyncState {
        if !self.is_replica(vnode) || self.may_be_behind(vnode) {
            return SyncState::Behind;
        }
        let mut others = self.primaries(vnode);
        others.retain(|node| *node != self.config.me);
        if others
            .iter()
            .all(|node| self.is_caught_up_with(vnode, *node) && self.is_in_contact(*node))
        {
            return SyncState::All;
        }
        others.retain(|node| self.is_in_own_region(*node));
        let reachable = others.iter().filter(|it| self.is_in_contact(**it)).count();
        // Together with this node, half of the others are a majority.
        if 2 * reachable >= others.len() {
            SyncState::Majority
        } else {
            SyncState::Behind
        }
    }

    /// Whether this node has a replica of the vnode that counts for read quorums.
    pub(crate) fn has_complete_copy(&self, vnode: VnodeId) -> bool {
        self.is_replica(vnode) && self.replica.may(Permission::ServeQuorumReads, vnode)
    }

    /// Whether this node's replica of a key may lack writes that another replica in its region has
    /// coordinated. Exclusive writes go to the first replica in a region, so only that one has all
    /// of them at once.
    pub(crate) fn may_miss_exclusive_writes(&self, target: &KeyTarget) -> bool {
        let (placement, me) = (&target.policy.placement, self.config.me);
        let replicas = placement.readers(target.vnode.partition).iter();
        let mut replicas = replicas.filter(|replica| replica.region == placement.region());
        let is_first = replicas.next().is_some_and(|first| first.node == me);
        // This node may have just started, and not know yet that the others are up. Or it may not
        // know yet that its idle peers have lost it.
        let is_cut_off = replicas.next().is_some()
            && !self
                .neighbours(target.vnode)
                .any(|node| self.is_in_contact(node));
        !is_first || is_cut_off || target.is_away_from_home() || self.may_be_behind(target.vnode)
    }

    /// The home regions of a key in the live layouts, as numbers. Leaves out this node's region,
    /// and each region in which most replicas are down or degraded.
    ///
    /// An owner's quorums include a majority of each of them. So while a home region moves, the
    /// owners in both regions read each other's writes.
    pub(crate) fn other_homes(&self, target: &KeyTarget) -> Vec<u16> {
        let placement = &target.policy.placement;
        let homes = placement.writers(target.vnode.partition).filter_map(|all| {
            let home = all.first()?.region;
            (home != placement.region() && self.has_working_majority(home, all)).then_some(home)
        });
        homes.collect()
    }

    /// The pair of replicas that was compared longest ago, for `quorate status`.
    pub(crate) fn oldest_exchange(&self) -> Option<OldestExchangeInfo> {
        if !self.config.maintenance {
            return None;
        }
        let own_region = self.region_of(self.config.me);
        // In each interval, a vnode is compared with only one replica in each other region. So for
        // these regions, only the latest comparison counts.
        let mut latest = BTreeMap::new();
        let in_use = self.vnodes_in_use();
        let is_in_use = |vnode: &VnodeId| in_use.binary_search(vnode).is_ok();
        for (vnode, peer) in self.pairs().into_iter().filter(|(v, _)| is_in_use(v)) {
            let region = self.region_of(peer);
            let near = (region == own_region).then_some(peer);
            let compared = (self.last_equal_at.get(&(vnode, peer)).copied(), peer);
            let known = latest.entry((vnode, region, near)).or_insert(compared);
            *known = compared.max(*known);
        }
        let latest = latest
            .into_iter()
            .map(|((vnode, ..), (at, peer))| (at, vnode, peer));
        let (at, vnode, peer) = latest.min()?;
        Some(OldestExchangeInfo {
            partition: vnode.partition.0,
            node: self.name_of(peer),
            seconds: self.now.since(at.unwrap_or(Time::default())).as_secs(),
            never: at.is_none(),
        })
    }

    /// Whether this node may serve a request for a vnode. If the request is about the vnode's own
    /// records, this node must be one of its replicas. If it is about hints, this node must not be
    /// one. A region that has left the keyspace stores no new hints, but still responds to reads of
    /// its hints, because a session may name their holders.
    pub(crate) fn owns_request_target(&self, request: &ReplicaRequest) -> bool {
        // For a request about hints: the replica for which they are, if the request names it.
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

    /// For each of these keys: whether this node must not write it any more, because the generation
    /// of its bucket is over.
    pub(crate) fn are_over(&mut self, request: &VnodeTombstones) -> Vec<bool> {
        let keyspace = request.vnode.keyspace;
        let keys = request.keys.iter();
        keys.map(|entry| !self.may_touch(entry.bucket, keyspace))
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

    /// Whether records of this bucket generation may be read and written: this node knows the
    /// generation, and it is not over.
    pub(crate) fn may_touch(&self, bucket: BucketId, keyspace: KeyspaceId) -> bool {
        !self.buckets.is_over(bucket, keyspace) && !self.buckets.is_unknown_generation(bucket)
    }

    /// The primaries of a vnode, in the order of the preference list.
    pub(crate) fn primaries(&self, vnode: VnodeId) -> Vec<NodeId> {
        let placement = self.buckets.placement(vnode.keyspace);
        let replicas = placement.map_or(&[][..], |p| p.primaries(vnode.partition));
        replicas.iter().map(|replica| replica.node).collect()
    }

    /// The vnodes of this node, ascending.
    pub(crate) fn own_vnodes(&self) -> Vec<VnodeId> {
        let all = BTreeSet::from_iter(self.buckets.placements().flat_map(|of| of.own_vnodes()));
        all.into_iter().collect()
    }

    /// Like [`NodeContext::own_vnodes`], without keyspaces whose buckets were all dropped. Nodes
    /// that have restarted since do not know such a set, and reject exchanges of its vnodes.
    pub(crate) fn vnodes_in_use(&self) -> Vec<VnodeId> {
        let in_use = self.buckets.placements_in_use().map(|p| p.keyspace_id());
        let in_use: BTreeSet<KeyspaceId> = in_use.collect();
        let mut own = self.own_vnodes();
        own.retain(|vnode| in_use.contains(&vnode.keyspace));
        own
    }

    /// Every vnode of this node, paired with each of its other replicas.
    pub(crate) fn pairs(&self) -> Vec<(VnodeId, NodeId)> {
        let mut pairs = Vec::new();
        for vnode in self.own_vnodes() {
            let others = self.primaries(vnode);
            let others = others.into_iter().filter(|n| *n != self.config.me);
            pairs.extend(others.map(|node| (vnode, node)));
        }
        pairs
    }

    /// The replicas with which a vnode is compared in every interval: all others in this node's
    /// region, and one in each other region. One is enough there, because replicas of one region
    /// compare with each other. Links between regions are slow. The replicas of this region choose
    /// different partners there, if enough are reachable.
    pub(crate) fn partners(&self, vnode: VnodeId) -> Vec<NodeId> {
        let mut regions: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
        for node in self.primaries(vnode) {
            regions.entry(self.region_of(node)).or_default().push(node);
        }
        let me = self.config.me;
        let own = regions.remove(self.region_of(me)).unwrap_or_default();
        let place = own.iter().position(|node| *node == me).unwrap_or(0);
        let mut partners = own;
        for mut others in regions.into_values() {
            others.retain(|node| self.is_up(*node));
            partners.extend(others.iter().cycle().nth(place));
        }
        partners
    }

    /// Whether a request is about a bucket generation that this node does not know yet. A node
    /// stores a client's write only if it also has the bucket's name.
    pub(crate) fn is_for_unknown_generation(&self, request: &ReplicaRequest) -> bool {
        match request {
            // The two most frequent requests, without an allocation.
            ReplicaRequest::Merge(merge) => {
                let mut changes = merge.changes.iter();
                changes.any(|change| !self.buckets.is_named(change.bucket))
            }
            ReplicaRequest::Read(read) => self.buckets.is_unknown_generation(read.bucket),
            other => about(other)
                .0
                .iter()
                .any(|b| self.buckets.is_unknown_generation(*b)),
        }
    }
}

/// The bucket generations that a request is about, and the size of its data in bytes.
pub(crate) fn about(request: &ReplicaRequest) -> (Vec<BucketId>, usize) {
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
                let bytes = message.records.iter().map(|r| r.record.len() + r.key.len());
                let bytes = bytes.sum();
                (message.records.iter().map(|r| r.bucket).collect(), bytes)
            }
            MaintenanceRequest::ConfirmTombstones(message)
            | MaintenanceRequest::PurgeTombstones(message) => {
                let bytes = message.keys.iter().map(|r| r.dots.len() + r.key.len());
                let bytes = bytes.sum();
                (message.keys.iter().map(|r| r.bucket).collect(), bytes)
            }
            _ => (Vec::new(), 0),
        },
        _ => (Vec::new(), 0),
    }
}

impl NodeContext {
    /// The same target, with its replicas in the layouts that are live now. `None` if its bucket
    /// has another keyspace or kind by now. Then the target belongs to an earlier generation.
    /// Otherwise, a write of the old kind could continue in the new generation.
    pub(crate) fn updated_target(&self, target: &KeyTarget) -> Option<KeyTarget> {
        let policy = self.buckets.resolve(&target.bucket).1;
        let same_keyspace = policy.placement.keyspace_id() == target.vnode.keyspace;
        let same_kind = policy.kind == target.policy.kind;
        let mut updated = (same_keyspace && same_kind).then(|| KeyTarget {
            policy,
            ..target.clone()
        })?;
        updated.homes = target.homes.as_ref().map(|_| self.other_homes(&updated));
        Some(updated)
    }

    /// Rejects a request that is not for this node in the layouts that it knows. The rejection
    /// contains the version of its latest layout.
    pub(crate) fn reject_wrong_layout(&mut self, from: NodeId, id: RequestId) {
        let version = self.layouts.version();
        let rejected = ReplicaReply::Rejected(Rejection::LayoutMismatch { version });
        self.send(from, Message::Reply(id, rejected));
    }

    /// Whether this node may serve a request that names this layout version. See decision 20.
    pub(crate) fn fits(&self, header: &Header, request: &ReplicaRequest) -> bool {
        let (requested_version, mine) = (header.layout_version, self.layouts.version());
        match request {
            ReplicaRequest::Status | ReplicaRequest::Layout(_) | ReplicaRequest::Buckets(_) => true,
            ReplicaRequest::Ownership(_) | ReplicaRequest::Stopping => true,
            ReplicaRequest::Maintenance(maintenance) => match **maintenance {
                MaintenanceRequest::CommitReport(_) | MaintenanceRequest::Handshake(_) => true,
                _ => requested_version == mine,
            },
            ReplicaRequest::Consensus(_) => requested_version == mine,
            ReplicaRequest::Read(_) | ReplicaRequest::Scan(_) => {
                self.layouts.may_read(requested_version)
            }
            ReplicaRequest::Merge(merge) if merge.hint_for.is_none() => {
                match requested_version.checked_sub(mine) {
                    Some(0) => true,
                    // The sender knows one more layout than this node. In that layout, this node
                    // may be a replica, so it accepts the write. But if it does not hold the vnode
                    // in its own latest layout, it rejects. It would delete the write with its old
                    // data. If the sender's layout made it a replica again, the write would be
                    // missing.
                    Some(1) => self.holds_in_newest(merge.vnode),
                    _ => false,
                }
            }
            ReplicaRequest::Merge(_) | ReplicaRequest::Bucket(_) => requested_version >= mine,
        }
    }

    /// Whether this node holds a vnode in the latest layout that it knows.
    fn holds_in_newest(&self, vnode: VnodeId) -> bool {
        let placement = self.buckets.placement(vnode.keyspace);
        let mut replicas = placement
            .into_iter()
            .flat_map(|p| p.newest(vnode.partition));
        replicas.any(|replica| replica.node == self.config.me)
    }

    /// Whether a replica of the vnode was declared dead, and the layout change is not over. No
    /// tombstone can be purged then. The dead node may still run, and may become a replica again
    /// after the change. So its confirmation would be needed too.
    pub(crate) fn has_dead(&self, vnode: VnodeId) -> bool {
        let placement = self.buckets.placement(vnode.keyspace);
        placement.is_some_and(|p| p.dead(vnode.partition).next().is_some())
    }
}
