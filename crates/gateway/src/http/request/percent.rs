//! Strict percent-decoding.

use percent_encoding::percent_decode_str;
use thiserror::Error;

/// The reason why percent-decoding failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub(crate) enum PercentError {
    /// A percent sign without two hexadecimal digits after it.
    #[error("invalid percent-encoding at byte {0} (encode a literal '%' as %25)")]
    Incomplete(usize),
    /// The decoded bytes are not UTF-8.
    #[error("invalid UTF-8 at byte {0} after percent-decoding")]
    NotUtf8(usize),
}

/// Decodes exactly once: `%252F` becomes `%2F`, not `/`. A malformed escape is an error, because
/// keeping it literally would let a typo silently address a different key.
pub(crate) fn decode(text: &str) -> Result<String, PercentError> {
    if !text.contains('%') {
        return Ok(text.to_owned());
    }
    let bytes = text.as_bytes();
    for (index, _) in bytes.iter().enumerate().filter(|(_, byte)| **byte == b'%') {
        let digits = bytes.get(index + 1..index + 3);
        if !digits.is_some_and(|pair| pair.iter().all(u8::is_ascii_hexdigit)) {
            return Err(PercentError::Incomplete(index));
        }
    }
    match percent_decode_str(text).decode_utf8() {
        Ok(decoded) => Ok(decoded.into_owned()),
        Err(error) => Err(PercentError::NotUtf8(error.valid_up_to())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_exactly_once() {
        assert_eq!(decode("a%2Fb%252f"), Ok("a/b%2f".to_owned()));
        assert_eq!(decode("%c3%BC+ü"), Ok("ü+ü".to_owned()));
        assert_eq!(decode(""), Ok(String::new()));
        assert_eq!(decode("%00"), Ok("\0".to_owned()));
    }

    #[test]
    fn incomplete_escapes_are_rejected() {
        for (text, index) in [
            ("%", 0),
            ("a%", 1),
            ("a%2", 1),
            ("%%41", 0),
            ("%4g", 0),
            ("%+1", 0),
            ("%ü", 0),
        ] {
            assert_eq!(decode(text), Err(PercentError::Incomplete(index)), "{text}");
        }
    }

    #[test]
    fn invalid_utf8_is_rejected() {
        assert_eq!(decode("ab%FF"), Err(PercentError::NotUtf8(2)));
        // An overlong slash and half of a surrogate pair are not UTF-8 either.
        assert_eq!(decode("%C0%AF"), Err(PercentError::NotUtf8(0)));
        assert_eq!(decode("%ED%A0%80"), Err(PercentError::NotUtf8(0)));
    }
}
