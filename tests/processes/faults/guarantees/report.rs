//! Prints violations as they are found, and counts what the run has covered.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Instant;
use std::{fs, mem, thread};

use super::history::{Event, History, Key, Kind, Op, Outcome, Protocol, Workload};
use super::rules::Violation;

/// How many violations of one kind are printed and stored. Further ones are only counted.
const EXAMPLES_MAX: usize = 3;
/// How many writes each linearizable bucket must acknowledge in a run.
const CHAIN_WRITES_MIN: usize = 30;

#[derive(Default, Debug)]
struct OutcomeCounts {
    ok: usize,
    no: usize,
    rejected: usize,
    unknown: usize,
}

pub(super) struct Report {
    began: Instant,
    /// The directory with the logs of the processes.
    logs: PathBuf,
    /// The directory for histories, and for copies of the logs.
    dir: PathBuf,
    /// For each kind of violation: the seconds until the first one, and their number.
    violations: BTreeMap<String, (u64, usize)>,
    /// The examples that this round has printed.
    examples: Vec<String>,
    outcomes: BTreeMap<(Workload, Protocol), OutcomeCounts>,
    /// The acknowledged writes in each linearizable bucket.
    chain_writes: BTreeMap<Kind, usize>,
    histories: usize,
    healthy_histories: usize,
}

impl Report {
    /// `run` names the directory of the histories.
    pub(super) fn new(run: &str, logs: &Path) -> Report {
        Report {
            began: Instant::now(),
            logs: logs.to_owned(),
            dir: Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("guarantees-{run}")),
            violations: BTreeMap::new(),
            examples: Vec::new(),
            outcomes: BTreeMap::new(),
            chain_writes: BTreeMap::new(),
            histories: 0,
            healthy_histories: 0,
        }
    }

    /// Prints a violation, with the events of its key and the faults of its round.
    pub(super) fn add(
        &mut self,
        key: &Key,
        violation: &Violation,
        events: &[Event],
        history: &History,
    ) {
        let Violation { rule, witness } = violation;
        let kind = format!("{:?}, {:?}: {rule}", key.workload, key.kind);
        let first = (self.began.elapsed().as_secs(), 0);
        let (_, count) = self.violations.entry(kind.clone()).or_insert(first);
        *count += 1;
        if *count <= EXAMPLES_MAX {
            let mut lines = history.notes();
            lines.extend(events.iter().map(Event::to_string));
            lines.sort();
            let bucket = &key.bucket;
            let name = &key.name;
            let lines = lines.join("\n    ");
            let example = format!("VIOLATION {kind}\n  {bucket} {name}: {witness}\n    {lines}");
            eprintln!("{example}");
            self.examples.push(example);
        }
    }

    /// Counts a history for the linearizability checker.
    pub(super) fn count_history(&mut self, was_healthy: bool) {
        self.histories += 1;
        self.healthy_histories += usize::from(was_healthy);
    }

    /// Counts the operations of a round. Stores its history if it has an example of a violation.
    pub(super) fn end_round(&mut self, number: u32, history: &History) {
        let mut lines = history.notes();
        for key in history.keys() {
            for event in history.events(&key) {
                let counts = self
                    .outcomes
                    .entry((key.workload, event.protocol))
                    .or_default();
                match event.outcome {
                    Outcome::Ok(_) => counts.ok += 1,
                    Outcome::No => counts.no += 1,
                    Outcome::Rejected(_) => counts.rejected += 1,
                    Outcome::Unknown(_) => counts.unknown += 1,
                }
                if key.workload == Workload::Chain {
                    let writes = self.chain_writes.entry(key.kind).or_default();
                    *writes += usize::from(event.op != Op::Get && event.is_ok());
                }
                lines.push(format!("{event} [{} {}]", key.bucket, key.name));
            }
        }
        let seconds = self.began.elapsed().as_secs();
        let events = lines.len();
        let violations: usize = self.violations.values().map(|(_, count)| count).sum();
        eprintln!("round {number}, {seconds} s: {events} events, {violations} violations so far");
        if !self.examples.is_empty() {
            lines.sort();
            let text = [mem::take(&mut self.examples), lines].concat().join("\n");
            self.copy_logs();
            fs::write(self.dir.join(format!("round-{number}.txt")), text).unwrap();
        }
    }

    /// Whether each workload has succeeded over each protocol, and enough was checked.
    pub(super) fn is_conclusive(&self) -> bool {
        let mut chain_writes = self.chain_writes.values();
        (self.healthy_histories > 0 || self.histories == 0)
            && self.outcomes.values().all(|counts| counts.ok > 0)
            && chain_writes.all(|writes| *writes >= CHAIN_WRITES_MIN)
    }

    /// Prints the summary, and fails if there was a violation.
    pub(super) fn finish(&self) {
        for ((workload, protocol), counts) in &self.outcomes {
            eprintln!("{workload:?} over {protocol:?}: {counts:?}");
        }
        let healthy = self.healthy_histories;
        let all = self.histories;
        if all > 0 {
            eprintln!("{healthy} of {all} histories were healthy, and checked for linearizability");
        }
        for (kind, writes) in &self.chain_writes {
            eprintln!("the linearizable bucket of kind {kind:?} has acknowledged {writes} writes");
        }
        for (kind, (seconds, count)) in &self.violations {
            eprintln!("FOUND {kind} ({count} keys, the first after {seconds} s)");
        }
        assert!(self.violations.is_empty(), "see {}", self.dir.display());
        assert!(self.is_conclusive(), "too few operations have succeeded");
    }

    /// Ignores errors, because a second panic would leave the processes running.
    fn copy_logs(&self) {
        let _ = fs::create_dir_all(&self.dir);
        for entry in fs::read_dir(&self.logs).into_iter().flatten().flatten() {
            if entry.path().extension().is_some_and(|end| end == "log") {
                let _ = fs::copy(entry.path(), self.dir.join(entry.file_name()));
            }
        }
    }
}

impl Drop for Report {
    fn drop(&mut self) {
        if thread::panicking() {
            self.copy_logs();
        }
    }
}
