//! Operations on local records that also need the layouts, the bucket table or the configuration,
//! none of which the replica knows.
//!
//! This module also starts the jobs that load Merkle tree hashes, trim residual tombstones, count
//! tombstones, and rebuild corrupt dot clocks.

use std::time::Duration;

use quorate_crdt::{ExpiryRule, ExpiryUpdate};
use quorate_protocol::{
    ExpirySpec, KEYS_WITH_TOMBSTONES_MAX, KeyChange, MergeRequest, Rejection, RequestId, TTL_MAX,
    VnodeId,
};
use quorate_storage::StorageError;

use crate::cluster::target::KeyTarget;
use crate::cluster::ttl::check_ttl;
use crate::context::NodeContext;
use crate::context::jobs::Job;
use crate::context::tombstone_count::TombstoneCount;
use crate::logging::{Cause, log_failure, log_warn};
use crate::replica::recovery::rebuild::RebuildJob;
use crate::replica::write::extensions::LocalWriteError;
use crate::replica::{CommitBarrier, VnodeWrite, WriteResult, decode};
use crate::time::Time;

/// How often a node with a slow disk counts its keys with tombstones.
const COUNT_TOMBSTONES_EVERY: Duration = Duration::from_secs(10);

impl NodeContext {
    /// Merges a write into this node's records, or stores it as hints for another node.
    pub(crate) fn store_merge(&mut self, merge: &MergeRequest) -> Result<CommitBarrier, Rejection> {
        let limit = self.config.limits.hint_bytes_max;
        let merged = match merge.hint_for {
            None => self.replica.merge(merge),
            Some(target) => self.replica.store_hint(target, merge, limit),
        };
        match merged {
            Err(Rejection::Overloaded) => self.record_shed_merge(merge),
            Err(Rejection::DiskFull { .. }) if merge.hint_for.is_none() => {
                self.record_rejected_merge(merge);
                self.freshness.record_fell_behind(self.now);
            }
            _ => {}
        }
        merged
    }

    /// Records that this node rejected or dropped a merge because it was overloaded.
    pub(crate) fn record_shed_merge(&mut self, merge: &MergeRequest) {
        self.record_rejected_merge(merge);
        if merge.hint_for.is_none() {
            self.freshness.count_shed_merge(self.now);
        }
    }

    /// Records that this node rejected or dropped a merge, which leaves its replica behind (rule
    /// R17).
    pub(crate) fn record_rejected_merge(&mut self, merge: &MergeRequest) {
        if merge.hint_for.is_none() {
            self.freshness.record_missed_writes(merge.vnode, self.now);
        }
    }

    /// Applies a client write that this node coordinates, either as a replica of the key or as a
    /// fallback.
    pub(crate) fn apply_client_write(
        &mut self,
        id: RequestId,
        write: &mut VnodeWrite,
    ) -> Result<(Option<CommitBarrier>, Vec<WriteResult>), LocalWriteError> {
        if self.has_reverted() {
            return Err(Rejection::Draining.into());
        }
        let last_dot = self.replica.last_created_dot(write.vnode);
        let now_ms = self.replica.wall_clock().now_ms;
        let written = match self.write_as_replica_or_fallback(write) {
            // The search for a first TTL must not fail a write that succeeds without it.
            Err(LocalWriteError::Rejected(_)) if write.discard_first_ttl_reads(now_ms) => {
                self.write_as_replica_or_fallback(write)
            }
            result => result,
        }?;
        self.record_unconfirmed_write(id, write, last_dot);
        Ok(written)
    }

    fn write_as_replica_or_fallback(
        &mut self,
        write: &VnodeWrite,
    ) -> Result<(Option<CommitBarrier>, Vec<WriteResult>), LocalWriteError> {
        let Some(targets) = &write.hint_for else {
            return self.replica.write(write).map(|(due, w)| (Some(due), w));
        };
        let limit = self.config.limits.hint_bytes_max;
        let hint_targets = self.replica.hints.targets(write.vnode);
        self.replica
            .write_as_fallback(write, targets, &hint_targets, limit)
    }

    /// Counts the keys whose tombstones await garbage collection.
    pub(crate) fn all_keys_with_tombstones(&self) -> usize {
        self.replica
            .count_all_tombstone_keys()
            .unwrap_or(usize::MAX)
    }

