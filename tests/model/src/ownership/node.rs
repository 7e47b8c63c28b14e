//! The algorithm of one replica. The methods follow those of `Ownerships` in `crates/node`.

use super::{Bounds, CheckedProperty, Defect, Exception, NODES_MAX, World};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum LifecycleState {
    #[default]
    Running,
    /// The node has announced its stop, and accepts no more writes.
    Draining,
    Stopped,
}

/// The connection that a node has dialled. It carries this node's requests, and their replies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Link {
    #[default]
    Up,
    /// The connection loses all messages, but the node still takes the peer for up.
    Broken,
    Down,
}

/// The state of a node's request for a permission.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum RequestState {
    Recently,
    /// `PERMISSION_TIME_MAX` has passed.
    Overdue,
}

/// A peer that waits for a node's permission.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Requester {
    /// Whether the peer still waits for a reply with this request id.
    pub(super) is_current: bool,
    has_waited_one_round: bool,
}

/// The messages on a connection. They arrive in any order. A *stale* message has the id of a
/// request for which its node no longer waits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct InFlightMessages {
    pub(super) request: bool,
    pub(super) stale_request: bool,
    pub(super) grant: bool,
    pub(super) stale_grant: bool,
}

/// A node's state for one peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Peer {
    pub(super) link: Link,
    pub(super) in_flight: InFlightMessages,
    pub(super) has_permission: bool,
    pub(super) asked: Option<RequestState>,
    pub(super) requester: Option<Requester>,
    /// Whether the node has just started, and has not been connected to the peer yet.
    pub(super) may_connect_soon: bool,
    /// Whether the peer has just asked, although the node is not connected to it.
    pub(super) has_asked_unconnected: bool,
    /// Whether the node's next commit report shows the idle peer a disconnect or a restart.
    pub(super) is_report_due: bool,
    /// Only for the checker: whether the node's copy may lack a write of the peer.
    pub(super) has_missed_write: bool,
    /// Only for the checker: whether the peer has gone on without the node's permission, and the
    /// node has had no sign of it since.
    pub(super) is_bypassed: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Node {
    pub(super) life: LifecycleState,
    /// See [`Bounds::is_reader`].
    pub(super) stage: u8,
    /// Whether the node has had all permissions, without a break, since it last began a write.
    pub(super) is_held: bool,
    pub(super) has_waiting: bool,
    pub(super) has_running: bool,
    pub(super) peers: [Peer; NODES_MAX],
}

impl World {
    /// An exclusive write arrives.
    pub(super) fn on_write(&mut self, bounds: &Bounds, me: usize) {
        let node = &mut self.nodes[me];
        let is_asked = node.peers.iter().any(|peer| peer.requester.is_some());
        let must_queue = node.has_waiting || (is_asked && !bounds.has(Defect::IgnoresAskers));
        if node.is_held && !must_queue {
            self.begin(bounds, me);
        } else {
            node.has_waiting = true;
        }
    }

    pub(super) fn on_request(&mut self, me: usize, from: usize, is_current: bool) {
        let peer = &mut self.nodes[me].peers[from];
        peer.has_asked_unconnected |= peer.link == Link::Down;
        peer.requester = Some(Requester {
            is_current,
            has_waited_one_round: peer
                .requester
                .is_some_and(|requester| requester.has_waited_one_round),
        });
    }

    pub(super) fn on_reply(&mut self, bounds: &Bounds, me: usize, from: usize) {
        if self.nodes[me].peers[from].asked.is_some() {
            self.end_request(bounds, me, from);
            self.nodes[me].peers[from].has_permission = true;
        }
    }

    pub(super) fn on_connection_changed(&mut self, bounds: &Bounds, me: usize, other: usize) {
        let peer = &mut self.nodes[me].peers[other];
        (peer.has_asked_unconnected, peer.may_connect_soon) = (false, false);
        self.forget_permission(bounds, me, other, Defect::IgnoresConnections);
    }

    pub(super) fn on_layouts_changed(&mut self, bounds: &Bounds, me: usize) {
        for other in bounds.others(me) {
            self.nodes[me].peers[other].is_bypassed = false;
            if !bounds.has(Defect::IgnoresLayouts) {
                self.forget(bounds, me, other);
            }
        }
    }

    /// The node has a sign that a peer may have gone on without it. `defect` ignores this sign.
    pub(super) fn forget_permission(
        &mut self,
        bounds: &Bounds,
        me: usize,
        other: usize,
        defect: Defect,
    ) {
        if bounds.is_rival(self.nodes[me].stage, me, other) {
            self.nodes[me].peers[other].is_bypassed = false;
            if !bounds.has(defect) {
                self.forget(bounds, me, other);
            }
        }
    }

    /// Gives up the permission of a peer. A reply that is on its way does not count either.
    fn forget(&mut self, bounds: &Bounds, me: usize, other: usize) {
        self.nodes[me].is_held = false;
        self.nodes[me].peers[other].has_permission = false;
        self.end_request(bounds, me, other);
    }

    /// The node no longer waits for the reply to its request. So all copies of it become stale.
    pub(super) fn end_request(&mut self, bounds: &Bounds, me: usize, other: usize) {
        let peer = &mut self.nodes[me].peers[other];
        peer.asked = None;
        let in_flight = &mut peer.in_flight;
        in_flight.stale_request |= std::mem::take(&mut in_flight.request);
        // Without the defect, a stale grant has no effect. Dropping it saves states.
        in_flight.stale_grant |=
            std::mem::take(&mut in_flight.grant) && bounds.has(Defect::AnyReplyCounts);
        if let Some(requester) = &mut self.nodes[other].peers[me].requester {
            requester.is_current = false;
        }
    }

