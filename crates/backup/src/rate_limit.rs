//! Limits the rate at which a backup or a restore moves data.

use std::time::Duration;

use quorate_protocol::LIST_VALUE_BYTES_MAX;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// A larger burst delays the requests of clients. At the default rate, a burst has 256 KiB.
const BURSTS_PER_SECOND: u64 = 32;

/// A limit in bytes per second, for any number of tasks together.
#[derive(Debug)]
pub(crate) struct RateLimit {
    /// `None` for no limit.
    bytes_per_second: Option<u64>,
    /// When everything that was spent so far is paid for.
    paid_at: Mutex<Instant>,
}

impl RateLimit {
    pub(crate) fn new(bytes_per_second: Option<u64>) -> Self {
        RateLimit {
            bytes_per_second,
            paid_at: Mutex::new(Instant::now()),
        }
    }

    /// How many bytes one request should move.
    pub(crate) fn burst_bytes(&self) -> u32 {
        let bytes = self.bytes_per_second.unwrap_or(u64::MAX) / BURSTS_PER_SECOND;
        bytes.clamp(1, LIST_VALUE_BYTES_MAX as u64) as u32
    }

    /// Waits until the bytes that were moved before are within the limit, and then counts these.
    pub(crate) async fn spend(&self, bytes: u64) {
        let Some(rate) = self.bytes_per_second else {
            return;
        };
        let mut paid_at = self.paid_at.lock().await;
        let now = Instant::now();
        if *paid_at > now {
            tokio::time::sleep_until(*paid_at).await;
        }
        let cost = Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64);
        *paid_at = (*paid_at).max(now) + cost;
    }
}
