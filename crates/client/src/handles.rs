//! Handles for sets and maps, and for the fields of maps.

use std::collections::{BTreeMap, BTreeSet};

use quorate_crdt::json::Request;
use quorate_crdt::{FieldError, Kind as FieldKind, Operation, Value};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::bucket::Bucket;
use crate::counter::Counter;
use crate::crdt::CrdtUpdateRequest;
use crate::error::Error;
use crate::value_path::ValuePath;

impl Bucket {
    /// A handle for a key in a bucket of kind [`Counter`](crate::Kind::Counter).
    pub fn counter(&self, key: impl Into<String>) -> Counter {
        Counter(ValuePath::new(self, key))
    }

    /// A handle for a key in a bucket of kind [`Set`](crate::Kind::Set).
    pub fn set(&self, key: impl Into<String>) -> Set {
        Set(ValuePath::new(self, key))
    }

    /// A handle for a key in a bucket of kind [`Map`](crate::Kind::Map).
    pub fn map(&self, key: impl Into<String>) -> Map {
        Map(ValuePath::new(self, key))
    }
}

/// A set of strings. If several clients change it at the same time, all changes take effect.
#[derive(Clone, Debug)]
pub struct Set(ValuePath);

impl Set {
    /// Adds an element.
    pub fn add(&self, element: impl Into<String>) -> CrdtUpdateRequest {
        self.add_all([element])
    }

    /// Adds several elements in one change.
    pub fn add_all(
        &self,
        elements: impl IntoIterator<Item = impl Into<String>>,
    ) -> CrdtUpdateRequest {
        self.0.change(Operation::Change {
            add: elements.into_iter().map(Into::into).collect(),
            remove: Vec::new(),
        })
    }

    /// Removes an element. If another client adds it at the same time, it stays.
    pub fn remove(&self, element: impl Into<String>) -> CrdtUpdateRequest {
        self.remove_all([element])
    }

    /// Removes several elements in one change.
    pub fn remove_all(
        &self,
        elements: impl IntoIterator<Item = impl Into<String>>,
    ) -> CrdtUpdateRequest {
        self.0.change(Operation::Change {
            add: Vec::new(),
            remove: elements.into_iter().map(Into::into).collect(),
        })
    }

    /// The elements of the set. Dropping the future leaves nothing behind.
    ///
    /// # Errors
    ///
    /// The errors of any read. [`Error::Decode`] if the bucket has another kind.
    pub async fn get(&self) -> Result<BTreeSet<String>, Error> {
        match self.0.read().await? {
            Some(Value::Set(elements)) => Ok(elements),
            None => Ok(BTreeSet::new()),
            Some(other) => Err(self.0.not_a("set", &other)),
        }
    }

    /// Removes the elements that a read quorum sees.
    pub fn delete(&self) -> CrdtUpdateRequest {
        self.0.delete()
    }
}

/// A map. Its fields are counters, sets, maps, registers and flags, each with a handle of its own.
/// Two fields of the same name and different kinds are different fields.
///
/// ```no_run
/// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// use quorate_client::Kind;
///
/// let people = client.bucket("people").kind(Kind::Map).ensure().await?;
/// let ada = people.map("ada");
/// ada.register("name").set("Ada").await?;
/// ada.counter("visits").incr().await?;
/// ada.set("languages").add("en").await?;
/// ada.map("address").register("city").set("London").await?;
///
/// #[derive(serde::Deserialize)]
/// struct Person { name_register: String, visits_counter: i64 }
/// let person: Person = ada.get().await?;
/// # Ok(())
/// # }
/// ```
///
/// Each of these operations is a request. [`Map::update`] changes several fields in one request.
#[derive(Clone, Debug)]
pub struct Map(ValuePath);

impl Map {
    /// A field with a counter.
    pub fn counter(&self, field: impl Into<String>) -> Counter {
        Counter(self.0.field(field, FieldKind::Counter))
    }

    /// A field with a set.
    pub fn set(&self, field: impl Into<String>) -> Set {
        Set(self.0.field(field, FieldKind::Set))
    }

    /// A field with a map.
    pub fn map(&self, field: impl Into<String>) -> Map {
        Map(self.0.field(field, FieldKind::Map))
    }

