//! Detects restarted peers, and duplicates: two processes that run with the files of one node.
//!
//! A node picks a random process id whenever it opens its store, and sends it on each connection
//! (`CommitReport`). From feature level 2, `peers::dialback` refuses duplicates, so a second id
//! means a restart.
//!
//! At level 1, if a second id arrives from another address while the first process is still
//! connected, the second process is rejected, unless it is the one that this node dialled.

use std::net::SocketAddr;
use std::time::Duration;

use quorate_node::{SmallMap, Time};
use quorate_protocol::{MaintenanceRequest, NonMember, ReplicaRequest};
use quorate_ring::NodeId;
use quorate_transport::Identity;

use super::roster::Roster;
use super::warnings::PeerWarnings;
use crate::node::environment::Environment;
use crate::node::event::{ConnectionId, RefusedPeer};
use crate::node::peers::table::PeerTable;

/// Rejections of a duplicate process that are further apart than this are treated as separate
/// incidents.
const INCIDENT_GAP_MAX: Duration = Duration::from_secs(10);

/// The process at the other end of an accepted connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct PeerProcess {
    node: NodeId,
    /// The random id that the process picked when it opened its store.
    open: u128,
    from: SocketAddr,
}

/// All processes that are connected as nodes.
#[derive(Default)]
pub(super) struct PeerProcessTable {
    known: SmallMap<ConnectionId, PeerProcess>,
    /// Rejections of a second process, by node.
    rejected: SmallMap<NodeId, NodeIdConflictState>,
    warnings: PeerWarnings,
}

/// The first and the last rejection of a node's second process, and the address of that process.
struct NodeIdConflictState {
    first: Time,
    last: Time,
    at: SocketAddr,
}

/// The decision about a process that has sent its id.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ProcessAdmission {
    /// The process is accepted as the node.
    Accepted,
    /// The process is accepted as the node, and replaces the duplicate or exited process on the
    /// given connection.
    Replaces(ConnectionId, SocketAddr),
    /// The process is rejected, because another process at the given address is already connected
    /// as this node.
    Rejected(SocketAddr),
}

impl PeerProcessTable {
    /// Forgets a closed connection.
    pub(super) fn remove(&mut self, id: ConnectionId) {
        self.known.remove(&id);
    }

    /// Decides whether to accept a process as its node. `dialled` is the address at which this node
    /// has found that peer, if it has.
    fn check(
        &mut self,
        id: ConnectionId,
        process: PeerProcess,
        dialled: Option<SocketAddr>,
    ) -> ProcessAdmission {
        let duplicate = self
            .known
            .iter()
            .find(|(_, known)| known.node == process.node && known.open != process.open);
        let Some((&other, &PeerProcess { from, .. })) = duplicate else {
            self.known.insert(id, process);
            return ProcessAdmission::Accepted;
        };
        // Replace the existing process if the new one has the same address, which means that the
        // node restarted. Also replace it if this node dialled the new process's address.
        if from == process.from || (dialled == Some(process.from) && dialled != Some(from)) {
            self.known.remove(&other);
            self.known.insert(id, process);
            return ProcessAdmission::Replaces(other, from);
        }
        ProcessAdmission::Rejected(from)
    }

    /// Records the rejection of a node's second process at `address`.
    fn reject(&mut self, node: NodeId, address: SocketAddr, now: Time) {
        let rejections = self.rejected.entry(node).or_insert(NodeIdConflictState {
            first: now,
            last: now,
            at: address,
        });
        if now.since(rejections.last) > INCIDENT_GAP_MAX {
            rejections.first = now;
        }
        rejections.last = now;
        rejections.at = address;
    }

    /// Returns the addresses of duplicate processes that have been rejected for longer than
    /// `at_least`. The threshold excludes a node that merely restarted at another address, which is
    /// also rejected until its old connection times out.
    fn duplicates(
        &self,
        now: Time,
        at_least: Duration,
    ) -> impl Iterator<Item = (NodeId, SocketAddr)> {
        let rejected = self.rejected.iter().filter(move |(_, rejections)| {
            now.since(rejections.last) <= INCIDENT_GAP_MAX
                && rejections.last.since(rejections.first) > at_least
        });
        rejected.map(|(node, rejections)| (*node, rejections.at))
    }

    /// Checks the id `open` that a node's process has sent. Returns false if the sender is a
    /// duplicate, in which case its connection is closed and the caller must ignore the request.
    /// `is_verified` says whether the dial-back has refused duplicates already.
    pub(super) fn admit(
        &mut self,
        now: Time,
        id: ConnectionId,
        open: u128,
        is_verified: bool,
        peers: &mut PeerTable,
        roster: &Roster,
    ) -> bool {
        let link = peers.get(id).expect("a request has just arrived");
        let node = link.direction.node().expect("only nodes send their id");
        let from = link.sender.remote_address();
        let dialled = if is_verified {
            Some(from)
        } else {
            peers
                .dialled_link(node)
                .map(|link| link.sender.remote_address())
        };
        let process = PeerProcess { node, open, from };
        let (rejected, accepted_at, rejected_at) = match self.check(id, process, dialled) {
            ProcessAdmission::Accepted => return true,
            ProcessAdmission::Replaces(other, replaced) => (other, from, replaced),
            ProcessAdmission::Rejected(existing) => (id, existing, from),
        };
        let name = roster.names().get(&node).cloned().unwrap_or_default();
        let reason = format!("duplicate node identity: {name} is already running at {accepted_at}");
        peers.close(now, rejected, &reason);
        if accepted_at == rejected_at {
            // The peer has restarted. Close the outbound connection if it is older than the idle
            // timeout, because it must then lead to the old process.
            if let Some(link) = peers.dialled_link(node)
                && now.since(link.opened_at) > peers.timers().max_idle
            {
                peers.close_dialled(now, node, "peer restarted");
            }
        } else if !is_verified {
            self.reject(node, rejected_at, now);
            let is_duplicate = self.report(now, peers, roster).any(|copy| copy.id == node);
            if is_duplicate && self.warnings.should_log(&name) {
                tracing::warn!(
                    node = name,
                    at = %accepted_at,
                    rejected = %rejected_at,
                    "duplicate node identity, second process rejected; enroll each node \
                     separately with `quorate enroll`"
                );
            }
        }
        rejected != id
    }

