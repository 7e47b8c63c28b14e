//! The IPC protocol between parent and child: length-prefixed frames over pipes.
//!
//! A frame is its length in four bytes, a byte for its kind, and a body. The two sides take turns:
//!
//! | parent | child |
//! |---|---|
//! | | `READY` once it is confined, or `CANNOT_CONFINE` |
//! | `LOAD` | `READY`, or `DOES_NOT_COMPILE` |
//! | `RUN`, or `RESPONSE` to a call | `CALL`, or `DONE` |
//!
//! A child that reaches a limit names it in place of any response, and ends. Both sides are the
//! same binary, so the format has no version.

use bytes::{Buf as _, BufMut as _, Bytes};
use quorate_redis::{Error, Reply};

use crate::Failure;

/// The size of the length before a frame, in bytes.
pub(crate) const HEADER: usize = 4;
/// The maximum number of arguments or replies in a frame of a child. It bounds the parent's work
/// for a frame to a few milliseconds. The largest hash has a fifth of it.
pub const ELEMENTS_MAX: usize = 100_000;
/// How deep the reply of a script may be nested.
pub(crate) const DEPTH_MAX: usize = 32;
/// The maximum size of all errors and statuses in a frame of a child, in bytes. The parent must
/// check and copy them, unlike other strings.
pub(crate) const TEXT_BYTES_MAX: usize = 256 << 10;

/// The kinds of frames.
pub(crate) mod kind {
    /// Whether to forget all scripts first, a digest and the code. Scripts get numbers in turn.
    pub(crate) const LOAD: u8 = 1;
    /// The number of a script, its keys and its arguments.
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

    pub(crate) fn byte(&mut self, byte: u8) {
        self.0.put_u8(byte);
    }

    /// Writes a count or a length. Returns its place, for [`Writer::set_count`].
    pub(crate) fn count(&mut self, count: usize) -> usize {
        let place = self.0.len();
        self.0.put_u32_le(0);
        self.set_count(place, count);
        place
    }

    pub(crate) fn set_count(&mut self, place: usize, count: usize) {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        self.0[place..place + 4].copy_from_slice(&count.to_le_bytes());
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.count(bytes.len());
        self.0.put_slice(bytes);
    }

    pub(crate) fn arguments(&mut self, arguments: &[Bytes]) {
        self.count(arguments.len());
        arguments.iter().for_each(|argument| self.bytes(argument));
    }

    pub(crate) fn string(&mut self, tag: u8, bytes: &[u8]) {
        self.byte(tag);
        self.bytes(bytes);
    }

    pub(crate) fn reply(&mut self, reply: &Reply) {
        match reply {
            Reply::Nil | Reply::NilArray => self.byte(tag::NIL),
            Reply::Simple(text) => self.string(tag::SIMPLE, text.as_bytes()),
            Reply::Error(error) => self.string(tag::ERROR, error.to_string().as_bytes()),
            Reply::Bulk(bytes) => self.string(tag::BULK, bytes),
            Reply::Bool(is_true) => self.0.put_slice(&[tag::BOOL, u8::from(*is_true)]),
            Reply::Int(number) => {
                self.byte(tag::INT);
                self.0.put_i64_le(*number);
            }
            Reply::Double(number) => {
                self.byte(tag::DOUBLE);
                self.0.put_f64_le(*number);
            }
            Reply::Array(all) => self.replies(tag::ARRAY, all),
            Reply::Map(all) => self.replies(tag::MAP, all),
            Reply::Pairs(all) => self.replies(tag::PAIRS, all),
            Reply::Set(all) => self.replies(tag::SET, all),
        }
    }

    fn replies(&mut self, tag: u8, all: &[Reply]) {
        self.byte(tag);
        self.count(all.len());
        all.iter().for_each(|reply| self.reply(reply));
    }

    pub(crate) fn finish(mut self) -> Vec<u8> {
        self.set_count(0, self.len());
        self.0
    }
}

/// The rest of a frame that is being read. What it returns shares the memory of the frame.
pub(crate) struct Reader {
    rest: Bytes,
    elements_left: usize,
    text_bytes_left: usize,
}

impl Reader {
    /// Reads a frame of the parent, which has no limits.
    pub(crate) fn unbounded(frame: Bytes) -> Reader {
        Reader {
            rest: frame,
            elements_left: usize::MAX,
            text_bytes_left: usize::MAX,
        }
    }

