//! Hooks for garbage collection that need no schema: they recognise delete markers, and strip the
//! data from expired values.

use bytes::Bytes;
use quorate_causal::{DotSet, Record, Sibling};

/// Inspects the payloads of one value kind. The default methods suit payloads without metadata.
pub(crate) trait Format {
    /// Whether a payload has no data of its own and only removes other values, like a delete
    /// marker.
    fn is_removal(&self, _payload: &[u8]) -> bool {
        false
    }

    /// The number of operation ids in a payload.
    fn operation_ids(&self, _payload: &[u8]) -> usize {
        0
    }

    /// Whether a payload is always charged to the budget of [counter totals](crate::base::totals).
    fn counts_toward_totals(&self, _payload: &[u8]) -> bool {
        false
    }

    /// Returns the length of the payload's header, which is all that an overwrite needs to read.
    /// The header is itself a valid payload. `None` unless the payload holds a complete value.
    fn header_bytes(&self, _payload: &[u8]) -> Option<usize> {
        None
    }

    /// Strips the data from an expired value's payload. Returns `None` if there is no data, or if
    /// other replicas must confirm the expiry first.
    fn without_data(&self, _payload: &[u8]) -> Option<Bytes> {
        None
    }

    /// Strips the data from the items whose expiry the other replicas have confirmed. Returns
    /// `None` if that saves too few bytes.
    fn strip_confirmed_expired_data(
        &self,
        _record: &Record,
        _expired: &DotSet,
        _saved_min: usize,
    ) -> Option<Record> {
        None
    }

    /// Whether the data of this value was deleted.
    fn is_missing_data(&self, _value: &Sibling) -> bool {
        false
    }

    /// The expiry time that a value had when its data was deleted, in milliseconds since the Unix
    /// epoch. Call this only for a value that lacks its data.
    fn expiry_at_deletion_ms(&self, value: &Sibling) -> Option<u64> {
        value.expiry.at_ms()
    }

    /// Whether an expired value must be retained because it shadows other values in the record.
    fn hides_others(&self, _record: &Record) -> bool {
        false
    }

    /// The items that must be retained at `now_ms` even if they have expired, because they are
    /// subtracted from a counter total.
    fn baseline_dots(&self, _record: &Record, _now_ms: u64) -> DotSet {
        DotSet::new()
    }
}
