//! Checks an input file of `quorate import` without writing anything.

use serde::Serialize;

use crate::commands::import_lines::REPORTED_MAX;
use crate::failure::Failure;
use crate::input::{self, InputFile, Schema};
use crate::ndjson::{Entry, RecordPayload};
use crate::output::{self, Format, human_bytes};
use crate::progress::RunProgress;

/// The number of keys that a check shows.
const FIRST_KEYS: usize = 3;

/// The maximum number of problems in the JSON output, which is buffered in memory.
const LISTED_MAX: usize = 1_000;

/// The result of a check, in the format of the JSON output.
#[derive(Default, Serialize)]
struct Findings {
    keys: u64,
    bytes: u64,
    invalid: u64,
    first_keys: Vec<Sample>,
    problems: Vec<String>,
}

#[derive(Serialize)]
struct Sample {
    key: String,
    /// The beginning of the value, if it is plain text.
    value: Option<String>,
}

/// Runs `quorate import --check`.
pub(crate) async fn report(
    file: &InputFile,
    schema: &Schema,
    format: Format,
) -> Result<(), Failure> {
    let findings = check(file, schema, |_, problem| match format {
        Format::Table => output::line(problem),
        Format::Json => Ok(()),
    })
    .await?;
    match format {
        Format::Json => output::json(&findings)?,
        Format::Table => {
            for Sample { key, value } in &findings.first_keys {
                let value = value.as_deref().unwrap_or_default();
                output::line(&format!("key '{key}': {value}"))?;
            }
            let Findings { keys, invalid, .. } = findings;
            let bytes = human_bytes(findings.bytes);
            output::line(&format!("{keys} keys, {bytes}; {invalid} invalid"))?;
        }
    }
    Failure::reported_unless(findings.invalid == 0)
}

/// Returns the number of valid keys. Fails for invalid ones, unless the import `may_skip` them.
pub(crate) async fn count_keys(
    file: &InputFile,
    schema: &Schema,
    may_skip: bool,
) -> Result<u64, Failure> {
    let findings = check(file, schema, |number, problem| {
        if !may_skip && number <= REPORTED_MAX {
            output::remark(problem);
        }
        Ok(())
    })
    .await?;
    if findings.invalid > 0 && !may_skip {
        return Err(Failure::new(format!(
            "invalid records: {}; nothing was written; list all with --check, or pass \
             --skip-invalid",
            findings.invalid
        )));
    }
    Ok(findings.keys)
}

/// Reads the whole file. Passes each problem to `print`, with its 1-based number.
async fn check(
    file: &InputFile,
    schema: &Schema,
    print: impl Fn(u64, &str) -> Result<(), Failure>,
) -> Result<Findings, Failure> {
    let mut findings = Findings::default();
    let mut progress = RunProgress::start("keys checked", None, None);
    let mut batches = input::read(file, schema);
    loop {
        let batch = tokio::select! {
            batch = batches.next() => batch.map_err(Failure::new)?,
            () = progress.tick() => {
                progress.print_line();
                continue;
            }
        };
        let Some(batch) = batch else {
            progress.finish();
            return Ok(findings);
        };
        for item in batch {
            progress.advance(item.size as u64);
            match item.entry {
                Ok(entry) => findings.add_entry(entry, item.size),
                Err(reason) => {
                    let problem = format!("{}: {reason}", item.position);
                    findings.invalid += 1;
                    progress.suspend(|| print(findings.invalid, &problem))?;
                    if findings.problems.len() < LISTED_MAX {
                        findings.problems.push(problem);
                    }
                }
            }
        }
    }
}

impl Findings {
    fn add_entry(&mut self, entry: Entry, size: usize) {
        let value = match &entry.content {
            RecordPayload::Properties(_) => return,
            RecordPayload::Values(values) => Some(&values[0].value),
            RecordPayload::Crdt(_) => None,
        };
        self.keys += 1;
        self.bytes += size as u64;
        if self.first_keys.len() < FIRST_KEYS {
            let text = value.and_then(|value| value.text());
            self.first_keys.push(Sample {
                value: text.map(|text| format!("{text:.200}")),
                key: entry.key,
            });
        }
    }
}