    pub(crate) fn byte(&mut self) -> Result<u8, Failure> {
        self.rest.try_get_u8().or(Err(Failure::Crashed))
    }

    pub(crate) fn count(&mut self) -> Result<usize, Failure> {
        let count = self.rest.try_get_u32_le().or(Err(Failure::Crashed))?;
        Ok(count as usize)
    }

    pub(crate) fn bytes(&mut self) -> Result<Bytes, Failure> {
        let len = self.count()?;
        if len <= self.rest.len() {
            Ok(self.rest.split_to(len))
        } else {
            Err(Failure::Crashed)
        }
    }

    /// Reads a list. Its elements are counted before their memory is allocated.
    fn list<T>(
        &mut self,
        too_large: Failure,
        mut element: impl FnMut(&mut Reader) -> Result<T, Failure>,
    ) -> Result<Vec<T>, Failure> {
        let count = self.count()?;
        self.elements_left = self.elements_left.checked_sub(count).ok_or(too_large)?;
        let mut all = Vec::with_capacity(count);
        for _ in 0..count {
            all.push(element(self)?);
        }
        Ok(all)
    }

    pub(crate) fn arguments(&mut self) -> Result<Vec<Bytes>, Failure> {
        self.list(Failure::CallTooLarge, Reader::bytes)
    }

    /// Reads one line of text. With a line break, a script could forge further replies.
    fn line(&mut self) -> Result<String, Failure> {
        let bytes = self.bytes()?;
        let left = self.text_bytes_left.checked_sub(bytes.len());
        self.text_bytes_left = left.ok_or(Failure::ReplyTooLarge)?;
        Ok(String::from_utf8_lossy(&bytes).replace(['\r', '\n'], " "))
    }

    pub(crate) fn reply(&mut self, depth: usize) -> Result<Reply, Failure> {
        if depth > DEPTH_MAX {
            return Err(Failure::ReplyTooLarge);
        }
        let replies =
            |all: &mut Reader| all.list(Failure::ReplyTooLarge, |one| one.reply(depth + 1));
        let pairs = |all: &mut Reader| {
            let pairs = Some(replies(all)?).filter(|pairs| pairs.len() % 2 == 0);
            pairs.ok_or(Failure::Crashed)
        };
        Ok(match self.byte()? {
            tag::NIL => Reply::Nil,
            tag::SIMPLE => Reply::Simple(self.line()?),
            tag::ERROR => Reply::Error(error_of(self.line()?)),
            tag::BULK => Reply::Bulk(self.bytes()?),
            tag::BOOL => Reply::Bool(self.byte()? != 0),
            tag::INT => Reply::Int(self.rest.try_get_i64_le().or(Err(Failure::Crashed))?),
            tag::DOUBLE => Reply::Double(self.rest.try_get_f64_le().or(Err(Failure::Crashed))?),
            tag::ARRAY => Reply::Array(replies(self)?),
            tag::SET => Reply::Set(replies(self)?),
            tag::MAP => Reply::Map(pairs(self)?),
            tag::PAIRS => Reply::Pairs(pairs(self)?),
            _ => return Err(Failure::Crashed),
        })
    }
}

/// The first word of an error is its code. A text without one gets `ERR`.
fn error_of(text: String) -> Error {
    let code = text.split(' ').next().unwrap_or_default();
    let is_in_code = |byte| matches!(byte, b'A'..=b'Z' | b'0'..=b'9' | b'_');
    let has_code = !code.is_empty() && code.bytes().all(is_in_code);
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
    /// Reads a frame without its header. Any bytes are safe, and the work is bounded.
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
        let message = match reader.byte()? {
            kind::READY => ChildMessage::Ready,
            kind::CALL => match reader.arguments()? {
                argv if argv.is_empty() => return Err(Failure::Crashed),
                argv => ChildMessage::Call(argv),
            },
            kind::DONE => ChildMessage::Done(reader.reply(0)?),
            kind::CANNOT_CONFINE => return Err(Failure::CannotConfine(reader.line()?)),
            kind::DOES_NOT_COMPILE => return Err(Failure::DoesNotCompile(reader.line()?)),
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
