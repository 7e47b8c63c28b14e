//! A serde deserializer on top of `rmp`, which accepts extra or missing trailing struct fields.
//!
//! Each method reads only the MessagePack type that the caller requests. The deserializer of
//! `rmp-serde` dispatches on the type in the input instead, so the compiler generates code for
//! every MessagePack type once per Rust type.
//!
//! That would be three quarters of this crate, which every user of the client compiles. It would
//! also accept encodings that no node writes, such as a byte string in place of a list.
//!
//! The price is that messages cannot contain unit structs, or types that need a self-describing
//! format, such as untagged enums and flattened fields.

use rmp::{Marker, decode};
use serde::Deserialize;
use serde::de::value::Error;
use serde::de::{self, DeserializeSeed, Deserializer, Error as _, IgnoredAny, Visitor};

/// Caps the preallocated capacity of a list, because its encoded length is untrusted.
const RESERVED_ELEMENTS_MAX: u32 = 1024;

/// The maximum nesting depth of an unknown field, which could otherwise overflow the stack. Known
/// fields need no limit, because no message is recursive.
pub(super) const DEPTH_MAX: usize = 32;

const NIL: u8 = Marker::Null.to_u8();

type Name = &'static str;
type Names = &'static [Name];

/// Decodes values from the front of a slice.
pub(super) struct Decoder<'de> {
    input: &'de [u8],
}

impl<'de> Decoder<'de> {
    pub(super) fn new(input: &'de [u8]) -> Self {
        Decoder { input }
    }

    /// Whether all input has been consumed.
    pub(super) fn is_at_end(&self) -> bool {
        self.input.is_empty()
    }

    /// Consumes the next value if it is nil.
    fn take_nil(&mut self) -> bool {
        match self.input {
            [NIL, rest @ ..] => {
                self.input = rest;
                true
            }
            _ => false,
        }
    }

    fn read_bool(&mut self) -> Result<bool, Error> {
        decode::read_bool(&mut self.input).map_err(|_| expected("a boolean"))
    }

    fn read_unsigned(&mut self) -> Result<u64, Error> {
        decode::read_int(&mut self.input).map_err(|_| expected("an unsigned integer"))
    }

    fn read_signed(&mut self) -> Result<i64, Error> {
        decode::read_int(&mut self.input).map_err(|_| expected("an integer"))
    }

    /// MessagePack has no 128-bit integers, so `rmp-serde` writes them as big-endian bytes.
    fn read_u128(&mut self) -> Result<u128, Error> {
        let bytes = self.read_bytes()?.try_into();
        Ok(u128::from_be_bytes(
            bytes.map_err(|_| expected("16 bytes"))?,
        ))
    }

    fn read_f32(&mut self) -> Result<f32, Error> {
        decode::read_f32(&mut self.input).map_err(|_| expected("a 32-bit float"))
    }

    fn read_f64(&mut self) -> Result<f64, Error> {
        decode::read_f64(&mut self.input).map_err(|_| expected("a 64-bit float"))
    }

    fn read_str(&mut self) -> Result<&'de str, Error> {
        let length = decode::read_str_len(&mut self.input).map_err(|_| expected("a string"))?;
        str::from_utf8(self.take(length)?).map_err(|_| expected("UTF-8"))
    }

    fn read_bytes(&mut self) -> Result<&'de [u8], Error> {
        let length = decode::read_bin_len(&mut self.input).map_err(|_| expected("bytes"))?;
        self.take(length)
    }

    fn take(&mut self, length: u32) -> Result<&'de [u8], Error> {
        self.input
            .split_off(..length as usize)
            .ok_or_else(|| expected("more input"))
    }

    fn read_list_length(&mut self) -> Result<u32, Error> {
        decode::read_array_len(&mut self.input).map_err(|_| expected("a list"))
    }

    fn read_map_length(&mut self) -> Result<u32, Error> {
        decode::read_map_len(&mut self.input).map_err(|_| expected("a map"))
    }

    /// Reads the start of an enum, and returns the name of the variant and whether data follows.
    /// A unit variant is a string. Any other variant is a map from its name to its data.
    pub(super) fn read_variant(&mut self) -> Result<(&'de str, bool), Error> {
        let has_data = self.input.first() == Some(&Marker::FixMap(1).to_u8());
        if has_data {
            self.take(1)?;
        }
        Ok((self.read_str()?, has_data))
    }

    fn skip(&mut self, values: u32) -> Result<(), Error> {
        for _ in 0..values {
            let mut deserializer = rmp_serde::Deserializer::new(&mut self.input);
            deserializer.set_max_depth(DEPTH_MAX);
            IgnoredAny::deserialize(&mut deserializer).map_err(Error::custom)?;
        }
        Ok(())
    }
}

/// The error for input of the wrong type. It does not quote the input, which may be large.
#[cold]
fn expected(what: &str) -> Error {
    Error::custom(format_args!("expected {what}"))
}

/// Defines methods that read a scalar and pass it to the visitor.
macro_rules! scalars {
    ($($($method:ident)* => $visit:ident($read:ident);)*) => {
        $($(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit(self.$read()?)
        })*)*
    };
}

