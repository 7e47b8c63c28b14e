//! Asynchronous prefetch: suspends work until its rows are cached, so that the event loop does not
//! block on the disk. Decision 42 gives the reasons.
//!
//! - Requests to the replica are parked here, and writes of clients in
//!   `coordinator::prefetch`. `context::parked` keeps both, and their order.
//! - Background work and listings run in steps. Before each step, they ask their
//!   [`Prefetch`](crate::replica::rows::prefetch::Prefetch).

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
use crate::context::replicas::about;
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
    /// Carries out a request to this node as a replica that has passed all checks, or parks it.
    pub(crate) fn serve_or_park(
        &mut self,
        waiter: Waiter,
        header: Header,
        request: ReplicaRequest,
        arrival: DispatchKind,
    ) {
        if arrival == DispatchKind::New
            && let Some(class) = class_of(&self.cx, &request)
        {
            let job = Job::Tombstones(class, Box::new((header, request)));
            return self.cx.add_maintenance_job(waiter, job);
        }
        let wait = (arrival == DispatchKind::New).then(|| self.wait_condition(&request));
        let Some(wait) = wait.flatten() else {
            return self.on_replica_request(waiter, &header, request);
        };
        if self.cx.check_park_capacity().is_err() {
            return self.reject_parked(waiter, &request);
        }
        let deadline = self.deadline_to_park(waiter, &header, &request);
        let (_, bytes) = about(&request);
        let work = ParkedWork::Replica(waiter, Box::new((header, request)));
        self.cx.park(work, wait, bytes, deadline);
    }

    /// Until when a request to this node as a replica may be parked.
    fn deadline_to_park(&self, waiter: Waiter, header: &Header, request: &ReplicaRequest) -> Time {
        let (now, limits) = (self.cx.now, &self.cx.config.limits);
        let of_request = match waiter {
            Waiter::Local(id) => self.coordinator.deadline_of(id),
            Waiter::Peer(..) => validation::timeout(header, limits)
                .ok()
                .map(|timeout| now.after(timeout)),
        };
        let usual = now.after(limits.timeout);
        match request {
            // The replica needs the write even if its client no longer waits.
            ReplicaRequest::Merge(_) => of_request.unwrap_or(usual).max(usual),
            _ => of_request.unwrap_or(usual),
        }
    }

    /// What a request to this node as a replica has to wait for. `None` if it may continue now.
    fn wait_condition(&self, request: &ReplicaRequest) -> Option<WaitCondition> {
        let replica = &self.cx.replica;
        match request {
            ReplicaRequest::Read(read) => self.cx.wait_for_rows(
                1,
                || {
                    let at = KeyRef::new(read.vnode, read.bucket, &read.key);
                    let is_digest = read.digest_only && read.known_dots.is_empty() && !read.hinted;
                    is_digest.then(|| prefetch::digest_shortcut(at))
                },
                || {
                    let keys = [(read.bucket, &read.key[..])];
                    if read.hinted {
                        hint_rows(&replica.hint_targets(), read.vnode, keys)
                    } else {
                        replica.rows_of(read.vnode, keys)
                    }
                },
            ),
            ReplicaRequest::Merge(merge) => self.cx.wait_for_rows(
                merge.changes.len(),
                || replica.shortcut_to_merge(merge),
                || {
                    let keys = merge
                        .changes
                        .iter()
                        .map(|change| (change.bucket, &change.key[..]));
                    match merge.hint_for {
                        Some(target) => hint_rows(&[target], merge.vnode, keys),
                        None => replica.rows_of(merge.vnode, keys),
                    }
                },
            ),
            ReplicaRequest::Consensus(message) if !message.chosen().is_empty() => {
                let changes = || message.chosen().iter().flat_map(|entry| &entry.changes);
                let keys = changes().map(|change| (change.bucket, &change.key[..]));
                let rows = || replica.rows_of(message.vnode, keys);
                self.cx.wait_for_rows(changes().count(), || None, rows)
            }
            ReplicaRequest::Maintenance(message) => self
                .cx
                .wait_in_background(|| self.request_prefetch_targets(message)),
            _ => None,
        }
    }

    /// The rows that a request of maintenance reads. Nothing if it runs in several slices.
    fn request_prefetch_targets(&self, request: &MaintenanceRequest) -> Vec<PrefetchTarget> {
        let replica = &self.cx.replica;
        match request {
            MaintenanceRequest::DotStatuses(request) => prefetch::prefetch_targets(
                replica.rows_of(request.vnode, [(request.bucket, &request.key[..])]),
            ),
            MaintenanceRequest::Tombstones(request) => replica.tombstone_prefetch_targets(
                request.vnode,
                request.from.as_deref(),
                TOMBSTONES_PER_PAGE,
            ),
            MaintenanceRequest::ConfirmTombstones(request)
            | MaintenanceRequest::PurgeTombstones(request) => {
                let keys = request.keys.iter().map(|one| (one.bucket, &one.key[..]));
                prefetch::prefetch_targets(replica.rows_of(request.vnode, keys))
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

    /// The rows that the next slice of a job reads.
    pub(crate) fn job_prefetch_targets(&self, job: &mut Job) -> Vec<PrefetchTarget> {
        let (cx, replica) = (&self.cx, &self.cx.replica);
        let units = cx.config.limits.slice_units;
        match job {
            Job::Scan(scan) => scan.prefetch_targets(replica, units),
            Job::PurgeBucket(purge) => {
                Vec::from_iter(purge.prefetch_targets(replica, &self.keyspaces(), units))
            }
            Job::Root(message) => {
                Vec::from_iter(replica.root_prefetch_targets(message.vnode, units))
            }
            Job::Roots(roots) => roots.prefetch_targets(cx.now, replica, units),
            Job::Parts(_, parts) => parts.prefetch_targets(replica, units),
            Job::Reconcile(_, reconcile) => reconcile.prefetch_targets(cx, units),
            Job::Stream(message) => vec![prefetch::page(message.vnode, &message.from, units)],
            Job::Merge(_, vnode) => self.anti_entropy.merge_prefetch_targets(cx, *vnode, units),
            Job::Tombstones(_, request) => match &request.1 {
                ReplicaRequest::Maintenance(message) => self.request_prefetch_targets(message),
                _ => Vec::new(),
            },
            Job::Scrub => Vec::from_iter(self.scrub.prefetch_targets(cx)),
            Job::LoadHashes(vnodes) => {
                let next = vnodes
                    .iter()
                    .rfind(|vnode| replica.needs_hash_load(**vnode, units));
                Vec::from_iter(next.map(|vnode| replica.hash_prefetch_targets(*vnode, units)))
            }
            Job::TrimResidual => vec![replica.trim_prefetch_targets()],
            Job::CountTombstones(count) => Vec::from_iter(count.prefetch_targets()),
            Job::Rebuild(rebuild) => vec![rebuild.prefetch_targets(units)],
            Job::Cleanup(cleanup) => cleanup.prefetch_targets(units),
        }
    }

    /// Resumes the parked requests whose rows are cached, and rejects those whose time is over.
    pub(crate) fn continue_parked(&mut self) {
        let mut after = 0;
        while let Some(ResumedWork { work, waited }) =
            self.cx.parked.take_next(self.cx.now, &mut after)
        {
            match (work, waited) {
                (ParkedWork::Write(id), Some(waited)) => {
                    self.coordinator.note_disk_wait(&self.cx, id, waited);
                    self.coordinator.resume(&mut self.cx, id);
                }
                (ParkedWork::AdoptedLog(vnode), _) => {
                    self.coordinator.proposers.on_log_prefetched(vnode)
                }
                // The coordinator's timer responds to it.
                (ParkedWork::Write(_), None) => self.cx.emit(Event::ParkedRejected),
                (ParkedWork::Replica(waiter, message), None) => {
                    self.reject_parked(waiter, &message.1)
                }
                (ParkedWork::Replica(waiter, message), Some(waited)) => {
                    let (header, request) = *message;
                    self.resume_request(waiter, header, request, waited)
                }
            }
            // A write reaches the replica as a message, which must come before the next request.
            self.on_local();
        }
    }

    /// Checks a request to the replica again after its wait, and carries it out.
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
        // Only a read may continue under a new layout, because the coordinator starts it again if
        // it needs other replicas.
        let is_read = matches!(request, ReplicaRequest::Read(_));
        if !is_read && header.layout_version != self.cx.layouts.version() {
            return self.reject_parked(Waiter::Local(id), &request);
        }
        self.coordinator.note_disk_wait(&self.cx, id, waited);
        if self.coordinator.exceeds_value_memory(&self.cx, id) {
            let rejected = Response::Rejected(Rejection::Overloaded);
            return self.coordinator.finish(&mut self.cx, id, rejected);
        }
        self.on_own_request(id, request, DispatchKind::Resumed);
    }

    fn reject_parked(&mut self, waiter: Waiter, request: &ReplicaRequest) {
        if let ReplicaRequest::Merge(merge) = request {
            self.cx.note_rejected(merge);
        }
        self.cx.emit(Event::ParkedRejected);
        self.cx
            .reply(waiter, ReplicaReply::Rejected(Rejection::Overloaded));
    }
}

/// The class of a request that lists, confirms or purges tombstones. `None` for other requests.
fn class_of(cx: &NodeContext, request: &ReplicaRequest) -> Option<WorkClass> {
    let ReplicaRequest::Maintenance(message) = request else {
        return None;
    };
    match &**message {
        MaintenanceRequest::Tombstones(_) => Some(WorkClass::Repair),
        // A final sync sends its tombstones by this request.
        MaintenanceRequest::ConfirmTombstones(_) if cx.layouts.change().is_some() => {
            Some(WorkClass::Repair)
        }
        MaintenanceRequest::ConfirmTombstones(_) | MaintenanceRequest::PurgeTombstones(_) => {
            Some(WorkClass::TombstoneGc)
        }
        _ => None,
    }
}
