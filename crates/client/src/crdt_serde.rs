//! Deserializes CRDTs into application types.
//!
//! A stored map field has a type suffix (`name_register`). Plain JSON deserialization would skip it
//! as unknown and leave `name: Option<String>` as `None`, so struct fields also match by bare name.

use std::collections::{BTreeMap, btree_map};
use std::marker::PhantomData;

use quorate_crdt::{Field, Value};
use serde::de::{DeserializeOwned, DeserializeSeed, Error as _, MapAccess, Visitor};
use serde::{Deserializer, forward_to_deserialize_any};
use serde_json::{Error, Result, Value as Json};

pub(crate) fn from_crdt<T: DeserializeOwned>(value: &Value) -> Result<T> {
    deserialize(PhantomData, value)
}

fn deserialize<'de, S: DeserializeSeed<'de>>(seed: S, value: &Value) -> Result<S::Value> {
    match value {
        Value::Map(fields) => seed.deserialize(MapDeserializer(fields)),
        other => seed.deserialize(other.to_json()),
    }
}

struct MapDeserializer<'a>(&'a BTreeMap<Field, Value>);

impl<'a> MapDeserializer<'a> {
    fn into_field_access(self, struct_fields: Option<&'static [&'static str]>) -> FieldAccess<'a> {
        FieldAccess {
            stored: self.0.iter(),
            struct_fields,
            value: None,
        }
    }
}

impl<'de> Deserializer<'de> for MapDeserializer<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_map(self.into_field_access(None))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_map(self.into_field_access(Some(fields)))
    }

    /// An empty map deserializes as `None`, because a map exists only while it has a field.
    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.0.is_empty() {
            visitor.visit_none()
        } else {
            visitor.visit_some(self)
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct
        seq tuple tuple_struct map enum identifier ignored_any
    }
}

struct FieldAccess<'a> {
    stored: btree_map::Iter<'a, Field, Value>,
    /// The field names of the target, if it is a struct.
    struct_fields: Option<&'static [&'static str]>,
    /// The value for the key that `next_key_seed` returned last.
    value: Option<&'a Value>,
}

impl<'de> MapAccess<'de> for FieldAccess<'_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>> {
        let Some((field, value)) = self.stored.next() else {
            return Ok(None);
        };
        self.value = Some(value);
        let stored_name = field.to_string();
        let key = match self.struct_fields {
            Some(names) if !names.contains(&&*stored_name) && names.contains(&field.name()) => {
                seed.deserialize(Json::from(field.name()))
            }
            Some(_) => seed.deserialize(Json::from(stored_name)),
            None => seed.deserialize(MapKeyDeserializer(stored_name)),
        };
        key.map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value> {
        deserialize(seed, self.value.take().expect("serde reads the key first"))
    }
}

/// Deserializes a map key when the target type declares no field names.
struct MapKeyDeserializer(String);

impl<'de> Deserializer<'de> for MapKeyDeserializer {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_string(self.0)
    }

    /// Always fails. A struct with `#[serde(flatten)]` hides its field names, so a field could be
    /// skipped silently whether or not its key had the type suffix.
    fn deserialize_identifier<V: Visitor<'de>>(self, _visitor: V) -> Result<V::Value> {
        Err(Error::custom(
            "#[serde(flatten)] is not supported for maps; declare the fields in one struct",
        ))
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        Json::from(self.0).deserialize_enum(name, variants, visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct seq tuple tuple_struct map struct ignored_any
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Deserialize)]
    struct Person {
        name: Option<String>,
        visits_counter: Option<i64>,
        parent: Option<Box<Person>>,
    }

    fn map<const N: usize>(fields: [(&str, Value); N]) -> Value {
        Value::Map(
            fields
                .map(|(name, value)| (name.parse().unwrap(), value))
                .into(),
        )
    }

    fn name_register(name: &str) -> (&'static str, Value) {
        ("name_register", Value::Register(name.to_owned()))
    }

    #[test]
    fn struct_fields_match_with_or_without_the_suffix() {
        let stored = map([
            name_register("Ada"),
            ("visits_counter", Value::Counter(2)),
            ("parent_map", map([name_register("Anne")])),
            ("unknown_map", map([name_register("skipped")])),
        ]);
        let ada: Person = from_crdt(&stored).unwrap();
        assert_eq!(ada.name.unwrap(), "Ada");
        assert_eq!(ada.visits_counter, Some(2));
        assert_eq!(ada.parent.unwrap().name.unwrap(), "Anne");
        assert_eq!(from_crdt::<Json>(&stored).unwrap(), stored.to_json());
        assert!(from_crdt::<Option<Person>>(&map([])).unwrap().is_none());
    }

    #[test]
    fn ambiguous_and_flattened_fields_are_errors() {
        #[derive(Debug, Deserialize)]
        struct FlattenedRecord {
            #[serde(flatten)]
            _person: Person,
        }

        assert!(
            from_crdt::<Person>(&map([name_register("Ada"), ("name_flag", Value::Flag)])).is_err()
        );
        let error = from_crdt::<FlattenedRecord>(&map([name_register("Ada")])).unwrap_err();
        assert!(error.to_string().contains("flatten"), "{error}");
    }
}
