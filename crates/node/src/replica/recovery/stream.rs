//! The receiving side of bulk streaming: merges many records in one commit. `anti_entropy::stream`
//! requests them.

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{KeyRecord, Rejection, VnodeId};
use quorate_storage::Batch;

use crate::replica::Replica;
use crate::replica::rows::{KeyRef, meta};
use crate::replica::write::merge::{MergeBatch, MergeSource};

impl<W> Replica<W> {
    /// Whether the vnode is incomplete, and has neither finished nor skipped its stream.
    pub(crate) fn needs_stream(&self, id: VnodeId) -> bool {
        let vnode = self.vnodes.get(&id);
        vnode.is_some_and(|vnode| vnode.is_incomplete && !vnode.is_filled)
    }

    /// Records that the vnode needs no stream, or has finished one.
    pub(crate) fn mark_stream_done(&mut self, id: VnodeId) {
        self.vnode_state(id).is_filled = true;
    }

    /// The storage key at which an interrupted stream to this vnode continues. `None` if there is
    /// none, or if it cannot be read.
    pub(crate) fn stream_position(&self, id: VnodeId) -> Option<Bytes> {
        meta::stream_position(self.storage(), id).ok()?
    }

    /// Deletes the resume position of a finished stream.
    pub(crate) fn end_stream(&mut self, id: VnodeId) -> Result<(), Rejection> {
        let mut batch = Batch::new();
        meta::delete_stream_position(id, &mut batch);
        self.commit(batch)
    }

    /// Merges whole records of distinct keys, and stores the resume position in the same commit.
    /// Keys that are corrupt locally are left for the exchange that follows the stream.
    ///
    /// # Errors
    /// Fails if, for example, the disk is full. The preceding records have then been stored.
    pub(crate) fn merge_streamed(
        &mut self,
        id: VnodeId,
        records: &[KeyRecord],
    ) -> Result<(), Rejection> {
        let mut changes = MergeBatch::default();
        let mut merged = 0;
        let result = records.iter().try_for_each(|theirs| {
            let key_ref = KeyRef::new(id, theirs.bucket, &theirs.key);
            // A record that cannot be decoded is corrupt at the sender.
            if let Ok(incoming) = Record::decode(&theirs.record) {
                match self.load_and_merge(key_ref, &incoming, MergeSource::Replica, &mut changes) {
                    Ok(_) | Err(Rejection::Corrupt(_)) => {}
                    Err(rejection) => return Err(rejection),
                }
            }
            merged += 1;
            Ok(())
        });
        if let Some(last) = records[..merged].last() {
            meta::put_stream_position(KeyRef::new(id, last.bucket, &last.key), &mut changes.batch);
            self.commit_merged(id, changes, MergeSource::Replica);
        }
        result
    }
}
