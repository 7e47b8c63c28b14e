//! The table of pending background RPCs: sends maintenance requests to replicas, and remembers the
//! purpose of each until its reply arrives.
//!
//! The request may go to this node itself. `node::maintenance` passes the reply to the component
//! that the [`RequestPurpose`] names. If the node is lost or the time is over, it tells that
//! component that no reply will come.

use std::time::Duration;

use quorate_protocol::{MaintenanceRequest, ReplicaReply, ReplicaRequest, RequestId, VnodeId};
use quorate_ring::NodeId;

use crate::context::jobs::Job;
use crate::context::{NodeContext, Waiter};
use crate::replica::OwnedKey;
use crate::time::Time;

/// A maintenance request without a reply.
#[derive(Debug)]
pub(crate) struct PendingRequest {
    /// The replica that was asked, which may be this node itself.
    pub(crate) of: NodeId,
    pub(crate) sent_at: Time,
    /// When the reply counts as lost.
    pub(crate) until: Time,
    pub(crate) purpose: RequestPurpose,
}

/// The purpose of a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum RequestPurpose {
    CommitReport,
    Handshake,
    /// To compare the roots of Merkle trees with the named node.
    Roots(NodeId),
    /// For the exchange of this vnode.
    Exchange(VnodeId),
    CheckMissing(OwnedKey),
    RepairRecord(OwnedKey),
    /// For the round of tombstone garbage collection with this number.
    TombstoneGc(u64),
    /// To delete the data of expired values.
    ExpiredData,
    Prune(OwnedKey),
    /// For a repair that a client requested.
    Repair(RequestId, VnodeId),
}

impl RequestPurpose {
    /// Names the purpose in the log. Its `Debug` form may contain a key.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            RequestPurpose::CommitReport => "commit report",
            RequestPurpose::Handshake => "handshake",
            RequestPurpose::Roots(_) => "root comparison",
            RequestPurpose::Exchange(_) => "exchange",
            RequestPurpose::CheckMissing(_) => "missing-value check",
            RequestPurpose::RepairRecord(_) => "record repair",
            RequestPurpose::TombstoneGc(_) => "tombstone garbage collection",
            RequestPurpose::ExpiredData => "expired data deletion",
            RequestPurpose::Prune(_) => "CRDT pruning",
            RequestPurpose::Repair(..) => "on-demand repair",
        }
    }

    /// The vnode of the request, if the purpose names one.
    pub(crate) fn vnode(&self) -> Option<VnodeId> {
        match self {
            RequestPurpose::Exchange(vnode)
            | RequestPurpose::Repair(_, vnode)
            | RequestPurpose::CheckMissing((vnode, ..))
            | RequestPurpose::RepairRecord((vnode, ..))
            | RequestPurpose::Prune((vnode, ..)) => Some(*vnode),
            _ => None,
        }
    }
}

/// After this time, a reply counts as lost. If the other node has recently taken longer than that,
/// it gets more time.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

impl NodeContext {
    /// Accepts a job for another replica, or rejects it.
    pub(crate) fn add_maintenance_job(&mut self, waiter: Waiter, job: Job) {
        let deadline = self.now.after(RESPONSE_TIMEOUT);
        if let Err(rejection) = self.add_job(Some(waiter), deadline, job) {
            self.reply(waiter, ReplicaReply::Rejected(rejection));
        }
    }

    /// Sends a maintenance request to a replica, which may be this node itself.
    pub(crate) fn request_maintenance(
        &mut self,
        of: NodeId,
        what: MaintenanceRequest,
        purpose: RequestPurpose,
    ) {
        let request = ReplicaRequest::Maintenance(Box::new(what));
        self.send_for_maintenance(of, request, purpose);
    }

    /// Like [`NodeContext::request_maintenance`], for a request of any type.
    pub(crate) fn send_for_maintenance(
        &mut self,
        of: NodeId,
        request: ReplicaRequest,
        purpose: RequestPurpose,
    ) {
        let now = self.now;
        let id = self.call(of, request);
        if let (RequestPurpose::CommitReport, Some(peer)) = (&purpose, self.peers.get_mut(&of)) {
            peer.health.on_probe(id, now);
        }
        let until = match purpose {
            // The client's request has a timeout of its own, which is not longer than this.
            RequestPurpose::Repair(..) => now.after(self.config.limits.timeout_max),
            _ if of == self.config.me => now.after(RESPONSE_TIMEOUT),
            RequestPurpose::Exchange(vnode) => {
                let shortest = RESPONSE_TIMEOUT * self.timeouts.backoff(of, vnode);
                self.timeouts.begin(now, id, of, shortest)
            }
            _ => self.timeouts.begin(now, id, of, RESPONSE_TIMEOUT),
        };
        let pending = PendingRequest {
            of,
            sent_at: now,
            until,
            purpose,
        };
        self.pending_requests.insert(id, pending);
    }

    /// When the reply to each request counts as lost.
    pub(crate) fn pending_requests_until(&self) -> impl Iterator<Item = Time> + '_ {
        self.pending_requests.values().map(|pending| pending.until)
    }

    /// Records that a request has timed out. Returns whether the previous exchange with that
    /// replica timed out too.
    pub(crate) fn back_off(&mut self, id: RequestId) -> bool {
        if let Some(request) = self.pending_requests.get(&id)
            && let RequestPurpose::Exchange(vnode) = request.purpose
            && request.of != self.config.me
        {
            let is_repeated = self.timeouts.backoff(request.of, vnode) > 1;
            self.timeouts.increase_backoff(request.of, vnode);
            return is_repeated;
        }
        false
    }

    /// The requests that match a condition.
    pub(crate) fn pending_requests_that(
        &self,
        matches: impl Fn(&PendingRequest) -> bool,
    ) -> Vec<RequestId> {
        let matching = self
            .pending_requests
            .iter()
            .filter(|(_, pending)| matches(pending));
        matching.map(|(id, _)| *id).collect()
    }

    /// The nodes that have not replied yet to a request with this purpose.
    pub(crate) fn peers_with_pending(
        &self,
        purpose: &RequestPurpose,
    ) -> impl Iterator<Item = NodeId> {
        let pending = self.pending_requests.values();
        pending
            .filter(move |entry| entry.purpose == *purpose)
            .map(|entry| entry.of)
    }

    /// Whether this request is waiting for a reply from this node.
    pub(crate) fn awaits_maintenance_reply(&self, id: RequestId, from: NodeId) -> bool {
        let pending = self.pending_requests.get(&id);
        pending.is_some_and(|entry| entry.of == from)
    }

    /// Removes a request, because its reply has arrived or will not come.
    pub(crate) fn take_pending_request(&mut self, id: RequestId) -> Option<PendingRequest> {
        self.pending_requests.remove(&id)
    }

    /// Drops the requests with this purpose, because their responses are not needed any more.
    pub(crate) fn forget_requests(&mut self, purpose: &RequestPurpose) {
        self.pending_requests.retain(|_, a| a.purpose != *purpose);
    }
}
