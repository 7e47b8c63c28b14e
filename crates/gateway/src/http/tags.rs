//! Causal contexts and entity tags (`ETag`) in headers. Clients send them back with their writes.

use axum::http::HeaderName;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

/// The header that carries a causal context, in unpadded base64url.
pub(crate) const CONTEXT: HeaderName = HeaderName::from_static("quorate-context");
/// The encoding of the empty context, which means that the client has seen no value. It is
/// unambiguous, because all other contexts have longer encodings.
pub(crate) const NO_VALUE: &str = "none";

/// The suffix of a compressed response's entity tag. The compressed and the original bytes need
/// different tags, or a client could resume an interrupted compressed download with a range of the
/// original bytes.
pub(crate) const COMPRESSED_SUFFIX: &str = ";z";

/// Removes [`COMPRESSED_SUFFIX`] from an unquoted entity tag. Both forms identify the same value.
pub(crate) fn strip_compressed_suffix(tag: &str) -> &str {
    tag.strip_suffix(COMPRESSED_SUFFIX).unwrap_or(tag)
}

/// Returns the strong entity tag for a dot, which identifies one write and therefore one value. A
/// response with siblings has no tag, because it has no single dot.
pub(crate) fn entity_tag(dot: &str) -> String {
    let is_plain = !dot.is_empty()
        && dot
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b":.@/_-".contains(&byte));
    if is_plain {
        ["\"", dot, "\""].concat()
    } else {
        format!("\"={}\"", URL_SAFE_NO_PAD.encode(dot))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dots_with_special_characters_are_base64_encoded() {
        assert_eq!(entity_tag("0a1b2c3d:17"), "\"0a1b2c3d:17\"");
        assert_eq!(entity_tag(""), "\"=\"");
        assert_eq!(entity_tag("ü\"\n"), "\"=w7wiCg\"");
    }
}
