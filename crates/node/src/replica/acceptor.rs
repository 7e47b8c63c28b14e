//! The Paxos acceptor of each linearizable vnode (rule L4 in `docs/design/linearizable.md`).
//!
//! *Invariant:* a vote is sent only when the row and the merges on which it is based are synced.

use quorate_protocol::{
    AcceptorRow, Ballot, MergeRequest, Phase, Proposal, Rejection, ReplicaReply, VnodeId, Vote,
};
use quorate_storage::{Batch, DurabilityLevel, StorageError};

use crate::replica::Replica;
use crate::replica::disk::commits::CommitBarrier;
use crate::replica::rows::meta;
use crate::replica::write::merge::MergeSource;

/// A log counts as stalled after this many calls to [`Replica::stalled_logs`] without a vote.
const STALLED_AFTER_CHECKS: u32 = 5;
/// The maximum backoff between two attempts to resume a large stalled log, in calls to
/// [`Replica::stalled_logs`].
const STALLED_AFTER_CHECKS_MAX: u32 = 120;

/// A log above this size is *large*: an acceptor reports its size before sending it in a promise.
pub(crate) const SMALL_LOG_BYTES_MAX: u32 = 16 << 10;

/// The state of one acceptor.
#[derive(Debug, Default)]
pub(super) struct Acceptor {
    row: AcceptorRow,
    /// The last commit for which votes must wait.
    due: Option<CommitBarrier>,
    checks_since_vote: u32,
    checks_since_proposal: u32,
}

impl Acceptor {
    fn has_large_log(&self) -> bool {
        self.row.accepted.bytes() > SMALL_LOG_BYTES_MAX as usize
    }

    /// Whether to try to resume the log now. Each attempt to resume a large log may transfer its
    /// records, so the backoff grows with the log's age: each attempt happens at about four times
    /// the age of the previous one.
    fn is_stalled(&self) -> bool {
        let backoff = (self.checks_since_proposal / 4 * 3).min(STALLED_AFTER_CHECKS_MAX);
        self.checks_since_vote > STALLED_AFTER_CHECKS
            && (self.checks_since_vote > backoff || !self.has_large_log())
    }
}

impl<W> Replica<W> {
    /// Loads all acceptor rows. Returns false if one of them is corrupt. The caller must then
    /// record a loss of state, and call [`Replica::delete_acceptor_rows`].
    pub(crate) fn load_acceptors(&mut self) -> Result<bool, StorageError> {
        let rows = match meta::acceptor_rows(self.storage()) {
            Err(StorageError::Corrupt { .. }) => return Ok(false),
            rows => rows?,
        };
        for (vnode, row) in rows {
            self.acceptors.entry(vnode).or_default().row = row;
        }
        Ok(true)
    }

    pub(crate) fn delete_acceptor_rows(&mut self) {
        let mut batch = Batch::new();
        meta::delete_acceptor_rows(&mut batch);
        self.disk.commit_unchecked(batch, DurabilityLevel::Written);
    }

    /// Returns the persistent state of all acceptors.
    pub(crate) fn acceptor_rows(&self) -> impl Iterator<Item = (VnodeId, &AcceptorRow)> {
        self.acceptors
            .iter()
            .map(|(id, acceptor)| (*id, &acceptor.row))
    }

    pub(crate) fn acceptor_row(&self, vnode: VnodeId) -> Option<&AcceptorRow> {
        self.acceptors.get(&vnode).map(|acceptor| &acceptor.row)
    }

    /// Returns the promised ballot. The acceptor rejects all lower ones.
    pub(crate) fn promised(&self, vnode: VnodeId) -> Ballot {
        let row = self.acceptor_row(vnode);
        row.map(|row| row.promised).unwrap_or_default()
    }

