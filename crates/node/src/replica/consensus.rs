//! The replica's side of linearizable buckets: votes, and merges the chosen entries.

use quorate_protocol::{AcceptorRow, MergeRequest, Phase, Rejection, ReplicaReply, VnodeId, Vote};
use quorate_storage::{Batch, DurabilityLevel, StorageError};

use crate::replica::Replica;
use crate::replica::acceptors::Acceptors;
use crate::replica::rows::meta;
use crate::replica::write::merge::MergeSource;

impl<W> Replica<W> {
    /// Loads all acceptor rows. Returns false if one of them is corrupt. The caller must then
    /// record a loss of state, and call [`Replica::delete_acceptor_rows`].
    pub(crate) fn load_acceptors(&mut self) -> Result<bool, StorageError> {
        self.acceptors.load(self.disk.storage())
    }

    pub(crate) fn delete_acceptor_rows(&mut self) {
        self.acceptors = Acceptors::default();
        let mut batch = Batch::new();
        meta::delete_acceptor_rows(&mut batch);
        self.disk.commit_unchecked(batch, DurabilityLevel::Written);
    }

    /// Merges chosen deltas into the records. Neither a full nor a slow disk rejects them.
    pub(crate) fn merge_chosen(&mut self, entry: &MergeRequest) -> Result<(), Rejection> {
        let due = self.merge_from(entry, MergeSource::Chosen)?;
        self.acceptors.defer_votes(entry.vnode, due);
        Ok(())
    }

    /// See [`vote`](crate::replica::acceptors::Acceptors::vote).
    pub(crate) fn vote(&mut self, vnode: VnodeId, phase: &Phase) -> Result<Vote, Rejection> {
        self.acceptors.vote(&mut self.disk, vnode, phase)
    }

    /// See [`merge_row`](crate::replica::acceptors::Acceptors::merge_row).
    pub(crate) fn merge_acceptor_row(
        &mut self,
        vnode: VnodeId,
        theirs: &AcceptorRow,
    ) -> Result<(), Rejection> {
        self.acceptors.merge_row(&mut self.disk, vnode, theirs)
    }

    /// See `Acceptors::reply_when_vote_synced`.
    pub(crate) fn reply_when_vote_synced(
        &mut self,
        vnode: VnodeId,
        vote: Vote,
        waiter: W,
    ) -> Option<(W, ReplicaReply)> {
        self.acceptors
            .reply_when_vote_synced(&mut self.disk, vnode, vote, waiter)
    }
}
