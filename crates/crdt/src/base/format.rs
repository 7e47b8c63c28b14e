//! What a replica must know about payloads, whatever their bucket is.

use bytes::Bytes;
use quorate_causal::{DotSet, Record, Sibling};

/// The format of the payloads of one kind. The functions of the same names at the root of the crate
/// describe these methods.
pub(crate) trait Format {
    fn is_removal(&self, _payload: &[u8]) -> bool {
        false
    }

    fn without_data(&self, _payload: &[u8]) -> Option<Bytes> {
        None
    }

    fn without_confirmed_data(&self, _: &Record, _: &DotSet, _saved_min: usize) -> Option<Record> {
        None
    }

    fn lacks_data(&self, _value: &Sibling) -> bool {
        false
    }

    /// Whether a value without its data has got a later deadline since. It needs the data back.
    fn needs_data(&self, _record: &Record) -> bool {
        false
    }

    fn hides_others(&self, _record: &Record) -> bool {
        false
    }
}
