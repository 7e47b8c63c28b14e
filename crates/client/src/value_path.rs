//! The path to a CRDT: a key, and the fields of the maps around it. All handles read and change
//! their value through it.

use std::collections::BTreeMap;

use quorate_crdt::{Field, Kind as FieldKind, Operation, Value};

use crate::bucket::Bucket;
use crate::crdt::CrdtUpdateRequest;
use crate::error::Error;

/// Where a value is: in a key, or in a field of a map.
#[derive(Clone, Debug)]
pub(crate) struct ValuePath {
    bucket: Bucket,
    key: String,
    /// The names and kinds of the fields that lead to the value, from the outermost map.
    path: Vec<(String, FieldKind)>,
}

impl ValuePath {
    /// The path to the whole value of a key.
    pub(crate) fn new(bucket: &Bucket, key: impl Into<String>) -> ValuePath {
        ValuePath {
            bucket: bucket.clone(),
            key: key.into(),
            path: Vec::new(),
        }
    }

    pub(crate) fn field(&self, name: impl Into<String>, kind: FieldKind) -> ValuePath {
        let mut place = self.clone();
        place.path.push((name.into(), kind));
        place
    }

    pub(crate) fn fields(&self) -> Result<Vec<Field>, String> {
        let fields = self.path.iter().map(|(name, kind)| Field::new(name, *kind));
        fields.collect::<Result<_, _>>().map_err(|e| e.to_string())
    }

    pub(crate) fn valid_fields(&self) -> Result<Vec<Field>, Error> {
        let fields = self.fields();
        fields.map_err(|reason| Error::InvalidRequest { reason })
    }

    pub(crate) async fn read(&self) -> Result<Option<Value>, Error> {
        let fields = self.valid_fields()?;
        let value = self
            .bucket
            .get_crdt(&self.key)
            .await?
            .map(|shown| shown.value);
        self.select(fields, value)
    }

    /// The value of this place in the value of its key.
    pub(crate) fn select(
        &self,
        fields: Vec<Field>,
        mut value: Option<Value>,
    ) -> Result<Option<Value>, Error> {
        for field in fields {
            value = match value {
                Some(Value::Map(mut fields)) => fields.remove(&field),
                Some(other) => return Err(self.not_a("map", &other)),
                None => None,
            };
        }
        Ok(value)
    }

    pub(crate) fn unreadable(&self, reason: String) -> Error {
        let key = self.key.clone();
        Error::Decode { key, reason }
    }

    /// The error for a value in a bucket of another kind.
    pub(crate) fn not_a(&self, expected: &str, found: &Value) -> Error {
        let found = match found {
            Value::Counter(_) => "a counter",
            Value::Set(_) => "a set",
            Value::Map(_) => "a map",
            _ => "another value",
        };
        self.unreadable(format!("it is {found}, not a {expected}"))
    }

    pub(crate) fn change(&self, operation: Operation) -> CrdtUpdateRequest {
        self.change_in(self.fields(), operation)
    }

    pub(crate) fn delete(&self) -> CrdtUpdateRequest {
        let mut fields = self.fields();
        let operation = match fields.as_mut().map(Vec::pop) {
            Ok(Some(field)) => Operation::Update {
                update: BTreeMap::new(),
                remove: vec![field],
            },
            _ => Operation::Delete,
        };
        self.change_in(fields, operation)
    }

    /// Applies an operation to the value at the end of these fields.
    fn change_in(
        &self,
        fields: Result<Vec<Field>, String>,
        operation: Operation,
    ) -> CrdtUpdateRequest {
        match fields {
            Ok(fields) => self.bucket.change(&self.key, &within(fields, operation)),
            Err(reason) => self.bucket.change(&self.key, &operation).refuse(reason),
        }
    }
}

/// The operation on a map that applies this one to the value at the end of these fields.
pub(crate) fn within(fields: Vec<Field>, operation: Operation) -> Operation {
    let update = |operation, field| Operation::Update {
        update: [(field, operation)].into(),
        remove: Vec::new(),
    };
    fields.into_iter().rev().fold(operation, update)
}
