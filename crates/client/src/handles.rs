//! Handles for sets and maps, and for the fields of maps.

use std::collections::{BTreeMap, BTreeSet};

use quorate_crdt::json::Request;
use quorate_crdt::{FieldError, Kind as FieldKind, Operation, Value};
use quorate_protocol::BucketKind;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::bucket::Bucket;
use crate::counter::Counter;
use crate::crdt::CrdtUpdateRequest;
use crate::crdt_serde::from_crdt;
use crate::reads::GetRequest;
use crate::value_path::{ValuePath, type_mismatch};

impl Bucket {
    /// Returns a handle to the counter at `key`. The bucket must have been
    /// [created](crate::Client::ensure_bucket) with [`Kind::Counter`](crate::Kind::Counter).
    pub fn counter(&self, key: impl Into<String>) -> Counter {
        Counter(ValuePath::new(self, key))
    }

    /// Returns a handle to the set at `key`. The bucket must have been
    /// [created](crate::Client::ensure_bucket) with [`Kind::Set`](crate::Kind::Set).
    pub fn set(&self, key: impl Into<String>) -> Set {
        Set(ValuePath::new(self, key))
    }

    /// Returns a handle to the map at `key`. The bucket must have been
    /// [created](crate::Client::ensure_bucket) with [`Kind::Map`](crate::Kind::Map).
    pub fn map(&self, key: impl Into<String>) -> Map {
        Map(ValuePath::new(self, key))
    }
}

/// A handle to an add-wins set of strings (observed-remove set).
///
/// Created by [`Bucket::set`] or [`Map::set`]. See the [example](crate#a-shopping-cart).
#[must_use = "handles do nothing unless used"]
#[derive(Clone, Debug)]
pub struct Set(ValuePath);

impl Set {
    /// Adds an element.
    pub fn add(&self, element: impl Into<String>) -> CrdtUpdateRequest {
        self.add_all([element])
    }

    /// Adds several elements atomically.
    pub fn add_all(
        &self,
        elements: impl IntoIterator<Item = impl Into<String>>,
    ) -> CrdtUpdateRequest {
        self.0.change(Operation::Change {
            add: elements.into_iter().map(Into::into).collect(),
            remove: Vec::new(),
        })
    }

    /// Removes an element. A concurrent add of the same element wins.
    pub fn remove(&self, element: impl Into<String>) -> CrdtUpdateRequest {
        self.remove_all([element])
    }

    /// Removes several elements atomically.
    pub fn remove_all(
        &self,
        elements: impl IntoIterator<Item = impl Into<String>>,
    ) -> CrdtUpdateRequest {
        self.0.change(Operation::Change {
            add: Vec::new(),
            remove: elements.into_iter().map(Into::into).collect(),
        })
    }

    /// Reads the elements. A set that does not exist is empty.
    pub fn get(&self) -> GetRequest<BTreeSet<String>> {
        self.0.get(BucketKind::Set, |value| match value {
            Some(Value::Set(elements)) => Ok(elements),
            Some(other) => Err(type_mismatch("set", &other)),
            None => Ok(BTreeSet::new()),
        })
    }

    /// Clears the set by removing the elements that a read quorum returns. Concurrent adds survive.
    pub fn delete(&self) -> CrdtUpdateRequest {
        self.0.delete()
    }
}

/// A handle to a map CRDT, whose fields are counters, sets, maps, registers and flags.
///
/// A field is identified by its name and type, and is stored with a type suffix: `register("name")`
/// is `name_register`.
///
/// ```no_run
/// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
/// use quorate_client::Kind;
///
/// let people = client.ensure_bucket("people").kind(Kind::Map).await?;
/// let ada = people.map("ada");
/// ada.register("name").set("Ada").await?;
/// ada.counter("visits").incr().await?;
/// ada.set("languages").add("en").await?;
/// ada.map("address").register("city").set("London").await?;
///
/// #[derive(serde::Deserialize)]
/// struct Person { name: Option<String>, visits: i64 }
/// let person: Person = ada.get().await?;
/// # Ok(())
/// # }
/// ```
///
/// Each of these operations is one request. [`Map::update`] changes several fields atomically.
#[must_use = "handles do nothing unless used"]
#[derive(Clone, Debug)]
pub struct Map(ValuePath);

impl Map {
    /// Returns a handle to a counter field. Pass the name without its type suffix.
    pub fn counter(&self, field: impl Into<String>) -> Counter {
        Counter(self.0.field(field, FieldKind::Counter))
    }

    /// Returns a handle to a set field. Pass the name without its type suffix.
    pub fn set(&self, field: impl Into<String>) -> Set {
        Set(self.0.field(field, FieldKind::Set))
    }

    /// Returns a handle to a map field. Pass the name without its type suffix.
    pub fn map(&self, field: impl Into<String>) -> Map {
        Map(self.0.field(field, FieldKind::Map))
    }

