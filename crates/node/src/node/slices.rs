//! Runs the next slice of a job. `context::jobs` has the queue, and decides when a slice is due.
//!
//! Most jobs are carried out by the component that they belong to. The slices of the scrub and of
//! the rebuild of a clock are here, because their results concern several components.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_protocol::{BucketId, Refusal, ReplicaReply};
use quorate_ring::ReplicaSetId;
use quorate_storage::Family;

use crate::api::Event;
use crate::context::Waiter;
use crate::context::jobs::Job;
use crate::keys;
use crate::node::Node;
use crate::replica::bucket_purge::Slice;
use crate::replica::rebuild::RebuildJob;
use crate::replica::scrub::{KEY_UNITS, ScrubJob};
use crate::replica::trees::Shape;
use crate::replica::units::{cost_of, value_bytes};
use crate::replica::vnode::{LoadedDots, Vnode};

impl Node {
    /// Does a slice of the next job, if one is due.
    pub(crate) fn on_jobs(&mut self) {
        let now = self.cx.now;
        for waiter in self.cx.jobs.drop_expired(now) {
            let refused = ReplicaReply::Refused(Refusal::Overloaded);
            self.cx.reply(waiter, refused);
        }
        if self.cx.replica.check_backlog().is_err() {
            self.cx.jobs.back_off(now);
        }
        let Some(mut queued) = self
            .cx
            .jobs
            .next_job(now, self.cx.config.limits.slice_pause)
        else {
            return;
        };
        let units = self.cx.config.limits.slice_units;
        let reply = match &mut queued.job {
            Job::Scan(scan) => scan.slice(&mut self.cx.replica, units),
            Job::Root(asked) => self.cx.replica.root(asked, units),
            Job::Roots(roots) => roots.slice(now, &mut self.cx.replica, units),
            Job::Parts(parts) => parts.slice(&mut self.cx.replica, units),
            Job::Reconcile(reconcile) => {
                let reply = self.cx.reconcile_slice(reconcile, units);
                if let Some(Waiter::Peer(from, _)) = &queued.waiter
                    && reply.is_some()
                    && reconcile.has_learnt()
                {
                    self.anti_entropy
                        .pass_on_to_region(&mut self.cx, reconcile.vnode(), *from);
                }
                reply
            }
            Job::Merge(vnode) => {
                if self.anti_entropy.merge_slice(&mut self.cx, *vnode, units) {
                    self.cx.jobs.queue.push_back(queued);
                }
                return;
            }
            Job::Scrub(scrub) => {
                if self.scrub_slice(scrub, units) {
                    self.cx.jobs.queue.push_back(queued);
                }
                return;
            }
            Job::Count(vnodes) => {
                if self.cx.count_slice(vnodes, units) {
                    self.cx.jobs.queue.push_back(queued);
                }
                return;
            }
            Job::TrimResidual => {
                if self.cx.trim_residual_tombstones() {
                    self.cx.jobs.queue.push_back(queued);
                }
                return;
            }
            Job::Rebuild(job) => {
                if self.rebuild_slice(job, units) {
                    self.cx.jobs.queue.push_back(queued);
                }
                return;
            }
            Job::Cleanup(job) => {
                if self.membership.cleanup_slice(&mut self.cx, job, units) {
                    self.cx.jobs.queue.push_back(queued);
                }
                return;
            }
            Job::PurgeBucket(purge) => {
                let sets: Vec<ReplicaSetId> =
                    self.cx.buckets.placements().map(|p| p.set()).collect();
                // Corrupt rows, and rows that cannot be deleted, are tried again after the next
                // start.
                let (mut batch, hints, more) =
                    match purge.slice(self.cx.replica.storage(), &sets, units) {
                        Ok(Slice::More(batch, hints)) => (batch, hints, true),
                        Ok(Slice::ReadFailed(batch, hints)) => {
                            self.cx.jobs.back_off(now);
                            (batch, hints, true)
                        }
                        Ok(Slice::Last(batch, hints)) => {
                            self.cx.emit(Event::BucketPurged);
                            (batch, hints, false)
                        }
                        Err(_) => return self.cx.jobs.next_bucket_purge(),
                    };
                for (row, record) in &hints {
                    self.cx.emit(Event::HintDropped);
                    self.cx.replica.put_hint_deletion(row, *record, &mut batch);
                }
                // The Merkle trees and key counts in memory may still contain the deleted records.
                let vnodes = self.cx.replica.vnodes.values_mut();
                vnodes.for_each(Vnode::forget_tree);
                if self.cx.replica.commit(batch).is_ok() && more {
                    self.cx.jobs.queue.push_back(queued);
                } else {
                    self.cx.jobs.next_bucket_purge();
                }
                return;
            }
        };
        match reply {
            None => self.cx.jobs.queue.push_back(queued),
            Some(reply) => {
                if let Some(waiter) = queued.waiter {
                    self.cx.reply_when_written(waiter, reply);
                }
            }
        }
    }

