//! Cooperative scheduling of *jobs*: work that is too long for one input. It is done in time
//! slices, and requests are served in between.
//!
//! The node runs on a single thread, so scanning many thousands of records at once would delay
//! every request that arrives meanwhile. Each slice therefore does a bounded amount of work.
//! `scheduler` decides when a class gets its next slice. The jobs of a class run round-robin, so
//! that a short job does not wait for a long one to finish.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_protocol::{Header, Rejection, ReplicaRequest, RequestId, RootRequest, VnodeId};
use quorate_ring::NodeId;

use crate::api::WorkClass;
use crate::context::reconcile::ReconcileJob;
use crate::context::stream_page::StreamPageJob;
use crate::context::tombstone_count::TombstoneCount;
use crate::context::{NodeContext, Waiter};
use crate::replica::Replica;
use crate::replica::deletion::bucket_purge::BucketPurgeJob;
use crate::replica::deletion::vnode_cleanup::CleanupJob;
use crate::replica::disk::prefetch::Prefetch;
use crate::replica::merkle::roots::RootHashJob;
use crate::replica::merkle::trees::RangeHashJob;
use crate::replica::read::scan::ScanJob;
use crate::replica::recovery::rebuild::RebuildJob;
use crate::time::Time;

/// How long maintenance backs off after a failed disk read, or when disk writes are backlogged. The
/// usual causes, such as too many open files, last for seconds.
pub(crate) const DISK_PAUSE: Duration = Duration::from_millis(200);

/// The maximum number of jobs on behalf of clients. Further jobs are rejected, so that the accepted
/// ones finish in time. Each job holds up to a few megabytes.
const JOBS_MAX: usize = 32;

/// The maximum number of maintenance jobs. They are counted separately, so that they do not
/// displace client jobs. The limit is high, because a node that has just come back gets several
/// requests from each of its exchange partners at once.
const MAINTENANCE_JOBS_MAX: usize = 1024;

/// The maximum number of queued deferrable jobs while an overloaded node defers such work. Further
/// jobs would miss their deadlines.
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
    Stream(StreamPageJob),
    /// Merges the records or tombstones received in a vnode's exchange.
    Merge(WorkClass, VnodeId),
    /// Merges the page received in a vnode's stream.
    MergePage(VnodeId),
    /// Lists, confirms or purges tombstones. The request is checked again when it runs.
    Tombstones(WorkClass, Box<(Header, ReplicaRequest)>),
    /// Does one time slice of the scrub.
    Scrub,
    /// Computes the Merkle tree hashes of these vnodes.
    LoadHashes(Vec<VnodeId>),
    /// Deletes residual tombstones that are no longer needed.
    TrimResidual,
    /// Counts the keys with tombstones, for the status.
    CountTombstones(TombstoneCount),
    /// Rebuilds a vnode's dot clock from its records.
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
            | Job::MergePage(_)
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

/// A queued job with its requester and deadline.
#[derive(Debug)]
pub(crate) struct QueuedJob {
    /// The recipient of the reply. `None` for work that the node started itself.
    pub(crate) waiter: Option<Waiter>,
    pub(crate) deadline: Time,
    pub(crate) job: Job,
    /// The disk read, if any, that the next time slice is waiting for.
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

    /// Creates a job that has no requester and never expires.
    fn without_deadline(job: Job) -> Self {
        QueuedJob::new(None, Time(u64::MAX), job)
    }
}

/// The jobs of a node.
#[derive(Debug, Default)]
pub(crate) struct JobQueue {
    /// The jobs in round-robin order. The first one gets the next time slice.
    pub(crate) queue: VecDeque<QueuedJob>,
    /// Bucket purges that are waiting for the current one to finish. Only one purge is in `queue`
    /// at a time, so that many purges do not slow down the other jobs.
    bucket_purges: VecDeque<BucketPurgeJob>,
    /// Maintenance jobs are paused until this time, to let the disk recover.
    backoff_until: Time,
}

impl JobQueue {
    /// Returns when a job can run its next time slice, or `None` while it is waiting for a
    /// prefetch, or for the disk to write earlier stream pages.
    fn due_at(&self, queued: &QueuedJob, replica: &Replica<Waiter>) -> Option<Time> {
        let awaits_disk =
            matches!(queued.job, Job::MergePage(_)) && replica.disk.is_stream_backlog_full();
        if awaits_disk || queued.prefetch.is_waiting() {
            None
        } else if queued.job.is_maintenance() {
            Some(self.backoff_until)
        } else {
            Some(Time::default())
        }
    }

    /// Returns the class and due time of each job that is not waiting for the disk.
    pub(crate) fn due_times(
        &self,
        replica: &Replica<Waiter>,
    ) -> impl Iterator<Item = (WorkClass, Time)> {
        self.queue
            .iter()
            .filter_map(|queued| Some((queued.job.class(), self.due_at(queued, replica)?)))
    }

    /// Pauses maintenance jobs, because a disk read failed or writes are backlogged.
    pub(crate) fn back_off(&mut self, now: Time) {
        self.backoff_until = now.after(DISK_PAUSE);
    }

