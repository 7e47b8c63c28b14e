//! Measures disk usage and free space, and reports them to the node once a second.
//!
//! The results need not be exact, because the node reacts long before the disk is full.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use super::environment::Environment;
use super::event::{Event, EventSender, HostSample};
use crate::config::DiskReserve;

/// The interval between measurements. The disk reserve must exceed what the disk can write in this
/// time.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// Only one in this many measurements is reported, plus the first that finds the disk nearly full.
const SAMPLES_PER_REPORT: u32 = 10;

/// A measurement is also reported if the last report is this old. A process that is often paused
/// takes few measurements, and its status would otherwise show a clock that is seconds behind.
const REPORT_AGE_MAX: Duration = Duration::from_millis(1_500);

/// Reports a first measurement, and spawns the task for the others. Call this before the first
/// request. Otherwise the node could write to a full disk, or return expired values.
pub(crate) fn spawn(env: &Environment<'_>, tasks: &mut JoinSet<()>) {
    let dir = env.config.data_dir.clone();
    let reserve = env.config.disk_reserve;
    let events = env.handle.events.clone();
    let used = used_bytes(&dir);
    events.push(Event::HostSample(measure(&dir, reserve, used)));
    tasks.spawn(run(dir, reserve, used, events));
}

/// Returns the disk usage of a directory tree, as `du` counts it. Skips unreadable entries, because
/// compactions may delete files concurrently.
fn used_bytes(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(found) if found.is_dir() => used_bytes(&entry.path()),
        found => found.map_or(0, |file| file.blocks() * 512),
    });
    sizes.sum()
}

/// Measures the free space. `used_bytes` is the latest result of [`used_bytes`].
fn measure(dir: &Path, reserve: DiskReserve, used_bytes: u64) -> HostSample {
    let (free_bytes, reserve_bytes) = match rustix::fs::statvfs(dir) {
        Ok(found) => (
            Some(found.f_bavail.saturating_mul(found.f_frsize)),
            reserve.bytes_for(found.f_blocks.saturating_mul(found.f_frsize)),
        ),
        Err(error) => {
            tracing::debug!(dir = %dir.display(), %error, "failed to read free disk space");
            (None, 0)
        }
    };
    HostSample {
        used_bytes,
        free_bytes,
        reserve_bytes,
    }
}

/// Takes measurements until the task is aborted.
async fn run(dir: PathBuf, reserve: DiskReserve, mut used: u64, events: EventSender) {
    let mut interval = tokio::time::interval(SAMPLE_INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut was_full = false;
    let mut reported_at = Instant::now();
    // A large node has thousands of files, so their sizes are summed on another thread, without
    // delaying the reports.
    let mut measuring = JoinSet::new();
    for count in (0..SAMPLES_PER_REPORT).cycle() {
        interval.tick().await;
        if let Some(Ok(bytes)) = measuring.try_join_next() {
            used = bytes;
        }
        if count == SAMPLES_PER_REPORT / 2 && measuring.is_empty() {
            let dir = dir.clone();
            measuring.spawn_blocking(move || used_bytes(&dir));
        }
        let sample = measure(&dir, reserve, used);
        let is_due = count == 0 || reported_at.elapsed() >= REPORT_AGE_MAX;
        if is_due || (sample.is_nearly_full() && !was_full) {
            reported_at = Instant::now();
            was_full = sample.is_nearly_full();
            events.push(Event::HostSample(sample));
        }
    }
}
