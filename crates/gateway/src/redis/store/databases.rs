//! Maps the numbered databases of Redis to buckets of kind `redis`, and caches their metadata.

use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use quorate_redis::DATABASES;
use tokio::sync::Mutex;

/// How long a request waits until all nodes know a new bucket.
pub(super) const BUCKET_MAX: Duration = Duration::from_secs(3);
/// The pause before the frontend asks again whether a bucket exists.
pub(super) const BUCKET_PAUSE: Duration = Duration::from_millis(100);

/// A frontend's cached bucket state.
#[derive(Default)]
pub(super) struct DatabaseCache {
    /// For each database, whether its bucket exists and has the kind `redis`.
    pub(super) is_created: [AtomicBool; DATABASES as usize],
    /// For each database, the `ttl` of its bucket.
    pub(super) ttls: [Mutex<Option<KnownTtl>>; DATABASES as usize],
    /// Only one bucket is created at a time.
    pub(super) creating: Mutex<()>,
}

/// A time to live in milliseconds, and when the frontend asked for it.
type KnownTtl = (Option<u64>, Instant);

/// The name of the bucket for a number of `SELECT`.
pub(crate) fn bucket_of(database: u16) -> String {
    format!("redis-{database}")
}
