//! Client writes, and the merging of records from other replicas.

pub(crate) mod change;
mod compute;
pub(crate) mod condition;
mod confirmed;
pub(crate) mod extensions;
pub(crate) mod merge;
mod overwrite;

use std::sync::Arc;

use bytes::Bytes;
use quorate_causal::{Dot, Record};
use quorate_crdt::{CausalContext, Change, Omission, SyncState, ValueSemantics};
use quorate_protocol::{BucketId, Condition, Rejection, VnodeId};
use quorate_ring::NodeId;
use smallvec::SmallVec;

use crate::replica::Replica;
use crate::replica::disk::commits::CommitBarrier;
use crate::replica::records::cache::LoadedRecord;
use crate::replica::rows::KeyRef;
use crate::replica::rows::leaves::Leaf;
use crate::replica::session::Session;
use crate::replica::txn::RecordTxn;
use crate::replica::units::BatchSize;
use crate::replica::write::extensions::{ExpiryReadState, LocalWriteError};
use crate::replica::write::merge::MergeSource;

/// One element for each key of a write, which usually has a single key.
type PerKey<T> = SmallVec<[T; 1]>;

/// The role in which a node writes to a vnode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Role {
    /// As a replica, to its own record.
    Replica,
    /// As a fallback, which stores a plain put as hints for the replicas.
    Fallback,
}

/// A write as the coordinator passes it to its local vnode, which alone can create the dots.
#[derive(Debug)]
pub(crate) struct VnodeWrite {
    /// The unreachable replicas for which this node stores the write as hints. `None` if this node
    /// is itself a replica of the key.
    pub(crate) hint_for: Option<Vec<NodeId>>,
    pub(crate) vnode: VnodeId,
    pub(crate) keys: Vec<KeyMutation>,
    /// The session history of the key, if the request belongs to a session.
    pub(crate) session: Option<Arc<Session>>,
    /// Whether the acknowledgement must wait for a sync.
    pub(crate) durable: bool,
    /// The minimum timestamp of the write, in milliseconds since the Unix epoch. It only matters
    /// for last-write-wins values.
    pub(crate) not_before_ms: u64,
    /// The maximum total size of the siblings of a key after the write, in bytes.
    pub(crate) siblings_bytes_max: usize,
    /// The maximum size of a record after a write with `allow_oversized`, in bytes.
    pub(crate) record_bytes_max: usize,
    /// The client's memory limit for the replies to its commands, in bytes.
    pub(crate) response_bytes_max: Option<u32>,
    /// The minimum time until a tombstone is purged, in milliseconds.
    pub(crate) tombstones_kept_ms: u64,
    pub(crate) chunk_ids_max: usize,
    pub(crate) totals_bytes_max: usize,
    pub(crate) id_bytes_max: usize,
    pub(crate) sync_state: SyncState,
    pub(crate) stores_write_times: bool,
}

/// The change that a client write makes to one key.
#[derive(Clone, Debug)]
pub(crate) struct KeyMutation {
    pub(crate) bucket: BucketId,
    /// The bucket's name, for error messages.
    pub(crate) bucket_name: Arc<str>,
    pub(crate) key: Bytes,
    pub(crate) rules: &'static dyn ValueSemantics,
    pub(crate) write: quorate_crdt::Write,
    /// The result of the quorum read that precedes the write (the *pre-read*), if any. Empty if a
    /// freshness check has confirmed the local copy.
    pub(crate) read: Option<Record>,
    /// Whether a write quorum already stores all of `read`, so that the delta need not carry it.
    pub(crate) is_read_replicated: bool,
    /// Whether the read that preceded the write found no primary that needs a read repair.
    pub(crate) replicas_agree: bool,
    pub(crate) expiry_read: ExpiryReadState,
    /// Whether the write is rejected unless a complete primary supplies the current value.
    pub(crate) needs_primary: bool,
    /// The precondition, checked atomically with the write. Of several conflicting conditional
    /// writes with the same coordinator, only one succeeds.
    pub(crate) condition: Option<Condition>,
    /// Whether an earlier attempt of this write may be stored although it has lost against another
    /// owner's write.
    pub(crate) may_have_lost: bool,
    /// The maximum number of siblings after a put.
    pub(crate) max_siblings: usize,
    /// Whether only [`VnodeWrite::record_bytes_max`] limits the value.
    pub(crate) allow_oversized: bool,
    /// Whether the key has replicas in several regions.
    pub(crate) has_several_regions: bool,
    /// Whether the write probably needs only the header of the record.
    pub(crate) tries_header: bool,
}