    /// Handles a process that is not at its node's address.
    pub(super) fn on_refused(&mut self, now: Time, peer: &RefusedPeer, peers: &mut PeerTable) {
        if peer.is_duplicate {
            self.reject(peer.node, peer.from, now);
            // At level 1, this node may have dialled the duplicate at its observed address.
            if let Some(link) = peers.dialled_link(peer.node)
                && link.sender.remote_address() == peer.from
            {
                peers.close_dialled(now, peer.node, &peer.reason);
            }
        }
    }

    pub(super) fn log_refusal(
        &mut self,
        env: &Environment<'_>,
        peer: &RefusedPeer,
        roster: &Roster,
    ) {
        let name = match roster.names().get(&peer.node) {
            Some(name) => name.clone(),
            None => Identity::Node(peer.node.0).to_string(),
        };
        if self.warnings.should_log(&name) {
            tracing::warn!(
                node = env.config.name,
                peer = name,
                from = %peer.from,
                reason = quorate_access::audit::bounded(&peer.reason),
                "refused peer connection"
            );
        }
    }

    /// The processes that run with a copy of another node's files, as entries for the status.
    pub(super) fn report(
        &self,
        now: Time,
        peers: &PeerTable,
        roster: &Roster,
    ) -> impl Iterator<Item = NonMember> {
        let at_least = peers.max_tolerated_silence() * 2;
        self.duplicates(now, at_least)
            .map(|(node, address)| NonMember {
                id: node,
                name: roster.names().get(&node).cloned().unwrap_or_default(),
                quic: address.to_string(),
                is_duplicate: true,
                http: String::new(),
                has_left: false,
            })
    }
}

/// The process id in a peer's request, if it has one.
pub(super) fn reported_id(request: &ReplicaRequest) -> Option<u128> {
    if let ReplicaRequest::Maintenance(maintenance) = request
        && let MaintenanceRequest::CommitReport(report) = &**maintenance
    {
        return Some(report.open);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(open: u128, port: u16) -> PeerProcess {
        PeerProcess {
            node: NodeId(3),
            open,
            from: SocketAddr::from(([127, 0, 0, 1], port)),
        }
    }

    #[test]
    fn the_second_process_of_a_node_is_rejected_while_the_first_is_connected() {
        let mut all = PeerProcessTable::default();
        let [first, copy] = [process(1, 7403), process(2, 7503)];
        let one = ConnectionId(1);
        let two = ConnectionId(2);
        let three = ConnectionId(3);
        assert_eq!(all.check(one, first, None), ProcessAdmission::Accepted);
        assert_eq!(all.check(one, first, None), ProcessAdmission::Accepted);
        assert_eq!(
            all.check(two, copy, None),
            ProcessAdmission::Rejected(first.from)
        );
        let other_node = PeerProcess {
            node: NodeId(4),
            ..copy
        };
        assert_eq!(
            all.check(three, other_node, None),
            ProcessAdmission::Accepted
        );
        // Once the first process has exited, the node may connect from another address.
        all.remove(one);
        assert_eq!(all.check(two, copy, None), ProcessAdmission::Accepted);
        // The process that this node dialled itself takes precedence, whichever came first.
        let decision = all.check(one, first, Some(first.from));
        assert_eq!(decision, ProcessAdmission::Replaces(two, copy.from));
        let decision = all.check(two, copy, Some(first.from));
        assert_eq!(decision, ProcessAdmission::Rejected(first.from));
    }

    #[test]
    fn a_node_may_be_restarted_at_once() {
        let mut all = PeerProcessTable::default();
        let [before, after] = [process(1, 7403), process(2, 7403)];
        let one = ConnectionId(1);
        let two = ConnectionId(2);
        assert_eq!(
            all.check(one, before, Some(before.from)),
            ProcessAdmission::Accepted
        );
        let decision = all.check(two, after, Some(before.from));
        assert_eq!(decision, ProcessAdmission::Replaces(one, before.from));
    }

    #[test]
    fn only_processes_that_are_rejected_repeatedly_are_reported() {
        let mut all = PeerProcessTable::default();
        let start = Time::default();
        let second = Duration::from_secs(1);
        let copy = process(2, 7503);
        let mut rejected = |after| {
            let now = start.after(second * after);
            all.reject(copy.node, copy.from, now);
            let copies: Vec<_> = all.duplicates(now, second).collect();
            assert!(copies.is_empty() || copies == [(copy.node, copy.from)]);
            !copies.is_empty()
        };
        assert!(!rejected(0) && !rejected(1) && rejected(2) && rejected(3));
        assert!(!rejected(30) && !rejected(31) && rejected(32));
        assert_eq!(
            all.duplicates(start.after(second * 43), second).count(),
            0,
            "gone"
        );
    }
}
