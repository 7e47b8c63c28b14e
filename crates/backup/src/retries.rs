//! Retries for the requests of long operations, such as backups and restores.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use quorate_client::{Client, Error, RejectionKind, internal};
use quorate_protocol::{Backoff, BucketAction, BucketKind, Rejection};

/// The maximum number of attempts per request. The backoff adds up to about 30 seconds, which
/// outlasts a node restart.
pub(crate) const ATTEMPTS_MAX: u32 = 20;
/// The maximum number of retries after "bucket not found", which a node reports until it learns of
/// a new bucket.
const NOT_FOUND_RETRIES_MAX: u32 = 4;
const BACKOFF: Backoff = Backoff::from_millis(100, 2_000);

/// The request timeout for large values, whose records may have over 100 MiB.
pub(crate) const LARGE_VALUE_TIMEOUT: Duration = Duration::from_secs(120);

/// Retries are logged once a request has taken this long.
const LOG_AFTER: Duration = Duration::from_secs(1);

/// The minimum interval between retry log messages per process, because many requests run
/// concurrently.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// The retry state of one request in a long operation that must survive node failures.
#[derive(Debug)]
pub struct RetryState {
    attempts_left: u32,
    retries: u32,
    timeouts: u32,
    began: Instant,
}

impl Default for RetryState {
    fn default() -> Self {
        RetryState::new(ATTEMPTS_MAX)
    }
}

impl RetryState {
    /// Creates a state that allows up to `attempts` attempts.
    pub(crate) fn new(attempts: u32) -> RetryState {
        RetryState {
            attempts_left: attempts.max(1),
            retries: 0,
            timeouts: 0,
            began: Instant::now(),
        }
    }

    /// Returns the timeout for the next read, or `None` for the client's default. After a timeout,
    /// one retry gets a longer timeout in case the value is large. Further retries do not, because
    /// the node may be hung.
    pub(crate) fn read_timeout(&self) -> Option<Duration> {
        (self.timeouts == 1).then_some(LARGE_VALUE_TIMEOUT)
    }

    /// Returns whether to retry after `error`, and if so, first sleeps for the backoff. For writes
    /// that replace a value, use [`RetryState::wait_to_write`].
    ///
    /// A failed condition is retried too, because each attempt reads the key again. A closed bucket
    /// is not, because its restore may take hours.
    pub async fn wait(&mut self, error: &Error) -> bool {
        if error.rejection() == Some(RejectionKind::BucketClosed) {
            return false;
        }
        let is_outdated = error.rejection() == Some(RejectionKind::ConditionFailed);
        if matches!(error, Error::TimedOut { .. } | Error::QuorumTimeout { .. }) {
            self.timeouts += 1;
        }
        self.attempts_left -= 1;
        if self.attempts_left == 0 || !(is_outdated || error.is_retryable()) {
            return false;
        }
        if !is_outdated && self.began.elapsed() >= LOG_AFTER {
            log_retry(error);
        }
        tokio::time::sleep(BACKOFF.next(&mut self.retries)).await;
        true
    }

    /// Like [`RetryState::wait`], for a write with a context to a key of this bucket.
    ///
    /// After an unknown outcome, retries only in a multi-value bucket, where a delayed duplicate
    /// can at most add a sibling. In other kinds of bucket, it could undo a later write.
    pub async fn wait_to_write(&mut self, error: &Error, client: &Client, bucket: &str) -> bool {
        if matches!(internal::rejection(error), Some(Rejection::NotFound(_)))
            && self.retries < NOT_FOUND_RETRIES_MAX
        {
            tokio::time::sleep(BACKOFF.next(&mut self.retries)).await;
            return true;
        }
        if !error.is_outcome_unknown() {
            return self.wait(error).await;
        }
        while self.wait(error).await {
            if let Ok(description) = client.bucket(bucket).manage(BucketAction::Show).await {
                return description.kind == BucketKind::MultiValue.name();
            }
        }
        false
    }
}

fn log_retry(error: &Error) {
    static LOGGED_AT: Mutex<Option<Instant>> = Mutex::new(None);
    let mut logged_at = LOGGED_AT.lock().unwrap_or_else(PoisonError::into_inner);
    if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
        *logged_at = Some(Instant::now());
        tracing::warn!("request failed, retrying: {}", error.message(None));
    }
}

#[cfg(test)]
mod tests {
    use quorate_testing::Cluster;

    use super::*;

    #[tokio::test]
    async fn timed_out_read_gets_a_longer_timeout_once() {
        let cluster = Cluster::start(1);
        cluster.pause(1);
        let client = cluster.client().with_timeout(Duration::from_millis(50));
        let error = client.bucket("b").get("k").await.unwrap_err();
        let mut retries = RetryState::default();
        for expected in [None, Some(LARGE_VALUE_TIMEOUT), None] {
            assert_eq!(retries.read_timeout(), expected, "{error}");
            assert!(retries.wait(&error).await);
        }
    }
}
