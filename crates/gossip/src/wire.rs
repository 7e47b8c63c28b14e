//! The encoding of packets.
//!
//! The first byte of a packet is its kind. Most packets are foca's. After the kind, they contain
//! the sender's incarnation, the receiver, the sender, and foca's own content (members and
//! broadcasts). Only senders and members are encoded in full. Receivers and probed nodes are named
//! by node and generation alone, because [`Identity`] compares only these. Numbers are big-endian.
//! Strings have a one-byte length prefix.

use bytes::{Buf, BufMut};
use foca::{Header, Message, State};
use quorate_ring::NodeId;

use crate::member::{ADDRESS_BYTES_MAX, Identity, NAME_BYTES_MAX};

/// Packet kinds.
mod kind {
    pub(super) const PING: u8 = 1;
    pub(super) const ACK: u8 = 2;
    pub(super) const PING_REQ: u8 = 3;
    pub(super) const INDIRECT_PING: u8 = 4;
    pub(super) const INDIRECT_ACK: u8 = 5;
    pub(super) const FORWARDED_ACK: u8 = 6;
    pub(super) const ANNOUNCE: u8 = 7;
    pub(super) const FEED: u8 = 8;
    pub(super) const GOSSIP: u8 = 9;
    pub(super) const BROADCAST: u8 = 10;
    pub(super) const TURN_UNDEAD: u8 = 11;
    pub(super) const OUTDATED: u8 = 33;
}

/// An error while encoding or decoding a packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum WireError {
    /// The packet has no room left. Nothing was written.
    #[error("gossip packet full")]
    Full,
    /// The packet is truncated or has invalid content.
    #[error("malformed gossip packet")]
    Malformed,
}

/// Notifies a member that its generation has been superseded by `generation`. This is the only
/// message that is not part of foca's protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StaleGenerationNotice {
    pub(crate) generation: u64,
}

impl StaleGenerationNotice {
    pub(crate) fn encode(self) -> Vec<u8> {
        let mut packet = Vec::with_capacity(9);
        packet.put_u8(kind::OUTDATED);
        packet.put_u64(self.generation);
        packet
    }

    /// Decodes a notice. Returns `None` if the packet belongs to foca's protocol instead.
    pub(crate) fn decode(mut packet: &[u8]) -> Result<Option<StaleGenerationNotice>, WireError> {
        if read_u8(&mut packet)? != kind::OUTDATED {
            return Ok(None);
        }
        let generation = read_u64(&mut packet)?;
        if packet.is_empty() {
            Ok(Some(StaleGenerationNotice { generation }))
        } else {
            Err(WireError::Malformed)
        }
    }
}

/// The codec for foca's packets.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Codec;

impl foca::Codec<Identity> for Codec {
    type Error = WireError;

    fn encode_header(
        &mut self,
        header: &Header<Identity>,
        mut buf: impl BufMut,
    ) -> Result<(), WireError> {
        let (kind, third_party, probe) = match &header.message {
            Message::Ping(probe) => (kind::PING, None, Some(probe)),
            Message::Ack(probe) => (kind::ACK, None, Some(probe)),
            Message::PingReq {
                target,
                probe_number,
            } => (kind::PING_REQ, Some(target), Some(probe_number)),
            Message::IndirectPing {
                origin,
                probe_number,
            } => (kind::INDIRECT_PING, Some(origin), Some(probe_number)),
            Message::IndirectAck {
                target,
                probe_number,
            } => (kind::INDIRECT_ACK, Some(target), Some(probe_number)),
            Message::ForwardedAck {
                origin,
                probe_number,
            } => (kind::FORWARDED_ACK, Some(origin), Some(probe_number)),
            Message::Announce => (kind::ANNOUNCE, None, None),
            Message::Feed => (kind::FEED, None, None),
            Message::Gossip => (kind::GOSSIP, None, None),
            Message::Broadcast => (kind::BROADCAST, None, None),
            Message::TurnUndead => (kind::TURN_UNDEAD, None, None),
        };
        let size = 3 + 16 + size_of_identity(&header.src) + third_party.map_or(0, |_| 16) + 1;
        if buf.remaining_mut() < size {
            return Err(WireError::Full);
        }
        buf.put_u8(kind);
        buf.put_u16(header.src_incarnation);
        put_short_identity(&mut buf, &header.dst);
        put_identity(&mut buf, &header.src);
        if let Some(third_party) = third_party {
            put_short_identity(&mut buf, third_party);
        }
        if let Some(probe) = probe {
            buf.put_u8(*probe);
        }
        Ok(())
    }

