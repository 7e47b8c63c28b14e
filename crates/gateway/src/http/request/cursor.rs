//! Keyset pagination: the cursor in the `next` of a listing, and in the `after` of the next
//! request.
//!
//! The position is the last key itself, unless that key has characters with a special meaning in a
//! query. For example, `+` means a space there. A client that copies such a key into a URL without
//! encoding it would get the same page again. So such a key is written as [`BASE64_PREFIX`] and
//! base64url, which needs no percent-encoding.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

/// The prefix of a key in base64url.
const BASE64_PREFIX: &str = "base64:";

/// Encodes a key for `next`.
pub(crate) fn encode(key: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~/:@".contains(&byte);
    if key.bytes().all(is_plain) && !key.starts_with(BASE64_PREFIX) {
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
        // A key that a user writes by hand stays as it is.
        assert_eq!(decode("a b").as_deref(), Some("a b"));
        assert_eq!(decode("base64:*"), None);
        assert_eq!(decode("base64:_w"), None);
    }
}
