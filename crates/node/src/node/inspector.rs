//! Accessors for internal node state, used only by tests and the simulator's checks.

use std::ops::Deref;

use bytes::Bytes;
use quorate_causal::{DotSet, Record};
use quorate_protocol::{AcceptorRow, BucketEntry, BucketId, ExpiredDataUsage, VnodeId};
use quorate_ring::NodeId;
use quorate_storage::StorageError;

use crate::api::WorkClass;
use crate::cluster::buckets::is_internal_bucket;
use crate::context::jobs::Job;
use crate::context::scheduler::Worker as _;
use crate::node::Node;
use crate::permissions::Permission;

/// A read-only view of a [`Node`], for tests and the simulator. A driver needs none of its methods.
/// Some of them read the disk without a prefetch.
pub struct Inspector<'a>(&'a Node);

impl Node {
    /// Returns a read-only view of this node's internal state, for tests and the simulator.
    #[must_use]
    pub fn inspect(&self) -> Inspector<'_> {
        Inspector(self)
    }
}

impl Deref for Inspector<'_> {
    type Target = Node;

    fn deref(&self) -> &Node {
        self.0
    }
}

impl Inspector<'_> {
    /// Returns all entries of the bucket table.
    #[must_use]
    pub fn buckets(&self) -> Vec<BucketEntry> {
        self.cx.buckets.entries()
    }

    /// Returns the persisted Paxos acceptor state of a linearizable vnode.
    #[must_use]
    pub fn acceptor_row(&self, vnode: VnodeId) -> Option<AcceptorRow> {
        self.cx.replica.acceptors.row(vnode).cloned()
    }

    /// The total number of entries in all acceptor logs.
    #[must_use]
    pub fn log_entries(&self) -> usize {
        let rows = self.cx.replica.acceptors.rows();
        rows.map(|(_, row)| row.accepted.log.len()).sum()
    }

    /// Whether no work is in progress or scheduled, ignoring periodic maintenance and the next
    /// bucket table comparison.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.coordinator.is_idle()
            && self.cx.is_local_queue_empty()
            && self.cx.jobs.queue.is_empty()
            && self.cx.parked.len() == 0
            && self.sweeper.is_idle()
            && self.handoff.due_at(&self.cx).is_none()
    }

    /// Whether enough peers have reported the commit number that they remember for this node. Only
    /// then does it know whether its disk was rolled back (rule R2).
    #[must_use]
    pub fn is_verified(&self) -> bool {
        self.cx.may(Permission::VoteOnMissingValues)
    }

    /// The dot clock of the vnode that holds a key.
    ///
    /// # Errors
    /// If the dot clock cannot be read.
    pub fn dot_clock_for_key(&self, bucket: &str, key: &str) -> Result<DotSet, StorageError> {
        self.cx.replica.clock(self.cx.target(bucket, key).vnode)
    }

    /// The number of the last commit that is durable enough to be acknowledged.
    #[must_use]
    pub fn commits(&self) -> u64 {
        self.cx.replica.disk.rollback().commit_report().number
    }

    /// The highest commit number that this node remembers for another node.
    #[must_use]
    pub fn highest_known_commit(&self, node: NodeId) -> u64 {
        self.cx.replica.disk.rollback().highest_known_commit(node)
    }

    /// Returns the dots that this node has seen for a key, in one generation of its bucket. The
    /// node rejects a late duplicate of any such value.
    ///
    /// # Errors
    /// If the dots cannot be read.
    pub fn seen_dots(
        &self,
        bucket: &str,
        generation: u32,
        key: &str,
    ) -> Result<DotSet, StorageError> {
        let vnode = self.cx.target(bucket, key).vnode;
        let mut seen = self.cx.replica.seen(vnode)?;
        let id = BucketId::new(bucket, generation);
        let replica = &self.cx.replica;
        seen.join(&replica.key_residual_tombstones(vnode, id, key.as_bytes())?);
        Ok(seen)
    }

    /// The vnode of a key.
    #[must_use]
    pub fn vnode(&self, bucket: &str, key: &str) -> VnodeId {
        self.cx.target(bucket, key).vnode
    }

    /// The encoded record of a key on this replica, if it has one.
    #[must_use]
    pub fn stored(&self, bucket: &str, key: &str) -> Option<Bytes> {
        let generation = self.cx.buckets.entry(bucket).generation;
        self.stored_in_generation(bucket, generation, key)
    }

    /// Like [`Inspector::stored`], for a given bucket generation. It uses the bucket's current
    /// keyspace.
    #[must_use]
    pub fn stored_in_generation(&self, bucket: &str, generation: u32, key: &str) -> Option<Bytes> {
        let target = self.cx.target(bucket, key);
        let id = BucketId::new(bucket, generation);
        let replica = &self.cx.replica;
        let stored = replica.stored_record(target.vnode, id, key.as_bytes())?;
        Some(stored.encode())
    }

    /// The storage key, the encoded head row and the record of each entry in the record cache. An
    /// entry is outdated if its head differs from the stored one.
    pub fn cached_records(&self) -> impl Iterator<Item = (&Bytes, &Bytes, &Record)> {
        self.cx.replica.records.cached_records()
    }

    /// The hints that this node holds for a key, as one encoded record. `None` if there are none.
    #[must_use]
    pub fn hinted_record_in_generation(
        &self,
        bucket: &str,
        generation: u32,
        key: &str,
    ) -> Option<Bytes> {
        let target = self.cx.target(bucket, key);
        let hint_targets = self.cx.replica.hints.targets(target.vnode);
        let bucket = quorate_protocol::BucketId::new(bucket, generation);
        let record =
            self.cx
                .replica
                .hinted_record(target.vnode, bucket, key.as_bytes(), &hint_targets);
        record.ok().filter(|r| !r.is_empty()).map(|r| r.encode())
    }

    /// Whether this node's record of a key is corrupt or lost, and not repaired yet.
    #[must_use]
    pub fn has_corrupt_record(&self, bucket: &str, key: &str) -> bool {
        let target = self.cx.target(bucket, key);
        let key = key.as_bytes();
        self.cx.replica.is_corrupt(target.vnode, target.id, key) != Ok(false)
    }

    /// The number of local vnodes that may lack data, because they are recovering from state loss,
    /// are bootstrapping, or have a corrupt dot clock.
    #[must_use]
    pub fn incomplete_vnodes(&self) -> usize {
        self.count_incomplete(|_| true)
    }

    /// The number of keys that have a value on this node, in all buckets except the cluster's own.
    /// `None` until all of them are counted. Counting takes a moment after a start, after a bucket
    /// was dropped, and when this node gets more partitions.
    ///
    /// A key whose value has expired counts until its record is deleted. In buckets with `lww` or
    /// CRDTs, a deleted key counts until the stored delete is pruned.
    #[must_use]
    pub fn keys_held(&self) -> Option<u64> {
        self.cx.keys_held()
    }

    /// Like [`Inspector::keys_held`], but recounted from the Merkle tree entries on disk.
    #[must_use]
    pub fn keys_stored(&self) -> Option<u64> {
        let mut keys = 0;
        for vnode in self.cx.own_vnodes() {
            keys += self
                .cx
                .replica
                .count_stored_keys(vnode, |bucket| !is_internal_bucket(bucket))
                .ok()?;
        }
        Some(keys)
    }

    /// Describes the problem with this node's wall clock, if any, as a sentence without a final
    /// period.
    #[must_use]
    pub fn clock_fault(&self) -> Option<String> {
        self.cx.clock_fault()
    }

    /// The disk space used by expired values that await confirmation, or `None` if there are none.
    #[must_use]
    pub fn expired_space(&self) -> Option<ExpiredDataUsage> {
        self.0.expired_space()
    }

    /// Whether the node is deferring background work because it is overloaded.
    #[must_use]
    pub fn defers_work(&self) -> bool {
        self.cx.scheduler.is_deferring(self.cx.now)
    }

    /// Whether a step that handles tombstones has prefetched its rows and is waiting for the
    /// scheduler.
    #[must_use]
    pub fn has_prefetched_tombstones(&self) -> bool {
        let has_tombstones = |job: &Job| match job {
            Job::Tombstones(..) => true,
            Job::Merge(_, vnode) => self.anti_entropy.is_comparing_tombstones(*vnode),
            other => other.class() == WorkClass::TombstoneGc,
        };
        let mut jobs = self.cx.jobs.queue.iter();
        self.gc.has_prefetched()
            || self.expired_data.has_prefetched()
            || jobs.any(|queued| has_tombstones(&queued.job) && queued.prefetch.is_done())
    }

    /// Describes pending maintenance. Without new faults or writes, the result must eventually be
    /// empty.
    #[must_use]
    pub fn pending_maintenance(&self) -> String {
        let mut pending = Vec::new();
        let keys = self.cx.all_keys_with_tombstones();
        if keys > 0 {
            pending.push(format!("tombstone GC pending for {keys} keys"));
        }
        if !self.membership.cleanups().is_empty() {
            pending.push(format!(
                "cleanup pending in {:?}",
                self.membership.cleanups()
            ));
        }
        if self.cx.replica.damage.queued_check_count() > 0 {
            pending.push(format!(
                "consistency check pending for {} keys",
                self.cx.replica.damage.queued_check_count()
            ));
        }
        if self.cx.replica.damage.corrupt_key_count() > 0 {
            pending.push(format!(
                "repair pending for {} corrupt keys",
                self.cx.replica.damage.corrupt_key_count()
            ));
        }
        let incomplete = self.incomplete_vnodes();
        if incomplete > 0 {
            pending.push(format!("recovery pending for {incomplete} vnodes"));
        }
        let behind = self.cx.count_lagging_remote_vnodes();
        if behind > 0 {
            pending.push(format!(
                "cross-region anti-entropy pending for {behind} vnodes"
            ));
        }
        pending.join(" and ")
    }
}
