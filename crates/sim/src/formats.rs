//! Decoders for the responses, payloads and storage keys that checkers and mutants inspect.

use bytes::Bytes;
use quorate_causal::Digest;
use quorate_protocol::{Response, decode_value};

/// The length of the partition, with which the keys of records and leaves begin.
pub(crate) const PARTITION_BYTES: usize = 2;
/// The position of the bucket id in the key of a leaf. The key of the record follows it.
const LEAF_BUCKET_AT: usize = 18;
pub(crate) const DIGEST_BYTES: usize = size_of::<Digest>();

/// The storage key of the record that a leaf describes.
pub(crate) fn record_row_of(leaf: &[u8]) -> Vec<u8> {
    [&leaf[..PARTITION_BYTES], &leaf[LEAF_BUCKET_AT..]].concat()
}

/// The numbers of the puts that wrote these values.
pub(crate) fn value_ids<'a>(payloads: impl IntoIterator<Item = &'a Bytes>) -> Vec<u64> {
    let id = |payload: &Bytes| {
        let value = decode_value(payload).ok()?;
        std::str::from_utf8(&value.data).ok()?.parse().ok()
    };
    payloads.into_iter().filter_map(id).collect()
}

/// The response inside this one, without its explanation and session state. `None` if it has
/// neither.
pub(crate) fn plain(response: &Response) -> Option<Response> {
    let inner = match response {
        Response::Explained(explained) => explained.response(),
        Response::InSession(session_data) => {
            session_data.clone().open().map(|(response, _)| response)
        }
        _ => return None,
    };
    let inner = inner.ok()?;
    Some(plain(&inner).unwrap_or(inner))
}
