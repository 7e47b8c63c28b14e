//! Writes of clients, and the merge of records from other replicas.

pub(crate) mod change;
mod compute;
pub(crate) mod condition;
mod confirmed;
pub(crate) mod extensions;
pub(crate) mod merge;
mod overwrite;
pub(crate) mod reserve;
mod store;

use std::sync::Arc;

use bytes::Bytes;
use quorate_causal::{Dot, Record};
use quorate_crdt::{CausalContext, Change, Omission, SyncState};
use quorate_protocol::{Rejection, VnodeId};
use quorate_ring::NodeId;

use crate::replica::Replica;
use crate::replica::dots::generator::Role;
use crate::replica::durability::CommitBarrier;
use crate::replica::record_cache::LoadedRecord;
use crate::replica::rows::KeyRef;
use crate::replica::session::Session;
use crate::replica::units::BatchSize;
use crate::replica::write::change::KeyMutation;
use crate::replica::write::extensions::LocalWriteError;
use crate::replica::write::merge::{MergeBatch, MergeSource};

/// A write as the coordinator hands it to its own vnode. Only that vnode can create the dots.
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
    /// where the latest write wins.
    pub(crate) not_before_ms: u64,
    /// The maximum total size of the siblings of a key after the write, in bytes.
    pub(crate) siblings_bytes_max: usize,
    /// The maximum size of a record after a write with `allow_oversized`, in bytes.
    pub(crate) record_bytes_max: usize,
    /// The memory that the client has for the replies to its commands, in bytes.
    pub(crate) response_bytes_max: Option<u32>,
    /// The minimum time until a tombstone is purged, in milliseconds.
    pub(crate) tombstones_kept_ms: u64,
    pub(crate) chunk_ids_max: usize,
    pub(crate) sync_state: SyncState,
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
    /// The context that names exactly the values that a put has stored (rule R8). Empty for all
    /// other writes.
    pub(crate) stored: CausalContext,
    /// The values that the write has replaced although its client did not name them.
    pub(crate) overwritten: Vec<Dot>,
    /// The record afterwards.
    pub(crate) record: Arc<Record>,
    /// Whether the response may show the record. The copy of an incomplete vnode alone is not
    /// enough.
    pub(crate) may_show: bool,
    /// The encoded replies to the Redis commands of the write. Empty if it has none.
    pub(crate) replies: Bytes,
}

impl VnodeWrite {
    /// Loads the records of all keys.
    ///
    /// # Errors
    /// A rejection, if `load` fails, or if the values of several keys are too large together. See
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
    /// A rejection, or the keys that must be read first. Then nothing is changed.
    pub(crate) fn write(
        &mut self,
        write: &VnodeWrite,
    ) -> Result<(CommitBarrier, Vec<WriteResult>), LocalWriteError> {
        self.check_backlog()?;
        let (records, made) = self.load_and_change(write)?;
        let source = MergeSource::Write {
            durable: write.durable,
        };
        // Read everything before the first key is changed, because a read may fail.
        let mut known = Vec::with_capacity(made.len());
        for ((key, change), record) in write.keys.iter().zip(&made).zip(records) {
            let at = KeyRef::new(write.vnode, key.bucket, &key.key);
            known.push((record, self.already_removed(at, &change.record)?));
        }
        let mut changes = MergeBatch::default();
        let mut written = Vec::with_capacity(made.len());
        for ((key, change), (record, removed)) in write.keys.iter().zip(made).zip(known) {
            let at = KeyRef::new(write.vnode, key.bucket, &key.key);
            let merged =
                self.merge_record(at, record, &removed, &change.record, source, &mut changes)?;
            written.push(self.written(write.vnode, key, change, merged.record));
        }
        Ok((self.commit_merged(write.vnode, changes, source), written))
    }

    /// Computes the changes of a write. Also returns the records or headers into which they merge.
    fn load_and_change(
        &mut self,
        write: &VnodeWrite,
    ) -> Result<(Vec<LoadedRecord>, Vec<Change>), LocalWriteError> {
        self.load_vnode(write.vnode)?;
        if let Some(mut header) = self.header_to_write(write).map(LoadedRecord::from)
            && let Some(change) = self.change_of_header(write, &mut header)
        {
            return Ok((vec![header], vec![change]));
        }
        let mut records =
            write.load(|key| self.take_record(KeyRef::new(write.vnode, key.bucket, &key.key)))?;
        let made = self.changes(write, &mut records, Role::Replica);
        if made.is_err() {
            for (key, unchanged) in write.keys.iter().zip(records.drain(..)) {
                self.record_cache
                    .insert(KeyRef::new(write.vnode, key.bucket, &key.key), unchanged);
            }
        }
        Ok((records, made?))
    }
}
