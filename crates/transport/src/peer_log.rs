//! Decides which failures of peers are logged: one per minute for each address and kind. A peer
//! that retries ten times a second therefore does not fill the disk.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use quorate_protocol::LogLimiter;

/// The kind of log message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LogCategory {
    /// A handshake failed.
    Handshake,
    /// A connected peer broke the framing rules.
    Violation,
}

/// The logging state that all connections of an endpoint share.
#[derive(Debug)]
pub(crate) struct PeerLog {
    limiter: Mutex<LogLimiter<(IpAddr, LogCategory), Instant>>,
    /// If set, authentication failures are passed to this callback instead of being logged.
    pub(crate) on_authentication_failure: OnceLock<fn(SocketAddr, &str)>,
}

impl Default for PeerLog {
    fn default() -> Self {
        PeerLog {
            limiter: Mutex::new(LogLimiter::new(1, Duration::from_secs(60))),
            on_authentication_failure: OnceLock::new(),
        }
    }
}

impl PeerLog {
    /// See [`LogLimiter::admit`]. The port is ignored, because a dialler uses a new one each time.
    pub(crate) fn admit(&self, from: SocketAddr, category: LogCategory) -> Option<u64> {
        let mut limiter = self.limiter.lock().expect("no panic under this lock");
        limiter.admit((from.ip(), category), Instant::now())
    }
}
