//! Merges entries into the schema (bucket table), and stores them. The entries come from changes
//! that coordinators propose, and from the tables and rejections of other nodes.
//!
//! An entry that drops a bucket also starts the deletion of its data. `cluster::buckets` has the
//! table itself and its invariants.

use quorate_protocol::{
    Backoff, BucketEntry, BucketId, BucketsRequest, Message, Principal, Rejection, ReplicaReply,
    RequestId, VnodeId,
};
use quorate_ring::NodeId;
use quorate_storage::StorageError;

use crate::api::{Event, Output};
use crate::cluster::target::KeyTarget;
use crate::context::{NodeContext, Waiter};
use crate::logging::{Cause, log_failure};
use crate::replica::deletion::bucket_purge::BucketPurgeJob;

impl NodeContext {
    /// Merges an entry that a coordinator proposes. The reply confirms that the entry is on disk,
    /// or contains the greater entry that this node has.
    pub(crate) fn on_entry(
        &mut self,
        waiter: Waiter,
        entry: BucketEntry,
    ) -> Option<(Waiter, ReplicaReply)> {
        let is_repeated = self.buckets.repeats_creation(&entry);
        if !is_repeated && let Some(entry) = self.buckets.too_late(&entry) {
            return Some((waiter, ReplicaReply::Bucket(Box::new(entry))));
        }
        if let Err(rejection) = self.merge_entry(entry.clone()) {
            return Some((waiter, ReplicaReply::Rejected(rejection)));
        }
        let now = self.buckets.entry(&entry.name);
        // The merge may have kept an update that the coordinator has missed. Return it, so that the
        // coordinator retries and responds with the merged properties. Other differences, such as
        // superseded generations, need no retry. Neither does a creation, drop or clear: a retried
        // clear would begin another generation, which could overtake a concurrent drop.
        let begins_generation = entry.version == 0;
        if !begins_generation && !now.is_same_version(&entry) {
            return Some((waiter, ReplicaReply::Bucket(Box::new(now))));
        }
        // Wait for a sync even if the entry was here before, because it may not be on disk yet.
        match self.replica.sync() {
            Ok(due) => {
                let (waiter, synced) = self.replica.wait_for(due, waiter)?;
                Some((waiter, ReplicaReply::Merged { synced }))
            }
            Err(rejection) => Some((waiter, ReplicaReply::Rejected(rejection))),
        }
    }

    /// Checks that a client may add this entry to the table. Reports a client that has reached its
    /// share.
    pub(crate) fn check_quotas(
        &mut self,
        entry: &BucketEntry,
        principals: &[Principal],
    ) -> Result<(), Rejection> {
        let Err(exceeded) = self.buckets.check_quotas(entry, principals) else {
            return Ok(());
        };
        if let Some(payer) = Principal::quota_owner(principals).filter(|_| exceeded.is_share) {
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
        let now = self.buckets.entry(&target.bucket);
        if now.is_in_use() {
            return Ok(());
        }
        self.check_quotas(&now, principals)?;
        let entry = BucketEntry {
            version: now.version + 1,
            ..now
        };
        self.merge_entry(entry.clone())?;
        for node in self.up_peers() {
            let id = self.fresh_id();
            let reply = ReplicaReply::Buckets(Some(vec![entry.clone()]));
            self.send(node, Message::Reply(id, reply));
        }
        Ok(())
    }

    /// Merges an entry into the bucket table and stores it.
    pub(crate) fn merge_entry(&mut self, entry: BucketEntry) -> Result<(), Rejection> {
        let keyspaces =
            |cx: &Self| Vec::from_iter(cx.buckets.placements().map(|p| p.keyspace_id()));
        let sets_before = keyspaces(self);
        let merged = self.buckets.merge(entry, &self.layouts);
        let Some(merged) = merged.map_err(Rejection::InvalidArgument)? else {
            return Ok(());
        };
        for keyspace in keyspaces(self) {
            if !sets_before.contains(&keyspace) {
                self.on_new_keyspace(keyspace);
            }
        }
        if let Some(id) = merged.dropped_before {
            self.purge_before(id, false);
        }
        let committed = self
            .replica
            .store_bucket(&merged.entry, merged.dropped_before);
        if let Some(id) = merged.began {
            self.replica.generation_began(id, committed.is_ok());
        }
        committed
    }

    /// Begins to delete the data of all generations of a bucket before this one.
    fn purge_before(&mut self, id: BucketId, is_resumed: bool) {
        let job = BucketPurgeJob::new(id, self.layouts.partitions(), is_resumed);
        self.jobs.purge_bucket(job);
    }

    /// Continues to delete the data of dropped buckets where the node stopped before its restart.
    pub(crate) fn resume_bucket_purges(&mut self) -> Result<(), StorageError> {
        for id in self.replica.pending_bucket_purges()? {
            self.purge_before(id, true);
        }
        Ok(())
    }

    /// Like [`NodeContext::request_bucket_table`], for callers that repeat. It backs off until a
    /// table arrives, because the request is small and the table may be large.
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

    /// Responds to a node that compares bucket tables. The reply contains no table if the digests
    /// are equal.
    pub(crate) fn table(&self, request: &BucketsRequest) -> ReplicaReply {
        ReplicaReply::Buckets(
            (request.digest != self.buckets.digest()).then(|| self.buckets.entries()),
        )
    }

    /// Names a bucket in the log. A dropped or unknown bucket has only its id.
    pub(crate) fn bucket_name(&self, id: BucketId) -> String {
        let name = self.buckets.name_of(id);
        name.map_or_else(|| format!("{id:?}"), str::to_owned)
    }

    /// Names a vnode in the log, as `keyspace/partition`.
    pub(crate) fn vnode_name(&self, vnode: VnodeId) -> String {
        let keyspace = match self.buckets.placement(vnode.keyspace) {
            Some(placement) => self.buckets.keyspace_name(placement.keyspace()),
            None => vnode.keyspace.to_string(),
        };
        format!("{keyspace}/{}", vnode.partition)
    }

    /// Merges the bucket table of another node.
    pub(crate) fn on_table(&mut self, entries: Vec<BucketEntry>) {
        for entry in entries {
            let own = self.buckets.entry(&entry.name);
            if entry != own && own.join(&entry) != own {
                self.emit(Event::BucketLearned);
                // An entry that is invalid here, or cannot be stored, must not keep out the others.
                if let Err(rejection) = self.merge_entry(entry) {
                    let cause = match rejection {
                        // This node may lack the layout for which the entry is valid.
                        Rejection::InvalidArgument(reason) => Cause::expected(reason),
                        other => Cause::from(other),
                    };
                    log_failure!(
                        self,
                        cause,
                        "failed to merge bucket table entry",
                        bucket = own.name.as_str()
                    );
                }
            }
        }
    }
}
