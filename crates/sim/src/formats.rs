//! Decoders for the responses, payloads and storage keys that checkers and mutants inspect.

use bytes::Bytes;
use quorate_causal::Digest;
use quorate_protocol::{Response, decode_value};

/// The length of the partition prefix in the storage keys of records and Merkle leaves.
pub(crate) const PARTITION_BYTES: usize = 2;
/// The offset of the bucket id in a Merkle leaf's storage key. The record's key follows it.
const LEAF_BUCKET_AT: usize = 18;
pub(crate) const DIGEST_BYTES: usize = size_of::<Digest>();

/// Returns the storage key of the record that a Merkle leaf describes.
pub(crate) fn record_key_for_leaf(leaf: &[u8]) -> Vec<u8> {
    [&leaf[..PARTITION_BYTES], &leaf[LEAF_BUCKET_AT..]].concat()
}

/// Returns the ids of the puts that wrote these values.
pub(crate) fn value_ids<'a>(payloads: impl IntoIterator<Item = &'a Bytes>) -> Vec<u64> {
    payloads
        .into_iter()
        .filter_map(|payload| {
            let value = decode_value(payload).ok()?;
            std::str::from_utf8(&value.data).ok()?.parse().ok()
        })
        .collect()
}

/// Strips the explanation and session state from a response. Returns `None` if it has neither.
pub(crate) fn unwrap_response(response: &Response) -> Option<Response> {
    let inner = match response {
        Response::Explained(explained) => explained.response(),
        Response::InSession(session_data) => {
            session_data.clone().open().map(|(response, _)| response)
        }
        _ => return None,
    };
    let inner = inner.ok()?;
    Some(unwrap_response(&inner).unwrap_or(inner))
}
