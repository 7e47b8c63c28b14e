//! The failure detector for connections between nodes: dead peer detection on demand, as in
//! RFC 3706. Keep-alives on all connections would make the cost of an idle node grow with its
//! cluster.
//!
//! An idle connection carries no packets. Keep-alives are sent only while the sans-I/O node
//! monitors the peer, while a request awaits its response, or between a probe and the peer's next
//! packet. The connection is closed if the peer is silent for too long during such a period.
//!
//! Clients monitor their own connections.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use quorate_protocol::{MergeRequest, Message, ReplicaRequest, Request, RequestId};
use quorate_ring::NodeId;
use quorate_transport::{CloseReason, Sender, Timers};

use super::Driver;
use crate::config::Network;
use crate::node::event::{ConnectionId, Direction};
use crate::observe::machine_log::{CommonLine, info_or_debug};

/// A slow link may be silent for this many round trips, as in RFC 9000, section 10.1.
const ROUND_TRIPS_MAX: u32 = 3;

/// A connection on which this node expects packets from the peer.
#[derive(Debug)]
struct TrackedConnection {
    /// The number of received packets at `last_seen`.
    packets: u64,
    /// When the last packet was noticed, or the tracking began.
    last_seen: Instant,
    /// Whether no packet has arrived since the last probe or message.
    is_probed: bool,
    /// Whether the current silence has already triggered probes of the peer's other connections.
    is_overdue: bool,
    /// The requests without a response, with their deadlines.
    awaited: HashMap<RequestId, Instant>,
}

impl TrackedConnection {
    /// Records the total number of received packets, and returns whether it has grown.
    fn try_advance_packet_count(&mut self, packets: u64, now: Instant) -> bool {
        let has_grown = packets > self.packets;
        if has_grown {
            self.packets = packets;
            self.last_seen = now;
            self.is_probed = false;
            self.is_overdue = false;
        }
        has_grown
    }
}

/// The failure detector's state: the connections on which packets are expected, and its timers.
pub(super) struct LivenessMonitor {
    trackers: HashMap<ConnectionId, TrackedConnection>,
    /// When the next keep-alives are due.
    ping_at: Instant,
    /// When the next check is due: `ping_at`, or the earliest timeout if that is sooner.
    check_at: Instant,
}

impl LivenessMonitor {
    pub(super) fn new(now: Instant) -> Self {
        LivenessMonitor {
            trackers: HashMap::new(),
            ping_at: now,
            check_at: now,
        }
    }

    /// When to call [`Driver::check_liveness`].
    pub(super) fn check_at(&self) -> Instant {
        self.check_at
    }

    /// Starts expecting a packet from the peer. The timeout starts at `since`, unless one is
    /// already running.
    fn track(
        &mut self,
        id: ConnectionId,
        sender: &Sender,
        since: Instant,
    ) -> &mut TrackedConnection {
        let tracker = self
            .trackers
            .entry(id)
            .or_insert_with(|| TrackedConnection {
                packets: 0,
                last_seen: since,
                is_probed: false,
                is_overdue: false,
                awaited: HashMap::new(),
            });
        if !tracker.is_probed {
            tracker.try_advance_packet_count(sender.received_packets(), since);
            tracker.is_probed = true;
        }
        tracker
    }

    pub(super) fn on_response(&mut self, id: ConnectionId, request: RequestId) {
        if let Some(tracker) = self.trackers.get_mut(&id) {
            tracker.awaited.remove(&request);
        }
    }
}

impl Driver {
    /// Selects the LAN or WAN timers for the live layouts. They apply to open connections from the
    /// next check, because this detector enforces the timeout instead of QUIC.
    pub(super) fn update_timers(&mut self) {
        let auto = Network::auto(&self.config.own, self.node.layouts().all());
        let (timers, network) = match self.config.network.unwrap_or(auto) {
            Network::Lan => (Timers::LAN, "lan"),
            Network::Wan => (Timers::WAN, "wan"),
        };
        if timers != self.timers {
            self.timers = timers;
            self.config.endpoint.set_timers(timers);
            info_or_debug!(
                self.claim_log_line(CommonLine::Timeouts(network)),
                node = self.config.name,
                "using {network} timeouts"
            );
        }
    }

