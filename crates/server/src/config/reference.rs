//! Renders the table of settings as `docs/reference/settings.md`.

use super::{KEYS, Key};

const PAGE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../docs/reference/settings.md"
);

const INTRODUCTION: &str = "\
# Settings

This page is generated from the same table as `quorate server --help`. Each setting also has a flag,
such as `--data-dir` for `data_dir`. [Configuration](configuration.md) explains the file format and
the precedence, and links to the guide for each topic.

| setting | variable | default | description |
|---|---|---|---|
";

fn table_row(key: &Key) -> String {
    let name = key.name;
    let variable = key.variable();
    let default = match key.default {
        Some(default) => format!("`{default}`"),
        None => "required".to_owned(),
    };
    // Help texts put example values in quotes.
    let description = key.meaning.replace('"', "`").replace('|', "\\|");
    format!("| `{name}` | `{variable}` | {default} | {description} |\n")
}

/// With `QUORATE_UPDATE_DOCS=1` this test rewrites the page.
#[test]
fn the_settings_reference_is_current() {
    let rows: String = KEYS.iter().map(table_row).collect();
    let current = format!("{INTRODUCTION}{rows}");
    if std::env::var_os("QUORATE_UPDATE_DOCS").is_some() {
        std::fs::write(PAGE, &current).unwrap();
    }
    let committed = std::fs::read_to_string(PAGE).unwrap_or_default();
    assert!(
        committed == current,
        "docs/reference/settings.md is out of date: QUORATE_UPDATE_DOCS=1 cargo test -p \
         quorate-server --lib the_settings_reference"
    );
}
