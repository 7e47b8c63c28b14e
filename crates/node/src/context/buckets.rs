//! Merges entries into the schema (bucket table) and persists them. Entries come from changes
//! proposed by coordinators, and from other nodes' tables and rejections.
//!
//! An entry that drops a bucket also starts the deletion of its data. The table itself and its
//! invariants are in `cluster::buckets`.
//!
//! # Forwarding
//!
//! A coordinator may not reach every node, so changes are also flooded through the monitoring
//! topology, and around each machine. A node forwards each change once, when it receives a single
//! entry. Entries of a larger table are not forwarded, because a node that catches up would repeat
//! old changes.
//!
//! A drop is forwarded only after its coordinator has finished and *announced* it. A node that
//! already knows the new generation rejects the proposal (rule R11), so a forwarded drop must not
//! overtake it.

use quorate_protocol::{
    Backoff, BucketEntry, BucketId, BucketsRequest, Message, Principal, Rejection, ReplicaReply,
    RequestId, VnodeId,
};
use quorate_ring::{KeyspaceId, NodeId, NodeSpec};
use quorate_storage::StorageError;

use crate::api::{Event, Output};
use crate::cluster::buckets::is_drop;
use crate::cluster::target::KeyTarget;
use crate::context::{NodeContext, Waiter};
use crate::logging::{Cause, log_failure};
use crate::replica::deletion::bucket_purge::BucketPurgeJob;

impl NodeContext {
    /// Merges an entry that a coordinator proposes. The reply confirms that the entry is on disk,
    /// or contains the greater entry that this node has.
    pub(crate) fn on_bucket_entry(
        &mut self,
        waiter: Waiter,
        entry: BucketEntry,
    ) -> Option<(Waiter, ReplicaReply)> {
        let is_repeated = self.buckets.repeats_creation(&entry);
        if !is_repeated && let Some(entry) = self.buckets.conflicting_entry(&entry) {
            return Some((waiter, ReplicaReply::Bucket(Box::new(entry))));
        }
        if let Err(rejection) = self.merge_entry(entry.clone()) {
            return Some((waiter, ReplicaReply::Rejected(rejection)));
        }
        if let Waiter::Peer(from, _) = waiter {
            self.forward_unless_drop(from, &entry);
        }
        let merged = self.buckets.entry(&entry.name);
        // If the merged entry contains an update that the coordinator has missed, return the entry,
        // so that the coordinator retries with the merged properties. Other differences, such as
        // superseded generations, need no retry. A creation, drop or clear is not retried either: a
        // retried clear would begin another generation, which could overtake a concurrent drop.
        let begins_generation = entry.version == 0;
        if !begins_generation && !merged.is_same_version(&entry) {
            return Some((waiter, ReplicaReply::Bucket(Box::new(merged))));
        }
        // Wait for a sync even if the entry was already known, because it may not be on disk yet.
        match self.replica.disk.start_sync() {
            Ok(due) => {
                let (waiter, synced) = self.replica.disk.wait_for(due, waiter)?;
                Some((waiter, ReplicaReply::Merged { synced }))
            }
            Err(rejection) => Some((waiter, ReplicaReply::Rejected(rejection))),
        }
    }

    /// Checks that a client may add this entry to the table, and reports a client that has
    /// exhausted its quota.
    pub(crate) fn check_quotas(
        &mut self,
        entry: &BucketEntry,
        principals: &[Principal],
    ) -> Result<(), Rejection> {
        let Err(exceeded) = self.buckets.check_quotas(entry, principals) else {
            return Ok(());
        };
        if exceeded.is_share
            && let Some(payer) = Principal::quota_owner(principals)
        {
            self.output(Output::LimitReached(payer.to_owned(), exceeded.resource));
        }
        Err(Rejection::InvalidArgument(exceeded.message))
    }

