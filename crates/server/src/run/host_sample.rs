//! Measures the free disk space and reads the clock. The node gets the results once a second.
//!
//! The results need not be exact. The node reacts long before the disk is full. Wall clocks may
//! differ from the median of the cluster by up to half an hour (`CLOCK_OFF_MAX`).

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::event::{Event, Events, HostSample};
use crate::config::DiskReserve;

/// The time between two measurements. The disk reserve must be large enough for all writes that the
/// disk can take in this time.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// The node gets one of this many measurements, and the one that finds the disk nearly full.
const SAMPLES_PER_REPORT: u32 = 10;

/// Takes one measurement.
pub(crate) fn take(dir: &Path, reserve: DiskReserve) -> HostSample {
    let (free_bytes, reserve_bytes) = match rustix::fs::statvfs(dir) {
        Ok(found) => (
            Some(found.f_bavail.saturating_mul(found.f_frsize)),
            reserve.bytes_of(found.f_blocks.saturating_mul(found.f_frsize)),
        ),
        Err(error) => {
            tracing::debug!(dir = %dir.display(), %error, "cannot determine the free disk space");
            (None, 0)
        }
    };
    let clock = SystemTime::now().duration_since(UNIX_EPOCH);
    HostSample {
        free_bytes,
        reserve_bytes,
        clock_ms: clock.map_or(0, |since| since.as_millis() as u64),
    }
}

/// Takes measurements until the task is aborted.
pub(crate) async fn run(dir: PathBuf, reserve: DiskReserve, events: Events) {
    let mut interval = tokio::time::interval(SAMPLE_INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut was_full = false;
    for count in (0..SAMPLES_PER_REPORT).cycle() {
        interval.tick().await;
        let sample = take(&dir, reserve);
        if count == 0 || (sample.is_nearly_full() && !was_full) {
            was_full = sample.is_nearly_full();
            events.push(Event::HostSample(sample));
        }
    }
}
