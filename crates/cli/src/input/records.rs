//! Turns the records of a CSV or JSON file into JSON values, with keys from a template.

use std::collections::BTreeMap;
use std::io::{BufRead, Cursor, Read};

use quorate_backup::StoredValue;
use quorate_protocol::{Value, escape};

use super::{Item, KeyTemplate, Position, csv, dynamodb, json, read_error};
use crate::ndjson::{Entry, RecordPayload};

/// The size of the text from which the format is determined, in bytes. It holds a CSV header, or an
/// item of DynamoDB, which has at most 400 KB of data.
const HEAD_BYTES: u64 = 2 << 20;

/// The format of a file with records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(crate) enum RecordFormat {
    /// A header and rows, separated by commas, semicolons, tabs or bars
    Csv,
    /// One object per line, or an array of objects
    Json,
    /// An export to S3 in the format DynamoDB JSON
    Dynamodb,
}

/// How the records of a file become keys.
#[derive(Clone)]
pub(crate) struct RecordSchema {
    pub(crate) bucket: String,
    pub(crate) key: KeyTemplate,
    /// `None` if the content decides.
    pub(crate) format: Option<RecordFormat>,
    pub(crate) value_bytes_max: usize,
}

/// A record's key, and the record as JSON.
pub(super) struct Record {
    pub(super) key: String,
    pub(super) json: String,
}

/// Receives each record of a file, or why it is invalid. An error stops the parser.
pub(super) type Visit<'a> =
    &'a mut dyn FnMut(Position, Result<Record, String>) -> Result<(), String>;

impl RecordSchema {
    /// Passes all records to `take`. A record whose key an earlier one has is invalid.
    pub(super) fn read(
        &self,
        text: &mut dyn BufRead,
        take: &mut dyn FnMut(Item) -> Result<(), String>,
    ) -> Result<(), String> {
        let mut head = Vec::new();
        text.take(HEAD_BYTES)
            .read_to_end(&mut head)
            .map_err(read_error)?;
        let mut text = Cursor::new(&head).chain(text);
        let mut keys = KeyIndex::default();
        let visit: Visit<'_> = &mut |position, record| {
            let size = record.as_ref().map_or(0, |record| record.json.len());
            let entry = record.and_then(|record| self.to_entry(record, position, &mut keys));
            take(Item {
                position,
                size,
                entry,
            })
        };
        let first = head.trim_ascii_start();
        match self.format.unwrap_or_else(|| detect_format(first)) {
            RecordFormat::Csv => csv::read(&head, &mut text, self, visit),
            RecordFormat::Json if first.starts_with(b"[") => {
                json::read_array(&mut text, self, visit)
            }
            RecordFormat::Json => json::read_lines(&mut text, self, json::parse_record, visit),
            RecordFormat::Dynamodb => {
                json::read_lines(&mut text, self, dynamodb::parse_record, visit)
            }
        }
    }

    fn to_entry(
        &self,
        record: Record,
        position: Position,
        keys: &mut KeyIndex,
    ) -> Result<Entry, String> {
        let Record { key, json } = record;
        if json.len() > self.value_bytes_max {
            let limit = self.value_bytes_max;
            return Err(format!(
                "value too large: {} bytes (limit {limit})",
                json.len()
            ));
        }
        if let Some(first) = keys.insert(&key, position) {
            return Err(format!(
                "duplicate key '{}', first in {first}",
                escape(&key)
            ));
        }
        let value = Value {
            content_type: Some("application/json".to_owned()),
            ..Value::new(json)
        };
        let stored = StoredValue {
            value,
            expires_ms: None,
        };
        Ok(Entry {
            bucket: self.bucket.clone(),
            key,
            content: RecordPayload::Values(vec![stored]),
        })
    }
}

fn detect_format(head: &[u8]) -> RecordFormat {
    let first_line = head.split(|byte| *byte == b'\n').next().unwrap_or_default();
    match head.first() {
        Some(b'{') if dynamodb::is_item(first_line) => RecordFormat::Dynamodb,
        Some(b'{' | b'[') => RecordFormat::Json,
        _ => RecordFormat::Csv,
    }
}

/// The first position of each key. It stores hashes, so a key takes about 50 bytes.
#[derive(Default)]
struct KeyIndex(BTreeMap<[u8; 16], Position>);

impl KeyIndex {
    /// Adds a key, or returns the position at which it was added before.
    fn insert(&mut self, key: &str, position: Position) -> Option<Position> {
        let hash = blake3::hash(key.as_bytes());
        let hash = hash.as_bytes().first_chunk().expect("a hash has 32 bytes");
        let first = self.0.get(hash).copied();
        self.0.insert(*hash, first.unwrap_or(position));
        first
    }
}