impl<'de> Deserializer<'de> for &mut Decoder<'de> {
    type Error = Error;

    fn is_human_readable(&self) -> bool {
        false
    }

    // The visitors of narrower integers check the range.
    scalars! {
        deserialize_bool => visit_bool(read_bool);
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 => visit_u64(read_unsigned);
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 => visit_i64(read_signed);
        deserialize_u128 => visit_u128(read_u128);
        deserialize_f32 => visit_f32(read_f32);
        deserialize_f64 => visit_f64(read_f64);
        deserialize_char deserialize_str deserialize_string => visit_borrowed_str(read_str);
        deserialize_bytes deserialize_byte_buf => visit_borrowed_bytes(read_bytes);
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom("the type of a value must be known"))
    }

    serde::forward_to_deserialize_any! { unit_struct identifier ignored_any }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if !self.take_nil() {
            return Err(expected("nil"));
        }
        visitor.visit_unit()
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.take_nil() {
            return visitor.visit_none();
        }
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V>(self, _: Name, visitor: V) -> Result<V::Value, Error>
    where
        V: Visitor<'de>,
    {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let mut elements = Elements {
            remaining: self.read_list_length()?,
            decoder: self,
        };
        let value = visitor.visit_seq(&mut elements)?;
        if elements.remaining > 0 {
            return Err(expected("a shorter list"));
        }
        Ok(value)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_tuple_struct<V>(self, _: Name, _: usize, visitor: V) -> Result<V::Value, Error>
    where
        V: Visitor<'de>,
    {
        self.deserialize_seq(visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(Elements {
            remaining: self.read_map_length()?,
            decoder: self,
        })
    }

    fn deserialize_struct<V>(self, _: Name, _: Names, visitor: V) -> Result<V::Value, Error>
    where
        V: Visitor<'de>,
    {
        let mut fields = Fields {
            remaining: self.read_list_length()?,
            decoder: self,
        };
        let value = visitor.visit_seq(&mut fields)?;
        // Skip fields that later versions added.
        fields.decoder.skip(fields.remaining)?;
        Ok(value)
    }

    fn deserialize_enum<V>(self, _: Name, _: Names, visitor: V) -> Result<V::Value, Error>
    where
        V: Visitor<'de>,
    {
        let (name, has_data) = self.read_variant()?;
        visitor.visit_enum(Variant {
            name,
            data: has_data.then_some(self),
        })
    }
}

/// The unread elements of a list, or entries of a map.
struct Elements<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    remaining: u32,
}

impl<'de> de::SeqAccess<'de> for Elements<'_, 'de> {
    type Error = Error;

    fn next_element_seed<S>(&mut self, seed: S) -> Result<Option<S::Value>, Error>
    where
        S: DeserializeSeed<'de>,
    {
        if self.remaining == 0 {
            return Ok(None);
        }
        self.remaining -= 1;
        seed.deserialize(&mut *self.decoder).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.remaining.min(RESERVED_ELEMENTS_MAX) as usize)
    }
}

impl<'de> de::MapAccess<'de> for Elements<'_, 'de> {
    type Error = Error;

    fn next_key_seed<S>(&mut self, seed: S) -> Result<Option<S::Value>, Error>
    where
        S: DeserializeSeed<'de>,
    {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(&mut *self.decoder)
    }
}

/// The unread fields of a struct.
struct Fields<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    remaining: u32,
}

impl<'de> de::SeqAccess<'de> for Fields<'_, 'de> {
    type Error = Error;

    // Compile this once per field type, instead of once per field.
    #[inline(never)]
    fn next_element_seed<S>(&mut self, seed: S) -> Result<Option<S::Value>, Error>
    where
        S: DeserializeSeed<'de>,
    {
        // Decode an omitted field from nil. If that fails, serde reports it as missing.
        let is_omitted = self.remaining == 0;
        let mut nil = Decoder::new(&[NIL]);
        let decoder = if is_omitted {
            &mut nil
        } else {
            self.remaining -= 1;
            &mut *self.decoder
        };
        match seed.deserialize(decoder) {
            Ok(value) => Ok(Some(value)),
            Err(_) if is_omitted => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// An enum variant whose name has been read.
struct Variant<'a, 'de> {
    name: &'de str,
    /// `None` for a unit variant.
    data: Option<&'a mut Decoder<'de>>,
}

impl<'a, 'de> Variant<'a, 'de> {
    fn into_data(self) -> Result<&'a mut Decoder<'de>, Error> {
        self.data.ok_or_else(|| expected("a variant with data"))
    }
}

impl<'de> de::EnumAccess<'de> for Variant<'_, 'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        let name = de::value::StrDeserializer::<Error>::new(self.name);
        Ok((seed.deserialize(name)?, self))
    }
}

impl<'de> de::VariantAccess<'de> for Variant<'_, 'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        self.data.map_or(Ok(()), <()>::deserialize)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.into_data()?)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.into_data()?.deserialize_seq(visitor)
    }

    fn struct_variant<V>(self, fields: Names, visitor: V) -> Result<V::Value, Error>
    where
        V: Visitor<'de>,
    {
        self.into_data()?.deserialize_struct("", fields, visitor)
    }
}
