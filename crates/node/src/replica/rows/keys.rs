//! The key encoding of all rows in storage.
//!
//! Record keys consist of partition, bucket id and key, so a partition is a single range to scan,
//! transfer or delete. Dot clock keys consist of partition, keyspace, actor and page, so a write
//! updates only one small row. Merkle leaves and tombstone index rows also begin with partition and
//! keyspace.

use quorate_causal::{Actor, PageId};
use quorate_merkle::Range;
use quorate_protocol::{BucketId, VnodeId};
use quorate_ring::{KeyspaceId, NodeId, Partition};

use crate::replica::rows::{Bounds, DotKind, KeyRef, prefix_end};

/// The storage key of a record.
pub(super) fn record(KeyRef { vnode, bucket, key }: KeyRef<'_>) -> Vec<u8> {
    let mut out = Vec::with_capacity(2 + 16 + key.len());
    out.extend_from_slice(&vnode.partition.0.to_be_bytes());
    out.extend_from_slice(&bucket.0);
    out.extend_from_slice(key);
    out
}

/// Splits the storage key of a record into partition, bucket and key.
pub(super) fn parse_record(record: &[u8]) -> Option<(Partition, BucketId, &[u8])> {
    let (partition, rest) = record.split_first_chunk()?;
    let (bucket, key) = rest.split_first_chunk()?;
    Some((
        Partition(u16::from_be_bytes(*partition)),
        BucketId(*bucket),
        key,
    ))
}

const CLOCK: u8 = b'c';
const ADOPTED: u8 = b'a';

/// The key of the row for a page of dots.
pub(super) fn dots_page(vnode: VnodeId, kind: DotKind, page: PageId) -> Vec<u8> {
    let (actor, start) = page;
    let mut out = vnode_prefix_with_room(vnode, 16 + 1 + 8);
    out.extend_from_slice(&actor.0.to_be_bytes());
    out.push(match kind {
        DotKind::Clock => CLOCK,
        DotKind::Adopted => ADOPTED,
    });
    out.extend_from_slice(&start.to_be_bytes());
    out
}

/// The key prefix of a vnode's dot clock, Merkle tree and tombstone index. Record keys differ,
/// because they omit the keyspace (see `record`).
pub(super) fn vnode_prefix(vnode: VnodeId) -> Vec<u8> {
    vnode_prefix_with_room(vnode, 0)
}

/// Like [`vnode_prefix`], with capacity for exactly `rest_bytes` more. A full vector becomes
/// `Bytes` without another allocation.
fn vnode_prefix_with_room(vnode: VnodeId, rest_bytes: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(VNODE_BYTES + rest_bytes);
    out.extend_from_slice(&vnode.partition.0.to_be_bytes());
    out.extend_from_slice(&vnode.keyspace.0.to_be_bytes());
    out
}

/// Parses the key of a page of dots. Returns `None` if it is not one.
pub(super) fn parse_dots_page(key: &[u8]) -> Option<(DotKind, PageId)> {
    let (actor, rest) = key.get(VNODE_BYTES..)?.split_first_chunk()?;
    let (kind, start) = match rest {
        [CLOCK, start @ ..] => (DotKind::Clock, start),
        [ADOPTED, start @ ..] => (DotKind::Adopted, start),
        _ => return None,
    };
    let start = u64::from_be_bytes(start.try_into().ok()?);
    Some((kind, (Actor(u128::from_be_bytes(*actor)), start)))
}

/// The key of a record's Merkle leaf. It is ordered by the leaf's position, so that a range of
/// positions is contiguous.
pub(super) fn leaf(KeyRef { vnode, bucket, key }: KeyRef<'_>, position: u64) -> Vec<u8> {
    let mut out = vnode_prefix_with_room(vnode, 8 + 16 + key.len());
    out.extend_from_slice(&position.to_be_bytes());
    out.extend_from_slice(&bucket.0);
    out.extend_from_slice(key);
    out
}

/// A lower bound for the keys of all leaves from this position on. It is greater than the keys of
/// all earlier leaves.
fn leaves_from(vnode: VnodeId, position: u64) -> Vec<u8> {
    let mut out = vnode_prefix_with_room(vnode, 8);
    out.extend_from_slice(&position.to_be_bytes());
    out
}

/// The lower and the upper bound for the keys of the leaves in a range of positions.
pub(super) fn leaf_bounds(vnode: VnodeId, range: Range) -> Bounds {
    let to = match range.last().checked_add(1) {
        Some(next) => Some(leaves_from(vnode, next)),
        None => prefix_end(&vnode_prefix(vnode)),
    };
    let from = leaves_from(vnode, range.first());
    Bounds { from, to }
}

/// Splits a leaf's key into the key of its record and its position.
pub(super) fn parse_leaf(leaf: &[u8]) -> Option<(KeyRef<'_>, u64)> {
    let (position, rest) = leaf.get(VNODE_BYTES..)?.split_first_chunk()?;
    let (bucket, key) = rest.split_first_chunk()?;
    let key_ref = KeyRef::new(vnode_of(leaf)?, BucketId(*bucket), key);
    Some((key_ref, u64::from_be_bytes(*position)))
}

