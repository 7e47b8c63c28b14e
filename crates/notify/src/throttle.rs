//! Fair scheduling: all watches and subscriptions of one credential share one throttle.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{Mutex, Semaphore, SemaphorePermit};

/// The units of work (steps) per time slice, which amount to about a millisecond.
const SLICE_STEPS: usize = 256 << 10;
/// The maximum number of concurrent requests per throttle.
const REQUESTS_MAX: usize = 16;

/// Limits a group of tasks to one time slice per scheduler round, regardless of the group's size.
/// This matters because a frontend shares its thread with the node.
#[derive(Debug)]
pub struct Throttle {
    /// The steps since the group last yielded.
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
    /// Waits for a time slice, and charges the steps that the caller is about to take. The caller
    /// must poll or drop the future, because the other tasks of the group wait behind it.
    pub async fn admit(&self, steps: usize) {
        let _first = self.queue.lock().await;
        if self.steps.load(Ordering::Relaxed) >= SLICE_STEPS {
            tokio::task::yield_now().await;
            self.steps.store(0, Ordering::Relaxed);
        }
        self.charge(steps);
    }

    /// Charges steps after the fact, for work whose cost was not known in advance.
    pub fn charge(&self, steps: usize) {
        self.steps.fetch_add(steps, Ordering::Relaxed);
    }

    /// Waits until the group may send one more request.
    pub async fn request(&self) -> SemaphorePermit<'_> {
        let permit = self.requests.acquire().await;
        permit.expect("the semaphore is never closed")
    }

    /// Whether a request would have to wait.
    pub(crate) fn is_busy(&self) -> bool {
        self.requests.available_permits() == 0
    }
}
