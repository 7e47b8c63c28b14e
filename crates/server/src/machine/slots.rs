//! The nodes of the process, whether they are running or not.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::node::handle::NodeHandle;
use crate::observe::metrics::FrontendStats;

/// A node hangs if its event loop has not run for this long. The remedy is a restart of the whole
/// process, so this is far longer than any stall under load.
const HANGS_AFTER: Duration = Duration::from_secs(10);

/// One node of the process, across its restarts.
#[derive(Debug)]
pub(super) struct NodeSlot {
    pub(super) name: String,
    pub(super) frontend_stats: Arc<FrontendStats>,
    state: Mutex<State>,
}

#[derive(Debug)]
enum State {
    Running(Arc<NodeHandle>),
    /// The node starts, stops or waits for a retry.
    Stopped {
        has_failed: bool,
        was_member: bool,
    },
}

impl NodeSlot {
    pub(super) fn new(name: String) -> NodeSlot {
        NodeSlot {
            name,
            frontend_stats: Arc::default(),
            state: Mutex::new(State::Stopped {
                has_failed: false,
                was_member: true,
            }),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Shows the node as running until the result is dropped, which a panic also does.
    pub(super) fn register(&self, handle: Arc<NodeHandle>) -> Registration<'_> {
        *self.state() = State::Running(handle);
        Registration(self)
    }

    pub(super) fn mark_failed(&self) {
        self.set_stopped(true);
    }

    fn set_stopped(&self, has_failed: bool) {
        let was_member = self.is_member();
        if let Some(handle) = self.handle() {
            handle.readiness.set(Err("stopped".to_owned()));
        }
        *self.state() = State::Stopped {
            has_failed,
            was_member,
        };
    }

    /// The current run of the node, if any.
    pub(super) fn handle(&self) -> Option<Arc<NodeHandle>> {
        match &*self.state() {
            State::Running(handle) => Some(Arc::clone(handle)),
            State::Stopped { .. } => None,
        }
    }

    /// Whether the node was in a layout when it last ran.
    pub(super) fn is_member(&self) -> bool {
        match &*self.state() {
            State::Running(handle) => handle.is_member.load(Ordering::Relaxed),
            State::Stopped { was_member, .. } => *was_member,
        }
    }

    /// Whether the node is running, responsive and ready. The error is the reason.
    pub(super) fn ready(&self) -> Result<(), String> {
        let reason = match &*self.state() {
            State::Running(handle) if handle.is_responsive() => return handle.readiness.get(),
            State::Running(_) => "not responding",
            // The cause may name files, and probes need no token.
            State::Stopped {
                has_failed: true, ..
            } => "failed; see `quorate status`",
            State::Stopped { .. } => "not running",
        };
        Err(reason.to_owned())
    }

    /// Fails if the node's thread hangs.
    pub(super) fn alive(&self) -> Result<(), String> {
        match self.handle().map(|handle| handle.silence()) {
            Some(silence) if silence >= HANGS_AFTER => {
                Err(format!("event loop has hung for {}s", silence.as_secs()))
            }
            _ => Ok(()),
        }
    }
}

/// Marks a node as stopped when it is dropped.
pub(super) struct Registration<'a>(&'a NodeSlot);

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.0.set_stopped(false);
    }
}

/// Succeeds if no node hangs.
pub(super) fn none_hangs(nodes: &[Arc<NodeSlot>]) -> Result<(), String> {
    fail_with(reasons(nodes.iter(), NodeSlot::alive))
}

/// Succeeds if at least one node is ready.
pub(super) fn any_ready(nodes: &[Arc<NodeSlot>]) -> Result<(), String> {
    if members(nodes).any(|node| node.ready().is_ok()) {
        return Ok(());
    }
    all_ready(nodes)
}

/// Succeeds if all nodes are ready.
pub(super) fn all_ready(nodes: &[Arc<NodeSlot>]) -> Result<(), String> {
    fail_with(reasons(members(nodes), NodeSlot::ready))
}

/// The nodes that count for readiness. A node that has left is never ready again, so it must not
/// block a restart. If no node is a member, all count.
fn members(nodes: &[Arc<NodeSlot>]) -> impl Iterator<Item = &Arc<NodeSlot>> {
    let has_members = nodes.iter().any(|node| node.is_member());
    nodes
        .iter()
        .filter(move |node| node.is_member() || !has_members)
}

/// Returns the name and the reason of each node that fails the check.
fn reasons<'a>(
    nodes: impl Iterator<Item = &'a Arc<NodeSlot>>,
    check: fn(&NodeSlot) -> Result<(), String>,
) -> Vec<String> {
    nodes
        .filter_map(|node| Some(format!("{}: {}", node.name, check(node).err()?)))
        .collect()
}

fn fail_with(reasons: Vec<String>) -> Result<(), String> {
    if reasons.is_empty() {
        Ok(())
    } else {
        Err(reasons.join("; "))
    }
}
