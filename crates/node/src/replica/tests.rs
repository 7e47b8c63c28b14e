//! Fixtures for the unit tests of the replica's parts.

use bytes::Bytes;
use quorate_causal::{Actor, Dot, DotRange, DotSet, Expiry, Record, Sibling};
use quorate_protocol::{BucketId, ReplicaReply, VnodeId};
use quorate_ring::{KeyspaceId, Partition};
use quorate_storage::CommitEvent;
use quorate_storage::memory::MemoryDisk;
use rand::SeedableRng as _;
use rand_chacha::ChaCha12Rng;

use crate::replica::disk::Disk;
use crate::replica::rows::KeyRef;

pub(super) const VNODE: VnodeId = VnodeId {
    partition: Partition(1),
    keyspace: KeyspaceId(0),
};

pub(super) const BACKLOG_BYTES_MAX: usize = 1 << 16;

/// A disk whose waiters are numbers.
pub(super) type TestDisk = Disk<u32>;

pub(super) fn open(memory: &MemoryDisk) -> TestDisk {
    let mut rng = ChaCha12Rng::seed_from_u64(0);
    Disk::new(Box::new(memory.open()), BACKLOG_BYTES_MAX, &mut rng).unwrap()
}

/// Syncs all commits, and returns the replies that this releases.
pub(super) fn sync(memory: &MemoryDisk, disk: &mut TestDisk) -> Vec<(u32, ReplicaReply)> {
    let CommitEvent::Durable(watermark) = memory.sync_up_to(memory.pending().last) else {
        panic!("the disk has failed");
    };
    let mut released = Vec::new();
    disk.advance(watermark, |waiter, reply| released.push((waiter, reply)));
    released
}

pub(super) fn key_ref(key: &str) -> KeyRef<'_> {
    KeyRef::new(VNODE, BucketId::new("cart", 0), key.as_bytes())
}

pub(super) fn dot(counter: u64) -> Dot {
    Dot {
        actor: Actor(7),
        counter,
    }
}

/// A record with one value, and tombstones for the `removed` counters.
pub(super) fn record(counter: u64, removed: &[u64]) -> Record {
    let value = Sibling {
        range: DotRange::single(dot(counter)),
        payload: Bytes::from_static(b"milk"),
        expiry: Expiry::default(),
    };
    let tombstones: DotSet = removed.iter().copied().map(dot).collect();
    Record::from_parts(vec![value], tombstones)
}
