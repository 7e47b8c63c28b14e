//! Work on this node's records that also needs the layouts, the bucket table or the settings. The
//! replica itself does not know these.
//!
//! This module also begins the jobs that load the sums of Merkle trees, trim residual tombstones,
//! count tombstones, and rebuild corrupt dot clocks.

use std::time::Duration;

use quorate_crdt::{ExpiryRule, ExpiryUpdate};
use quorate_protocol::{
    ExpirySpec, KEYS_WITH_TOMBSTONES_MAX, KeyChange, MergeRequest, Rejection, TTL_MAX, VnodeId,
};
use quorate_storage::StorageError;

use crate::cluster::target::KeyTarget;
use crate::cluster::ttl::ttl;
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
        if let Err(Rejection::Overloaded | Rejection::DiskFull { .. }) = merged {
            self.note_rejected(merge);
        }
        merged
    }

    /// This node has rejected or dropped a merge. So its replica is behind (rule R17).
    pub(crate) fn note_rejected(&mut self, merge: &MergeRequest) {
        if merge.hint_for.is_none() {
            self.missed_writes_at.insert(merge.vnode, self.now);
        }
    }

    /// Makes the change of a client's write that this node coordinates, as a replica of the key or
    /// as a fallback.
    pub(crate) fn apply_client_write(
        &mut self,
        write: &VnodeWrite,
    ) -> Result<(Option<CommitBarrier>, Vec<WriteResult>), LocalWriteError> {
        let Some(targets) = &write.hint_for else {
            return self.replica.write(write).map(|(due, w)| (Some(due), w));
        };
        let limit = self.config.limits.hint_bytes_max;
        let all = self.replica.hint_targets();
        self.replica.write_as_fallback(write, targets, &all, limit)
    }

    /// How many keys have tombstones to garbage-collect.
    pub(crate) fn all_keys_with_tombstones(&self) -> usize {
        self.replica
            .count_all_tombstone_keys()
            .unwrap_or(usize::MAX)
    }

    /// Whether this node once had a value of this write, and has neither the value nor a tombstone
    /// now. If so, a replica that joins must not be sent the write. There are two possible reasons:
    ///
    /// - The value was deleted since, and all replicas have purged the tombstone. The write would
    ///   bring the value back.
    /// - This node has lost the value. The joining replica gets it from the others.
    pub(crate) fn is_gone_here(&mut self, vnode: VnodeId, change: &KeyChange) -> bool {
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
        // A record that cannot be read may lack the value.
        let Ok(own) = self.replica.load_record(vnode, *bucket, key) else {
            return true;
        };
        let put = change.live().iter().map(|sibling| sibling.range.dot);
        let absent = put.filter(|dot| own.find(*dot).is_none() && !own.tombstones().contains(*dot));
        self.replica.has_stored_any(vnode, absent)
    }

    /// The expiry time that a write sets. This follows from the lifetime in the request, or else
    /// from the bucket's `ttl`. `None` if there is neither.
    pub(crate) fn new_expiry(
        &self,
        target: &KeyTarget,
        lifetime: Option<ExpirySpec>,
    ) -> Result<Option<ExpiryUpdate>, Rejection> {
        // Operations on a CRDT change a part of it. So only the first one begins a new
        // value, and each put does.
        let default = target.policy.ttl_ms.map(if target.policy.values.has_items {
            ExpirySpec::MsIfNew
        } else {
            ExpirySpec::Ms
        });
        let lifetime = lifetime.or(default);
        let rule = match lifetime {
            Some(ExpirySpec::MsIfNew(_)) => ExpiryRule::IfNew,
            Some(ExpirySpec::MsAtLeast(_)) => ExpiryRule::AtLeast,
            _ => ExpiryRule::Set,
        };
        let new = |at_ms| ExpiryUpdate { at_ms, rule };
        if let Some(ExpirySpec::Until(at)) = lifetime
            && target.policy.values.allows_any_expiry
        {
            self.check_clock()?;
            return Ok(Some(new(Some(at))));
        }
        lifetime
            .map(|given| self.expiry_ms(given).map(new))
            .transpose()
    }

    /// When a value with this lifetime expires, in milliseconds since the Unix epoch. `None` if it
    /// does not expire.
    pub(crate) fn expiry_ms(&self, lifetime: ExpirySpec) -> Result<Option<u64>, Rejection> {
        if lifetime == ExpirySpec::Unlimited {
            return Ok(None);
        }
        self.check_clock()?;
        let now_ms = self.replica.wall_clock().now_ms;
        let most = now_ms.saturating_add(TTL_MAX.as_millis() as u64);
        let expires_ms = match lifetime {
            ExpirySpec::Unlimited => return Ok(None),
            ExpirySpec::Ms(ms) | ExpirySpec::MsIfNew(ms) | ExpirySpec::MsAtLeast(ms) => {
                ttl(ms)?;
                now_ms.saturating_add(ms)
            }
            ExpirySpec::Until(at) => at,
        };
        if expires_ms <= now_ms {
            return Err(Rejection::InvalidArgument(
                "invalid expiry time: already expired".to_owned(),
            ));
        }
        if expires_ms > most {
            return Err(Rejection::InvalidArgument(
                "invalid expiry time: more than 10 years in the future".to_owned(),
            ));
        }
        Ok(Some(expires_ms))
    }

    /// The number of keys that have a value on this node, in all buckets except the cluster's own.
    /// `None` until the sums of all Merkle trees are loaded. That takes a while after a crash, and
    /// a moment when this node gets more partitions.
    ///
    /// A key whose value has expired, or whose bucket was dropped, counts until its record is
    /// deleted. In buckets with `lww` values or CRDTs, a deleted key counts until the stored delete
    /// is pruned.
    pub(crate) fn keys_held(&self) -> Option<u64> {
        let own = self.own_vnodes().into_iter();
        own.map(|vnode| Some(self.replica.hashes(vnode)?.keys()))
            .sum()
    }

    /// Begins to load the sums of the Merkle trees that need it.
    pub(crate) fn begin_hash_load(&mut self) {
        if self.jobs.has(|job| matches!(job, Job::LoadHashes(_))) {
            return;
        }
        let units = self.config.limits.slice_units;
        let mut vnodes = self.own_vnodes();
        vnodes.retain(|vnode| self.replica.needs_hash_load(*vnode, units));
        if !vnodes.is_empty() {
            let _ = self.add_job(None, Time(u64::MAX), Job::LoadHashes(vnodes));
        }
    }

    /// Continues to load the sums of these vnodes. Returns whether there is more to do. If a tree
    /// cannot be read, the next job tries again.
    pub(crate) fn load_hashes_slice(&mut self, vnodes: &mut Vec<VnodeId>, units: usize) -> bool {
        let replica = &mut self.replica;
        while vnodes
            .pop_if(|v| !replica.needs_hash_load(*v, units))
            .is_some()
        {}
        vnodes.pop_if(|vnode| !matches!(replica.load_hashes(*vnode, units), Ok(true)));
        !vnodes.is_empty()
    }

    /// Begins to trim the residual tombstones, if there are any. The job ends with the first slice
    /// that deletes none.
    pub(crate) fn begin_trim(&mut self) {
        let is_trimming = self.jobs.has(|job| matches!(job, Job::TrimResidual));
        if !is_trimming && self.replica.has_residual_tombstones() {
            let _ = self.add_job(None, Time(u64::MAX), Job::TrimResidual);
        }
    }

    /// Trims some residual tombstones. Returns whether to continue.
    pub(crate) fn trim_residual_tombstones(&mut self) -> bool {
        let buckets = &self.buckets;
        self.replica
            .trim_residual_tombstones(|(vnode, bucket, _)| buckets.is_over(*bucket, vnode.keyspace))
    }

    /// Begins to rebuild the dot clocks that were found to be corrupt.
    pub(crate) fn rebuild_clocks(&mut self) {
        for vnode in self.replica.clocks_to_rebuild() {
            let job = Job::Rebuild(RebuildJob::new(vnode));
            if self.is_replica(vnode) && self.add_job(None, Time(u64::MAX), job).is_ok() {
                self.replica.begin_rebuild(vnode);
                log_warn!(
                    self,
                    "corrupt vector clock; rebuilding it from the records",
                    vnode = self.vnode_name(vnode)
                );
            }
        }
    }

    /// A job that rebuilds a dot clock has failed to read the disk. Returns whether the job
    /// continues later. It ends if the data is corrupt. The vnode then has no clock until the next
    /// start.
    pub(crate) fn rebuild_later(&mut self, vnode: VnodeId, error: &StorageError) -> bool {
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

    /// The number of keys with tombstones, up to [`KEYS_WITH_TOMBSTONES_MAX`]. If the disk is slow,
    /// this is the last count of a job, because the status must not wait for the disk.
    pub(crate) fn keys_with_tombstones(&mut self) -> u64 {
        // A count up to the limit takes milliseconds, and some commands poll the status.
        let is_reusable = |(at, keys)| {
            keys == KEYS_WITH_TOMBSTONES_MAX && self.now.since(at) < COUNT_TOMBSTONES_EVERY
        };
        if self.replica.has_slow_reads() || self.counted_tombstones.is_some_and(is_reusable) {
            return self.counted_tombstones.map_or(0, |(_, keys)| keys);
        }
        let mut count = TombstoneCount::new(self);
        while count.count_next(self).is_none() {}
        self.counted_tombstones = Some((self.now, count.keys));
        count.keys
    }

    /// Begins to count the keys with tombstones, if the disk is slow and the last count is old.
    pub(crate) fn begin_tombstone_count(&mut self) {
        let is_old = |(at, _)| self.now.since(at) >= COUNT_TOMBSTONES_EVERY;
        if self.replica.has_slow_reads()
            && self.counted_tombstones.is_none_or(is_old)
            && !self.jobs.has(|job| matches!(job, Job::CountTombstones(_)))
        {
            let job = Job::CountTombstones(TombstoneCount::new(self));
            let _ = self.add_job(None, Time(u64::MAX), job);
        }
    }
}
