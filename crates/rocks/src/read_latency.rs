//! Measures disk read latency, and detects a slow or stalled disk.
//!
//! RocksDB cannot tell whether a block is in the OS page cache. Reading such a block takes a few
//! microseconds, which is less than a handoff to another thread. The node therefore prefetches rows
//! only while the average disk wait is high.
//!
//! A read has waited for the disk if its thread made a voluntary context switch. Any other read
//! counts as zero, however long its thread was preempted. The rare wait for a lock counts, too.
//!
//! Counting these switches takes a system call before the read. So a thread *watches* its reads
//! only after a long one, which itself counts as zero unless it has hung.
//!
//! *Invariant:* the mean includes all reads that miss RocksDB's cache, on any thread. Prefetch
//! only moves them to other threads, and takes CPU time. Neither changes the mean.

use std::cell::Cell;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{fs, io};

use quorate_storage::disk::Counters;
use rocksdb::perf::{PerfContext, PerfMetric};

/// The disk counts as slow once the mean read latency exceeds this, and until it drops below
/// `FAST_BELOW`. A block from the page cache takes about 10 µs, and one from a local SSD about 100
/// µs.
const SLOW_ABOVE: Duration = Duration::from_micros(64);
const FAST_BELOW: Duration = Duration::from_micros(32);

/// The smoothing factor of the mean latency: each read has a weight of `1 / MEAN_READS`.
const MEAN_READS: u64 = 256;

/// Samples are capped at this value, because the thread may also have waited for a CPU.
const SAMPLE_MAX: Duration = Duration::from_millis(4);

/// A single read that takes this long immediately marks the disk as slow.
const SLOW_AT_ONCE: Duration = Duration::from_millis(100);

/// A read that takes this long is considered hung. The limit is low, because a lookup may need
/// three reads within its request timeout.
pub(crate) const HANG: Duration = Duration::from_secs(1);

/// After a hung read, the disk counts as stalled until this many consecutive probes are fast.
/// Otherwise an idle node would appear to recover while its disk is still stalled.
const PROBES: u64 = 3;

/// A thread stops watching after this many consecutive file reads without a wait. Rarer waits
/// cannot make the disk slow, because this exceeds `SAMPLE_MAX / SLOW_ABOVE`.
const WATCHED_READS: u32 = 64;

thread_local! {
    static PERF: PerfContext = PerfContext::default();
    /// How many more file reads this thread watches.
    static WATCHED_READS_LEFT: Cell<u32> = const { Cell::new(0) };
}

/// How many blocks this thread has read from files.
fn blocks_read() -> u64 {
    PERF.with(|perf| perf.metric(PerfMetric::BlockReadCount))
}

/// How often this thread has blocked. `None` if the OS does not report it.
fn voluntary_switches() -> Option<std::ffi::c_long> {
    #[cfg(target_os = "linux")]
    {
        use nix::sys::resource::{UsageWho, getrusage};
        let usage = getrusage(UsageWho::RUSAGE_THREAD).ok()?;
        Some(usage.voluntary_context_switches())
    }
    #[cfg(not(target_os = "linux"))]
    None
}

/// The clock and counter values at the start of a lookup or seek.
pub(crate) struct ReadTimer {
    at: Instant,
    blocks_before: u64,
    is_watched: bool,
    /// `None` if the read is not watched, or if the OS does not report it.
    switches_before: Option<std::ffi::c_long>,
}

impl ReadTimer {
    pub(crate) fn now() -> Self {
        let is_watched = WATCHED_READS_LEFT.get() > 0;
        ReadTimer {
            at: Instant::now(),
            blocks_before: blocks_read(),
            is_watched,
            switches_before: is_watched.then(voluntary_switches).flatten(),
        }
    }

