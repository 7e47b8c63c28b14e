//! Long tests of linearizable buckets, which only `scripts/test --all` runs.
//!
//! ```text
//! cargo test --profile checked --features long-tests --test processes guarantees::release_gate \
//!     -- --ignored --nocapture --test-threads 1
//! ```

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use quorate_tests::checker::StopOnDrop;
use quorate_tests::{run, wait_until};

use super::consensus::{CLOCK_OFFSETS, CYCLE, Fault, FaultInjector, NODES, shift_clock};
use super::history::{History, Kind};
use super::{BOUND, chains};
use crate::faults::from_environment;

/// The default duration of the faults for each lock.
const SECONDS: u64 = 120;
const HOLDERS: usize = 8;
/// On average, the lock must be acquired once in this time. A failed release costs a whole lease.
const SECONDS_PER_TURN_MAX: u64 = 10;
/// The directory of this file.
const HERE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../tests/processes/faults/guarantees/release_gate"
);
/// The critical section. Its arguments are the file, the holder, and the seconds to stay. The
/// kernel's `flock` detects an overlap, and ends with its process, even if that is killed.
const GUARDED: &str = r#"exec 9>>"$1"
flock --nonblock 9 || { echo "overlap $2 $(date -u +%T.%3N)" >&9; exit; }
echo "$2" >&9
exec sleep "$3""#;

/// Shows that the workload and the check can find what linearizable buckets prevent.
#[test]
#[ignore = "takes up to two minutes"]
fn an_ordinary_bucket_fails_the_check() {
    let (mut faults, endpoints) = FaultInjector::start(3, vec![Fault::CutLink]);
    chains::create_buckets(&endpoints, "eventual");
    let began = Instant::now();
    for number in 1.. {
        let history = History::default();
        let found = chains::violations(&mut faults.run_round(number, &endpoints, &history));
        let time = began.elapsed();
        assert!(time < Duration::from_secs(120), "no write had two winners");
        // The other rules do not count, because ordinary buckets break them without any fault.
        if let Some((key, fork)) = found.iter().find(|(_, one)| one.rule == chains::FORK) {
            eprintln!("after {time:.0?}, {}: {fork:?}", key.bucket);
            return;
        }
    }
}

#[test]
#[ignore = "takes minutes, and installs packages for Python"]
fn the_lock_of_redis_py_has_one_holder() {
    guard_with_library("redis-py");
}

#[test]
#[ignore = "takes minutes, and installs packages for Python"]
fn redlock_has_one_holder() {
    guard_with_library("redlock");
}

/// The clocks of one node and of half of the holders are wrong. Some commands outlast the lease.
/// The cluster has grown from one node.
#[test]
#[ignore = "takes minutes"]
fn quorate_lock_has_one_holder() {
    let (mut faults, endpoints) = FaultInjector::start_grown(1, NODES, CYCLE.to_vec());
    chains::create_buckets(&endpoints, "linearizable");
    let bucket = chains::bucket(Kind::MultiValue);
    let arguments = [
        "lock",
        &bucket,
        "file",
        "--lease",
        "3s",
        "--timeout",
        "10s",
        "--",
    ];
    let lock = |holder: usize| {
        let mut lock = faults.cluster.command(&arguments);
        if let Some(offset) = CLOCK_OFFSETS.get(holder % 4) {
            shift_clock(&faults.cluster, &mut lock, *offset);
        }
        lock
    };
    let locks = (0..HOLDERS).map(lock).collect();
    guard_a_file(&mut faults, locks);
}

/// The leases of these libraries depend on the clocks of the nodes, so the clocks stay right.
fn guard_with_library(library: &str) {
    let mut cycle = CYCLE.to_vec();
    cycle.retain(|fault| *fault != Fault::WrongClock);
    let python = python();
    let (mut faults, endpoints) = FaultInjector::start(NODES, cycle);
    chains::create_buckets(&endpoints, "linearizable");
    let lock = |_| {
        let mut lock = Command::new(python);
        lock.arg(format!("{HERE}/with_lock.py"));
        lock.arg(library).arg(endpoints.redis.join(","));
        lock
    };
    guard_a_file(&mut faults, (0..HOLDERS).map(lock).collect());
}

/// Installs the libraries into a virtual environment, and returns its interpreter.
fn python() -> &'static Path {
    static PYTHON: OnceLock<PathBuf> = OnceLock::new();
    PYTHON.get_or_init(|| {
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("locks-python");
        let _ = run(Command::new("python3").args(["-m", "venv"]).arg(&dir)).expect(0);
        let requirements = format!("{HERE}/requirements.txt");
        let mut pip = Command::new(dir.join("bin/pip"));
        let _ = run(pip.args(["install", "--quiet", "-r", &requirements])).expect(0);
        dir.join("bin/python")
    })
}

/// Runs each of these commands again and again during faults. Each takes a lock, and runs the
/// command in its further arguments.
fn guard_a_file(faults: &mut FaultInjector, locks: Vec<Command>) {
    let seconds = from_environment("QUORATE_FAULTS_SECONDS", SECONDS);
    let file = faults.cluster.dir().join("guarded");
    let read = || fs::read_to_string(&file).unwrap_or_default();
    let history = History::default();
    let ended = AtomicBool::new(false);
    let (during_faults, goes_on) = thread::scope(|scope| {
        let _stop = StopOnDrop(&ended);
        for (holder, mut lock) in locks.into_iter().enumerate() {
            let stay = if holder == 0 { "4" } else { "0.2" };
            lock.args(["sh", "-c", GUARDED, "sh"]).arg(&file);
            lock.arg(holder.to_string()).arg(stay);
            let ended = &ended;
            scope.spawn(move || {
                while !ended.load(Ordering::Relaxed) {
                    let done = run(&mut lock);
                    if done.code != Some(0) {
                        eprintln!("holder {holder}: {:?} {}", done.code, done.stderr.trim());
                    }
                    thread::sleep(Duration::from_millis(100));
                }
            });
        }
        faults.run(Duration::from_secs(seconds), &history);
        let text = read();
        let goes_on = wait_until(BOUND, || read().len() > text.len());
        (text, goes_on)
    });

    let turns = during_faults.lines().count() as u64;
    let holders = during_faults.lines().collect::<BTreeSet<_>>().len();
    eprintln!("{turns} turns of {holders} holders: {:?}", faults.counts);
    let text = read();
    let overlaps: Vec<_> = text
        .lines()
        .filter(|line| line.starts_with("overlap"))
        .collect();
    assert!(overlaps.is_empty(), "{overlaps:#?} {:#?}", history.notes());
    assert!(goes_on, "no client gets the lock after the faults");
    let is_enough = holders > 1 && turns >= seconds / SECONDS_PER_TURN_MAX;
    assert!(is_enough, "too few turns during the faults");
}
