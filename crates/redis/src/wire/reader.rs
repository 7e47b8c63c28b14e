//! Reads commands from the bytes of a connection.
//!
//! A command is a list of words: its name and its arguments. All versions of the protocol write it
//! in the same way. People with a terminal may also type it as a line.

use bytes::Bytes;
use thiserror::Error;

use super::line;

/// The memory that each word takes besides its text, in bytes.
pub const WORD_BYTES: usize = 64;

/// The longest line that is a command, and the longest one that is a number, in bytes.
const LINE_BYTES_MAX: usize = 64 << 10;
const NUMBER_BYTES_MAX: usize = 32;

/// The limits of one command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The maximum number of words.
    pub words_max: usize,
    /// The maximum size of all words together, in bytes.
    pub bytes_max: usize,
}

impl Default for Limits {
    /// 262,144 words, and 8 MiB.
    fn default() -> Self {
        Limits {
            words_max: 1 << 18,
            bytes_max: 8 << 20,
        }
    }
}

/// What is wrong with the bytes of a client. The connection cannot go on, because it is unclear
/// where the next command begins. The texts are those of Redis.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ProtocolError {
    /// The number of words is no number, or above the limit.
    #[error("Protocol error: invalid multibulk length")]
    Count,
    /// The length of a word is no number, or above the limit.
    #[error("Protocol error: invalid bulk length")]
    Length,
    /// Something else than a word.
    #[error("Protocol error: expected '$', got '{0}'")]
    NoWord(char),
    /// A length takes more than a few digits.
    #[error("Protocol error: too big mbulk count string")]
    LongNumber,
    /// A typed line is too long.
    #[error("Protocol error: too big inline request")]
    LongLine,
    /// A quote in a typed line does not end.
    #[error("Protocol error: unbalanced quotes in request")]
    Quotes,
}

/// Reads one command after the other. It keeps what it has of an unfinished command.
///
/// ```
/// use quorate_redis::{CommandReader, Limits};
///
/// let (mut reader, limits) = (CommandReader::default(), Limits::default());
/// assert_eq!(reader.read(&mut &b"*2\r\n$3\r\nGET\r\n$3\r\nke"[..], &limits)?, None);
/// let mut received = &b"y\r\nPING\r\n"[..];
/// assert_eq!(reader.read(&mut received, &limits)?, Some(vec!["GET".into(), "key".into()]));
/// assert_eq!(reader.read(&mut received, &limits)?, Some(vec!["PING".into()]));
/// # Ok::<(), quorate_redis::ProtocolError>(())
/// ```
///
/// *Invariant:* the reader looks at each byte once, and allocates memory only for bytes that have
/// arrived. Each word has memory of its own, so a word that is kept holds nothing else.
#[derive(Debug, Default)]
pub struct CommandReader {
    words: Vec<Bytes>,
    /// The size of `words`, in bytes.
    bytes: usize,
    /// How many words are missing.
    missing: usize,
    /// The length of the next word, if it is known.
    length: Option<usize>,
    /// What has arrived of the next line or word.
    unfinished: Vec<u8>,
}

impl CommandReader {
    /// Takes the next command from the received bytes. It has no words if the client has sent an
    /// empty line. `None` if all bytes are taken, and the command is not complete yet.
    ///
    /// # Errors
    /// A [`ProtocolError`]. The connection must be closed after it.
    pub fn read(
        &mut self,
        received: &mut &[u8],
        limits: &Limits,
    ) -> Result<Option<Vec<Bytes>>, ProtocolError> {
        while let Some(first) = self.unfinished.first().or(received.first()).copied() {
            let is_taken = match (self.length, self.missing, first) {
                (Some(length), ..) => self.take_word(received, length),
                (None, 0, b'*') => self.take_count(received, limits)?,
                (None, 0, _) => return self.take_typed(received, limits),
                (None, _, b'$') => self.take_length(received, limits)?,
                (None, _, other) => return Err(ProtocolError::NoWord(char::from(other))),
            };
            if !is_taken {
                break;
            }
            if self.missing == 0 {
                self.bytes = 0;
                return Ok(Some(std::mem::take(&mut self.words)));
            }
        }
        Ok(None)
    }

