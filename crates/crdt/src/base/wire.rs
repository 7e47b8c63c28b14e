//! Encodings of signed varints and strings, in addition to those of `quorate-causal`.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_causal::{DecodeError, Dot, Reader, put_varint};

/// The initial capacity for an encoding of unknown size. Most contexts and items fit into it.
pub(crate) const SMALL_ENCODING_BYTES: usize = 64;

/// Encodes a format version byte, followed by the output of `put`.
pub(crate) fn encode_versioned(format: u8, put: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut out = BytesMut::with_capacity(SMALL_ENCODING_BYTES);
    out.put_u8(format);
    put(&mut out);
    out.freeze()
}

/// Decodes the output of [`encode_versioned`]. `read` must consume all bytes after the version.
pub(crate) fn decode_versioned<T>(
    format: u8,
    bytes: &[u8],
    read: impl FnOnce(&mut Reader<'_>) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    let mut reader = Reader::new(bytes);
    let found = reader.byte()?;
    if found != format {
        return Err(DecodeError::Format(found));
    }
    let value = read(&mut reader)?;
    if reader.is_empty() {
        Ok(value)
    } else {
        Err(DecodeError::NotCanonical("trailing bytes"))
    }
}

pub(crate) fn put_dot(out: &mut BytesMut, dot: Dot) {
    out.put_u128(dot.actor.0);
    put_varint(out, dot.counter);
}

pub(crate) fn read_dot(reader: &mut Reader<'_>) -> Result<Dot, DecodeError> {
    let actor = reader.actor()?;
    let counter = reader.varint()?;
    Ok(Dot { actor, counter })
}

/// Writes a signed number of up to 128 bits: zigzag, then LEB128.
pub(crate) fn put_i128(out: &mut BytesMut, value: i128) {
    let mut rest = ((value << 1) ^ (value >> 127)) as u128;
    while rest >= 0x80 {
        out.put_u8(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.put_u8(rest as u8);
}

pub(crate) fn read_i128(reader: &mut Reader<'_>) -> Result<i128, DecodeError> {
    let mut value = 0u128;
    for shift in (0..128).step_by(7) {
        let byte = reader.byte()?;
        let bits = u128::from(byte & 0x7f);
        if shift == 126 && bits > 3 {
            break;
        }
        value |= bits << shift;
        if byte & 0x80 == 0 {
            if byte == 0 && shift > 0 {
                return Err(DecodeError::NotCanonical("overlong varint"));
            }
            return Ok((value >> 1) as i128 ^ -((value & 1) as i128));
        }
    }
    Err(DecodeError::NotCanonical("varint exceeds 128 bits"))
}

/// Writes a signed 64-bit number, in the same encoding as [`put_i128`].
pub(crate) fn put_i64(out: &mut BytesMut, value: i64) {
    put_varint(out, ((value << 1) ^ (value >> 63)) as u64);
}

pub(crate) fn read_i64(reader: &mut Reader<'_>) -> Result<i64, DecodeError> {
    let value = reader.varint()?;
    Ok((value >> 1) as i64 ^ -((value & 1) as i64))
}

pub(crate) fn put_text(out: &mut BytesMut, text: &str) {
    put_varint(out, text.len() as u64);
    out.put_slice(text.as_bytes());
}

pub(crate) fn read_text<'a>(reader: &mut Reader<'a>) -> Result<&'a str, DecodeError> {
    let len = reader.varint()?;
    as_text(reader.bytes(len)?)
}

pub(crate) fn as_text(bytes: &[u8]) -> Result<&str, DecodeError> {
    std::str::from_utf8(bytes).map_err(|_| DecodeError::NotCanonical("invalid UTF-8"))
}

/// Consumes and copies all remaining bytes.
pub(crate) fn read_remaining(reader: &mut Reader<'_>) -> Result<Bytes, DecodeError> {
    let rest = reader.bytes(reader.remaining() as u64)?;
    Ok(Bytes::copy_from_slice(rest))
}

pub(crate) fn convert_redis_error(error: quorate_redis::DecodeError) -> DecodeError {
    DecodeError::NotCanonical(error.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_numbers_round_trip() {
        for value in [
            0,
            1,
            -1,
            63,
            64,
            -64,
            -65,
            i128::MAX,
            i128::MIN,
            i64::MIN.into(),
        ] {
            let mut out = BytesMut::new();
            put_i128(&mut out, value);
            let mut reader = Reader::new(&out);
            assert_eq!(read_i128(&mut reader), Ok(value));
            assert!(reader.is_empty());
            if let Ok(narrow) = i64::try_from(value) {
                assert_eq!(read_i64(&mut Reader::new(&out)), Ok(narrow));
                let mut same = BytesMut::new();
                put_i64(&mut same, narrow);
                assert_eq!(same, out);
            }
        }
        let too_wide = [[0xff; 18].as_slice(), &[4]].concat();
        assert!(read_i128(&mut Reader::new(&too_wide)).is_err());
        assert!(read_i128(&mut Reader::new(&[0x80, 0])).is_err());
    }
}
