//! Messages that verify and change the addresses of nodes. They are sent only on connections whose
//! two sides support feature level 2.
//!
//! A connection between nodes begins with a dial-back, as in XMPP (XEP-0220):
//!
//! ```text
//!   dialler                    acceptor                 the process at the dialler's address
//!      |---- Claim(token) ------->|
//!      |                          |---- Verify(token) ---->|   on a connection of its own
//!      |                          |<--- Verified ----------|
//!      |<--- Accepted, Refused ---|
//! ```
//!
//! An operator sends `Show` or `Move`, and gets `Status` or `Refused`.
//!
//! These messages are not variants of [`Message`](crate::Message), because the sans-I/O node knows
//! no sockets and never handles them.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_ring::NodeId;
use serde::{Deserialize, Serialize};

use crate::message::{DecodeError, decode_body, encode_body, kind};

/// The maximum size of a message, in bytes. It fits the longest addresses of the largest layout.
const MESSAGE_BYTES_MAX: usize = 512 * 1024;

/// A message that verifies or changes the address of a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AddressMessage {
    /// The first frame of a node on a connection that it has dialled.
    Claim(AddressClaim),
    /// Asks whether the receiver has an open connection with this token.
    Verify(u64),
    /// The response to `Verify`.
    Verified(bool),
    /// The acceptor uses the connection.
    Accepted,
    /// The claim or the operator's request is refused for this reason.
    Refused(String),
    /// Asks for the node's [`AddressStatus`].
    Show,
    /// Makes the node use these addresses until a layout records them.
    Move(AddressChange),
    /// The response to `Show` and `Move`.
    Status(AddressStatus),
}

/// What a node says about itself when it dials another.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AddressClaim {
    /// A random number that identifies this connection.
    pub token: u64,
    /// The dialler's address according to its own layouts, or to its description if it is in none.
    pub address: String,
    /// The version of the dialler's latest layout.
    pub layout_version: u64,
    /// Whether that layout's feature level requires the verification of addresses.
    pub is_enforced: bool,
}

/// The addresses of all nodes after a move.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AddressChange {
    /// The version of the latest layout before the move. Later layouts take precedence.
    pub layout_version: u64,
    /// The QUIC address of each node.
    pub addresses: BTreeMap<NodeId, String>,
}

/// Where a node and its peers run, as far as that node knows.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AddressStatus {
    /// A random number that distinguishes the process from copies of the node.
    pub run: u64,
    /// The node's `advertise` setting.
    pub advertised: Option<String>,
    /// The addresses at which the node has reached other members.
    pub peers: BTreeMap<NodeId, String>,
    /// Whether the node is connected to a member for which it knows only the layout address.
    pub has_unmoved_peers: bool,
}

impl AddressMessage {
    /// Encodes the message as the body of a frame.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encode_body(kind::ADDRESS, 0, self)
    }

    /// Decodes the body of a frame. Returns `None` if it contains another kind of message.
    ///
    /// # Errors
    /// As [`Message::decode`](crate::Message::decode).
    pub fn decode(frame: &[u8]) -> Option<Result<Self, DecodeError>> {
        let kind = kind::ADDRESS;
        let body = frame.strip_prefix(&[kind])?;
        if frame.len() > MESSAGE_BYTES_MAX {
            let why = format!(
                "address message too large: {} bytes (limit {MESSAGE_BYTES_MAX})",
                frame.len()
            );
            return Some(Err(DecodeError::Body { kind, why }));
        }
        Some(decode_body(kind, body))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_does_not_change() {
        let addresses = BTreeMap::from([(NodeId(2), "a:1".to_owned())]);
        let claim = AddressClaim {
            token: 7,
            address: "a:1".to_owned(),
            layout_version: 3,
            is_enforced: true,
        };
        let change = AddressChange {
            layout_version: 3,
            addresses: addresses.clone(),
        };
        let status = AddressStatus {
            run: 7,
            advertised: None,
            peers: addresses,
            has_unmoved_peers: true,
        };
        let messages = [
            AddressMessage::Claim(claim),
            AddressMessage::Verify(7),
            AddressMessage::Verified(true),
            AddressMessage::Accepted,
            AddressMessage::Refused("no".to_owned()),
            AddressMessage::Show,
            AddressMessage::Move(change),
            AddressMessage::Status(status),
        ];
        let mut frames = Vec::new();
        for message in messages {
            let frame = message.encode();
            assert_eq!(AddressMessage::decode(&frame).unwrap().unwrap(), message);
            frames.push(format!("{frame:x}"));
        }
        let expected = [
            "1d81a5436c61696d9407a3613a3103c3",
            "1d81a656657269667907",
            "1d81a85665726966696564c3",
            "1da84163636570746564",
            "1d81a752656675736564a26e6f",
            "1da453686f77",
            "1d81a44d6f7665920381c4080000000000000002a3613a31",
            "1d81a65374617475739407c081c4080000000000000002a3613a31c3",
        ];
        assert_eq!(frames, expected);
    }

    #[test]
    fn oversized_messages_are_not_decoded() {
        let frame = AddressMessage::Refused("x".repeat(MESSAGE_BYTES_MAX)).encode();
        let error = AddressMessage::decode(&frame).unwrap().unwrap_err();
        assert!(error.to_string().contains("too large"), "{error}");
    }
}
