//! Dead peer detection on demand, as in RFC 3706.
//!
//! Pings cost the node CPU time, so only active connections are pinged frequently. A dead node is
//! detected within one second on an active connection, and within five on an idle one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use quorate_protocol::{Action, LockOperation, NotifyAction, NotifyRequest, Request};
use quorate_transport::{Sender, Timers};

/// The ping interval of an active connection. The failure detector measures time in these ticks, so
/// that a stall of the client process is not mistaken for a node failure.
const TICK: Duration = Timers::LAN.keep_alive;
/// An idle connection is pinged after this much silence. Long polls return more often than this, so
/// a connection with a long poll needs no pings.
const IDLE_PING_INTERVAL: Duration = Duration::from_secs(4);
/// How long a connection counts as active after a write. Fast failure detection matters most for
/// writers: a write to a dead node has an unknown outcome, whereas other requests can be retried.
const ACTIVE_AFTER_WRITE: Duration = Duration::from_secs(60);
/// A slow link may be silent for this many round trips, as in RFC 9000, section 10.1.
const ROUND_TRIPS_MAX: u32 = 3;
/// The longest wait of a watch's long poll. Only lock waiters poll for longer.
const WATCH_POLL_WAIT_MS: u32 = 1_000;

/// A node closes the connection of a client that has been silent for this long.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Tracks the pending requests and recent writes that make a connection active.
#[derive(Debug, Default)]
pub(crate) struct RequestActivity {
    pending: AtomicUsize,
    /// Whether a write was sent since the last tick.
    has_written: AtomicBool,
}

/// Keeps a connection active until it is dropped.
#[derive(Debug)]
pub(crate) struct ActivityGuard(Arc<RequestActivity>);

impl RequestActivity {
    /// Records a request, and returns a guard that keeps the connection active.
    ///
    /// Lock waiters do not need fast failure detection, because their requests are retryable. Their
    /// requests count as activity only while in flight, and their long polls return `None`.
    pub(crate) fn record(self: &Arc<Self>, request: &Request) -> Option<ActivityGuard> {
        let is_retried = match request {
            Request::Notify(NotifyRequest {
                action: NotifyAction::LongPoll(poll),
                ..
            }) if poll.wait_ms > WATCH_POLL_WAIT_MS => return None,
            // A sample takes seconds, and has its own timeout.
            Request::Top(_) => return None,
            Request::Write(write) => write.keys.iter().all(|key| {
                matches!(
                    key.action,
                    Action::Lock(LockOperation::Acquire { waits: true, .. })
                )
            }),
            _ => !request.is_write(),
        };
        if !is_retried {
            self.has_written.store(true, Ordering::Relaxed);
        }
        self.pending.fetch_add(1, Ordering::Relaxed);
        Some(ActivityGuard(Arc::clone(self)))
    }
}

impl Drop for ActivityGuard {
    fn drop(&mut self) {
        self.0.pending.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Pings the node as needed, and closes the connection if the node stops responding.
pub(crate) async fn monitor_connection(sender: Sender, activity: Arc<RequestActivity>) {
    let mut detector = FailureDetector::default();
    while tokio::time::timeout(TICK, sender.closed()).await.is_err() {
        match detector.tick(&activity, sender.received_packets(), sender.rtt()) {
            KeepaliveAction::Wait => {}
            KeepaliveAction::Ping => sender.ping(),
            KeepaliveAction::Close => sender.close("node stopped responding"),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeepaliveAction {
    Wait,
    Ping,
    Close,
}

#[derive(Debug, Default)]
struct FailureDetector {
    packets: u64,
    /// The time since the last received packet.
    silence: Duration,
    /// The time since the first unacknowledged ping.
    unacknowledged: Duration,
    /// The remainder of the [`ACTIVE_AFTER_WRITE`] period.
    active_for: Duration,
}

impl FailureDetector {
    /// Advances the detector by one [`TICK`]. `packets` is the connection's total count of received
    /// packets.
    fn tick(&mut self, activity: &RequestActivity, packets: u64, rtt: Duration) -> KeepaliveAction {
        self.silence += TICK;
        self.active_for = self.active_for.saturating_sub(TICK);
        if activity.has_written.swap(false, Ordering::Relaxed) {
            self.active_for = ACTIVE_AFTER_WRITE;
        }
        if packets > self.packets {
            self.packets = packets;
            self.silence = Duration::ZERO;
            self.unacknowledged = Duration::ZERO;
        }
        if self.unacknowledged >= Timers::LAN.max_idle.max(rtt * ROUND_TRIPS_MAX) {
            return KeepaliveAction::Close;
        }
        let is_active = !self.active_for.is_zero() || activity.pending.load(Ordering::Relaxed) > 0;
        if !is_active && self.unacknowledged.is_zero() && self.silence < IDLE_PING_INTERVAL {
            return KeepaliveAction::Wait;
        }
        self.unacknowledged += TICK;
        KeepaliveAction::Ping
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{KeyWrite, LockClient, Write};

    use super::*;

    fn activity_after(action: Action) -> Arc<RequestActivity> {
        let activity = Arc::<RequestActivity>::default();
        activity.record(&Request::Write(Write::one(KeyWrite::new("b", "k", action))));
        activity
    }

    /// Counts the pings to a responsive node in each of two consecutive minutes.
    fn pings_per_minute(activity: &RequestActivity) -> [u64; 2] {
        let mut detector = FailureDetector::default();
        let mut packets = 0;
        [(); 2].map(|()| {
            let before = packets;
            for _ in 0..300 {
                let step = detector.tick(activity, packets, Duration::ZERO);
                assert_ne!(step, KeepaliveAction::Close);
                packets += u64::from(step == KeepaliveAction::Ping);
            }
            packets - before
        })
    }

    fn detection_time(activity: &RequestActivity, rtt: Duration) -> Duration {
        let mut detector = FailureDetector::default();
        let ticks = (1..100).find(|_| detector.tick(activity, 0, rtt) == KeepaliveAction::Close);
        TICK * ticks.unwrap()
    }

    #[test]
    fn only_a_recent_write_causes_frequent_pings() {
        let client = LockClient {
            id: "id".to_owned(),
            name: "name".to_owned(),
            lease_ms: 1_000,
        };
        let wait = Action::Lock(LockOperation::Acquire {
            client,
            waits: true,
        });
        assert_eq!(pings_per_minute(&activity_after(wait)), [14, 14]);
        assert_eq!(pings_per_minute(&activity_after(Action::Delete)), [300, 14]);
    }

    #[test]
    fn a_pending_request_detects_a_dead_node_within_a_second() {
        let activity = Arc::<RequestActivity>::default();
        let second = Duration::from_secs(1);
        assert!(detection_time(&activity, Duration::ZERO) <= 5 * second);
        let _pending = activity.record(&Request::Describe);
        assert_eq!(detection_time(&activity, Duration::ZERO), second);
        assert!(detection_time(&activity, second) > 3 * second);
    }
}
