//! The first message on a connection between two nodes.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::ids::RequestId;
use crate::message::{DecodeError, decode_body, encode_body, kind};

/// What the sender remembers about the receiver. A receiver that does not recognize it has gone
/// back in time, as a virtual machine does when it is reverted to a snapshot (rule R20).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Hello {
    /// The receiver's latest request, if the sender has had one since it started.
    pub last_request: Option<RequestId>,
    /// The id of the run in the receiver's latest commit report, or 0.
    pub run: u128,
    /// The highest commit number that the receiver has reported in that run.
    pub commit: u64,
}

impl Hello {
    /// Encodes the hello as the body of a frame.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encode_body(kind::HELLO, 0, self)
    }

    /// Decodes the body of a frame. Returns `None` if it contains another kind of message.
    ///
    /// # Errors
    /// As [`Message::decode`](crate::Message::decode).
    pub fn decode(frame: &[u8]) -> Option<Result<Self, DecodeError>> {
        let body = frame.strip_prefix(&[kind::HELLO])?;
        Some(decode_body(kind::HELLO, body))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_does_not_change() {
        let hello = Hello {
            last_request: Some(RequestId(7)),
            run: 1,
            commit: 5,
        };
        let run = [&[0xc4, 16][..], &1_u128.to_be_bytes()].concat();
        let frame = [&[30, 0x93, 7][..], &run, &[5]].concat();
        assert_eq!(hello.encode(), frame);
        assert_eq!(Hello::decode(&frame).unwrap().unwrap(), hello);
    }
}
