//! Keyset pagination: the cursor that a listing returns in `next`, and the client passes in
//! `after`.
//!
//! The cursor is the last key itself, unless that key contains characters that are special in a
//! query string, such as `+` for a space. A client that copied such a key into a URL unescaped
//! would get the same page again. These keys are therefore encoded as [`BASE64_PREFIX`] followed by
//! base64url, which needs no percent-encoding.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

/// The prefix of a key in base64url.
const BASE64_PREFIX: &str = "base64:";

/// Encodes a key for `next`.
pub(crate) fn encode(key: &str) -> String {
    let is_url_safe = key
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-._~/:@".contains(&byte));
    if is_url_safe && !key.starts_with(BASE64_PREFIX) {
        return key.to_owned();
    }
    format!("{BASE64_PREFIX}{}", URL_SAFE_NO_PAD.encode(key))
}

/// Decodes the key in `after`. Returns `None` if the text after the prefix is not a key.
pub(crate) fn decode(after: &str) -> Option<String> {
    match after.strip_prefix(BASE64_PREFIX) {
        None => Some(after.to_owned()),
        Some(text) => String::from_utf8(URL_SAFE_NO_PAD.decode(text).ok()?).ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_round_trips() {
        for (key, text) in [
            ("users/ada", "users/ada"),
            ("", ""),
            ("a+b", "base64:YSti"),
            ("base64:YSti", "base64:YmFzZTY0OllTdGk"),
        ] {
            assert_eq!(encode(key), text);
            assert_eq!(decode(text).as_deref(), Some(key));
        }
        for key in ["a b", "50%", "ü", "a&b=c#d", "\u{0}"] {
            let text = encode(key);
            assert!(
                text.is_ascii() && !text.contains(['%', '+', '&', ' ']),
                "{text}"
            );
            assert_eq!(decode(&text).as_deref(), Some(key));
        }
        // A key without the prefix, as a user would type it, is returned unchanged.
        assert_eq!(decode("a b").as_deref(), Some("a b"));
        assert_eq!(decode("base64:*"), None);
        assert_eq!(decode("base64:_w"), None);
    }
}
