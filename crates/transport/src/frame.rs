//! Length-prefixed framing on a stream.
//!
//! ```text
//!   small frames, on the shared stream:   "QRTE" max_frame:u32  ( length:u32 body )*
//!   a large frame, on its own stream:                             length:u32 body  end of stream
//! ```
//!
//! Background frames are sent in batches: see `batch`.
//!
//! All numbers are big-endian. The first eight bytes of the shared stream are the preamble. Each
//! side sends it once. The acceptor's preamble also confirms that it has accepted the dialler's
//! certificate. The TLS 1.3 handshake does not confirm this: for the dialler, it ends before the
//! acceptor has checked the certificate.

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// The largest frame on the shared stream, in bytes. Each larger frame has its own stream. A frame
/// of 64 KiB delays those behind it by half a millisecond on a 1 Gbit/s link. A separate stream
/// costs as much in the worst case.
pub const INLINE_MAX: usize = 64 * 1024;

/// Size of a frame's length prefix, in bytes.
pub(crate) const HEADER: usize = 4;

/// Maximum bytes in one read from the shared stream.
const READ_SIZE: usize = 64 * 1024;

/// A new buffer is allocated when the free space falls below this many bytes. Frames are slices of
/// the buffer and keep it alive. With a new buffer for every read, a few long-lived frames could
/// pin 64 KiB each.
const READ_MIN: usize = 4 * 1024;

const MAGIC: [u8; 4] = *b"QRTE";

/// Length of the preamble in bytes.
pub(crate) const PREAMBLE: usize = 8;

/// A framing violation by a peer. It closes that peer's connection and affects no other.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FramingError {
    /// A zero-length frame. A frame needs at least one byte for its type.
    #[error("zero-length frame")]
    Empty,
    /// A length above the limit. The frame was rejected before any memory was allocated for it.
    #[error("frame too large: {announced} bytes (limit {max})")]
    Oversize {
        /// The announced length in bytes.
        announced: u32,
        /// The limit in bytes.
        max: u32,
    },
    /// The stream ended within a frame.
    #[error("unexpected end of stream inside a frame")]
    Truncated,
    /// There are bytes after the frame on a large frame's stream.
    #[error("unexpected trailing bytes after frame")]
    Trailing,
    /// A batch of frames that does not unpack to the announced length.
    #[error("malformed frame batch")]
    Packed,
    /// The shared stream did not begin with the preamble.
    #[error("invalid stream preamble")]
    Preamble,
}

/// The preamble: a protocol marker, and the largest frame that its sender accepts.
pub(crate) fn preamble(max_frame: u32) -> [u8; PREAMBLE] {
    let mut bytes = [0; PREAMBLE];
    bytes[..4].copy_from_slice(&MAGIC);
    bytes[4..].copy_from_slice(&max_frame.to_be_bytes());
    bytes
}

/// Reads the preamble. Returns the largest frame that the peer accepts.
pub(crate) fn read_preamble(bytes: &[u8; PREAMBLE]) -> Result<u32, FramingError> {
    match bytes.split_first_chunk::<4>() {
        Some((&MAGIC, rest)) => Ok(u32::from_be_bytes(
            rest.try_into().expect("four of eight bytes are left"),
        )),
        _ => Err(FramingError::Preamble),
    }
}

/// Checks the announced length of a frame.
pub(crate) fn check_length(announced: u32, max: u32) -> Result<usize, FramingError> {
    match announced {
        0 => Err(FramingError::Empty),
        _ if announced > max => Err(FramingError::Oversize { announced, max }),
        _ => Ok(announced as usize),
    }
}

/// Appends a frame to a buffer.
pub(crate) fn append_frame(buffer: &mut BytesMut, body: &[u8]) {
    let length = u32::try_from(body.len()).expect("the caller has checked the length");
    buffer.reserve(HEADER + body.len());
    buffer.put_u32(length);
    buffer.put_slice(body);
}

/// Splits the bytes of the shared stream into frames.
pub(crate) struct Decoder {
    buffer: BytesMut,
    max: u32,
    /// The size of the next buffer. It starts small and doubles whenever a read fills the current
    /// buffer, so idle connections keep small buffers.
    read_size: usize,
}

