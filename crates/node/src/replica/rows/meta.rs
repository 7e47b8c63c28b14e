//! The node's metadata rows: layouts, the bucket table, commit numbers and per-vnode markers.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_protocol::{
    AcceptorRow, BucketEntry, BucketId, LayoutHistoryEntry, LiveLayouts, Promise, VnodeId,
};
use quorate_ring::{KeyspaceId, NodeId};
use quorate_storage::{Batch, Family, Storage, StorageError};

use crate::replica::rows::{KeyRef, keys, malformed, prefix_end};
use crate::small_map::SmallMap;

/// The number of rows that [`visit_prefix`] reads at a time.
const PAGE: usize = 1024;

/// Adds a write that changes no row.
pub(crate) fn add_disk_probe(batch: &mut Batch) {
    batch.delete(Family::Meta, keys::DISK_PROBE);
}

// ---- Layouts ----

/// The stored layout state. `None` on first start.
///
/// # Errors
/// Returns a message if the row cannot be read or decoded.
pub(crate) fn layouts(storage: &dyn Storage) -> Result<Option<LiveLayouts>, String> {
    let row = storage
        .get(Family::Meta, keys::LAYOUTS)
        .map_err(|e| e.to_string())?;
    row.map(|row| LiveLayouts::decode(&row)).transpose()
}

pub(crate) fn put_layouts(layouts: &LiveLayouts, batch: &mut Batch) {
    batch.put(Family::Meta, keys::LAYOUTS, layouts.encode());
}

/// What this node has promised and accepted in the Paxos vote on the next layout.
///
/// # Errors
/// Returns a message if the row cannot be read or decoded.
pub(crate) fn promise(storage: &dyn Storage) -> Result<Option<Promise>, String> {
    let row = storage
        .get(Family::Meta, keys::PROMISE)
        .map_err(|e| e.to_string())?;
    row.map(|row| Promise::decode(&row)).transpose()
}

pub(crate) fn put_promise(promise: &Promise, batch: &mut Batch) {
    batch.put(Family::Meta, keys::PROMISE, promise.encode());
}

pub(crate) fn delete_promise(batch: &mut Batch) {
    batch.delete(Family::Meta, keys::PROMISE);
}

/// The layouts that this node has used, in the order of their versions. Malformed rows are skipped.
pub(crate) fn past_layouts(storage: &dyn Storage) -> Result<Vec<LayoutHistoryEntry>, StorageError> {
    let mut history = Vec::new();
    visit_prefix(storage, keys::HISTORY, |_, row| {
        history.extend(LayoutHistoryEntry::decode(row));
    })?;
    Ok(history)
}

pub(crate) fn has_past_layout(storage: &dyn Storage, version: u64) -> Result<bool, StorageError> {
    let row = storage.get(Family::Meta, &keys::history(version))?;
    Ok(row.is_some())
}

pub(crate) fn put_past_layout(past: &LayoutHistoryEntry, batch: &mut Batch) {
    batch.put(Family::Meta, keys::history(past.version), past.encode());
}

pub(crate) fn delete_past_layout(version: u64, batch: &mut Batch) {
    batch.delete(Family::Meta, keys::history(version));
}

/// The keyspaces that this node's region has left, and that this node is still purging.
pub(crate) fn keyspace_purges(storage: &dyn Storage) -> Result<Vec<KeyspaceId>, StorageError> {
    let mut found = Vec::new();
    visit_prefix(storage, keys::KEYSPACE_PURGE, |key, _| {
        found.extend(key.try_into().map(u64::from_be_bytes).map(KeyspaceId));
    })?;
    Ok(found)
}

pub(crate) fn put_keyspace_purge(keyspace: KeyspaceId, batch: &mut Batch) {
    batch.put(Family::Meta, keys::keyspace_purge(keyspace), Bytes::new());
}

pub(crate) fn delete_keyspace_purge(keyspace: KeyspaceId, batch: &mut Batch) {
    batch.delete(Family::Meta, keys::keyspace_purge(keyspace));
}

// ---- Buckets ----

/// The entries of the bucket table.
///
/// # Errors
/// Returns a message if a row cannot be read or decoded.
pub(crate) fn buckets(storage: &dyn Storage) -> Result<Vec<BucketEntry>, String> {
    let mut entries = Vec::new();
    let visited = visit_prefix(storage, keys::BUCKETS, |_, row| {
        entries.push(BucketEntry::decode(row));
    });
    visited.map_err(|e| e.to_string())?;
    entries.into_iter().collect()
}

