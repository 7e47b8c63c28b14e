//! Decoding of all text that users provide and Quorate parses: configurations, keys and imports.
//!
//! Text is UTF-8, or UTF-16 with a byte order mark, as Windows tools save it. The mark is dropped.
//! Invalid bytes are never replaced, because that would change the data unnoticed.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::path::Path;

/// Decodes a stream into UTF-8. After the text that precedes invalid bytes, it returns an error of
/// the kind [`ErrorKind::InvalidData`] that names their line.
pub struct TextReader<R> {
    source: R,
    /// `None` until the first bytes have arrived.
    encoding: Option<Encoding>,
    /// The bytes that are not decoded yet: a part of a character, or an invalid sequence.
    undecoded: Vec<u8>,
    decoded: VecDeque<u8>,
    /// The 1-based number of the line in which `decoded` ends.
    line: usize,
}

#[derive(Clone, Copy)]
enum Encoding {
    Utf8,
    /// Holds the conversion for the byte order.
    Utf16(fn([u8; 2]) -> u16),
}

/// The size of the longest character in both encodings, in bytes.
const CHAR_BYTES_MAX: usize = 4;

impl Encoding {
    /// Returns the encoding of a text that begins with `bytes`, and the size of its mark.
    fn from_byte_order_mark(bytes: &[u8]) -> (Encoding, usize) {
        match bytes {
            [0xef, 0xbb, 0xbf, ..] => (Encoding::Utf8, 3),
            [0xff, 0xfe, ..] => (Encoding::Utf16(u16::from_le_bytes), 2),
            [0xfe, 0xff, ..] => (Encoding::Utf16(u16::from_be_bytes), 2),
            _ => (Encoding::Utf8, 0),
        }
    }

    /// Decodes the valid beginning of `bytes`. Also returns its size in `bytes`.
    fn decode_prefix(self, bytes: &[u8]) -> (Cow<'_, str>, usize) {
        match self {
            Encoding::Utf8 => {
                // `from_utf8` is many times faster than `utf8_chunks`.
                let text = str::from_utf8(bytes)
                    .or_else(|error| str::from_utf8(&bytes[..error.valid_up_to()]))
                    .unwrap_or_default();
                (text.into(), text.len())
            }
            Encoding::Utf16(to_unit) => {
                let units = bytes.as_chunks().0.iter().copied().map(to_unit);
                let text: String = char::decode_utf16(units).map_while(Result::ok).collect();
                let size = 2 * text.encode_utf16().count();
                (text.into(), size)
            }
        }
    }
}

impl<R: BufRead> TextReader<R> {
    /// Creates a reader that decodes `source`.
    pub fn new(source: R) -> Self {
        TextReader {
            source,
            encoding: None,
            undecoded: Vec::new(),
            decoded: VecDeque::new(),
            line: 1,
        }
    }

    /// Returns the encoding. The first call reads the byte order mark.
    fn encoding(&mut self) -> io::Result<Encoding> {
        if let Some(encoding) = self.encoding {
            return Ok(encoding);
        }
        (&mut self.source)
            .take(3)
            .read_to_end(&mut self.undecoded)?;
        let (encoding, mark_bytes) = Encoding::from_byte_order_mark(&self.undecoded);
        self.undecoded.drain(..mark_bytes);
        Ok(*self.encoding.insert(encoding))
    }
}

impl<R: BufRead> Read for TextReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let encoding = self.encoding()?;
        while self.decoded.is_empty() {
            let (text, size) = encoding.decode_prefix(&self.undecoded);
            if size > 0 {
                self.line += text.matches('\n').count();
                self.decoded.extend(text.as_bytes());
                self.undecoded.drain(..size);
                break;
            }
            if self.undecoded.len() >= CHAR_BYTES_MAX {
                return Err(invalid_text(self.line));
            }
            let input = self.source.fill_buf()?;
            let size = input.len();
            if size == 0 && self.undecoded.is_empty() {
                break;
            }
            if size == 0 {
                return Err(invalid_text(self.line));
            }
            self.undecoded.extend_from_slice(input);
            self.source.consume(size);
        }
        self.decoded.read(buffer)
    }
}

fn invalid_text(line: usize) -> io::Error {
    let message = format!("invalid character in line {line}; save the text as UTF-8");
    io::Error::new(ErrorKind::InvalidData, message)
}

/// Decodes all of `source`, such as a byte slice.
///
/// # Errors
/// If it cannot be read, or has invalid bytes.
pub fn decode_text(source: impl BufRead) -> io::Result<String> {
    io::read_to_string(TextReader::new(source))
}

/// Reads and decodes a file.
///
/// # Errors
/// If it cannot be read, or has invalid bytes.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    decode_text(BufReader::new(File::open(path)?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn invalid_bytes_are_an_error_that_names_the_line() {
        let lone_surrogate = [&utf16("\u{feff}a\nb", u16::to_le_bytes)[..], &[0, 0xd8]].concat();
        for (bytes, expected) in [
            (
                &b"a\r\nb\r\nJos\xe9\r\nc"[..],
                "invalid character in line 3",
            ),
            (b"a\xc3", "invalid character in line 1"),
            (&lone_surrogate, "invalid character in line 2"),
        ] {
            let error = decode_text(bytes).unwrap_err();
            assert!(error.to_string().starts_with(expected), "{error}");
        }
    }

    proptest! {
        #[test]
        fn all_encodings_give_the_same_text(text in "(a\\PC*\n?){0,3}", buffer in 1..9_usize) {
            let marked = format!("\u{feff}{text}");
            for bytes in [
                text.clone().into_bytes(),
                marked.clone().into_bytes(),
                utf16(&marked, u16::to_le_bytes),
                utf16(&marked, u16::to_be_bytes),
            ] {
                let decoded = decode_text(BufReader::with_capacity(buffer, &bytes[..]));
                prop_assert_eq!(&decoded.unwrap(), &text);
            }
        }
    }
}
