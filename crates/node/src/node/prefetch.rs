//! Asynchronous prefetch: suspends work until its rows are cached, so that the event loop does not
//! block on the disk. A cloud disk needs about a millisecond per read, but serves thousands at a
//! time.
//!
//! - Replica requests are parked here, and client writes in `coordinator::prefetch`.
//!   `context::parked` holds both, in arrival order.
//! - Background work and listings run in steps, and check their
//!   [`Prefetch`](crate::replica::disk::prefetch::Prefetch) before each step.
//!
//! A parked request passes all checks again when it continues, like a delayed message.
//!
//! These reads still block the event loop:
//!
//! - The first reads after a fast disk has become slow, and the reads of a node's start.
//! - Single rows about the node itself, and the dot clock of a vnode at its first use.
//! - Hints for a node that became a primary while the request was parked.
//! - Rows that were evicted between prefetch and use, the rest of a batch that fills more than half
//!   of the block cache, and concurrent large values that exceed one of its shards.

use std::time::Duration;

use quorate_protocol::{
    Header, MaintenanceRequest, Rejection, ReplicaReply, ReplicaRequest, Response,
};
use quorate_storage::PrefetchTarget;

use crate::anti_entropy::exchange::TOMBSTONES_PER_PAGE;
use crate::api::{Event, WorkClass};
use crate::context::NodeContext;
use crate::context::Waiter;
use crate::context::jobs::Job;
use crate::context::parked::{ParkedWork, ResumedWork, WaitCondition};
use crate::context::replicas::buckets_and_size;
use crate::coordinator::validation;
use crate::node::Node;
use crate::replica::rows::KeyRef;
use crate::replica::rows::prefetch::{self, hint_rows};
use crate::time::Time;

/// Whether a request has already been parked. It is parked only once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DispatchKind {
    New,
    Resumed,
}

impl Node {
    /// Executes or parks a request to the local replica that has passed all checks.
    pub(crate) fn serve_or_park(
        &mut self,
        waiter: Waiter,
        header: Header,
        request: ReplicaRequest,
        arrival: DispatchKind,
    ) {
        if arrival == DispatchKind::New
            && let Some(class) = tombstone_work_class(&self.cx, &request)
        {
            let job = Job::Tombstones(class, Box::new((header, request)));
            return self.cx.add_maintenance_job(waiter, job);
        }
        let wait = match arrival {
            DispatchKind::New => self.wait_condition(&request),
            DispatchKind::Resumed => None,
        };
        let Some(wait) = wait else {
            return self.on_replica_request(waiter, &header, request);
        };
        if self.cx.check_park_capacity().is_err() {
            return self.reject_parked(waiter, &request);
        }
        let deadline = self.parking_deadline(waiter, &header, &request);
        let (_, bytes) = buckets_and_size(&request);
        let work = ParkedWork::Replica(waiter, Box::new((header, request)));
        self.cx.park(work, wait, bytes, deadline);
    }

    /// Returns the time until which a replica request may remain parked.
    fn parking_deadline(&self, waiter: Waiter, header: &Header, request: &ReplicaRequest) -> Time {
        let now = self.cx.now;
        let limits = &self.cx.config.limits;
        let request_deadline = match waiter {
            Waiter::Local(id) => self.coordinator.request_deadline(id),
            Waiter::Peer(..) => validation::request_timeout(header, limits)
                .ok()
                .map(|timeout| now.after(timeout)),
        };
        let default_deadline = now.after(limits.timeout);
        match request {
            // Keep a merge parked past its deadline, because the replica needs the write even if
            // the client is no longer waiting.
            ReplicaRequest::Merge(_) => request_deadline
                .unwrap_or(default_deadline)
                .max(default_deadline),
            _ => request_deadline.unwrap_or(default_deadline),
        }
    }

