//! Controls connections between nodes and the delivery of messages.

use quorate_node::Input;
use quorate_protocol::{Message, ReplicaReply, RequestId};
use quorate_ring::NodeId;

use super::*;

impl Cluster {
    // ---- Connections ----

    pub(crate) fn up(&mut self, at: usize, peer: usize) {
        self.note(format!("n{at} reaches n{peer}"));
        self.input(at, Input::Up(NodeId(peer as u64)));
    }

    pub(crate) fn down(&mut self, at: usize, peer: usize) {
        self.note(format!("n{at} no longer reaches n{peer}"));
        self.input(at, Input::Down(NodeId(peer as u64)));
    }

    /// Notifies two nodes that their connection is up.
    pub(crate) fn link(&mut self, a: usize, b: usize) {
        self.up(a, b);
        self.up(b, a);
    }

    /// Notifies two nodes that their connection is down.
    pub(crate) fn unlink(&mut self, a: usize, b: usize) {
        self.down(a, b);
        self.down(b, a);
    }

    /// Closes all of a node's connections and drops their in-flight messages. Later messages are
    /// still delivered, for example over a connection that the test opens.
    pub(crate) fn close_links(&mut self, node: usize) {
        self.wire.retain(|e| !e.involves(node));
        for other in (0..self.nodes.len()).filter(|n| *n != node) {
            self.unlink(other, node);
        }
    }

    /// Connects a node to all others, regardless of the previous connection state.
    pub(crate) fn open_links(&mut self, node: usize) {
        for other in (0..self.nodes.len()).filter(|n| *n != node) {
            self.link(other, node);
        }
    }

    /// Cuts a node off until [`Cluster::reconnect`]. All messages from and to it are lost.
    pub(crate) fn disconnect(&mut self, node: usize) {
        self.disconnected.insert(node);
        self.close_links(node);
    }

    /// Connects a node with all others that are not disconnected themselves.
    pub(crate) fn reconnect(&mut self, node: usize) {
        self.disconnected.remove(&node);
        for other in (0..self.nodes.len()).filter(|n| *n != node) {
            if !self.disconnected.contains(&other) {
                self.link(other, node);
            }
        }
    }

    /// Reconnects `at` to `peer` on one side only, so that `at` starts exchanges and `peer` does
    /// not.
    pub(crate) fn start_exchanges(&mut self, at: usize, peer: usize) {
        self.down(at, peer);
        self.up(at, peer);
    }

    // ---- Messages ----

    /// Delivers the oldest message from one node to another.
    pub(crate) fn deliver(&mut self, from: usize, to: usize) {
        let envelope = self.take_oldest(from, to);
        self.arrive(envelope);
    }

    /// Takes the oldest message from one node to another off the wire.
    pub(crate) fn take_oldest(&mut self, from: usize, to: usize) -> Envelope {
        let index = self.wire.iter().position(|e| e.has_endpoints(from, to));
        self.wire
            .remove(index.unwrap_or_else(|| panic!("nothing is on its way from n{from} to n{to}")))
    }

    pub(crate) fn deliver_nth(&mut self, index: usize) {
        let envelope = self.wire.remove(index);
        self.arrive(envelope);
    }

    /// Delivers a message after encoding and decoding it.
    pub(crate) fn arrive(&mut self, envelope: Envelope) {
        let Envelope { from, to, message } = envelope;
        let line = self.message(from, &message);
        self.note(format!("n{to} <- n{from}: {line}"));
        let message = Message::decode(&message.encode()).expect("what was sent can be read");
        self.input(to, Input::Message(NodeId(from as u64), message));
    }

    /// Delivers a message built by the test.
    pub(crate) fn inject(&mut self, from: usize, to: usize, message: Message) {
        self.arrive(Envelope { from, to, message });
    }

    /// Delivers a reply built by the test.
    pub(crate) fn inject_reply(
        &mut self,
        from: usize,
        to: usize,
        id: RequestId,
        reply: ReplicaReply,
    ) {
        self.inject(from, to, Message::Reply(id, reply));
    }

    /// Delivers a message built by the test, and takes the replies off the wire.
    pub(crate) fn replies_to(
        &mut self,
        from: usize,
        to: usize,
        message: Message,
    ) -> Vec<ReplicaReply> {
        self.replies_after(|c| c.inject(from, to, message))
    }

