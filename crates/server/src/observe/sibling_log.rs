//! Deduplicates the log lines that all nodes of a machine would repeat.
//!
//! Every node connects to every other, so without this, a machine with 16 nodes logs each peer's
//! start and failure 16 times. The first sibling logs a line, and the others demote their copy to
//! `debug`. A node never suppresses its own lines, so a node without siblings logs all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use quorate_ring::NodeId;

/// How long a line covers the siblings. They notice a dead peer within seconds of each other. With
/// a longer time, a line would also hide unrelated failures of other siblings.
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

/// A line that siblings usually log at about the same time.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum CommonLine {
    Up(NodeId),
    /// A peer, and the reason why its connection was lost.
    Down(NodeId, String),
    /// The network profile whose timeouts apply.
    Timeouts(&'static str),
    /// The description of the first lifecycle state after a start.
    FirstState(String),
    Draining,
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
    recent: BTreeMap<CommonLine, LoggedLine>,
    /// By peer, each node's last logged dial error since any sibling connected to that peer.
    dial_errors: BTreeMap<NodeId, BTreeMap<NodeId, String>>,
}

/// One node's view of its machine's [`LogHistory`].
#[derive(Clone, Debug)]
pub(crate) struct SiblingLog {
    history: Arc<Mutex<LogHistory>>,
    node: NodeId,
    name: Arc<str>,
}

impl SiblingLog {
    pub(crate) fn new(history: Arc<Mutex<LogHistory>>, node: NodeId, name: &str) -> Self {
        let name = name.into();
        let log = SiblingLog {
            history,
            node,
            name,
        };
        log.lock().nodes.insert(node);
        log
    }

    pub(crate) fn has_siblings(&self) -> bool {
        self.lock().nodes.len() > 1
    }

    /// The node's name, if a line needs it to tell the node from its siblings.
    pub(crate) fn name(&self) -> Option<&str> {
        self.has_siblings().then_some(&self.name)
    }

    /// Whether to log the line, because no sibling has just done so. If so, it counts as logged.
    pub(crate) fn should_log(&self, line: CommonLine, now: Instant) -> bool {
        let mut history = self.lock();
        if let CommonLine::Up(peer) = &line {
            history.dial_errors.remove(peer);
        }
        let is_recent = |logged: &LoggedLine| now.duration_since(logged.at) < COVER_TIME;
        if let Some(logged) = history.recent.get_mut(&line)
            && is_recent(logged)
            && logged.nodes.insert(self.node)
        {
            return false;
        }
        history.recent.retain(|_, logged| is_recent(logged));
        if let CommonLine::Down(peer, _) = &line {
            // The log must not end with "down" for a peer that is up again.
            history.recent.remove(&CommonLine::Up(*peer));
        }
        let nodes = BTreeSet::from([self.node]);
        history.recent.insert(line, LoggedLine { at: now, nodes });
        true
    }

    /// Whether to log a failed dial. If so, it counts as logged.
    ///
    /// A sibling's line covers the error until any sibling connects to the peer. Ask again after
    /// each failure, so that the log shows a node that remains disconnected while others are not.
    pub(crate) fn should_log_dial_error(&self, peer: NodeId, error: &str) -> bool {
        let mut history = self.lock();
        let errors = history.dial_errors.entry(peer).or_default();
        let is_covered = errors
            .iter()
            .any(|(node, logged)| *node != self.node && logged == error);
        if !is_covered {
            errors.insert(self.node, error.to_owned());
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

    fn siblings() -> [SiblingLog; 2] {
        let history = Arc::default();
        [1, 2].map(|id| SiblingLog::new(Arc::clone(&history), NodeId(id), "node"))
    }

    fn down(reason: &str) -> CommonLine {
        Down(PEER, reason.to_owned())
    }

    #[test]
    fn each_restart_of_a_peer_is_logged_once() {
        let [a, b] = siblings();
        let now = Instant::now();
        for (first, second) in [(&a, &b), (&b, &a), (&b, &a)] {
            for line in [down("finished"), Up(PEER)] {
                assert!(first.should_log(line.clone(), now));
                assert!(!second.should_log(line, now));
            }
        }
    }

    #[test]
    fn node_never_suppresses_its_own_lines() {
        let [a, _] = siblings();
        let now = Instant::now();
        for _ in 0..2 {
            assert!(a.should_log(Up(PEER), now));
            assert!(a.should_log_dial_error(NodeId(8), "timeout"));
        }
    }

    #[test]
    fn other_peers_other_reasons_and_later_events_are_logged() {
        let [a, b] = siblings();
        let now = Instant::now();
        assert!(a.should_log(down("finished"), now));
        assert!(b.should_log(Down(NodeId(8), "finished".to_owned()), now));
        assert!(b.should_log(down("silent"), now));
        assert!(b.should_log(down("finished"), now + COVER_TIME));
    }

    #[test]
    fn logged_down_is_followed_by_up() {
        let [a, b] = siblings();
        let now = Instant::now();
        assert!(a.should_log(Up(PEER), now));
        assert!(b.should_log(down("silent"), now));
        assert!(b.should_log(Up(PEER), now));
    }

    #[test]
    fn node_that_alone_cannot_connect_logs_its_error() {
        let [a, b] = siblings();
        assert!(a.should_log_dial_error(PEER, "timeout"));
        assert!(!b.should_log_dial_error(PEER, "timeout"));
        assert!(a.should_log(Up(PEER), Instant::now()));
        assert!(b.should_log_dial_error(PEER, "timeout"));
    }
}
