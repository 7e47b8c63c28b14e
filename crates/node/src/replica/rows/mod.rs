//! The rows in storage: how they are read, prefetched and deleted in bulk.

pub(crate) mod bulk_delete;
pub(crate) mod disk_order;
pub(crate) mod lazy_purge;
pub(crate) mod prefetch;
