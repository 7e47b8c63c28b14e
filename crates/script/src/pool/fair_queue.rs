//! Fair queuing: credentials get the child processes in round-robin order.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::{Semaphore, SemaphorePermit};

type Credential = Option<Arc<str>>;
type Gate = tokio::sync::Mutex<()>;

/// A semaphore that is fair between credentials. Each credential has a gate that lets only one of
/// its requests wait for a permit. Tokio's locks are FIFO, so the credentials take turns.
pub(super) struct FairQueue {
    free: Semaphore,
    /// Permits that protect slow scripts from preemption. There are half as many as child
    /// processes.
    slow: Semaphore,
    gates: Mutex<HashMap<Credential, Weak<Gate>>>,
    waiting: AtomicUsize,
}

/// Counts a request as waiting until it gets its permit or is cancelled.
struct WaiterGuard<'a>(&'a AtomicUsize);

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl FairQueue {
    pub(super) fn new(count: usize) -> FairQueue {
        FairQueue {
            free: Semaphore::new(count.max(1)),
            slow: Semaphore::new((count / 2).max(1)),
            gates: Mutex::default(),
            waiting: AtomicUsize::new(0),
        }
    }

    /// Whether any request is waiting for a permit.
    pub(super) fn has_waiters(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    /// Tries to acquire a permit that lets a slow script run until its deadline without being
    /// preempted.
    pub(super) fn try_acquire_slow_permit(&self) -> Option<SemaphorePermit<'_>> {
        self.slow.try_acquire().ok()
    }

    /// Waits for a permit to use a child process.
    pub(super) async fn acquire(&self, credential: &Credential) -> SemaphorePermit<'_> {
        if !self.has_waiters()
            && let Ok(permit) = self.free.try_acquire()
        {
            return permit;
        }
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let _waiting = WaiterGuard(&self.waiting);
        let gate = self.credential_gate(credential);
        let _first = gate.lock().await;
        self.free.acquire().await.expect("it is never closed")
    }

    fn credential_gate(&self, credential: &Credential) -> Arc<Gate> {
        // Nothing panics under this lock.
        let mut gates = self.gates.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(gate) = gates.get(credential).and_then(Weak::upgrade) {
            return gate;
        }
        gates.retain(|_, gate| gate.strong_count() > 0);
        let gate = Arc::default();
        gates.insert(credential.clone(), Arc::downgrade(&gate));
        gate
    }
}
