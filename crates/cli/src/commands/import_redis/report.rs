//! The report of an import from Redis.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Instant;

use quorate_redis::{DATABASES, rejection_of};
use serde::Serialize;
use serde_json::{Value as Json, json};

use crate::failure::Failure;
use crate::output::{self, Format, human_bytes};
use crate::progress::RunProgress;

/// Replicas and the import itself send these commands. Redis 6 counts no subcommands.
const NOT_OF_APPLICATIONS: &[&str] = &[
    "hpttl",
    "memory",
    "memory|usage",
    "psync",
    "replconf",
    "sync",
];

/// Quorate has these commands, but only for the keys of one hash tag.
const FOR_ONE_HASH_TAG: &str =
    "eval evalsha eval_ro evalsha_ro watch msetnx sunionstore sinterstore sdiffstore";

/// How many keys the JSON document names, because it is kept in memory. The text names all.
const LISTED_MAX: usize = 1_000;

/// How much of a key the text shows.
const KEY_CHARS_MAX: usize = 200;

/// The import outcome for a key. The numbers are its size in bytes.
pub(super) enum Outcome {
    Stored(usize),
    Unchanged(usize),
    Deleted,
    Gone,
    LeftOut(String),
}

/// The members of the JSON document.
#[derive(Default, Serialize)]
struct ImportStats {
    /// The keys that fit.
    keys: u64,
    bytes: u64,
    stored: u64,
    deleted: u64,
    skipped: u64,
    skipped_keys: Vec<Json>,
    /// Only for a check.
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
    /// Expects so many keys. A check also passes the commands that the source has run.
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
        commands.retain(|name, _| !NOT_OF_APPLICATIONS.contains(&&**name));
        let for_one_hash_tag = FOR_ONE_HASH_TAG.split(' ');
        let for_one_hash_tag =
            Vec::from_iter(for_one_hash_tag.filter(|name| commands.contains_key(*name)));
        if !for_one_hash_tag.is_empty() {
            let names = for_one_hash_tag.join(", ").to_uppercase();
            report.print(&format!(
                "note: multi-key commands in use ({names}); check that all keys in each call \
                 share a hash tag"
            ))?;
        }
        let mut rejected = Vec::new();
        for (name, calls) in commands {
            let words = Vec::from_iter(name.split('|'));
            if let Some(why) = rejection_of(words[0], words.get(1).copied()) {
                let command = words.join(" ").to_uppercase();
                report.print(&format!("command {command} (calls: {calls}): {why}"))?;
                rejected.push(json!({ "command": command, "calls": calls, "reason": why }));
            }
        }
        report.counts.rejected_commands = Some(rejected);
        Ok(report)
    }

    fn print(&self, line: &str) -> Result<(), Failure> {
        match self.format {
            Format::Table => self.progress.above(|| output::line(line)),
            Format::Json => Ok(()),
        }
    }

    /// Waits for `work`, and shows the progress meanwhile.
    pub(super) async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                result = &mut work => return result,
                () = self.progress.due() => self.progress.print_line(),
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
            Outcome::LeftOut(why) => {
                self.progress.advance(0);
                let shown = match key.char_indices().nth(KEY_CHARS_MAX) {
                    Some((end, _)) => format!("{}…", &key[..end]),
                    None => key.to_owned(),
                };
                self.print(&format!("key '{shown}' in database {database}: {why}"))?;
                self.leave_out(
                    1,
                    json!({ "database": database, "key": key, "reason": why }),
                );
            }
        }
        Ok(())
    }

    pub(super) fn leave_out_database(&mut self, database: u32, keys: u64) -> Result<(), Failure> {
        let why = format!("only databases 0 to {} are supported", DATABASES - 1);
        self.print(&format!("database {database} (keys: {keys}): {why}"))?;
        self.leave_out(keys, json!({ "database": database, "reason": why }));
        Ok(())
    }

    fn leave_out(&mut self, keys: u64, entry: Json) {
        self.counts.skipped += keys;
        if self.counts.skipped_keys.len() < LISTED_MAX {
            self.counts.skipped_keys.push(entry);
        }
    }

    /// Prints the result. Fails if something does not fit, or if the run has `ended` early.
    pub(super) fn finish(self, ended: Result<(), Failure>) -> Result<(), Failure> {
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
        ended.map_err(|why| match rejected {
            Some(_) => why,
            None => Failure::new(format!(
                "{why}\nThe import is incomplete; rerun it with --overwrite."
            )),
        })?;
        let (keys, stored, skipped) = (counts.keys, counts.stored, counts.skipped);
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
        let (all, bytes) = (keys + skipped, human_bytes(counts.bytes));
        match self.format {
            Format::Json => output::json(&counts)?,
            Format::Table => {
                output::line(&format!("{all} keys, {bytes} in {seconds:.1} s: {result}"))?;
            }
        }
        Failure::reported_unless(skipped == 0 && rejected.unwrap_or(0) == 0)
    }
}
