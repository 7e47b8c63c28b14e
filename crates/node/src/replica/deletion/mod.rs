//! Everything that removes data: tombstone garbage collection, TTL expiry, and the deletion of
//! dropped buckets and of vnodes that have moved away.

pub(crate) mod bucket_purge;
pub(crate) mod expired_data;
pub(crate) mod expiry;
mod snapshots;
pub(crate) mod tombstones;
pub(crate) mod vnode_cleanup;
