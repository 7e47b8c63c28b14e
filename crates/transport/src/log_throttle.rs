//! Rate limit for log messages about peers: one per minute for each address and kind. A peer that
//! retries ten times a second therefore does not fill the disk.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

/// How long the same message about the same address is suppressed.
const SUPPRESSED_FOR: Duration = Duration::from_secs(60);

/// Maximum number of remembered addresses. Beyond it, messages are dropped until an entry is a
/// minute old. A flood of packets with forged addresses must fill neither the memory nor the log.
const ADDRESSES_MAX: usize = 256;

/// The kind of log message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum LogCategory {
    /// A handshake failed.
    Handshake,
    /// A connected peer broke the framing rules.
    Violation,
}

/// The recently logged messages, shared by all connections of an endpoint.
#[derive(Debug, Default)]
pub(crate) struct LogThrottle {
    recent: Mutex<HashMap<(IpAddr, LogCategory), ThrottleEntry>>,
    /// If set, authentication failures are passed to this callback instead of being logged.
    pub(crate) on_authentication_failure: OnceLock<fn(SocketAddr, &str)>,
}

#[derive(Debug)]
struct ThrottleEntry {
    logged_at: Instant,
    suppressed: u64,
}

impl LogThrottle {
    /// Returns `Some(n)` if the message should be logged, where `n` is the number of similar
    /// messages suppressed since the last one. The port is ignored, because a dialler uses a new
    /// one each time.
    pub(crate) fn check_rate_limit(
        &self,
        from: IpAddr,
        category: LogCategory,
        now: Instant,
    ) -> Option<u64> {
        let mut recent = self.recent.lock().expect("no panic under this lock");
        if let Some(last) = recent.get_mut(&(from, category)) {
            if now.duration_since(last.logged_at) < SUPPRESSED_FOR {
                last.suppressed += 1;
                return None;
            }
            last.logged_at = now;
            return Some(std::mem::take(&mut last.suppressed));
        }
        if recent.len() >= ADDRESSES_MAX {
            recent.retain(|_, last| now.duration_since(last.logged_at) < SUPPRESSED_FOR);
        }
        if recent.len() >= ADDRESSES_MAX {
            return None;
        }
        recent.insert(
            (from, category),
            ThrottleEntry {
                logged_at: now,
                suppressed: 0,
            },
        );
        Some(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    fn address(n: u32) -> IpAddr {
        IpAddr::V4(Ipv4Addr::from_bits(n))
    }

    #[test]
    fn each_address_and_topic_is_logged_once_a_minute() {
        let log_throttle = LogThrottle::default();
        let start = Instant::now();
        assert_eq!(
            log_throttle.check_rate_limit(address(1), LogCategory::Handshake, start),
            Some(0)
        );
        assert_eq!(
            log_throttle.check_rate_limit(address(1), LogCategory::Handshake, start),
            None
        );
        assert_eq!(
            log_throttle.check_rate_limit(address(1), LogCategory::Violation, start),
            Some(0)
        );
        assert_eq!(
            log_throttle.check_rate_limit(address(2), LogCategory::Handshake, start),
            Some(0)
        );
        assert_eq!(
            log_throttle.check_rate_limit(
                address(1),
                LogCategory::Handshake,
                start + SUPPRESSED_FOR
            ),
            Some(1)
        );
        assert_eq!(
            log_throttle.check_rate_limit(
                address(1),
                LogCategory::Handshake,
                start + SUPPRESSED_FOR
            ),
            None
        );
    }

    #[test]
    fn memory_is_bounded_and_freed() {
        let log_throttle = LogThrottle::default();
        let start = Instant::now();
        let logged = (0..10_000).filter(|n| {
            log_throttle
                .check_rate_limit(address(*n), LogCategory::Handshake, start)
                .is_some()
        });
        assert_eq!(logged.count(), ADDRESSES_MAX);
        assert_eq!(
            log_throttle.check_rate_limit(
                address(99_999),
                LogCategory::Handshake,
                start + SUPPRESSED_FOR
            ),
            Some(0)
        );
        assert_eq!(log_throttle.recent.lock().unwrap().len(), 1);
    }
}
