//! Hex escaping of binary-safe Redis strings, for places that need UTF-8: key names and JSON.

use std::borrow::Cow;

use bytes::Bytes;

/// The prefix of a hex-escaped string.
const MARK: &str = "\\x";

/// Converts bytes to text. Valid UTF-8 is unchanged, unless it starts with `\x`. Anything else
/// becomes `\x` followed by hex digits. The empty string is escaped too, because a key has at least
/// one byte.
#[must_use]
pub fn to_text(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.is_empty() && !text.starts_with(MARK) => text.to_owned(),
        _ => escape(bytes),
    }
}

fn escape(bytes: &[u8]) -> String {
    bytes.iter().fold(MARK.to_owned(), |mut text, byte| {
        for digit in [byte >> 4, byte & 15] {
            text.push(char::from_digit(digit.into(), 16).expect("a digit"));
        }
        text
    })
}

/// Returns the prefixes, in ascending order, that select all Redis keys that begin with `prefix`.
/// A key with binary data is escaped as a whole, so it needs a prefix of its own. No key has more
/// than `key_bytes_max` bytes as text.
#[must_use]
pub fn text_prefixes(prefix: &str, key_bytes_max: usize) -> Vec<String> {
    let mut prefixes = vec![prefix.to_owned()];
    let escaped = escape(prefix.as_bytes());
    let is_covered = prefix.starts_with(MARK) || escaped.starts_with(prefix);
    if !is_covered && escaped.len() <= key_bytes_max {
        prefixes.push(escaped);
        prefixes.sort();
    }
    prefixes
}

/// Decodes the output of [`to_text`]. Text that is not a valid escape is returned unchanged.
#[must_use]
pub fn from_text(text: &str) -> Bytes {
    unescape(text).into_owned().into()
}

/// Like [`from_text`], but borrows the text if it is not escaped.
pub(crate) fn unescape(text: &str) -> Cow<'_, [u8]> {
    let bytes = text.strip_prefix(MARK).and_then(|digits| {
        digits
            .as_bytes()
            .chunks(2)
            .map(parse_hex_byte)
            .collect::<Option<Vec<u8>>>()
    });
    bytes.map_or(text.as_bytes().into(), Cow::Owned)
}

fn parse_hex_byte(digits: &[u8]) -> Option<u8> {
    let &[high, low] = digits else {
        return None;
    };
    let high = char::from(high).to_digit(16)?;
    let low = char::from(low).to_digit(16)?;
    u8::try_from(high * 16 + low).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_selects_binary_keys_once() {
        assert_eq!(text_prefixes("a/", 6), ["\\x612f", "a/"]);
        assert_eq!(text_prefixes("A", 6), ["A", "\\x41"]);
        for only in ["", "\\", "\\x61", "abc"] {
            assert_eq!(text_prefixes(only, 6), [only]);
        }
    }

    #[test]
    fn bytes_round_trip_as_text() {
        for (bytes, text) in [
            (&b"user:1"[..], "user:1"),
            (b"App\\Models\\User", "App\\Models\\User"),
            (b"", "\\x"),
            (b"\\xyz", "\\x5c78797a"),
            (b"\xff\x00", "\\xff00"),
        ] {
            assert_eq!(to_text(bytes), text);
            assert_eq!(from_text(text), bytes);
        }
        assert_eq!(from_text("\\x+1"), &b"\\x+1"[..]);
    }
}
