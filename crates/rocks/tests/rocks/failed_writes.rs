//! A failed file operation never damages the data directory.
//!
//! Each trial runs a workload in a child process, in which `failing_disk.c` fails one operation, or
//! all from that one on. The directory must then open without a loss, and have every acknowledged
//! commit.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;
use std::{env, thread};

use quorate_rocks::Rocks;
use quorate_storage::disk::{DataLoss, DatabaseOptions, Durability};
use quorate_storage::{Batch, CommitEvent, DiskSpace, DurabilityLevel, Family, Storage};
use rustix::io::Errno;
use tempfile::{TempDir, tempdir};

use crate::engine::{READABLE, TIMEOUT, no_loss};
use crate::fault_matrix::copy;
use crate::large_values::{files, noise, wait_until};

/// Each commit overwrites one of this many records, whose values go to blob files.
const KEYS: u32 = 4;
const VALUE_BYTES: usize = 20_000;
/// This many commits fill the memtable of `Records`. The next one starts its flush.
const COMMITS_PER_MEMTABLE: u32 = 12;
const NEARLY_FULL: DiskSpace = DiskSpace {
    free_bytes: 1 << 30,
    is_nearly_full: true,
};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Workload {
    Flush,
    Compaction,
    Reclamation,
    Shutdown,
}

/// What the engine does between the fault and its shutdown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum NextStep {
    Nothing,
    Write,
    Reclaim,
    /// Gives RocksDB time to resume by itself, and then writes and reclaims space.
    Resume,
}

const DURABILITIES: [Durability; 2] = [Durability::Fsync, Durability::Os];
const WORKLOADS: [Workload; 4] = [
    Workload::Flush,
    Workload::Compaction,
    Workload::Reclamation,
    Workload::Shutdown,
];
const NEXT_STEPS: [NextStep; 4] = [
    NextStep::Nothing,
    NextStep::Write,
    NextStep::Reclaim,
    NextStep::Resume,
];

/// RocksDB sleeps for a second after a failed background job. Only a write could tell whether it
/// has resumed since, but a write that comes too early fails the engine.
const RESUME_WAIT: Duration = Duration::from_millis(1500);

/// The parameters of a child process. `failing_disk.c` describes those of the fault.
#[derive(Clone, Copy, Debug)]
struct Trial {
    durability: Durability,
    workload: Workload,
    next_step: NextStep,
    errno: Errno,
    filter: &'static str,
    index: usize,
    lasts: bool,
    delay: Duration,
    resume_wait: Duration,
}

impl Trial {
    /// A trial in which the first operation that matches `filter` finds the disk full.
    fn new(workload: Workload, filter: &'static str) -> Self {
        Self {
            durability: Durability::Os,
            workload,
            next_step: NextStep::Nothing,
            errno: Errno::NOSPC,
            filter,
            index: 0,
            lasts: false,
            delay: Duration::ZERO,
            resume_wait: RESUME_WAIT,
        }
    }
}

/// An open database. Commit `i` writes its number to three families.
struct Engine {
    rocks: Rocks,
    events: Receiver<CommitEvent>,
    acknowledged: u32,
    has_failed: bool,
}

impl Engine {
    fn open(dir: &Path, durability: Durability) -> Self {
        let (sender, events) = channel();
        let on_event = Box::new(move |event| drop(sender.send(event)));
        let rocks = Rocks::open(dir, READABLE, options(durability), &no_loss, on_event).unwrap();
        Self {
            acknowledged: stored_commits(&rocks).unwrap(),
            rocks,
            events,
            has_failed: false,
        }
    }

    fn write(&mut self, count: u32) {
        for _ in 0..count {
            let commit = self.acknowledged;
            let mut batch = Batch::new();
            batch.put(
                Family::Records,
                record_key(commit),
                noise(commit, VALUE_BYTES),
            );
            batch.put(Family::Trees, commit.to_be_bytes().to_vec(), "leaf");
            batch.put(Family::Meta, "commits", (commit + 1).to_string());
            self.commit(batch, DurabilityLevel::Written);
            self.acknowledged += u32::from(!self.has_failed);
        }
    }