impl Decoder {
    pub(crate) fn new(max: u32) -> Self {
        Decoder::with_buffer(BytesMut::new(), max)
    }

    /// A decoder that starts with these bytes.
    pub(crate) fn with_buffer(buffer: BytesMut, max: u32) -> Self {
        Decoder {
            buffer,
            max,
            read_size: READ_MIN,
        }
    }

    /// The buffer for the next bytes of the stream. It grows with the bytes that have arrived, not
    /// with announced lengths. At most about half of the buffer is unused, plus the room for one
    /// read.
    pub(crate) fn read_buffer(&mut self) -> &mut BytesMut {
        let free = self.buffer.capacity() - self.buffer.len();
        if free == 0 {
            self.read_size = READ_SIZE.min(2 * self.read_size);
        }
        if free < READ_MIN {
            self.buffer.reserve(self.read_size);
        }
        &mut self.buffer
    }

    /// The next complete frame, without its length.
    pub(crate) fn next(&mut self) -> Result<Option<Bytes>, FramingError> {
        let Some(header) = self.buffer.first_chunk::<HEADER>() else {
            return Ok(None);
        };
        let length = check_length(u32::from_be_bytes(*header), self.max)?;
        if self.buffer.len() < HEADER + length {
            return Ok(None);
        }
        self.buffer.advance(HEADER);
        Ok(Some(self.buffer.split_to(length).freeze()))
    }

    /// Whether the stream may end here, between two frames.
    pub(crate) fn is_at_boundary(&self) -> bool {
        self.buffer.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_of_frames_does_not_change() {
        assert_eq!(preamble(9 * 1024 * 1024), *b"QRTE\x00\x90\x00\x00");
        assert_eq!(read_preamble(b"QRTE\x00\x90\x00\x00"), Ok(9 * 1024 * 1024));
        assert_eq!(read_preamble(b"GET / HT"), Err(FramingError::Preamble));
        let mut buffer = BytesMut::new();
        append_frame(&mut buffer, b"hello");
        append_frame(&mut buffer, b"!");
        assert_eq!(&buffer[..], b"\x00\x00\x00\x05hello\x00\x00\x00\x01!");
    }

    #[test]
    fn frames_are_decoded_from_reads_of_any_size() {
        let mut wire = BytesMut::new();
        let bodies: Vec<Vec<u8>> = (1..200u8).map(|n| vec![n; usize::from(n) * 7]).collect();
        for body in &bodies {
            append_frame(&mut wire, body);
        }
        for step in [1, 3, 64, 1_000, wire.len()] {
            let mut decoder = Decoder::new(10_000);
            let mut frames = Vec::new();
            for piece in wire.chunks(step) {
                decoder.read_buffer().put_slice(piece);
                while let Some(frame) = decoder.next().unwrap() {
                    frames.push(frame.to_vec());
                }
            }
            assert_eq!(frames, bodies, "in steps of {step}");
            assert!(decoder.is_at_boundary());
        }
    }

    #[test]
    fn an_announced_length_allocates_nothing() {
        let max = 9 * 1024 * 1024;
        let mut decoder = Decoder::new(max);
        decoder.read_buffer().put_u32(max);
        assert_eq!(decoder.next(), Ok(None));
        assert!(
            decoder.read_buffer().capacity() <= READ_SIZE,
            "memory was allocated for an announced length"
        );
        assert!(!decoder.is_at_boundary());
    }

    #[test]
    fn bad_lengths_are_rejected() {
        for (announced, violation) in [
            (0, FramingError::Empty),
            (
                1_001,
                FramingError::Oversize {
                    announced: 1_001,
                    max: 1_000,
                },
            ),
            (
                u32::MAX,
                FramingError::Oversize {
                    announced: u32::MAX,
                    max: 1_000,
                },
            ),
        ] {
            let mut decoder = Decoder::new(1_000);
            decoder.read_buffer().put_u32(announced);
            assert_eq!(decoder.next(), Err(violation));
        }
    }
}
