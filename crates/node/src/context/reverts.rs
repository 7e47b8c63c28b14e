//! Detects that this process has gone back in time together with its disk, as in a virtual machine
//! that was reverted to a snapshot, and prepares its restart (rule R20).
//!
//! A revert breaks the node's connections, and each new one begins with a [`Hello`]. Until then,
//! the node believes that its peers are up, and stores client writes under dots that it has used
//! before. No peer receives these writes, but they would replace acknowledged ones later. So the
//! node remembers the keys that it has written since a monitored peer last replied, and discards
//! their records and dots when it detects a revert.

use std::collections::VecDeque;

use quorate_causal::{Dot, DotRange};
use quorate_protocol::{Hello, Message, ReplicaRequest, RequestId};
use quorate_ring::NodeId;

use crate::api::Event;
use crate::context::NodeContext;
use crate::logging::{Cause, log_warn};
use crate::replica::{OwnedKey, VnodeWrite};

/// The maximum number of unconfirmed writes. A node notices a dead connection within three seconds,
/// and writes fewer keys in that time.
const UNCONFIRMED_MAX: usize = 1 << 17;

/// The writes that may have followed a revert, oldest first, and whether one was detected.
#[derive(Debug, Default)]
pub(crate) struct RevertState {
    unconfirmed: VecDeque<UnconfirmedWrite>,
    is_detected: bool,
}

#[derive(Debug)]
struct UnconfirmedWrite {
    request: RequestId,
    /// The latest request id at the time of the write. Any greater one was sent after the write.
    last_id: RequestId,
    key: OwnedKey,
    /// The dots that the write has created, for any of its keys.
    created: Option<DotRange>,
}

/// Returns the dots that a vnode has created after `before`, up to `last`.
fn dots_between(before: Option<Dot>, last: Dot) -> Option<DotRange> {
    let after = match before {
        Some(before) if before.actor == last.actor => before.counter,
        _ => 0,
    };
    (after < last.counter).then_some(DotRange { dot: last, after })
}

impl NodeContext {
    /// Whether this node has detected that it went back in time.
    pub(crate) fn has_reverted(&self) -> bool {
        self.revert.is_detected
    }

    /// Returns what this node remembers about a peer.
    pub(crate) fn hello_for(&self, peer: NodeId) -> Hello {
        Hello {
            last_request: self.ledger.last_received(peer),
            ..self.replica.disk.rollback().hello_for(peer)
        }
    }

    /// Compares a peer's memory of this node with this node's own.
    pub(crate) fn on_hello(&mut self, from: NodeId, hello: &Hello) {
        let has_forgotten_request = hello
            .last_request
            .is_some_and(|id| self.ledger.was_never_sent(from, id));
        let rollback = self.replica.disk.rollback();
        let has_forgotten_commit = rollback.has_forgotten_commit(from, hello);
        if self.has_reverted() || !(has_forgotten_request || has_forgotten_commit) {
            return;
        }
        self.revert.is_detected = true;
        log_warn!(
            self,
            "node was reverted to a snapshot; restarting to recover from the other replicas",
            peer = self.name_of(from)
        );
        self.emit(Event::LossDetected);
        self.discard_unconfirmed_writes();
        // The acceptor rows may have entries under ballots and sequence numbers that were used.
        self.replica.delete_acceptor_rows();
        self.record_loss(hello.commit);
    }

    /// Records a message that this node sends.
    pub(super) fn record_sent(&mut self, to: NodeId, message: &Message) {
        let Message::Replica(id, _, request) = message else {
            return;
        };
        if let ReplicaRequest::Merge(merge) = request {
            // A relayed write has its coordinator's id, and counts as that node's request.
            if merge.route.coordinator.is_some() {
                return;
            }
            for node in &merge.route.forward_to {
                self.ledger.record_sent(*node, *id);
            }
        }
        self.ledger.record_sent(to, *id);
    }

    /// Records a reply from another node. It shows that no revert preceded the request.
    pub(crate) fn record_reply(&mut self, from: NodeId, id: RequestId) {
        // A connection that has carried no packet since the snapshot survives the revert, so the
        // reply of an idle peer shows nothing.
        if !self.ledger.record_reply(from, id) || self.monitoring.is_idle(from) {
            return;
        }
        let is_confirmed = |write: &mut UnconfirmedWrite| write.request == id || write.last_id < id;
        while self.revert.unconfirmed.pop_front_if(is_confirmed).is_some() {}
    }

    /// Records a client write that this node has applied. `before` is the last dot that its vnode
    /// had created until then.
    pub(super) fn record_unconfirmed_write(
        &mut self,
        request: RequestId,
        write: &VnodeWrite,
        before: Option<Dot>,
    ) {
        // An isolated node accepts only writes that need no other machine. It may acknowledge them
        // for days, and they must stay.
        if self.revert.unconfirmed.len() >= UNCONFIRMED_MAX || !self.reaches_another_machine() {
            return;
        }
        let last_id = self.ledger.last_id();
        let last_dot = self.replica.last_created_dot(write.vnode);
        let created = last_dot.and_then(|last| dots_between(before, last));
        for key in &write.keys {
            self.revert.unconfirmed.push_back(UnconfirmedWrite {
                request,
                last_id,
                key: (write.vnode, key.bucket, key.key.clone()),
                created,
            });
        }
    }

    fn reaches_another_machine(&self) -> bool {
        // Witnesses are on other machines, and one of them is nearly always up.
        let mut witnesses = self.monitoring.witnesses().iter();
        let mut reachable = self.reachable.iter();
        witnesses.any(|node| self.is_up(*node))
            || reachable.any(|node| self.is_up(*node) && self.is_on_another_machine(*node))
    }

    pub(super) fn is_on_another_machine(&self, node: NodeId) -> bool {
        let machine = |node| self.layouts.node(node).map(|spec| spec.machine_name());
        machine(node) != machine(self.config.me)
    }

    /// Discards the records and hints of the unconfirmed writes. A key without a replica on another
    /// machine keeps its record, because no other copy of its dots has survived the revert.
    fn discard_unconfirmed_writes(&mut self) {
        for write in std::mem::take(&mut self.revert.unconfirmed) {
            let (vnode, ..) = write.key;
            let mut primaries = self.primaries(vnode).into_iter();
            if !primaries.any(|node| self.is_on_another_machine(node)) {
                continue;
            }
            let is_replica = self.is_replica(vnode);
            if let Err(rejection) = self
                .replica
                .discard_key(&write.key, write.created, is_replica)
            {
                log_warn!(
                    self,
                    "failed to discard a write that followed the revert; replace this node's disk",
                    cause = Cause::from(&rejection).text()
                );
            }
        }
    }
}
