//! Log throttling for a repeated warning about peers.

use std::time::{Duration, Instant};

use quorate_protocol::LogLimiter;

/// The warning about a peer is logged at most once in this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// When one kind of warning was last logged, by peer.
pub(super) struct PeerWarnings(LogLimiter<String, Instant>);

impl Default for PeerWarnings {
    fn default() -> Self {
        PeerWarnings(LogLimiter::new(1, WARNING_INTERVAL))
    }
}

impl PeerWarnings {
    /// Whether to log the warning about this peer now. If so, it counts as logged.
    pub(super) fn should_log(&mut self, peer: &str) -> bool {
        self.0.admit(peer.to_owned(), Instant::now()).is_some()
    }
}
