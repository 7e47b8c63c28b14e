//! Hooks for garbage collection that need no schema: they recognise delete markers, and strip the
//! data from expired values.

use bytes::Bytes;
use quorate_causal::{DotSet, Record, Sibling};

/// The format of the payloads of one kind. The defaults are for payloads that need no special care.
pub(crate) trait Format {
    /// Whether a payload only removes other values.
    fn is_removal(&self, _payload: &[u8]) -> bool {
        false
    }

    /// The number of operation ids in a payload.
    fn operation_ids(&self, _payload: &[u8]) -> usize {
        0
    }

    /// Whether a payload is a [counter total](crate::base::totals).
    fn is_total(&self, _payload: &[u8]) -> bool {
        false
    }

    /// The length of the first part of a payload, which is all that an overwrite needs of it. This
    /// part is a valid payload itself. `None` unless the payload is a whole value with its data.
    fn header_bytes(&self, _payload: &[u8]) -> Option<usize> {
        None
    }

    /// The payload of an expired value without its data, if a replica may delete that by itself.
    fn without_data(&self, _payload: &[u8]) -> Option<Bytes> {
        None
    }

    /// The record without the data of the items whose expiry other replicas have confirmed, if
    /// that saves enough bytes.
    fn without_confirmed_data(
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

    /// Whether an expired value must stay, because it hides others in the record.
    fn hides_others(&self, _record: &Record) -> bool {
        false
    }
}