/// The key of a record's tombstone index row. The row contains a GC mark (see `gc::tombstone_gc`),
/// or is empty.
pub(super) fn tombstones(KeyRef { vnode, bucket, key }: KeyRef<'_>) -> Vec<u8> {
    let mut out = vnode_prefix_with_room(vnode, 16 + key.len());
    out.extend_from_slice(&bucket.0);
    out.extend_from_slice(key);
    out
}

/// The bounds of a vnode's tombstone index rows, starting at `from`.
pub(super) fn tombstone_index_bounds(vnode: VnodeId, from: Option<&[u8]>) -> Bounds {
    Bounds::from_prefix(vnode_prefix(vnode)).resumed_at(from)
}

/// Parses the key of a tombstone index row.
pub(super) fn parse_tombstone_row(row: &[u8]) -> Option<KeyRef<'_>> {
    let (bucket, key) = row.get(VNODE_BYTES..)?.split_first_chunk()?;
    Some(KeyRef::new(vnode_of(row)?, BucketId(*bucket), key))
}

/// The length of the vnode prefix, in bytes.
const VNODE_BYTES: usize = 2 + 8;

/// Parses the vnode prefix of a row's key.
pub(super) fn vnode_of(row: &[u8]) -> Option<VnodeId> {
    let (partition, rest) = row.split_first_chunk()?;
    let (keyspace, _) = rest.split_first_chunk()?;
    Some(VnodeId {
        partition: Partition(u16::from_be_bytes(*partition)),
        keyspace: KeyspaceId(u64::from_be_bytes(*keyspace)),
    })
}

/// The row that stores this node's live layouts.
pub(super) const LAYOUTS: &[u8] = b"layouts";

/// The row that stores what this node has promised and accepted in the Paxos vote on the next
/// layout.
pub(super) const PROMISE: &[u8] = b"promise";

/// A row that never exists. Deleting it is a disk write that changes nothing.
pub(super) const DISK_PROBE: &[u8] = b"probe";

/// The prefix of the rows that store the layouts that this node has used.
pub(super) const HISTORY: &[u8] = b"past-layout/";

/// The key of a layout history row. These rows sort by version.
pub(super) fn history(version: u64) -> Vec<u8> {
    [HISTORY, &version.to_be_bytes()].concat()
}

/// The row that lists the majority of nodes that disagrees with this node's wall clock, as 8-byte
/// ids.
pub(super) const OUTVOTED_BY: &[u8] = b"outvoted-by";

/// The row that holds the number of the last commit.
pub(super) const COMMITS: &[u8] = b"commits";

/// The row that counts this node's detected state losses.
pub(super) const LOSSES: &[u8] = b"losses";

/// The row with the durable part of this node's lifecycle state.
pub(super) const LIFECYCLE: &[u8] = b"lifecycle";

/// The prefix of the rows that hold the id of the first data directory of each other node.
pub(super) const DIRECTORY: &[u8] = b"directory/";

/// The key of the row with the id of a peer's first data directory.
pub(super) fn directory(node: NodeId) -> Vec<u8> {
    [DIRECTORY, &node.0.to_be_bytes()].concat()
}

/// The prefix of the marker rows for incomplete vnodes.
pub(super) const INCOMPLETE: &[u8] = b"incomplete/";

/// The key of a vnode's incomplete marker.
pub(super) fn incomplete(vnode: VnodeId) -> Vec<u8> {
    [INCOMPLETE, &vnode_prefix(vnode)].concat()
}

/// The prefix of the rows of Paxos acceptors.
pub(super) const ACCEPTOR: &[u8] = b"acceptor/";

/// The key of a vnode's Paxos acceptor row.
pub(super) fn acceptor(vnode: VnodeId) -> Vec<u8> {
    [ACCEPTOR, &vnode_prefix(vnode)].concat()
}

/// The prefix of the rows that store the resume positions of incoming streams.
pub(super) const STREAM: &[u8] = b"stream/";

/// The key of the row with a vnode's stream position.
pub(super) fn stream(vnode: VnodeId) -> Vec<u8> {
    [STREAM, &vnode_prefix(vnode)].concat()
}

/// The row with the nonce that validates the stored Merkle tree hashes. It exists only between a
/// clean shutdown and the next start.
pub(super) const HASHES_NONCE: &[u8] = b"sums-nonce";

/// The row with the actor ids that the next run may resume. It exists only between a clean shutdown
/// and the next start.
pub(super) const SEAL: &[u8] = b"seal";

/// The prefix of the rows that store Merkle tree hashes.
pub(super) const HASHES: &[u8] = b"sums/";

/// The key of the row with a vnode's Merkle tree hashes.
pub(super) fn hashes(vnode: VnodeId) -> Vec<u8> {
    [HASHES, &vnode_prefix(vnode)].concat()
}

/// The prefix of the rows that store the last known commit numbers of other nodes.
pub(super) const WITNESS: &[u8] = b"witness/";

