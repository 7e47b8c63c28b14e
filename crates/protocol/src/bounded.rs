//! Protection against memory amplification: limits the number of values in a request before it is
//! decoded.
//!
//! A list element takes one byte on the wire but up to a hundred bytes in memory, and each element
//! costs time to decode. If only the length of a frame were limited, a client could exhaust the
//! memory of a node. The count includes every list at every depth, so a new field needs no limit of
//! its own.

use crate::listing::LIST_VALUE_BYTES_MAX;
use crate::request::{SIBLINGS_BYTES_FACTOR, VALUE_BYTES_MAX};

/// The largest `value_bytes_max` that may be configured. Several such values must fit into a
/// connection's send queue.
pub const VALUE_BYTES_CEILING: usize = 64 << 20;

/// The maximum number of MessagePack values in a client's request. Each number, string, list and
/// list element counts once. A [`Write`](crate::Write) of a thousand keys takes half of this
/// number, and so does a layout of [`MAX_NODES`](quorate_ring::MAX_NODES) nodes.
pub const REQUEST_VALUES_MAX: usize = 32 * 1024;

/// The space in a request frame for everything except values, in bytes. Only the whole frame is
/// limited, so a large causal context may also use the space meant for values.
const OTHER_BYTES_MAX: usize = 1024 * 1024;

/// The largest frame that a node accepts from a client, in bytes, if values have at most
/// `value_bytes_max` bytes. The largest request is a [`Write`](crate::Write) that restores all
/// siblings of a key. The limit also leaves room for the context and the session of a large
/// set, because these grow with the number of elements.
#[must_use]
pub const fn request_bytes_max(value_bytes_max: usize) -> usize {
    value_bytes_max
        .saturating_mul(SIBLINGS_BYTES_FACTOR)
        .saturating_add(OTHER_BYTES_MAX)
}

/// The largest value that a node accepts, if it accepts frames of `request_bytes_max` bytes from
/// clients. The inverse of [`request_bytes_max`].
#[must_use]
pub const fn value_bytes_max(request_bytes_max: usize) -> usize {
    request_bytes_max.saturating_sub(OTHER_BYTES_MAX) / SIBLINGS_BYTES_FACTOR
}

/// The largest frame between nodes, in bytes. A frame must hold a whole record. A coordinator
/// accepts siblings of up to [`SIBLINGS_BYTES_FACTOR`] times the value size limit, and the frame
/// has room for the merged siblings of four coordinators after a network partition.
#[must_use]
pub fn peer_frame_bytes_max(value_bytes_max: usize) -> usize {
    4 * SIBLINGS_BYTES_FACTOR * value_bytes_max.max(VALUE_BYTES_MAX)
}

/// The largest record that replicas can always exchange, in bytes. It fits into a frame even at the
/// end of a full listing page.
#[must_use]
pub fn record_bytes_max(value_bytes_max: usize) -> usize {
    peer_frame_bytes_max(value_bytes_max) - LIST_VALUE_BYTES_MAX - OTHER_BYTES_MAX
}

/// Counts the values in MessagePack, up to `max`, without decoding them.
///
/// # Errors
/// Returns an error message if there are more than `max` values. Invalid MessagePack is not an
/// error here, because decoding rejects it.
pub(crate) fn check(mut bytes: &[u8], max: usize) -> Result<(), String> {
    let mut count = 0;
    while let Some((&marker, rest)) = bytes.split_first() {
        count += 1;
        if count > max {
            return Err(format!("too many values in one request (limit {max})"));
        }
        bytes = rest.get(payload_len(marker, rest)..).unwrap_or_default();
    }
    Ok(())
}

/// The number of bytes between this marker and the next one. List elements are separate values
/// with their own markers.
fn payload_len(marker: u8, rest: &[u8]) -> usize {
    // The size of a `width`-byte length prefix plus the data that follows it.
    let sized = |width: usize| {
        let prefix = rest.get(..width).unwrap_or_default();
        let length = prefix.iter().fold(0, |sum, b| (sum << 8) | usize::from(*b));
        length.saturating_add(width)
    };
    match marker {
        // Strings of up to 31 bytes.
        0xa0..=0xbf => usize::from(marker & 0x1f),
        // Bytes, strings, and extensions (which have a type of one byte).
        0xc4 | 0xd9 => sized(1),
        0xc5 | 0xda => sized(2),
        0xc6 | 0xdb => sized(4),
        0xc7 => sized(1).saturating_add(1),
        0xc8 => sized(2).saturating_add(1),
        0xc9 => sized(4).saturating_add(1),
        0xd4..=0xd8 => 1 + (1 << (marker - 0xd4)),
        // Numbers.
        0xcc | 0xd0 => 1,
        0xcd | 0xd1 => 2,
        0xca | 0xce | 0xd2 => 4,
        0xcb | 0xcf | 0xd3 => 8,
        // The length field of a list or map.
        0xdc | 0xde => 2,
        0xdd | 0xdf => 4,
        // Small numbers, small lists, nil and booleans have nothing between their marker and the
        // next one.
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_value_limit_follows_from_the_frame_limit() {
        for value in [0, 1, crate::VALUE_BYTES_MAX] {
            assert_eq!(value_bytes_max(request_bytes_max(value)), value);
        }
    }

    /// Returns the number of MessagePack values in `bytes`, as the lowest limit that `check`
    /// accepts.
    fn count(bytes: &[u8]) -> usize {
        (0..).find(|max| check(bytes, *max).is_ok()).unwrap()
    }

    #[test]
    fn every_messagepack_value_counts_once() {
        let bytes = |bytes: usize| rmp_serde::to_vec(&bytes::Bytes::from(vec![0; bytes])).unwrap();
        let text = |bytes: usize| rmp_serde::to_vec(&"x".repeat(bytes)).unwrap();
        for length in [0, 1, 31, 32, 255, 256, 65_535, 65_536] {
            assert_eq!(count(&bytes(length)), 1, "{length} bytes");
            assert_eq!(count(&text(length)), 1, "a text of {length} bytes");
        }
        for number in (0..64).map(|bits| 1u64 << bits) {
            assert_eq!(count(&rmp_serde::to_vec(&number).unwrap()), 1);
            assert_eq!(
                count(&rmp_serde::to_vec(&-(number as i64 >> 1)).unwrap()),
                1
            );
        }
        for length in [0, 15, 16, 65_536] {
            let list = rmp_serde::to_vec(&vec![1u8; length]).unwrap();
            assert_eq!(check(&list, length + 1), Ok(()));
            assert!(check(&list, length).is_err());
        }
        let all = rmp_serde::to_vec(&(u128::MAX, 1.5f32, 1.5f64, true, None::<u8>)).unwrap();
        assert_eq!(count(&all), 6);
        // Fixed-length and variable-length extensions.
        assert_eq!(count(&[0xd4, 1, 9, 0xd8, 1]), 2);
        assert_eq!(count(&[0xc7, 1, 5, 9, 0xc0]), 2);
    }
}
