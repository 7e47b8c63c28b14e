//! Log throttling for repeated warnings about a peer.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::time::{Duration, Instant};

/// Each warning about a peer is logged at most once in this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The warnings about a peer. Each is logged at most once in [`WARNING_INTERVAL`].
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum PeerWarning {
    ProtocolViolation,
    TooFarBehind,
    DuplicateProcess,
    InvalidLayouts,
}

/// When each warning was last logged, by warning and peer.
#[derive(Default)]
pub(super) struct PeerWarnings(HashMap<(PeerWarning, String), Instant>);

impl PeerWarnings {
    /// Whether to log this warning about the peer now. If so, it counts as logged.
    pub(super) fn should_log(&mut self, warning: PeerWarning, peer: &str) -> bool {
        let now = Instant::now();
        match self.0.entry((warning, peer.to_owned())) {
            Entry::Vacant(entry) => {
                entry.insert(now);
                true
            }
            Entry::Occupied(mut last) if now.duration_since(*last.get()) >= WARNING_INTERVAL => {
                last.insert(now);
                true
            }
            Entry::Occupied(_) => false,
        }
    }
}
