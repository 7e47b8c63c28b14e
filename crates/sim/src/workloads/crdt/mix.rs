//! The buckets and operations of the CRDT clients.

use quorate_protocol::BucketKind;

use crate::types::KINDS;

pub(super) struct CrdtMix {
    pub(super) kinds: &'static [BucketKind],
    /// The paths of the objects in a map.
    pub(super) map_fields: &'static [&'static [&'static str]],
    pub(super) reads_percent: u32,
    pub(super) removals_percent: u32,
    /// Chance that a client misses the response to an addition, even without a fault.
    pub(super) lost_responses: f64,
}

impl CrdtMix {
    pub(super) const ALL_KINDS: CrdtMix = CrdtMix {
        kinds: &KINDS,
        map_fields: &[
            &["hits_counter"],
            &["tags_set"],
            &["on_flag"],
            &["name_register"],
            &["in_map", "tags_set"],
            &["in_map", "hits_counter"],
        ],
        reads_percent: 30,
        removals_percent: 20,
        lost_responses: 0.0,
    };

    /// The mix of the `counters` profile. Resets are rare, so that a running total accumulates
    /// several chunks of operation ids.
    pub(super) const COUNTERS: CrdtMix = CrdtMix {
        kinds: &[BucketKind::Counter, BucketKind::Map],
        map_fields: &[&["hits_counter"], &["in_map", "hits_counter"]],
        reads_percent: 20,
        removals_percent: 6,
        lost_responses: 0.25,
    };
}
