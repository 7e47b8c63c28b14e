//! Garbage collection of tombstones, expired values and CRDT metadata.
//!
//! - `tombstone_gc` purges tombstones and expired values, after every replica has confirmed them.
//! - `expired_data` deletes the data of expired Redis values while a replica is unreachable.
//! - `prune` removes obsolete items from `lww` values and CRDTs.
//! - `erasure_scan` finds all such items at once, for `quorate erase`.
//!
//! Only deletions on which several primaries of a key must agree belong here. A node deletes other
//! data by itself: the data of dropped buckets (`replica::deletion::bucket_purge`), and vnodes that
//! it no longer holds (`membership::cleanup`).

pub(crate) mod erasure_scan;
pub(crate) mod expired_data;
pub(crate) mod prune;
pub(crate) mod sweep;
pub(crate) mod tombstone_gc;
