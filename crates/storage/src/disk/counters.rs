//! Database metrics, accumulated since the database was opened. Any thread may update and read
//! them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A lock-free histogram with bucket counts and a sum. Recording a sample takes two relaxed atomic
/// additions.
#[derive(Debug)]
pub struct Distribution {
    /// The upper bounds of the buckets, ascending.
    bounds: &'static [u64],
    /// One count per bucket, plus a final overflow bucket.
    counts: Vec<AtomicU64>,
    sum: AtomicU64,
}

impl Distribution {
    /// An empty histogram with these upper bounds, which must ascend.
    #[must_use]
    pub fn new(bounds: &'static [u64]) -> Self {
        assert!(bounds.is_sorted(), "bounds ascend");
        Distribution {
            bounds,
            counts: (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect(),
            sum: AtomicU64::new(0),
        }
    }

    /// Records a sample.
    pub fn record(&self, number: u64) {
        let index = self.bounds.partition_point(|bound| *bound < number);
        self.counts[index].fetch_add(1, Ordering::Relaxed);
        self.sum.fetch_add(number, Ordering::Relaxed);
    }

    /// Records a duration in whole microseconds.
    pub fn record_duration(&self, duration: Duration) {
        self.record(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX));
    }

    /// Returns each bucket's inclusive upper bound and count. The last bucket has no bound.
    pub fn buckets(&self) -> impl Iterator<Item = (Option<u64>, u64)> {
        let bounds = self.bounds.iter().copied().map(Some).chain([None]);
        bounds.zip(
            self.counts
                .iter()
                .map(|count| count.load(Ordering::Relaxed)),
        )
    }

    /// Returns the sum of all samples.
    #[must_use]
    pub fn sum(&self) -> u64 {
        self.sum.load(Ordering::Relaxed)
    }
}

/// The upper bounds for durations, in microseconds. A sync takes 100 µs on good flash, and tens of
/// milliseconds on a busy disk.
const DISK_BOUNDS_US: &[u64] = &[
    50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 500_000, 2_000_000,
];

const BATCH_BOUNDS: &[u64] = &[1, 2, 4, 8, 16, 32, 64, 128, 256, 1024];

/// The counters of a database since it was opened.
#[derive(Debug)]
pub struct Counters {
    /// Committed batches.
    pub commits: AtomicU64,
    /// The total size of the committed batches, as in
    /// [`Batch::size_bytes`](crate::Batch::size_bytes).
    pub commit_bytes: AtomicU64,
    /// The number of syncs, whether or not they were part of a write.
    pub syncs: AtomicU64,
    /// Blocks that lookups and seeks read from files after a cache miss. Each large value counts as
    /// one block, even if it was cached.
    pub block_reads: AtomicU64,
    /// The number of batches in each group write.
    pub batches_per_write: Distribution,
    /// The duration of each write without a sync, in microseconds.
    pub unsynced_us: Distribution,
    /// The duration of each write with its sync, and of each sync alone, in microseconds.
    pub synced_us: Distribution,
    /// How long requests waited for their rows to be prefetched, in microseconds. Excludes requests
    /// whose rows were already in memory.
    pub read_wait_us: Distribution,
    sync_mean_us: AtomicU64,
}

impl Default for Counters {
    fn default() -> Self {
        Counters {
            commits: AtomicU64::new(0),
            commit_bytes: AtomicU64::new(0),
            syncs: AtomicU64::new(0),
            sync_mean_us: AtomicU64::new(0),
            block_reads: AtomicU64::new(0),
            batches_per_write: Distribution::new(BATCH_BOUNDS),
            unsynced_us: Distribution::new(DISK_BOUNDS_US),
            synced_us: Distribution::new(DISK_BOUNDS_US),
            read_wait_us: Distribution::new(DISK_BOUNDS_US),
        }
    }
}

impl Counters {
    /// Records a group write of this many batches, with or without a sync.
    #[inline]
    pub fn record_write(&self, batches: usize, bytes: usize, sync: bool, took: Duration) {
        self.commits.fetch_add(batches as u64, Ordering::Relaxed);
        self.commit_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.batches_per_write.record(batches as u64);
        if sync {
            self.record_sync(took);
        } else {
            self.unsynced_us.record_duration(took);
        }
    }

    /// Records a sync.
    #[inline]
    pub fn record_sync(&self, took: Duration) {
        self.syncs.fetch_add(1, Ordering::Relaxed);
        self.synced_us.record_duration(took);
        let mean = (7 * self.sync_time() + took) / 8;
        self.sync_mean_us
            .store(mean.as_micros() as u64, Ordering::Relaxed);
    }

    /// Returns the moving average of the sync duration.
    #[must_use]
    pub fn sync_time(&self) -> Duration {
        Duration::from_micros(self.sync_mean_us.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upper_bounds_are_inclusive() {
        let sizes = Distribution::new(&[1, 10]);
        for number in [0, 1, 2, 10, 11, 5_000] {
            sizes.record(number);
        }
        let buckets: Vec<_> = sizes.buckets().collect();
        assert_eq!(buckets, [(Some(1), 2), (Some(10), 2), (None, 2)]);
        assert_eq!(sizes.sum(), 5_024);
    }
}
