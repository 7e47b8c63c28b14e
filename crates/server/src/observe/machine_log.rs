//! Deduplicates the log lines that all nodes of a machine would repeat.
//!
//! Every node connects to every other, so without this, a machine with 16 nodes logs each peer's
//! start and failure 16 times. The first node logs a line, and the others demote their copy to
//! `debug`. A node never suppresses its own lines, so a single node logs all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use quorate_ring::NodeId;

/// How long a `down` or `draining` covers the other nodes. They notice a dead peer within seconds
/// of each other. With a longer time, a line would also hide unrelated failures of other nodes.
const COVER_TIME: Duration = Duration::from_secs(10);

/// Logs at level `info` if the condition holds, and otherwise at level `debug`.
macro_rules! info_or_debug {
    ($is_info:expr, $($line:tt)+) => {
        if $is_info {
            tracing::info!($($line)+);
        } else {
            tracing::debug!($($line)+);
        }
    };
}

pub(crate) use info_or_debug;

/// A line that all nodes usually log.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum CommonLine {
    /// Covers the other nodes until a `Down` or a dial error is logged for the peer.
    Up(NodeId),
    /// A peer, and the reason why its connection was lost.
    Down(NodeId, String),
    /// The network profile whose timeouts apply.
    Timeouts(&'static str),
    Draining,
}

impl CommonLine {
    /// Whether the line covers the other nodes for only [`COVER_TIME`]. The lines of a start do not
    /// expire, because nodes can start minutes apart.
    fn expires(&self) -> bool {
        matches!(self, CommonLine::Down(..) | CommonLine::Draining)
    }
}

#[derive(Debug)]
struct LoggedLine {
    at: Instant,
    /// The nodes that the line stands for. If one of them reports it again, that is a new event.
    nodes: BTreeSet<NodeId>,
}

/// What the nodes of a machine have logged.
#[derive(Debug, Default)]
pub(crate) struct LogHistory {
    /// The nodes that have started.
    nodes: BTreeSet<NodeId>,
    /// The nodes that have been active at least once.
    activated: BTreeSet<NodeId>,
    /// The lifecycle states of starting nodes, and which node logged each first.
    start_states: BTreeMap<String, NodeId>,
    lines: BTreeMap<CommonLine, LoggedLine>,
    /// By peer, each node's last logged dial error since any node connected to that peer.
    dial_errors: BTreeMap<NodeId, BTreeMap<NodeId, String>>,
}

/// One node's view of its machine's [`LogHistory`].
#[derive(Clone, Debug)]
pub(crate) struct MachineLog {
    history: Arc<Mutex<LogHistory>>,
    node: NodeId,
    name: Arc<str>,
}

impl MachineLog {
    pub(crate) fn new(history: Arc<Mutex<LogHistory>>, node: NodeId, name: &str) -> Self {
        let name = name.into();
        let log = MachineLog {
            history,
            node,
            name,
        };
        log.lock().nodes.insert(node);
        log
    }

    pub(crate) fn is_colocated(&self, peer: NodeId) -> bool {
        self.lock().nodes.contains(&peer)
    }

    /// The node's name, if a line needs it to tell the node from the others.
    pub(crate) fn name(&self) -> Option<&str> {
        (self.lock().nodes.len() > 1).then_some(&self.name)
    }

    /// Records the line. Returns whether this node must log it, because no other node has.
    pub(crate) fn claim(&self, line: CommonLine, now: Instant) -> bool {
        let mut history = self.lock();
        if let CommonLine::Up(peer) = &line {
            history.dial_errors.remove(peer);
        }
        history
            .lines
            .retain(|line, logged| !line.expires() || now.duration_since(logged.at) < COVER_TIME);
        if let Some(logged) = history.lines.get_mut(&line)
            && logged.nodes.insert(self.node)
        {
            return false;
        }
        if let CommonLine::Down(peer, _) = &line {
            // The log must not end with "down" for a peer that is up again.
            history.lines.remove(&CommonLine::Up(*peer));
        }
        let nodes = BTreeSet::from([self.node]);
        history.lines.insert(line, LoggedLine { at: now, nodes });
        true
    }

    /// Records a new lifecycle state. Returns whether this node must log it.
    ///
    /// Nodes cover each other until a node is first active. Its later states are its own.
    pub(crate) fn claim_state(&self, description: &str, is_active: bool) -> bool {
        let mut history = self.lock();
        if history.activated.contains(&self.node) {
            return true;
        }
        let states = &mut history.start_states;
        let is_first = *states.entry(description.to_owned()).or_insert(self.node) == self.node;
        if !is_active {
            return is_first;
        }
        history.activated.insert(self.node);
        // A node's last line must not be "not ready" once it is active.
        history.start_states.values().any(|node| *node == self.node)
    }

