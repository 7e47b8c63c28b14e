//! Wraps the `rmp-serde` serializer to omit trailing nil fields of a struct.

use rmp::Marker;
use rmp_serde::encode::Error;
use serde::ser::{self, Error as _, Serialize, Serializer};

type Name = &'static str;
type Written = Result<(), Error>;

/// Delegates scalars and headers to `rmp-serde`. The elements of a list, map or variant pass
/// through this adapter again, because they may contain structs.
pub(super) struct Encoder(pub(super) rmp_serde::Serializer<Vec<u8>>);

/// Defines methods that forward to `rmp-serde`. The `header` form is for compound types, whose
/// elements follow.
macro_rules! forward {
    (value $($method:ident($($argument:ident: $type:ty),*);)*) => {
        $(fn $method(self $(, $argument: $type)*) -> Written {
            self.0.$method($($argument),*)
        })*
    };
    (header $($method:ident($($argument:ident: $type:ty),*);)*) => {
        $(fn $method(self $(, $argument: $type)*) -> Result<Self, Error> {
            self.0.$method($($argument),*)?;
            Ok(self)
        })*
    };
}

impl<'a> Serializer for &'a mut Encoder {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = StructEncoder<'a>;
    type SerializeStructVariant = StructEncoder<'a>;

    fn is_human_readable(&self) -> bool {
        false
    }

    forward! { value
        serialize_u8(n: u8); serialize_u16(n: u16); serialize_u32(n: u32); serialize_u64(n: u64);
        serialize_i8(n: i8); serialize_i16(n: i16); serialize_i32(n: i32); serialize_i64(n: i64);
        serialize_u128(n: u128); serialize_f32(n: f32); serialize_f64(n: f64);
        serialize_char(letter: char); serialize_str(text: &str); serialize_bytes(bytes: &[u8]);
        serialize_bool(flag: bool); serialize_none(); serialize_unit();
        serialize_unit_struct(name: Name);
        serialize_unit_variant(name: Name, index: u32, variant: Name);
    }

    forward! { header
        serialize_tuple(length: usize);
        serialize_tuple_struct(name: Name, length: usize);
        serialize_tuple_variant(name: Name, index: u32, variant: Name, length: usize);
    }

    fn serialize_seq(self, length: Option<usize>) -> Result<Self, Error> {
        self.serialize_tuple(require_length(length)?)
    }

    fn serialize_map(self, length: Option<usize>) -> Result<Self, Error> {
        self.0.serialize_map(Some(require_length(length)?))?;
        Ok(self)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Written {
        value.serialize(self)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: Name, value: &T) -> Written {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T>(self, _: Name, _: u32, name: Name, value: &T) -> Written
    where
        T: Serialize + ?Sized,
    {
        self.collect_map([(name, value)])
    }

    fn serialize_struct(self, _: Name, _: usize) -> Result<StructEncoder<'a>, Error> {
        Ok(StructEncoder {
            header_at: self.0.get_ref().len(),
            encoder: self.serialize_tuple(0)?,
            count: 0,
            trailing_nils: 0,
        })
    }

    fn serialize_struct_variant(
        self,
        _: Name,
        _: u32,
        variant: Name,
        length: usize,
    ) -> Result<StructEncoder<'a>, Error> {
        self.serialize_map(Some(1))?.serialize_str(variant)?;
        self.serialize_struct(variant, length)
    }
}

fn require_length(length: Option<usize>) -> Result<usize, Error> {
    length.ok_or_else(|| Error::custom("list or map length must be known"))
}

macro_rules! elements {
    ($($compound:ident: $($method:ident)*;)*) => {
        $(impl ser::$compound for &mut Encoder {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Written {
                value.serialize(&mut **self)
            })*

            fn end(self) -> Written {
                Ok(())
            }
        })*
    };
}

elements! {
    SerializeSeq: serialize_element;
    SerializeTuple: serialize_element;
    SerializeTupleStruct: serialize_field;
    SerializeTupleVariant: serialize_field;
    SerializeMap: serialize_key serialize_value;
}

/// Encodes the fields of a struct. The array header starts with length 0, and `finish` patches it.
pub(super) struct StructEncoder<'a> {
    encoder: &'a mut Encoder,
    header_at: usize,
    count: u32,
    trailing_nils: u32,
}

impl StructEncoder<'_> {
    fn finish(self) -> Written {
        let bytes = self.encoder.0.get_mut();
        bytes.truncate(bytes.len() - self.trailing_nils as usize);
        match self.count - self.trailing_nils {
            count @ ..16 => bytes[self.header_at] = Marker::FixArray(count as u8).to_u8(),
            count => {
                let mut header = Vec::new();
                rmp::encode::write_array_len(&mut header, count)?;
                bytes.splice(self.header_at..=self.header_at, header);
            }
        }
        Ok(())
    }
}

macro_rules! fields {
    ($($compound:ident)*) => {
        $(impl ser::$compound for StructEncoder<'_> {
            type Ok = ();
            type Error = Error;

            fn serialize_field<T: Serialize + ?Sized>(&mut self, _: Name, value: &T) -> Written {
                let from = self.encoder.0.get_ref().len();
                value.serialize(&mut *self.encoder)?;
                let is_nil = self.encoder.0.get_ref()[from..] == [Marker::Null.to_u8()];
                self.trailing_nils = if is_nil { self.trailing_nils + 1 } else { 0 };
                self.count += 1;
                Ok(())
            }

            /// A field that is skipped in JSON keeps its position in the array.
            fn skip_field(&mut self, name: Name) -> Written {
                self.serialize_field(name, &())
            }

            fn end(self) -> Written {
                self.finish()
            }
        })*
    };
}

fields! { SerializeStruct SerializeStructVariant }
