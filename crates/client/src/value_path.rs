//! The path to a CRDT: a key, and the fields of the maps around it. All handles read and change
//! their value through it.

use std::collections::BTreeMap;

use quorate_crdt::{Field, Kind as FieldKind, Operation, Value};
use quorate_protocol::BucketKind;

use crate::bucket::Bucket;
use crate::crdt::CrdtUpdateRequest;
use crate::entry::{CrdtValue, decode_error};
use crate::error::Error;
use crate::reads::{ExpectedKind, GetRequest, convert};

type Decoder<T> = fn(Option<Value>) -> Result<T, String>;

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

    /// Reads the value at this path. `kind` is the bucket kind if the path has no fields.
    pub(crate) fn get<T: 'static>(&self, kind: BucketKind, decode: Decoder<T>) -> GetRequest<T> {
        let kind = if self.path.is_empty() {
            kind
        } else {
            BucketKind::Map
        };
        let mut builder = self.bucket.read(&self.key, ExpectedKind::Crdt(kind));
        if let Err(reason) = self.fields() {
            builder.invalidate(reason);
        }
        let path = self.clone();
        GetRequest::new(builder, move |entry| path.decode(convert(entry)?, decode))
    }

    /// Extracts and decodes the value at this path from the value of the whole key.
    pub(crate) fn decode<T>(
        &self,
        root: Option<CrdtValue>,
        decode: Decoder<T>,
    ) -> Result<T, Error> {
        let value = self.select(root.map(|root| root.value));
        value
            .and_then(decode)
            .map_err(|why| decode_error(&self.key, why))
    }

    fn select(&self, mut value: Option<Value>) -> Result<Option<Value>, String> {
        for field in self.fields()? {
            value = match value {
                Some(Value::Map(mut fields)) => fields.remove(&field),
                Some(other) => return Err(type_mismatch("map", &other)),
                None => None,
            };
        }
        Ok(value)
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
            Err(reason) => self.bucket.change(&self.key, &operation).invalid(reason),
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

pub(crate) fn type_mismatch(expected: &str, found: &Value) -> String {
    format!("expected {expected}, found {}", found.kind_name())
}
