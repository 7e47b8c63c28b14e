//! A JSON value without `null` or duplicate members, which borrows its strings from the document.

use std::borrow::Cow;
use std::collections::btree_map::{BTreeMap, Entry};
use std::fmt;

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{self, Deserializer, IntoDeserializer, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, forward_to_deserialize_any};
use serde_json::Value as Json;

use super::params::truncate_for_error;

/// The members of an object, by name.
pub(crate) type Members<'a> = BTreeMap<Cow<'a, str>, StrictJson<'a>>;

/// A parsed value. A reference to it is a [`Deserializer`], whose errors are those of [`Json`].
pub(crate) enum StrictJson<'a> {
    /// A boolean or a number.
    Scalar(Json),
    /// A string, which is copied only if it contains escape sequences.
    Text(Cow<'a, str>),
    Array(Vec<StrictJson<'a>>),
    Object(Members<'a>),
}

impl From<StrictJson<'_>> for Json {
    fn from(value: StrictJson<'_>) -> Json {
        match value {
            StrictJson::Scalar(scalar) => scalar,
            StrictJson::Text(text) => text.into(),
            StrictJson::Array(items) => items.into_iter().collect(),
            StrictJson::Object(members) => members.into_iter().collect(),
        }
    }
}

impl<'de> Deserialize<'de> for StrictJson<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(StrictVisitor)
    }
}

/// The name of a member. A bare `Cow` would never borrow.
#[derive(Deserialize)]
#[serde(transparent)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

struct StrictVisitor;

macro_rules! scalars {
    ($($visit:ident: $type:ty),*) => {$(
        fn $visit<E: de::Error>(self, value: $type) -> Result<Self::Value, E> {
            Ok(StrictJson::Scalar(value.into()))
        }
    )*};
}

impl<'de> Visitor<'de> for StrictVisitor {
    type Value = StrictJson<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    scalars!(visit_bool: bool, visit_i64: i64, visit_u64: u64, visit_f64: f64);

    fn visit_borrowed_str<E: de::Error>(self, text: &'de str) -> Result<Self::Value, E> {
        Ok(StrictJson::Text(Cow::Borrowed(text)))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Self::Value, E> {
        Ok(StrictJson::Text(Cow::Owned(text.to_owned())))
    }

    fn visit_unit<E: de::Error>(self) -> Result<Self::Value, E> {
        Err(E::custom(
            "null is not allowed; set a value or omit the field",
        ))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Self::Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = seq.next_element()? {
            items.push(item);
        }
        Ok(StrictJson::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut members = Members::new();
        while let Some(Name(name)) = map.next_key()? {
            match members.entry(name) {
                Entry::Vacant(entry) => entry.insert(map.next_value()?),
                Entry::Occupied(entry) => {
                    let name = truncate_for_error(entry.key());
                    let message = format!("field '{name}' specified more than once");
                    return Err(de::Error::custom(message));
                }
            };
        }
        Ok(StrictJson::Object(members))
    }
}

/// Returns a deserializer for the members of an object.
pub(crate) fn members_deserializer<'de>(
    members: &'de Members<'de>,
) -> impl Deserializer<'de, Error = serde_json::Error> {
    MapDeserializer::new(members.iter().map(|(name, value)| (&**name, value)))
}

impl<'de> Deserializer<'de> for &'de StrictJson<'de> {
    type Error = serde_json::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        match self {
            StrictJson::Scalar(scalar) => scalar.deserialize_any(visitor),
            StrictJson::Text(text) => visitor.visit_borrowed_str(text),
            StrictJson::Array(items) => SeqDeserializer::new(items.iter()).deserialize_any(visitor),
            StrictJson::Object(members) => members_deserializer(members).deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        visitor.visit_some(self)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        visitor.visit_unit()
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit
        unit_struct newtype_struct seq tuple tuple_struct map struct enum identifier
    }
}

impl<'de> IntoDeserializer<'de, serde_json::Error> for &'de StrictJson<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(PartialEq, Debug, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Fields {
        key: String,
        ttl: Option<Json>,
        meta: Option<BTreeMap<String, String>>,
        list: Option<Vec<bool>>,
    }

    #[test]
    fn values_and_errors_equal_those_of_serde_json() {
        for text in [
            r#"{"key": "a\n", "ttl": [1, -2, 0.5], "meta": {"\u0062": "c"}, "list": [true]}"#,
            r#"{}"#,
            r#"{"key": 1.0}"#,
            r#"{"key": ["a"]}"#,
            r#"{"key": {}}"#,
            r#"{"other": 1, "key": false}"#,
            r#"{"key": "a", "other": 1}"#,
            r#"{"key": "a", "meta": "b"}"#,
            r#"{"key": "a", "meta": []}"#,
            r#"{"key": "a", "meta": {"b": 5}}"#,
            r#"{"key": "a", "list": {}}"#,
            r#"{"key": "a", "list": [true, -1]}"#,
        ] {
            let json: Json = serde_json::from_str(text).unwrap();
            let strict: StrictJson<'_> = serde_json::from_str(text).unwrap();
            let expected = serde_path_to_error::deserialize::<_, Fields>(&json);
            let actual = serde_path_to_error::deserialize::<_, Fields>(&strict);
            assert_eq!(
                actual.map_err(|error| error.to_string()),
                expected.map_err(|error| error.to_string())
            );
            assert_eq!(Json::from(strict), json);
        }
    }
}
