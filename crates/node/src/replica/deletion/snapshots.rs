//! Rewrites the snapshots of large records, which keep removed items until then.

use quorate_protocol::Rejection;
use quorate_storage::DurabilityLevel;

use crate::replica::Replica;
use crate::replica::head::Head;
use crate::replica::rows::records::{self, RecordIndexInfo};
use crate::replica::rows::snapshots::{self, LargeRecordKey};
use crate::replica::rows::{KeyRef, unreadable};
use crate::replica::txn::RecordTxn;

impl<W> Replica<W> {
    /// Returns the first large record at or after the storage key `from`, in any vnode.
    pub(crate) fn next_large_record(
        &self,
        from: &[u8],
    ) -> Result<Option<LargeRecordKey>, Rejection> {
        snapshots::find_next(self.storage(), from).map_err(|error| unreadable(&error))
    }

    /// Merges the deltas of a large record into its snapshot. Returns the record's size in bytes.
    pub(crate) fn rewrite_snapshot(&mut self, key_ref: KeyRef<'_>) -> Result<usize, Rejection> {
        let stored = records::get_bytes(self.storage(), &key_ref.row())?.unwrap_or_default();
        if Head::decode(&stored).is_some_and(|head| head.debt_bytes > 0) {
            self.disk.check_backlog()?;
            let record = self.load_record(key_ref.vnode, key_ref.bucket, key_ref.key)?;
            let before = RecordIndexInfo::from_record(&record);
            let mut txn = RecordTxn::new(key_ref.vnode);
            txn.put(&mut self.txn_context(), key_ref, &before, &record);
            txn.commit(&mut self.txn_context(), DurabilityLevel::Written);
        }
        Ok(snapshots::total_bytes(&stored))
    }
}