    /// Adds a bucket to the table if this is the first write to it, and notifies all other nodes.
    /// The entry is on disk before the write is.
    ///
    /// # Errors
    /// A rejection, if the table is full.
    pub(crate) fn use_bucket(
        &mut self,
        target: &KeyTarget,
        principals: &[Principal],
    ) -> Result<(), Rejection> {
        if target.policy.is_in_use {
            return Ok(());
        }
        let current = self.buckets.entry(&target.bucket);
        if current.is_in_use() {
            return Ok(());
        }
        self.check_quotas(&current, principals)?;
        let entry = BucketEntry {
            version: current.version + 1,
            ..current
        };
        self.merge_entry(entry.clone())?;
        self.announce_entry(&entry);
        Ok(())
    }

    /// Sends an entry that this node has coordinated to all reachable peers, which forward it.
    pub(crate) fn announce_entry(&mut self, entry: &BucketEntry) {
        self.send_entry(self.up_peers(), entry);
    }

    fn send_entry(&mut self, nodes: Vec<NodeId>, entry: &BucketEntry) {
        for node in nodes {
            let id = self.fresh_id();
            let reply = ReplicaReply::Buckets(Some(vec![entry.clone()]));
            self.send(node, Message::Reply(id, reply));
        }
    }

    /// Forwards a bucket's entry to the monitored peers, if it has an unforwarded change. Call this
    /// after merging `received`.
    fn forward_entry(&mut self, from: NodeId, received: &BucketEntry) {
        let merged = self.buckets.entry(&received.name);
        // A later generation may be a drop that has not been announced yet.
        if merged.generation != received.generation
            || !self.unforwarded_buckets.remove(&merged.name)
        {
            return;
        }
        let mut nodes = self.up_peers();
        let colocated = self.next_node_on_machine(&nodes);
        nodes.retain(|node| !self.monitoring.is_idle(*node) || Some(*node) == colocated);
        nodes.retain(|node| *node != from);
        self.send_entry(nodes, &merged);
    }

    /// Returns the peer in `peers` that follows this node in the ring of its machine's node ids.
    /// The nodes of one machine do not monitor each other.
    fn next_node_on_machine(&self, peers: &[NodeId]) -> Option<NodeId> {
        let me = self.config.me;
        let machine_of = |node| self.layouts.node(node).map(NodeSpec::machine_name);
        let machine = machine_of(me)?;
        peers
            .iter()
            .copied()
            .filter(|node| machine_of(*node) == Some(machine))
            .min_by_key(|node| (*node < me, *node))
    }

    /// Like [`NodeContext::forward_entry`], for an entry that has not been announced.
    fn forward_unless_drop(&mut self, from: NodeId, received: &BucketEntry) {
        if !is_drop(received) {
            self.forward_entry(from, received);
        }
    }

    /// Merges and forwards the entry with which a node has rejected a request or a proposal.
    pub(crate) fn merge_returned_entry(&mut self, from: NodeId, entry: &BucketEntry) {
        // Continue without an entry that cannot be stored. Another node will send it again.
        if self.merge_entry(entry.clone()).is_ok() {
            self.forward_unless_drop(from, entry);
        }
    }

    /// Returns the ids of all keyspaces that this node knows.
    pub(crate) fn keyspace_ids(&self) -> Vec<KeyspaceId> {
        self.buckets
            .placements()
            .map(|placement| placement.keyspace_id())
            .collect()
    }

    /// Merges an entry into the bucket table and persists it.
    fn merge_entry(&mut self, entry: BucketEntry) -> Result<(), Rejection> {
        let keyspaces_before = self.keyspace_ids();
        let merged = self.buckets.merge(entry, &self.layouts);
        let Some(merged) = merged.map_err(Rejection::InvalidArgument)? else {
            return Ok(());
        };
        self.unforwarded_buckets.insert(merged.entry.name.clone());
        for keyspace in self.keyspace_ids() {
            if !keyspaces_before.contains(&keyspace) {
                self.on_new_keyspace(keyspace);
            }
        }
        if let Some(id) = merged.dropped_before {
            self.purge_generations_before(id, false);
        }
        let committed = self
            .replica
            .disk
            .store_bucket(&merged.entry, merged.dropped_before);
        if let Some(id) = merged.began {
            self.replica
                .disk
                .record_new_generation(id, committed.is_ok());
        }
        committed
    }