    /// Records a failed dial. Returns whether this node must log it.
    ///
    /// Another node's line covers the error until any node connects to the peer. Call this after
    /// each failure, so that the log shows a node that remains disconnected while others are not.
    pub(crate) fn claim_dial_error(&self, peer: NodeId, error: &str) -> bool {
        let mut history = self.lock();
        let errors = history.dial_errors.entry(peer).or_default();
        let is_covered = errors
            .iter()
            .any(|(node, logged)| *node != self.node && logged == error);
        if !is_covered {
            errors.insert(self.node, error.to_owned());
            // The log must not end with this error once the node has connected.
            history.lines.remove(&CommonLine::Up(peer));
        }
        !is_covered
    }

    fn lock(&self) -> MutexGuard<'_, LogHistory> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::CommonLine::{Down, Up};
    use super::*;

    const PEER: NodeId = NodeId(9);

    fn two_nodes() -> [MachineLog; 2] {
        let history = Arc::default();
        [1, 2].map(|id| MachineLog::new(Arc::clone(&history), NodeId(id), "node"))
    }

    fn down(reason: &str) -> CommonLine {
        Down(PEER, reason.to_owned())
    }

    #[test]
    fn each_restart_of_a_peer_is_logged_once() {
        let [a, b] = two_nodes();
        let now = Instant::now();
        for (first, second) in [(&a, &b), (&b, &a), (&b, &a)] {
            for line in [down("finished"), Up(PEER)] {
                assert!(first.claim(line.clone(), now));
                assert!(!second.claim(line, now));
            }
        }
    }

    #[test]
    fn node_never_suppresses_its_own_lines() {
        let [a, _] = two_nodes();
        let now = Instant::now();
        for _ in 0..2 {
            assert!(a.claim(Up(PEER), now));
            assert!(a.claim_dial_error(NodeId(8), "timeout"));
        }
    }

    #[test]
    fn other_peers_other_reasons_and_later_events_are_logged() {
        let [a, b] = two_nodes();
        let now = Instant::now();
        assert!(a.claim(down("finished"), now));
        assert!(b.claim(Down(NodeId(8), "finished".to_owned()), now));
        assert!(b.claim(down("silent"), now));
        assert!(b.claim(down("finished"), now + COVER_TIME));
    }

    #[test]
    fn logged_down_is_followed_by_up() {
        let [a, b] = two_nodes();
        let now = Instant::now();
        assert!(a.claim(Up(PEER), now));
        assert!(b.claim(down("silent"), now));
        assert!(b.claim(Up(PEER), now));
    }

    #[test]
    fn up_covers_a_colocated_node_that_starts_much_later() {
        let [a, b] = two_nodes();
        let now = Instant::now();
        assert!(a.claim(Up(PEER), now));
        assert!(!b.claim(Up(PEER), now + 100 * COVER_TIME));
    }

    #[test]
    fn logged_dial_error_is_followed_by_up() {
        let [a, b] = two_nodes();
        let now = Instant::now();
        assert!(a.claim(Up(PEER), now));
        assert!(b.claim_dial_error(PEER, "timeout"));
        assert!(b.claim(Up(PEER), now));
    }

    #[test]
    fn states_are_logged_once_until_a_node_is_active() {
        let [a, b] = two_nodes();
        for (state, is_active) in [("waiting", false), ("active", true)] {
            assert!(a.claim_state(state, is_active));
            assert!(!b.claim_state(state, is_active));
        }
        assert!(b.claim_state("waiting", false));
        assert!(b.claim_state("active", true));
    }

    #[test]
    fn node_that_logged_not_ready_logs_active() {
        let [a, b] = two_nodes();
        assert!(a.claim_state("waiting", false));
        assert!(b.claim_state("active", true));
        assert!(a.claim_state("active", true));
    }

    #[test]
    fn remote_peer_is_not_a_colocated_node() {
        let [a, _] = two_nodes();
        assert!(a.is_colocated(NodeId(2)));
        assert!(!a.is_colocated(PEER));
    }

    #[test]
    fn node_that_alone_cannot_connect_logs_its_error() {
        let [a, b] = two_nodes();
        assert!(a.claim_dial_error(PEER, "timeout"));
        assert!(!b.claim_dial_error(PEER, "timeout"));
        assert!(a.claim(Up(PEER), Instant::now()));
        assert!(b.claim_dial_error(PEER, "timeout"));
    }
}
