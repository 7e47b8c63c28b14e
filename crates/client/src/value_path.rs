//! The path to a CRDT: a key and the enclosing map fields. All CRDT handles read and update their
//! value through it.

use std::collections::BTreeMap;

use quorate_crdt::{Field, Kind as FieldKind, Operation, Value};
use quorate_protocol::BucketKind;

use crate::bucket::Bucket;
use crate::crdt::CrdtUpdateRequest;
use crate::entry::{CrdtValue, decode_error};
use crate::error::Error;
use crate::reads::{ExpectedKind, GetRequest, convert_entry};

type Decoder<T> = fn(Option<Value>) -> Result<T, String>;

/// The location of a CRDT: a whole key, or a field of a possibly nested map.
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
        let mut child = self.clone();
        child.path.push((name.into(), kind));
        child
    }

    pub(crate) fn fields(&self) -> Result<Vec<Field>, String> {
        self.path
            .iter()
            .map(|(name, kind)| Field::new(name, *kind))
            .collect::<Result<_, _>>()
            .map_err(|error| error.to_string())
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
        GetRequest::new(builder, move |entry| {
            path.decode(convert_entry(entry)?, decode)
        })
    }

    /// Extracts and decodes the value at this path from the value of the whole key.
    pub(crate) fn decode<T>(
        &self,
        root: Option<CrdtValue>,
        decode: Decoder<T>,
    ) -> Result<T, Error> {
        self.select_nested_value(root.map(|root| root.value))
            .and_then(decode)
            .map_err(|reason| decode_error(&self.key, reason))
    }

    fn select_nested_value(&self, mut value: Option<Value>) -> Result<Option<Value>, String> {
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
        self.build_nested_update(self.fields(), operation)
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
        self.build_nested_update(fields, operation)
    }

    /// Builds a request that applies `operation` to the value nested under `fields`.
    fn build_nested_update(
        &self,
        fields: Result<Vec<Field>, String>,
        operation: Operation,
    ) -> CrdtUpdateRequest {
        match fields {
            Ok(fields) => self
                .bucket
                .change(&self.key, &wrap_in_fields(fields, operation)),
            Err(reason) => self.bucket.change(&self.key, &operation).with_error(reason),
        }
    }
}

/// Wraps `operation` in map updates, so that it applies to the value nested under `fields`.
pub(crate) fn wrap_in_fields(fields: Vec<Field>, mut operation: Operation) -> Operation {
    for field in fields.into_iter().rev() {
        operation = Operation::Update {
            update: [(field, operation)].into(),
            remove: Vec::new(),
        };
    }
    operation
}

pub(crate) fn type_mismatch(expected: &str, found: &Value) -> String {
    format!("expected {expected}, found {}", found.kind_name())
}
