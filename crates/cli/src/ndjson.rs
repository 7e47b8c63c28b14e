//! The NDJSON format of exports. An import restores exactly what was exported.
//!
//! ```text
//! {"bucket":"b","key":"k","value":"text","content_type":"text/plain","meta":{"by":"me"}}
//! {"bucket":"b","key":"k","value_base64":"AP8="}
//! {"bucket":"b","key":"k","siblings":[{"value":"one"},{"value":"two"}]}
//! {"bucket":"b","key":"k","value":"text","expires":"2030-01-31T12:00:00.000Z"}
//! {"bucket":"b","key":"k","type":"counter","value":42}
//! {"bucket":"b","properties":{"kind":"counter","n":3,"r":"local_quorum"}}
//! ```
//!
//! Each key is one line, which includes all its siblings. A value is text if it is printable, and
//! base64 otherwise. Metadata is an object, or a list of pairs if a name occurs twice. Counters,
//! sets and maps have a type, a value in the format of `GET …/crdt/K`, and optionally `expires`. A
//! line with `properties` describes the bucket itself, and precedes the bucket's keys.
//!
//! All future versions can read this format. They may add fields and types, but write those only
//! for data that needs them. An import rejects unknown fields, because they may be typos.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_backup::{StoredCrdt, StoredValue};
use quorate_crdt::{Kind, Value as TypedValue};
use quorate_protocol::{
    BucketDescription, KEY_BYTES_MAX, PropertyChanges, SIBLINGS_BYTES_FACTOR, VALUE_BYTES_MAX,
    Value, format_timestamp,
};
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::ser::{SerializeMap, Serializer};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value as Json;

use crate::output::{escape, value_base64};
use crate::timestamp::parse_timestamp;

/// The maximum line length. It fits a key with maximum-size siblings, fully escaped or
/// base64-encoded, plus their metadata.
pub(crate) const LINE_BYTES_MAX: usize = 3 * SIBLINGS_BYTES_FACTOR * VALUE_BYTES_MAX;

/// A parsed line: a key with its whole content, or a bucket.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Entry {
    pub(crate) bucket: String,
    /// Empty if the line describes the bucket.
    pub(crate) key: String,
    pub(crate) content: RecordPayload,
}

/// The content of a key, or the properties of a bucket.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum RecordPayload {
    /// Plain values, at least one.
    Values(Vec<StoredValue>),
    /// A counter, set or map.
    Crdt(StoredCrdt),
    /// The properties of a bucket, by name.
    Properties(Properties),
}

impl From<quorate_backup::BackupPayload> for RecordPayload {
    fn from(content: quorate_backup::BackupPayload) -> Self {
        match content {
            quorate_backup::BackupPayload::Values(values) => RecordPayload::Values(values),
            quorate_backup::BackupPayload::Crdt(stored) => RecordPayload::Crdt(stored),
        }
    }
}

/// Bucket properties by name, in the text format accepted by `PropertyChanges::set`.
pub(crate) type Properties = BTreeMap<String, String>;

#[derive(Serialize)]
struct ExportRecord<'a> {
    bucket: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a String>,
    #[serde(flatten)]
    only: Option<ExportValue<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    siblings: Option<Vec<ExportValue<'a>>>,
    #[serde(flatten)]
    crdt: Option<ExportCrdt>,
    #[serde(skip_serializing_if = "Option::is_none")]
    properties: Option<BTreeMap<&'a str, Json>>,
}

#[derive(Serialize)]
struct ExportCrdt {
    r#type: &'static str,
    value: Json,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires: Option<String>,
}

#[derive(Serialize)]
struct ExportValue<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<&'a str>,
    #[serde(skip_serializing_if = "ExportMetadata::is_empty")]
    meta: ExportMetadata<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires: Option<String>,
}

struct ExportMetadata<'a>(&'a [(String, String)]);

