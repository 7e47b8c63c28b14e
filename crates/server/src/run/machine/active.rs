//! What one run of a node shows to the other threads of its process.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};
use std::time::{Duration, Instant};

use super::Machine;
use super::routes::Routes;
use super::serving::MachineInboxes;
use crate::run::backend::LocalNode;

/// A node is unresponsive if its event loop has not run for this long. An idle loop runs five times
/// as often.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(1);

/// A running node.
#[derive(Debug)]
pub(crate) struct ActiveNode {
    pub(crate) node: LocalNode,
    pub(crate) machine: Arc<Machine>,
    pub(super) inboxes: MachineInboxes,
    started: Instant,
    /// When the event loop last ran, in milliseconds since `started`.
    heartbeat_ms: AtomicU64,
    routes: RwLock<Routes>,
    /// Each request of this node's frontends that runs on a sibling holds a reference.
    hand_overs: Arc<()>,
}

impl ActiveNode {
    pub(crate) fn new(node: LocalNode, machine: Arc<Machine>, inboxes: MachineInboxes) -> Self {
        ActiveNode {
            node,
            machine,
            inboxes,
            started: Instant::now(),
            heartbeat_ms: AtomicU64::new(0),
            routes: RwLock::default(),
            hand_overs: Arc::default(),
        }
    }

    /// Records that the event loop is running.
    pub(crate) fn record_heartbeat(&self, now: Instant) {
        let since_start = now.duration_since(self.started).as_millis() as u64;
        self.heartbeat_ms.store(since_start, Ordering::Relaxed);
    }

    /// The time since the event loop last ran.
    pub(super) fn silence(&self) -> Duration {
        let heartbeat = Duration::from_millis(self.heartbeat_ms.load(Ordering::Relaxed));
        self.started.elapsed().saturating_sub(heartbeat)
    }

    pub(super) fn is_responsive(&self) -> bool {
        self.silence() < UNRESPONSIVE_AFTER
    }

    /// Whether the node may get requests and connections from others.
    pub(super) fn is_available(&self) -> bool {
        self.node.readiness.is_ready() && self.is_responsive()
    }

    /// Counts a request that runs on a sibling, until the result is dropped.
    pub(super) fn count_hand_over(&self) -> Arc<()> {
        Arc::clone(&self.hand_overs)
    }

    /// Whether a client of this node waits for a sibling. A stopping node must wait for it too.
    pub(crate) fn has_hand_overs(&self) -> bool {
        Arc::strong_count(&self.hand_overs) > 1
    }

    pub(super) fn routes(&self) -> RwLockReadGuard<'_, Routes> {
        self.routes.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn set_routes(&self, routes: Routes) {
        let mut current = self.routes.write().unwrap_or_else(PoisonError::into_inner);
        let previous = std::mem::replace(&mut *current, routes);
        // Free the previous routes outside the lock.
        drop(current);
        drop(previous);
    }
}
