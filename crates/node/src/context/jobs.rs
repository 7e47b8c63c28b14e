//! Cooperative scheduling of *jobs*: work that is too long for one input. It is done in slices, and
//! requests are served in between.
//!
//! The node decides everything on one thread. If it scanned many thousand records in one go, every
//! request that arrives in the meantime would have to wait. So a slice does only a limited amount
//! of work. `scheduler` decides when a class gets its next slice. The jobs of a class run
//! round-robin, so that a short job does not wait for a long one to end.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_protocol::{
    Header, Rejection, ReplicaRequest, RequestId, RootRequest, StreamRequest, VnodeId,
};
use quorate_ring::NodeId;

use crate::api::WorkClass;
use crate::context::reconcile::ReconcileJob;
use crate::context::tombstone_count::TombstoneCount;
use crate::context::{NodeContext, Waiter};
use crate::replica::deletion::bucket_purge::BucketPurgeJob;
use crate::replica::deletion::vnode_cleanup::CleanupJob;
use crate::replica::merkle::roots::RootHashJob;
use crate::replica::merkle::trees::RangeHashJob;
use crate::replica::prefetch::Prefetch;
use crate::replica::read::scan::ScanJob;
use crate::replica::recovery::rebuild::RebuildJob;
use crate::time::Time;

/// How long maintenance waits after a failed read of the disk, or if the disk is behind with its
/// writes. The usual causes, such as too many open files, last for seconds.
pub(crate) const DISK_PAUSE: Duration = Duration::from_millis(200);

/// The maximum number of jobs for which clients wait. The node rejects more, so that the accepted
/// ones end in time. Each job holds up to a few megabytes.
const JOBS_MAX: usize = 32;

/// The same for maintenance. These jobs are counted separately, so that they take no place from
/// clients. The limit is high, because a node that has just returned gets several requests from
/// each of its exchange partners at once.
const MAINTENANCE_JOBS_MAX: usize = 1024;

/// While work is deferred, a node accepts this many jobs of it. More would miss their deadlines.
const DEFERRED_JOBS_MAX: usize = 8;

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
    Roots(RootHashJob),
    /// Returns parts of a vnode's Merkle tree.
    Parts(WorkClass, RangeHashJob),
    /// Merges records that another replica has sent.
    Reconcile(WorkClass, ReconcileJob),
    /// Returns the next records of a stream.
    Stream(StreamRequest),
    /// Merges the records or tombstones that came back in the exchange of a vnode, or in its
    /// stream.
    Merge(WorkClass, VnodeId),
    /// Lists, confirms or purges tombstones. The request is checked again when it runs.
    Tombstones(WorkClass, Box<(Header, ReplicaRequest)>),
    /// Does one slice of the scrub.
    Scrub,
    /// Computes the sums of the Merkle trees of these vnodes.
    LoadHashes(Vec<VnodeId>),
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
    pub(crate) fn class(&self) -> WorkClass {
        match self {
            Job::Scan(scan) if scan.is_bulk() => WorkClass::BulkScan,
            Job::Scan(_) => WorkClass::Listing,
            Job::PurgeBucket(_) | Job::Cleanup(_) => WorkClass::Deletion,
            Job::Root(_)
            | Job::Roots(_)
            | Job::Stream(_)
            | Job::LoadHashes(_)
            | Job::Rebuild(_) => WorkClass::Repair,
            Job::Parts(class, _)
            | Job::Reconcile(class, _)
            | Job::Merge(class, _)
            | Job::Tombstones(class, _) => *class,
            Job::TrimResidual | Job::CountTombstones(_) => WorkClass::TombstoneGc,
            Job::Scrub => WorkClass::Scrub,
        }
    }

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
pub(crate) struct JobQueue {
    /// The queue. The first job gets the next slice.
    pub(crate) queue: VecDeque<QueuedJob>,
    /// The purges of dropped buckets that wait for the current purge to end. Only one purge is in
    /// the queue at a time, so that many of them do not slow down the other jobs.
    bucket_purges: VecDeque<BucketPurgeJob>,
    /// Until when maintenance waits for the disk.
    backoff_until: Time,
}