    /// Ends a file read. Returns its duration, or zero unless this thread is known to have blocked.
    fn finish(&self) -> Duration {
        let took = self.at.elapsed();
        // A short read is not worth the system call that checks for context switches.
        let has_only_run = took < FAST_BELOW
            || (self.switches_before.is_some() && self.switches_before == voluntary_switches());
        if has_only_run {
            WATCHED_READS_LEFT.set(WATCHED_READS_LEFT.get().saturating_sub(1));
            return Duration::ZERO;
        }
        WATCHED_READS_LEFT.set(WATCHED_READS);
        if self.is_watched || took >= HANG {
            took
        } else {
            Duration::ZERO
        }
    }
}

/// Tracks recent read latencies. Shared by all reading threads.
#[derive(Debug)]
pub(crate) struct ReadLatencyTracker {
    origin: Instant,
    counters: Arc<Counters>,
    mean_ns: AtomicU64,
    is_slow: AtomicBool,
    /// The number of fast probes still required before the disk counts as recovered.
    probes_owed: AtomicU64,
    /// When the last read ended, in milliseconds since `origin`.
    last_read_ms: AtomicU64,
}

impl ReadLatencyTracker {
    pub(crate) fn new(counters: Arc<Counters>) -> Self {
        ReadLatencyTracker {
            counters,
            origin: Instant::now(),
            mean_ns: AtomicU64::new(0),
            is_slow: AtomicBool::new(false),
            probes_owed: AtomicU64::new(0),
            last_read_ms: AtomicU64::new(0),
        }
    }

    /// Records a completed lookup or seek. RocksDB does not report whether it read a blob file, so
    /// the caller does.
    pub(crate) fn record_read(&self, start: &ReadTimer, has_blob: bool) {
        let reads = blocks_read().saturating_sub(start.blocks_before) + u64::from(has_blob);
        if reads > 0 {
            self.counters
                .block_reads
                .fetch_add(reads, Ordering::Relaxed);
            self.record_sample(start.finish() / u32::try_from(reads).unwrap_or(u32::MAX));
        }
    }

    fn record_sample(&self, took: Duration) {
        let sample_ns = took.min(SAMPLE_MAX).as_nanos() as u64;
        // This update is not atomic. A race loses one sample, which does not matter for a mean.
        let mean_ns = if took >= SLOW_AT_ONCE {
            sample_ns
        } else {
            (self.mean_ns.load(Ordering::Relaxed) * (MEAN_READS - 1) + sample_ns) / MEAN_READS
        };
        self.mean_ns.store(mean_ns, Ordering::Relaxed);
        let limit = if self.is_slow() {
            FAST_BELOW
        } else {
            SLOW_ABOVE
        };
        self.is_slow
            .store(Duration::from_nanos(mean_ns) > limit, Ordering::Relaxed);
        let now = self.origin.elapsed();
        self.last_read_ms
            .store(now.as_millis() as u64, Ordering::Relaxed);
        if took >= HANG {
            self.probes_owed.store(PROBES, Ordering::Relaxed);
        }
    }

    /// Times an uncached read of a table file in `dir`. An I/O error does not count as a hang, and
    /// is left for the affected requests to report.
    pub(crate) fn probe(&self, dir: &Path) {
        let began = Instant::now();
        let _ = read_uncached(dir);
        self.count_probe(began.elapsed());
    }

    fn count_probe(&self, took: Duration) {
        let owed = if took < HANG {
            self.probes_owed.load(Ordering::Relaxed).saturating_sub(1)
        } else {
            PROBES
        };
        self.probes_owed.store(owed, Ordering::Relaxed);
    }

    pub(crate) fn is_slow(&self) -> bool {
        self.is_slow.load(Ordering::Relaxed)
    }

    /// Returns the time since the last file read completed.
    pub(crate) fn since_last_read(&self) -> Duration {
        let last = Duration::from_millis(self.last_read_ms.load(Ordering::Relaxed));
        self.origin.elapsed().saturating_sub(last)
    }

    /// Whether a read has hung, and the disk has not passed its probes since.
    pub(crate) fn has_hung(&self) -> bool {
        self.probes_owed.load(Ordering::Relaxed) > 0
    }
}

