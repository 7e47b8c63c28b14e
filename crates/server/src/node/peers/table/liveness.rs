//! The failure detector for connections between nodes: dead peer detection on demand, as in
//! RFC 3706. Keep-alives on all connections would make the cost of an idle node grow with its
//! cluster.
//!
//! An idle connection carries no packets. Keep-alives are sent only while the sans-I/O node
//! monitors the peer, while a request awaits its response, or between a probe and the peer's next
//! packet. The connection is closed if the peer is silent for too long during such a period.
//!
//! Clients monitor their own connections.

use std::time::Duration;

use quorate_node::Time;
use quorate_protocol::{MergeRequest, Message, ReplicaRequest, Request, RequestId};
use quorate_ring::NodeId;
use quorate_transport::{Sender, Timers};
use rustc_hash::FxHashMap;

use crate::node::event::ConnectionId;

/// A slow link may be silent for this many round trips, as in RFC 9000, section 10.1.
const ROUND_TRIPS_MAX: u32 = 3;

/// What the transport has measured on a connection.
pub(crate) trait PathStats: Clone {
    fn received_packets(&self) -> u64;
    fn rtt(&self) -> Duration;
}

impl PathStats for Sender {
    fn received_packets(&self) -> u64 {
        Sender::received_packets(self)
    }

    fn rtt(&self) -> Duration {
        Sender::rtt(self)
    }
}

/// What the sender of a request waits for.
pub(super) struct Expectation<'a> {
    /// The request's id, if a response is awaited.
    pub(super) response: Option<RequestId>,
    pub(super) timeout: Duration,
    /// The nodes to which the receiver forwards the request.
    pub(super) behind_relay: &'a [NodeId],
}

impl<'a> Expectation<'a> {
    /// Returns `None` if the message is no request.
    pub(super) fn of(message: &'a Message, default_timeout: Duration) -> Option<Self> {
        let (Message::Request(request, header, _) | Message::Replica(request, header, _)) = message
        else {
            return None;
        };
        let (is_awaited, behind_relay) = match message {
            Message::Replica(_, _, ReplicaRequest::Merge(MergeRequest { route, .. }))
                if route.quiet || route.coordinator.is_some() =>
            {
                (false, &[][..])
            }
            Message::Replica(_, _, ReplicaRequest::Merge(merge)) => {
                (true, &merge.route.forward_to[..])
            }
            // Do not await responses to long polls, which are always open and have their own
            // timeout.
            Message::Request(_, _, Request::Notify(notify)) => (notify.publishes(), &[][..]),
            _ => (true, &[][..]),
        };
        Some(Expectation {
            response: is_awaited.then_some(*request),
            timeout: match header.timeout_ms {
                0 => default_timeout,
                ms => Duration::from_millis(ms.into()),
            },
            behind_relay,
        })
    }
}

/// The connections on which this node expects packets.
pub(super) type Trackers = FxHashMap<ConnectionId, Tracker>;

/// Starts expecting a packet from the peer. The timeout starts at `since`, unless one is already
/// running.
pub(super) fn track<'a>(
    trackers: &'a mut Trackers,
    since: Time,
    id: ConnectionId,
    path: &impl PathStats,
) -> &'a mut Tracker {
    let tracker = trackers.entry(id).or_insert_with(|| Tracker {
        last_seen: since,
        ..Tracker::default()
    });
    if !tracker.is_probed {
        tracker.try_advance_packet_count(since, path);
        tracker.is_probed = true;
    }
    tracker
}

/// The silence of one connection.
#[derive(Default)]
pub(super) struct Tracker {
    /// The number of received packets at `last_seen`.
    packets: u64,
    /// When the last packet was noticed, or the tracking began.
    last_seen: Time,
    /// Whether no packet has arrived since the last probe or message.
    is_probed: bool,
    /// Whether the current silence has already triggered probes of the peer's other connections.
    is_overdue: bool,
    /// The requests without a response, with their deadlines.
    awaited: FxHashMap<RequestId, Time>,
}

impl Tracker {
    pub(super) fn await_response(&mut self, request: RequestId, deadline: Time) {
        self.awaited.insert(request, deadline);
    }

    pub(super) fn on_response(&mut self, request: RequestId) {
        self.awaited.remove(&request);
    }

    /// Whether neither a packet nor a response is expected.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_probed && self.awaited.is_empty()
    }

    /// Records the total number of received packets, and returns whether it has grown.
    pub(super) fn try_advance_packet_count(&mut self, now: Time, path: &impl PathStats) -> bool {
        let packets = path.received_packets();
        let has_grown = packets > self.packets;
        if has_grown {
            self.packets = packets;
            self.last_seen = now;
            self.is_probed = false;
            self.is_overdue = false;
        }
        has_grown
    }

    /// Handles a check that is `late`, and returns when the connection times out.
    pub(super) fn update(
        &mut self,
        now: Time,
        late: Duration,
        path: &impl PathStats,
        timers: Timers,
    ) -> Time {
        if !self.try_advance_packet_count(now, path) && late > timers.keep_alive / 2 {
            // Extend the timeout by the time this thread was stalled, during which it neither sent
            // pings nor read responses.
            self.last_seen = now.min(self.last_seen.after(late));
        }
        self.awaited.retain(|_, deadline| *deadline > now);
        let timeout = timers.max_idle.max(path.rtt() * ROUND_TRIPS_MAX);
        self.last_seen.after(timeout)
    }

    /// Once per silence that outlasts a keep-alive interval, returns when it began.
    pub(super) fn try_mark_overdue(&mut self, now: Time, timers: Timers) -> Option<Time> {
        if self.is_overdue || now.since(self.last_seen) < timers.keep_alive {
            return None;
        }
        self.is_overdue = true;
        Some(self.last_seen)
    }
}
