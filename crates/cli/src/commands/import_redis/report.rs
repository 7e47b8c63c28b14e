//! The report of an import from Redis.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Instant;

use quorate_redis::{DATABASES, rejection_reason};
use serde::Serialize;
use serde_json::{Value as Json, json};

use crate::failure::Failure;
use crate::output::{self, Format, human_bytes};
use crate::progress::RunProgress;

/// Commands sent by replicas or by the import itself. Redis 6 does not count subcommands
/// separately.
const INTERNAL_COMMANDS: &[&str] = &[
    "hpttl",
    "memory",
    "memory|usage",
    "psync",
    "replconf",
    "sync",
];

/// Commands that Quorate supports only if all their keys share a hash tag.
const FOR_ONE_HASH_TAG: &str =
    "eval evalsha eval_ro evalsha_ro watch msetnx sunionstore sinterstore sdiffstore";

/// The maximum number of skipped keys in the JSON output, which is buffered in memory. The text
/// output lists all of them.
const LISTED_MAX: usize = 1_000;

/// The length at which keys are truncated in the text output.
const KEY_CHARS_MAX: usize = 200;

/// The import outcome for a key. The numeric fields hold the value's size in bytes.
pub(super) enum Outcome {
    Stored(usize),
    Unchanged(usize),
    Deleted,
    Gone,
    LeftOut(String),
}

/// The import summary, in the format of the JSON output.
#[derive(Default, Serialize)]
struct ImportStats {
    /// The number of compatible keys.
    keys: u64,
    bytes: u64,
    stored: u64,
    deleted: u64,
    skipped: u64,
    skipped_keys: Vec<Json>,
    /// Present only with `--check`.
    #[serde(skip_serializing_if = "Option::is_none")]
    rejected_commands: Option<Vec<Json>>,
    seconds: f64,
}

pub(super) struct Report {
    format: Format,
    began: Instant,
    progress: RunProgress,
    counts: ImportStats,
    /// How many keys were deleted from each database.
    deleted: BTreeMap<u32, u64>,
}

impl Report {
    /// Starts a report for an expected number of keys. With `--check`, `commands` holds the
    /// source's call count per command.
    pub(super) fn start(
        format: Format,
        keys: u64,
        commands: Option<BTreeMap<String, u64>>,
    ) -> Result<Report, Failure> {
        let mut report = Report {
            format,
            began: Instant::now(),
            progress: RunProgress::start("keys", Some(keys), None),
            counts: ImportStats::default(),
            deleted: BTreeMap::new(),
        };
        let Some(mut commands) = commands else {
            return Ok(report);
        };
        commands.retain(|name, _| !INTERNAL_COMMANDS.contains(&&**name));
        let for_one_hash_tag: Vec<_> = FOR_ONE_HASH_TAG
            .split(' ')
            .filter(|name| commands.contains_key(*name))
            .collect();
        if !for_one_hash_tag.is_empty() {
            let names = for_one_hash_tag.join(", ").to_uppercase();
            report.print(&format!(
                "note: multi-key commands in use ({names}); check that all keys in each call \
                 share a hash tag"
            ))?;
        }
        let mut rejected = Vec::new();
        for (name, calls) in commands {
            let words: Vec<_> = name.split('|').collect();
            if let Some(reason) = rejection_reason(words[0], words.get(1).copied()) {
                let command = words.join(" ").to_uppercase();
                report.print(&format!("command {command} (calls: {calls}): {reason}"))?;
                rejected.push(json!({ "command": command, "calls": calls, "reason": reason }));
            }
        }
        report.counts.rejected_commands = Some(rejected);
        Ok(report)
    }

    fn print(&self, line: &str) -> Result<(), Failure> {
        match self.format {
            Format::Table => self.progress.suspend(|| output::line(line)),
            Format::Json => Ok(()),
        }
    }

    /// Awaits `work` while printing periodic progress lines.
    pub(super) async fn await_with_progress<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                result = &mut work => return result,
                () = self.progress.tick() => self.progress.print_line(),
            }
        }
    }

    pub(super) fn count(
        &mut self,
        database: u32,
        key: &str,
        outcome: Outcome,
    ) -> Result<(), Failure> {
        self.counts.stored += u64::from(matches!(outcome, Outcome::Stored(_)));
        match outcome {
            Outcome::Stored(bytes) | Outcome::Unchanged(bytes) => {
                self.counts.keys += 1;
                self.counts.bytes += bytes as u64;
                self.progress.advance(bytes as u64);
            }
            Outcome::Deleted => *self.deleted.entry(database).or_default() += 1,
            Outcome::Gone => self.progress.advance(0),
            Outcome::LeftOut(reason) => {
                self.progress.advance(0);
                let truncated = match key.char_indices().nth(KEY_CHARS_MAX) {
                    Some((end, _)) => format!("{}…", &key[..end]),
                    None => key.to_owned(),
                };
                self.print(&format!(
                    "key '{truncated}' in database {database}: {reason}"
                ))?;
                self.record_skipped(
                    1,
                    json!({ "database": database, "key": key, "reason": reason }),
                );
            }
        }
        Ok(())
    }

    pub(super) fn skip_database(&mut self, database: u32, keys: u64) -> Result<(), Failure> {
        let reason = format!("only databases 0 to {} are supported", DATABASES - 1);
        self.print(&format!("database {database} (keys: {keys}): {reason}"))?;
        self.record_skipped(keys, json!({ "database": database, "reason": reason }));
        Ok(())
    }

    fn record_skipped(&mut self, keys: u64, entry: Json) {
        self.counts.skipped += keys;
        if self.counts.skipped_keys.len() < LISTED_MAX {
            self.counts.skipped_keys.push(entry);
        }
    }

    /// Prints the summary. Fails if any key or command is incompatible, or if `outcome` is an
    /// error.
    pub(super) fn finish(self, outcome: Result<(), Failure>) -> Result<(), Failure> {
        for (database, keys) in &self.deleted {
            self.print(&format!("database {database}: {keys} deleted"))?;
        }
        self.progress.finish();
        let seconds = self.began.elapsed().as_secs_f64();
        let counts = ImportStats {
            seconds,
            deleted: self.deleted.values().sum(),
            ..self.counts
        };
        let rejected = counts.rejected_commands.as_ref().map(Vec::len);
        outcome.map_err(|reason| match rejected {
            Some(_) => reason,
            None => Failure::new(format!(
                "{reason}\nThe import is incomplete; rerun it with --overwrite."
            )),
        })?;
        let keys = counts.keys;
        let stored = counts.stored;
        let skipped = counts.skipped;
        let result = match rejected {
            Some(rejected) => {
                format!(
                    "{keys} compatible, {skipped} incompatible; {rejected} unsupported commands"
                )
            }
            None => format!(
                "{stored} stored, {} unchanged, {} deleted, {skipped} skipped",
                keys - stored,
                counts.deleted
            ),
        };
        let all = keys + skipped;
        let bytes = human_bytes(counts.bytes);
        match self.format {
            Format::Json => output::json(&counts)?,
            Format::Table => {
                output::line(&format!("{all} keys, {bytes} in {seconds:.1} s: {result}"))?;
            }
        }
        Failure::reported_unless(skipped == 0 && rejected.unwrap_or(0) == 0)
    }
}
