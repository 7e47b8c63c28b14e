//! Queues frames on connections, and limits the total size of the queues to all peers, using
//! longest queue drop (Suter et al., 1998). The transport limits each individual queue.
//!
//! A check visits all connections, so it runs only once a second, and whenever an eighth of a limit
//! has been queued.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_node::Time;
use quorate_protocol::Rejection;
use quorate_transport::{Priority, Reservation, SendError};

use super::clock::Clock;
use super::traffic::TrafficMeter;
use super::warnings::PeerWarnings;
use crate::node::environment::Environment;
use crate::node::event::ConnectionId;
use crate::node::peers::table::PeerTable;
use crate::node::start::transport_settings;
use crate::observe::metrics::Metrics;

/// The limit on the total size of the queued background frames, in bytes.
const BACKGROUND_BYTES_MAX: usize = 128 << 20;

/// Urgent frames may exceed their limit for this long, because healthy peers need time for a burst.
const BURST_TIME_MAX: Duration = Duration::from_millis(500);

/// If a client's send queue cannot even take a response of this size, its connection is closed.
const REJECTION_BYTES_MAX: usize = 128;

/// The send queues of all connections. Each method may remove connections from the peer table.
pub(super) struct SendQueues {
    clock: Clock,
    metrics: Arc<Metrics>,
    /// The limit on the total size of the urgent frames queued for all peers, in bytes.
    urgent_bytes_max: usize,
    /// The bytes queued since the last check.
    unchecked: usize,
    /// The connections on which new background frames are dropped.
    congested: Vec<ConnectionId>,
    /// Since when the urgent frames have continuously exceeded their limit.
    full_since: Option<Time>,
    pub(super) traffic: TrafficMeter,
    warnings: PeerWarnings,
}

impl SendQueues {
    pub(super) fn new(env: &Environment<'_>, clock: Clock) -> Self {
        let transport = transport_settings(env.checked);
        SendQueues {
            clock,
            metrics: Arc::clone(&env.metrics),
            urgent_bytes_max: 2 * (transport.max_queued + transport.connection_window),
            unchecked: 0,
            congested: Vec::new(),
            full_since: None,
            traffic: TrafficMeter::default(),
            warnings: PeerWarnings::default(),
        }
    }

    /// Queues an urgent frame. A closed connection is no error, because an event reports it.
    pub(super) fn send(
        &mut self,
        peers: &mut PeerTable,
        id: ConnectionId,
        frame: Bytes,
        reserved: Option<Reservation>,
    ) -> Result<(), Rejection> {
        let Some(link) = peers.get(id) else {
            return Ok(());
        };
        let bytes = frame.len();
        match link.sender.send_reserved(frame, reserved) {
            Ok(()) => self.note_queued(peers, bytes),
            Err(SendError::Closed) => {}
            Err(SendError::TooLarge { length, max }) => return Err(too_large(length, max)),
            Err(SendError::Backlogged { .. })
                if link.credential.is_some() && bytes > REJECTION_BYTES_MAX =>
            {
                return Err(Rejection::Overloaded);
            }
            Err(error @ (SendError::Backlogged { .. } | SendError::Empty)) => {
                self.close_backlogged(peers, id, &error);
            }
        }
        Ok(())
    }

    /// Queues a frame with low priority, unless too many bytes are queued already.
    pub(super) fn send_background(
        &mut self,
        peers: &mut PeerTable,
        id: ConnectionId,
        frame: Bytes,
        priority: Priority,
    ) -> Result<(), Rejection> {
        let Some(link) = peers.get(id) else {
            return Ok(());
        };
        let bytes = frame.len();
        let has_room = !self.congested.contains(&id);
        match has_room.then(|| link.sender.send_background(frame, priority)) {
            Some(Ok(())) => self.note_queued(peers, bytes),
            Some(Err(SendError::TooLarge { length, max })) => return Err(too_large(length, max)),
            None | Some(Err(SendError::Backlogged { .. })) => {
                let work = &self.metrics.work;
                work.background_dropped.inc();
                work.background_dropped_bytes.inc_by(bytes as u64);
                // Return an error only for `Priority::Low`. Frames of the lowest priority carry
                // replicated writes that no request waits for.
                if priority == Priority::Low {
                    return Err(Rejection::Overloaded);
                }
                self.traffic.note_overflow(id);
            }
            Some(Err(SendError::Closed | SendError::Empty)) => {}
        }
        Ok(())
    }

    /// Counts the bytes of a queued frame towards the next check of the limits.
    fn note_queued(&mut self, peers: &mut PeerTable, bytes: usize) {
        self.metrics.work.quic_sent_bytes.inc_by(bytes as u64);
        self.unchecked += bytes;
        if self.unchecked > BACKGROUND_BYTES_MAX.min(self.urgent_bytes_max) / 8 {
            self.enforce_limits(peers);
        }
    }

    pub(super) fn enforce_limits(&mut self, peers: &mut PeerTable) {
        let mut urgent = Vec::new();
        let mut background = Vec::new();
        for (id, link) in peers.iter() {
            if link.direction.node().is_some() {
                urgent.push((id, link.sender.unsent()));
                background.push((id, link.sender.queued_background()));
            }
        }
        // Mark every queue above its fair share as congested, so that it stops growing. Background
        // frames cannot be dropped once they are queued.
        let sum: usize = background.iter().map(|(_, bytes)| bytes).sum();
        background.retain(|(_, bytes)| sum > BACKGROUND_BYTES_MAX && *bytes > 0);
        let share = BACKGROUND_BYTES_MAX / background.len().max(1);
        background.retain(|(_, bytes)| *bytes > share);
        let longest = queues_to_drop(urgent, self.urgent_bytes_max);
        let now = self.clock.now();
        let since = self.full_since.unwrap_or(now);
        self.unchecked = 0;
        self.full_since = (!longest.is_empty()).then_some(since);
        self.congested = background.into_iter().map(|(id, _)| id).collect();
        if now.since(since) > BURST_TIME_MAX {
            for id in longest {
                self.close_backlogged(peers, id, &"total send queue limit exceeded");
            }
        }
    }

    /// Closes the connection of a peer that reads too slowly or not at all. The sans-I/O node then
    /// treats the peer as down, and pending requests continue without it.
    fn close_backlogged(&mut self, peers: &mut PeerTable, id: ConnectionId, error: &dyn Display) {
        let Some(link) = peers.get(id) else {
            return;
        };
        let peer = link.sender.peer().to_string();
        if self.warnings.should_log(&peer) {
            tracing::warn!(peer, %error, "closed peer connection: slow consumer");
        }
        link.sender.close("slow consumer");
        peers.remove(self.clock.now(), id, error);
    }
}

fn too_large(length: usize, max: usize) -> Rejection {
    Rejection::TooLarge {
        size: length as u64,
        limit: max as u64,
    }
}

/// Returns the longest queues, which must be dropped to bring the total within `limit`.
fn queues_to_drop<T>(mut queues: Vec<(T, usize)>, limit: usize) -> Vec<T> {
    queues.sort_unstable_by_key(|(_, bytes)| *bytes);
    let mut sum = 0;
    let rest = queues.into_iter().skip_while(|(_, bytes)| {
        sum += bytes;
        sum <= limit
    });
    rest.map(|(id, _)| id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_longest_queues_are_dropped() {
        let dropped =
            |limit| queues_to_drop(vec![('a', 50), ('b', 0), ('c', 70), ('d', 10)], limit);
        assert!(dropped(130).is_empty());
        assert_eq!(dropped(129), ['c']);
        assert_eq!(dropped(59), ['a', 'c']);
    }
}
