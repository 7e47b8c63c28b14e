//! The two wire types of protobuf that etcd's messages use: varints, and bytes with a length.

const VARINT: u64 = 0;
const BYTES: u64 = 2;

/// Encodes a field with a number.
pub(super) fn number_field(field: u64, number: u64) -> Vec<u8> {
    [varint((field << 3) | VARINT), varint(number)].concat()
}

/// Encodes a field with bytes or with a message.
pub(super) fn bytes_field(field: u64, bytes: &[u8]) -> Vec<u8> {
    let mut encoded = [varint((field << 3) | BYTES), varint(bytes.len() as u64)].concat();
    encoded.extend_from_slice(bytes);
    encoded
}

/// The number in a field of a message, or 0 if the field is absent.
pub(super) fn number_of(message: &[u8], field: u64) -> u64 {
    find(message, field).map_or(0, |(number, _)| number)
}

/// The bytes in a field of a message. They are empty if the field is absent.
pub(super) fn bytes_of(message: &[u8], field: u64) -> &[u8] {
    find(message, field).unwrap_or_default().1
}

/// The number or the length in a field, and its bytes.
fn find(mut message: &[u8], field: u64) -> Option<(u64, &[u8])> {
    loop {
        let tag = take_varint(&mut message)?;
        let number = take_varint(&mut message)?;
        let length = if tag & 7 == BYTES { number } else { 0 };
        let (bytes, rest) = message.split_at_checked(length as usize)?;
        if tag >> 3 == field {
            return Some((number, bytes));
        }
        message = rest;
    }
}

fn varint(mut number: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
    bytes
}

fn take_varint(message: &mut &[u8]) -> Option<u64> {
    let last = message.iter().position(|byte| *byte < 0x80)?;
    let (bytes, rest) = message.split_at(last + 1);
    *message = rest;
    let append = |number: u64, byte: &u8| (number << 7) | u64::from(*byte & 0x7f);
    Some(bytes.iter().rev().fold(0, append))
}
