//! Maps a bucket's kind (data type) to the semantics of its CRDT. The rest of the node depends only
//! on those semantics, not on the kind.

use quorate_crdt::{Action, Operation, ValueKind, ValueSemantics};
use quorate_protocol::{BucketKind, is_redis_database};

/// The bucket kind of a Redis *database*: a bucket that a frontend creates at its first write, and
/// can clear.
pub(crate) const DATABASE_KIND: BucketKind = BucketKind::Redis;

/// Whether a frontend may create a database with this name.
pub(crate) fn is_database_name(bucket: &str) -> bool {
    is_redis_database(bucket)
}

/// Whether an operation takes the write path but modifies nothing.
pub(crate) fn only_reads(operation: &Operation) -> bool {
    matches!(operation, Operation::Redis(command) if command.only_reads())
}

/// Whether an operation may use `allow_oversized`. Ordinary Redis commands keep their limits, which
/// also bound the memory that they allocate.
pub(crate) fn may_exceed_limits(operation: &Operation) -> bool {
    match operation {
        Operation::Redis(command) => command.is_restore(),
        _ => true,
    }
}

/// Returns the first bucket kind that supports `action`.
pub(crate) fn kind_supporting(action: &Action) -> Option<BucketKind> {
    BucketKind::ALL
        .into_iter()
        .find(|kind| rules_of(*kind).supports(action))
}

/// Returns the value semantics for buckets of this kind.
pub(crate) fn rules_of(kind: BucketKind) -> &'static dyn ValueSemantics {
    let kind = match kind {
        BucketKind::MultiValue => ValueKind::MultiValue,
        BucketKind::Lww => ValueKind::Lww,
        BucketKind::Counter => ValueKind::Counter,
        BucketKind::Set => ValueKind::Set,
        BucketKind::Map => ValueKind::Map,
        BucketKind::Redis => ValueKind::Redis,
    };
    kind.rules()
}
