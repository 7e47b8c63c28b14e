//! Records in CSV. Each row becomes a JSON object of strings, with the names in the header.

use std::collections::{BTreeSet, VecDeque};
use std::io::{self, BufRead, Read};

use csv::{Reader, ReaderBuilder, StringRecord};
use quorate_protocol::escape;
use serde::Serializer as _;

use super::lines::RecordMeter;
use super::records::{Record, Visit};
use super::template::find_field;
use super::{KeyTemplate, Position, RecordSchema};

const DELIMITERS: [u8; 4] = *b",;\t|";

/// The number of rows in which the header is searched. Those above it are titles.
const TITLE_ROWS_MAX: usize = 20;

/// A row that is appended to the input. The parser lets an unclosed quote extend to the end of the
/// input, and this row then appears within a cell.
const END_MARKER: &str = "\0end of input\0";

/// The row that names the columns.
struct Header {
    delimiter: u8,
    /// The number of rows above it.
    row: usize,
    /// The names without surrounding whitespace. A spreadsheet may add columns without a name.
    names: Vec<String>,
}

/// Reads all rows below the header. `head` is the beginning of `text`.
pub(super) fn read(
    head: &[u8],
    text: &mut dyn BufRead,
    schema: &RecordSchema,
    visit: Visit<'_>,
) -> Result<(), String> {
    let header = Header::find(head, &schema.key)?;
    let meter = RecordMeter::new(schema.value_bytes_max.saturating_mul(2));
    let end = format!("\n{END_MARKER}");
    let source = Recorder {
        source: meter.reader(text).chain(end.as_bytes()),
        bytes: VecDeque::new(),
    };
    let mut reader = new_reader(header.delimiter, source);
    let mut row = StringRecord::new();
    let mut previous_line = 0;
    for index in 0.. {
        let start = reader.position().byte();
        reader
            .read_record(&mut row)
            .map_err(|error| format!("failed to read input: {error}"))?;
        if row == vec![END_MARKER] {
            break;
        }
        if row.is_empty() || row.as_slice().ends_with(END_MARKER) {
            return Err(format!(
                "unclosed quote in the row after line {previous_line}"
            ));
        }
        previous_line = meter.end_record();
        let size = (reader.position().byte() - start) as usize;
        let raw: Vec<u8> = reader.get_mut().bytes.drain(..size).collect();
        if index > header.row && row.iter().any(|cell| !cell.trim().is_empty()) {
            let line_breaks = row.as_slice().matches('\n').count() as u64;
            let position = Position::Line(previous_line - line_breaks);
            let record = match check_quotes(&row, &raw) {
                // Skipping this row would also drop the rows that it has swallowed.
                Err(reason) if line_breaks > 0 => return Err(format!("{position}: {reason}")),
                checked => checked.and_then(|()| header.to_record(&row, &schema.key)),
            };
            visit(position, record)?;
        }
    }
    Ok(())
}

/// Keeps the bytes that the parser has read, until they are taken out.
struct Recorder<R> {
    source: R,
    bytes: VecDeque<u8>,
}

impl<R: Read> Read for Recorder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buffer)?;
        self.bytes.extend(&buffer[..count]);
        Ok(count)
    }
}

/// Checks that each quoted cell in the `raw` text of a row ends with its closing quote. The parser
/// accepts more text, so a stray quote would turn the next rows into a part of the cell.
fn check_quotes(row: &StringRecord, raw: &[u8]) -> Result<(), String> {
    let blank_lines = raw.iter().take_while(|byte| b"\r\n".contains(byte));
    let mut offset = blank_lines.count();
    for (index, cell) in row.iter().enumerate() {
        let rest = raw.get(offset..).unwrap_or_default();
        // After a space, the parser takes a quote for text, and splits the cell at its delimiters.
        if !rest.starts_with(b"\"") && !cell.trim_start().starts_with('"') {
            offset += cell.len() + 1;
            continue;
        }
        let quoted = format!("\"{}\"", cell.replace('"', "\"\""));
        if !rest.starts_with(quoted.as_bytes()) {
            return Err(format!(
                "misplaced quote in column {}; quote the whole cell without spaces around it, \
                 and double the quotes in it",
                index + 1
            ));
        }
        offset += quoted.len() + 1;
    }
    Ok(())
}

fn new_reader<R: Read>(delimiter: u8, source: R) -> Reader<R> {
    ReaderBuilder::new()
        .delimiter(delimiter)
        .has_headers(false)
        .flexible(true)
        .from_reader(source)
}

impl Header {
    /// Returns the row that has all fields of the key, with the delimiter that splits it into the
    /// most columns.
    fn find(head: &[u8], key: &KeyTemplate) -> Result<Header, String> {
        let mut candidates = Vec::new();
        for delimiter in DELIMITERS {
            let rows = new_reader(delimiter, head)
                .into_records()
                .take(TITLE_ROWS_MAX);
            let mut title_width = 0;
            for (row, cells) in rows.map_while(Result::ok).enumerate() {
                let names: Vec<String> = cells.iter().map(|cell| cell.trim().to_owned()).collect();
                // A row that is no wider than one above it has data, even if it names a field.
                let width = names.iter().filter(|name| !name.is_empty()).count();
                if title_width > 1 && width <= title_width {
                    continue;
                }
                title_width = title_width.max(width);
                candidates.push(Header {
                    delimiter,
                    row,
                    names,
                });
            }
        }
        candidates.sort_by_key(|it| {
            (
                it.check_key(key).is_err(),
                // A title may consist of the name of the key's column.
                it.names.iter().filter(|name| !name.is_empty()).count() == 1,
                it.row,
                usize::MAX - it.names.len(),
            )
        });
        let header = candidates.into_iter().next().ok_or("the input is empty")?;
        header
            .check_key(key)
            .map_err(|reason| format!("CSV header not found: {reason}"))?;
        let mut seen = BTreeSet::new();
        for name in header.names.iter().filter(|name| !name.is_empty()) {
            if !seen.insert(name) {
                return Err(format!("duplicate column '{}' in the header", escape(name)));
            }
        }
        Ok(header)
    }

    fn check_key(&self, key: &KeyTemplate) -> Result<(), String> {
        key.fields()
            .try_for_each(|field| find_field(&self.names, field).map(drop))
    }

    fn to_record(&self, row: &StringRecord, template: &KeyTemplate) -> Result<Record, String> {
        if row.len() != self.names.len() {
            return Err(format!(
                "{} cells, but the header has {}; check the delimiters and quotes",
                row.len(),
                self.names.len()
            ));
        }
        let cells = || self.names.iter().zip(row);
        // The header of an appended file may have its own byte order mark.
        let is_name = |(name, cell): (&String, &str)| {
            name.eq_ignore_ascii_case(cell.trim_start_matches('\u{feff}').trim())
        };
        if cells().all(is_name) {
            return Err("the header is repeated".to_owned());
        }
        if let Some(index) = cells().position(|(name, cell)| name.is_empty() && !cell.is_empty()) {
            return Err(format!("column {} has no name in the header", index + 1));
        }
        let key = template.key(&self.names, |index| Some(row[index].to_owned()))?;
        let mut json = Vec::new();
        serde_json::Serializer::new(&mut json)
            .collect_map(cells().filter(|(name, _)| !name.is_empty()))
            .expect("all map keys are strings");
        let json = String::from_utf8(json).expect("JSON is UTF-8");
        Ok(Record { key, json })
    }
}