pub(crate) fn put_bucket(entry: &BucketEntry, batch: &mut Batch) {
    batch.put(Family::Meta, keys::bucket(&entry.name), entry.encode());
}

/// The bucket generations whose earlier generations are still to be deleted.
pub(crate) fn bucket_purges(storage: &dyn Storage) -> Result<Vec<BucketId>, StorageError> {
    let mut found = Vec::new();
    visit_prefix(storage, keys::BUCKET_PURGE, |key, _| {
        found.extend(<[u8; 16]>::try_from(key).map(BucketId));
    })?;
    Ok(found)
}

pub(crate) fn put_bucket_purge(before: BucketId, batch: &mut Batch) {
    batch.put(Family::Meta, keys::bucket_purge(before), Bytes::new());
}

pub(crate) fn delete_bucket_purge(before: BucketId, batch: &mut Batch) {
    batch.delete(Family::Meta, keys::bucket_purge(before));
}

// ---- Lifecycle ----

/// The origin of a data directory's layouts and bucket table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DataDirOrigin {
    /// The directory started empty, and has not yet learned the layouts and the bucket table.
    Empty,
    /// The directory was restored from a copy, and has not yet relearned that metadata.
    Restored,
    /// The node is a founder, has learned the metadata from intact peers, or was forced to start.
    Intact,
    /// Like `Intact`. In addition, `quorate create-cluster` has made this node the only founder so
    /// far.
    FirstFounder,
}

/// The persisted part of a node's lifecycle state. The two optional fields record the node's state
/// loss count at a recovery step, so any later state loss invalidates that step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LifecycleRow {
    /// The random id of the data directory.
    pub(crate) directory: u64,
    pub(crate) origin: DataDirOrigin,
    /// The loss count when the node last learned the layouts and the bucket table.
    pub(crate) synced_after_losses: Option<u64>,
    /// The loss count when the node last recovered its votes.
    pub(crate) recovered_after_losses: Option<u64>,
    /// The newest layout version under which the node may have cast a vote that it forgot.
    pub(crate) amnesia_up_to: u64,
}

/// The lifecycle row. `None` at the first start.
pub(crate) fn lifecycle(storage: &dyn Storage) -> Result<Option<LifecycleRow>, StorageError> {
    let Some(row) = storage.get(Family::Meta, keys::LIFECYCLE)? else {
        return Ok(None);
    };
    decode_lifecycle(&row)
        .map(Some)
        .ok_or_else(|| malformed(Family::Meta, keys::LIFECYCLE, "invalid lifecycle row"))
}

fn decode_lifecycle(row: &[u8]) -> Option<LifecycleRow> {
    let numbers: Vec<_> = row
        .as_chunks()
        .0
        .iter()
        .map(|n| u64::from_be_bytes(*n))
        .collect();
    let &[directory, origin, synced, recovered, amnesia_up_to] = numbers.first_chunk::<5>()?;
    let origins = [
        DataDirOrigin::Empty,
        DataDirOrigin::Restored,
        DataDirOrigin::Intact,
        DataDirOrigin::FirstFounder,
    ];
    Some(LifecycleRow {
        directory,
        origin: origins.into_iter().find(|known| *known as u64 == origin)?,
        synced_after_losses: synced.checked_sub(1),
        recovered_after_losses: recovered.checked_sub(1),
        amnesia_up_to,
    })
}

pub(crate) fn put_lifecycle(row: &LifecycleRow, batch: &mut Batch) {
    let encode_optional = |losses: Option<u64>| losses.map_or(0, |losses| losses + 1);
    let numbers = [
        row.directory,
        row.origin as u64,
        encode_optional(row.synced_after_losses),
        encode_optional(row.recovered_after_losses),
        row.amnesia_up_to,
    ];
    batch.put(
        Family::Meta,
        keys::LIFECYCLE,
        numbers.map(u64::to_be_bytes).concat(),
    );
}

/// The id of the first data directory that another node has reported.
pub(crate) fn first_directory(
    storage: &dyn Storage,
    node: NodeId,
) -> Result<Option<u64>, StorageError> {
    let row = storage.get(Family::Meta, &keys::directory(node))?;
    Ok(row
        .and_then(|row| row[..].try_into().ok())
        .map(u64::from_be_bytes))
}

pub(crate) fn put_first_directory(node: NodeId, directory: u64, batch: &mut Batch) {
    batch.put(
        Family::Meta,
        keys::directory(node),
        directory.to_be_bytes().to_vec(),
    );
}

// ---- Wall clocks ----

