//! Serializes replies as RESP2 or RESP3.

use std::fmt::{Display, Write as _};

use bytes::{BufMut as _, Bytes, BytesMut};

use crate::{Reply, format_double};

/// The target size of an output chunk, in bytes. A longer bulk string is yielded as its own chunk,
/// without copying.
const PIECE_BYTES: usize = 64 << 10;

/// The version of the protocol that a client speaks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Version {
    /// RESP2.
    #[default]
    Resp2,
    /// RESP3.
    Resp3,
}

/// Serializes replies as an iterator over byte chunks, with bounded work per chunk. Each reply is
/// freed as soon as it is written.
#[derive(Debug)]
pub struct ReplyWriter {
    version: Version,
    /// Whether arrays are pub/sub push messages.
    is_push: bool,
    /// A stack of the unwritten replies at each nesting level, innermost last. The flag is set if
    /// that level's pairs are written as two-element arrays.
    lists: Vec<(std::vec::IntoIter<Reply>, bool)>,
    /// A large bulk string to yield after the current chunk.
    text: Option<Bytes>,
    out: BytesMut,
}

impl ReplyWriter {
    /// Creates a writer for these replies. `is_push` marks them as pub/sub messages.
    #[must_use]
    pub fn new(replies: Vec<Reply>, version: Version, is_push: bool) -> ReplyWriter {
        ReplyWriter {
            version,
            is_push,
            lists: vec![(replies.into_iter(), false)],
            text: None,
            out: BytesMut::new(),
        }
    }

    fn put(&mut self, reply: Reply) {
        let is_resp3 = self.version == Version::Resp3;
        match reply {
            Reply::Nil | Reply::NilArray if is_resp3 => self.put_line('_', ""),
            Reply::Nil => self.put_line('$', -1),
            Reply::NilArray => self.put_line('*', -1),
            Reply::Simple(text) => self.put_line('+', text),
            Reply::Error(error) => self.put_line('-', error),
            Reply::Int(number) => self.put_line(':', number),
            Reply::Bool(is_set) if is_resp3 => self.put_line('#', if is_set { 't' } else { 'f' }),
            Reply::Bool(is_set) => self.put_line(':', u8::from(is_set)),
            Reply::Double(number) if is_resp3 => self.put_line(',', format_double(number)),
            Reply::Double(number) => self.put(Reply::bulk(format_double(number))),
            Reply::Bulk(bytes) => {
                self.put_line('$', bytes.len());
                if bytes.len() > PIECE_BYTES {
                    self.text = Some(bytes);
                } else {
                    self.out.put_slice(&bytes);
                    self.out.put_slice(b"\r\n");
                }
            }
            Reply::Array(items) if is_resp3 && self.is_push => {
                self.begin_aggregate('>', items.len(), items)
            }
            Reply::Map(items) if is_resp3 => self.begin_aggregate('%', items.len() / 2, items),
            Reply::Set(items) if is_resp3 => self.begin_aggregate('~', items.len(), items),
            Reply::Pairs(items) if is_resp3 => {
                self.put_line('*', items.len() / 2);
                self.lists.push((items.into_iter(), true));
            }
            Reply::Array(items) | Reply::Map(items) | Reply::Pairs(items) | Reply::Set(items) => {
                self.begin_aggregate('*', items.len(), items)
            }
        }
    }

    fn begin_aggregate(&mut self, type_byte: char, count: usize, items: Vec<Reply>) {
        self.put_line(type_byte, count);
        self.lists.push((items.into_iter(), false));
    }

    fn put_line(&mut self, type_byte: char, text: impl Display) {
        let start = self.out.len();
        write!(self.out, "{type_byte}{text}").expect("the buffer grows");
        // Replace line breaks, which would terminate the reply early.
        for byte in &mut self.out[start..] {
            if matches!(*byte, b'\r' | b'\n') {
                *byte = b' ';
            }
        }
        self.out.put_slice(b"\r\n");
    }
}

impl Iterator for ReplyWriter {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        if let Some(text) = self.text.take() {
            self.out.put_slice(b"\r\n");
            return Some(text);
        }
        while self.text.is_none()
            && self.out.len() < PIECE_BYTES
            && let Some((list, has_pairs)) = self.lists.last_mut()
        {
            match list.next() {
                Some(reply) if *has_pairs && list.len() % 2 == 1 => {
                    self.put_line('*', 2);
                    self.put(reply);
                }
                Some(reply) => self.put(reply),
                None => _ = self.lists.pop(),
            }
        }
        (!self.out.is_empty()).then(|| self.out.split().freeze())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Error;

    fn write_chunks(reply: Reply, version: Version) -> Vec<Bytes> {
        ReplyWriter::new(vec![reply], version, false).collect()
    }

    #[test]
    fn replies_depend_on_the_version() {
        let reply = Reply::Array(vec![
            Reply::Nil,
            Reply::Map(vec![Reply::bulk("a"), Reply::Double(-1.5)]),
            Reply::Set(vec![Reply::Bool(true)]),
            Reply::Error(Error::invalid("a\nb")),
        ]);
        for (version, expected) in [
            (
                Version::Resp2,
                "*4\r\n$-1\r\n*2\r\n$1\r\na\r\n$4\r\n-1.5\r\n*1\r\n:1\r\n-ERR a b\r\n",
            ),
            (
                Version::Resp3,
                "*4\r\n_\r\n%1\r\n$1\r\na\r\n,-1.5\r\n~1\r\n#t\r\n-ERR a b\r\n",
            ),
        ] {
            assert_eq!(write_chunks(reply.clone(), version), [expected]);
        }
    }

    #[test]
    fn pairs_and_missing_lists_depend_on_the_version() {
        let pairs = Reply::Pairs([1, 2, 3, 4].map(Reply::Int).into());
        let reply = Reply::Array(vec![pairs, Reply::NilArray]);
        for (version, expected) in [
            (Version::Resp2, "*2 *4 :1 :2 :3 :4 *-1 "),
            (Version::Resp3, "*2 *2 *2 :1 :2 *2 :3 :4 _ "),
        ] {
            let expected = expected.replace(' ', "\r\n");
            assert_eq!(write_chunks(reply.clone(), version), [expected]);
        }
    }

    #[test]
    fn large_bulk_string_is_not_copied() {
        let text = Bytes::from(vec![b'x'; 100_000]);
        let pieces = write_chunks(Reply::Bulk(text.clone()), Version::Resp2);
        assert_eq!(pieces, ["$100000\r\n".into(), text.clone(), "\r\n".into()]);
        assert_eq!(pieces[1].as_ptr(), text.as_ptr());
    }

    #[test]
    fn large_array_is_written_in_chunks() {
        let pieces = write_chunks(Reply::Array(vec![Reply::Int(1); 100_000]), Version::Resp2);
        assert!(pieces.iter().all(|piece| piece.len() < PIECE_BYTES + 10));
        assert_eq!(pieces.concat().len(), "*100000\r\n".len() + 400_000);
    }
}