    fn decode_header(&mut self, mut buf: impl Buf) -> Result<Header<Identity>, WireError> {
        let buf = &mut buf;
        let kind = read_u8(buf)?;
        let src_incarnation = read_u16(buf)?;
        let dst = read_short_identity(buf)?;
        let src = read_identity(buf)?;
        let message = match kind {
            kind::PING => Message::Ping(read_u8(buf)?),
            kind::ACK => Message::Ack(read_u8(buf)?),
            kind::PING_REQ => Message::PingReq {
                target: read_short_identity(buf)?,
                probe_number: read_u8(buf)?,
            },
            kind::INDIRECT_PING => Message::IndirectPing {
                origin: read_short_identity(buf)?,
                probe_number: read_u8(buf)?,
            },
            kind::INDIRECT_ACK => Message::IndirectAck {
                target: read_short_identity(buf)?,
                probe_number: read_u8(buf)?,
            },
            kind::FORWARDED_ACK => Message::ForwardedAck {
                origin: read_short_identity(buf)?,
                probe_number: read_u8(buf)?,
            },
            kind::ANNOUNCE => Message::Announce,
            kind::FEED => Message::Feed,
            kind::GOSSIP => Message::Gossip,
            kind::BROADCAST => Message::Broadcast,
            kind::TURN_UNDEAD => Message::TurnUndead,
            _ => return Err(WireError::Malformed),
        };
        Ok(Header {
            src,
            src_incarnation,
            dst,
            message,
        })
    }

    fn encode_member(
        &mut self,
        member: &foca::Member<Identity>,
        mut buf: impl BufMut,
    ) -> Result<(), WireError> {
        if buf.remaining_mut() < 3 + size_of_identity(member.id()) {
            return Err(WireError::Full);
        }
        buf.put_u8(match member.state() {
            State::Alive => 0,
            State::Suspect => 1,
            State::Down => 2,
        });
        buf.put_u16(member.incarnation());
        put_identity(&mut buf, member.id());
        Ok(())
    }

    fn decode_member(&mut self, mut buf: impl Buf) -> Result<foca::Member<Identity>, WireError> {
        let buf = &mut buf;
        let state = match read_u8(buf)? {
            0 => State::Alive,
            1 => State::Suspect,
            2 => State::Down,
            _ => return Err(WireError::Malformed),
        };
        let incarnation = read_u16(buf)?;
        Ok(foca::Member::new(read_identity(buf)?, incarnation, state))
    }
}

fn string_fields(identity: &Identity) -> [(&String, usize); 3] {
    [
        (&identity.name, NAME_BYTES_MAX),
        (&identity.quic, ADDRESS_BYTES_MAX),
        (&identity.http, ADDRESS_BYTES_MAX),
    ]
}

fn size_of_identity(identity: &Identity) -> usize {
    16 + string_fields(identity)
        .into_iter()
        .map(|(text, _)| 1 + text.len())
        .sum::<usize>()
}

fn put_short_identity(buf: &mut impl BufMut, identity: &Identity) {
    buf.put_u64(identity.node.0);
    buf.put_u64(identity.generation);
}

fn put_identity(buf: &mut impl BufMut, identity: &Identity) {
    put_short_identity(buf, identity);
    for (text, _) in string_fields(identity) {
        let length = u8::try_from(text.len()).expect("`Identity::bounded` limits the length");
        buf.put_u8(length);
        buf.put_slice(text.as_bytes());
    }
}

fn read_short_identity(buf: &mut impl Buf) -> Result<Identity, WireError> {
    let node = NodeId(read_u64(buf)?);
    Ok(Identity::from_node_and_generation(node, read_u64(buf)?))
}

