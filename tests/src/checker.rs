//! Checks the history of real processes, and stores it if a test fails.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use quorate_sim::history::{Kind, Operation};
use quorate_sim::oracle;

use crate::clients::{Client, Quorums, REPLICAS, Recorder};
pub use crate::process::BOUND;
use crate::process::wait_until;

/// Stops the clients on drop, even if the thread that waits for them has panicked.
#[derive(Debug)]
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Reads each key after all writes have ended: twice from all replicas, and once at each node.
///
/// # Panics
/// If the reads of a key do not all return the same values within [`BOUND`].
pub fn at_rest(
    client: &mut Client<'_>,
    nodes: &[usize],
    keys: &[String],
) -> BTreeMap<String, Vec<u64>> {
    let all = Quorums::of_primaries(REPLICAS, REPLICAS);
    let own = Quorums::of_primaries(REPLICAS, 1);
    let mut shown = BTreeMap::new();
    for (number, key) in keys.iter().enumerate() {
        let mut seen = Vec::new();
        let equal = wait_until(BOUND, || {
            // Read repair runs in the background after the first read. The second read shows its
            // result.
            let first = client.read(nodes[number % nodes.len()], key, all);
            let second = client.read(nodes[(number + 1) % nodes.len()], key, all);
            // Each node also responds from its own replica.
            let each = nodes.iter().map(|node| client.read(*node, key, own));
            seen = [first, second].into_iter().chain(each).collect();
            seen.iter()
                .all(|values| values.is_some() && *values == seen[0])
        });
        assert!(
            equal,
            "key {key}: {BOUND:?} after the last fault, the reads still differ: {seen:?}"
        );
        let values = seen[0].take().expect("it was answered");
        shown.insert(key.clone(), values);
    }
    shown
}

/// Returns all violations in a history.
///
/// # Panics
/// If `at_rest` lacks a key of the history.
#[must_use]
pub fn check_consistency(
    history: &[Operation],
    at_rest: &BTreeMap<String, Vec<u64>>,
) -> Vec<String> {
    let mut by_key: BTreeMap<&str, Vec<Operation>> = BTreeMap::new();
    for op in history {
        by_key.entry(&op.key).or_default().push(op.clone());
    }
    let mut found = Vec::new();
    for (key, operations) in &by_key {
        let values = at_rest.get(*key).expect("each key was read");
        found.extend(oracle::check_key(key, REPLICAS, operations, values));
    }
    for op in history {
        if let Kind::Get(shown) = &op.kind {
            let mut values = shown.clone();
            values.sort_unstable();
            values.dedup();
            if values.len() < shown.len() {
                found.push(format!(
                    "key {}: get {} shows a value twice: {shown:?}",
                    op.key, op.id
                ));
            }
        }
    }
    found
}

/// Stores the history and the logs if the test panics.
#[derive(Debug)]
pub struct SaveOnPanic<'a> {
    /// The directory with the nodes' logs.
    pub logs: PathBuf,
    /// The directory that receives the copies.
    pub to: PathBuf,
    /// The operations of all clients.
    pub recorder: &'a Recorder,
}

impl Drop for SaveOnPanic<'_> {
    fn drop(&mut self) {
        if !thread::panicking() {
            return;
        }
        let dir = &self.to;
        // Ignore errors here. A second panic would abort this process and leave its children
        // running.
        let _ = fs::create_dir_all(dir);
        let lines: Vec<String> = self
            .recorder
            .history()
            .iter()
            .map(Operation::to_json)
            .collect();
        let _ = fs::write(dir.join("history.jsonl"), lines.join("\n"));
        for entry in fs::read_dir(&self.logs).into_iter().flatten().flatten() {
            if entry.path().extension() == Some(OsStr::new("log")) {
                let _ = fs::copy(entry.path(), dir.join(entry.file_name()));
            }
        }
        eprintln!("--- history and logs are in {}", dir.display());
    }
}

/// Counts the operations for which `of` returns true.
#[must_use]
pub fn count(history: &[Operation], of: impl Fn(&Operation) -> bool) -> usize {
    history.iter().filter(|op| of(op)).count()
}
