//! Process and storage engine metrics, which are read at scrape time.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use quorate_storage::disk::Counters;

use super::registry::Registry;
use super::table::{MICRO, StorageHistogram, or_unknown, scraped};
use crate::observe::log_queue::LogQueue;

pub(super) fn register_storage(registry: &mut Registry, storage: &Arc<Counters>) {
    scraped!(registry, storage, {
        storage_commits: Counter = storage.commits.load(Relaxed), "Batches committed";
        storage_commit_bytes: Counter = storage.commit_bytes.load(Relaxed),
            "Bytes of keys and values committed";
        storage_syncs: Counter = storage.syncs.load(Relaxed),
            "Disk syncs (fsync)";
        storage_block_reads: Counter = storage.block_reads.load(Relaxed),
            "Block cache misses";
    });
    registry.register(
        "storage_batches_per_write",
        "Batches per group commit",
        StorageHistogram(storage.clone(), |c| &c.batches_per_write, 1.0),
    );
    registry.register(
        "storage_sync_duration_seconds",
        "Disk sync duration, including any associated write",
        StorageHistogram(storage.clone(), |c| &c.synced_us, MICRO),
    );
    registry.register(
        "storage_write_duration_seconds",
        "Duration of disk writes without fsync",
        StorageHistogram(storage.clone(), |c| &c.unsynced_us, MICRO),
    );
    registry.register(
        "storage_read_wait_seconds",
        "Disk read wait time per request, excluding requests served from memory",
        StorageHistogram(storage.clone(), |c| &c.read_wait_us, MICRO),
    );
}

/// Returns the metrics of the process. Nodes in the same process report the same values.
pub(super) fn registry() -> Registry {
    let mut registry = Registry::default();
    scraped!(registry, {
        process_log_lines_dropped: Counter = LogQueue::get().map_or(0, LogQueue::dropped_lines),
            "Log and audit lines dropped because standard error was blocked or failed";
        process_cpu_seconds: Counter = cpu_seconds(),
            "Total user and system CPU time of the process";
        process_resident_memory_bytes: Gauge = or_unknown(resident_bytes()),
            "Process resident memory size; -1 if unknown";
        process_open_fds: Gauge = or_unknown(open_files()),
            "Open file descriptors; -1 if unknown";
    });
    registry
}

fn cpu_seconds() -> f64 {
    let spent = nix::time::ClockId::CLOCK_PROCESS_CPUTIME_ID.now();
    spent.map_or(0.0, |spent| std::time::Duration::from(spent).as_secs_f64())
}

fn open_files() -> Option<u64> {
    Some(std::fs::read_dir("/proc/self/fd").ok()?.count() as u64)
}

/// The resident memory of this process. The second number in `statm` is the number of resident
/// pages.
fn resident_bytes() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/self/statm").ok()?;
    let pages: u64 = text.split_whitespace().nth(1)?.parse().ok()?;
    Some(pages * rustix::param::page_size() as u64)
}
