//! The failure detector for connections between nodes: dead peer detection on demand, as in
//! RFC 3706. Decision 55 gives the reasons.
//!
//! An idle connection carries no packets. A connection gets keep-alives while the core monitors its
//! peer, while a request awaits its answer, and from a probe until the next packet of the peer. It
//! is closed if the peer stays silent meanwhile.
//!
//! Clients and nodes of version 0.1 use the keep-alives and the idle timeout of QUIC instead.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use quorate_protocol::{Message, ReplicaRequest, RequestId};
use quorate_ring::NodeId;
use quorate_transport::{CloseReason, Sender};

use super::Driver;
use crate::run::event::{ConnectionId, Direction};

/// A slow link may be silent for this many round trips, as in RFC 9000, section 10.1.
const ROUND_TRIPS_MAX: u32 = 3;

/// A connection whose peer must answer.
#[derive(Debug)]
struct Watch {
    /// The number of received packets at `heard_at`.
    packets: u64,
    /// When the last packet was noticed, or the watch began.
    heard_at: Instant,
    /// Whether no packet has arrived since the last probe or message.
    is_probed: bool,
    /// The requests without an answer, with their deadlines.
    awaited: HashMap<RequestId, Instant>,
}

impl Watch {
    /// Takes the number of received packets. Returns whether it has grown.
    fn hear(&mut self, packets: u64, now: Instant) -> bool {
        let has_grown = packets > self.packets;
        if has_grown {
            (self.packets, self.heard_at, self.is_probed) = (packets, now, false);
        }
        has_grown
    }
}

/// The watched connections.
pub(super) struct Liveness {
    watches: HashMap<ConnectionId, Watch>,
    /// When the next keep-alives are due.
    ping_at: Instant,
    /// The same, or an earlier timeout.
    check_at: Instant,
}

impl Liveness {
    pub(super) fn new(now: Instant) -> Self {
        Liveness {
            watches: HashMap::new(),
            ping_at: now,
            check_at: now,
        }
    }

    /// When to call [`Driver::check_liveness`].
    pub(super) fn check_at(&self) -> Instant {
        self.check_at
    }

    /// Demands a packet from the peer. `since` is the start of its timeout, unless one runs
    /// already.
    fn watch(&mut self, id: ConnectionId, sender: &Sender, since: Instant) -> Option<&mut Watch> {
        // Version 0.1 would take a ping for invalid gossip.
        (sender.level() > 1).then(|| {
            let watch = self.watches.entry(id).or_insert_with(|| Watch {
                packets: 0,
                heard_at: since,
                is_probed: false,
                awaited: HashMap::new(),
            });
            if !watch.is_probed {
                watch.hear(sender.received_packets(), since);
                watch.is_probed = true;
            }
            watch
        })
    }

    pub(super) fn on_answer(&mut self, id: ConnectionId, request: RequestId) {
        if let Some(watch) = self.watches.get_mut(&id) {
            watch.awaited.remove(&request);
        }
    }
}

impl Driver {
    /// Watches a dialled connection until this message is answered, or has arrived.
    pub(super) fn await_answer(&mut self, node: NodeId, id: ConnectionId, message: &Message) {
        if self.node.monitored().contains(&node) {
            return;
        }
        let awaited = match message {
            // The receiver does not reply, or replies to another node.
            Message::Replica(_, _, ReplicaRequest::Merge(merge))
                if merge.route.quiet || merge.route.coordinator.is_some() =>
            {
                None
            }
            Message::Request(request, header, _) | Message::Replica(request, header, _) => {
                let timeout = match header.timeout_ms {
                    0 => self.node.default_timeout(),
                    ms => Duration::from_millis(ms.into()),
                };
                Some((*request, timeout))
            }
            Message::Answer(..) | Message::Reply(..) | Message::Abandon(_) => return,
        };
        let now = Instant::now();
        if let Some(link) = self.connections.get(id)
            && let Some(watch) = self.liveness.watch(id, &link.sender, now)
        {
            watch
                .awaited
                .extend(awaited.map(|(request, timeout)| (request, now + timeout)));
        }
    }

    /// Frames have arrived on a connection. Its timeout starts now, and not at the next check.
    pub(super) fn note_frames(&mut self, id: ConnectionId) {
        if let Some(watch) = self.liveness.watches.get_mut(&id)
            && let Some(link) = self.connections.get(id)
        {
            watch.hear(link.sender.received_packets(), Instant::now());
        }
    }

    /// Probes all connections with a node. Their timeouts start at `since`.
    pub(super) fn probe(&mut self, node: NodeId, since: Instant) {
        for (id, link) in self.connections.with(node) {
            let since = since.max(link.opened_at);
            if self.liveness.watch(id, &link.sender, since).is_some() {
                link.sender.ping();
            }
        }
    }

    /// Sends the keep-alives that are due, and closes the connections whose peers are silent.
    pub(super) fn check_liveness(&mut self) {
        let now = Instant::now();
        let Some(late) = now.checked_duration_since(self.liveness.check_at) else {
            return;
        };
        let (keep_alive, max_idle) = (self.config.keep_alive, self.config.max_idle);
        let (liveness, connections) = (&mut self.liveness, &self.connections);
        let pings = liveness.ping_at <= now;
        if pings {
            liveness.ping_at = now + keep_alive;
        }
        let monitored = self.node.monitored();
        for id in monitored
            .iter()
            .filter_map(|node| connections.dialled(*node))
        {
            if let Some(link) = connections.get(id) {
                liveness.watch(id, &link.sender, now);
            }
        }
        liveness.check_at = liveness.ping_at;
        let (mut suspects, mut silent) = (Vec::new(), Vec::new());
        liveness.watches.retain(|id, watch| {
            let Some(link) = connections.get(*id) else {
                return false;
            };
            let peer = match link.direction {
                Direction::Dialled(node) => Some(node),
                Direction::Accepted(_) => None,
            };
            if !watch.hear(link.sender.received_packets(), now) && late > keep_alive / 2 {
                // This thread has stalled, so it has neither sent pings nor read their answers.
                watch.heard_at = now.min(watch.heard_at + late);
            }
            watch.awaited.retain(|_, deadline| *deadline > now);
            let is_monitored = peer.is_some_and(|node| monitored.contains(&node));
            if !watch.is_probed && watch.awaited.is_empty() && !is_monitored {
                return false;
            }
            let timeout_at = watch.heard_at + max_idle.max(link.sender.rtt() * ROUND_TRIPS_MAX);
            if timeout_at <= now {
                silent.push(*id);
                link.sender.close("this peer stopped responding");
                return false;
            }
            liveness.check_at = liveness.check_at.min(timeout_at);
            if pings {
                link.sender.ping();
                let is_overdue = (keep_alive..2 * keep_alive).contains(&(now - watch.heard_at));
                suspects.extend(peer.filter(|_| is_overdue).zip(Some(watch.heard_at)));
            }
            true
        });
        // The peer's own connection times out together with this node's. So a peer that has only
        // stalled finds it closed, and knows that it may have missed writes (rule R17).
        for (node, since) in suspects {
            self.probe(node, since);
        }
        for id in silent {
            self.remove_connection(id, &CloseReason::Silent);
        }
    }
}