/// The majority of nodes that disagrees with this node's wall clock. Empty if there is none.
pub(crate) fn outvoted_by(storage: &dyn Storage) -> Result<BTreeSet<NodeId>, StorageError> {
    let row = storage
        .get(Family::Meta, keys::OUTVOTED_BY)?
        .unwrap_or_default();
    let nodes = row.as_chunks().0.iter();
    Ok(nodes.map(|id| NodeId(u64::from_be_bytes(*id))).collect())
}

pub(crate) fn put_outvoted_by(majority: &BTreeSet<NodeId>, batch: &mut Batch) {
    let row: Vec<_> = majority
        .iter()
        .flat_map(|node| node.0.to_be_bytes())
        .collect();
    batch.put(Family::Meta, keys::OUTVOTED_BY, row);
}

// ---- Commit numbers ----

/// The commit numbers that this node remembers for a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct PeerCommitState {
    /// The id of the peer's latest known run.
    pub(crate) open: u128,
    /// The highest commit number from any earlier run.
    pub(crate) before: u64,
    /// The highest commit number from the run that `open` identifies.
    pub(crate) number: u64,
}

impl PeerCommitState {
    fn encode(self) -> Vec<u8> {
        let mut out = self.open.to_be_bytes().to_vec();
        out.extend_from_slice(&self.before.to_be_bytes());
        out.extend_from_slice(&self.number.to_be_bytes());
        out
    }

    fn decode(bytes: &[u8]) -> Option<PeerCommitState> {
        let (open, rest) = bytes.split_first_chunk()?;
        let (before, rest) = rest.split_first_chunk()?;
        Some(PeerCommitState {
            open: u128::from_be_bytes(*open),
            before: u64::from_be_bytes(*before),
            number: u64::from_be_bytes(rest.try_into().ok()?),
        })
    }
}

/// The number of the last commit.
pub(crate) fn last_commit(storage: &dyn Storage) -> Result<u64, StorageError> {
    get_number(storage, keys::COMMITS)
}

pub(crate) fn put_last_commit(number: u64, batch: &mut Batch) {
    put_number(keys::COMMITS, number, batch);
}

/// The number of state losses that this node has detected.
pub(crate) fn losses(storage: &dyn Storage) -> Result<u64, StorageError> {
    get_number(storage, keys::LOSSES)
}

pub(crate) fn put_losses(losses: u64, batch: &mut Batch) {
    put_number(keys::LOSSES, losses, batch);
}

/// Loads the commit numbers that this node remembers for each peer.
pub(crate) fn peer_commits(
    storage: &dyn Storage,
) -> Result<SmallMap<NodeId, PeerCommitState>, StorageError> {
    let mut all = SmallMap::new();
    let end = prefix_end(keys::WITNESS);
    for (key, row) in storage.scan(Family::Meta, keys::WITNESS, end.as_deref(), usize::MAX)? {
        let node = key[keys::WITNESS.len()..].try_into().ok();
        let (Some(node), Some(commit_state)) = (node, PeerCommitState::decode(&row)) else {
            return Err(malformed(Family::Meta, &key, INVALID_ROLLBACK_ROW));
        };
        all.insert(NodeId(u64::from_be_bytes(node)), commit_state);
    }
    Ok(all)
}

pub(crate) fn put_peer_commits(node: NodeId, commits: PeerCommitState, batch: &mut Batch) {
    batch.put(Family::Meta, keys::witness(node), commits.encode());
}

const INVALID_ROLLBACK_ROW: &str = "invalid rollback detection row";

/// The number in a row, or 0 if there is no row.
fn get_number(storage: &dyn Storage, key: &[u8]) -> Result<u64, StorageError> {
    let Some(row) = storage.get(Family::Meta, key)? else {
        return Ok(0);
    };
    let bytes = <[u8; 8]>::try_from(&row[..])
        .map_err(|_| malformed(Family::Meta, key, INVALID_ROLLBACK_ROW))?;
    Ok(u64::from_be_bytes(bytes))
}

fn put_number(key: &'static [u8], number: u64, batch: &mut Batch) {
    batch.put(Family::Meta, key, number.to_be_bytes().to_vec());
}

// ---- Vnodes ----

/// The vnodes that may lack data.
pub(crate) fn incomplete_vnodes(storage: &dyn Storage) -> Result<Vec<VnodeId>, StorageError> {
    let end = prefix_end(keys::INCOMPLETE);
    let rows = storage.scan(Family::Meta, keys::INCOMPLETE, end.as_deref(), usize::MAX)?;
    let vnodes = rows.into_iter().map(|(key, _)| {
        let vnode = keys::vnode_of(&key[keys::INCOMPLETE.len()..]);
        vnode.ok_or_else(|| malformed(Family::Meta, &key, "invalid incomplete-vnode marker"))
    });
    vnodes.collect()
}