impl ExportMetadata<'_> {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Serialize for ExportMetadata<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut names: Vec<&str> = self.0.iter().map(|(name, _)| name.as_str()).collect();
        names.sort_unstable();
        if names.windows(2).any(|pair| pair[0] == pair[1]) {
            return self.0.serialize(serializer);
        }
        let mut map = serializer.serialize_map(Some(self.0.len()))?;
        for (name, text) in self.0 {
            map.serialize_entry(name, text)?;
        }
        map.end()
    }
}

impl<'a> ExportValue<'a> {
    fn new(StoredValue { value, expires_ms }: &'a StoredValue) -> Self {
        ExportValue {
            value: value.text(),
            value_base64: value_base64(value),
            content_type: value.content_type.as_deref(),
            meta: ExportMetadata(&value.meta),
            expires: expires_ms.map(format_timestamp),
        }
    }
}

/// Returns a bucket's properties for export.
pub(crate) fn bucket_properties(bucket: &BucketDescription) -> Properties {
    bucket
        .properties()
        .into_iter()
        .map(|(name, text)| (name.to_owned(), text))
        .collect()
}

/// Converts properties to the changes that create a bucket with them.
///
/// # Errors
/// Returns a message if a property is unknown or has an invalid value.
pub(crate) fn changes(properties: &Properties) -> Result<PropertyChanges, String> {
    let mut changes = PropertyChanges::default();
    for (name, text) in properties {
        changes.set(name, text)?;
    }
    Ok(changes)
}

impl Entry {
    /// Serializes the entry as one line, including the trailing newline.
    pub(crate) fn to_line(&self) -> Vec<u8> {
        // Serialization cannot fail, because all map keys are strings.
        let line = serde_json::to_string(&self.to_export_record()).unwrap_or_default();
        format!("{}\n", escape(&line)).into_bytes()
    }

    fn to_export_record(&self) -> ExportRecord<'_> {
        let mut record = ExportRecord {
            bucket: &self.bucket,
            key: (!self.key.is_empty()).then_some(&self.key),
            only: None,
            siblings: None,
            crdt: None,
            properties: None,
        };
        match &self.content {
            RecordPayload::Crdt(StoredCrdt { value, expires_ms }) => {
                record.crdt = Some(ExportCrdt {
                    r#type: value.kind_name(),
                    value: value.to_json(),
                    expires: expires_ms.map(format_timestamp),
                });
            }
            RecordPayload::Values(values) => match &values[..] {
                [only] => record.only = Some(ExportValue::new(only)),
                several => record.siblings = Some(several.iter().map(ExportValue::new).collect()),
            },
            RecordPayload::Properties(properties) => {
                let properties = properties
                    .iter()
                    .map(|(name, text)| (name.as_str(), property_to_json(text)))
                    .collect();
                record.properties = Some(properties);
            }
        }
        record
    }

    /// Parses a line. If `bucket` is given, it overrides the bucket in the line.
    ///
    /// # Errors
    /// Returns a message describing why the line is invalid.
    pub(crate) fn parse(line: &[u8], bucket: Option<&str>) -> Result<Entry, String> {
        let record: ImportRecord =
            serde_json::from_slice(line).map_err(|error| describe_json_error(&error))?;
        let ImportRecord {
            bucket: named,
            key,
            r#type,
            value,
            value_base64,
            content_type,
            meta,
            expires,
            siblings,
            properties,
        } = record;
        let bucket = bucket
            .map(str::to_owned)
            .or(named)
            .ok_or("missing field \"bucket\"; add it to the line, or use --bucket")?;
        if let Some(properties) = properties {
            let texts = [&key, &r#type, &value_base64, &content_type, &expires];
            let has_content = value.is_some() || siblings.is_some() || !meta.0.is_empty();
            if has_content || texts.iter().any(|text| text.is_some()) {
                let message = "\"properties\" cannot be combined with fields other than \"bucket\"";
                return Err(message.to_owned());
            }
            let properties = properties
                .into_iter()
                .map(|(name, json)| (name, property_from_json(json)))
                .collect();
            changes(&properties).map_err(|message| with_version_hint(&message))?;
            return Ok(Entry {
                bucket,
                key: String::new(),
                content: RecordPayload::Properties(properties),
            });
        }
        let key = key.ok_or("missing field `key`")?;
        if bucket.is_empty() || key.is_empty() {
            return Err("bucket and key must not be empty".to_owned());
        }
        if key.len() > KEY_BYTES_MAX {
            return Err(format!(
                "key too long: {} bytes (limit {KEY_BYTES_MAX})",
                key.len()
            ));
        }
        let (value, crdt) = match (r#type, value) {
            (None, None) => (None, None),
            (None, Some(Json::String(text))) => (Some(text), None),
            (None, Some(_)) => {
                return Err(
                    "invalid \"value\": expected a string unless \"type\" is set".to_owned(),
                );
            }
            (Some(kind), value) => (None, Some(read_crdt(&kind, value.as_ref())?)),
        };
        let mut only = ImportValue {
            value,
            value_base64,
            content_type,
            meta,
            expires,
        };
        if let Some(value) = crdt {
            let expires_ms = read_expires(only.expires.take())?;
            if siblings.is_some() || !only.is_empty_value() {
                return Err(format!(
                    "unexpected field for a {}: only \"value\" and \"expires\" are allowed",
                    value.kind_name()
                ));
            }
            let content = RecordPayload::Crdt(StoredCrdt { value, expires_ms });
            return Ok(Entry {
                bucket,
                key,
                content,
            });
        }
        let values = match siblings {
            None => vec![only.into_stored_value()?],
            Some(_) if !only.is_empty_value() => {
                return Err("\"siblings\" and a top-level value are mutually exclusive".to_owned());
            }
            Some(siblings) if siblings.is_empty() => {
                return Err("\"siblings\" is empty: expected at least one value".to_owned());
            }
            Some(siblings) => {
                let values = siblings.into_iter().map(ImportValue::into_stored_value);
                values.collect::<Result<_, _>>()?
            }
        };
        Ok(Entry {
            bucket,
            key,
            content: RecordPayload::Values(values),
        })
    }
}

