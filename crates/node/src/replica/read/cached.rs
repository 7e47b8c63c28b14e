//! Client reads of large records, through the record cache.

use bytes::Bytes;
use quorate_causal::Digest;
use quorate_crdt::{KeyCommand, Reply, ValueSemantics};
use quorate_protocol::Rejection;

use crate::replica::Replica;
use crate::replica::rows::{KeyRef, records, snapshots};

/// A cached record counts as recently written for this long after a merge, in milliseconds.
const RECENT_MERGE_MS: u64 = 1000;

/// The replies to read-only commands, computed from a cached record before any replica is queried.
/// They are the result of the read only if a quorum has this digest.
#[derive(Debug)]
pub(crate) struct SpeculativeReplies {
    pub(crate) digest: Digest,
    /// The encoded replies, or a rejection if they exceed the request's size limit.
    pub(crate) result: Result<Bytes, Rejection>,
}

impl<W> Replica<W> {
    /// Like [`records::get_encoded`], but also caches a large record.
    pub(super) fn read_through_cache(&mut self, key_ref: KeyRef<'_>) -> Result<Bytes, Rejection> {
        let row = key_ref.row();
        let stored = records::get_cached_bytes(self.storage(), &row)?.unwrap_or_default();
        let loaded = self
            .records
            .cache_mut()
            .take_or_decode(self.disk.storage(), &row, &stored)?;
        if !snapshots::is_head(&stored) {
            return Ok(stored);
        }
        let encoded = self.disk.count_as_read(loaded.record.encode());
        self.records.cache_mut().insert(key_ref, loaded);
        Ok(encoded)
    }

    /// Runs read-only commands on a cached record, which may be outdated or not yet durable.
    /// `bytes_max` is the size limit of a value, and `check_size` checks the size of the replies.
    ///
    /// Returns `None` if the key is not cached or has a different kind, or if the replies are
    /// larger than the record. The pending read then holds the record instead.
    pub(crate) fn run_speculative_read(
        &mut self,
        key_ref: KeyRef<'_>,
        rules: &dyn ValueSemantics,
        commands: &[KeyCommand],
        bytes_max: usize,
        check_size: impl FnOnce(usize) -> Result<(), Rejection>,
    ) -> Option<SpeculativeReplies> {
        if self.records.cache().is_empty() {
            return None;
        }
        let mut loaded = self.records.cache_mut().take(&key_ref.row())?;
        let record = &*loaded.record;
        let large = loaded.large.as_mut()?;
        let digest = large.info.digest()?;
        let now_ms = self.wall_clock.now_ms;
        let indexed = large
            .index
            .run_reads(rules, record, commands, now_ms, bytes_max);
        self.records.cache_mut().count_operation(indexed.is_some());
        let replies =
            indexed.or_else(|| rules.run_reads(record, commands, now_ms, bytes_max).ok())?;
        let record_bytes = snapshots::total_bytes(&large.head)
            + 2 * Reply::BYTES * (record.live().len() + commands.len());
        self.records.cache_mut().insert(key_ref, loaded);
        let reply_bytes = replies.iter().map(Reply::size).sum();
        let result = match check_size(reply_bytes) {
            Ok(()) if reply_bytes > record_bytes => return None,
            checked => checked.map(|()| self.disk.count_as_read(Reply::encode(&replies))),
        };
        Some(SpeculativeReplies { digest, result })
    }

    /// Whether a key has a cached large record into which a write was merged recently.
    pub(crate) fn is_large_and_changing(&self, key_ref: KeyRef<'_>) -> bool {
        !self.records.cache().is_empty()
            && self
                .records
                .cache()
                .peek(&key_ref.row())
                .is_some_and(|large| {
                    large.merged_ms.abs_diff(self.wall_clock.now_ms) < RECENT_MERGE_MS
                })
    }
}
