//! Runs the next time slice of a cooperatively scheduled job. The queue is in `context::jobs`.
//!
//! Most jobs are executed by the component that they belong to. The dot clock rebuild runs here,
//! because its result affects several components.

use std::time::Duration;

use quorate_storage::Priority;

use crate::api::{Event, WorkClass};
use crate::context::Waiter;
use crate::context::jobs::{DISK_PAUSE, Job};
use crate::context::pending_requests::RESPONSE_TIMEOUT;
use crate::logging::{Cause, log_failure};
use crate::node::Node;
use crate::replica::deletion::bucket_purge::BucketPurgeJob;
use crate::replica::recovery::rebuild::RebuildJob;

/// Deletion jobs may fill at most 1/`DELETION_BACKLOG_SHARE` of the disk backlog. They outpace
/// compaction, and if they filled the whole backlog, the node would reject client writes.
const DELETION_BACKLOG_SHARE: usize = 32;

/// The maximum size of a time slice that copies records while the node is serving requests, in work
/// units. A request passes through several event loops, and may wait for a slice in each.
const BUSY_COPY_UNITS: usize = 128;

impl Node {
    /// Runs one time slice of the next job of a class, if one is due.
    pub(super) fn run_slice(&mut self, class: WorkClass) {
        let now = self.cx.now;
        let Some(mut queued) = self.cx.jobs.next_job(now, class, &self.cx.replica) else {
            return;
        };
        let backlog_max = self.cx.config.limits.disk_backlog_bytes_max / DELETION_BACKLOG_SHARE;
        if class == WorkClass::Deletion && self.cx.replica.disk.backlog_bytes() > backlog_max {
            self.cx.scheduler.pause(class, now.after(DISK_PAUSE));
            return self.cx.jobs.queue.push_back(queued);
        }
        let priority = if queued.job.is_maintenance() {
            Priority::Background
        } else {
            Priority::Request
        };
        let may_run =
            queued
                .prefetch
                .may_run_with_priority(priority, &self.cx.replica.disk, (), || {
                    self.job_prefetch_targets(&mut queued.job)
                });
        if !may_run {
            // The job has not run yet, so it keeps its place in the queue.
            return self.cx.jobs.queue.push_front(queued);
        }
        let mut units = self.cx.config.limits.slice_units;
        let copies_records = class == WorkClass::BulkScan
            || matches!(
                queued.job,
                Job::Stream(_) | Job::Reconcile(..) | Job::Merge(..) | Job::MergePage(_)
            );
        // After waiting for the disk, a job keeps its full work budget, so that it uses all its
        // prefetched rows.
        if copies_records
            && self.cx.scheduler.is_busy(now)
            && !self.cx.replica.disk.has_slow_reads()
        {
            units = units.min(BUSY_COPY_UNITS);
        }
        let is_late = queued.deadline <= now.after(RESPONSE_TIMEOUT / 2);
        let reply = match &mut queued.job {
            Job::Scan(scan) => scan.run_next_slice(&mut self.cx.replica, units),
            Job::Root(message) => self.cx.replica.build_root_reply(message, units),
            Job::Roots(roots) => roots.run_next_slice(now, &mut self.cx.replica, units),
            Job::Stream(page) => {
                self.anti_entropy
                    .stream_page_slice(&mut self.cx, page, units, is_late)
            }
            Job::Parts(_, parts) => parts.run_next_slice(&mut self.cx.replica, units),
            Job::Reconcile(_, reconcile) => {
                let reply = self.cx.reconcile_slice(reconcile, units, is_late);
                if let Some(Waiter::Peer(from, _)) = &queued.waiter
                    && reply.is_some()
                    && reconcile.has_learned()
                {
                    self.anti_entropy
                        .propagate_to_region(&mut self.cx, reconcile.vnode(), *from);
                }
                reply
            }
            Job::Merge(_, vnode) | Job::MergePage(vnode) => {
                if self.anti_entropy.merge_slice(&mut self.cx, *vnode, units) {
                    self.cx.jobs.queue.push_back(queued);
                }
                return;
            }
            Job::Tombstones(_, message) => {
                let waiter = queued.waiter.expect("the job has a requester");
                let (header, request) = message.as_ref().clone();
                return self.resume_request(waiter, header, request, Duration::ZERO);
            }
            Job::Scrub => {
                let pruner = &mut self.pruner;
                return self.scrub.run_next_slice(&mut self.cx, |cx, key, record| {
                    pruner.queue_if_prunable(cx, key.0, key.1, &key.2, record);
                });
            }
            Job::LoadHashes(vnodes) => {
                if self.cx.load_hashes_slice(vnodes, units) {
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
            Job::CountTombstones(count) => {
                match count.count_next(&self.cx) {
                    Some(keys) => self.cx.counted_tombstones = Some((now, keys)),
                    None => self.cx.jobs.queue.push_back(queued),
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
                if self
                    .membership
                    .delete_next_cleanup_batch(&mut self.cx, job, units)
                {
                    self.cx.jobs.queue.push_back(queued);
                }
                return;
            }
            Job::PurgeBucket(purge) => {
                if self.purge_slice(purge) {
                    self.cx.jobs.queue.push_back(queued);
                } else {
                    self.cx.jobs.start_next_bucket_purge();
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

    /// Deletes some data of a dropped bucket. Returns whether there is more to do.
    fn purge_slice(&mut self, job: &mut BucketPurgeJob) -> bool {
        let keyspaces = self.cx.keyspace_ids();
        let cx = &mut self.cx;
        let progress = match job.delete_next_slice(&mut cx.replica, &keyspaces, &cx.config.limits) {
            Ok(progress) => progress,
            Err(error) => {
                log_failure!(cx, Cause::from(&error), "failed to purge dropped bucket");
                // After a permanent error, the purge is retried at the next start.
                if error.is_transient() {
                    cx.jobs.back_off(cx.now);
                }
                return error.is_transient();
            }
        };
        if progress.is_finished {
            cx.emit(Event::BucketPurged);
        }
        for _ in 0..progress.hints_dropped {
            cx.emit(Event::HintDropped);
        }
        progress.is_committed && !progress.is_finished
    }

    /// Does about `units` units of work on rebuilding a dot clock. Returns whether work remains.
    /// When it finishes, the vnode has a dot clock again and starts to recover.
    pub(crate) fn rebuild_slice(&mut self, job: &mut RebuildJob, units: usize) -> bool {
        let vnode = job.vnode;
        if !self.cx.is_replica(vnode) {
            self.cx.replica.vnodes.cancel_rebuild(vnode);
            return false;
        }
        match job.scan_next_slice(&self.cx.replica, units) {
            Ok(true) => return true,
            Ok(false) => {}
            Err(error) => return self.cx.on_rebuild_error(vnode, &error),
        }
        self.cx.mark_incomplete(&[vnode]);
        if let Err(error) = self.cx.replica.install_rebuilt_clock(vnode, &job.found) {
            return self.cx.on_rebuild_error(vnode, &error);
        }
        self.cx.emit(Event::LossDetected);
        self.anti_entropy
            .schedule_comparisons(&mut self.cx, |candidate, _| candidate == vnode);
        false
    }
}