/// Exports numbers and booleans as such, and any other property value as a string.
fn property_to_json(text: &str) -> Json {
    match serde_json::from_str(text) {
        Ok(json @ (Json::Number(_) | Json::Bool(_))) => json,
        _ => text.into(),
    }
}

fn property_from_json(json: Json) -> String {
    match json {
        Json::String(text) => text,
        other => other.to_string(),
    }
}

pub(crate) fn describe_json_error(error: &serde_json::Error) -> String {
    // The input is always a single line, so only the column is useful.
    let position = format!(" at line {} column {}", error.line(), error.column());
    let text = error.to_string();
    let cause = text.strip_suffix(&position).unwrap_or(&text);
    let message = format!("{cause} (column {})", error.column());
    if message.starts_with("unknown field") {
        with_version_hint(&message)
    } else {
        message
    }
}

/// Appends a hint that the unrecognized input may come from a newer version.
fn with_version_hint(message: &str) -> String {
    let version = env!("CARGO_PKG_VERSION");
    format!("{message}; the export may require a version newer than {version}")
}

fn read_crdt(kind: &str, value: Option<&Json>) -> Result<TypedValue, String> {
    let value = || value.ok_or_else(|| format!("missing field \"value\" for type {kind}"));
    let read = match Kind::from_name(kind) {
        Some(kind @ (Kind::Counter | Kind::Set | Kind::Map)) => {
            TypedValue::from_json(kind, value()?)
        }
        None if kind == "redis" => TypedValue::redis_from_json(value()?),
        _ => {
            return Err(with_version_hint(&format!(
                "invalid \"type\" '{kind}': expected counter, set, map or redis"
            )));
        }
    };
    read.map_err(|error| error.to_string())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a JSON object")]
struct ImportRecord {
    bucket: Option<String>,
    key: Option<String>,
    r#type: Option<String>,
    value: Option<Json>,
    value_base64: Option<String>,
    content_type: Option<String>,
    #[serde(default)]
    meta: OrderedMetadata,
    expires: Option<String>,
    siblings: Option<Vec<ImportValue>>,
    /// Mutually exclusive with all other fields except `bucket`.
    properties: Option<BTreeMap<String, Json>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ImportValue {
    value: Option<String>,
    value_base64: Option<String>,
    content_type: Option<String>,
    #[serde(default)]
    meta: OrderedMetadata,
    expires: Option<String>,
}

impl ImportValue {
    fn is_empty_value(&self) -> bool {
        self.value.is_none()
            && self.value_base64.is_none()
            && self.content_type.is_none()
            && self.meta.0.is_empty()
            && self.expires.is_none()
    }

    fn into_stored_value(self) -> Result<StoredValue, String> {
        let data = match (self.value, self.value_base64) {
            (Some(text), None) => text.into_bytes(),
            (None, Some(base64)) => STANDARD.decode(base64).map_err(|error| {
                format!("invalid \"value_base64\": expected padded base64: {error}")
            })?,
            (None, None) => {
                return Err("missing field \"value\" or \"value_base64\"".to_owned());
            }
            (Some(_), Some(_)) => {
                return Err("\"value\" and \"value_base64\" are mutually exclusive".to_owned());
            }
        };
        Ok(StoredValue {
            value: Value {
                data: data.into(),
                content_type: self.content_type,
                meta: self.meta.0,
            },
            expires_ms: read_expires(self.expires)?,
        })
    }
}

/// Parses an expiry timestamp into milliseconds since the Unix epoch.
fn read_expires(text: Option<String>) -> Result<Option<u64>, String> {
    let expires = text.as_deref().map(parse_timestamp).transpose();
    expires.map_err(|error| format!("\"expires\": {error}"))
}

/// Metadata entries in their original order, which a map would not preserve.
#[derive(Default)]
struct OrderedMetadata(Vec<(String, String)>);

impl<'de> Deserialize<'de> for OrderedMetadata {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct MetadataVisitor;

        impl<'de> Visitor<'de> for MetadataVisitor {
            type Value = OrderedMetadata;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object with string values, or an array of string pairs")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<OrderedMetadata, A::Error> {
                let mut meta = Vec::new();
                while let Some(entry) = map.next_entry()? {
                    meta.push(entry);
                }
                Ok(OrderedMetadata(meta))
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<OrderedMetadata, A::Error> {
                let mut meta = Vec::new();
                while let Some(pair) = seq.next_element()? {
                    meta.push(pair);
                }
                Ok(OrderedMetadata(meta))
            }
        }

        deserializer.deserialize_any(MetadataVisitor)
    }
}

#[cfg(test)]
mod tests {
    use quorate_backup::has_same_values;

    use super::*;

    fn value(data: &[u8]) -> Value {
        Value::new(data.to_vec())
    }

    fn without_expiry(value: Value) -> StoredValue {
        StoredValue {
            value,
            expires_ms: None,
        }
    }

    fn entry(values: Vec<Value>) -> Entry {
        Entry {
            bucket: "b".to_owned(),
            key: "k/ü\n\"".to_owned(),
            content: RecordPayload::Values(values.into_iter().map(without_expiry).collect()),
        }
    }

    fn line(entry: &Entry) -> String {
        String::from_utf8(entry.to_line()).unwrap()
    }

    #[test]
    fn parsing_a_written_line_returns_the_same_entry() {
        let pairs = |pairs: &[(&str, &str)]| {
            let owned = pairs
                .iter()
                .map(|(n, t)| ((*n).to_owned(), (*t).to_owned()));
            owned.collect::<Vec<_>>()
        };
        let full = |data: &[u8], meta| Value {
            data: data.to_vec().into(),
            content_type: Some("text/plain".to_owned()),
            meta,
        };
        for values in [
            vec![value(b"text\twith\nlines and \xc3\xbc")],
            vec![value(b"")],
            vec![value(b"\xff\x00")],
            vec![value(b"esc \x1b[0m")],
            vec![full(b"1", pairs(&[("z", "1"), ("a", "2")]))],
            vec![full(b"1", pairs(&[("a", "1"), ("b", "x"), ("a", "2")]))],
            vec![value(b"1"), value(b"1"), full(b"\xfe", pairs(&[("a", "")]))],
            vec![Value {
                content_type: Some(String::new()),
                ..value(b"1")
            }],
        ] {
            let written = entry(values);
            let line = written.to_line();
            assert_eq!(line.iter().filter(|b| **b == b'\n').count(), 1);
            assert_eq!(Entry::parse(&line, None), Ok(written));
        }
        let mut values = vec![without_expiry(value(b"v")), without_expiry(value(b"w"))];
        values[1].expires_ms = Some(1_900_000_000_000);
        let expiring = Entry {
            content: RecordPayload::Values(values),
            ..entry(Vec::new())
        };
        let written = line(&expiring);
        assert!(written.contains("{\"value\":\"w\",\"expires\":\"2030-03-17T17:46:40.000Z\"}"));
        assert_eq!(Entry::parse(written.as_bytes(), None), Ok(expiring));
        assert_eq!(
            line(&entry(vec![value(b"v")])),
            "{\"bucket\":\"b\",\"key\":\"k/ü\\n\\\"\",\"value\":\"v\"}\n"
        );
    }

    #[test]
    fn invalid_lines_produce_descriptive_errors() {
        for (line, expected) in [
            ("", "EOF"),
            ("{", "EOF"),
            ("[]", "invalid length"),
            ("{\"key\":\"k\",\"value\":\"v\"}", "--bucket"),
            ("{\"bucket\":\"b\",\"value\":\"v\"}", "missing field `key`"),
            (
                "{\"bucket\":\"b\",\"key\":\"k\"}",
                "missing field \"value\"",
            ),
            ("{\"bucket\":\"b\",\"key\":\"\",\"value\":\"v\"}", "empty"),
            (
                "{\"bucket\":\"b\",\"key\":\"k\",\"valeu\":\"v\"}",
                "`valeu`",
            ),
            (
                "{\"bucket\":\"b\",\"key\":\"k\",\"value\":\"v\",\"tier\":1}",
                "may require a version newer",
            ),
            (
                "{\"bucket\":\"b\",\"key\":\"k\",\"type\":\"queue\",\"value\":[]}",
                "may require a version newer",
            ),
            (
                "{\"bucket\":\"b\",\"properties\":{\"tier\":1}}",
                "may require a version newer",
            ),
            (
                "{\"bucket\":\"b\",\"key\":\"k\",\"value\":\"v\",\"value_base64\":\"\"}",
                "mutually exclusive",
            ),
            (
                "{\"bucket\":\"b\",\"key\":\"k\",\"value_base64\":\"?\"}",
                "expected padded base64",
            ),
            (
                "{\"bucket\":\"b\",\"key\":\"k\",\"value\":1}",
                "expected a string",
            ),
            (
                "{\"bucket\":\"b\",\"key\":\"k\",\"siblings\":[]}",
                "at least one",
            ),
            (
                "{\"bucket\":\"b\",\"key\":\"k\",\"value\":\"v\",\"siblings\":[{\"value\":\"v\"}]}",
                "top-level value",
            ),
            (
                "{\"bucket\":\"b\",\"key\":\"k\",\"value\":\"v\",\"meta\":3}",
                "string pairs",
            ),
            (
                "{\"bucket\":\"b\",\"key\":\"k\",\"value\":\"v\",\"expires\":\"soon\"}",
                "invalid timestamp",
            ),
            (
                "{\"bucket\":\"b\",\"key\":\"k\",\"value\":\"v\"} x",
                "trailing",
            ),
        ] {
            let message = Entry::parse(line.as_bytes(), None).unwrap_err();
            assert!(message.contains(expected), "{line}: {message}");
        }
        let long = format!(
            "{{\"bucket\":\"b\",\"key\":\"{}\",\"value\":\"v\"}}",
            "k".repeat(1025)
        );
        assert!(
            Entry::parse(long.as_bytes(), None)
                .unwrap_err()
                .contains("1025")
        );
        let parsed = Entry::parse(
            b"{\"bucket\":\"a\",\"key\":\"k\",\"value\":\"v\"}",
            Some("b"),
        );
        assert_eq!(parsed.unwrap().bucket, "b");
    }

    #[test]
    fn parsing_a_written_crdt_returns_the_same_value() {
        for text in [
            r#"{"bucket":"b","key":"k","type":"counter","value":-42}"#,
            r#"{"bucket":"b","key":"k","type":"counter","value":"9223372036854775808"}"#,
            r#"{"bucket":"b","key":"k","type":"set","value":["a","b"]}"#,
            "{\"bucket\":\"b\",\"key\":\"k\",\"type\":\"set\",\"value\":[\"a\"],\
             \"expires\":\"2030-03-17T17:46:40.000Z\"}",
            "{\"bucket\":\"b\",\"key\":\"k\",\"type\":\"map\",\"value\":{\"in_map\":\
             {\"n_counter\":1,\"on_flag\":true},\"name_register\":\"\",\"tags_set\":[\"t\"]}}",
        ] {
            let read = Entry::parse(text.as_bytes(), None).unwrap();
            assert_eq!(line(&read), format!("{text}\n"));
        }
        for (rest, expected) in [
            (r#""type":"counter""#, "missing field \"value\""),
            (r#""type":"counter","value":"x""#, "integer"),
            (r#""type":"counter","value":1.5"#, "64-bit"),
            (r#""type":"set","value":[]"#, "non-empty"),
            (r#""type":"set","value":[1]"#, "strings"),
            (r#""type":"map","value":{"n":1}"#, "invalid field name"),
            (r#""type":"map","value":{"n_set":{}}"#, "value.n_set"),
            (
                r#""type":"flag","value":true"#,
                "counter, set, map or redis",
            ),
            (
                r#""type":"counter","value":1,"content_type":"x""#,
                "unexpected field",
            ),
            (
                r#""type":"counter","value":1,"siblings":[]"#,
                "unexpected field",
            ),
        ] {
            let text = format!("{{\"bucket\":\"b\",\"key\":\"k\",{rest}}}");
            let message = Entry::parse(text.as_bytes(), None).unwrap_err();
            assert!(message.contains(expected), "{text}: {message}");
        }
    }

    #[test]
    fn bucket_properties_round_trip() {
        let text = "{\"bucket\":\"b\",\"properties\":{\"kind\":\"set\",\"n\":2,\"r\":1,\
                    \"regions\":\"eu,us\",\"sloppy\":false,\"ttl\":\"30m\"}}\n";
        let entry = Entry::parse(text.as_bytes(), None).unwrap();
        assert_eq!(line(&entry), text);
        let RecordPayload::Properties(properties) = &entry.content else {
            panic!("{entry:?}");
        };
        assert_eq!(changes(properties).unwrap().n, Some(2));
        let wrong = text.replace("\"set\"", "\"queue\"");
        let message = Entry::parse(wrong.as_bytes(), None).unwrap_err();
        assert!(message.contains("invalid bucket kind 'queue'"), "{message}");
    }

    #[test]
    fn sibling_comparison_counts_duplicate_values() {
        let a = value(b"a");
        let b = value(b"b");
        let is_same = |expected: &[StoredValue], values: &[&Value]| {
            has_same_values(
                expected,
                values.iter().map(|value| without_expiry((*value).clone())),
            )
        };
        let both = [without_expiry(a.clone()), without_expiry(b.clone())];
        assert!(is_same(&both, &[&b, &a]));
        assert!(!is_same(&both, &[&a]));
        assert!(!is_same(&both, &[&a, &a]));
        assert!(!is_same(&both, &[&a, &b, &b]));
        let with_content_type = Value {
            content_type: Some("x".to_owned()),
            ..a.clone()
        };
        let permanent = [without_expiry(a.clone())];
        assert!(!is_same(&permanent, &[&with_content_type]));
        let mut expiring = permanent.clone();
        expiring[0].expires_ms = Some(1);
        assert!(
            !is_same(&expiring, &[&a]),
            "one ends and the other does not"
        );
        assert!(!has_same_values(&permanent, expiring.into_iter()));
    }
}