    /// A field with a text.
    pub fn register(&self, field: impl Into<String>) -> Register {
        Register(self.0.field(field, FieldKind::Register))
    }

    /// A field that is set or not.
    pub fn flag(&self, field: impl Into<String>) -> Flag {
        Flag(self.0.field(field, FieldKind::Flag))
    }

    /// All fields, in one request, as a type of the program. For example, a `BTreeMap<String, i64>`
    /// can hold a map that has only counters.
    ///
    /// The type is read as JSON. The name of each member ends with the kind of its field, such as
    /// `visits_counter`. If the key is absent, the map has no members. [`Bucket::get_crdt`]
    /// returns the
    /// fields without conversion. Dropping the future leaves nothing behind.
    ///
    /// # Errors
    ///
    /// The errors of any read. [`Error::Decode`] if the bucket has another kind, or if the type
    /// cannot hold the fields.
    pub async fn get<T: DeserializeOwned>(&self) -> Result<T, Error> {
        let fields = match self.0.read().await? {
            Some(fields @ Value::Map(_)) => fields.to_json(),
            None => json!({}),
            Some(other) => return Err(self.0.not_a("map", &other)),
        };
        serde_json::from_value(fields).map_err(|error| self.0.unreadable(error.to_string()))
    }

    /// Changes several fields at once. `fields` has the change of each, as JSON:
    ///
    /// ```no_run
    /// # use serde_json::json;
    /// # async fn example(ada: quorate_client::Map) -> Result<(), quorate_client::Error> {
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
        self.changed(operation.map(|request| request.operation))
    }

    /// Removes a field by its full name, such as `visits_counter`.
    pub fn remove(&self, field: &str) -> CrdtUpdateRequest {
        self.changed(match field.parse() {
            Ok(field) => Ok(Operation::Update {
                update: BTreeMap::new(),
                remove: vec![field],
            }),
            Err(error) => Err(FieldError::to_string(&error)),
        })
    }

    /// Applies an operation, or refuses the request if it is invalid.
    fn changed(&self, operation: Result<Operation, String>) -> CrdtUpdateRequest {
        match operation {
            Ok(operation) => self.0.change(operation),
            Err(reason) => self.0.change(Operation::Delete).refuse(reason),
        }
    }

    /// Removes the fields that a read quorum sees, with what it sees in them.
    pub fn delete(&self) -> CrdtUpdateRequest {
        self.0.delete()
    }
}

/// A text in a map. If several clients set it at the same time, the last one wins.
#[derive(Clone, Debug)]
pub struct Register(ValuePath);

impl Register {
    /// Sets the text.
    pub fn set(&self, text: impl Into<String>) -> CrdtUpdateRequest {
        self.0.change(Operation::Assign(text.into()))
    }

    /// The text, if the map has this field. Dropping the future leaves nothing behind.
    ///
    /// # Errors
    ///
    /// The errors of any read. [`Error::Decode`] if the bucket has another kind.
    pub async fn get(&self) -> Result<Option<String>, Error> {
        Ok(match self.0.read().await? {
            Some(Value::Register(text)) => Some(text),
            _ => None,
        })
    }

    /// Removes the field.
    pub fn delete(&self) -> CrdtUpdateRequest {
        self.0.delete()
    }
}

/// A flag in a map. If one client sets it while another one clears it, it stays set.
#[derive(Clone, Debug)]
pub struct Flag(ValuePath);

impl Flag {
    /// Sets the flag, or clears it.
    pub fn set(&self, is_set: bool) -> CrdtUpdateRequest {
        self.0.change(Operation::Flag(is_set))
    }

    /// Whether the flag is set. Dropping the future leaves nothing behind.
    ///
    /// # Errors
    ///
    /// The errors of any read. [`Error::Decode`] if the bucket has another kind.
    pub async fn get(&self) -> Result<bool, Error> {
        Ok(matches!(self.0.read().await?, Some(Value::Flag)))
    }

    /// Removes the field. This is the same as clearing the flag.
    pub fn delete(&self) -> CrdtUpdateRequest {
        self.0.delete()
    }
}