    /// The memory of an unfinished command, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes + self.words.len() * WORD_BYTES + self.unfinished.capacity()
    }

    /// Whether a part of a command has arrived.
    #[must_use]
    pub fn has_begun(&self) -> bool {
        self.missing > 0 || !self.unfinished.is_empty()
    }

    fn take_count(&mut self, received: &mut &[u8], limits: &Limits) -> Result<bool, ProtocolError> {
        let Some(count) = self.take_number(received, ProtocolError::Count)? else {
            return Ok(false);
        };
        self.missing = usize::try_from(count).unwrap_or(0);
        if self.missing > limits.words_max {
            return Err(ProtocolError::Count);
        }
        self.words.reserve(self.missing.min(8));
        Ok(true)
    }

    fn take_length(
        &mut self,
        received: &mut &[u8],
        limits: &Limits,
    ) -> Result<bool, ProtocolError> {
        let Some(length) = self.take_number(received, ProtocolError::Length)? else {
            return Ok(false);
        };
        let room = limits.bytes_max.saturating_sub(self.bytes);
        let length = usize::try_from(length)
            .ok()
            .filter(|length| *length <= room);
        self.length = Some(length.ok_or(ProtocolError::Length)?);
        Ok(true)
    }

    /// Takes a word, and the two bytes of the line break after it.
    fn take_word(&mut self, received: &mut &[u8], length: usize) -> bool {
        let word = &mut self.unfinished;
        let (arrived, rest) = received.split_at(received.len().min(length + 2 - word.len()));
        *received = rest;
        if word.len() + arrived.len() > word.capacity() {
            let capacity = (2 * (word.len() + arrived.len())).min(length + 2);
            word.reserve_exact(capacity - word.len());
        }
        word.extend_from_slice(arrived);
        if word.len() < length + 2 {
            return false;
        }
        self.words
            .push(Bytes::from(std::mem::take(word)).slice(..length));
        (self.length, self.bytes, self.missing) = (None, self.bytes + length, self.missing - 1);
        true
    }

    /// Takes a command that is a line.
    fn take_typed(
        &mut self,
        received: &mut &[u8],
        limits: &Limits,
    ) -> Result<Option<Vec<Bytes>>, ProtocolError> {
        let too_long = (
            limits.bytes_max.min(LINE_BYTES_MAX),
            ProtocolError::LongLine,
        );
        self.take_line(received, too_long, |line| match line::words(line) {
            None => Err(ProtocolError::Quotes),
            Some(words) if words.len() > limits.words_max => Err(ProtocolError::LongLine),
            Some(words) => Ok(words),
        })
    }

    /// Takes a line with a number after its first byte.
    fn take_number(
        &mut self,
        received: &mut &[u8],
        invalid: ProtocolError,
    ) -> Result<Option<i64>, ProtocolError> {
        let too_long = (NUMBER_BYTES_MAX, ProtocolError::LongNumber);
        self.take_line(received, too_long, |line| {
            let text = std::str::from_utf8(&line[1..]).ok();
            text.and_then(|text| text.parse().ok()).ok_or(invalid)
        })
    }

    /// Takes a line of fewer than `max` bytes, and parses it without its end.
    fn take_line<T>(
        &mut self,
        received: &mut &[u8],
        (max, too_long): (usize, ProtocolError),
        parse: impl FnOnce(&[u8]) -> Result<T, ProtocolError>,
    ) -> Result<Option<T>, ProtocolError> {
        let room = max.saturating_sub(self.unfinished.len());
        let Some(end) = received.iter().take(room).position(|byte| *byte == b'\n') else {
            if received.len() >= room {
                return Err(too_long);
            }
            self.unfinished.extend_from_slice(std::mem::take(received));
            return Ok(None);
        };
        let (mut line, mut begun) = (&received[..end], std::mem::take(&mut self.unfinished));
        *received = &received[end + 1..];
        if !begun.is_empty() {
            begun.extend_from_slice(line);
            line = &begun;
        }
        parse(line.strip_suffix(b"\r").unwrap_or(line)).map(Some)
    }
}
