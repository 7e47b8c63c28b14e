//! The shared state of the nodes in one process.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The failure reason of each failed node, by node name.
type NodeFailures = BTreeMap<String, String>;

/// The state that the nodes of one process share: their number and their failures.
#[derive(Clone, Debug)]
pub(crate) struct ColocatedNodes {
    /// The number of nodes in the process.
    pub(crate) count: usize,
    failures: Arc<Mutex<NodeFailures>>,
}

impl ColocatedNodes {
    pub(crate) fn new(count: usize) -> ColocatedNodes {
        let failures = Arc::default();
        ColocatedNodes { count, failures }
    }

    fn lock(&self) -> MutexGuard<'_, NodeFailures> {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a node has failed.
    pub(crate) fn mark_failed(&self, node: &str, reason: String) {
        self.lock().insert(node.to_owned(), reason);
    }

    /// Clears a node's failure once it has started.
    pub(crate) fn mark_started(&self, node: &str) {
        self.lock().remove(node);
    }

    pub(crate) fn failures(&self) -> NodeFailures {
        self.lock().clone()
    }
}

impl PartialEq for ColocatedNodes {
    fn eq(&self, other: &ColocatedNodes) -> bool {
        Arc::ptr_eq(&self.failures, &other.failures)
    }
}

impl Eq for ColocatedNodes {}