    /// Runs the maintenance of one second, and waits for it.
    fn reclaim(&mut self) {
        self.rocks.free_space(NEARLY_FULL);
        self.commit(Batch::new(), DurabilityLevel::Synced);
    }

    fn commit(&mut self, batch: Batch, level: DurabilityLevel) {
        if self.has_failed {
            return;
        }
        self.rocks.commit(batch, level);
        let event = self.rocks.submit();
        match event.unwrap_or_else(|| self.events.recv_timeout(TIMEOUT).unwrap()) {
            CommitEvent::Durable(watermark) => self.rocks.advance(watermark),
            CommitEvent::DiskFailed(_) => self.has_failed = true,
        }
    }
}

fn options(durability: Durability) -> DatabaseOptions {
    DatabaseOptions {
        durability,
        write_buffer_bytes: 1 << 20,
        ..DatabaseOptions::default()
    }
}

fn record_key(commit: u32) -> Vec<u8> {
    (commit % KEYS).to_be_bytes().to_vec()
}

fn stored_commits(rocks: &Rocks) -> Fallible<u32> {
    match rocks.get(Family::Meta, b"commits")? {
        Some(count) => Ok(str::from_utf8(&count)?.parse()?),
        None => Ok(0),
    }
}

type Fallible<T> = Result<T, Box<dyn std::error::Error>>;

/// Opens the blob files whose footer is missing. A footer starts with the header's magic number.
fn incomplete_blobs(dir: &Path) -> Fallible<Vec<File>> {
    let mut incomplete = Vec::new();
    for path in files(dir, "blob") {
        let bytes = fs::read(&path)?;
        if bytes.len() < 62 || bytes[bytes.len() - 32..][..4] != bytes[..4] {
            incomplete.push(File::open(path)?);
        }
    }
    Ok(incomplete)
}

/// Checks that a directory opens, that this deletes its incomplete blob files, and that its
/// families agree on all acknowledged commits.
fn verify(dir: &Path, acknowledged: u32) -> Fallible<()> {
    let incomplete = incomplete_blobs(dir)?;
    let on_loss = |loss: &DataLoss| Err(std::io::Error::other(format!("{loss:?}")));
    let options = options(Durability::Os);
    let rocks = Rocks::open(dir, READABLE, options, &on_loss, Box::new(drop))?;
    for blob in incomplete {
        if blob.metadata()?.nlink() > 0 {
            return Err("an incomplete blob file remains".into());
        }
    }
    let commits = stored_commits(&rocks)?;
    let leaves = rocks.scan(Family::Trees, b"", None, usize::MAX)?.len();
    if commits < acknowledged || leaves != commits as usize {
        return Err(format!("{commits} commits, {leaves} leaves, {acknowledged} expected").into());
    }
    for commit in commits - KEYS..commits {
        let record = rocks.get(Family::Records, &record_key(commit))?;
        if record != Some(noise(commit, VALUE_BYTES).into()) {
            return Err(format!("wrong record for commit {commit}").into());
        }
    }
    Ok(())
}

/// Returns the choice that an environment variable names.
fn parameter<T: std::fmt::Debug>(variable: &str, choices: impl IntoIterator<Item = T>) -> T {
    let name = env::var(variable).unwrap();
    choices
        .into_iter()
        .find(|choice| format!("{choice:?}") == name)
        .unwrap()
}

/// The entry point of a trial's child process. Does nothing in an ordinary test run.
#[test]
fn child_process_main() {
    if let Some(dir) = env::var_os("FAULT_DIR") {
        run_child(Path::new(&dir));
    }
}

