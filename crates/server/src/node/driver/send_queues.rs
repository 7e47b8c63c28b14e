//! Limits the total size of the send queues to all peers, using longest queue drop (Suter et al.,
//! 1998). The transport limits each individual queue.
//!
//! A check visits all connections, so it runs only once a second, and whenever an eighth of a limit
//! has been queued.

use std::time::{Duration, Instant};

use quorate_transport::Identity;

use super::Driver;
use crate::node::event::ConnectionId;

/// The limit on the total size of the queued background frames, in bytes.
const BACKGROUND_BYTES_MAX: usize = 128 << 20;

/// Urgent frames may exceed their limit for this long, because healthy peers need time for a burst.
const BURST_TIME_MAX: Duration = Duration::from_millis(500);

/// The state of the peer send queues as of the last check of their limits.
#[derive(Default)]
pub(super) struct SendQueueStats {
    /// The bytes queued since the last check.
    unchecked: usize,
    /// The connections on which new background frames are dropped.
    congested: Vec<ConnectionId>,
    /// Since when the urgent frames have continuously exceeded their limit.
    full_since: Option<Instant>,
}

impl SendQueueStats {
    pub(super) fn is_congested(&self, id: ConnectionId) -> bool {
        self.congested.contains(&id)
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

impl Driver {
    /// Counts the bytes of a queued frame towards the next check of the send queue limits.
    pub(super) fn note_queued(&mut self, bytes: usize) {
        self.metrics.work.quic_sent_bytes.inc_by(bytes as u64);
        self.send_queues.unchecked += bytes;
        if self.send_queues.unchecked > BACKGROUND_BYTES_MAX.min(self.config.queued_bytes_max) / 8 {
            self.limit_send_queues();
        }
    }

    pub(super) fn limit_send_queues(&mut self) {
        let mut urgent = Vec::new();
        let mut background = Vec::new();
        for (id, link) in self.connections.iter() {
            if let Identity::Node(_) = link.sender.peer() {
                urgent.push((*id, link.sender.unsent()));
                background.push((*id, link.sender.queued_background()));
            }
        }
        // Mark every queue above its fair share as congested, so that it stops growing. Background
        // frames cannot be dropped once they are queued.
        let sum: usize = background.iter().map(|(_, bytes)| bytes).sum();
        background.retain(|(_, bytes)| sum > BACKGROUND_BYTES_MAX && *bytes > 0);
        let share = BACKGROUND_BYTES_MAX / background.len().max(1);
        background.retain(|(_, bytes)| *bytes > share);
        let longest = queues_to_drop(urgent, self.config.queued_bytes_max);
        let since = self.send_queues.full_since.unwrap_or_else(Instant::now);
        self.send_queues = SendQueueStats {
            unchecked: 0,
            full_since: (!longest.is_empty()).then_some(since),
            congested: background.into_iter().map(|(id, _)| id).collect(),
        };
        for id in longest {
            if since.elapsed() > BURST_TIME_MAX {
                self.close_backlogged(id, &"total send queue limit exceeded");
            }
        }
    }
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