    /// Returns how long this node can be silent before every peer that is waiting for it has timed
    /// out.
    pub(super) fn max_tolerated_silence(&self) -> Duration {
        self.timers.max_idle + self.timers.keep_alive
    }

    /// Tracks the connection to a node until it responds to `message`, or until it receives the
    /// message if no response is expected.
    pub(super) fn track_pending_response(&mut self, node: NodeId, message: &Message) {
        let (Message::Request(request, header, _) | Message::Replica(request, header, _)) = message
        else {
            return;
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
        let timeout = match header.timeout_ms {
            0 => self.node.default_timeout(),
            ms => Duration::from_millis(ms.into()),
        };
        for node in behind_relay.iter().chain([&node]) {
            if !self.node.monitored().contains(node)
                && let Some(id) = self.connections.dialled(*node)
                && let Some(link) = self.connections.get(id)
            {
                let tracker = self.liveness.track(id, &link.sender, Instant::now());
                if is_awaited {
                    tracker.awaited.insert(*request, Instant::now() + timeout);
                }
            }
        }
    }

    /// Restarts a connection's timeout when frames arrive, without waiting for the next check.
    pub(super) fn reset_liveness_timeout(&mut self, id: ConnectionId) {
        if let Some(tracker) = self.liveness.trackers.get_mut(&id)
            && let Some(link) = self.connections.get(id)
        {
            tracker.try_advance_packet_count(link.sender.received_packets(), Instant::now());
        }
    }

    /// Probes all connections with a node. Their timeouts start at `since`.
    pub(super) fn probe_connections(&mut self, node: NodeId, since: Instant) {
        for (id, link) in self.connections.iter_for_node(node) {
            let since = since.max(link.opened_at);
            self.liveness.track(id, &link.sender, since);
            link.sender.ping();
        }
    }

    /// Sends the keep-alives that are due, and closes the connections whose peers are silent.
    pub(super) fn check_liveness(&mut self) {
        let now = Instant::now();
        let Some(late) = now.checked_duration_since(self.liveness.check_at) else {
            return;
        };
        let keep_alive = self.timers.keep_alive;
        let max_idle = self.timers.max_idle;
        let liveness = &mut self.liveness;
        let connections = &self.connections;
        let is_ping_due = liveness.ping_at <= now;
        if is_ping_due {
            liveness.ping_at = now + keep_alive;
        }
        let monitored = self.node.monitored();
        for id in monitored
            .iter()
            .filter_map(|node| connections.dialled(*node))
        {
            if let Some(link) = connections.get(id) {
                liveness.track(id, &link.sender, now);
            }
        }
        liveness.check_at = liveness.ping_at;
        let mut overdue = Vec::new();
        let mut silent = Vec::new();
        liveness.trackers.retain(|id, tracker| {
            let Some(link) = connections.get(*id) else {
                return false;
            };
            let peer = match link.direction {
                Direction::Dialled(node) => Some(node),
                Direction::Accepted(_) => None,
            };
            if !tracker.try_advance_packet_count(link.sender.received_packets(), now)
                && late > keep_alive / 2
            {
                // Extend the timeout by the time this thread was stalled, during which it neither
                // sent pings nor read responses.
                tracker.last_seen = now.min(tracker.last_seen + late);
            }
            tracker.awaited.retain(|_, deadline| *deadline > now);
            let is_monitored = peer.is_some_and(|node| monitored.contains(&node));
            if !tracker.is_probed && tracker.awaited.is_empty() && !is_monitored {
                return false;
            }
            let timeout_at = tracker.last_seen + max_idle.max(link.sender.rtt() * ROUND_TRIPS_MAX);
            if timeout_at <= now {
                silent.push(*id);
                link.sender.close("peer stopped responding");
                return false;
            }
            liveness.check_at = liveness.check_at.min(timeout_at);
            if is_ping_due {
                link.sender.ping();
                if !tracker.is_overdue && now - tracker.last_seen >= keep_alive {
                    tracker.is_overdue = true;
                    overdue.extend(peer.zip(Some(tracker.last_seen)));
                }
            }
            true
        });
        // Make the peer's inbound connection time out together with the outbound one. A peer that
        // merely stalled then finds its connection closed, and knows that it may have missed writes
        // (rule R17).
        for (node, since) in overdue {
            self.probe_connections(node, since);
        }
        for id in silent {
            self.remove_connection(id, &CloseReason::Silent);
        }
    }
}
