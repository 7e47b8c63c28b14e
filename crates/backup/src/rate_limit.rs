//! Limits the rate at which a backup or a restore moves data.

use std::time::Duration;

use quorate_protocol::LIST_VALUE_BYTES_MAX;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// The number of bursts into which each second's byte budget is divided. Small bursts (256 KiB at
/// the default rate) do not delay client requests.
const BURSTS_PER_SECOND: u64 = 32;

/// A limit in bytes per second, shared by any number of tasks.
#[derive(Debug)]
pub(crate) struct RateLimit {
    /// The maximum transfer rate, or `None` for no limit.
    bytes_per_second: Option<u64>,
    /// The earliest time at which the next transfer may start without exceeding the limit.
    paid_at: Mutex<Instant>,
}

impl RateLimit {
    pub(crate) fn new(bytes_per_second: Option<u64>) -> Self {
        RateLimit {
            bytes_per_second,
            paid_at: Mutex::new(Instant::now()),
        }
    }

    /// Returns the number of bytes that one request should transfer.
    pub(crate) fn burst_bytes(&self) -> u32 {
        let bytes = self.bytes_per_second.unwrap_or(u64::MAX) / BURSTS_PER_SECOND;
        bytes.clamp(1, LIST_VALUE_BYTES_MAX as u64) as u32
    }

    /// Waits until earlier transfers are within the limit, and then charges `bytes` against it.
    pub(crate) async fn acquire(&self, bytes: u64) {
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
