//! After a purge, no file of the database contains a deleted value.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::mpsc::{Receiver, channel};

use quorate_rocks::Rocks;
use quorate_storage::disk::DatabaseOptions;
use quorate_storage::{Batch, CommitEvent, CommitSeq, DurabilityLevel, Family, Storage};
use tempfile::tempdir;

use crate::engine::READABLE;
use crate::large_values::{ENOUGH, noise, wait_until};

/// A value in a table, and one in a blob file.
const SIZES: [usize; 2] = [200, 40_000];
const FAMILIES: [Family; 3] = [Family::Records, Family::Hints, Family::Meta];

struct Database {
    rocks: Rocks,
    events: Receiver<CommitEvent>,
}

impl Database {
    fn open(dir: &Path) -> Self {
        let (tell, events) = channel();
        let on_event = Box::new(move |event| drop(tell.send(event)));
        let rocks = Rocks::open(
            dir,
            READABLE,
            DatabaseOptions::default(),
            &crate::engine::no_loss,
            on_event,
        )
        .unwrap();
        Database { rocks, events }
    }

    fn commit(&mut self, batch: Batch) -> CommitSeq {
        let seq = self.rocks.commit(batch, DurabilityLevel::Synced);
        assert_eq!(self.rocks.submit(), None);
        let CommitEvent::Durable(durable_up_to) = self.events.recv().unwrap() else {
            panic!("the disk has failed");
        };
        self.rocks.advance(durable_up_to);
        seq
    }

    /// Stores the values of a round. Far more of them stay than are deleted, so that the garbage
    /// alone starts no garbage collection.
    fn fill(&mut self, round: u32) {
        let mut batch = Batch::new();
        for (family, name, value) in values(round, "gone", 1).chain(values(round, "kept", 8)) {
            batch.put(family, name, value);
        }
        self.commit(batch);
    }

    fn poll(&self, seq: CommitSeq) -> bool {
        self.rocks.free_space(ENOUGH);
        self.rocks.purge_deleted_data(seq)
    }
}

/// `count` entries of each size in each family. Their values differ, and do not compress.
fn values(round: u32, name: &str, count: u32) -> impl Iterator<Item = (Family, String, Vec<u8>)> {
    let mut all = Vec::new();
    for family in FAMILIES {
        for size in SIZES {
            for number in 0..count {
                let key = format!("{name}/{round}/{size}/{number}");
                let of_key = key.bytes().map(u32::from);
                let seed = of_key.fold(family as u32, |all, b| all.wrapping_mul(257) ^ b);
                all.push((family, key, noise(seed, size)));
            }
        }
    }
    all.into_iter()
}

/// How many of the values to delete are in the files. A log splits a value into fragments, so this
/// searches for two parts of each.
fn found(dir: &Path) -> usize {
    let entries = std::fs::read_dir(dir.join("db")).unwrap();
    // RocksDB may delete a file meanwhile.
    let files: Vec<_> = entries
        .flat_map(|entry| std::fs::read(entry.unwrap().path()))
        .collect();
    let has = |part: &[u8]| {
        let mut windows = files.iter().flat_map(|file| file.windows(part.len()));
        windows.any(|window| window == part)
    };
    let gone = (0..2).flat_map(|round| values(round, "gone", 1));
    gone.filter(|(_, _, value)| has(&value[50..82]) || has(&value[150..182]))
        .count()
}

/// The values of the first round are in tables and blob files, and those of the second one in the
/// log. Returns the commit that deletes some of them.
fn with_deleted_values(dir: &Path, by_range: bool) -> (Database, CommitSeq) {
    Database::open(dir).fill(0);
    let mut db = Database::open(dir);
    db.fill(1);
    let mut batch = Batch::new();
    for (family, key, _) in (0..2).flat_map(|round| values(round, "gone", 1)) {
        if by_range {
            batch.delete_range(family, "gone", "gonf");
        } else {
            batch.delete(family, key);
        }
    }
    let seq = db.commit(batch);
    assert_eq!(found(dir), 2 * FAMILIES.len() * SIZES.len());
    (db, seq)
}

#[test]
#[ignore = "slow"]
fn no_file_contains_a_purged_value() {
    for by_range in [false, true] {
        let dir = tempdir().unwrap();
        let (db, seq) = with_deleted_values(dir.path(), by_range);
        wait_until(|| db.poll(seq), "the purge does not end");
        assert_eq!(found(dir.path()), 0);
        for (family, key, value) in (0..2).flat_map(|round| values(round, "kept", 8)) {
            assert_eq!(
                db.rocks.get(family, key.as_bytes()).unwrap().unwrap(),
                value
            );
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_purge_starts_again_after_a_restart() {
    let dir = tempdir().unwrap();
    let (db, seq) = with_deleted_values(dir.path(), false);
    assert!(!db.rocks.purge_deleted_data(seq));
    db.rocks.free_space(ENOUGH);
    db.rocks.close().unwrap();

    let mut db = Database::open(dir.path());
    let seq = db.commit(Batch::new());
    wait_until(|| db.poll(seq), "the purge does not end");
    assert_eq!(found(dir.path()), 0);
}

#[test]
#[ignore = "slow"]
fn a_purge_waits_for_the_files_of_an_iterator() {
    let dir = tempdir().unwrap();
    let (db, seq) = with_deleted_values(dir.path(), false);
    let mut visitor = |_: &[u8], _: &[u8]| {
        // The iterator keeps the two values of its family from the first round.
        let is_rest_purged = || {
            assert!(!db.poll(seq));
            found(dir.path()) <= SIZES.len()
        };
        wait_until(is_rest_purged, "the other files stay");
        assert!(!db.poll(seq));
        ControlFlow::Break(())
    };
    let visited = db.rocks.visit(Family::Records, b"", None, &mut visitor);
    visited.unwrap();
    wait_until(|| db.poll(seq), "the purge does not end");
    assert_eq!(found(dir.path()), 0);
}
