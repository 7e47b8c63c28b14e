//! An incremental parser for RESP requests.
//!
//! A command is an array of bulk strings in RESP2 and RESP3, or an inline command. As in Redis's
//! `argv`, the name counts as the first argument.

use bytes::Bytes;
use thiserror::Error;

use super::inline;

/// The memory overhead per argument, in bytes.
pub const ARGUMENT_BYTES: usize = 64;

/// The maximum length of an inline command, in bytes.
const LINE_BYTES_MAX: usize = 64 << 10;
/// The maximum length of a length header, in bytes.
const NUMBER_BYTES_MAX: usize = 32;

/// The size limits of one command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The maximum number of arguments.
    pub arguments_max: usize,
    /// The maximum size of all arguments together, in bytes.
    pub bytes_max: usize,
}

impl Default for Limits {
    /// Limits a command to 262,144 arguments and 8 MiB.
    fn default() -> Self {
        Limits {
            arguments_max: 1 << 18,
            bytes_max: 8 << 20,
        }
    }
}

/// A protocol error. It closes the connection, because the start of the next command is unknown.
/// The messages match those of Redis.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ProtocolError {
    /// The argument count is not a number, or exceeds the limit.
    #[error("Protocol error: invalid multibulk length")]
    Count,
    /// An argument length is not a number, or exceeds the limit.
    #[error("Protocol error: invalid bulk length")]
    Length,
    /// An argument is not a bulk string.
    #[error("Protocol error: expected '$', got '{0}'")]
    NoWord(char),
    /// A length header is too long.
    #[error("Protocol error: too big mbulk count string")]
    LongNumber,
    /// An inline command is too long.
    #[error("Protocol error: too big inline request")]
    LongLine,
    /// An inline command has an unterminated quote.
    #[error("Protocol error: unbalanced quotes in request")]
    Quotes,
}

/// Parses a stream of commands, buffering an incomplete command between calls.
///
/// ```
/// use quorate_redis::{CommandReader, Limits};
///
/// let mut reader = CommandReader::default();
/// let limits = Limits::default();
/// assert_eq!(reader.read(&mut &b"*2\r\n$3\r\nGET\r\n$3\r\nke"[..], &limits)?, None);
/// let mut received = &b"y\r\nPING\r\n"[..];
/// assert_eq!(reader.read(&mut received, &limits)?, Some(vec!["GET".into(), "key".into()]));
/// assert_eq!(reader.read(&mut received, &limits)?, Some(vec!["PING".into()]));
/// # Ok::<(), quorate_redis::ProtocolError>(())
/// ```
///
/// *Invariant:* the reader examines each byte once, and allocates only for bytes that have arrived.
/// Each argument has its own allocation, so retaining one does not pin any other data.
#[derive(Debug, Default)]
pub struct CommandReader {
    argv: Vec<Bytes>,
    /// The size of `argv`, in bytes.
    bytes: usize,
    /// The number of arguments still to be read.
    missing: usize,
    /// The length of the next argument, if it is known.
    length: Option<usize>,
    /// The partially received next line or argument.
    unfinished: Vec<u8>,
}

impl CommandReader {
    /// Parses the next command from `received`. An empty line yields a command without arguments.
    /// Returns `None` if the input was consumed without completing a command.
    ///
    /// # Errors
    /// A [`ProtocolError`]. The connection must be closed after it.
    pub fn read(
        &mut self,
        received: &mut &[u8],
        limits: &Limits,
    ) -> Result<Option<Vec<Bytes>>, ProtocolError> {
        while let Some(first) = self.unfinished.first().or(received.first()).copied() {
            let is_complete = match (self.length, self.missing, first) {
                (Some(length), ..) => self.try_read_argument(received, length),
                (None, 0, b'*') => self.try_read_argument_count(received, limits)?,
                (None, 0, _) => return self.take_inline(received, limits),
                (None, _, b'$') => self.try_read_argument_length(received, limits)?,
                (None, _, other) => return Err(ProtocolError::NoWord(char::from(other))),
            };
            if !is_complete {
                break;
            }
            if self.missing == 0 {
                self.bytes = 0;
                return Ok(Some(std::mem::take(&mut self.argv)));
            }
        }
        Ok(None)
    }

