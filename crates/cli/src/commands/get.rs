//! `quorate get`

use std::fs;
use std::path::PathBuf;

use quorate_client::{Context, CrdtValue, GetRequest, Object};
use quorate_protocol::{Explanation, LiveValue, format_timestamp, shell_word};
use serde::Serialize;

use crate::commands::crdt;
use crate::failure::Failure;
use crate::options::{TouchArgs, WriteArgs};
use crate::output::{self, Format};
use crate::request::KeyArgs;

/// Read a key
///
/// A single value is printed verbatim. On a terminal, control characters are escaped and a newline
/// is appended. Counters, sets and maps use the format of their own commands, and Redis values are
/// printed as JSON. The exit code is 3 if the key or the bucket does not exist.
///
/// If the key has siblings, they are listed on standard error and the exit code is 6. With -o json,
/// all siblings are printed with their context and metadata, and the exit code is 0.
#[derive(clap::Args)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    at: KeyArgs,

    /// Write the value to this file; fails if there are siblings
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,

    #[command(flatten)]
    touch: TouchArgs,
}

/// The JSON output of `quorate get`.
#[derive(Serialize)]
struct GetOutput<'a> {
    bucket: &'a str,
    key: &'a str,
    /// The causal context, or `none` if the key has no value.
    context: String,
    siblings: Vec<SiblingOutput<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    explain: Option<&'a Explanation>,
}

#[derive(Serialize)]
struct SiblingOutput<'a> {
    dot: &'a str,
    /// Set if the value is text.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a str>,
    /// Set if the value is binary.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    content_type: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires: Option<String>,
    /// Serialized as a JSON object, so that programs can look up entries by name.
    meta: serde_json::Map<String, serde_json::Value>,
}

impl GetArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let (entry, explanation) = self.at.send(
            format,
            WriteArgs::default(),
            |bucket, options, timeout| {
                let get = bucket
                    .get_entry(&self.at.key)
                    .options(options)
                    .timeout(timeout);
                match self.touch.touch {
                    Some(ttl) => get.touch(ttl),
                    None => get,
                }
            },
            GetRequest::explain,
        )?;
        let (siblings, context) = match entry {
            None => (Vec::new(), Context::default()),
            Some(entry) => match (CrdtValue::try_from(entry.clone()), &self.file) {
                (Ok(_), Some(_)) => {
                    return Err(Failure::new(
                        "--file is not supported for counters, sets, maps or Redis values",
                    ));
                }
                (Ok(value), None) => {
                    return crdt::print(format, &self.at, Some(&value), explanation.as_ref());
                }
                (Err(_), _) => {
                    let found = Object::try_from(entry).map_err(Failure::new)?;
                    let siblings = found.siblings.into_iter().map(LiveValue::from);
                    (siblings.collect(), found.context)
                }
            },
        };
        if format == Format::Json {
            output::json(&GetOutput {
                bucket: &self.at.bucket,
                key: &self.at.key,
                context: context.to_string(),
                siblings: siblings.iter().map(SiblingOutput::new).collect(),
                explain: explanation.as_ref(),
            })?;
        }
        match (&siblings[..], &self.file) {
            ([], _) => Err(self.at.key_not_found()),
            ([single], Some(file)) => {
                let written = fs::write(file, &single.value.data);
                written.map_err(|error| Failure::io(format!("write {}", file.display()), &error))
            }
            (_, None) if format == Format::Json => Ok(()),
            ([single], None) => output::value(&single.value.data),
            (siblings, _) => Err(self.siblings_error(siblings, &context.to_string())),
        }
    }

    fn siblings_error(&self, siblings: &[LiveValue], context: &str) -> Failure {
        let mut table = output::table(&["DOT", "BYTES", "CONTENT-TYPE", "VALUE"]);
        for sibling in siblings {
            let value = &sibling.value;
            table.add_row([
                sibling.dot.clone(),
                value.data.len().to_string(),
                value.content_type.clone().unwrap_or_else(|| "-".to_owned()),
                excerpt(&value.data),
            ]);
        }
        Failure::Siblings(format!(
            "key has {} siblings from concurrent writes\n{}\n\
             Read them with -o json, then store the merged value:\n\
             \x20 quorate put {} {} VALUE --context {context}",
            siblings.len(),
            table.trim_fmt(),
            shell_word(&self.at.bucket),
            shell_word(&self.at.key)
        ))
    }
}

impl<'a> SiblingOutput<'a> {
    fn new(sibling: &'a LiveValue) -> Self {
        let value = &sibling.value;
        SiblingOutput {
            dot: &sibling.dot,
            value: value.text(),
            value_base64: output::value_base64(value),
            content_type: value.content_type.as_deref(),
            expires: sibling.expires_ms.map(format_timestamp),
            meta: value
                .meta
                .iter()
                .map(|(name, text)| (name.clone(), text.clone().into()))
                .collect(),
        }
    }
}

/// Returns a one-line preview of a value for a table cell, or `(binary)` if it is not text.
fn excerpt(data: &[u8]) -> String {
    const CHARS_MAX: usize = 40;
    let Ok(text) = std::str::from_utf8(data) else {
        return "(binary)".to_owned();
    };
    let mut preview: String = text
        .chars()
        .take(CHARS_MAX)
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect();
    if text.chars().nth(CHARS_MAX).is_some() {
        preview.push('…');
    }
    preview
}

#[cfg(test)]
mod tests {
    use super::excerpt;

    #[test]
    fn an_excerpt_is_one_line_without_control_characters() {
        assert_eq!(excerpt(b"a\nb\x1b[2J"), "a b [2J");
        assert_eq!(excerpt(b"\xff\x00"), "(binary)");
        assert_eq!(
            excerpt("ä".repeat(41).as_bytes()),
            format!("{}…", "ä".repeat(40))
        );
    }
}
