//! Batches: several frames on one stream, compressed.
//!
//! ```text
//!   a batch, on its own stream:   0:u32 length:u32 unpacked:u32 bytes  end of stream
//! ```
//!
//! A batch starts with a zero, where a large frame has its length. `bytes` contains frames with
//! their lengths, as on the shared stream, compressed with LZ4. `unpacked` is the number of bytes
//! before compression. If compression does not make the frames smaller, `unpacked` is 0, and
//! `bytes` is not compressed.

use bytes::{BufMut, Bytes, BytesMut};
use lz4_flex::block;

use crate::frame::{Decoder, FramingError, HEADER};

/// Maximum bytes of frames in a batch. Compressing this much takes less than a millisecond, during
/// which the thread does nothing else.
pub(crate) const BATCH_MAX: usize = 256 * 1024;

/// Length of the batch header in bytes, including the leading zero.
pub(crate) const BATCH_HEADER: usize = 3 * HEADER;

/// Packs length-prefixed frames into a batch. Returns the batch header and body.
pub(crate) fn pack(frames: Bytes) -> [Bytes; 2] {
    let packed = block::compress(&frames);
    let (unpacked, bytes) = if packed.len() < frames.len() {
        (frames.len(), Bytes::from(packed))
    } else {
        (0, frames)
    };
    let mut header = BytesMut::with_capacity(BATCH_HEADER);
    for number in [0, bytes.len(), unpacked] {
        header.put_u32(u32::try_from(number).expect("a batch is small"));
    }
    [header.freeze(), bytes]
}

/// Checks the packed and unpacked lengths in a batch header against [`BATCH_MAX`].
pub(crate) fn check_lengths(length: u32, unpacked: u32) -> Result<usize, FramingError> {
    let max = BATCH_MAX as u32;
    match length.max(unpacked) {
        _ if length == 0 => Err(FramingError::Empty),
        announced if announced > max => Err(FramingError::Oversize { announced, max }),
        _ => Ok(length as usize),
    }
}

/// Unpacks a batch into frames of at most `max` bytes. The caller has already checked the announced
/// lengths.
pub(crate) fn unpack(bytes: BytesMut, unpacked: u32, max: u32) -> Result<Vec<Bytes>, FramingError> {
    let frames = match unpacked as usize {
        0 => bytes,
        length => {
            let mut frames = BytesMut::zeroed(length);
            match block::decompress_into(&bytes, &mut frames) {
                Ok(written) if written == length => frames,
                _ => return Err(FramingError::Packed),
            }
        }
    };
    let mut decoder = Decoder::with_buffer(frames, max);
    let mut bodies = Vec::new();
    while let Some(body) = decoder.next()? {
        bodies.push(body);
    }
    if decoder.is_at_boundary() {
        Ok(bodies)
    } else {
        Err(FramingError::Truncated)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::frame;

    fn header_u32(header: &[u8], index: usize) -> u32 {
        let bytes = &header[index * HEADER..][..HEADER];
        u32::from_be_bytes(bytes.try_into().unwrap())
    }

    proptest! {
        #[test]
        fn batches_round_trip(
            bodies in vec(
                prop_oneof![
                    vec(any::<u8>(), 1..2_000),
                    (any::<u8>(), 1..9_000usize).prop_map(|(b, n)| vec![b; n]),
                ],
                1..20,
            )
        ) {
            let mut frames = BytesMut::new();
            bodies.iter().for_each(|body| frame::append_frame(&mut frames, body));
            let length = frames.len();
            let [header, bytes] = pack(frames.freeze());
            prop_assert!(bytes.len() <= length);
            prop_assert_eq!(
                (header_u32(&header, 0), header_u32(&header, 1) as usize),
                (0, bytes.len())
            );
            let unpacked = header_u32(&header, 2);
            prop_assert_eq!(check_lengths(header_u32(&header, 1), unpacked), Ok(bytes.len()));
            let out = unpack(BytesMut::from(&bytes[..]), unpacked, 10_000);
            prop_assert_eq!(out.unwrap(), bodies);
        }

        /// Arbitrary bytes from a peer cost no more memory than a batch, and never cause a panic.
        #[test]
        fn any_bytes_are_frames_or_a_violation(
            bytes in vec(any::<u8>(), 1..600),
            unpacked in prop_oneof![0..2_000u32, 0..=BATCH_MAX as u32],
        ) {
            if let Ok(bodies) = unpack(BytesMut::from(&bytes[..]), unpacked, 1_000) {
                let length: usize = bodies.iter().map(|body| HEADER + body.len()).sum();
                prop_assert_eq!(
                    length,
                    if unpacked == 0 { bytes.len() } else { unpacked as usize },
                );
                prop_assert!(bodies.iter().all(|body| (1..=1_000).contains(&body.len())));
            }
        }
    }

    #[test]
    fn lengths_are_checked_before_memory_is_allocated() {
        let max = BATCH_MAX as u32;
        let oversize = |announced| Err(FramingError::Oversize { announced, max });
        assert_eq!(check_lengths(max, max), Ok(BATCH_MAX));
        assert_eq!(check_lengths(max + 1, 0), oversize(max + 1));
        assert_eq!(check_lengths(1, u32::MAX), oversize(u32::MAX));
        assert_eq!(check_lengths(0, 5), Err(FramingError::Empty));
    }

    #[test]
    fn repetitive_frames_are_compressed() {
        let mut frames = BytesMut::new();
        (0..50).for_each(|_| frame::append_frame(&mut frames, b"the same words in every frame"));
        let length = frames.len();
        let [_, bytes] = pack(frames.freeze());
        assert!(bytes.len() * 10 < length, "{} of {length}", bytes.len());
    }
}
