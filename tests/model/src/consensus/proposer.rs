//! The volatile state of an owner: its term, its log and its round (L3, L5 to L10).

use super::acceptor::{Ballot, Proposal, Request};
use super::history::{History, Outcome};
use super::{Bounds, Defect, Deltas, Nodes};

/// The requests that an owner computes for one `Accept` round, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Batch {
    /// The round only finishes the log.
    Empty,
    /// One get.
    Read,
    /// One write.
    Write,
    /// A get, and then a write.
    ReadWrite,
    /// A write, and then a get that shows it. A get that finds an expired value is such a batch:
    /// the write is its removal (L13).
    WriteRead,
    /// Two writes.
    TwoWrites,
}

impl Batch {
    pub(super) const ALL: [Batch; 6] = [
        Batch::Empty,
        Batch::Read,
        Batch::Write,
        Batch::ReadWrite,
        Batch::WriteRead,
        Batch::TwoWrites,
    ];

    pub(super) fn reads(self) -> u8 {
        matches!(self, Batch::Read | Batch::ReadWrite | Batch::WriteRead).into()
    }

    pub(super) fn writes(self) -> u8 {
        match self {
            Batch::Empty | Batch::Read => 0,
            Batch::Write | Batch::ReadWrite | Batch::WriteRead => 1,
            Batch::TwoWrites => 2,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Round {
    pub(super) request: Request,
    pub(super) votes: Nodes,
    /// The greatest proposal among the promises.
    pub(super) greatest: Proposal,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Proposer {
    /// The log of the term, with the latest ballot that a majority has promised.
    pub(super) proposal: Proposal,
    /// Whether the owner may still use this ballot.
    pub(super) has_ballot: bool,
    pub(super) round: Option<Round>,
    /// The replicas whose records the owner has read in this term.
    pub(super) sources: Nodes,
    pub(super) is_caught_up: bool,
    /// The prefix of the log that is chosen.
    chosen: Deltas,
    /// The entries whose clients wait for this owner.
    waiting: Deltas,
    /// The get that waits for its round.
    read: Option<Outcome>,
}

impl Proposer {
    /// Whether the owner has a reason to begin an `Accept` round with this batch, and may do so.
    pub(super) fn may_propose(&self, bounds: &Bounds, batch: Batch, stored: Proposal) -> bool {
        if !self.has_ballot || self.round.is_some() {
            return false;
        }
        if batch == Batch::Empty {
            return self.proposal.log != 0 || self.read.is_some() || self.proposal != stored;
        }
        (self.is_caught_up || bounds.has(Defect::NoCatchUp))
            && (self.chosen == self.proposal.log || bounds.has(Defect::ComputesBeforeChosen))
            && (self.read.is_none() || batch.reads() == 0)
    }

    /// Merges the chosen entries into the owner's record, and computes a batch on it.
    pub(super) fn propose(
        &mut self,
        bounds: &Bounds,
        batch: Batch,
        record: &mut Deltas,
        history: &mut History,
    ) -> Request {
        *record |= self.chosen;
        let mut view = *record;
        if matches!(batch, Batch::Read | Batch::ReadWrite) {
            self.read = Some(history.read(view));
        }
        for _ in 0..batch.writes() {
            let clock = bounds.clocks[usize::from(self.proposal.ballot % 2)];
            self.proposal.sequence = clock.max(self.proposal.sequence + 1);
            let token = if bounds.has(Defect::TokenIsClock) {
                clock
            } else {
                self.proposal.sequence
            };
            let delta = history.write(view, token);
            view |= delta;
            if batch == Batch::WriteRead && bounds.has(Defect::UnloggedExpiry) {
                continue;
            }
            self.proposal.log |= delta;
            self.waiting |= delta;
        }
        if batch == Batch::WriteRead {
            self.read = Some(history.read(view));
        }
        match bounds.without {
            Some(Defect::UnconfirmedRead) => self.respond_to_read(history),
            Some(Defect::MergeBeforeChosen) => *record = view,
            Some(Defect::TrimsEarly) => self.proposal.log &= !std::mem::take(&mut self.chosen),
            _ => {}
        }
        history.publish(*record);
        Request::Accept {
            proposal: self.proposal,
            chosen: self.chosen,
        }
    }

    /// Ends a `Prepare` round that has its quorum.
    pub(super) fn adopt(&mut self, bounds: &Bounds, ballot: Ballot, greatest: Proposal) {
        let previous = *self;
        let had_term = previous.proposal.ballot != 0;
        if !had_term || greatest.ballot != previous.proposal.ballot {
            *self = Proposer {
                proposal: greatest,
                ..Proposer::default()
            };
            if bounds.has(Defect::ReadsBeforePromise)
                || bounds.has(Defect::ContinuesForeignTerm) && had_term
            {
                self.is_caught_up = previous.is_caught_up;
            }
            if bounds.has(Defect::MergesAdopted) {
                self.chosen = greatest.log;
            }
        }
        self.proposal.ballot = ballot;
        self.has_ballot = true;
        self.round = None;
    }

    /// Ends an `Accept` round that has its quorum. Returns whether a client got a response.
    pub(super) fn commit(&mut self, history: &mut History) -> bool {
        let merged = self.chosen;
        let had_read = self.read.is_some();
        let acknowledged = merged & self.waiting;
        self.proposal.log &= !merged;
        self.waiting &= !merged;
        self.chosen = self.proposal.log;
        self.round = None;
        history.publish(self.chosen);
        history.acknowledge(acknowledged);
        self.respond_to_read(history);
        acknowledged != 0 || had_read && self.read.is_none()
    }

    /// Responds to the get, unless it shows an entry that is still in the log.
    fn respond_to_read(&mut self, history: &mut History) {
        let log = self.proposal.log;
        if let Some(read) = self.read.take_if(|read| read.value & log == 0) {
            history.respond(read);
        }
    }
}
