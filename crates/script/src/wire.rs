//! The IPC protocol between parent and child: length-prefixed frames over pipes.
//!
//! A frame consists of a four-byte length, a kind byte and a body. The two sides alternate:
//!
//! | parent | child |
//! |---|---|
//! | | `READY` once it is confined, or `CANNOT_CONFINE` |
//! | `LOAD` | `READY`, or `DOES_NOT_COMPILE` |
//! | `RUN`, or `RESPONSE` to a call | `CALL`, or `DONE` |
//!
//! A child that exceeds a limit reports it instead of its response, and exits. Both sides run the
//! same binary, so the format is unversioned.

use bytes::{Buf as _, BufMut as _, Bytes};
use quorate_redis::{Error, Reply};

use crate::Failure;

/// The size of a frame's length prefix, in bytes.
pub(crate) const HEADER: usize = 4;
/// The maximum number of arguments or replies in a frame from a child. This bounds the parent's
/// work per frame to a few milliseconds. The largest Redis hash needs a fifth of this limit.
pub const ELEMENTS_MAX: usize = 100_000;
/// The maximum nesting depth of a script's reply.
pub(crate) const DEPTH_MAX: usize = 32;
/// The maximum total size of the error and status strings in a frame from a child, in bytes. Unlike
/// other strings, the parent must sanitize and copy them.
pub(crate) const TEXT_BYTES_MAX: usize = 256 << 10;

/// The kinds of frames.
pub(crate) mod kind {
    /// Body: a flag to clear the script cache first, the digest, and the code. Scripts are numbered
    /// sequentially.
    pub(crate) const LOAD: u8 = 1;
    /// Body: the script number, the keys and the arguments.
    pub(crate) const RUN: u8 = 2;
    pub(crate) const RESPONSE: u8 = 3;

    pub(crate) const READY: u8 = 4;
    pub(crate) const CALL: u8 = 5;
    pub(crate) const DONE: u8 = 6;
    pub(crate) const CANNOT_CONFINE: u8 = 7;
    pub(crate) const DOES_NOT_COMPILE: u8 = 8;
    pub(crate) const MEMORY: u8 = 9;
    pub(crate) const CALL_TOO_LARGE: u8 = 10;
    pub(crate) const REPLY_TOO_LARGE: u8 = 11;
}

/// The first byte of each reply.
pub(crate) mod tag {
    pub(crate) const NIL: u8 = 0;
    pub(crate) const SIMPLE: u8 = 1;
    pub(crate) const ERROR: u8 = 2;
    pub(crate) const INT: u8 = 3;
    pub(crate) const BULK: u8 = 4;
    pub(crate) const ARRAY: u8 = 5;
    pub(crate) const MAP: u8 = 6;
    pub(crate) const SET: u8 = 7;
    pub(crate) const DOUBLE: u8 = 8;
    pub(crate) const BOOL: u8 = 9;
    pub(crate) const PAIRS: u8 = 10;
}

/// A frame that is being written.
pub(crate) struct Writer(Vec<u8>);

impl Writer {
    pub(crate) fn new(kind: u8) -> Writer {
        let mut bytes = Vec::with_capacity(256);
        bytes.put_u32_le(0);
        bytes.put_u8(kind);
        Writer(bytes)
    }

    /// The size of the frame so far, without its header.
    pub(crate) fn len(&self) -> usize {
        self.0.len() - HEADER
    }

    pub(crate) fn write_byte(&mut self, byte: u8) {
        self.0.put_u8(byte);
    }

    /// Writes a count or a length. Returns its offset, for [`Writer::set_count`].
    pub(crate) fn write_count(&mut self, count: usize) -> usize {
        let offset = self.0.len();
        self.0.put_u32_le(0);
        self.set_count(offset, count);
        offset
    }

    pub(crate) fn set_count(&mut self, offset: usize, count: usize) {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        self.0[offset..offset + 4].copy_from_slice(&count.to_le_bytes());
    }

    pub(crate) fn write_bytes(&mut self, bytes: &[u8]) {
        self.write_count(bytes.len());
        self.0.put_slice(bytes);
    }

