//! The input files of `quorate import`: exports, and records in CSV or JSON.
//!
//! `file` opens, unpacks and decodes a file. A parser for each format turns its text into
//! [`Item`]s. It runs on a separate thread, so that a slow disk or pipe does not block network I/O.

mod csv;
mod dynamodb;
mod file;
mod json;
mod lines;
mod records;
mod template;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, BufRead};
use std::thread::JoinHandle;

use serde::de::IgnoredAny;
use tokio::sync::mpsc;

pub(crate) use file::InputFile;
pub(crate) use records::{RecordFormat, RecordSchema};
pub(crate) use template::KeyTemplate;

use crate::ndjson::{Entry, LINE_BYTES_MAX};

/// The maximum number of items per batch. Sending single items would cost more in thread wake-ups
/// than in reading.
const BATCH_ITEMS: usize = 256;
/// A batch is also sent once it has this many bytes.
const BATCH_BYTES: usize = 256 * 1024;

/// The place of an item in its file. Numbers start at 1.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Position {
    Line(u64),
    /// An element of a JSON array, which may be on a single line.
    Record(u64),
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Position::Line(number) => write!(f, "line {number}"),
            Position::Record(number) => write!(f, "record {number}"),
        }
    }
}

/// One key or bucket of the input.
pub(crate) struct Item {
    pub(crate) position: Position,
    /// The size in the input, in bytes.
    pub(crate) size: usize,
    /// The content, or why it is invalid. Later items do not depend on an invalid one.
    pub(crate) entry: Result<Entry, String>,
}

/// How to interpret the input.
#[derive(Clone)]
pub(crate) enum Schema {
    /// The format of `quorate export`, with a bucket that overrides those in the lines.
    Export(Option<String>),
    Records(RecordSchema),
}

/// The items of an input, in batches.
pub(crate) struct Batches {
    receiver: mpsc::Receiver<Vec<Item>>,
    reader: Option<JoinHandle<Result<(), String>>>,
}

impl Batches {
    /// Returns the next batch, or `None` at the end. An error ends the input too.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<Item>>, String> {
        if let Some(batch) = self.receiver.recv().await {
            return Ok(Some(batch));
        }
        match self.reader.take().map(JoinHandle::join) {
            Some(Ok(result)) => result.map(|()| None),
            Some(Err(panic)) => std::panic::resume_unwind(panic),
            None => Ok(None),
        }
    }
}

/// Starts to read a file from its beginning.
pub(crate) fn read(file: &InputFile, schema: &Schema) -> Batches {
    let (sender, receiver) = mpsc::channel(1);
    let file = file.clone();
    let schema = schema.clone();
    // A command that fails does not join the thread, which may be blocked on a terminal read.
    let reader = std::thread::spawn(move || {
        let mut sink = Sink {
            sender,
            batch: Vec::new(),
            bytes: 0,
        };
        let text = file.text().map_err(read_error);
        let parsed = text.and_then(|mut text| match &schema {
            Schema::Export(bucket) => read_export(&mut text, bucket.as_deref(), &mut sink),
            Schema::Records(schema) => schema.read(&mut text, &mut |item| sink.push(item)),
        });
        sink.flush().and(parsed)
    });
    Batches {
        receiver,
        reader: Some(reader),
    }
}

fn read_export(
    text: &mut dyn BufRead,
    bucket: Option<&str>,
    sink: &mut Sink,
) -> Result<(), String> {
    let mut is_first = true;
    lines::for_each_line(text, LINE_BYTES_MAX, |line| {
        let position = Position::Line(line.number);
        let mut entry = Entry::parse(line.text.as_bytes(), bucket);
        if let Err(reason) = &mut entry {
            if is_first {
                reason.push_str("; for CSV or other JSON, pass --bucket and --key");
            }
            // Without its properties, the bucket would lack its kind, TTL or consistency.
            if may_describe_bucket(line.text) {
                return Err(format!("{position}: {reason}"));
            }
        }
        is_first = false;
        let size = line.text.len();
        sink.push(Item {
            position,
            size,
            entry,
        })?;
        // Do not hold lines back while a pipe waits for more input.
        if line.may_block { sink.flush() } else { Ok(()) }
    })
}

/// Whether an invalid line of an export may have been meant to hold the properties of a bucket.
fn may_describe_bucket(line: &str) -> bool {
    match serde_json::from_str::<BTreeMap<String, IgnoredAny>>(line) {
        Ok(fields) => fields.contains_key("properties") && !fields.contains_key("key"),
        Err(_) => line.contains("\"properties\""),
    }
}

fn read_error(error: io::Error) -> String {
    format!("failed to read input: {error}")
}

/// Sends items to the command, in batches.
struct Sink {
    sender: mpsc::Sender<Vec<Item>>,
    batch: Vec<Item>,
    bytes: usize,
}

impl Sink {
    fn push(&mut self, item: Item) -> Result<(), String> {
        self.bytes += item.size;
        self.batch.push(item);
        if self.batch.len() >= BATCH_ITEMS || self.bytes >= BATCH_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), String> {
        if self.batch.is_empty() {
            return Ok(());
        }
        self.bytes = 0;
        let sent = self.sender.blocking_send(std::mem::take(&mut self.batch));
        sent.map_err(|error| error.to_string())
    }
}
