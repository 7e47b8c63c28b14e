//! Items in DynamoDB's export format, whose attributes name their types, as plain JSON.
//!
//! Source: "DynamoDB table export output format" and "AttributeValue" in the AWS documentation.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize, Serializer};
use serde_json::value::RawValue;

use super::records::Record;
use super::{KeyTemplate, json};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ExportLine {
    #[serde(rename = "Item")]
    item: BTreeMap<String, Attribute>,
}

/// A typed value. Binary values stay base64 strings, and sets become arrays.
#[derive(Deserialize)]
enum Attribute {
    #[serde(rename = "S", alias = "B")]
    String(String),
    #[serde(rename = "N")]
    Number(Number),
    #[serde(rename = "BOOL")]
    Bool(bool),
    #[serde(rename = "NULL")]
    Null(serde::de::IgnoredAny),
    #[serde(rename = "L")]
    List(Vec<Attribute>),
    #[serde(rename = "M")]
    Map(BTreeMap<String, Attribute>),
    #[serde(rename = "SS", alias = "BS")]
    Strings(Vec<String>),
    #[serde(rename = "NS")]
    Numbers(Vec<Number>),
}

impl Serialize for Attribute {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Attribute::String(text) => text.serialize(serializer),
            Attribute::Number(number) => number.serialize(serializer),
            Attribute::Bool(flag) => flag.serialize(serializer),
            Attribute::Null(_) => serializer.serialize_unit(),
            Attribute::List(elements) => elements.serialize(serializer),
            Attribute::Map(fields) => fields.serialize(serializer),
            Attribute::Strings(elements) => elements.serialize(serializer),
            Attribute::Numbers(elements) => elements.serialize(serializer),
        }
    }
}

/// A number with all its digits, of which DynamoDB allows 38.
#[derive(Deserialize, Serialize)]
#[serde(try_from = "String")]
struct Number(Box<RawValue>);

impl TryFrom<String> for Number {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        match RawValue::from_string(text) {
            Ok(number) if json::is_number(number.get()) => Ok(Number(number)),
            _ => Err("invalid number"),
        }
    }
}

/// Whether a line is an item of an export.
pub(super) fn is_item(line: &[u8]) -> bool {
    serde_json::from_slice::<ExportLine>(line).is_ok()
}

pub(super) fn parse_record(line: &str, template: &KeyTemplate) -> Result<Record, String> {
    let parsed: ExportLine =
        serde_json::from_str(line).map_err(|error| format!("invalid DynamoDB item: {error}"))?;
    let plain = serde_json::to_string(&parsed.item).expect("all map keys are strings");
    json::parse_record(&plain, template)
}