/// The key of the row with a peer's last known commit number.
pub(super) fn witness(node: NodeId) -> Vec<u8> {
    [WITNESS, &node.0.to_be_bytes()].concat()
}

/// The prefix of the marker rows for keys whose record is corrupt or lost.
pub(super) const CORRUPT: &[u8] = b"corrupt/";

/// The key of a corruption marker row.
pub(super) fn corrupt(key_ref: KeyRef<'_>) -> Vec<u8> {
    [CORRUPT, &tombstones(key_ref)].concat()
}

/// The prefix of the rows that store residual tombstones.
pub(super) const RESIDUAL_TOMBSTONES: &[u8] = b"residual-tombstones/";

/// The prefix of a vnode's residual tombstone rows.
pub(super) fn residual_tombstones_prefix(vnode: VnodeId) -> Vec<u8> {
    [RESIDUAL_TOMBSTONES, &vnode_prefix(vnode)].concat()
}

/// The storage key of one key's residual tombstones.
pub(super) fn residual_tombstones(key_ref: KeyRef<'_>) -> Vec<u8> {
    [RESIDUAL_TOMBSTONES, &tombstones(key_ref)].concat()
}

/// The key of a row in the expiry index. It consists of the expiry time, and the storage key of
/// the record that has a value with this expiry time.
pub(super) fn expiry(expires_ms: u64, record: &[u8]) -> Vec<u8> {
    [&expires_ms.to_be_bytes()[..], record].concat()
}

/// Extracts the record's storage key from the key of an expiry index row.
pub(super) fn parse_expiry_record_key(row: &[u8]) -> Option<&[u8]> {
    row.get(8..)
}

/// The prefix of the rows of the bucket table, among this node's metadata.
pub(super) const BUCKETS: &[u8] = b"bucket/";

/// The key of a bucket's row in the table.
pub(super) fn bucket(name: &str) -> Vec<u8> {
    [BUCKETS, name.as_bytes()].concat()
}

/// The prefix of the bucket purge markers. Each identifies a bucket generation whose predecessors
/// have yet to be deleted.
pub(super) const BUCKET_PURGE: &[u8] = b"purge/";

/// The key of the marker for purging all generations that precede `before`.
pub(super) fn bucket_purge(before: BucketId) -> Vec<u8> {
    [BUCKET_PURGE, &before.0].concat()
}

/// The prefix of the markers for keyspaces that this node is still purging.
pub(super) const KEYSPACE_PURGE: &[u8] = b"keyspace-purge/";

/// The key of a keyspace's purge marker.
pub(super) fn keyspace_purge(keyspace: KeyspaceId) -> Vec<u8> {
    [KEYSPACE_PURGE, &keyspace.0.to_be_bytes()].concat()
}

/// The prefix of all hints for a target.
pub(super) fn hint_prefix(target: NodeId) -> Vec<u8> {
    target.0.to_be_bytes().to_vec()
}

/// The key of a hint. It begins with the target, so the hints for one target are one range, in the
/// order of partitions.
pub(super) fn hint(target: NodeId, KeyRef { vnode, bucket, key }: KeyRef<'_>) -> Vec<u8> {
    let mut out = Vec::with_capacity(8 + 2 + 8 + 16 + key.len());
    out.extend_from_slice(&target.0.to_be_bytes());
    out.extend_from_slice(&vnode.partition.0.to_be_bytes());
    out.extend_from_slice(&vnode.keyspace.0.to_be_bytes());
    out.extend_from_slice(&bucket.0);
    out.extend_from_slice(key);
    out
}

/// Splits the key of a hint into its target and the key of its record.
pub(super) fn parse_hint(row: &[u8]) -> Option<(NodeId, KeyRef<'_>)> {
    let (target, rest) = row.split_first_chunk()?;
    Some((
        NodeId(u64::from_be_bytes(*target)),
        parse_tombstone_row(rest)?,
    ))
}

/// A lower bound for the keys of the hints of the next partition, for the same target. `hint` is
/// the key of a hint, or any part of it that begins with the target.
pub(super) fn next_partition_of_hints(hint: &[u8]) -> Option<Vec<u8>> {
    let mut partition = hint.to_vec();
    partition.resize(8 + 2, 0);
    prefix_end(&partition)
}

/// The prefix of the rows that store the number and size of the hints per target.
pub(super) const HINT_USAGE: &[u8] = b"hints/";

/// The key of a target's hint usage row.
pub(super) fn hint_usage(target: NodeId) -> Vec<u8> {
    [HINT_USAGE, &target.0.to_be_bytes()].concat()
}

/// The prefix of all records of a partition.
pub(super) fn partition_prefix(partition: Partition) -> Vec<u8> {
    partition.0.to_be_bytes().to_vec()
}

/// The prefix of all records of one bucket generation in one partition.
pub(super) fn bucket_prefix(partition: Partition, bucket: BucketId) -> Vec<u8> {
    let mut out = Vec::with_capacity(2 + 16);
    out.extend_from_slice(&partition.0.to_be_bytes());
    out.extend_from_slice(&bucket.0);
    out
}