impl JobQueue {
    /// When a job can do its next slice. `None` while it waits for a prefetch.
    fn due_at(&self, queued: &QueuedJob) -> Option<Time> {
        let at = queued.job.is_maintenance().then_some(self.backoff_until);
        (!queued.prefetch.is_waiting()).then(|| at.unwrap_or_default())
    }

    /// The class of each job that can do a slice, and when.
    pub(crate) fn due(&self) -> impl Iterator<Item = (WorkClass, Time)> {
        let queue = self.queue.iter();
        queue.filter_map(|queued| Some((queued.job.class(), self.due_at(queued)?)))
    }

    /// Maintenance backs off, because a disk read failed or writes are backlogged.
    pub(crate) fn back_off(&mut self, now: Time) {
        self.backoff_until = now.after(DISK_PAUSE);
    }

    /// Drops the jobs that are past their deadline. Returns who waits for them. These must be
    /// rejected now, because another node may have a longer timeout.
    pub(crate) fn drop_expired(&mut self, now: Time) -> Vec<Waiter> {
        let is_expired = |queued: &QueuedJob| queued.deadline <= now;
        let expired = self.queue.iter().filter(|queued| is_expired(queued));
        let waiters = expired.filter_map(|queued| queued.waiter).collect();
        self.queue.retain(|queued| !is_expired(queued));
        waiters
    }

    /// Takes the first job of a class that is due.
    pub(crate) fn next_job(&mut self, now: Time, class: WorkClass) -> Option<QueuedJob> {
        let at = self.queue.iter().position(|queued| {
            queued.job.class() == class && self.due_at(queued).is_some_and(|at| at <= now)
        })?;
        self.queue.remove(at)
    }

    /// Drops the jobs that would change or report vnodes that this node no longer holds. The nodes
    /// that wait for them get no reply, and ask elsewhere.
    pub(crate) fn retain_jobs_of(&mut self, is_held: impl Fn(VnodeId) -> bool) {
        self.queue.retain(|queued| match &queued.job {
            Job::Root(request) => is_held(request.vnode),
            Job::Roots(roots) => roots.vnodes().all(&is_held),
            Job::Stream(request) => is_held(request.vnode),
            Job::Parts(_, parts) => is_held(parts.vnode()),
            Job::Reconcile(_, reconcile) => is_held(reconcile.vnode()),
            // A new job continues, with the vnodes that this node holds now.
            Job::LoadHashes(_) => false,
            // A `Merge` ends when its exchange is broken off.
            Job::Scan(_)
            | Job::PurgeBucket(_)
            | Job::Merge(..)
            | Job::Tombstones(..)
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

impl NodeContext {
    /// Accepts a job. Its reply goes to `waiter`, if the job is done before the deadline.
    ///
    /// # Errors
    /// [`Rejection::Overloaded`], if there are too many jobs already.
    pub(crate) fn add_job(
        &mut self,
        waiter: Option<Waiter>,
        deadline: Time,
        job: Job,
    ) -> Result<(), Rejection> {
        let is_maintenance = job.is_maintenance();
        let jobs_max = if is_maintenance {
            MAINTENANCE_JOBS_MAX
        } else {
            JOBS_MAX
        };
        let requested = self.jobs.queue.iter().filter(|t| t.waiter.is_some());
        let alike = requested.filter(|t| t.job.is_maintenance() == is_maintenance);
        let deferred = self
            .jobs
            .queue
            .iter()
            .filter(|t| t.job.class().is_deferrable());
        let is_deferred = job.class().is_deferrable() && self.scheduler.defers(self.now);
        let is_full =
            alike.count() >= jobs_max || (is_deferred && deferred.count() >= DEFERRED_JOBS_MAX);
        if waiter.is_some() && is_full {
            return Err(Rejection::Overloaded);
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
            .forget(|waiter| matches!(waiter, Waiter::Local(of) if *of == id));
    }
}
