//! Creates linearizable buckets, and runs their rounds one by one.

use quorate_node::Caller;
use quorate_protocol::{
    AcceptorRow, BucketAction, BucketKind, ConsensusRequest, Consistency, Message, Phase,
    PropertyChanges, ReplicaReply, ReplicaRequest, Request, VnodeId,
};
use quorate_ring::Keyspace;

use super::*;

/// The properties of a linearizable bucket of this kind.
pub(crate) fn linearizable(kind: BucketKind) -> PropertyChanges {
    PropertyChanges {
        consistency: Some(Consistency::Linearizable),
        ..with_kind(kind)
    }
}

impl Envelope {
    pub(crate) fn as_consensus(&self) -> Option<&ConsensusRequest> {
        match &self.message {
            Message::Replica(_, _, ReplicaRequest::Consensus(request)) => Some(request),
            _ => None,
        }
    }
}

pub(crate) fn is_accept(e: &Envelope) -> bool {
    e.as_consensus()
        .is_some_and(|request| matches!(request.phase, Phase::Accept { .. }))
}

pub(crate) fn is_vote(e: &Envelope) -> bool {
    matches!(e.message, Message::Reply(_, ReplicaReply::Vote(_)))
}

impl Cluster {
    /// Sets the clocks, and creates the bucket with these properties.
    pub(crate) fn with_bucket(mut self, properties: PropertyChanges) -> Self {
        self.quietly(|c| {
            c.advance_clocks(MS);
            c.run_for(2 * SECOND);
            let create = bucket(BUCKET, BucketAction::Create(properties));
            c.call_and_wait(0, create).bucket();
        });
        self.warmed_up()
    }

    /// Submits a request and settles the cluster, but leaves the next `Accept` in flight.
    #[track_caller]
    pub(crate) fn propose(&mut self, at: usize, request: Request) -> Caller {
        let caller = self.submit(at, request);
        self.settle_without(is_accept);
        assert!(self.in_flight(is_accept) > 0, "no round has begun");
        caller
    }

    /// Delivers each in-flight `Accept` and the resulting votes. Leaves the next `Accept` in
    /// flight.
    pub(crate) fn finish_round(&mut self) {
        for accept in self.hold(is_accept) {
            self.arrive(accept);
        }
        self.settle_without(is_accept);
    }

    /// Takes the `Accept` for one acceptor off the wire, and drops those for the others.
    #[track_caller]
    pub(crate) fn take_accept(&mut self, to: usize) -> Envelope {
        let accept = self.hold(is_accept).into_iter().find(|e| e.to == to);
        accept.expect("an accept is on its way")
    }

    /// Delivers a proposer's request, syncs the acceptor, and takes its reply off the wire.
    #[track_caller]
    pub(crate) fn reply_to_proposer(&mut self, request: Envelope) -> ReplicaReply {
        let Message::Replica(request_id, ..) = request.message else {
            panic!("{request:?} is no request");
        };
        let acceptor = request.to;
        self.arrive(request);
        self.sync(acceptor);
        let mut replies = self.hold(|e| {
            e.from == acceptor && matches!(e.message, Message::Reply(id, _) if id == request_id)
        });
        match replies.pop().map(|e| e.message) {
            Some(Message::Reply(_, reply)) => reply,
            _ => panic!("n{acceptor} has not replied"),
        }
    }

    /// Drops all messages to and from a node. Only its peers detect the failure.
    pub(crate) fn isolate(&mut self, node: usize) {
        self.disconnected.insert(node);
        self.wire.retain(|e| !e.involves(node));
        for other in (0..self.nodes.len()).filter(|n| *n != node) {
            self.down(other, node);
        }
    }

    /// Reverts [`Cluster::isolate`], without notifying the isolated node.
    pub(crate) fn end_isolation(&mut self, node: usize) {
        self.disconnected.remove(&node);
        for other in (0..self.nodes.len()).filter(|n| *n != node) {
            self.up(other, node);
        }
    }

    /// A node's acceptor row for [`KEY`], in a bucket with three replicas in one region.
    pub(crate) fn acceptor(&self, at: usize) -> AcceptorRow {
        let regions = Some(vec!["here".to_owned()]);
        let mut keyspace = Keyspace::new(3, regions).expect("a sound keyspace");
        keyspace.is_linearizable = true;
        let vnode = VnodeId {
            partition: self.vnode(KEY).partition,
            keyspace: keyspace.id(),
        };
        let row = self.nodes[at].inspect().acceptor_row(vnode);
        row.unwrap_or_default()
    }

    /// The number of entries in the logs of all nodes.
    pub(crate) fn log_entries(&self) -> usize {
        self.nodes
            .iter()
            .map(|node| node.inspect().log_entries())
            .sum()
    }
}
