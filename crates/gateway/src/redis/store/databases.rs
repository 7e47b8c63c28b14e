//! Maps the numbered databases of Redis to buckets of kind `redis`, and caches their metadata.

use std::sync::LazyLock;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use quorate_redis::DATABASES;
use tokio::sync::Mutex;

/// How long a request retries while a new bucket propagates to all nodes.
pub(super) const BUCKET_WAIT_MAX: Duration = Duration::from_secs(3);
/// The delay between retries while a new bucket propagates to all nodes.
pub(super) const BUCKET_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The [`bucket_name`] of each database, formatted once.
pub(super) static BUCKET_NAMES: LazyLock<Vec<String>> =
    LazyLock::new(|| (0..DATABASES).map(bucket_name).collect());

/// A frontend's cached bucket state.
#[derive(Default)]
pub(super) struct DatabaseCache {
    /// For each database, whether its bucket exists and has the kind `redis`.
    pub(super) is_created: [AtomicBool; DATABASES as usize],
    /// For each database, the properties of its bucket.
    pub(super) properties: [Mutex<Option<CachedProperties>>; DATABASES as usize],
    /// Held while a bucket is being created, so that only one is created at a time.
    pub(super) creating: Mutex<()>,
}

/// The bucket properties that the frontend applies itself.
#[derive(Clone, Copy)]
pub(super) struct CachedProperties {
    pub(super) ttl_ms: Option<u64>,
    pub(super) non_atomic_multi: bool,
    pub(super) fetched_at: Instant,
}

/// Returns the name of the bucket that stores a numbered Redis database.
pub(crate) fn bucket_name(database: u16) -> String {
    format!("redis-{database}")
}