/// Runs a trial's workload, and adds its progress to the trace.
fn run_child(dir: &Path) {
    let trace_path = PathBuf::from(env::var_os("FAULT_TRACE").unwrap());
    let has_fault = || fs::read_to_string(&trace_path).unwrap().contains("FAILS");
    // Only `full_disk_can_free_space` needs a workload to continue after the fault.
    let ends_early = || has_fault() && env::var("FAULT_FILTER").unwrap() != "OPTIONS";
    let workload = parameter("WORKLOAD", WORKLOADS);
    let mut engine = Engine::open(dir, parameter("DURABILITY", DURABILITIES));
    let old_tables = files(dir, "sst");
    let is_compacted = || old_tables.iter().any(|table| !table.exists());
    let old_blobs = files(dir, "blob");
    engine.write(match workload {
        Workload::Flush | Workload::Compaction => COMMITS_PER_MEMTABLE,
        // With only the first key, the new table would not overlap the old one.
        Workload::Reclamation | Workload::Shutdown => 2,
    });

    let mut trace = File::options()
        .create(true)
        .append(true)
        .open(&trace_path)
        .unwrap();
    match workload {
        Workload::Flush => {
            engine.write(1);
            let is_flushed = || engine.rocks.stats().level0_files == 2;
            wait_until(|| ends_early() || is_flushed(), "no flush");
        }
        Workload::Compaction => {
            engine.write(1);
            wait_until(|| ends_early() || is_compacted(), "no compaction");
        }
        Workload::Reclamation => {
            engine.reclaim();
            wait_until(|| ends_early() || is_compacted(), "no compaction");
            // Only half of the old blob file is overwritten, so this needs a collection.
            if !ends_early() {
                engine.reclaim();
            }
            let is_freed = || ends_early() || old_blobs.iter().all(|blob| !blob.exists());
            wait_until(is_freed, "no space was freed");
        }
        Workload::Shutdown => {}
    }
    if has_fault() {
        match parameter("NEXT_STEP", NEXT_STEPS) {
            NextStep::Nothing => {}
            NextStep::Write => engine.write(1),
            NextStep::Reclaim => engine.reclaim(),
            NextStep::Resume => {
                let wait_ms = env::var("RESUME_WAIT_MS").unwrap().parse().unwrap();
                thread::sleep(Duration::from_millis(wait_ms));
                engine.write(1);
                engine.reclaim();
                engine.write(1);
                if !engine.has_failed {
                    trace.write_all(b"resumed\n").unwrap();
                }
            }
        }
    }
    trace.write_all(b"shutdown\n").unwrap();
    let _ = engine.rocks.close();
    writeln!(trace, "{}", engine.acknowledged).unwrap();
}

#[test]
fn child_process_works_without_a_fault() {
    let trial = Trial::new(Workload::Shutdown, "no such operation");
    let trace = Fixture::new(trial.workload).run(trial);
    assert!(trace.contains("rename /db/LAST_RUN\n"), "{trace}");
}

/// The compiled library, and the directory from which each trial starts.
struct Fixture {
    library: TempDir,
    template: TempDir,
}

impl Fixture {
    fn new(workload: Workload) -> Self {
        let library = tempdir().unwrap();
        let status = Command::new("cc")
            .args(["-shared", "-fPIC", "-o"])
            .arg(library.path().join("disk.so"))
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/rocks/failing_disk.c"))
            .arg("-ldl")
            .status();
        assert!(status.unwrap().success());

        // Each run leaves a level-0 file per family. The fourth one starts a compaction.
        let template = tempdir().unwrap();
        let runs = if workload == Workload::Compaction {
            3
        } else {
            1
        };
        for _ in 0..runs {
            let mut engine = Engine::open(template.path(), Durability::Os);
            engine.write(KEYS);
            engine.rocks.close().unwrap();
        }
        Self { library, template }
    }

    /// Runs a trial, and verifies its directory. Returns the trace.
    fn run(&self, trial: Trial) -> String {
        let data = copy(self.template.path());
        let dir = data.path().canonicalize().unwrap();
        let scratch = tempdir().unwrap();
        let trace_path = scratch.path().join("trace");
        let output = Command::new(env::current_exe().unwrap())
            .args(["--exact", "failed_writes::child_process_main"])
            .env("LD_PRELOAD", self.library.path().join("disk.so"))
            .env("DURABILITY", format!("{:?}", trial.durability))
            .env("WORKLOAD", format!("{:?}", trial.workload))
            .env("NEXT_STEP", format!("{:?}", trial.next_step))
            .env("RESUME_WAIT_MS", trial.resume_wait.as_millis().to_string())
            .env("FAULT_DIR", &dir)
            .env("FAULT_TRACE", &trace_path)
            .env("FAULT_ERRNO", trial.errno.raw_os_error().to_string())
            .env("FAULT_FILTER", trial.filter)
            .env("FAULT_INDEX", trial.index.to_string())
            .env("FAULT_LASTS", trial.lasts.to_string())
            .env("FAULT_DELAY_US", trial.delay.as_micros().to_string())
            .output()
            .unwrap();
        let trace = fs::read_to_string(trace_path).unwrap_or_default();
        assert!(output.status.success(), "{trial:?}: {output:?}\n{trace}");
        let acknowledged = trace.lines().find_map(|line| line.parse().ok()).unwrap();
        if let Err(error) = verify(&dir, acknowledged) {
            panic!("{trial:?}: {error}\n{trace}");
        }
        trace
    }
}

