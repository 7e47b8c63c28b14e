//! Prints results to standard output, as human-readable tables or as JSON.
//!
//! Keys, names and messages come from other clients and nodes, and may contain control characters
//! that could clear the terminal or forge an output line. This module therefore escapes them in
//! everything it prints, except for raw values written with [`bytes()`].

use std::borrow::Cow;
use std::io::{self, IsTerminal, Write};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use comfy_table::{CellAlignment, ContentArrangement, presets};
pub(crate) use quorate_protocol::escape;
use quorate_protocol::{Value, escape_lines, is_unsafe_char};
use quorate_report::Warning;
use quorate_server::LogQueue;
use serde::Serialize;

use crate::failure::Failure;

/// The output format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, clap::ValueEnum)]
pub(crate) enum Format {
    /// Human-readable table
    #[default]
    Table,
    /// One JSON document
    Json,
}

/// Prints a result as one line of JSON.
pub(crate) fn json(result: &impl Serialize) -> Result<(), Failure> {
    line(&serde_json::to_string(result).map_err(Failure::new)?)
}

/// Writes raw bytes to standard output.
pub(crate) fn bytes(bytes: &[u8]) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    let written = stdout.write_all(bytes).and_then(|()| stdout.flush());
    written.map_err(|error| Failure::io("write to standard output", &error))
}

/// Writes a line to standard output.
pub(crate) fn line(line: &str) -> Result<(), Failure> {
    bytes(format!("{}\n", escape(line)).as_bytes())
}

/// Writes several lines to standard output, such as a table.
pub(crate) fn lines(lines: &str) -> Result<(), Failure> {
    bytes(format!("{}\n", escape_lines(lines)).as_bytes())
}

/// Writes warnings to standard output, one per line.
pub(crate) fn warnings(warnings: &[Warning]) -> Result<(), Failure> {
    warnings
        .iter()
        .try_for_each(|warning| line(&warning.to_string()))
}

/// Writes a value to standard output: verbatim, or escaped if the output is a terminal.
pub(crate) fn value(data: &[u8]) -> Result<(), Failure> {
    if !io::stdout().is_terminal() {
        return bytes(data);
    }
    match std::str::from_utf8(data) {
        Ok(text) => lines(text.strip_suffix('\n').unwrap_or(text)),
        Err(_) => {
            remark(&format!(
                "Binary value ({} bytes) not shown. Use --file or redirect the output.",
                data.len()
            ));
            Ok(())
        }
    }
}

/// Formats a key or set element as one unambiguous line: verbatim, or as a JSON string if it
/// contains unsafe characters or starts with a quotation mark.
pub(crate) fn quoted(text: &str) -> Cow<'_, str> {
    if text.starts_with('"') || text.contains(is_unsafe_char) {
        escape(&serde_json::Value::from(text).to_string())
            .into_owned()
            .into()
    } else {
        text.into()
    }
}

/// Returns the terminal width in columns, or `None` if standard output is not a terminal.
pub(crate) fn width() -> Option<usize> {
    let size = rustix::termios::tcgetwinsize(io::stdout()).ok()?;
    (size.ws_col > 0).then(|| usize::from(size.ws_col))
}

/// Prints a message to standard error. Errors are ignored, because these messages are not
/// essential.
pub(crate) fn remark(line: &str) {
    let line = format!("{}\n", escape_lines(line));
    match LogQueue::get() {
        Some(queue) => queue.push_and_flush(&line),
        None => {
            let _ = io::stderr().write_all(line.as_bytes());
        }
    }
}

/// A human-readable table.
pub(crate) struct Table(comfy_table::Table);

impl Table {
    /// Adds a row. Each cell is one line.
    pub(crate) fn add_row<T: AsRef<str>>(&mut self, cells: impl IntoIterator<Item = T>) {
        let cells = cells.into_iter();
        self.0
            .add_row(cells.map(|cell| escape(cell.as_ref()).into_owned()));
    }

    /// Right-aligns all columns but the first `except`.
    pub(crate) fn align_right(&mut self, except: usize) {
        for column in self.0.column_iter_mut().skip(except) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }

    /// Renders the table without trailing whitespace.
    pub(crate) fn trim_fmt(&self) -> String {
        self.0.trim_fmt()
    }
}

/// Creates a table with these headings. Columns are separated only by spaces, so that standard
/// tools can parse the output.
pub(crate) fn table(headings: &[&str]) -> Table {
    let mut table = comfy_table::Table::new();
    table
        .load_style(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled)
        .set_header(headings);
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    Table(table)
}

/// Adds a write's fencing token, if any, to its JSON result.
pub(crate) fn with_fencing_token(
    mut document: serde_json::Value,
    token: Option<u64>,
) -> serde_json::Value {
    if let Some(token) = token {
        document["fencing_token"] = token.into();
    }
    document
}

/// Returns a binary value in base64, or `None` if the value is text.
pub(crate) fn value_base64(value: &Value) -> Option<String> {
    value.text().is_none().then(|| STANDARD.encode(&value.data))
}

/// Formats a size with a unit: `812 B`, `3.4 KiB`, `154.3 MiB`.
pub(crate) fn human_bytes(bytes: u64) -> String {
    indicatif::BinaryBytes(bytes).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(
            escape("a\x1b[2J\nb\u{9b}\u{202e}"),
            r"a\u001b[2J\nb\u009b\u202e"
        );
        assert_eq!(escape_lines("a\r\n\tb"), "a\\u000d\n\tb");
        let mut table = table(&["KEY"]);
        table.add_row(["a\nb"]);
        assert_eq!(table.trim_fmt(), "KEY\na\\nb");
    }

    #[test]
    fn quoted_keys_are_unambiguous_single_lines() {
        for plain in ["a b", r"a\nb", "it's", "ü"] {
            assert_eq!(quoted(plain), plain);
        }
        for (key, line) in [
            ("a\nb", r#""a\nb""#),
            (r#""a\nb""#, r#""\"a\\nb\"""#),
            ("\u{7f}", r#""\u007f""#),
        ] {
            assert_eq!(quoted(key), line);
            assert_eq!(serde_json::from_str::<String>(line).unwrap(), key);
        }
    }
}
