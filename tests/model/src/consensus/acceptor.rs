//! The acceptor row and the record of one replica (L4, L8).

use std::cmp::Reverse;

use super::{Bounds, Defect, Deltas};

/// Twice the number of a round, plus the index of its proposer. No proposer uses 0.
pub(super) type Ballot = u8;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Proposal {
    pub(super) ballot: Ballot,
    /// Rises with each entry. A truncation does not change it.
    pub(super) sequence: u8,
    pub(super) log: Deltas,
}

impl Proposal {
    /// Replaces this proposal if the other one is greater.
    pub(super) fn merge(&mut self, other: Proposal) {
        let rank = |p: &Proposal| (p.ballot, p.sequence, Reverse(p.log.count_ones()));
        if rank(&other) > rank(self) {
            *self = other;
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Request {
    Prepare(Ballot),
    Accept { proposal: Proposal, chosen: Deltas },
}

impl Request {
    pub(super) fn ballot(self) -> Ballot {
        match self {
            Request::Prepare(ballot) => ballot,
            Request::Accept { proposal, .. } => proposal.ballot,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Acceptor {
    pub(super) promised: Ballot,
    pub(super) accepted: Proposal,
    /// The deltas that the replica has merged.
    pub(super) record: Deltas,
}

impl Acceptor {
    /// Stores a request. Returns whether the acceptor votes for it.
    pub(super) fn handle(&mut self, bounds: &Bounds, request: Request) -> bool {
        if request.ballot() < self.promised {
            return false;
        }
        self.promised = request.ballot();
        if let Request::Accept { proposal, chosen } = request {
            self.accepted.merge(proposal);
            self.record |= chosen;
            if bounds.has(Defect::StaleAcceptOverwrites) {
                self.accepted = proposal;
            }
        }
        true
    }

    pub(super) fn merge_row(&mut self, other: Acceptor) {
        self.promised = self.promised.max(other.promised);
        self.accepted.merge(other.accepted);
    }
}
