//! The state of a request that this node forwards, because another node should coordinate it.

use quorate_protocol::{Header, QuorumTimeout, Rejection, Request, Response};
use quorate_ring::NodeId;

use crate::cluster::latency::RpcKind;
use crate::cluster::quorum::{PerReplica, QuorumFailure};
use crate::coordinator::Timer;
use crate::coordinator::destination::RoutingConstraints;
use crate::time::Time;

/// The state of a request that another node coordinates.
#[derive(Debug)]
pub(crate) struct ForwardState {
    pub(crate) header: Header,
    pub(crate) request: Request,
    pub(crate) routing: RoutingConstraints,
    /// The untried candidate coordinators, best first.
    candidates: PerReplica<NodeId>,
    /// The nodes that have rejected the request, and have not reconnected since.
    rejected: Vec<NodeId>,
    /// The nodes that rejected the request, possibly just to back off after a Paxos duel.
    backed_off: Vec<NodeId>,
    /// The nodes that rejected the request for clock skew. They may still act as a last resort.
    skewed: Vec<NodeId>,
    /// The latest candidate's rejection, which is returned to the client if no other candidate
    /// remains.
    pub(crate) rejection: Option<Box<Response>>,
    /// The current coordinator.
    at: Option<NodeId>,
    /// The second coordinator of a hedged read.
    hedge: Option<NodeId>,
    /// Whether hedging is finished: the request was hedged already, or must not be hedged.
    hedged: bool,
    /// When the request was sent to the current coordinator.
    pub(crate) sent_at: Time,
    /// The hedge timer, if set.
    pub(crate) timer: Option<(Time, Timer)>,
    /// The disconnected nodes. A read may be retried on one that reconnects.
    disconnected: Vec<NodeId>,
    /// The deadline for a disconnected node to reconnect. Set once no other candidate is left.
    pub(crate) reconnect_deadline: Option<Time>,
    /// Whether the request is waiting for newer layouts, because no candidate remains and one of
    /// them returned [`Rejection::LayoutMismatch`].
    pub(crate) wrong_layout: bool,
    /// The latest candidate that reported a layout mismatch.
    pub(crate) has_other_layout: Option<NodeId>,
    /// The number of retries caused by layout mismatches.
    attempts: u32,
}

/// The action to take after an event.
#[derive(Debug)]
pub(crate) enum ForwardAction {
    /// Send the request to the next candidate, if there is one.
    TryNext,
    /// Send this response.
    Respond(Response),
    /// Wait, because another node is still handling the request.
    KeepWaiting,
}

impl ForwardState {
    /// Returns the current coordinator and the hedge target as a list.
    pub(crate) fn contacted(&self) -> Vec<NodeId> {
        self.at.into_iter().chain(self.hedge).collect()
    }

    /// Creates the state of a request that any of the `candidates` can coordinate.
    pub(crate) fn new(
        header: Header,
        request: Request,
        routing: RoutingConstraints,
        candidates: PerReplica<NodeId>,
    ) -> Self {
        ForwardState {
            header,
            request,
            routing,
            candidates,
            rejected: Vec::new(),
            backed_off: Vec::new(),
            skewed: Vec::new(),
            rejection: None,
            at: None,
            hedge: None,
            hedged: false,
            sent_at: Time::default(),
            timer: None,
            disconnected: Vec::new(),
            reconnect_deadline: None,
            wrong_layout: false,
            has_other_layout: None,
            attempts: 0,
        }
    }

    /// Replaces the candidates with the nodes that can coordinate the request in the current
    /// layouts. Returns whether the request may be forwarded once more.
    pub(crate) fn try_restart(
        &mut self,
        candidates: PerReplica<NodeId>,
        attempts_max: u32,
    ) -> bool {
        self.attempts += 1;
        self.wrong_layout = false;
        self.has_other_layout = None;
        self.hedged = true;
        self.candidates = candidates;
        self.rejected.clear();
        self.backed_off.clear();
        self.skewed.clear();
        self.header.is_last_resort = false;
        !self.candidates.is_empty() && self.attempts <= attempts_max
    }

    /// Takes the next candidate. If the list is empty, calls `current` for a new one, because nodes
    /// may have restarted, or the layout may have changed.
    pub(crate) fn next_candidate(
        &mut self,
        current: impl FnOnce(&Self) -> PerReplica<NodeId>,
    ) -> Option<NodeId> {
        self.wrong_layout = false;
        if self.candidates.is_empty() {
            let mut nodes = current(self);
            nodes.retain(|node| !self.rejected.contains(node) && !self.disconnected.contains(node));
            self.candidates = nodes;
        }
        self.at = (!self.candidates.is_empty()).then(|| self.candidates.remove(0));
        if self.at.is_some() {
            self.rejection = None;
        }
        self.at
    }

    /// Restores the nodes that declined to act as Paxos proposer to the candidate list. Returns
    /// whether there are any.
    pub(crate) fn begin_last_resort(&mut self) -> bool {
        // Try nodes with clock skew last: a Paxos duel only costs time, but a skewed clock can
        // expire values early.
        self.candidates.extend(self.backed_off.drain(..));
        self.candidates.extend(self.skewed.drain(..));
        self.header.is_last_resort |= !self.candidates.is_empty();
        !self.candidates.is_empty()
    }

    /// Whether a candidate may decline the request in favour of another primary.
    pub(crate) fn may_decline(&self) -> bool {
        self.routing.needs_proposer && !self.header.is_last_resort
    }

    /// Returns the current coordinator, if any.
    pub(crate) fn current_coordinator(&self) -> Option<NodeId> {
        self.at
    }

