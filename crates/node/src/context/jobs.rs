//! Cooperative scheduling of *jobs*: work that is too long for one input. It is done in slices, and
//! requests are served in between.
//!
//! The node decides everything on one thread. If it scanned many thousand records in one go, every
//! request that arrives in the meantime would have to wait. So a slice does only a limited amount
//! of work. While requests arrive, two slices begin at least [`SLICE_EVERY`] apart. Jobs take
//! turns, so that a short job does not wait for a long one to end.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;
use std::time::Duration;

use quorate_protocol::{Refusal, RequestId, RootRequest, StreamRequest, VnodeId};
use quorate_ring::NodeId;

use crate::context::reconcile::ReconcileJob;
use crate::context::records::TombstoneCount;
use crate::context::{NodeContext, Waiter};
use crate::replica::bucket_purge::{BucketPurgeJob, CleanupJob};
use crate::replica::prefetch::Prefetch;
use crate::replica::rebuild::RebuildJob;
use crate::replica::roots::RootsJob;
use crate::replica::scan::ScanJob;
use crate::replica::trees::PartsJob;
use crate::time::Time;

/// The minimum time from the start of one slice to the start of the next, while requests arrive. A
/// slice takes about half a millisecond, and all waiting requests are handled before the next one.
/// So a job delays a request by about half a millisecond at most.
pub(crate) const SLICE_EVERY: Duration = Duration::from_micros(500);

/// While requests arrive, maintenance takes one part in this many of the thread. With a smaller
/// share, a node with a terabyte could not be replaced within eight hours.
const MAINTENANCE_SHARE: u32 = 2;

/// How long maintenance keeps to its share after a request. Requests arrive in bursts, so one slice
/// without a request does not show that the node is idle.
const BUSY_TIME: Duration = Duration::from_millis(20);

/// The longest pause after a slice. A slice that seems to take longer was probably suspended with
/// its process.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// How long maintenance waits after a failed read of the disk, or if the disk is behind with its
/// writes. The usual causes, such as too many open files, last for seconds.
const DISK_PAUSE: Duration = Duration::from_millis(200);

/// The maximum number of jobs for which clients wait. The node refuses more, so that the accepted
/// ones end in time. Each job holds up to a few megabytes.
const JOBS_MAX: usize = 32;

/// The same for maintenance. These jobs are counted separately, so that they take no place from
/// clients. The limit is high, because a node that has just returned gets several requests from
/// each of its exchange partners at once.
const MAINTENANCE_JOBS_MAX: usize = 1024;

/// A kind of work, and its progress.
#[derive(Debug)]
pub(crate) enum Job {
    /// Lists keys of partitions for a coordinator.
    Scan(Box<ScanJob>),
    /// Deletes the data of a dropped bucket.
    PurgeBucket(BucketPurgeJob),
    /// Returns the root hash of a vnode's Merkle tree, after loading the tree.
    Root(RootRequest),
    /// Returns the root hashes of the Merkle trees of several vnodes, after loading the trees.
    Roots(RootsJob),
    /// Returns parts of a vnode's Merkle tree.
    Parts(PartsJob),
    /// Merges records that another replica has sent.
    Reconcile(ReconcileJob),
    /// Returns the next records of a stream.
    Stream(StreamRequest),
    /// Merges the records that came back in the exchange of a vnode, or in its stream.
    Merge(VnodeId),
    /// Does one slice of the scrub.
    Scrub,
    /// Computes the sums of the Merkle trees of these vnodes.
    LoadSums(Vec<VnodeId>),
    /// Deletes residual tombstones that are not needed any more.
    TrimResidual,
    /// Counts the keys with tombstones, for the status.
    CountTombstones(TombstoneCount),
    /// Rebuilds the clock of a vnode from its records.
    Rebuild(RebuildJob),
    /// Deletes the data of a vnode that this node no longer holds.
    Cleanup(CleanupJob),
}

impl Job {
    /// Whether the job is maintenance, for which no client waits.
    pub(crate) fn is_maintenance(&self) -> bool {
        !matches!(self, Job::Scan(_))
    }
}

/// A job in the queue, who waits for it, and its deadline.
#[derive(Debug)]
pub(crate) struct QueuedJob {
    /// Who gets the reply. `None` for work that the node does on its own account.
    pub(crate) waiter: Option<Waiter>,
    pub(crate) deadline: Time,
    pub(crate) job: Job,
    /// Whether the next slice waits for the disk.
    pub(crate) prefetch: Prefetch,
}