    /// Whether this node once stored a value of this write, but now has neither the value nor a
    /// tombstone. Such a write must not be sent to a joining replica. There are two possible
    /// causes:
    ///
    /// - The value has since been deleted, and all replicas have purged the tombstone. The write
    ///   would resurrect the value.
    /// - This node has lost the value. The joining replica gets it from the others.
    pub(crate) fn has_purged_or_lost(&mut self, vnode: VnodeId, change: &KeyChange) -> bool {
        let KeyChange {
            bucket,
            key,
            record,
        } = change;
        if !self.is_replica(vnode) {
            return false;
        }
        let Ok(change) = decode(record) else {
            return false;
        };
        // Treat an unreadable record as lacking the value.
        let Ok(local) = self.replica.load_record(vnode, *bucket, key) else {
            return true;
        };
        let dots = change.live().iter().map(|sibling| sibling.range.dot);
        let absent =
            dots.filter(|dot| local.find(*dot).is_none() && !local.tombstones().contains(*dot));
        self.replica.has_stored_any(vnode, absent)
    }

    /// Returns the expiry that a write sets: the one in the request, or else the bucket's `ttl`.
    /// `None` if there is neither.
    pub(crate) fn new_expiry(
        &self,
        target: &KeyTarget,
        expiry: Option<ExpirySpec>,
    ) -> Result<Option<ExpiryUpdate>, Rejection> {
        // Apply the bucket's TTL only to new values. Every put creates a new value, but for a CRDT,
        // only the first operation does.
        let default = target.policy.ttl_ms.map(if target.policy.values.has_items {
            ExpirySpec::MsIfNew
        } else {
            ExpirySpec::Ms
        });
        let expiry = expiry.or(default);
        let rule = match expiry {
            Some(ExpirySpec::MsIfNew(_)) => ExpiryRule::IfNew,
            Some(ExpirySpec::MsAtLeast(_)) => ExpiryRule::AtLeast,
            _ => ExpiryRule::Set,
        };
        if let Some(ExpirySpec::Until(at_ms)) = expiry
            && target.policy.values.allows_any_expiry
        {
            self.check_clock()?;
            return Ok(Some(ExpiryUpdate {
                at_ms: Some(at_ms),
                rule,
            }));
        }
        let Some(expiry) = expiry else {
            return Ok(None);
        };
        let at_ms = self.expiry_ms(expiry)?;
        Ok(Some(ExpiryUpdate { at_ms, rule }))
    }

    /// Converts `expiry` to an absolute time in milliseconds since the Unix epoch. `None` if the
    /// value never expires.
    pub(crate) fn expiry_ms(&self, expiry: ExpirySpec) -> Result<Option<u64>, Rejection> {
        if expiry == ExpirySpec::Unlimited {
            return Ok(None);
        }
        self.check_clock()?;
        let now_ms = self.replica.wall_clock().now_ms;
        let latest_ms = now_ms.saturating_add(TTL_MAX.as_millis() as u64);
        let expires_ms = match expiry {
            ExpirySpec::Unlimited => return Ok(None),
            ExpirySpec::Ms(ms) | ExpirySpec::MsIfNew(ms) | ExpirySpec::MsAtLeast(ms) => {
                check_ttl(ms)?;
                now_ms.saturating_add(ms)
            }
            ExpirySpec::Until(at) => at,
        };
        if expires_ms <= now_ms {
            return Err(Rejection::InvalidArgument(
                "invalid expiry time: already expired".to_owned(),
            ));
        }
        if expires_ms > latest_ms {
            return Err(Rejection::InvalidArgument(
                "invalid expiry time: more than 10 years in the future".to_owned(),
            ));
        }
        Ok(Some(expires_ms))
    }

    /// Counts the keys that have a value on this node, excluding the cluster's internal bucket.
    /// `None` until all Merkle tree hashes are loaded, which takes a while after a crash, and a
    /// moment after this node gains partitions.
    ///
    /// A key whose value has expired, or whose bucket was dropped, counts until its record is
    /// deleted. In buckets with `lww` values or CRDTs, a deleted key counts until its delete marker
    /// is pruned.
    pub(crate) fn keys_held(&self) -> Option<u64> {
        self.own_vnodes()
            .into_iter()
            .map(|vnode| Some(self.replica.vnodes.hashes(vnode)?.keys()))
            .sum()
    }

    /// Starts a job that loads the hashes of the Merkle trees that are not loaded yet.
    pub(crate) fn begin_hash_load(&mut self) {
        if self.jobs.contains(|job| matches!(job, Job::LoadHashes(_))) {
            return;
        }
        let units = self.config.limits.slice_units;
        let mut vnodes = self.own_vnodes();
        vnodes.retain(|vnode| self.replica.vnodes.needs_hash_load(*vnode, units));
        if !vnodes.is_empty() {
            let _ = self.add_job(None, Time(u64::MAX), Job::LoadHashes(vnodes));
        }
    }

