//! Log throttling for repeated warnings about a peer.

use std::time::{Duration, Instant};

use quorate_protocol::LogLimiter;

/// Each warning about a peer is logged at most once in this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The warnings about a peer. Each is logged at most once in [`WARNING_INTERVAL`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PeerWarning {
    ProtocolViolation,
    TooFarBehind,
    DuplicateProcess,
    InvalidLayouts,
}

/// When each warning was last logged, by warning and peer.
pub(super) struct PeerWarnings(LogLimiter<(PeerWarning, String), Instant>);

impl Default for PeerWarnings {
    fn default() -> Self {
        PeerWarnings(LogLimiter::new(1, WARNING_INTERVAL))
    }
}

impl PeerWarnings {
    /// Whether to log this warning about the peer now. If so, it counts as logged.
    pub(super) fn should_log(&mut self, warning: PeerWarning, peer: &str) -> bool {
        let key = (warning, peer.to_owned());
        self.0.admit(key, Instant::now()).is_some()
    }
}