/// Reads the first byte of any table file. On Linux, it bypasses the page cache.
fn read_uncached(dir: &Path) -> io::Result<usize> {
    let table = fs::read_dir(dir)?
        .flatten()
        .map(|entry| entry.path())
        .find(|path| path.extension().is_some_and(|extension| extension == "sst"))
        .ok_or(io::ErrorKind::NotFound)?;
    let file = fs::File::open(table)?;
    #[cfg(target_os = "linux")]
    {
        // Evict 2 MiB, because the kernel evicts only whole folios, which can be that large.
        let bytes = std::num::NonZeroU64::new(2 << 20);
        let _ = rustix::fs::fadvise(&file, 0, bytes, rustix::fs::Advice::DontNeed);
    }
    file.read_at(&mut [0], 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records these latencies in a cycle. Returns how often the disk switched between slow and
    /// fast.
    fn count_state_changes(times: &ReadLatencyTracker, reads_us: &[u64]) -> usize {
        let mut count = 0;
        for &us in reads_us.iter().cycle().take(10_000) {
            let was_slow = times.is_slow();
            times.record_sample(Duration::from_micros(us));
            count += usize::from(times.is_slow() != was_slow);
        }
        count
    }

    /// Returns page cache latencies, of which one in `every` takes `slow_us` instead.
    fn latencies_with_outlier(every: usize, slow_us: u64) -> Vec<u64> {
        let mut reads = vec![10; every];
        reads[0] = slow_us;
        reads
    }

    #[test]
    fn the_state_follows_the_disk_without_oscillating() {
        let times = ReadLatencyTracker::new(Arc::default());
        assert_eq!(count_state_changes(&times, &[10]), 0);
        assert_eq!(
            (count_state_changes(&times, &[1_000]), times.is_slow()),
            (1, true)
        );
        assert_eq!(
            (count_state_changes(&times, &[10]), times.is_slow()),
            (1, false)
        );
        for every in 1..100 {
            assert!(
                count_state_changes(&times, &latencies_with_outlier(every, 1_000)) <= 1,
                "one in {every}"
            );
        }
    }

    #[test]
    fn a_rare_long_read_does_not_make_the_disk_slow() {
        assert_eq!(
            count_state_changes(
                &ReadLatencyTracker::new(Arc::default()),
                &latencies_with_outlier(200, 30_000)
            ),
            0
        );
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn only_a_thread_that_blocks_has_waited_for_the_disk() {
        let time = Duration::from_millis(2);
        let spin = || {
            WATCHED_READS_LEFT.set(WATCHED_READS);
            let start = ReadTimer::now();
            while start.at.elapsed() < time {}
            start.finish()
        };
        // Try several times, because a page fault may block even a spinning thread.
        assert!((0..10).any(|_| spin().is_zero()));

        let start = ReadTimer::now();
        let (_sender, never) = std::sync::mpsc::channel::<()>();
        assert!(never.recv_timeout(50 * time).is_err());
        assert!(start.finish() >= time);
    }

    #[test]
    fn a_long_read_starts_the_watch_and_counts_only_if_it_has_hung() {
        for (took, counts) in [(SAMPLE_MAX, false), (HANG, true)] {
            WATCHED_READS_LEFT.set(0);
            let mut start = ReadTimer::now();
            assert_eq!(start.switches_before, None);
            start.at -= took;
            assert_eq!(start.finish() >= took, counts);
            assert!(ReadTimer::now().is_watched);
        }
    }

    #[test]
    fn one_read_that_hangs_counts_until_three_probes_in_a_row_are_fast() {
        let times = ReadLatencyTracker::new(Arc::default());
        assert!(!times.has_hung());
        times.record_sample(HANG);
        assert!(times.is_slow() && times.has_hung());
        for seconds in [0, 0, 1, 0, 0, 0] {
            assert!(times.has_hung());
            times.count_probe(Duration::from_secs(seconds));
        }
        assert!(!times.has_hung());
    }
}