/// Runs a trial whose fault must occur, and returns its trace.
fn run_with_fault(trial: Trial) -> String {
    let trace = Fixture::new(trial.workload).run(trial);
    assert!(trace.contains("FAILS"), "{trace}");
    trace
}

/// Repeats a trial with longer and longer waits, until `wanted` follows the fault in its trace.
fn run_until_fault_precedes(wanted: &str, mut trial: Trial) {
    loop {
        let trace = run_with_fault(trial);
        let (_, after_fault) = trace.split_once("FAILS").unwrap();
        if after_fault.contains(wanted) {
            return;
        }
        assert!(
            trial.resume_wait < TIMEOUT,
            "no {wanted:?} after the fault:\n{trace}"
        );
        trial.delay *= 2;
        trial.resume_wait *= 2;
    }
}

const MANIFEST_WRITE: &str = "write /db/MANIFEST";
const MANIFEST_SYNC: &str = "sync /db/MANIFEST";

/// Returns a trial in which the disk stays full from the workload's last matching operation on.
fn last_operation_fails(workload: Workload, filter: &'static str) -> Trial {
    let trace = Fixture::new(workload).run(Trial::new(workload, "no such operation"));
    let (work, _) = trace.split_once("shutdown\n").unwrap();
    Trial {
        index: work.matches(filter).count() - 1,
        lasts: true,
        ..Trial::new(workload, filter)
    }
}

/// The first record names the new table.
#[test]
fn full_disk_between_two_manifest_records_of_a_flush_keeps_the_new_table() {
    run_with_fault(Trial {
        next_step: NextStep::Reclaim,
        ..last_operation_fails(Workload::Flush, MANIFEST_WRITE)
    });
}

/// The failed compaction leaves a backlog, for which a shutdown sets an option.
#[test]
fn shutdown_after_a_failed_manifest_write_keeps_the_new_table() {
    let trial = last_operation_fails(Workload::Compaction, MANIFEST_SYNC);
    for next_step in [NextStep::Nothing, NextStep::Write] {
        run_with_fault(Trial { next_step, ..trial });
    }
}

/// The option is set while the MANIFEST write is still in flight, so the engine looks healthy.
#[test]
fn manifest_write_that_fails_while_an_option_is_set_keeps_the_new_table() {
    let trial = last_operation_fails(Workload::Flush, MANIFEST_SYNC);
    for errno in [Errno::IO, Errno::NOSPC] {
        let trial = Trial {
            errno,
            next_step: NextStep::Reclaim,
            delay: Duration::from_millis(300),
            ..trial
        };
        // If the write fails before the engine's first check, no option is set.
        run_until_fault_precedes("create /db/OPTIONS", trial);
    }
}

#[test]
fn writes_survive_after_rocksdb_resumes_from_a_failed_background_job() {
    for trial in [
        Trial::new(Workload::Flush, ".sst"),
        last_operation_fails(Workload::Flush, MANIFEST_WRITE),
        last_operation_fails(Workload::Compaction, MANIFEST_SYNC),
    ] {
        let trial = Trial {
            next_step: NextStep::Resume,
            lasts: false,
            ..trial
        };
        run_until_fault_precedes("resumed\n", trial);
    }
}