    /// Returns what a replica request must wait for, or `None` if it can proceed now.
    fn wait_condition(&self, request: &ReplicaRequest) -> Option<WaitCondition> {
        let replica = &self.cx.replica;
        match request {
            ReplicaRequest::Read(read) => self.cx.wait_condition_for_rows(
                1,
                || {
                    let key = KeyRef::new(read.vnode, read.bucket, &read.key);
                    let is_digest = read.digest_only
                        && read.known_dots.is_empty()
                        && !read.hinted
                        && read.record_if_ttl.is_none();
                    is_digest.then(|| prefetch::digest_skip_rule(key))
                },
                || {
                    let keys = [(read.bucket, &read.key[..])];
                    if read.hinted {
                        self.cx.fallback_rows(read.vnode, keys)
                    } else {
                        replica.rows_for_keys(read.vnode, keys)
                    }
                },
            ),
            ReplicaRequest::Merge(merge) => self.cx.wait_condition_for_rows(
                merge.changes.len(),
                || replica.merge_prefetch_skip_rule(merge),
                || {
                    let keys = merge
                        .changes
                        .iter()
                        .map(|change| (change.bucket, &change.key[..]));
                    match merge.hint_for {
                        Some(target) => hint_rows(&[target], merge.vnode, keys),
                        None => replica.rows_for_keys(merge.vnode, keys),
                    }
                },
            ),
            ReplicaRequest::Consensus(message) if !message.chosen().is_empty() => {
                let changes = message.chosen().iter().flat_map(|entry| &entry.changes);
                let count = changes.clone().count();
                let keys = changes.map(|change| (change.bucket, &change.key[..]));
                self.cx.wait_condition_for_rows(
                    count,
                    || None,
                    || replica.rows_for_keys(message.vnode, keys),
                )
            }
            ReplicaRequest::Maintenance(message) => self
                .cx
                .background_wait_condition(|| self.request_prefetch_targets(message)),
            _ => None,
        }
    }

    /// Returns the rows that a maintenance request reads. Empty if the request runs as a job in
    /// several time slices.
    fn request_prefetch_targets(&self, request: &MaintenanceRequest) -> Vec<PrefetchTarget> {
        let replica = &self.cx.replica;
        match request {
            MaintenanceRequest::DotStatuses(request) => prefetch::prefetch_targets(
                replica.rows_for_keys(request.vnode, [(request.bucket, &request.key[..])]),
            ),
            MaintenanceRequest::Tombstones(request) => replica.vnodes.tombstone_prefetch_targets(
                request.vnode,
                request.from.as_deref(),
                TOMBSTONES_PER_PAGE,
            ),
            MaintenanceRequest::ConfirmTombstones(request)
            | MaintenanceRequest::PurgeTombstones(request) => {
                let keys = request
                    .keys
                    .iter()
                    .map(|entry| (entry.bucket, &entry.key[..]));
                prefetch::prefetch_targets(replica.rows_for_keys(request.vnode, keys))
            }
            MaintenanceRequest::CommitReport(_)
            | MaintenanceRequest::Handshake(_)
            | MaintenanceRequest::Repair(_)
            | MaintenanceRequest::Root(_)
            | MaintenanceRequest::Roots(_)
            | MaintenanceRequest::Stream(_)
            | MaintenanceRequest::Parts(_)
            | MaintenanceRequest::Reconcile(_) => Vec::new(),
        }
    }

    /// The rows that the next time slice of a job reads.
    pub(crate) fn job_prefetch_targets(&self, job: &mut Job) -> Vec<PrefetchTarget> {
        let cx = &self.cx;
        let replica = &self.cx.replica;
        let units = cx.config.limits.slice_units;
        match job {
            Job::Scan(scan) => scan.prefetch_targets(replica, units),
            Job::PurgeBucket(purge) => purge
                .prefetch_targets(replica, &cx.keyspace_ids(), units)
                .into_iter()
                .collect(),
            Job::Root(message) => replica
                .vnodes
                .root_prefetch_targets(message.vnode, units)
                .into_iter()
                .collect(),
            Job::Roots(roots) => roots.prefetch_targets(cx.now, replica, units),
            Job::Parts(_, parts) => parts.prefetch_targets(replica, units),
            Job::Reconcile(_, reconcile) => reconcile.prefetch_targets(cx, units),
            Job::Stream(page) => vec![page.prefetch_target(units)],
            Job::Merge(_, vnode) | Job::MergePage(vnode) => {
                self.anti_entropy.merge_prefetch_targets(cx, *vnode, units)
            }
            Job::Tombstones(_, request) => match &request.1 {
                ReplicaRequest::Maintenance(message) => self.request_prefetch_targets(message),
                _ => Vec::new(),
            },
            Job::Scrub => self.scrub.prefetch_targets(cx).into_iter().collect(),
            Job::LoadHashes(vnodes) => {
                let next = vnodes
                    .iter()
                    .rfind(|vnode| replica.vnodes.needs_hash_load(**vnode, units));
                next.map(|vnode| replica.vnodes.hash_prefetch_targets(*vnode, units))
                    .into_iter()
                    .collect()
            }
            Job::TrimResidual => vec![replica.vnodes.trim_prefetch_targets()],
            Job::CountTombstones(count) => count.prefetch_targets().into_iter().collect(),
            Job::Rebuild(rebuild) => vec![rebuild.prefetch_targets(units)],
            Job::Cleanup(cleanup) => cleanup.prefetch_targets(units),
        }
    }