    /// Continues a scrub for about `units` units, and at least one key. Returns whether there are
    /// more keys.
    pub(crate) fn scrub_slice(&mut self, job: &mut ScrubJob, units: usize) -> bool {
        let vnode = job.vnode;
        if self.cx.replica.vnode(vnode).is_err() {
            return false; // Its dot clock must be rebuilt first.
        }
        let end = keys::end_of(&keys::vnode_prefix(vnode));
        let mut found: Vec<(Vec<u8>, BucketId, Bytes)> = Vec::new();
        let mut last = None;
        let most = (units / (KEY_UNITS + 1)).max(1);
        let visited = self.cx.replica.storage.visit(
            Family::Trees,
            &job.from,
            end.as_deref(),
            &mut |row, _| {
                if found.len() >= most {
                    last = Some(row.to_vec());
                    return ControlFlow::Break(());
                }
                if let Some((_, bucket, key)) = keys::of_leaf(row) {
                    found.push((row.to_vec(), bucket, Bytes::copy_from_slice(key)));
                }
                ControlFlow::Continue(())
            },
        );
        let mut units = units.max(1);
        for (row, bucket, key) in found {
            if units == 0 {
                job.from = row;
                return true;
            }
            if self.cx.replica.is_corrupt(vnode, bucket, &key) != Ok(false) {
                continue;
            }
            match self.cx.replica.load_record(vnode, bucket, &key) {
                // The entry says that the record has live values, so they were lost.
                Ok(record) if Shape::of(&record).digest().is_none() => {
                    self.cx.replica.mark_corrupt(vnode, bucket, &key);
                }
                Ok(record) => {
                    units = units.saturating_sub(KEY_UNITS + cost_of(&record));
                    let group = self.cx.buckets.group_in(bucket, &key);
                    let bytes = (key.len() + value_bytes(&record)) as u64;
                    job.size.add(bucket, group, bytes);
                    let _ = self.cx.replica.correct_leaf(vnode, bucket, &key, &record);
                    self.pruner
                        .note_record(&mut self.cx, vnode, bucket, &key, &record);
                }
                // `load_record` has recorded the key as corrupt.
                Err(Refusal::Corrupt(_)) => {}
                Err(_) => return false,
            }
        }
        match (visited, last) {
            (Ok(()), Some(last)) => {
                job.from = last;
                true
            }
            // If the tree entry was repaired, continue. The keys before it are compared once more.
            (Err(error), _) => self.cx.replica.repair_leaf(vnode, &error),
            (Ok(()), None) => {
                let vnode = self.cx.replica.vnode_state(vnode);
                vnode.reload_tree();
                vnode.size = Some(job.size.summary());
                self.cx.emit(Event::VnodeScrubbed);
                false
            }
        }
    }

    /// Continues to rebuild a dot clock for about `units` units. Returns whether there is more to
    /// do. At the end, the vnode has a dot clock again, and begins to recover.
    pub(crate) fn rebuild_slice(&mut self, job: &mut RebuildJob, units: usize) -> bool {
        let vnode = job.vnode;
        if !self.cx.is_replica(vnode) {
            // If this node ever holds the vnode again, it finds the corrupt clock again.
            self.cx.replica.vnode_state(vnode).dots = LoadedDots::Unused;
            return false;
        }
        match job.read(self.cx.replica.storage(), units) {
            Ok(true) => return true,
            Ok(false) => {}
            Err(error) => return self.cx.rebuild_later(&error),
        }
        self.cx.mark_incomplete(&[vnode]);
        if let Err(error) = self.cx.replica.rebuild(vnode, &job.found) {
            return self.cx.rebuild_later(&error);
        }
        self.cx.emit(Event::LossFound);
        self.anti_entropy
            .compare_soon(&mut self.cx, |of, _| of == vnode);
        false
    }
}