    pub(crate) fn write_arguments(&mut self, arguments: &[Bytes]) {
        self.write_count(arguments.len());
        arguments
            .iter()
            .for_each(|argument| self.write_bytes(argument));
    }

    pub(crate) fn write_string(&mut self, tag: u8, bytes: &[u8]) {
        self.write_byte(tag);
        self.write_bytes(bytes);
    }

    pub(crate) fn write_reply(&mut self, reply: &Reply) {
        match reply {
            Reply::Nil | Reply::NilArray => self.write_byte(tag::NIL),
            Reply::Simple(text) => self.write_string(tag::SIMPLE, text.as_bytes()),
            Reply::Error(error) => self.write_string(tag::ERROR, error.to_string().as_bytes()),
            Reply::Bulk(bytes) => self.write_string(tag::BULK, bytes),
            Reply::Bool(is_true) => self.0.put_slice(&[tag::BOOL, u8::from(*is_true)]),
            Reply::Int(number) => {
                self.write_byte(tag::INT);
                self.0.put_i64_le(*number);
            }
            Reply::Double(number) => {
                self.write_byte(tag::DOUBLE);
                self.0.put_f64_le(*number);
            }
            Reply::Array(elements) => self.write_replies(tag::ARRAY, elements),
            Reply::Map(elements) => self.write_replies(tag::MAP, elements),
            Reply::Pairs(elements) => self.write_replies(tag::PAIRS, elements),
            Reply::Set(elements) => self.write_replies(tag::SET, elements),
        }
    }

    fn write_replies(&mut self, tag: u8, elements: &[Reply]) {
        self.write_byte(tag);
        self.write_count(elements.len());
        elements.iter().for_each(|reply| self.write_reply(reply));
    }

    pub(crate) fn finish(mut self) -> Vec<u8> {
        self.set_count(0, self.len());
        self.0
    }
}

/// The unread part of a frame. Returned strings share the frame's buffer.
pub(crate) struct Reader {
    rest: Bytes,
    elements_left: usize,
    text_bytes_left: usize,
}

impl Reader {
    /// Creates a reader without limits, for a trusted frame from the parent.
    pub(crate) fn unbounded(frame: Bytes) -> Reader {
        Reader {
            rest: frame,
            elements_left: usize::MAX,
            text_bytes_left: usize::MAX,
        }
    }

    pub(crate) fn read_byte(&mut self) -> Result<u8, Failure> {
        self.rest.try_get_u8().or(Err(Failure::Crashed))
    }

    pub(crate) fn read_count(&mut self) -> Result<usize, Failure> {
        let count = self.rest.try_get_u32_le().or(Err(Failure::Crashed))?;
        Ok(count as usize)
    }

    pub(crate) fn read_bytes(&mut self) -> Result<Bytes, Failure> {
        let len = self.read_count()?;
        if len <= self.rest.len() {
            Ok(self.rest.split_to(len))
        } else {
            Err(Failure::Crashed)
        }
    }

    /// Reads a list. The element count is checked before any memory is allocated.
    fn read_list<T>(
        &mut self,
        too_large: Failure,
        mut element: impl FnMut(&mut Reader) -> Result<T, Failure>,
    ) -> Result<Vec<T>, Failure> {
        let count = self.read_count()?;
        self.elements_left = self.elements_left.checked_sub(count).ok_or(too_large)?;
        let mut elements = Vec::with_capacity(count);
        for _ in 0..count {
            elements.push(element(self)?);
        }
        Ok(elements)
    }

    pub(crate) fn read_arguments(&mut self) -> Result<Vec<Bytes>, Failure> {
        self.read_list(Failure::CallTooLarge, Reader::read_bytes)
    }

    /// Reads a string and replaces its line breaks, with which a script could forge further
    /// replies.
    fn read_single_line(&mut self) -> Result<String, Failure> {
        let bytes = self.read_bytes()?;
        let remaining = self.text_bytes_left.checked_sub(bytes.len());
        self.text_bytes_left = remaining.ok_or(Failure::ReplyTooLarge)?;
        Ok(String::from_utf8_lossy(&bytes).replace(['\r', '\n'], " "))
    }