    /// Takes the replies that an event causes off the wire. It must cause no other messages.
    pub(crate) fn replies_after(&mut self, event: impl FnOnce(&mut Self)) -> Vec<ReplicaReply> {
        let before = self.wire.len();
        event(self);
        self.wire
            .drain(before..)
            .map(|e| match e.message {
                Message::Reply(_, reply) => reply,
                other => panic!("not a reply: {other:?}"),
            })
            .collect()
    }

    /// Delivers the oldest message from `at` to `other`, and then the reply.
    pub(crate) fn round_trip(&mut self, at: usize, other: usize) {
        self.deliver(at, other);
        self.deliver(other, at);
    }

    /// Delivers a write to a replica, syncs the replica's disk, and delivers its acknowledgement.
    pub(crate) fn replicate(&mut self, at: usize, replica: usize) {
        self.deliver(at, replica);
        self.sync(replica);
        self.deliver(replica, at);
    }

    /// Delivers matching messages until none remain, without syncing any disk.
    pub(crate) fn deliver_all(&mut self, mut is_wanted: impl FnMut(&Envelope) -> bool) {
        while let Some(index) = self.wire.iter().position(&mut is_wanted) {
            self.deliver_nth(index);
        }
    }

    /// Delivers only ownership messages, which lets a waiting exclusive write begin.
    pub(crate) fn grant_ownership(&mut self) {
        let is_grant = |e: &Envelope| {
            matches!(
                e.message,
                Message::Reply(_, ReplicaReply::Done | ReplicaReply::Granted(_))
            )
        };
        self.deliver_all(|e| is_ownership_request(e) || is_grant(e));
    }

    /// Delivers messages in the order in which they were sent, and syncs disks, until nothing is
    /// left to do.
    pub(crate) fn settle(&mut self) {
        loop {
            if !self.wire.is_empty() {
                self.deliver_nth(0);
                continue;
            }
            if !self.sync_one() && !self.prefetch_all() {
                return;
            }
        }
    }

    /// Like [`Cluster::settle`], but leaves messages that match `is_held` in flight.
    pub(crate) fn settle_without(&mut self, mut is_held: impl FnMut(&Envelope) -> bool) {
        loop {
            self.deliver_all(|e| !is_held(e));
            let unsynced: Vec<usize> = (0..self.disks.len())
                .filter(|at| !self.failed[*at] && self.is_unsynced(*at))
                .collect();
            if unsynced.is_empty() && !self.prefetch_all() {
                return;
            }
            for at in unsynced {
                self.sync(at);
            }
        }
    }

    /// Like [`Cluster::settle`], but does not sync the disk of node `slow`.
    pub(crate) fn settle_without_disk(&mut self, slow: usize) {
        loop {
            self.deliver_all(|_| true);
            match (0..self.nodes.len()).find(|at| *at != slow && self.is_unsynced(*at)) {
                Some(at) => self.sync(at),
                None => return,
            }
        }
    }

    /// Drops all in-flight messages from one node to another.
    pub(crate) fn lose(&mut self, from: usize, to: usize) {
        self.note(format!("lost: n{from} -> n{to}"));
        self.wire.retain(|e| !e.has_endpoints(from, to));
    }

    /// Drops all in-flight bucket tables.
    pub(crate) fn lose_bucket_tables(&mut self) {
        self.wire
            .retain(|e| !matches!(e.message, Message::Reply(_, ReplicaReply::Buckets(_))));
    }

    /// Takes matching messages off the wire, so that the test can deliver them later.
    pub(crate) fn hold(&mut self, mut is_held: impl FnMut(&Envelope) -> bool) -> Vec<Envelope> {
        self.wire.extract_if(.., |e| is_held(e)).collect()
    }

    /// Returns the recipients of matching in-flight messages, in send order.
    pub(crate) fn recipients(&self, is_wanted: impl Fn(&Envelope) -> bool) -> Vec<usize> {
        self.wire
            .iter()
            .filter(|e| is_wanted(e))
            .map(|e| e.to)
            .collect()
    }

    /// Returns the number of matching in-flight messages.
    pub(crate) fn in_flight(&self, is_wanted: impl Fn(&Envelope) -> bool) -> usize {
        self.recipients(is_wanted).len()
    }

    /// The id of the oldest request on the wire from one node to another.
    pub(crate) fn request_id(&self, from: usize, to: usize) -> RequestId {
        let oldest = self.wire.iter().find(|e| e.has_endpoints(from, to));
        match oldest.map(|e| &e.message) {
            Some(Message::Replica(id, ..) | Message::Request(id, ..)) => *id,
            other => panic!("n{from} asked n{to} nothing: {other:?}"),
        }
    }
}
