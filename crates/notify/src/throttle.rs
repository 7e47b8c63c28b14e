//! Fair scheduling: all watches and subscriptions of one credential share one throttle.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{Mutex, Semaphore, SemaphorePermit};

/// The number of work units (steps) in one CPU time slice, which lasts about a millisecond.
const SLICE_STEPS: usize = 256 << 10;
/// The maximum number of concurrent requests per throttle.
const REQUESTS_MAX: usize = 16;

/// Limits a group of tasks to one CPU time slice per scheduler round, regardless of the group's
/// size. This matters because an HTTP or Redis frontend shares its thread with the node.
#[derive(Debug)]
pub struct Throttle {
    /// The work units charged since the task group last yielded to the scheduler.
    steps: AtomicUsize,
    queue: Mutex<()>,
    requests: Semaphore,
}

impl Default for Throttle {
    fn default() -> Throttle {
        Throttle {
            steps: AtomicUsize::new(0),
            queue: Mutex::default(),
            requests: Semaphore::new(REQUESTS_MAX),
        }
    }
}

impl Throttle {
    /// Waits for a CPU time slice, and charges the work units (`steps`) that the caller is about to
    /// use. The caller must poll or drop the future, because the other tasks of the group wait
    /// behind it.
    pub async fn acquire_time_slice(&self, steps: usize) {
        let _first = self.queue.lock().await;
        if self.steps.load(Ordering::Relaxed) >= SLICE_STEPS {
            tokio::task::yield_now().await;
            self.steps.store(0, Ordering::Relaxed);
        }
        self.charge(steps);
    }

    /// Charges work units after the fact, for work whose cost was not known in advance.
    pub fn charge(&self, steps: usize) {
        self.steps.fetch_add(steps, Ordering::Relaxed);
    }

    /// Waits until the group may send one more request.
    pub async fn acquire_request_permit(&self) -> SemaphorePermit<'_> {
        let permit = self.requests.acquire().await;
        permit.expect("the semaphore is never closed")
    }

    /// Returns whether the concurrency limit is reached, so that a new request would have to wait.
    pub(crate) fn is_busy(&self) -> bool {
        self.requests.available_permits() == 0
    }
}