    fn read_replies(&mut self, depth: usize) -> Result<Vec<Reply>, Failure> {
        self.read_list(Failure::ReplyTooLarge, |reader| {
            reader.read_reply(depth + 1)
        })
    }

    fn read_pairs(&mut self, depth: usize) -> Result<Vec<Reply>, Failure> {
        let replies = self.read_replies(depth)?;
        if !replies.len().is_multiple_of(2) {
            return Err(Failure::Crashed);
        }
        Ok(replies)
    }

    pub(crate) fn read_reply(&mut self, depth: usize) -> Result<Reply, Failure> {
        if depth > DEPTH_MAX {
            return Err(Failure::ReplyTooLarge);
        }
        Ok(match self.read_byte()? {
            tag::NIL => Reply::Nil,
            tag::SIMPLE => Reply::Simple(self.read_single_line()?),
            tag::ERROR => Reply::Error(parse_error(self.read_single_line()?)),
            tag::BULK => Reply::Bulk(self.read_bytes()?),
            tag::BOOL => Reply::Bool(self.read_byte()? != 0),
            tag::INT => Reply::Int(self.rest.try_get_i64_le().or(Err(Failure::Crashed))?),
            tag::DOUBLE => Reply::Double(self.rest.try_get_f64_le().or(Err(Failure::Crashed))?),
            tag::ARRAY => Reply::Array(self.read_replies(depth)?),
            tag::SET => Reply::Set(self.read_replies(depth)?),
            tag::MAP => Reply::Map(self.read_pairs(depth)?),
            tag::PAIRS => Reply::Pairs(self.read_pairs(depth)?),
            _ => return Err(Failure::Crashed),
        })
    }
}

/// Parses an error whose first word is its code. Prepends `ERR` if there is no code.
fn parse_error(text: String) -> Error {
    let code = text.split(' ').next().unwrap_or_default();
    let has_code = !code.is_empty()
        && code
            .bytes()
            .all(|byte| matches!(byte, b'A'..=b'Z' | b'0'..=b'9' | b'_'));
    Error::from_text(if has_code {
        text
    } else {
        format!("ERR {text}")
    })
}

/// A message from a child to its parent.
#[derive(Debug)]
pub enum ChildMessage {
    /// The child waits for a script.
    Ready,
    /// The script calls a command. There is at least one argument.
    Call(Vec<Bytes>),
    /// The script has ended with this reply.
    Done(Reply),
}

impl ChildMessage {
    /// Decodes a frame without its length prefix. This is safe for untrusted input, and takes
    /// bounded time.
    ///
    /// # Errors
    /// The failure that the child reports, the limit that the frame exceeds, or
    /// [`Failure::Crashed`] if the frame is malformed.
    pub fn decode(frame: Bytes) -> Result<ChildMessage, Failure> {
        let mut reader = Reader {
            rest: frame,
            elements_left: ELEMENTS_MAX,
            text_bytes_left: TEXT_BYTES_MAX,
        };
        let message = match reader.read_byte()? {
            kind::READY => ChildMessage::Ready,
            kind::CALL => match reader.read_arguments()? {
                argv if argv.is_empty() => return Err(Failure::Crashed),
                argv => ChildMessage::Call(argv),
            },
            kind::DONE => ChildMessage::Done(reader.read_reply(0)?),
            kind::CANNOT_CONFINE => return Err(Failure::CannotConfine(reader.read_single_line()?)),
            kind::DOES_NOT_COMPILE => {
                return Err(Failure::DoesNotCompile(reader.read_single_line()?));
            }
            kind::MEMORY => return Err(Failure::Memory),
            kind::CALL_TOO_LARGE => return Err(Failure::CallTooLarge),
            kind::REPLY_TOO_LARGE => return Err(Failure::ReplyTooLarge),
            _ => return Err(Failure::Crashed),
        };
        if reader.rest.is_empty() {
            Ok(message)
        } else {
            Err(Failure::Crashed)
        }
    }
}
