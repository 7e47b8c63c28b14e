//! Hex escaping of binary-safe Redis strings, for places that need UTF-8: key names and JSON.

use std::borrow::Cow;

use bytes::Bytes;

/// Begins the texts that stand for other bytes.
const MARK: &str = "\\x";

/// Writes bytes as text. UTF-8 stays as it is. Everything else, and what begins with `\x` itself,
/// becomes `\x` and the bytes as hexadecimal digits. So does nothing at all, because a key has at
/// least one byte.
#[must_use]
pub fn to_text(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.is_empty() && !text.starts_with(MARK) => text.to_owned(),
        _ => bytes.iter().fold(MARK.to_owned(), |mut text, byte| {
            for digit in [byte >> 4, byte & 15] {
                text.push(char::from_digit(digit.into(), 16).expect("a digit"));
            }
            text
        }),
    }
}

/// Reads the output of [`to_text`]. Any other text stands for itself.
#[must_use]
pub fn from_text(text: &str) -> Bytes {
    bytes_of(text).into_owned().into()
}

/// Like [`from_text`], but copies nothing if the text stands for itself.
pub(crate) fn bytes_of(text: &str) -> Cow<'_, [u8]> {
    let bytes = text.strip_prefix(MARK).and_then(|digits| {
        let pairs = digits.as_bytes().chunks(2);
        let byte = |pair: &[u8]| match pair {
            [high, low] => {
                let digit = |byte: u8| char::from(byte).to_digit(16);
                u8::try_from(digit(*high)? * 16 + digit(*low)?).ok()
            }
            _ => None,
        };
        pairs.map(byte).collect::<Option<Vec<u8>>>()
    });
    bytes.map_or(text.as_bytes().into(), Cow::Owned)
}

#[cfg(test)]
mod tests {
    use super::*;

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
