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
            Message::Replica(_, _, ReplicaRequest::Consensus(asked)) => Some(asked),
            _ => None,
        }
    }
}

pub(crate) fn is_accept(e: &Envelope) -> bool {
    let asked = e.as_consensus();
    asked.is_some_and(|asked| matches!(asked.phase, Phase::Accept { .. }))
}

pub(crate) fn is_vote(e: &Envelope) -> bool {
    matches!(e.message, Message::Reply(_, ReplicaReply::Vote(_)))
}

impl Cluster {
    /// The nodes know the time, and have created the bucket with these properties.
    pub(crate) fn with_bucket(mut self, properties: PropertyChanges) -> Self {
        self.quietly(|c| {
            c.advance_clocks(MS);
            c.run_for(2 * SECOND);
            let create = bucket(BUCKET, BucketAction::Create(properties));
            c.call_and_wait(0, create).bucket();
        });
        self.rested()
    }

    /// A client sends a request. The cluster settles, but the next `Accept` stays on the wire.
    #[track_caller]
    pub(crate) fn propose(&mut self, at: usize, request: Request) -> Caller {
        let caller = self.submit(at, request);
        self.settle_without(is_accept);
        assert!(self.in_flight(is_accept) > 0, "no round has begun");
        caller
    }

    /// Delivers each `Accept` on the wire, and the votes. The next `Accept` stays on the wire.
    pub(crate) fn finish_round(&mut self) {
        for accept in self.hold(is_accept) {
            self.arrive(accept);
        }
        self.settle_without(is_accept);
    }

    /// Takes the `Accept` for one acceptor off the wire, and loses those for the others.
    #[track_caller]
    pub(crate) fn take_accept(&mut self, to: usize) -> Envelope {
        let accept = self.hold(is_accept).into_iter().find(|e| e.to == to);
        accept.expect("an accept is on its way")
    }

    /// Delivers the request of a proposer, syncs the acceptor, and takes its reply off the wire.
    #[track_caller]
    pub(crate) fn reply_to_proposer(&mut self, request: Envelope) -> ReplicaReply {
        let Message::Replica(asked, ..) = request.message else {
            panic!("{request:?} is no request");
        };
        let acceptor = request.to;
        self.arrive(request);
        self.sync(acceptor);
        let mut replies = self.hold(|e| {
            e.from == acceptor && matches!(e.message, Message::Reply(id, _) if id == asked)
        });
        match replies.pop().map(|e| e.message) {
            Some(Message::Reply(_, reply)) => reply,
            _ => panic!("n{acceptor} has not replied"),
        }
    }

    /// All messages from and to a node are lost. Only the other nodes notice that.
    pub(crate) fn isolate(&mut self, node: usize) {
        self.disconnected.insert(node);
        self.wire.retain(|e| !e.involves(node));
        for other in (0..self.nodes.len()).filter(|n| *n != node) {
            self.down(other, node);
        }
    }

    /// Ends [`Cluster::isolate`]. The node itself notices nothing.
    pub(crate) fn end_isolation(&mut self, node: usize) {
        self.disconnected.remove(&node);
        for other in (0..self.nodes.len()).filter(|n| *n != node) {
            self.up(other, node);
        }
    }

    /// A node's acceptor row for [`KEY`], in a bucket with three replicas in one region.
    pub(crate) fn acceptor(&self, at: usize) -> AcceptorRow {
        let regions = Some(vec!["here".to_owned()]);
        let mut set = Keyspace::new(3, regions).expect("a sound keyspace");
        set.is_linearizable = true;
        let vnode = VnodeId {
            partition: self.vnode(KEY).partition,
            keyspace: set.id(),
        };
        let row = self.nodes[at].inspect().acceptor_row(vnode);
        row.unwrap_or_default()
    }

    /// The number of entries in the logs of all nodes.
    pub(crate) fn log_entries(&self) -> usize {
        let nodes = self.nodes.iter();
        nodes.map(|node| node.inspect().log_entries()).sum()
    }
}