impl QueuedJob {
    fn new(waiter: Option<Waiter>, deadline: Time, job: Job) -> Self {
        QueuedJob {
            waiter,
            deadline,
            job,
            prefetch: Prefetch::default(),
        }
    }

    /// A job for which no request waits.
    fn without_deadline(job: Job) -> Self {
        QueuedJob::new(None, Time(u64::MAX), job)
    }
}

/// The jobs of a node.
#[derive(Debug, Default)]
pub(crate) struct Jobs {
    /// The queue. The first job gets the next slice.
    pub(crate) queue: VecDeque<QueuedJob>,
    /// The purges of dropped buckets that wait for the current purge to end. Only one purge is in
    /// the queue at a time, so that many of them do not slow down the other jobs.
    bucket_purges: VecDeque<BucketPurgeJob>,
    /// When the next slice may begin.
    next_slice: Time,
    /// When the next slice of maintenance may begin.
    next_maintenance: Time,
    /// When the last slice of maintenance began, if its pause depends on its duration.
    paced_from: Option<Time>,
    /// Whether requests arrived since the last slice.
    requested: bool,
    /// Until when maintenance takes only its share of the thread, because of the last request.
    busy_until: Time,
}

impl Jobs {
    /// When the next slice is due. `None` if there are no jobs, or all wait for the disk.
    pub(crate) fn wake_at(&self) -> Option<Time> {
        let mut ready = self
            .queue
            .iter()
            .filter(|queued| !queued.prefetch.is_waiting())
            .peekable();
        ready.peek()?;
        let is_all_maintenance = ready.all(|queued| queued.job.is_maintenance());
        Some(match is_all_maintenance {
            true => self.next_slice.max(self.next_maintenance),
            false => self.next_slice,
        })
    }

    /// The disk could not be read, or is behind with its writes. So maintenance waits before it
    /// goes on.
    pub(crate) fn back_off(&mut self, now: Time) {
        self.next_maintenance = now.after(DISK_PAUSE);
        self.paced_from = None;
    }

    /// The last wake took this long. If it did a slice of maintenance while requests arrive, the
    /// next one waits in proportion. A slice takes much longer than usual if the disk is slow.
    pub(crate) fn pause_for_work(&mut self, took: Duration) {
        if let Some(began) = self.paced_from.take() {
            let pause = took.saturating_mul(MAINTENANCE_SHARE).min(PAUSE_MAX);
            self.next_maintenance = began.after(pause);
        }
    }

    /// A request arrived, so maintenance takes less of the thread.
    pub(crate) fn yield_to_requests(&mut self, now: Time) {
        self.requested = true;
        self.busy_until = now.after(BUSY_TIME);
    }

    /// Drops the jobs that are past their deadline. Returns who waits for them. These must be
    /// refused now, because another node may have a longer timeout.
    pub(crate) fn drop_expired(&mut self, now: Time) -> Vec<Waiter> {
        let is_expired = |queued: &QueuedJob| queued.deadline <= now;
        let expired = self.queue.iter().filter(|queued| is_expired(queued));
        let waiters = expired.filter_map(|queued| queued.waiter).collect();
        self.queue.retain(|queued| !is_expired(queued));
        waiters
    }

    /// Takes the next job from the queue, if a slice is due. While no requests arrive, slices begin
    /// `idle` apart.
    pub(crate) fn next_job(&mut self, now: Time, idle: Duration) -> Option<QueuedJob> {
        self.paced_from = None;
        if now < self.next_slice {
            return None;
        }
        let may_maintain = now >= self.next_maintenance;
        let mut queue = self.queue.iter();
        let at = queue.position(|queued| {
            !queued.prefetch.is_waiting() && (may_maintain || !queued.job.is_maintenance())
        })?;
        let queued = self.queue.remove(at)?;
        let pause = |is_busy, busy| now.after(if is_busy { busy } else { idle });
        self.next_slice = pause(std::mem::take(&mut self.requested), SLICE_EVERY);
        if queued.job.is_maintenance() {
            let is_busy = now < self.busy_until;
            self.paced_from = is_busy.then_some(now);
            self.next_maintenance = pause(is_busy, SLICE_EVERY * MAINTENANCE_SHARE);
        }
        Some(queued)
    }

