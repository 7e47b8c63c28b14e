//! The receiving side of bulk streaming: merges many records in one commit. `anti_entropy::stream`
//! requests them.

use quorate_causal::Record;
use quorate_protocol::{KeyRecord, Rejection, VnodeId};
use quorate_storage::DurabilityLevel;

use crate::replica::Replica;
use crate::replica::rows::leaves::Leaf;
use crate::replica::rows::{KeyRef, meta, records};
use crate::replica::txn::RecordTxn;
use crate::replica::write::merge::{MergeResult, MergeSource};

impl<W> Replica<W> {
    /// Merges whole records in ascending key order. If the stream `is_resumable`, it stores the
    /// position in the same commit. Keys that are corrupt locally are left for the exchange that
    /// follows the stream.
    ///
    /// # Errors
    /// Fails if, for example, the disk is full. The preceding records have then been stored.
    pub(crate) fn merge_streamed(
        &mut self,
        id: VnodeId,
        records: &[KeyRecord],
        is_resumable: bool,
    ) -> Result<(), Rejection> {
        self.vnode(id)?;
        let absent = self.count_leading_absent(id, records);
        let mut txn = RecordTxn::new(id);
        let mut merged = 0;
        let result = records.iter().try_for_each(|theirs| {
            let key_ref = KeyRef::new(id, theirs.bucket, &theirs.key);
            // A record that cannot be decoded is corrupt at the sender.
            if let Ok(incoming) = Record::decode(&theirs.record) {
                let result = if merged < absent {
                    self.merge_into_absent(key_ref, &incoming, &mut txn)
                } else {
                    self.load_and_merge(
                        Leaf::for_key(key_ref),
                        &incoming,
                        MergeSource::Replica,
                        &mut txn,
                    )
                };
                match result {
                    Ok(_) | Err(Rejection::Corrupt(_)) => {}
                    Err(rejection) => return Err(rejection),
                }
            }
            merged += 1;
            Ok(())
        });
        if let Some(last) = records[..merged].last() {
            if is_resumable {
                meta::put_stream_position(KeyRef::new(id, last.bucket, &last.key), txn.batch());
            }
            let backlog_before = self.disk.backlog_bytes();
            txn.commit(&mut self.txn_context(), DurabilityLevel::Written);
            self.disk
                .add_to_stream_backlog(self.disk.backlog_bytes() - backlog_before);
        }
        result
    }

    /// Returns how many of these sorted keys precede the first local record in their range. One
    /// seek thus replaces their lookups. Returns 0 after an error, and on a slow disk, where only
    /// the lookups are prefetched.
    fn count_leading_absent(&self, id: VnodeId, records: &[KeyRecord]) -> usize {
        let (Some(first), Some(last)) = (records.first(), records.last()) else {
            return 0;
        };
        if self.disk.has_slow_reads() {
            return 0;
        }
        let row = |record: &KeyRecord| KeyRef::new(id, record.bucket, &record.key).row();
        match records::first_row(self.storage(), &row(first), &row(last)) {
            Ok(None) => records.len(),
            Ok(Some(stored)) => records.partition_point(|record| row(record) < stored),
            Err(_) => 0,
        }
    }

    /// Like [`Replica::load_and_merge`], for a key that has no local record.
    fn merge_into_absent(
        &mut self,
        key_ref: KeyRef<'_>,
        incoming: &Record,
        txn: &mut RecordTxn,
    ) -> Result<MergeResult, Rejection> {
        let removed =
            self.vnodes
                .dots_with_residual_tombstones(self.disk.storage(), key_ref, incoming)?;
        let empty = Record::new().into();
        self.merge_record(
            Leaf::for_key(key_ref),
            empty,
            &removed,
            incoming,
            MergeSource::Replica,
            txn,
        )
    }
}
