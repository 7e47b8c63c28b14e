//! The parameters of a listing.

use quorate_crdt::KeyGrouping;
use quorate_protocol::{BucketId, BucketKind, ListRequest};
use quorate_ring::KeyspaceId;

use crate::replica::read::scan::KeyRange;

/// A list request, resolved against the bucket table.
#[derive(Debug)]
pub(crate) struct ListQuery {
    pub(crate) list: ListRequest,
    /// The keys that the page may contain.
    pub(crate) range: KeyRange,
    /// The limit on the total size of the page's values, in bytes.
    pub(crate) bytes_max: usize,
    /// The bucket generation being listed.
    pub(crate) id: BucketId,
    pub(crate) kind: BucketKind,
    pub(crate) keyspace: KeyspaceId,
    /// The bucket's key grouping when the listing began.
    pub(crate) grouping: KeyGrouping,
    /// Whether replicas that may have lost acknowledged writes must reject the scans.
    pub(crate) is_strict: bool,
}