    /// Returns a handle to a register field. Pass the name without its type suffix.
    pub fn register(&self, field: impl Into<String>) -> Register {
        Register(self.0.field(field, FieldKind::Register))
    }

    /// Returns a handle to a flag field. Pass the name without its type suffix.
    pub fn flag(&self, field: impl Into<String>) -> Flag {
        Flag(self.0.field(field, FieldKind::Flag))
    }

    /// Reads the whole map and deserializes it.
    ///
    /// - A struct field matches with or without the type suffix: `visits` or `visits_counter`. Use
    ///   the suffix if two stored fields share a name. `#[serde(flatten)]` is an error.
    /// - Types without declared fields see the stored names, so the keys of a `BTreeMap<String,
    ///   i64>` end in `_counter`. This includes `serde_json::Value`, and untagged or internally
    ///   tagged enums.
    /// - Cleared flags, empty sets and unused counters are not stored. Use `Option` or
    ///   `#[serde(default)]` for them.
    /// - A map that does not exist is empty, or `None` if `T` is an `Option`.
    ///
    /// # Errors
    ///
    /// [`Error::Decode`](crate::Error::Decode) if the map is not a `T`.
    pub fn get<T: DeserializeOwned + 'static>(&self) -> GetRequest<T> {
        self.0.get(BucketKind::Map, |value| {
            match value.unwrap_or(Value::Map(BTreeMap::new())) {
                map @ Value::Map(_) => from_crdt(&map).map_err(|error| error.to_string()),
                other => Err(type_mismatch("map", &other)),
            }
        })
    }

    /// Updates several fields atomically. `fields` maps each name, with its type suffix, to an
    /// operation in the JSON format of the HTTP API.
    ///
    /// ```no_run
    /// # use serde_json::json;
    /// # async fn example(ada: quorate_client::Map) -> quorate_client::Result<()> {
    /// ada.update(&json!({"name_register": "Ada", "visits_counter": {"increment": 1}})).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn update(&self, fields: &(impl Serialize + ?Sized)) -> CrdtUpdateRequest {
        let operation = serde_json::to_value(fields)
            .map_err(|error| error.to_string())
            .and_then(|fields| {
                let request = Request::from_json(&json!({ "update": fields }));
                request.map_err(|error| error.to_string())
            });
        self.try_change(operation.map(|request| request.operation))
    }

    /// Removes a field by its stored name, such as `visits_counter`. This is equivalent to
    /// `counter("visits").delete()`. A name without a type suffix fails with
    /// [`Error::InvalidRequest`](crate::Error::InvalidRequest).
    pub fn remove(&self, field: &str) -> CrdtUpdateRequest {
        self.try_change(match field.parse() {
            Ok(field) => Ok(Operation::Update {
                update: BTreeMap::new(),
                remove: vec![field],
            }),
            Err(error) => Err(FieldError::to_string(&error)),
        })
    }

    /// Builds an update, which is invalid if `operation` is an error.
    fn try_change(&self, operation: Result<Operation, String>) -> CrdtUpdateRequest {
        match operation {
            Ok(operation) => self.0.change(operation),
            Err(reason) => self.0.change(Operation::Delete).with_error(reason),
        }
    }

    /// Clears the map by removing everything that a read quorum returns. Concurrent updates
    /// survive.
    pub fn delete(&self) -> CrdtUpdateRequest {
        self.0.delete()
    }
}

/// A handle to a last-writer-wins string in a map, created by [`Map::register`].
#[must_use = "handles do nothing unless used"]
#[derive(Clone, Debug)]
pub struct Register(ValuePath);

impl Register {
    /// Sets the value.
    pub fn set(&self, text: impl Into<String>) -> CrdtUpdateRequest {
        self.0.change(Operation::Assign(text.into()))
    }

    /// Reads the value. Resolves to `None` if the field does not exist.
    pub fn get(&self) -> GetRequest<Option<String>> {
        self.0.get(BucketKind::Map, |value| match value {
            Some(Value::Register(text)) => Ok(Some(text)),
            _ => Ok(None),
        })
    }

    /// Removes the field.
    pub fn delete(&self) -> CrdtUpdateRequest {
        self.0.delete()
    }
}

/// A handle to a boolean in a map, created by [`Map::flag`]. Setting it wins over a concurrent
/// clear.
#[must_use = "handles do nothing unless used"]
#[derive(Clone, Debug)]
pub struct Flag(ValuePath);

impl Flag {
    /// Sets or clears the flag.
    pub fn set(&self, is_set: bool) -> CrdtUpdateRequest {
        self.0.change(Operation::Flag(is_set))
    }

    /// Reads the flag, which is `false` if the field does not exist.
    pub fn get(&self) -> GetRequest<bool> {
        self.0
            .get(BucketKind::Map, |value| Ok(value == Some(Value::Flag)))
    }

    /// Removes the field. This is the same as clearing the flag.
    pub fn delete(&self) -> CrdtUpdateRequest {
        self.0.delete()
    }
}
