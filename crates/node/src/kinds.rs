//! Maps the kind (data type) of a bucket to the rules of its CRDT. The rest of the node only asks
//! the rules.

use quorate_crdt::{Rules, ValueKind};
use quorate_protocol::BucketKind;

/// How the values of a bucket of this kind behave.
pub(crate) fn rules_of(kind: BucketKind) -> &'static dyn Rules {
    let kind = match kind {
        BucketKind::Register => ValueKind::Register,
        BucketKind::Lww => ValueKind::Lww,
        BucketKind::Counter => ValueKind::Counter,
        BucketKind::Set => ValueKind::Set,
        BucketKind::Map => ValueKind::Map,
        BucketKind::Redis => ValueKind::Redis,
    };
    kind.rules()
}
