//! Records in JSON Lines or a JSON array. Each is stored byte for byte.

use std::collections::BTreeMap;
use std::fmt;
use std::io::BufRead;

use serde::Deserializer as _;
use serde::de::{self, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::lines::{RecordMeter, for_each_line};
use super::records::{Record, Visit};
use super::{KeyTemplate, Position, RecordSchema};
use crate::ndjson::describe_json_error;

/// Reads one record per line, which `parse` converts.
pub(super) fn read_lines(
    text: &mut dyn BufRead,
    schema: &RecordSchema,
    parse: fn(&str, &KeyTemplate) -> Result<Record, String>,
    visit: Visit<'_>,
) -> Result<(), String> {
    // An oversized record can be skipped, unless it is far too large.
    for_each_line(text, schema.value_bytes_max.saturating_mul(2), |line| {
        let position = Position::Line(line.number);
        if line.text == "{" {
            return Err(format!(
                "{position}: record spans several lines; put each on one line, as `jq -c` does, \
                 or put all into an array"
            ));
        }
        visit(position, parse(line.text, &schema.key))
    })
}

/// Reads an array of records, one at a time.
pub(super) fn read_array(
    text: &mut dyn BufRead,
    schema: &RecordSchema,
    visit: Visit<'_>,
) -> Result<(), String> {
    let meter = RecordMeter::new(schema.value_bytes_max.saturating_mul(2));
    let mut parser = serde_json::Deserializer::from_reader(meter.reader(text));
    let visitor = ArrayVisitor {
        meter: &meter,
        key: &schema.key,
        visit,
    };
    let parsed = parser.deserialize_seq(visitor).and_then(|()| parser.end());
    parsed.map_err(|error| format!("invalid JSON array: {error}"))
}

struct ArrayVisitor<'a, 'v> {
    meter: &'a RecordMeter,
    key: &'a KeyTemplate,
    visit: Visit<'v>,
}

impl<'de> Visitor<'de> for ArrayVisitor<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of objects")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
        let mut number = 0;
        while let Some(element) = elements.next_element::<Box<RawValue>>()? {
            self.meter.end_record();
            number += 1;
            let record = parse_record(element.get(), self.key);
            (self.visit)(Position::Record(number), record).map_err(de::Error::custom)?;
        }
        Ok(())
    }
}

pub(super) fn parse_record(json: &str, template: &KeyTemplate) -> Result<Record, String> {
    let fields: BTreeMap<String, &RawValue> =
        serde_json::from_str(json).map_err(|error| describe_json_error(&error))?;
    let (names, values): (Vec<String>, Vec<&RawValue>) = fields.into_iter().unzip();
    let key = template.key(&names, |index| {
        let json = values[index].get();
        if is_number(json) {
            Some(json.to_owned())
        } else {
            serde_json::from_str(json).ok()
        }
    })?;
    let json = json.to_owned();
    Ok(Record { key, json })
}

/// Whether a valid JSON value is a number.
pub(super) fn is_number(json: &str) -> bool {
    json.starts_with(|c: char| c == '-' || c.is_ascii_digit())
}
