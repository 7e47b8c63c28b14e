//! The framing without QUIC, for the fuzz target `messages` in `tests/fuzz`.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::batch;
use crate::frame::{self, Decoder, FramingError, HEADER, INLINE_MAX};

const FRAME_BYTES_MAX: u32 = INLINE_MAX as u32;

/// Encodes a shared stream with these frames.
#[must_use]
pub fn write_stream(frames: &[Bytes]) -> Bytes {
    let preamble = frame::preamble(FRAME_BYTES_MAX);
    [&preamble[..], &join(frames)].concat().into()
}

/// Decodes a shared stream that arrives in pieces of `piece_bytes`.
///
/// # Errors
/// If the stream violates the framing.
pub fn read_stream(bytes: &[u8], piece_bytes: usize) -> Result<Vec<Bytes>, FramingError> {
    let (preamble, rest) = bytes.split_first_chunk().ok_or(FramingError::Truncated)?;
    frame::read_preamble(preamble)?;
    let mut decoder = Decoder::new(FRAME_BYTES_MAX);
    let mut frames = Vec::new();
    for piece in rest.chunks(piece_bytes) {
        decoder.read_buffer().put_slice(piece);
        while let Some(frame) = decoder.next()? {
            frames.push(frame);
        }
    }
    if !decoder.is_at_boundary() {
        return Err(FramingError::Truncated);
    }
    Ok(frames)
}

/// Encodes a batch as its unpacked length and its body. It omits the packed length, which almost
/// every mutation would invalidate.
#[must_use]
pub fn write_batch(frames: &[Bytes]) -> Bytes {
    let [header, body] = batch::pack(join(frames));
    [&header[2 * HEADER..], &body].concat().into()
}

/// Decodes the output of [`write_batch`].
///
/// # Errors
/// If the batch violates the framing.
pub fn read_batch(mut bytes: &[u8]) -> Result<Vec<Bytes>, FramingError> {
    let unpacked = bytes.try_get_u32().map_err(|_| FramingError::Truncated)?;
    batch::check_lengths(bytes.len() as u32, unpacked)?;
    batch::unpack(bytes.into(), unpacked, FRAME_BYTES_MAX)
}

fn join(frames: &[Bytes]) -> Bytes {
    let mut joined = BytesMut::new();
    for body in frames {
        frame::append_frame(&mut joined, body);
    }
    joined.freeze()
}