    /// Resumes the parked requests whose rows are cached, and rejects those that are past their
    /// deadline.
    pub(crate) fn resume_prefetched(&mut self) {
        let mut after = 0;
        while let Some(ResumedWork { work, waited }) =
            self.cx.parked.take_next(self.cx.now, &mut after)
        {
            match (work, waited) {
                (ParkedWork::Write(id), Some(waited)) => {
                    self.coordinator.set_disk_wait(&self.cx, id, waited);
                    self.coordinator.resume(&mut self.cx, id);
                }
                (ParkedWork::AdoptedLog(vnode), _) => {
                    self.coordinator.proposers.on_log_prefetched(vnode)
                }
                // The coordinator's deadline timer responds to the client.
                (ParkedWork::Write(_), None) => self.cx.emit(Event::ParkedRejected),
                (ParkedWork::Replica(waiter, message), None) => {
                    self.reject_parked(waiter, &message.1)
                }
                (ParkedWork::Replica(waiter, message), Some(waited)) => {
                    let (header, request) = *message;
                    self.resume_request(waiter, header, request, waited)
                }
            }
            // Process local messages now, so that a resumed write reaches the replica before the
            // next request does.
            self.process_local_messages();
        }
    }

    /// Revalidates a replica request after it was parked, and executes it.
    pub(super) fn resume_request(
        &mut self,
        waiter: Waiter,
        header: Header,
        request: ReplicaRequest,
        waited: Duration,
    ) {
        let id = match waiter {
            Waiter::Peer(from, id) => {
                return self.on_peer_request(from, id, header, request, DispatchKind::Resumed);
            }
            Waiter::Local(id) => id,
        };
        // Only a read may continue under a new layout, because the coordinator restarts it if it
        // needs other replicas.
        let is_read = matches!(request, ReplicaRequest::Read(_));
        if !is_read && header.layout_version != self.cx.layouts.version() {
            return self.reject_parked(Waiter::Local(id), &request);
        }
        self.coordinator.set_disk_wait(&self.cx, id, waited);
        if self.coordinator.exceeds_value_memory(&self.cx, id) {
            let rejected = Response::Rejected(Rejection::Overloaded);
            return self.coordinator.finish(&mut self.cx, id, rejected);
        }
        self.on_own_request(id, request, DispatchKind::Resumed);
    }

    fn reject_parked(&mut self, waiter: Waiter, request: &ReplicaRequest) {
        if let ReplicaRequest::Merge(merge) = request {
            self.cx.record_shed_merge(merge);
        }
        self.cx.emit(Event::ParkedRejected);
        self.cx
            .reply(waiter, ReplicaReply::Rejected(Rejection::Overloaded));
    }
}

/// The class of a request that lists, confirms or purges tombstones. `None` for other requests.
fn tombstone_work_class(cx: &NodeContext, request: &ReplicaRequest) -> Option<WorkClass> {
    let ReplicaRequest::Maintenance(message) = request else {
        return None;
    };
    match &**message {
        MaintenanceRequest::Tombstones(_) => Some(WorkClass::Repair),
        // A final sync uses this request to send its tombstones.
        MaintenanceRequest::ConfirmTombstones(_) if cx.layouts.change().is_some() => {
            Some(WorkClass::Repair)
        }
        MaintenanceRequest::ConfirmTombstones(_) | MaintenanceRequest::PurgeTombstones(_) => {
            Some(WorkClass::TombstoneGc)
        }
        _ => None,
    }
}
