//! Loads records, and quarantines those that turn out to be corrupt.

use std::sync::Arc;

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{BucketId, Rejection, VnodeId};

use crate::replica::Replica;
use crate::replica::records::cache::LoadedRecord;
use crate::replica::rows::corrupt_marks::CorruptionKind;
use crate::replica::rows::{KeyRef, records, tombstone_index};

impl<W> Replica<W> {
    /// Returns a key's record, or `None` if it is absent or unreadable. Unlike
    /// [`Replica::load_record`], this has no side effects.
    pub(crate) fn stored_record(
        &self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &[u8],
    ) -> Option<Record> {
        let stored = records::get(self.storage(), KeyRef::new(vnode, bucket, key));
        stored.ok().filter(|record| !record.is_empty())
    }

    /// Loads the record of a key, and the state of its vnode. If the record is corrupt, this marks
    /// the key as corrupt.
    pub(crate) fn load_record(
        &mut self,
        id: VnodeId,
        bucket: BucketId,
        key: &[u8],
    ) -> Result<Record, Rejection> {
        self.vnode(id)?;
        let key_ref = KeyRef::new(id, bucket, key);
        let stored = records::get(self.storage(), key_ref);
        self.check_loaded(key_ref, stored.as_ref())?;
        stored
    }

    /// Like [`Replica::load_record`], but takes a large record out of the cache. Return it with
    /// `RecordCache::insert`.
    pub(super) fn take_record(&mut self, key_ref: KeyRef<'_>) -> Result<LoadedRecord, Rejection> {
        self.vnode(key_ref.vnode)?;
        let row = key_ref.row();
        let loaded = records::get_cached_bytes(self.storage(), &row).and_then(|stored| {
            self.records.cache_mut().take_or_decode(
                self.disk.storage(),
                &row,
                &stored.unwrap_or_default(),
            )
        });
        self.check_loaded(key_ref, loaded.as_ref().map(|loaded| &*loaded.record))?;
        loaded
    }

    /// Like [`Replica::load_record`], but through the cache. Requests must use this, because they
    /// do not prefetch the snapshot of a cached record.
    pub(crate) fn load_cached(
        &mut self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &[u8],
    ) -> Result<Arc<Record>, Rejection> {
        let key_ref = KeyRef::new(vnode, bucket, key);
        let loaded = self.take_record(key_ref)?;
        let record = Arc::clone(&loaded.record);
        self.records.cache_mut().insert(key_ref, loaded);
        Ok(record)
    }

    /// Checks the result of loading a record: marks the key if the record is corrupt, and restores
    /// its tombstone index row if that was lost.
    fn check_loaded(
        &mut self,
        key_ref: KeyRef<'_>,
        loaded: Result<&Record, &Rejection>,
    ) -> Result<(), Rejection> {
        if let Err(Rejection::Corrupt(_)) = loaded {
            let key = Bytes::copy_from_slice(key_ref.key);
            self.mark_corrupt(
                key_ref.vnode,
                key_ref.bucket,
                &key,
                CorruptionKind::UnreadableRecord,
            );
        }
        if loaded.is_ok_and(Record::needs_purge)
            && tombstone_index::is_lost(self.storage(), key_ref)?
        {
            // Garbage collection can only find the tombstones through this row.
            self.rewrite_tombstone_row(key_ref);
        }
        Ok(())
    }
}