    /// Drops the jobs that would change or report vnodes that this node no longer holds. The nodes
    /// that wait for them get no reply, and ask elsewhere.
    pub(crate) fn retain_jobs_of(&mut self, is_held: impl Fn(VnodeId) -> bool) {
        self.queue.retain(|queued| match &queued.job {
            Job::Root(asked) => is_held(asked.vnode),
            Job::Roots(roots) => roots.vnodes().all(&is_held),
            Job::Stream(asked) => is_held(asked.vnode),
            Job::Parts(parts) => is_held(parts.vnode()),
            Job::Reconcile(reconcile) => is_held(reconcile.vnode()),
            // A new job continues, with the vnodes that this node holds now.
            Job::LoadSums(_) => false,
            // A `Merge` ends when its exchange is broken off.
            Job::Scan(_)
            | Job::PurgeBucket(_)
            | Job::Merge(_)
            | Job::Scrub
            | Job::TrimResidual
            | Job::CountTombstones(_)
            | Job::Rebuild(_)
            | Job::Cleanup(_) => true,
        });
    }

    /// Adds a job that deletes the data of a vnode that this node no longer holds.
    pub(crate) fn clean_up(&mut self, job: CleanupJob) {
        self.queue
            .push_back(QueuedJob::without_deadline(Job::Cleanup(job)));
    }

    /// Adds a job that deletes the data of a dropped bucket.
    pub(crate) fn purge_bucket(&mut self, job: BucketPurgeJob) {
        self.bucket_purges.push_back(job);
        if !self.is_purging() {
            self.next_bucket_purge();
        }
    }

    /// Whether such a job is in the queue.
    pub(crate) fn has(&self, is_wanted: impl Fn(&Job) -> bool) -> bool {
        self.queue.iter().any(|queued| is_wanted(&queued.job))
    }

    /// Whether the data of a dropped bucket is being deleted.
    pub(crate) fn is_purging(&self) -> bool {
        self.has(|job| matches!(job, Job::PurgeBucket(_)))
    }

    /// How many partitions are left in all purges of dropped buckets.
    pub(crate) fn partitions_to_purge(&self) -> usize {
        let running = self.queue.iter().filter_map(|queued| match &queued.job {
            Job::PurgeBucket(job) => Some(job),
            _ => None,
        });
        let all = running.chain(&self.bucket_purges);
        all.map(BucketPurgeJob::partitions_left).sum()
    }

    /// Puts the next purge of a dropped bucket into the queue.
    pub(crate) fn next_bucket_purge(&mut self) {
        let next = self.bucket_purges.pop_front().map(Job::PurgeBucket);
        self.queue.extend(next.map(QueuedJob::without_deadline));
    }

    /// Drops the jobs of requesters that no longer wait. `gone` selects these requesters.
    pub(crate) fn forget(&mut self, gone: impl Fn(&Waiter) -> bool) {
        self.queue
            .retain(|queued| !queued.waiter.as_ref().is_some_and(&gone));
    }
}

/// All items, beginning with the first one after `last`. Work that may fail for some items takes
/// them in this order, so that these items do not hold up the others.
pub(crate) fn round_robin<'a, T: Ord>(
    all: &'a BTreeSet<T>,
    last: Option<&'a T>,
) -> impl Iterator<Item = &'a T> {
    let after = last.map_or(Bound::Unbounded, Bound::Excluded);
    let later = all.range((after, Bound::Unbounded));
    later.chain(last.into_iter().flat_map(|last| all.range(..=last)))
}

impl NodeContext {
    /// Accepts a job. Its reply goes to `waiter`, if the job is done before the deadline.
    ///
    /// # Errors
    /// [`Refusal::Overloaded`], if there are too many jobs already.
    pub(crate) fn add_job(
        &mut self,
        waiter: Option<Waiter>,
        deadline: Time,
        job: Job,
    ) -> Result<(), Refusal> {
        let is_maintenance = job.is_maintenance();
        let jobs_max = if is_maintenance {
            MAINTENANCE_JOBS_MAX
        } else {
            JOBS_MAX
        };
        let asked = self.jobs.queue.iter().filter(|t| t.waiter.is_some());
        let alike = asked.filter(|t| t.job.is_maintenance() == is_maintenance);
        if waiter.is_some() && alike.count() >= jobs_max {
            return Err(Refusal::Overloaded);
        }
        self.jobs
            .queue
            .push_back(QueuedJob::new(waiter, deadline, job));
        Ok(())
    }

    /// Drops the jobs for which an unreachable node waited.
    pub(crate) fn forget_jobs_of(&mut self, node: NodeId) {
        self.jobs
            .forget(|waiter| matches!(waiter, Waiter::Peer(of, _) if *of == node));
    }

    /// Drops the job of a request of this node that has ended.
    pub(crate) fn forget_own_job(&mut self, id: RequestId) {
        self.jobs
            .forget(|waiter| matches!(waiter, Waiter::Own(of) if *of == id));
    }
}
