//! The table of pending background RPCs: sends maintenance requests to replicas, and remembers the
//! purpose of each until its reply arrives.
//!
//! A request may be addressed to this node itself. `node::maintenance` routes the reply to the
//! component that the [`RequestPurpose`] identifies, or notifies that component if the peer is lost
//! or the request times out.

use std::time::Duration;

use quorate_protocol::{MaintenanceRequest, ReplicaReply, ReplicaRequest, RequestId, VnodeId};
use quorate_ring::NodeId;

use crate::context::jobs::Job;
use crate::context::{NodeContext, Waiter};
use crate::replica::OwnedKey;
use crate::time::Time;

/// A maintenance request that is waiting for its reply.
#[derive(Debug)]
pub(crate) struct PendingRequest {
    /// The recipient, which may be this node itself.
    pub(crate) of: NodeId,
    pub(crate) sent_at: Time,
    /// When the request times out.
    pub(crate) until: Time,
    pub(crate) purpose: RequestPurpose,
}

/// Identifies the component that is waiting for the reply to a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum RequestPurpose {
    CommitReport,
    Handshake,
    /// A comparison of Merkle tree roots with this node.
    Roots(NodeId),
    /// The anti-entropy exchange of this vnode.
    Exchange(VnodeId),
    CheckMissing(OwnedKey),
    RepairRecord(OwnedKey),
    /// The tombstone garbage collection round with this number.
    TombstoneGc(u64),
    /// The deletion of expired values' data.
    ExpiredData,
    Prune(OwnedKey),
    /// A repair that a client requested.
    Repair(RequestId, VnodeId),
}

impl RequestPurpose {
    /// Returns a name that is safe to log, unlike the `Debug` form, which may contain a key.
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

    /// The vnode that the request concerns, if the purpose specifies one.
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

/// The minimum timeout for maintenance requests. It is extended for a peer that has recently taken
/// longer.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

impl NodeContext {
    /// Queues a job on behalf of another replica, or replies with a rejection if the queue is full.
    pub(crate) fn add_maintenance_job(&mut self, waiter: Waiter, job: Job) {
        let deadline = self.now.after(RESPONSE_TIMEOUT);
        if let Err(rejection) = self.add_job(Some(waiter), deadline, job) {
            self.reply(waiter, ReplicaReply::Rejected(rejection));
        }
    }

    /// Sends a maintenance request to a replica, which may be this node itself.
    pub(crate) fn request_maintenance(
        &mut self,
        to: NodeId,
        message: MaintenanceRequest,
        purpose: RequestPurpose,
    ) {
        let request = ReplicaRequest::Maintenance(Box::new(message));
        self.send_background_request(to, request, purpose);
    }

    /// Like [`NodeContext::request_maintenance`], for a request of any type.
    pub(crate) fn send_background_request(
        &mut self,
        to: NodeId,
        request: ReplicaRequest,
        purpose: RequestPurpose,
    ) {
        let now = self.now;
        let id = self.call(to, request);
        if let (RequestPurpose::CommitReport, Some(peer)) = (&purpose, self.peers.get_mut(&to)) {
            peer.health.on_probe(id, now);
        }
        let until = match purpose {
            // Use the maximum request timeout. The client's request has its own timeout, which is
            // no longer.
            RequestPurpose::Repair(..) => now.after(self.config.limits.timeout_max),
            _ if to == self.config.me => now.after(RESPONSE_TIMEOUT),
            RequestPurpose::Exchange(vnode) => {
                let shortest = RESPONSE_TIMEOUT * self.timeouts.backoff(to, vnode);
                self.timeouts.start_request(now, id, to, shortest)
            }
            _ => self.timeouts.start_request(now, id, to, RESPONSE_TIMEOUT),
        };
        let pending = PendingRequest {
            of: to,
            sent_at: now,
            until,
            purpose,
        };
        self.pending_requests.insert(id, pending);
    }

    /// Returns the deadlines of all pending requests.
    pub(crate) fn pending_request_deadlines(&self) -> impl Iterator<Item = Time> + '_ {
        self.pending_requests.values().map(|pending| pending.until)
    }

    /// Records that a request has timed out. Returns whether the previous exchange with that
    /// replica timed out too.
    pub(crate) fn record_request_timeout(&mut self, id: RequestId) -> bool {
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

    /// Returns the ids of the pending requests that match a predicate.
    pub(crate) fn pending_requests_matching(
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
        self.pending_requests
            .values()
            .filter(move |entry| entry.purpose == *purpose)
            .map(|entry| entry.of)
    }

    /// Whether request `id` is waiting for a reply from `from`.
    pub(crate) fn awaits_maintenance_reply(&self, id: RequestId, from: NodeId) -> bool {
        let pending = self.pending_requests.get(&id);
        pending.is_some_and(|entry| entry.of == from)
    }

    /// Removes a request, because its reply has arrived or will not come.
    pub(crate) fn take_pending_request(&mut self, id: RequestId) -> Option<PendingRequest> {
        self.pending_requests.remove(&id)
    }

    /// Drops the requests with this purpose, because their replies are no longer needed.
    pub(crate) fn forget_requests(&mut self, purpose: &RequestPurpose) {
        self.pending_requests
            .retain(|_, pending| pending.purpose != *purpose);
    }
}
