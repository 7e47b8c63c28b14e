//! The messages and the stored state of Multi-Paxos (Lamport, 2001), which orders the requests of
//! each vnode of a linearizable bucket. `docs/design/linearizable.md` has the rules.

use std::cmp::Reverse;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::codec;
use crate::ids::{BucketId, VnodeId};
use crate::key_change::KeyChange;
use crate::layouts::Ballot;

/// An entry of the Paxos log: the deltas of one write.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct LogEntry {
    /// One change for each key.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub changes: Vec<KeyChange>,
}

/// The value on which the acceptors of a vnode vote.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct Proposal {
    /// The ballot of the proposer.
    pub ballot: Ballot,
    /// The sequence number, which increases with each log entry and is an upper bound on all
    /// fencing tokens. It is at least the wall-clock time, but must never be interpreted as a time.
    pub sequence: u64,
    /// The entries that a majority may not have merged yet, the oldest first.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub log: Vec<LogEntry>,
}

/// The ballot and the sequence number of a proposal.
pub type ProposalVersion = (Ballot, u64);

impl Proposal {
    /// The position of a proposal in the order of all proposals of its vnode.
    #[must_use]
    pub fn version(&self) -> ProposalVersion {
        (self.ballot, self.sequence)
    }

    /// Returns the proposal to send to a replica that has version `known`: a clone, or the default
    /// proposal if that replica does not need the log.
    #[must_use]
    pub fn clone_unless_known(&self, known: ProposalVersion) -> Proposal {
        if self.version() > known || self.log.is_empty() {
            self.clone()
        } else {
            Proposal::default()
        }
    }

    /// Whether this proposal replaces another one. Two proposals with the same version differ only
    /// by a truncated prefix, so the shorter log is the later one.
    #[must_use]
    pub fn supersedes(&self, other: &Proposal) -> bool {
        (self.version(), Reverse(self.log.len())) > (other.version(), Reverse(other.log.len()))
    }

    /// The changes of all entries, in the order of the log.
    pub fn changes(&self) -> impl Iterator<Item = &KeyChange> {
        self.log.iter().flat_map(|entry| &entry.changes)
    }

    /// The size of the keys and records in the log, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.changes().map(|c| c.key.len() + c.record.len()).sum()
    }
}

/// An acceptor's persistent state for one vnode.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct AcceptorRow {
    /// The acceptor rejects all lower ballots.
    pub promised: Ballot,
    /// The greatest proposal that the acceptor knows.
    pub accepted: Proposal,
}

impl AcceptorRow {
    /// Returns the storage encoding.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::append(Vec::with_capacity(self.accepted.bytes() + 128), self)
    }

    /// Decodes a row.
    ///
    /// # Errors
    /// Returns an error message if the bytes are not a valid row.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        codec::from_bytes(bytes).map_err(|e| format!("invalid acceptor row: {e}"))
    }
}

/// The acceptor state sent at the start of an anti-entropy exchange.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct AcceptorReport {
    /// The acceptor's persistent state.
    pub row: AcceptorRow,
    /// Whether the sender's data can be trusted: its vnode is complete, and its node has passed the
    /// rollback check and has no corrupt record.
    pub is_intact: bool,
}

/// A request from a proposer to an acceptor.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct ConsensusRequest {
    /// The vnode.
    pub vnode: VnodeId,
    /// The Paxos phase, with its arguments.
    pub phase: Phase,
}

/// The two phases of Paxos.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum Phase {
    /// Asks the acceptor to promise to reject lower ballots, and to return its accepted proposal.
    Prepare {
        /// The ballot.
        ballot: Ballot,
        /// The version of the proposal that the proposer already has, so that the acceptor need not
        /// send it. See [`Proposal::clone_unless_known`].
        known: ProposalVersion,
        /// The maximum size of the log in the reply, in bytes. The proposer's retransmission
        /// timeout allows for this size.
        bytes_max: u32,
    },
    /// Asks the acceptor to accept this proposal, and to merge the chosen entries into its records.
    Accept {
        /// The proposal.
        proposal: Proposal,
        /// The number of entries at the start of the proposal's log that are already chosen.
        chosen: u32,
        /// Whether an acceptor with a nearly full disk must use its reserved disk space, because
        /// there would be no majority without its vote.
        uses_reserve: bool,
        /// The bucket generations that the round's requests have used. An acceptor rejects the
        /// proposal if it knows a later generation.
        #[cfg_attr(test, proptest(strategy = "few()"))]
        buckets: Vec<BucketId>,
    },
}

impl Phase {
    /// The ballot of the proposer.
    #[must_use]
    pub fn ballot(&self) -> Ballot {
        match self {
            Phase::Prepare { ballot, .. } => *ballot,
            Phase::Accept { proposal, .. } => proposal.ballot,
        }
    }
}

impl ConsensusRequest {
    /// The changes of all entries in the request.
    pub fn changes(&self) -> impl Iterator<Item = &KeyChange> {
        let log = match &self.phase {
            Phase::Prepare { .. } => &[][..],
            Phase::Accept { proposal, .. } => &proposal.log,
        };
        log.iter().flat_map(|entry| &entry.changes)
    }

    /// The entries that the acceptor has to merge.
    #[must_use]
    pub fn chosen(&self) -> &[LogEntry] {
        match &self.phase {
            Phase::Prepare { .. } => &[],
            Phase::Accept {
                proposal, chosen, ..
            } => proposal.log.get(..*chosen as usize).unwrap_or_default(),
        }
    }

    /// The size of the keys and records in the request, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.changes().map(|c| c.key.len() + c.record.len()).sum()
    }
}

/// An acceptor's reply. All state that the reply depends on has been synced to disk.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum Vote {
    /// The acceptor promised the ballot, and returns its accepted proposal.
    Promised(Box<Proposal>),
    /// The acceptor accepted the proposal and merged the chosen entries.
    Accepted,
    /// The acceptor has already promised this higher ballot.
    Rejected(Ballot),
    /// The acceptor's log has this many bytes, which exceeds the limit in the `Prepare`. The vote
    /// does not count without the log.
    LogTooLarge(u32),
}
