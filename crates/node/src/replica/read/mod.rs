//! Client reads (single keys, and range scans for listings), the rows to prefetch for a key, and
//! bulk reads for maintenance.

pub(crate) mod bulk;
pub(crate) mod cached;
pub(crate) mod scan;

use bytes::Bytes;
use quorate_causal::Digest;
use quorate_crdt::has_ttl;
use quorate_protocol::{ReadRequest, Rejection, ReplicaReply, VnodeId};
use quorate_storage::Row;

use crate::permissions::Permission;
use crate::replica::Replica;
use crate::replica::rows::corrupt_marks::CorruptionKind;
use crate::replica::rows::prefetch::{self, KeyIterator};
use crate::replica::rows::{KeyRef, records, residual};

/// The coordinator's own record of a key. It stands in for the record of each replica that replies
/// with [`ReplicaReply::SameRecord`].
#[derive(Debug)]
pub(crate) struct LocalCopy {
    pub(crate) encoded: Bytes,
    pub(crate) checksum: u128,
}

/// Returns the checksum of an encoded record. Unlike a [`Digest`], it also covers the tombstones.
fn checksum(encoded: &[u8]) -> u128 {
    let mut bytes = [0; 16];
    blake3::Hasher::new()
        .update(encoded)
        .finalize_xof()
        .fill(&mut bytes);
    u128::from_le_bytes(bytes)
}

impl<W> Replica<W> {
    /// Replies to a read. Returns the reply immediately if the record's last commit is on disk.
    /// Otherwise, `Disk::advance` releases it later.
    ///
    /// Without this wait, a client could read and delete a value that is not on disk yet. If the
    /// replica then lost power, it would lose both that value and the tombstone of the older value
    /// that it replaced, resurrecting the older value.
    pub(crate) fn reply_to_read(
        &mut self,
        read: &ReadRequest,
        waiter: W,
    ) -> Option<(W, ReplicaReply)> {
        let reply = self.read_reply(read);
        let row = KeyRef::new(read.vnode, read.bucket, &read.key).row();
        self.disk
            .reply_when_rows_written(read.bucket, [&row], reply, waiter)
    }

    /// The reply to a read, whether or not the record is on disk yet. It includes expired values,
    /// because another replica may know a later expiry time.
    fn read_reply(&mut self, read: &ReadRequest) -> ReplicaReply {
        let permission = Permission::for_read(read.strict);
        if let Err(rejection) = self.check_key(permission, read.vnode, read.bucket, &read.key) {
            return ReplicaReply::Rejected(rejection);
        }
        let reply = self.build_record_reply(read);
        if let ReplicaReply::Rejected(Rejection::Corrupt(_)) = reply {
            let kind = CorruptionKind::UnreadableRecord;
            self.mark_corrupt(read.vnode, read.bucket, &read.key, kind);
        }
        match reply {
            ReplicaReply::Record(bytes) if !read.known_dots.is_empty() => {
                self.reply_with_removed(read, bytes)
            }
            ReplicaReply::Record(bytes)
                if read.checksum.is_some_and(|sum| sum == checksum(&bytes)) =>
            {
                ReplicaReply::SameRecord
            }
            reply => reply,
        }
    }

    /// Returns this replica's record of a key, which may not be durable yet. `None` if it is
    /// absent or unreadable.
    pub(crate) fn local_copy(&mut self, key_ref: KeyRef<'_>) -> Option<LocalCopy> {
        let encoded = self.read_through_cache(key_ref).ok()?;
        if encoded.is_empty() {
            return None;
        }
        Some(LocalCopy {
            checksum: checksum(&encoded),
            encoded,
        })
    }

    /// The stored record, or only its digest.
    fn build_record_reply(&mut self, read: &ReadRequest) -> ReplicaReply {
        let key_ref = KeyRef::new(read.vnode, read.bucket, &read.key);
        let mut digest_only = read.digest_only && read.known_dots.is_empty();
        if read.record_if_ttl == Some(true) {
            match self.load_cached(read.vnode, read.bucket, &read.key) {
                Ok(record) => digest_only &= !has_ttl(&record),
                Err(rejection) => return ReplicaReply::Rejected(rejection),
            }
        }
        let reply = if digest_only {
            records::digest(self.storage(), key_ref)
                .map(|Digest(digest)| ReplicaReply::Digest(digest))
        } else {
            self.read_through_cache(key_ref).map(ReplicaReply::Record)
        };
        reply.unwrap_or_else(ReplicaReply::Rejected)
    }

    /// The rows that a read or a merge of these keys looks up.
    pub(crate) fn rows_for_keys<'a>(&self, vnode: VnodeId, keys: impl KeyIterator<'a>) -> Vec<Row> {
        let mut rows = Vec::new();
        for (bucket, key) in keys {
            let key_ref = KeyRef::new(vnode, bucket, key);
            rows.extend(prefetch::record(key_ref));
            if self.vnodes.residual(vnode).is_some() {
                rows.push(residual::row_for_key(key_ref));
            }
        }
        rows
    }

    /// The rows that an exchange looks up to merge these keys. It also checks their leaves.
    pub(crate) fn rows_to_reconcile<'a>(
        &self,
        vnode: VnodeId,
        keys: impl KeyIterator<'a>,
    ) -> Vec<Row> {
        let keys: Vec<_> = keys.into_iter().collect();
        let mut rows = self.rows_for_keys(vnode, keys.iter().copied());
        for (bucket, key) in keys {
            rows.push(prefetch::leaf(KeyRef::new(vnode, bucket, key)));
        }
        rows
    }
}
