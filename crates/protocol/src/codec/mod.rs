//! MessagePack encoding with schema evolution, for rolling upgrades. It builds on `rmp`.
//!
//! A struct is encoded as an array of its fields, in order. A later version may append optional
//! fields. The format differs from that of `rmp-serde` only in these trailing fields:
//!
//! - [`Encoder`] omits trailing nil fields, so a new field does not change the encoding until it
//!   is used.
//! - [`Decoder`] skips unknown trailing fields, and reads missing fields as nil.

mod decode;
mod encode;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use decode::Decoder;
use encode::Encoder;

/// Encodes a value.
pub(crate) fn to_bytes<T: Serialize>(value: &T) -> Bytes {
    append(Vec::with_capacity(192), value)
}

/// Appends a value to `out`.
pub(crate) fn append<T: Serialize>(out: Vec<u8>, value: &T) -> Bytes {
    let mut encoder = Encoder(rmp_serde::Serializer::new(out));
    let encoded = value.serialize(&mut encoder);
    encoded.expect("the protocol's types serialise");
    encoder.0.into_inner().into()
}

/// Decodes a value that takes up all of `bytes`.
///
/// # Errors
/// Returns an error message if the bytes are not a valid `T`, or if there are trailing bytes.
pub(crate) fn from_bytes<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Result<T, String> {
    let mut decoder = Decoder::new(bytes);
    let value = T::deserialize(&mut decoder).map_err(|error| error.to_string())?;
    if !decoder.is_at_end() {
        return Err("trailing bytes".to_owned());
    }
    Ok(value)
}

/// The variant name of an encoded enum.
pub(crate) fn variant_name(bytes: &[u8]) -> Option<&str> {
    let (name, _has_data) = Decoder::new(bytes).read_variant().ok()?;
    Some(name)
}

/// The first element of a list, if it is a number.
pub(crate) fn first_number(mut list: &[u8]) -> Option<u64> {
    let length = rmp::decode::read_array_len(&mut list).ok()?;
    if length == 0 {
        return None;
    }
    rmp::decode::read_int(&mut list).ok()
}
