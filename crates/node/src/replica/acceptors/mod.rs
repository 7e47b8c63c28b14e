//! The Paxos acceptor of each linearizable vnode (rule L4 in `docs/design/linearizable.md`).
//!
//! *Invariant:* a vote is sent only when the row and the merges on which it is based are synced.

use std::collections::BTreeMap;

use quorate_protocol::{
    AcceptorRow, Ballot, Phase, Proposal, Rejection, ReplicaReply, VnodeId, Vote,
};
use quorate_storage::{Batch, DurabilityLevel, Storage, StorageError};

use crate::replica::disk::Disk;
use crate::replica::disk::commits::CommitBarrier;
use crate::replica::rows::meta;

/// A log counts as stalled after this many calls to [`Acceptors::stalled_logs`] without a vote.
const STALLED_AFTER_CHECKS: u32 = 5;
/// The maximum backoff between two attempts to resume a large stalled log, in calls to
/// [`Acceptors::stalled_logs`].
const STALLED_AFTER_CHECKS_MAX: u32 = 120;

/// A log above this size is *large*: an acceptor reports its size before sending it in a promise.
pub(crate) const SMALL_LOG_BYTES_MAX: u32 = 16 << 10;

/// The state of one acceptor.
#[derive(Debug, Default)]
struct Acceptor {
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

/// The acceptors of this node, by vnode.
#[derive(Debug, Default)]
pub(crate) struct Acceptors {
    by_vnode: BTreeMap<VnodeId, Acceptor>,
}

impl Acceptors {
    /// Loads all acceptor rows. Returns false if one of them is corrupt.
    pub(super) fn load(&mut self, storage: &dyn Storage) -> Result<bool, StorageError> {
        let rows = match meta::acceptor_rows(storage) {
            Err(StorageError::Corrupt { .. }) => return Ok(false),
            rows => rows?,
        };
        for (vnode, row) in rows {
            self.by_vnode.entry(vnode).or_default().row = row;
        }
        Ok(true)
    }

    /// Forgets a vnode that this node no longer holds.
    pub(super) fn forget(&mut self, vnode: VnodeId) {
        self.by_vnode.remove(&vnode);
    }

    /// Returns the persistent state of all acceptors.
    pub(crate) fn rows(&self) -> impl Iterator<Item = (VnodeId, &AcceptorRow)> {
        self.by_vnode
            .iter()
            .map(|(id, acceptor)| (*id, &acceptor.row))
    }

    pub(crate) fn row(&self, vnode: VnodeId) -> Option<&AcceptorRow> {
        self.by_vnode.get(&vnode).map(|acceptor| &acceptor.row)
    }

    /// Returns the promised ballot. The acceptor rejects all lower ones.
    pub(crate) fn promised(&self, vnode: VnodeId) -> Ballot {
        let row = self.row(vnode);
        row.map(|row| row.promised).unwrap_or_default()
    }

    /// Casts a vote and commits the updated row. The caller must first merge the chosen entries of
    /// an `Accept`, and then pass the vote to [`Acceptors::reply_when_vote_synced`].
    pub(super) fn vote<W>(
        &mut self,
        disk: &mut Disk<W>,
        vnode: VnodeId,
        phase: &Phase,
    ) -> Result<Vote, Rejection> {
        disk.check_disk()?;
        let acceptor = self.by_vnode.entry(vnode).or_default();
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
                self.advance_row(disk, vnode, *ballot, &Proposal::default());
                if bytes > *bytes_max {
                    Vote::LogTooLarge(bytes)
                } else {
                    Vote::Promised(Box::new(accepted))
                }
            }
            Phase::Accept { proposal, .. } => {
                self.advance_row(disk, vnode, proposal.ballot, proposal);
                Vote::Accepted
            }
        })
    }

    /// Merges the row of another acceptor into this one (rule L11).
    pub(super) fn merge_row<W>(
        &mut self,
        disk: &mut Disk<W>,
        vnode: VnodeId,
        theirs: &AcceptorRow,
    ) -> Result<(), Rejection> {
        disk.check_disk()?;
        self.advance_row(disk, vnode, theirs.promised, &theirs.accepted);
        Ok(())
    }

    /// Advances the acceptor's row to at least `promised` and `proposal`, and commits any change.
    fn advance_row<W>(
        &mut self,
        disk: &mut Disk<W>,
        vnode: VnodeId,
        promised: Ballot,
        proposal: &Proposal,
    ) {
        let acceptor = self.by_vnode.entry(vnode).or_default();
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
            disk.commit_numbered(batch, DurabilityLevel::Synced);
            let due = disk.last_barrier(DurabilityLevel::Synced);
            self.defer_votes(vnode, due);
        } else {
            // A truncation needs no sync, because the longer log is valid too.
            disk.commit_unchecked(batch, DurabilityLevel::Written);
        }
    }

    /// Makes the next votes of an acceptor wait for `due`.
    pub(super) fn defer_votes(&mut self, vnode: VnodeId, due: CommitBarrier) {
        self.by_vnode.entry(vnode).or_default().due = Some(due);
    }

    /// Defers a vote until the acceptor's row and merged entries are synced. Returns the reply
    /// immediately if they already are.
    pub(super) fn reply_when_vote_synced<W>(
        &mut self,
        disk: &mut Disk<W>,
        vnode: VnodeId,
        vote: Vote,
        waiter: W,
    ) -> Option<(W, ReplicaReply)> {
        let reply = ReplicaReply::Vote(vote);
        match self.by_vnode.get(&vnode).and_then(|acceptor| acceptor.due) {
            Some(due) => disk.reply_when_synced(due, reply, waiter),
            None => Some((waiter, reply)),
        }
    }

    /// Whether a vnode has had the same large log for over a second, as on a slow link.
    pub(crate) fn has_slow_log(&self, vnode: VnodeId) -> bool {
        self.by_vnode
            .get(&vnode)
            .is_some_and(|acceptor| acceptor.checks_since_proposal > 1 && acceptor.has_large_log())
    }

    /// Returns the vnodes that have log entries but no active proposer. Call this once a second.
    pub(crate) fn stalled_logs(&mut self) -> Vec<VnodeId> {
        let mut stalled = Vec::new();
        for (vnode, acceptor) in &mut self.by_vnode {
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

#[cfg(test)]
mod tests;