    /// Returns the memory held for the incomplete command, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes + self.argv.len() * ARGUMENT_BYTES + self.unfinished.capacity()
    }

    /// Whether a command has been partially received.
    #[must_use]
    pub fn has_begun(&self) -> bool {
        self.missing > 0 || !self.unfinished.is_empty()
    }

    fn try_read_argument_count(
        &mut self,
        received: &mut &[u8],
        limits: &Limits,
    ) -> Result<bool, ProtocolError> {
        let Some(count) = self.take_number(received, ProtocolError::Count)? else {
            return Ok(false);
        };
        self.missing = usize::try_from(count).unwrap_or(0);
        if self.missing > limits.arguments_max {
            return Err(ProtocolError::Count);
        }
        self.argv.reserve(self.missing.min(8));
        Ok(true)
    }

    fn try_read_argument_length(
        &mut self,
        received: &mut &[u8],
        limits: &Limits,
    ) -> Result<bool, ProtocolError> {
        let Some(length) = self.take_number(received, ProtocolError::Length)? else {
            return Ok(false);
        };
        let remaining = limits.bytes_max.saturating_sub(self.bytes);
        let length = usize::try_from(length)
            .ok()
            .filter(|length| *length <= remaining);
        self.length = Some(length.ok_or(ProtocolError::Length)?);
        Ok(true)
    }

    /// Reads an argument and its trailing CRLF. Returns whether it is complete.
    fn try_read_argument(&mut self, received: &mut &[u8], length: usize) -> bool {
        let argument = &mut self.unfinished;
        let (arrived, rest) = received.split_at(received.len().min(length + 2 - argument.len()));
        *received = rest;
        if argument.len() + arrived.len() > argument.capacity() {
            let capacity = (2 * (argument.len() + arrived.len())).min(length + 2);
            argument.reserve_exact(capacity - argument.len());
        }
        argument.extend_from_slice(arrived);
        if argument.len() < length + 2 {
            return false;
        }
        self.argv
            .push(Bytes::from(std::mem::take(argument)).slice(..length));
        self.length = None;
        self.bytes += length;
        self.missing -= 1;
        true
    }

    /// Reads an inline command.
    fn take_inline(
        &mut self,
        received: &mut &[u8],
        limits: &Limits,
    ) -> Result<Option<Vec<Bytes>>, ProtocolError> {
        let max = limits.bytes_max.min(LINE_BYTES_MAX);
        let too_long = ProtocolError::LongLine;
        self.take_line(received, max, too_long, |line| match inline::split(line) {
            None => Err(ProtocolError::Quotes),
            Some(argv) if argv.len() > limits.arguments_max => Err(ProtocolError::LongLine),
            Some(argv) => Ok(argv),
        })
    }

    /// Reads a header line: a type byte followed by a number.
    fn take_number(
        &mut self,
        received: &mut &[u8],
        invalid: ProtocolError,
    ) -> Result<Option<i64>, ProtocolError> {
        let too_long = ProtocolError::LongNumber;
        self.take_line(received, NUMBER_BYTES_MAX, too_long, |line| {
            let text = std::str::from_utf8(&line[1..]).ok();
            text.and_then(|text| text.parse().ok()).ok_or(invalid)
        })
    }

    /// Reads a line of fewer than `max` bytes, and parses it without its terminator.
    fn take_line<T>(
        &mut self,
        received: &mut &[u8],
        max: usize,
        too_long: ProtocolError,
        parse: impl FnOnce(&[u8]) -> Result<T, ProtocolError>,
    ) -> Result<Option<T>, ProtocolError> {
        let remaining = max.saturating_sub(self.unfinished.len());
        let Some(end) = received
            .iter()
            .take(remaining)
            .position(|byte| *byte == b'\n')
        else {
            if received.len() >= remaining {
                return Err(too_long);
            }
            self.unfinished.extend_from_slice(std::mem::take(received));
            return Ok(None);
        };
        let mut line = &received[..end];
        let mut buffered = std::mem::take(&mut self.unfinished);
        *received = &received[end + 1..];
        if !buffered.is_empty() {
            buffered.extend_from_slice(line);
            line = &buffered;
        }
        parse(line.strip_suffix(b"\r").unwrap_or(line)).map(Some)
    }
}