pub(crate) fn put_incomplete(vnode: VnodeId, batch: &mut Batch) {
    batch.put(Family::Meta, keys::incomplete(vnode), Bytes::new());
}

pub(crate) fn delete_incomplete(vnode: VnodeId, batch: &mut Batch) {
    batch.delete(Family::Meta, keys::incomplete(vnode));
}

/// The rows of the Paxos acceptors of all linearizable vnodes.
pub(crate) fn acceptor_rows(
    storage: &dyn Storage,
) -> Result<Vec<(VnodeId, AcceptorRow)>, StorageError> {
    let mut rows = Vec::new();
    visit_prefix(storage, keys::ACCEPTOR, |key, row| {
        rows.push(keys::vnode_of(key).zip(AcceptorRow::decode(row).ok()));
    })?;
    let rows: Option<Vec<_>> = rows.into_iter().collect();
    rows.ok_or_else(|| malformed(Family::Meta, keys::ACCEPTOR, "invalid acceptor row"))
}

pub(crate) fn put_acceptor_row(vnode: VnodeId, row: &AcceptorRow, batch: &mut Batch) {
    batch.put(Family::Meta, keys::acceptor(vnode), row.encode());
}

pub(crate) fn delete_acceptor_rows(batch: &mut Batch) {
    let end = prefix_end(keys::ACCEPTOR).expect("the prefix is text");
    batch.delete_range(Family::Meta, keys::ACCEPTOR.to_vec(), end);
}

/// The storage key at which an interrupted stream to a vnode continues.
pub(crate) fn stream_position(
    storage: &dyn Storage,
    vnode: VnodeId,
) -> Result<Option<Bytes>, StorageError> {
    storage.get(Family::Meta, &keys::stream(vnode))
}

/// Stores the resume position of a vnode's stream, just after the key `last`.
pub(crate) fn put_stream_position(last: KeyRef<'_>, batch: &mut Batch) {
    let next = [keys::record(last), vec![0]].concat();
    batch.put(Family::Meta, keys::stream(last.vnode), next);
}

pub(crate) fn delete_stream_position(vnode: VnodeId, batch: &mut Batch) {
    batch.delete(Family::Meta, keys::stream(vnode));
}

/// The nonce that validates the stored Merkle tree hashes. It exists only between a clean shutdown
/// and the next start.
pub(crate) fn hashes_nonce(storage: &dyn Storage) -> Result<Option<Bytes>, StorageError> {
    storage.get(Family::Meta, keys::HASHES_NONCE)
}

pub(crate) fn put_hashes_nonce(nonce: &[u8], batch: &mut Batch) {
    batch.put(Family::Meta, keys::HASHES_NONCE, nonce.to_vec());
}

pub(crate) fn delete_hashes_nonce(batch: &mut Batch) {
    batch.delete(Family::Meta, keys::HASHES_NONCE);
}

/// Returns a vnode's encoded Merkle tree hashes, or `None` if they are unreadable or have a
/// different nonce.
pub(crate) fn hashes(storage: &dyn Storage, vnode: VnodeId, nonce: &[u8]) -> Option<Bytes> {
    let row = storage.get(Family::Meta, &keys::hashes(vnode)).ok()??;
    row.starts_with(nonce).then(|| row.slice(nonce.len()..))
}

pub(crate) fn put_hashes(vnode: VnodeId, nonce: &[u8], hashes: &[u8], batch: &mut Batch) {
    batch.put(Family::Meta, keys::hashes(vnode), [nonce, hashes].concat());
}

/// Calls `visit` for every row whose key begins with `prefix`. The key is passed without the
/// prefix.
pub(super) fn visit_prefix(
    storage: &dyn Storage,
    prefix: &[u8],
    mut visit: impl FnMut(&[u8], &[u8]),
) -> Result<(), StorageError> {
    let end = prefix_end(prefix);
    let mut from = prefix.to_vec();
    loop {
        let page = storage.scan(Family::Meta, &from, end.as_deref(), PAGE)?;
        for (key, row) in &page {
            visit(&key[prefix.len()..], row);
        }
        match page.last() {
            Some((last, _)) if page.len() == PAGE => {
                from = last.to_vec();
                from.push(0);
            }
            _ => return Ok(()),
        }
    }
}
