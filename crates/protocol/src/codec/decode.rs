//! Wraps the `rmp-serde` deserializer to accept extra or missing trailing struct fields.

use std::fmt;

use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, IntoDeserializer, Visitor};

/// Caps the preallocated capacity of a list, because its encoded length is untrusted.
const RESERVED_ELEMENTS_MAX: usize = 1024;

/// A placeholder for an unexpected string in error messages. Quoting the string itself could take
/// six times its size.
const A_TEXT: de::Unexpected<'_> = de::Unexpected::Other("a string");

type Name = &'static str;
type Names = &'static [Name];

/// Wraps a serde deserializer, and each visitor, accessor or `DeserializeSeed` that leads to a
/// nested value.
pub(super) struct Adapter<T>(pub(super) T);

/// Wraps the visitor of a struct, and the accessor of its fields.
struct StructVisitor<T>(T);

/// Defines methods that pass their visitor to the wrapped value. `a(x: T) => b(x), W` defines
/// `a(x, visitor)` as `b(x, W(visitor))`. A name alone passes the visitor on as it is.
macro_rules! forward {
    ($($method:ident)*) => {
        $(forward! { $method() => $method(), std::convert::identity; })*
    };
    ($($method:ident($($name:tt: $type:ty),*) => $to:ident($($with:expr),*), $wrap:path;)*) => {
        $(fn $method<V>(self, $($name: $type,)* visitor: V) -> Result<V::Value, Self::Error>
        where
            V: Visitor<'de>,
        {
            self.0.$to($($with,)* $wrap(visitor))
        })*
    };
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Adapter<D> {
    type Error = D::Error;

    fn is_human_readable(&self) -> bool {
        false
    }

    forward! {
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64
        deserialize_f32 deserialize_f64 deserialize_bool deserialize_char
        deserialize_str deserialize_string deserialize_bytes deserialize_byte_buf
        deserialize_identifier deserialize_any deserialize_ignored_any
    }

    // Decode lists with `deserialize_any`. `deserialize_seq` would also accept a byte string as a
    // list of numbers, which would bypass the limit on values per request.
    forward! {
        deserialize_seq() => deserialize_any(), Adapter;
        deserialize_tuple(_: usize) => deserialize_any(), Adapter;
        deserialize_tuple_struct(_: Name, _: usize) => deserialize_any(), Adapter;
        deserialize_struct(_: Name, _: Names) => deserialize_any(), StructVisitor;
        deserialize_map() => deserialize_map(), Adapter;
        // Decode unit with `deserialize_bool`, which accepts nil and does not quote an unexpected
        // string in its error.
        deserialize_unit() => deserialize_bool(), std::convert::identity;
        deserialize_option() => deserialize_option(), Adapter;
        deserialize_newtype_struct(name: Name) => deserialize_newtype_struct(name), Adapter;
        deserialize_enum(name: Name, all: Names) => deserialize_enum(name, all), Adapter;
    }

    serde::forward_to_deserialize_any! { unit_struct }
}

/// Defines methods that wrap their argument. `a([&mut] Bound)` defines `a(&mut self, inner: impl
/// Bound)` as `a(Adapter(inner))` of the wrapped value.
macro_rules! wrap {
    ($($method:ident([$($this:tt)*] $bound:ident) -> $result:ty;)*) => {
        $(fn $method<T: de::$bound<'de>>($($this)* self, inner: T) -> $result {
            self.0.$method(Adapter(inner))
        })*
    };
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Adapter<S> {
    type Value = S::Value;

    wrap! { deserialize([] Deserializer) -> Result<S::Value, T::Error>; }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Adapter<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_str<E: de::Error>(self, _: &str) -> Result<V::Value, E> {
        Err(E::invalid_type(A_TEXT, &self))
    }

    fn visit_none<E: de::Error>(self) -> Result<V::Value, E> {
        self.0.visit_none()
    }

    wrap! {
        visit_some([] Deserializer) -> Result<V::Value, T::Error>;
        visit_newtype_struct([] Deserializer) -> Result<V::Value, T::Error>;
        visit_seq([] SeqAccess) -> Result<V::Value, T::Error>;
        visit_map([] MapAccess) -> Result<V::Value, T::Error>;
        visit_enum([] EnumAccess) -> Result<V::Value, T::Error>;
    }
}

impl<'de, A: de::SeqAccess<'de>> de::SeqAccess<'de> for Adapter<A> {
    type Error = A::Error;

    wrap! { next_element_seed([&mut] DeserializeSeed) -> Result<Option<T::Value>, A::Error>; }

    fn size_hint(&self) -> Option<usize> {
        Some(self.0.size_hint()?.min(RESERVED_ELEMENTS_MAX))
    }
}

impl<'de, A: de::MapAccess<'de>> de::MapAccess<'de> for Adapter<A> {
    type Error = A::Error;

    wrap! {
        next_key_seed([&mut] DeserializeSeed) -> Result<Option<T::Value>, A::Error>;
        next_value_seed([&mut] DeserializeSeed) -> Result<T::Value, A::Error>;
    }
}

impl<'de, A: de::EnumAccess<'de>> de::EnumAccess<'de> for Adapter<A> {
    type Error = A::Error;
    type Variant = Adapter<A::Variant>;

    fn variant_seed<S>(self, seed: S) -> Result<(S::Value, Self::Variant), A::Error>
    where
        S: DeserializeSeed<'de>,
    {
        let (name, variant) = self.0.variant_seed(seed)?;
        Ok((name, Adapter(variant)))
    }
}

impl<'de, A: de::VariantAccess<'de>> de::VariantAccess<'de> for Adapter<A> {
    type Error = A::Error;

    fn unit_variant(self) -> Result<(), A::Error> {
        self.0.unit_variant()
    }

    wrap! { newtype_variant_seed([] DeserializeSeed) -> Result<T::Value, A::Error>; }

    forward! {
        tuple_variant(length: usize) => tuple_variant(length), Adapter;
        struct_variant(_: Names) => newtype_variant_seed(), StructVisitor;
    }
}

impl<'de, V: Visitor<'de>> DeserializeSeed<'de> for StructVisitor<V> {
    type Value = V::Value;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<V::Value, D::Error> {
        from.deserialize_any(self)
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for StructVisitor<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_str<E: de::Error>(self, _: &str) -> Result<V::Value, E> {
        Err(E::invalid_type(A_TEXT, &self))
    }

    fn visit_seq<A: de::SeqAccess<'de>>(self, mut fields: A) -> Result<V::Value, A::Error> {
        let value = self.0.visit_seq(StructVisitor(&mut fields))?;
        // Skip fields that later versions added.
        while fields.next_element::<IgnoredAny>()?.is_some() {}
        Ok(value)
    }
}

impl<'de, A: de::SeqAccess<'de>> de::SeqAccess<'de> for StructVisitor<A> {
    type Error = A::Error;

    fn next_element_seed<S>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error>
    where
        S: DeserializeSeed<'de>,
    {
        if self.0.size_hint() != Some(0) {
            return self.0.next_element_seed(Adapter(seed));
        }
        // The sender omitted this field. Decode it as nil, or report it as missing if it is not
        // optional.
        let nil = IntoDeserializer::<A::Error>::into_deserializer(());
        Ok(seed.deserialize(nil).ok())
    }
}