    /// Starts deleting the data of all bucket generations before `id`.
    fn purge_generations_before(&mut self, id: BucketId, is_resumed: bool) {
        let job = BucketPurgeJob::new(id, self.layouts.partitions(), is_resumed);
        self.jobs.purge_bucket(job);
    }

    /// Resumes the purges of dropped buckets that a restart interrupted.
    pub(crate) fn resume_bucket_purges(&mut self) -> Result<(), StorageError> {
        for id in self.replica.disk.pending_bucket_purges()? {
            self.purge_generations_before(id, true);
        }
        Ok(())
    }

    /// Like [`NodeContext::request_bucket_table`], for callers that retry. It backs off until a
    /// table arrives, because the request is small but the table may be large.
    pub(crate) fn retry_bucket_table(&mut self, node: NodeId) -> Option<RequestId> {
        const BACKOFF: Backoff = Backoff::from_millis(250, 10_000);
        if let Some(peer) = self.peers.get_mut(&node) {
            let (retry_at, retries) = &mut peer.table_retry;
            if self.now < *retry_at {
                return None;
            }
            *retry_at = self.now.after(BACKOFF.next(retries));
        }
        Some(self.request_bucket_table(node))
    }

    /// Builds the reply to a bucket table request. It omits the table if the digests are equal.
    pub(crate) fn build_bucket_table_reply(&self, request: &BucketsRequest) -> ReplicaReply {
        ReplicaReply::Buckets(
            (request.digest != self.buckets.digest()).then(|| self.buckets.entries()),
        )
    }

    /// Returns a bucket's name for logging, or its id if the bucket is dropped or unknown.
    pub(crate) fn bucket_name(&self, id: BucketId) -> String {
        let name = self.buckets.bucket_name(id);
        name.map_or_else(|| format!("{id:?}"), str::to_owned)
    }

    /// Formats a vnode as `keyspace/partition` for logging.
    pub(crate) fn vnode_name(&self, vnode: VnodeId) -> String {
        let keyspace = match self.buckets.placement(vnode.keyspace) {
            Some(placement) => self.buckets.keyspace_name(placement.keyspace()),
            None => vnode.keyspace.to_string(),
        };
        format!("{keyspace}/{}", vnode.partition)
    }

    /// Handles a peer's bucket table, or a single entry that it announces or forwards. Returns
    /// whether all entries were merged.
    pub(crate) fn on_bucket_entries(&mut self, from: NodeId, entries: &[BucketEntry]) -> bool {
        let is_merged = self.merge_bucket_table(entries);
        if let [entry] = entries {
            self.forward_entry(from, entry);
        }
        is_merged
    }

    /// Merges the bucket table of another node. Returns whether all entries were merged.
    pub(crate) fn merge_bucket_table(&mut self, entries: &[BucketEntry]) -> bool {
        let mut is_merged = true;
        for entry in entries {
            let local = self.buckets.entry(&entry.name);
            if *entry != local && local.join(entry) != local {
                self.emit(Event::BucketLearned);
                // An entry that is invalid here or cannot be stored must not block the others.
                if let Err(rejection) = self.merge_entry(entry.clone()) {
                    is_merged = false;
                    let cause = match rejection {
                        // This node may lack the layout for which the entry is valid.
                        Rejection::InvalidArgument(reason) => Cause::expected(reason),
                        other => Cause::from(other),
                    };
                    log_failure!(
                        self,
                        cause,
                        "failed to merge bucket table entry",
                        bucket = local.name.as_str()
                    );
                }
            }
        }
        is_merged
    }
}
