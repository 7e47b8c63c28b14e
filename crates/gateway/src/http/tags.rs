//! Causal contexts and entity tags (`ETag`) in headers. Clients send them back with their writes.

use axum::http::HeaderName;

/// The header with a context, in base64url without padding.
pub(crate) const CONTEXT: HeaderName = HeaderName::from_static("quorate-context");
/// The text of an empty context: the client has seen no value. No other context has this text,
/// because all others are longer.
pub(crate) const NO_VALUE: &str = "none";

/// The end of the entity tag of a compressed response. The tags of the compressed and the original
/// bytes must differ. Otherwise a client could complete an interrupted compressed response with a
/// range of the original bytes.
pub(crate) const TAG_END: &str = ";z";

/// The text of an entity tag without the mark of a compressed response. Both tags stand for the
/// same value.
pub(crate) fn uncompressed(text: &str) -> &str {
    text.strip_suffix(TAG_END).unwrap_or(text)
}
