//! Splits text into lines and records of bounded size.

use std::cell::Cell;
use std::io::{self, BufRead, Read};

use super::read_error;

/// A line that is not blank, without surrounding whitespace.
pub(super) struct Line<'a> {
    /// The 1-based line number.
    pub(super) number: u64,
    pub(super) text: &'a str,
    /// Whether the next line may not have arrived yet.
    pub(super) may_block: bool,
}

/// Visits all lines that are not blank. Fails at a line of more than `bytes_max` bytes.
pub(super) fn for_each_line(
    text: &mut dyn BufRead,
    bytes_max: usize,
    mut visit: impl FnMut(Line<'_>) -> Result<(), String>,
) -> Result<(), String> {
    let mut line = Vec::new();
    let mut number = 1;
    loop {
        let buffer = text.fill_buf().map_err(read_error)?;
        let is_at_end = buffer.is_empty();
        let line_end = buffer.iter().position(|byte| *byte == b'\n');
        let (head, rest) = buffer.split_at(line_end.map_or(buffer.len(), |end| end + 1));
        if line.len() + line_end.unwrap_or(head.len()) > bytes_max {
            return Err(format!(
                "line {number} too long (limit {bytes_max} bytes); check that the input has one \
                 record per line"
            ));
        }
        line.extend_from_slice(head);
        let may_block = !rest.trim_ascii_start().contains(&b'\n');
        let consumed = head.len();
        text.consume(consumed);
        if line_end.is_none() && !is_at_end {
            continue;
        }
        let text = str::from_utf8(line.trim_ascii()).expect("the input is decoded");
        if !text.is_empty() {
            visit(Line {
                number,
                text,
                may_block,
            })?;
        }
        if is_at_end {
            return Ok(());
        }
        line.clear();
        number += 1;
    }
}

/// Follows a parser whose records may span lines. It counts the lines, and keeps the parser from
/// buffering an oversized record.
pub(super) struct RecordMeter {
    bytes_max: usize,
    /// The bytes that the parser has read since the last record.
    bytes: Cell<usize>,
    /// The 1-based number of the line that the parser has read last.
    line: Cell<u64>,
    is_at_line_end: Cell<bool>,
}

impl RecordMeter {
    pub(super) fn new(bytes_max: usize) -> Self {
        RecordMeter {
            bytes_max,
            bytes: Cell::new(0),
            line: Cell::new(0),
            is_at_line_end: Cell::new(true),
        }
    }

    /// Returns the reader for the parser. Each read returns at most one line.
    pub(super) fn reader<R: BufRead>(&self, source: R) -> MeteredReader<'_, R> {
        MeteredReader {
            meter: self,
            source,
        }
    }

    /// Records that the parser has returned a record. Returns the number of its last line.
    pub(super) fn end_record(&self) -> u64 {
        self.bytes.set(0);
        self.line.get()
    }
}

pub(super) struct MeteredReader<'a, R> {
    meter: &'a RecordMeter,
    source: R,
}

impl<R: BufRead> Read for MeteredReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let meter = self.meter;
        if meter.bytes.get() > meter.bytes_max {
            return Err(io::Error::other(format!(
                "record too large (limit {} bytes) in line {}; check for an unclosed quote",
                meter.bytes_max,
                meter.line.get()
            )));
        }
        let available = self.source.fill_buf()?;
        let available = &available[..available.len().min(buffer.len())];
        let Some(line) = available.split_inclusive(|byte| *byte == b'\n').next() else {
            return Ok(0);
        };
        let count = line.len();
        buffer[..count].copy_from_slice(line);
        if meter.is_at_line_end.replace(line.ends_with(b"\n")) {
            meter.line.update(|line| line + 1);
        }
        meter.bytes.update(|bytes| bytes + count);
        self.source.consume(count);
        Ok(count)
    }
}