/// The result of a write to one key.
#[derive(Debug)]
pub(crate) struct WriteResult {
    /// The change, encoded, for the other replicas.
    pub(crate) delta: Bytes,
    /// The items that were trimmed from `delta`.
    pub(crate) omission: Omission,
    /// Whether the change has any value or tombstone.
    pub(crate) has_effect: bool,
    /// The context that covers exactly the values stored by a put (rule R8). Empty for all other
    /// writes.
    pub(crate) stored: CausalContext,
    /// The values that the write replaced although they were not in its client's context.
    pub(crate) overwritten: Vec<Dot>,
    /// The record after the write.
    pub(crate) record: Arc<Record>,
    /// Whether the response may include the record. False if its only source is an incomplete
    /// vnode.
    pub(crate) may_show: bool,
    /// The encoded replies to the Redis commands of the write. Empty if it has none.
    pub(crate) replies: Bytes,
}

impl VnodeWrite {
    /// Loads the records of all keys.
    ///
    /// # Errors
    /// Fails if `load` fails, or if the values of several keys are too large in total. See
    /// [`BatchSize`].
    pub(in crate::replica) fn load<R: Into<LoadedRecord>>(
        &self,
        mut load: impl FnMut(&KeyMutation) -> Result<R, Rejection>,
    ) -> Result<Vec<LoadedRecord>, Rejection> {
        let mut size = BatchSize::default();
        let mut records = Vec::with_capacity(self.keys.len());
        for write in &self.keys {
            let loaded: LoadedRecord = load(write)?.into();
            if self.keys.len() > 1 {
                size.add(&loaded.record, self.siblings_bytes_max)?;
            }
            records.push(loaded);
        }
        Ok(records)
    }
}

impl<W> Replica<W> {
    /// Turns a client's write into changes with new dots, and merges them like any other record, in
    /// one commit.
    ///
    /// # Errors
    /// Returns a rejection, or the keys that need a quorum read first. Nothing is changed.
    pub(crate) fn write(
        &mut self,
        write: &VnodeWrite,
    ) -> Result<(CommitBarrier, Vec<WriteResult>), LocalWriteError> {
        self.disk.check_backlog()?;
        let leaves: PerKey<Leaf<'_>> = write
            .keys
            .iter()
            .map(|key| Leaf::for_key(KeyRef::new(write.vnode, key.bucket, &key.key)))
            .collect();
        let (records, key_changes) = self.load_and_compute_changes(write, &leaves)?;
        let source = MergeSource::Write {
            durable: write.durable,
        };
        // Read everything before the first key is changed, because a read may fail.
        let mut removed = PerKey::new();
        for (leaf, change) in leaves.iter().zip(&key_changes) {
            removed.push(self.vnodes.dots_with_residual_tombstones(
                self.disk.storage(),
                leaf.at,
                &change.record,
            )?);
        }
        // No merge below is rejected, because `compute_changes` has checked the disk space.
        let mut txn = RecordTxn::new(write.vnode);
        let mut written = Vec::with_capacity(key_changes.len());
        for (i, (record, change)) in records.into_iter().zip(key_changes).enumerate() {
            let merged = self.merge_record(
                leaves[i],
                record,
                &removed[i],
                &change.record,
                source,
                &mut txn,
            )?;
            written.push(self.build_write_result(
                write.vnode,
                &write.keys[i],
                change,
                merged.record,
            ));
        }
        let barrier = txn.commit(&mut self.txn_context(), source.durability());
        Ok((barrier, written))
    }

    /// Computes the changes of a write. Also returns the records or headers into which they merge.
    fn load_and_compute_changes(
        &mut self,
        write: &VnodeWrite,
        leaves: &[Leaf<'_>],
    ) -> Result<(Vec<LoadedRecord>, Vec<Change>), LocalWriteError> {
        self.load_vnode(write.vnode)?;
        if let Some(mut header) = self.header_for_write(write, leaves).map(LoadedRecord::from)
            && let Some(change) = self.compute_change_from_header(write, &mut header)
        {
            return Ok((vec![header], vec![change]));
        }
        let mut records =
            write.load(|key| self.take_record(KeyRef::new(write.vnode, key.bucket, &key.key)))?;
        let key_changes = self.compute_changes(write, &mut records, Role::Replica);
        if key_changes.is_err() {
            for (key, unchanged) in write.keys.iter().zip(records.drain(..)) {
                self.records
                    .cache_mut()
                    .insert(KeyRef::new(write.vnode, key.bucket, &key.key), unchanged);
            }
        }
        Ok((records, key_changes?))
    }
}