    /// Casts a vote and commits the updated row. The caller must first merge the chosen entries of
    /// an `Accept`, and then pass the vote to [`Replica::reply_when_vote_synced`].
    pub(crate) fn vote(&mut self, vnode: VnodeId, phase: &Phase) -> Result<Vote, Rejection> {
        self.disk.check_disk()?;
        let acceptor = self.acceptors.entry(vnode).or_default();
        acceptor.checks_since_vote = 0;
        if phase.ballot() < acceptor.row.promised {
            return Ok(Vote::Rejected(acceptor.row.promised));
        }
        Ok(match phase {
            Phase::Prepare {
                ballot,
                known,
                bytes_max,
            } => {
                let accepted = acceptor.row.accepted.clone_unless_known(*known);
                let bytes = accepted.bytes() as u32;
                self.advance_acceptor_row(vnode, *ballot, &Proposal::default());
                if bytes > *bytes_max {
                    Vote::LogTooLarge(bytes)
                } else {
                    Vote::Promised(Box::new(accepted))
                }
            }
            Phase::Accept { proposal, .. } => {
                self.advance_acceptor_row(vnode, proposal.ballot, proposal);
                Vote::Accepted
            }
        })
    }

    /// Merges the row of another acceptor into this one (rule L11).
    pub(crate) fn merge_acceptor_row(
        &mut self,
        vnode: VnodeId,
        theirs: &AcceptorRow,
    ) -> Result<(), Rejection> {
        self.disk.check_disk()?;
        self.advance_acceptor_row(vnode, theirs.promised, &theirs.accepted);
        Ok(())
    }

    /// Advances the acceptor's row to at least `promised` and `proposal`, and commits any change.
    fn advance_acceptor_row(&mut self, vnode: VnodeId, promised: Ballot, proposal: &Proposal) {
        let acceptor = self.acceptors.entry(vnode).or_default();
        let row = &mut acceptor.row;
        let is_new = promised > row.promised || proposal.version() > row.accepted.version();
        if proposal.supersedes(&row.accepted) {
            row.accepted = proposal.clone();
            acceptor.checks_since_proposal = 0;
        } else if !is_new {
            return;
        }
        row.promised = row.promised.max(promised);
        let mut batch = Batch::new();
        meta::put_acceptor_row(vnode, row, &mut batch);
        if is_new {
            self.disk.commit_numbered(batch, DurabilityLevel::Synced);
            let due = self.disk.last_barrier(DurabilityLevel::Synced);
            self.acceptors.entry(vnode).or_default().due = Some(due);
        } else {
            // A truncation needs no sync, because the longer log is valid too.
            self.disk.commit_unchecked(batch, DurabilityLevel::Written);
        }
    }

    /// Merges chosen deltas into the records. Neither a full nor a slow disk rejects them.
    pub(crate) fn merge_chosen(&mut self, entry: &MergeRequest) -> Result<(), Rejection> {
        let due = self.merge_from(entry, MergeSource::Chosen)?;
        self.acceptors.entry(entry.vnode).or_default().due = Some(due);
        Ok(())
    }

    /// Defers a vote until the acceptor's row and merged entries are synced. Returns the reply
    /// immediately if they already are.
    pub(crate) fn reply_when_vote_synced(
        &mut self,
        vnode: VnodeId,
        vote: Vote,
        waiter: W,
    ) -> Option<(W, ReplicaReply)> {
        let reply = ReplicaReply::Vote(vote);
        match self.acceptors.get(&vnode).and_then(|acceptor| acceptor.due) {
            Some(due) => self.disk.reply_when_synced(due, reply, waiter),
            None => Some((waiter, reply)),
        }
    }

    /// Whether a vnode has had the same large log for over a second, as on a slow link.
    pub(crate) fn has_slow_log(&self, vnode: VnodeId) -> bool {
        self.acceptors
            .get(&vnode)
            .is_some_and(|acceptor| acceptor.checks_since_proposal > 1 && acceptor.has_large_log())
    }

    /// Returns the vnodes that have log entries but no active proposer. Call this once a second.
    pub(crate) fn stalled_logs(&mut self) -> Vec<VnodeId> {
        let mut stalled = Vec::new();
        for (vnode, acceptor) in &mut self.acceptors {
            let has_entries = !acceptor.row.accepted.log.is_empty();
            acceptor.checks_since_vote += u32::from(has_entries);
            acceptor.checks_since_proposal += u32::from(has_entries);
            if acceptor.is_stalled() {
                acceptor.checks_since_vote = 0;
                stalled.push(*vnode);
            }
        }
        stalled
    }
}