fn read_identity(buf: &mut impl Buf) -> Result<Identity, WireError> {
    let mut identity = read_short_identity(buf)?;
    identity.name = read_string(buf, NAME_BYTES_MAX)?;
    identity.quic = read_string(buf, ADDRESS_BYTES_MAX)?;
    identity.http = read_string(buf, ADDRESS_BYTES_MAX)?;
    Ok(identity)
}

/// Reads a string. Rejects control characters and whitespace, because the string is displayed to
/// users.
fn read_string(buf: &mut impl Buf, max: usize) -> Result<String, WireError> {
    let length = usize::from(read_u8(buf)?);
    if length > max || buf.remaining() < length {
        return Err(WireError::Malformed);
    }
    let mut bytes = vec![0; length];
    buf.copy_to_slice(&mut bytes);
    let text = String::from_utf8(bytes).map_err(|_| WireError::Malformed)?;
    if text.chars().any(|c| c.is_control() || c.is_whitespace()) {
        Err(WireError::Malformed)
    } else {
        Ok(text)
    }
}

fn read_u8(buf: &mut impl Buf) -> Result<u8, WireError> {
    buf.try_get_u8().map_err(|_| WireError::Malformed)
}

fn read_u16(buf: &mut impl Buf) -> Result<u16, WireError> {
    buf.try_get_u16().map_err(|_| WireError::Malformed)
}

pub(crate) fn read_u64(buf: &mut impl Buf) -> Result<u64, WireError> {
    buf.try_get_u64().map_err(|_| WireError::Malformed)
}

#[cfg(test)]
mod tests {
    use foca::Codec as _;
    use proptest::prelude::*;

    use super::*;

    fn identity(generation: u64) -> Identity {
        Identity {
            node: NodeId(7),
            generation,
            name: "node-7".into(),
            quic: "[::1]:7407".into(),
            http: "127.0.0.1:7407".into(),
        }
    }

    #[test]
    fn headers_round_trip() {
        let other = identity(2);
        let probe_number = 9;
        for message in [
            Message::Ping(1),
            Message::Ack(2),
            Message::PingReq {
                target: other.clone(),
                probe_number,
            },
            Message::IndirectPing {
                origin: other.clone(),
                probe_number,
            },
            Message::IndirectAck {
                target: other.clone(),
                probe_number,
            },
            Message::ForwardedAck {
                origin: other.clone(),
                probe_number,
            },
            Message::Announce,
            Message::Feed,
            Message::Gossip,
            Message::Broadcast,
            Message::TurnUndead,
        ] {
            let header = Header {
                src: identity(1),
                src_incarnation: 300,
                dst: other.clone(),
                message,
            };
            let mut packet = Vec::new();
            Codec.encode_header(&header, &mut packet).unwrap();
            let read = Codec.decode_header(&packet[..]).unwrap();
            assert_eq!(read, header);
            assert_eq!(read.src.quic, "[::1]:7407");
            for end in 0..packet.len() {
                assert!(Codec.decode_header(&packet[..end]).is_err());
            }
        }
    }

    #[test]
    fn an_entry_that_does_not_fit_writes_nothing() {
        let member = foca::Member::alive(identity(1));
        let mut whole = Vec::new();
        Codec.encode_member(&member, &mut whole).unwrap();
        assert_eq!(Codec.decode_member(&whole[..]).unwrap(), member);
        let mut packet = Vec::new().limit(whole.len() - 1);
        let rejected = Codec.encode_member(&member, &mut packet);
        assert_eq!(rejected, Err(WireError::Full));
        assert!(packet.into_inner().is_empty());
    }

    proptest! {
        #[test]
        fn any_bytes_decode_without_a_panic(
            packet in prop::collection::vec(any::<u8>(), 0..200),
            kind in 0..40u8,
        ) {
            let packet = [&[kind], &packet[..]].concat();
            let _ = StaleGenerationNotice::decode(&packet);
            let _ = Codec.decode_header(&packet[..]);
            let _ = Codec.decode_member(&packet[..]);
        }
    }
}