    /// Runs one time slice of loading the Merkle tree hashes of `vnodes`. Returns whether work
    /// remains. A tree that cannot be read is left to the next job.
    pub(crate) fn load_hashes_slice(&mut self, vnodes: &mut Vec<VnodeId>, units: usize) -> bool {
        let replica = &mut self.replica;
        while vnodes
            .pop_if(|v| !replica.vnodes.needs_hash_load(*v, units))
            .is_some()
        {}
        vnodes.pop_if(|vnode| !matches!(replica.load_hashes(*vnode, units), Ok(true)));
        !vnodes.is_empty()
    }

    /// Starts a job that trims residual tombstones, if there are any. The job ends as soon as one
    /// of its batches deletes nothing.
    pub(crate) fn begin_residual_tombstone_trim(&mut self) {
        let is_trimming = self.jobs.contains(|job| matches!(job, Job::TrimResidual));
        if !is_trimming && self.replica.vnodes.has_residual_tombstones() {
            let _ = self.add_job(None, Time(u64::MAX), Job::TrimResidual);
        }
    }

    /// Trims some residual tombstones. Returns whether to continue.
    pub(crate) fn trim_residual_tombstones(&mut self) -> bool {
        let buckets = &self.buckets;
        self.replica.trim_residual_tombstones(|(vnode, bucket, _)| {
            buckets.is_generation_dropped(*bucket, vnode.keyspace)
        })
    }

    /// Starts jobs that rebuild the dot clocks that were found to be corrupt.
    pub(crate) fn rebuild_clocks(&mut self) {
        for vnode in self.replica.vnodes.clocks_to_rebuild() {
            let job = Job::Rebuild(RebuildJob::new(vnode));
            if self.is_replica(vnode) && self.add_job(None, Time(u64::MAX), job).is_ok() {
                self.replica.vnodes.begin_rebuild(vnode);
                log_warn!(
                    self,
                    "corrupt vector clock; rebuilding it from the records",
                    vnode = self.vnode_name(vnode)
                );
            }
        }
    }

    /// Handles a read error in a job that rebuilds a dot clock. Returns whether to retry later. If
    /// the data is corrupt, the job ends, and the vnode has no dot clock until the next start.
    pub(crate) fn on_rebuild_error(&mut self, vnode: VnodeId, error: &StorageError) -> bool {
        log_failure!(
            self,
            Cause::from(error),
            "failed to rebuild vector clock",
            vnode = self.vnode_name(vnode)
        );
        if error.is_transient() {
            self.jobs.back_off(self.now);
        }
        error.is_transient()
    }

    /// Returns the number of keys with tombstones, capped at [`KEYS_WITH_TOMBSTONES_MAX`]. If the
    /// disk is slow, it returns the last background count, because a status request must not wait
    /// for the disk.
    pub(crate) fn keys_with_tombstones(&mut self) -> u64 {
        // Reuse a recent count if possible. Counting up to the cap takes milliseconds, and some
        // commands poll the status.
        let is_reusable = self.counted_tombstones.is_some_and(|(counted_at, keys)| {
            keys == KEYS_WITH_TOMBSTONES_MAX && self.now.since(counted_at) < COUNT_TOMBSTONES_EVERY
        });
        if self.replica.disk.has_slow_reads() || is_reusable {
            return self.counted_tombstones.map_or(0, |(_, keys)| keys);
        }
        let mut count = TombstoneCount::new(self);
        while count.count_next(self).is_none() {}
        self.counted_tombstones = Some((self.now, count.keys));
        count.keys
    }

    /// Starts a background count of the keys with tombstones, if the disk is slow and the last
    /// count is stale.
    pub(crate) fn begin_tombstone_count(&mut self) {
        let is_stale = self
            .counted_tombstones
            .is_none_or(|(counted_at, _)| self.now.since(counted_at) >= COUNT_TOMBSTONES_EVERY);
        if self.replica.disk.has_slow_reads()
            && is_stale
            && !self
                .jobs
                .contains(|job| matches!(job, Job::CountTombstones(_)))
        {
            let job = Job::CountTombstones(TombstoneCount::new(self));
            let _ = self.add_job(None, Time(u64::MAX), job);
        }
    }
}