    /// Whether `node` is the current coordinator or the hedge target.
    pub(crate) fn is_coordinated_by(&self, node: NodeId) -> bool {
        self.at == Some(node) || self.hedge == Some(node)
    }

    /// Returns the current coordinator and the hedge target.
    pub(crate) fn coordinators(&self) -> impl Iterator<Item = NodeId> {
        self.at.into_iter().chain(self.hedge)
    }

    /// Returns the kind of RPC, for latency tracking.
    pub(crate) fn rpc_kind(&self) -> RpcKind {
        if self.request.is_write() {
            RpcKind::ForwardedWrite
        } else {
            RpcKind::ForwardedRead
        }
    }

    /// Returns the possible hedge targets. There are none if the request is a write or precedes
    /// one, was already hedged, or currently has no coordinator.
    pub(crate) fn untried_candidates(&self) -> &[NodeId] {
        let is_pinned = self.request.is_write() || self.routing.needs_owner;
        if self.hedged || is_pinned || self.at.is_none() {
            &[]
        } else {
            &self.candidates
        }
    }

    /// Records the hedge target, or `None` if none was available. Either way, the request is not
    /// hedged again.
    pub(crate) fn set_hedge_target(&mut self, node: Option<NodeId>) {
        self.hedged = true;
        self.hedge = node;
        self.candidates.retain(|candidate| Some(*candidate) != node);
    }

    /// Whether `node` is the hedge target and the first coordinator has not responded yet.
    pub(crate) fn is_hedge_winner(&self, node: NodeId) -> bool {
        self.hedge == Some(node) && self.at.is_some()
    }

    /// Removes one of the request's coordinators. Returns whether another remains.
    fn remove_coordinator(&mut self, node: NodeId) -> bool {
        self.hedge.take_if(|hedge| *hedge == node);
        if self.at == Some(node) {
            self.at = self.hedge.take();
        }
        self.at.is_some()
    }

    /// Handles a coordinator's response. A rejection without side effects fails over to the next
    /// candidate. If one coordinator of a hedged read has lost its replicas, the read keeps waiting
    /// for the other.
    pub(crate) fn on_response(&mut self, node: NodeId, response: Response) -> ForwardAction {
        let has_two_coordinators = self.at.is_some() && self.hedge.is_some();
        // Do not fail over an exclusive write from an overloaded owner. The owner still accepts
        // other exclusive writes, so conflicting writes could succeed on two nodes.
        let is_final =
            self.routing.needs_owner && extract_rejection(&response) == Some(Rejection::Overloaded);
        let may_continue = !is_final
            && (response.may_succeed_elsewhere()
                || (has_two_coordinators && has_lost_replicas(&response)));
        if !may_continue {
            return ForwardAction::Respond(response);
        }
        if matches!(
            response,
            Response::Rejected(Rejection::LayoutMismatch { .. })
        ) {
            self.has_other_layout = Some(node);
        }
        self.rejected.push(node);
        if self.may_decline() {
            match extract_rejection(&response) {
                Some(Rejection::Recovering(_)) => self.backed_off.push(node),
                Some(Rejection::ClockSkew(_)) => self.skewed.push(node),
                _ => {}
            }
        }
        if self.remove_coordinator(node) {
            return ForwardAction::KeepWaiting;
        }
        self.rejection = Some(Box::new(response));
        ForwardAction::TryNext
    }

    /// Handles a lost connection to a coordinator. A read is retried on another node, or on the
    /// same one if it reconnects. The outcome of a write is unknown.
    pub(crate) fn on_disconnect(&mut self, node: NodeId) -> ForwardAction {
        self.disconnected.push(node);
        let has_other_coordinator = self.remove_coordinator(node);
        if has_other_coordinator {
            ForwardAction::KeepWaiting
        } else if self.request.is_write() {
            ForwardAction::Respond(self.quorum_failure(QuorumFailure::Unreachable))
        } else {
            ForwardAction::TryNext
        }
    }

    /// Records that the next candidate is unreachable.
    pub(crate) fn mark_unreachable(&mut self, node: NodeId) {
        self.at = None;
        self.disconnected.push(node);
    }

    /// Whether the request may wait for a lost node to reconnect. Only reads do so.
    pub(crate) fn may_wait_for_reconnect(&self) -> bool {
        !self.request.is_write() && !self.disconnected.is_empty()
    }

    /// Makes a reconnected node eligible again. Returns whether the request awaits a candidate.
    pub(crate) fn on_reconnect(&mut self, node: NodeId) -> bool {
        self.rejected.retain(|n| *n != node);
        self.disconnected.retain(|n| *n != node);
        self.at.is_none()
    }

    /// Builds the response for a request that no coordinator has answered.
    pub(crate) fn quorum_failure(&self, failure: QuorumFailure) -> Response {
        Response::QuorumTimeout(QuorumTimeout {
            needed: 1,
            responded: 0,
            timed_out: failure == QuorumFailure::TimedOut,
            may_have_written: self.request.is_write() && !self.wrong_layout,
            regions: Vec::new(),
            rejected_for: None,
        })
    }
}

/// The rejection in a coordinator's response, if any.
fn extract_rejection(response: &Response) -> Option<Rejection> {
    match response {
        Response::Rejected(rejection) => Some(rejection.clone()),
        Response::Explained(explained) => extract_rejection(&explained.response().ok()?),
        _ => None,
    }
}

/// Whether a coordinator reports that it has lost the replicas that it needed. A timeout does not
/// count, because another coordinator would have no time left either.
fn has_lost_replicas(response: &Response) -> bool {
    match response {
        Response::QuorumTimeout(timeout) => !timeout.timed_out,
        Response::Explained(explained) => explained
            .response()
            .is_ok_and(|inner| has_lost_replicas(&inner)),
        _ => false,
    }
}