#[test]
fn start_deletes_the_blob_file_of_a_failed_garbage_collection() {
    let workload = Workload::Reclamation;
    let trace = Fixture::new(workload).run(Trial::new(workload, "no such operation"));
    let needs_space = ["create", "write", "sync", "truncate"];
    let operations: Vec<_> = trace
        .lines()
        .filter(|line| line.ends_with(".blob"))
        .filter_map(|line| line.split(' ').next())
        .filter(|operation| needs_space.contains(operation))
        .collect();
    // The flush creates the first blob file, and the collection the second one.
    let second_creation = 1 + operations[1..]
        .iter()
        .position(|op| *op == "create")
        .unwrap();
    run_with_fault(Trial {
        index: second_creation + 1,
        lasts: true,
        ..Trial::new(workload, ".blob")
    });
}

#[test]
fn failed_engine_is_not_flushed_at_shutdown() {
    for durability in DURABILITIES {
        let trace = run_with_fault(Trial {
            durability,
            errno: Errno::IO,
            ..Trial::new(Workload::Flush, ".log")
        });
        let (_, shutdown) = trace.split_once("shutdown\n").unwrap();
        assert!(!shutdown.contains("create"), "{trace}");
    }
}

/// Another flush would start a WAL file that skips the unused one, which looks like a loss.
#[test]
fn no_flush_follows_the_failed_creation_of_a_wal_file() {
    let trace = run_with_fault(Trial {
        next_step: NextStep::Reclaim,
        // The first write is the file check's, to the old WAL file.
        index: 1,
        ..Trial::new(Workload::Reclamation, "write /db/0")
    });
    let (before, _) = trace.split_once(".log FAILS").unwrap();
    assert!(before.contains("OPTIONS"), "{trace}");
}

/// RocksDB reports an error for every option that it cannot save in its OPTIONS file.
#[test]
fn full_disk_can_free_space() {
    run_with_fault(Trial {
        lasts: true,
        ..Trial::new(Workload::Reclamation, "OPTIONS")
    });
}

mod release_gate {
    use super::*;

    /// RocksDB sleeps for a second after a failed background job, so trials run in parallel.
    const THREADS: usize = 12;

    /// Fails each operation in turn, until the workload has no more. Returns their number.
    fn fail_each_operation(fixture: &Fixture, base: Trial) -> usize {
        let fail_share = |first: usize| {
            let mut faults = 0;
            for index in (first..).step_by(THREADS) {
                let trial = Trial {
                    index,
                    next_step: NEXT_STEPS[index % NEXT_STEPS.len()],
                    ..base
                };
                let trace = fixture.run(trial);
                let (work, shutdown) = trace.split_once("shutdown\n").unwrap();
                let operations = match trial.workload {
                    Workload::Shutdown => shutdown,
                    _ => work,
                };
                if !operations.contains("FAILS") {
                    break;
                }
                faults += 1;
            }
            faults
        };
        thread::scope(|scope| {
            let threads: Vec<_> = (0..THREADS)
                .map(|first| scope.spawn(move || fail_share(first)))
                .collect();
            threads.into_iter().map(|t| t.join().unwrap()).sum()
        })
    }

    fn sweep(workload: Workload) {
        let fixture = Fixture::new(workload);
        for durability in DURABILITIES {
            // RocksDB resumes by itself only after a full disk has space again.
            for (errno, lasts) in [
                (Errno::NOSPC, false),
                (Errno::NOSPC, true),
                (Errno::IO, false),
            ] {
                let base = Trial {
                    durability,
                    errno,
                    lasts,
                    ..Trial::new(workload, "")
                };
                let faults = fail_each_operation(&fixture, base);
                println!("{workload:?}, {durability:?}, {errno}, lasts={lasts}: {faults}");
                assert!(faults >= 10, "the library missed most operations");
            }
        }
    }

    #[test]
    #[ignore = "takes minutes"]
    fn each_operation_of_a_flush_can_fail() {
        sweep(Workload::Flush);
    }

    #[test]
    #[ignore = "takes minutes"]
    fn each_operation_of_a_compaction_can_fail() {
        sweep(Workload::Compaction);
    }

    #[test]
    #[ignore = "takes minutes"]
    fn each_operation_of_a_space_reclamation_can_fail() {
        sweep(Workload::Reclamation);
    }

    #[test]
    #[ignore = "takes minutes"]
    fn each_operation_of_a_shutdown_can_fail() {
        sweep(Workload::Shutdown);
    }
}