    /// Drops the jobs that are past their deadline, and returns their requesters. The caller must
    /// send them a rejection now, because another node may have a longer timeout.
    pub(crate) fn drop_expired(&mut self, now: Time) -> Vec<Waiter> {
        let is_expired = |queued: &QueuedJob| queued.deadline <= now;
        let expired = self.queue.iter().filter(|queued| is_expired(queued));
        let waiters = expired.filter_map(|queued| queued.waiter).collect();
        self.queue.retain(|queued| !is_expired(queued));
        waiters
    }

    /// Takes the first job of a class that is due.
    pub(crate) fn next_job(
        &mut self,
        now: Time,
        class: WorkClass,
        replica: &Replica<Waiter>,
    ) -> Option<QueuedJob> {
        let index = self.queue.iter().position(|queued| {
            queued.job.class() == class
                && self
                    .due_at(queued, replica)
                    .is_some_and(|due_at| due_at <= now)
        })?;
        self.queue.remove(index)
    }

    /// Drops the jobs that would modify or report on vnodes that this node no longer holds. Their
    /// requesters get no reply, and retry elsewhere.
    pub(crate) fn retain_jobs_for_vnodes(&mut self, is_held: impl Fn(VnodeId) -> bool) {
        self.queue.retain(|queued| match &queued.job {
            Job::Root(request) => is_held(request.vnode),
            Job::Roots(roots) => roots.vnodes().all(&is_held),
            Job::Stream(page) => is_held(page.vnode),
            Job::Parts(_, parts) => is_held(parts.vnode()),
            Job::Reconcile(_, reconcile) => is_held(reconcile.vnode()),
            // Drop the job. A new one will load the hashes of the vnodes that this node holds now.
            Job::LoadHashes(_) => false,
            // Keep these jobs. A merge job ends by itself when its exchange is interrupted.
            Job::Scan(_)
            | Job::PurgeBucket(_)
            | Job::Merge(..)
            | Job::MergePage(_)
            | Job::Tombstones(..)
            | Job::Scrub
            | Job::TrimResidual
            | Job::CountTombstones(_)
            | Job::Rebuild(_)
            | Job::Cleanup(_) => true,
        });
    }

    /// Adds a job that deletes the data of a vnode that this node no longer holds.
    pub(crate) fn add_cleanup(&mut self, job: CleanupJob) {
        self.queue
            .push_back(QueuedJob::without_deadline(Job::Cleanup(job)));
    }

    /// Adds a job that deletes the data of a dropped bucket.
    pub(crate) fn purge_bucket(&mut self, job: BucketPurgeJob) {
        self.bucket_purges.push_back(job);
        if !self.is_purging() {
            self.start_next_bucket_purge();
        }
    }

    /// Whether any queued job matches the predicate.
    pub(crate) fn contains(&self, is_wanted: impl Fn(&Job) -> bool) -> bool {
        self.queue.iter().any(|queued| is_wanted(&queued.job))
    }

    /// Whether the data of a dropped bucket is being deleted.
    pub(crate) fn is_purging(&self) -> bool {
        self.contains(|job| matches!(job, Job::PurgeBucket(_)))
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

    /// Moves the next pending bucket purge into the queue.
    pub(crate) fn start_next_bucket_purge(&mut self) {
        let next = self.bucket_purges.pop_front().map(Job::PurgeBucket);
        self.queue.extend(next.map(QueuedJob::without_deadline));
    }

    /// Drops the jobs whose requesters match `is_gone`.
    pub(crate) fn drop_by_requester(&mut self, is_gone: impl Fn(&Waiter) -> bool) {
        self.queue
            .retain(|queued| !queued.waiter.as_ref().is_some_and(&is_gone));
    }
}

impl NodeContext {
    /// Queues a job. If it finishes before the deadline, its reply goes to `waiter`.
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
        let requested = self
            .jobs
            .queue
            .iter()
            .filter(|queued| queued.waiter.is_some());
        let same_kind = requested.filter(|queued| queued.job.is_maintenance() == is_maintenance);
        let deferred = self
            .jobs
            .queue
            .iter()
            .filter(|queued| queued.job.class().is_deferrable());
        let is_deferred = job.class().is_deferrable() && self.scheduler.is_deferring(self.now);
        let is_full =
            same_kind.count() >= jobs_max || (is_deferred && deferred.count() >= DEFERRED_JOBS_MAX);
        if waiter.is_some() && is_full {
            return Err(Rejection::Overloaded);
        }
        self.jobs
            .queue
            .push_back(QueuedJob::new(waiter, deadline, job));
        Ok(())
    }

    /// Drops the jobs requested by a node that has become unreachable.
    pub(crate) fn drop_jobs_from_peer(&mut self, node: NodeId) {
        self.jobs.drop_by_requester(
            |waiter| matches!(waiter, Waiter::Peer(requester, _) if *requester == node),
        );
    }

    /// Drops the job of a local request that has ended.
    pub(crate) fn cancel_local_job(&mut self, id: RequestId) {
        self.jobs
            .drop_by_requester(|waiter| matches!(waiter, Waiter::Local(request) if *request == id));
    }
}
