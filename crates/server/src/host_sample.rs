//! Measures the free disk space and reads the clock. The node gets the results once a second.
//!
//! The results need not be exact. The node reacts long before the disk is full. Wall clocks may
//! differ from the median of the cluster by up to half an hour (`CLOCK_OFF_MAX`).

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_storage::rocks::RocksOptions;

use crate::config::DiskReserve;
use crate::event::{Event, Events};

/// The time between two measurements. The disk reserve must be large enough for all writes that the
/// disk can take in this time.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// The node gets one of this many measurements, and the one that finds the disk nearly full.
const SAMPLES_PER_REPORT: u32 = 10;

/// The write buffers of the database may have this part of the disk. A flush or a compaction writes
/// up to ten times their size before it deletes anything. That must fit into the reserve, which
/// is a quarter of a small disk.
const WRITE_BUFFER_DIVISOR: u64 = 64;
/// With smaller write buffers, the database would have too many files.
const WRITE_BUFFER_BYTES_MIN: usize = 4 << 20;

/// The result of a measurement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct HostSample {
    /// The free bytes on the file system that this process may use. `None` if unknown.
    pub(crate) free_bytes: Option<u64>,
    /// The number of bytes that must stay free.
    pub(crate) reserve_bytes: u64,
    /// Milliseconds since the Unix epoch. 0 if the clock is before it.
    pub(crate) clock_ms: u64,
}

impl HostSample {
    /// Whether less than the reserve is free.
    pub(crate) fn is_nearly_full(&self) -> bool {
        self.free_bytes
            .is_some_and(|free| free < self.reserve_bytes)
    }
}

/// The size of the write buffers for a database in this directory, which need not exist yet.
pub(crate) fn write_buffer_bytes(dir: &Path) -> usize {
    let usual = RocksOptions::default().write_buffer_bytes;
    let dir = std::path::absolute(dir).unwrap_or_default();
    let disk = dir
        .ancestors()
        .find_map(|dir| rustix::fs::statvfs(dir).ok());
    let total = disk.map_or(u64::MAX, |disk| disk.f_blocks.saturating_mul(disk.f_frsize));
    let share = usize::try_from(total / WRITE_BUFFER_DIVISOR).unwrap_or(usual);
    share.clamp(WRITE_BUFFER_BYTES_MIN, usual)
}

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
