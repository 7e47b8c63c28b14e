//! The text format of `rows.txt`: a heading, and one section per scenario.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use quorate_protocol::FORMAT;
use quorate_storage::Family;

use super::{Row, Rows, Samples};

const SCENARIO_PREFIX: &str = "## ";

pub(super) fn golden_file() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden/rows.txt")
}

/// Returns the rows file of each release. A release without one fails to load.
pub(super) fn release_files() -> Vec<PathBuf> {
    let releases = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../tests/releases");
    fs::read_dir(releases)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|folder| folder.join("cluster.tar.gz").exists())
        .map(|folder| folder.join("rows.txt"))
        .collect()
}

fn heading() -> String {
    format!("# Rows of format {FORMAT}: a family, the nodes, and key=value in hexadecimal.\n")
}

pub(super) fn to_text(samples: &Samples) -> String {
    let mut text = heading();
    for (scenario, rows) in samples {
        writeln!(text, "{SCENARIO_PREFIX}{scenario}").unwrap();
        for (row, nodes) in rows {
            let family = row.family.name();
            let nodes: Vec<_> = nodes.iter().map(usize::to_string).collect();
            let nodes = nodes.join(",");
            let key = hex(&row.key);
            let value = hex(&row.value);
            writeln!(text, "{family} {nodes} {key}={value}").unwrap();
        }
    }
    text
}

pub(super) fn load(file: &Path) -> Samples {
    let name = file.display();
    let text = fs::read_to_string(file).unwrap_or_else(|error| panic!("{name}: {error}"));
    let Some(sections) = text.strip_prefix(&(heading() + SCENARIO_PREFIX)) else {
        panic!("{name} has another format; `FORMAT` must not change after a release");
    };
    sections.split(SCENARIO_PREFIX).map(parse_section).collect()
}

fn parse_section(section: &str) -> (String, Rows) {
    let (scenario, lines) = section.split_once('\n').expect("a scenario name");
    (scenario.to_owned(), lines.lines().map(parse_line).collect())
}

fn parse_line(line: &str) -> (Row, Vec<usize>) {
    let parts: Vec<_> = line.split([' ', '=']).collect();
    let [name, nodes, key, value] = parts[..] else {
        panic!("invalid row: {line}");
    };
    let family = Family::ALL.into_iter().find(|family| family.name() == name);
    let row = Row {
        family: family.expect("a known column family"),
        key: from_hex(key),
        value: from_hex(value),
    };
    let nodes = nodes.split(',').map(|at| at.parse().unwrap()).collect();
    (row, nodes)
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

fn from_hex(hex: &str) -> Bytes {
    (0..hex.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap())
        .collect()
}
