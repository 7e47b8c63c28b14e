//! Observes Paxos messages to check that only chosen entries are merged (rule L8), and applies the
//! mutants for linearizable buckets.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_causal::{Dot, Record};
use quorate_protocol::{
    AcceptorRow, KeyChange, MaintenanceReply, Phase, Proposal, ReplicaReply, RequestId, VnodeId,
    Vote,
};
use quorate_ring::{Keyspace, KeyspaceId};

use super::objects::bucket_name;
use super::*;
use crate::profile::Mutant;

/// A value that an acceptor has received before a majority had it.
struct UncommittedProposal {
    node: usize,
    change: KeyChange,
    dot: Dot,
}

/// Tracks the Paxos proposals that are observed on the network.
#[derive(Default)]
pub(super) struct ProposalTracker {
    /// The nodes that have sent or received each value in an `Accept`. Only they can have voted for
    /// it.
    voters: BTreeMap<Dot, BTreeSet<usize>>,
    /// The smallest majority that may have chosen each value. Layout changes alter it.
    majorities: BTreeMap<Dot, usize>,
    /// The values in the previous message that are not chosen. They are checked once the recipient
    /// has handled that message.
    unchosen: Vec<UncommittedProposal>,
    /// The keyspaces of all buckets so far.
    sets: BTreeMap<KeyspaceId, Keyspace>,
    /// The sender and id of each request for which a mutant turns a rejection into a vote.
    unrejectable: BTreeSet<(usize, RequestId)>,
}

fn live_dots(record: &Bytes) -> Vec<Dot> {
    let record = Record::decode(record).unwrap_or_default();
    record.live().iter().map(|value| value.range.dot).collect()
}

impl UncommittedProposal {
    fn is_stored(&self, world: &World) -> bool {
        let id = self.change.bucket.with_generation(0);
        let mut buckets = BucketKind::ALL.into_iter().map(bucket_name);
        let bucket = buckets.find(|name| BucketId::new(name, 0) == id);
        let key = String::from_utf8_lossy(&self.change.key);
        let (Some(bucket), Some(node)) = (bucket, &world.cluster.hosts[self.node].node) else {
            return false;
        };
        let stored = node.inspect().stored(&bucket, &key);
        stored.is_some_and(|record| live_dots(&record).contains(&self.dot))
    }
}

impl ProposalTracker {
    /// The smallest majority of a vnode in any layout that these two nodes use.
    fn majority(&mut self, world: &World, from: usize, to: usize, vnode: VnodeId) -> usize {
        if !self.sets.contains_key(&vnode.keyspace) {
            let keyspaces = world.cluster.keyspaces().into_iter();
            self.sets
                .extend(keyspaces.map(|keyspace| (keyspace.id(), keyspace)));
        }
        let Some(keyspace) = self.sets.get(&vnode.keyspace) else {
            return 1;
        };
        let nodes = [from, to].map(|i| world.cluster.hosts[i].node.as_ref());
        let layouts = nodes.iter().flatten().flat_map(|node| node.layouts().all());
        let replicas = layouts.map(|layout| layout.primaries(vnode.partition, keyspace).len());
        replicas.min().unwrap_or(0) / 2 + 1
    }

    /// Checks a message that is about to be delivered, and the effects of the previous one.
    pub(super) fn check(&mut self, world: &mut World, from: usize, to: usize, message: &Message) {
        for value in std::mem::take(&mut self.unchosen) {
            if value.is_stored(world) {
                world.violations.push(format!(
                    "key {:?}: node {} has merged {} at {}, but it is not chosen",
                    value.change.key, value.node, value.dot, world.now
                ));
            }
        }
        let Message::Replica(_, _, ReplicaRequest::Consensus(request)) = message else {
            return;
        };
        let majority = self.majority(world, from, to, request.vnode);
        let chosen: usize = request.chosen().iter().map(|e| e.changes.len()).sum();
        for (index, change) in request.changes().enumerate() {
            for dot in live_dots(&change.record) {
                let smallest = self.majorities.entry(dot).or_insert(majority);
                *smallest = majority.min(*smallest);
                let majority = *smallest;
                let voters = self.voters.entry(dot).or_default();
                voters.insert(from);
                if index < chosen && voters.len() < majority {
                    world.violations.push(format!(
                        "key {:?}: node {from} calls {dot} chosen at {}; voters: {voters:?}",
                        change.key, world.now
                    ));
                }
                voters.insert(to);
                if voters.len() < majority {
                    self.unchosen.push(UncommittedProposal {
                        node: to,
                        change: change.clone(),
                        dot,
                    });
                }
            }
        }
    }

    /// Applies the mutant to a message that is about to be delivered.
    pub(super) fn mutate(&mut self, world: &World, from: usize, to: usize, message: &mut Message) {
        let Some(mutant) = world.profile.mutant else {
            return;
        };
        match message {
            Message::Replica(id, header, ReplicaRequest::Consensus(request)) => {
                if mutant == Mutant::UnfencedVote
                    && let Some(node) = &world.cluster.hosts[to].node
                {
                    header.layout_version = node.layouts().newest().version();
                }
                let Phase::Accept {
                    proposal, chosen, ..
                } = &mut request.phase
                else {
                    return;
                };
                match mutant {
                    Mutant::MergeBeforeChosen => *chosen = proposal.log.len() as u32,
                    Mutant::TrimsEarly => *chosen = 0,
                    Mutant::TearEntries => {
                        for entry in &mut proposal.log {
                            entry.changes.truncate(1);
                        }
                    }
                    _ => {}
                }
                let confirms_read = mutant == Mutant::UnconfirmedRead && proposal.log.is_empty();
                if confirms_read || mutant == Mutant::IgnoresPromise {
                    self.unrejectable.insert((from, *id));
                } else {
                    // Remove any stale entry, because a request of an earlier Paxos round may have
                    // had the same id.
                    self.unrejectable.remove(&(from, *id));
                }
            }
            Message::Reply(id, reply) => match (mutant, &mut *reply) {
                (Mutant::IgnoresAccepted, ReplicaReply::Vote(Vote::Promised(proposal))) => {
                    **proposal = Proposal::default();
                }
                (_, ReplicaReply::Vote(Vote::Rejected(_)))
                    if self.unrejectable.contains(&(to, *id)) =>
                {
                    *reply = ReplicaReply::Vote(Vote::Accepted);
                }
                (Mutant::NoCatchUp, ReplicaReply::Record(_) | ReplicaReply::Digest(_)) => {
                    *reply = ReplicaReply::Record(Bytes::new());
                }
                (Mutant::RowNotCopied, ReplicaReply::Maintenance(response)) => {
                    if let MaintenanceReply::Root(_, _, Some(report)) = &mut **response {
                        report.row = AcceptorRow::default();
                    }
                }
                _ => {}
            },
            _ => {}
        }
    }
}