    /// Grants the permissions that are due, asks for the missing ones, and begins the waiting
    /// writes if it may. A node does this after each of its steps.
    pub(super) fn advance(&mut self, bounds: &Bounds, me: usize) {
        self.grant_due(bounds, me);
        if !self.nodes[me].has_waiting || !self.request_missing(bounds, me) {
            return;
        }
        let node = &mut self.nodes[me];
        if !node.is_held && !bounds.has(Defect::NoCatchUp) && !bounds.allows(Exception::WeakQuorum)
        {
            // A new owner reads from a quorum until it has compared its copy with the others.
            for peer in &mut node.peers {
                peer.has_missed_write = false;
            }
        }
        let has_all = node.peers.iter().all(|peer| peer.asked.is_none());
        node.is_held = has_all || bounds.has(Defect::HeldAfterTimeout);
        node.has_waiting = false;
        if bounds.is_reader(node.stage, me) {
            self.begin(bounds, me);
        } else {
            // The writes are routed again, and go to the replicas of the new layout.
            self.grant_due(bounds, me);
        }
    }

    fn grant_due(&mut self, bounds: &Bounds, me: usize) {
        if self.nodes[me].has_running && !bounds.has(Defect::GrantsWhileWriting) {
            return;
        }
        for other in bounds.others(me) {
            let node = &mut self.nodes[me];
            let wins_tie = other < me && !bounds.has(Defect::NoTieBreak);
            let goes_first = |requester: &mut Requester| {
                !node.has_waiting || wins_tie || requester.has_waited_one_round
            };
            let peer = &mut node.peers[other];
            let Some(requester) = peer.requester.take_if(goes_first) else {
                continue;
            };
            peer.is_bypassed = false;
            match bounds.without {
                Some(Defect::GrantKeepsPermission) => node.is_held = false,
                Some(Defect::GrantKeepsRequest) => {
                    (node.is_held, peer.has_permission) = (false, false);
                }
                _ => self.forget(bounds, me, other),
            }
            let theirs = &mut self.nodes[other].peers[me];
            if theirs.link == Link::Up {
                theirs.in_flight.grant |= requester.is_current;
                theirs.in_flight.stale_grant |=
                    !requester.is_current && bounds.has(Defect::AnyReplyCounts);
            }
        }
    }

    /// Asks for the missing permissions. Returns whether the waiting writes may begin.
    fn request_missing(&mut self, bounds: &Bounds, me: usize) -> bool {
        let node = self.nodes[me];
        let mut may_begin = !node.is_overtaking() || bounds.has(Defect::NoGroupLimit);
        let has_one = node.peers.iter().any(|peer| peer.has_permission);
        for other in bounds.others(me) {
            let is_skipped = match bounds.without {
                Some(Defect::OnePermissionIsEnough) => has_one,
                Some(Defect::SkipsStoppingPeers) => {
                    self.nodes[other].life == LifecycleState::Draining
                }
                Some(Defect::SkipsAvoidedPeers) => bounds.avoided == Some(other),
                _ => false,
            };
            let peer = &mut self.nodes[me].peers[other];
            if peer.has_permission || is_skipped || !bounds.is_rival(node.stage, me, other) {
                continue;
            }
            let must_wait = if peer.link == Link::Down {
                (peer.has_asked_unconnected && !bounds.has(Defect::NoWaitForAsker))
                    || (peer.may_connect_soon && !bounds.has(Defect::NoWaitAfterStart))
                    || bounds.has(Defect::WaitsForDownPeers)
            } else {
                if peer.asked.is_none() {
                    peer.asked = Some(RequestState::Recently);
                    peer.in_flight.request = peer.link == Link::Up;
                }
                peer.asked == Some(RequestState::Recently)
            };
            may_begin &= !must_wait;
        }
        may_begin
    }

    /// Begins a group of writes, and records whether this breaks the claim.
    fn begin(&mut self, bounds: &Bounds, me: usize) {
        let node = self.nodes[me];
        self.is_violated |= match bounds.claim {
            CheckedProperty::OneOwner => self.unknown_write_at.is_some_and(|at| at != me),
            CheckedProperty::Progress => node.is_overtaking(),
            CheckedProperty::KnownCauses | CheckedProperty::Recovery => false,
        };
        for other in bounds.others(me) {
            let ours = node.peers[other];
            let rival = &mut self.nodes[other];
            let conflicts = rival.has_running || ours.has_missed_write;
            let has_cause = ours.link == Link::Down
                || ours.asked == Some(RequestState::Overdue)
                || !bounds.is_rival(node.stage, me, other)
                || ours.is_bypassed;
            self.is_violated |= match bounds.claim {
                CheckedProperty::OneOwner => conflicts,
                CheckedProperty::KnownCauses => conflicts && !has_cause,
                CheckedProperty::Recovery | CheckedProperty::Progress => false,
            };
            let theirs = &mut rival.peers[me];
            theirs.has_missed_write = true;
            theirs.is_bypassed |=
                !ours.has_permission && bounds.claim == CheckedProperty::KnownCauses;
        }
        let node = &mut self.nodes[me];
        node.has_running = true;
        for requester in node
            .peers
            .iter_mut()
            .filter_map(|peer| peer.requester.as_mut())
        {
            requester.has_waited_one_round = true;
        }
    }
}

impl Node {
    /// Whether further writes would be the second group for which an asker waits.
    fn is_overtaking(&self) -> bool {
        let mut askers = self.peers.iter().filter_map(|peer| peer.requester);
        askers.any(|requester| requester.has_waited_one_round)
    }

    /// Whether the node would decide from its own copy, although the copy may lack a write.
    pub(super) fn is_stale_owner(&self) -> bool {
        self.is_held && self.peers.iter().any(|peer| peer.has_missed_write)
    }
}
