//! The encoding of rows. The rows of all releases must keep their encoding and their meaning.
//!
//! Short scenarios write every kind of row. The rows also depend on random numbers and on the
//! number of commits, so other changes of the node can change them.

mod file;
mod interrupted;
mod values;

use std::collections::BTreeMap;
use std::fs;

use bytes::Bytes;
use quorate_causal::{DotSet, Record};
use quorate_node::Limits;
use quorate_protocol::{AcceptorRow, BucketEntry, LayoutHistoryEntry, LiveLayouts, Promise};
use quorate_storage::memory::MemoryDisk;
use quorate_storage::{Batch, DurabilityLevel, Family, HEAD_FORMAT, Storage as _};

use self::file::{golden_file, hex, load, release_files, to_text};
use crate::harness::*;

const UPDATE: &str = "QUORATE_UPDATE_GOLDEN";

/// The checks also run on the rows of releases, so keep the names, keys and values that they
/// expect.
const SCENARIOS: [Scenario; 10] = [
    Scenario {
        name: "values",
        write: values::write,
        check: values::check,
    },
    Scenario {
        name: "bucket purge",
        write: interrupted::write_bucket_purge,
        check: interrupted::check_bucket_purge,
    },
    Scenario {
        name: "keyspace purge",
        write: interrupted::write_keyspace_purge,
        check: interrupted::check_keyspace_purge,
    },
    Scenario {
        name: "tombstone gc",
        write: interrupted::write_tombstone_gc,
        check: interrupted::check_tombstone_gc,
    },
    Scenario {
        name: "corrupt key",
        write: interrupted::write_corrupt_key,
        check: interrupted::check_corrupt_key,
    },
    Scenario {
        name: "wrong clock",
        write: interrupted::write_wrong_clock,
        check: interrupted::check_wrong_clock,
    },
    Scenario {
        name: "stream",
        write: interrupted::write_stream,
        check: interrupted::check_stream,
    },
    Scenario {
        name: "adopted dots",
        write: interrupted::write_adopted_dots,
        check: interrupted::check_adopted_dots,
    },
    Scenario {
        name: "collection at level 1",
        write: values::write_at_level_1,
        check: values::check_at_level_1,
    },
    Scenario {
        name: "seal",
        write: interrupted::write_seal,
        check: interrupted::check_seal,
    },
];

struct Scenario {
    name: &'static str,
    /// Runs a new cluster, and returns the rows that it leaves.
    write: fn() -> Rows,
    /// Starts nodes on the rows, and checks that they understand them.
    check: fn(&Rows),
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Row {
    family: Family,
    key: Bytes,
    value: Bytes,
}

/// Distinct rows, each with the nodes that store it.
type Rows = BTreeMap<Row, Vec<usize>>;

/// The rows of each scenario, by its name.
type Samples = BTreeMap<String, Rows>;

#[test]
fn the_encoding_of_rows_does_not_change() {
    let samples: Samples = SCENARIOS
        .iter()
        .map(|scenario| (scenario.name.to_owned(), (scenario.write)()))
        .collect();
    // The golden file must equal these rows, so it also has every kind.
    assert_every_kind(&samples);
    // Check this before any rewrite, so that a rewrite cannot accept a new encoding.
    for file in &release_files() {
        assert_same_encoding(&load(file), &samples);
    }
    let written = to_text(&samples);
    let file = golden_file();
    if std::env::var_os(UPDATE).is_some() {
        fs::write(&file, &written).unwrap();
    }
    let golden = fs::read_to_string(&file).unwrap_or_default();
    let how = format!("if the change is intended: {UPDATE}=1 cargo test -p quorate-node golden");
    for (line, (golden, written)) in golden.lines().zip(written.lines()).enumerate() {
        assert_eq!(golden, written, "line {} of rows.txt; {how}", line + 1);
    }
    let lines = (golden.lines().count(), written.lines().count());
    assert_eq!(lines.0, lines.1, "lines of rows.txt; {how}");
    // The next release keeps this file, so it must pass the check for releases.
    assert_same_encoding(&load(&file), &samples);
}

#[test]
fn rows_of_all_releases_are_understood() {
    let mut files = release_files();
    // During an update, the other test is rewriting the golden file.
    if std::env::var_os(UPDATE).is_none() {
        files.push(golden_file());
    }
    for file in files {
        for (name, rows) in load(&file) {
            println!("loading `{name}` from {}", file.display());
            let scenario = SCENARIOS.iter().find(|scenario| scenario.name == name);
            (scenario.expect("a known scenario").check)(&rows);
        }
    }
}

// ---- Kinds of rows ----

fn assert_every_kind(samples: &Samples) {
    let has =
        |is_wanted: &dyn Fn(&Row) -> bool| samples.values().flat_map(Rows::keys).any(is_wanted);
    for family in Family::ALL {
        assert!(
            has(&|row| row.family == family),
            "no scenario fills {family:?}"
        );
    }
    let prefixes = key_prefixes();
    assert!(prefixes.contains(&"purge/"), "cannot parse keys.rs");
    // The disk probe deletes its key, and never writes it.
    for prefix in prefixes.into_iter().filter(|prefix| *prefix != "probe") {
        let is_written = has(&|row| row.key.starts_with(prefix.as_bytes()));
        assert!(is_written, "no scenario writes a row `{prefix}`");
    }
    assert!(has(&has_adopted_dots), "no scenario writes adopted dots");
    assert!(has(&has_gc_mark), "no scenario writes a GC mark");
}

/// Returns the named keys and key prefixes. They are read from the source, so that a new one
/// fails the test until a scenario writes it.
fn key_prefixes() -> Vec<&'static str> {
    include_str!("../../../src/replica/rows/keys.rs")
        .lines()
        .filter_map(|line| line.split_once("= b\"")?.1.strip_suffix("\";"))
        .collect()
}

fn has_adopted_dots(row: &Row) -> bool {
    // The kind of a page follows the partition, the keyspace and the actor.
    row.family == Family::Vnodes && row.key[2 + 8 + 16] == b'a'
}

fn has_gc_mark(row: &Row) -> bool {
    row.family == Family::Tombstones && !row.value.is_empty()
}

// ---- Disks ----

/// Returns the rows that would survive a power loss of all nodes.
fn synced_rows(c: &Cluster) -> Rows {
    let mut rows = Rows::new();
    for (at, disk) in c.disks.iter().enumerate() {
        for row in synced_rows_on(disk) {
            rows.entry(row).or_default().push(at);
        }
    }
    rows
}

fn synced_rows_on(disk: &MemoryDisk) -> Vec<Row> {
    let synced = disk.copy();
    let mut rows = Vec::new();
    for family in Family::ALL {
        for key in synced.keys(family) {
            let value = synced.peek(family, &key).unwrap();
            rows.push(Row { family, key, value });
        }
    }
    rows
}

/// Starts one node per entry in `regions` on these rows, without connections.
fn start_on(rows: &Rows, regions: &[&str], limits: Limits) -> Cluster {
    let mut c = Cluster::with_spares(regions, regions.len(), limits).comparing_tables();
    for at in 0..regions.len() {
        c.roll_back(at, disk_with(rows, at));
    }
    c.layout = c.nodes[0].layouts().newest().clone();
    c
}

fn connect_all(c: &mut Cluster) {
    for at in 0..c.nodes.len() {
        c.reconnect(at);
    }
}

fn disk_with(rows: &Rows, at: usize) -> MemoryDisk {
    let mut batch = Batch::new();
    for (row, nodes) in rows {
        if nodes.contains(&at) {
            batch.put(row.family, row.key.clone(), row.value.clone());
        }
    }
    let disk = MemoryDisk::new();
    let mut storage = disk.open();
    storage.commit(batch, DurabilityLevel::Synced);
    storage.close().unwrap();
    disk
}

// ---- Comparing encodings ----

/// Checks that this build encodes the released rows as the release did, so that the release can
/// still read them after a rollback. `current` are the rows that the scenarios leave now.
fn assert_same_encoding(released: &Samples, current: &Samples) {
    let shape = |row: &Row| (row.family, row.key.len(), row.value.len());
    let shapes: Vec<_> = current.values().flat_map(Rows::keys).map(shape).collect();
    for row in released.values().flat_map(Rows::keys) {
        let is_same = match encode_again(row) {
            Some(value) => value == row.value,
            // The length of stored Merkle tree hashes depends on random bucket generations.
            None if row.family == Family::Meta && row.key.starts_with(b"sums/") => true,
            None => shapes.contains(&shape(row)),
        };
        assert!(
            is_same,
            "the encoding of a released row has changed: {} {}; add a feature level instead",
            row.family.name(),
            hex(&row.key)
        );
    }
}

/// Decodes and encodes a row's value. Returns `None` if its codec is private to the node.
fn encode_again(Row { family, key, value }: &Row) -> Option<Bytes> {
    Some(match family {
        Family::Records if value[0] == HEAD_FORMAT => return None,
        Family::Records | Family::Hints => Record::decode(value).unwrap().encode(),
        Family::Purged => DotSet::decode(value).unwrap().encode(),
        Family::Meta => match key.split(|byte| *byte == b'/').next()? {
            b"acceptor" => AcceptorRow::decode(value).unwrap().encode(),
            b"bucket" => BucketEntry::decode(value).unwrap().encode(),
            b"layouts" => LiveLayouts::decode(value).unwrap().encode(),
            b"past-layout" => LayoutHistoryEntry::decode(value).unwrap().encode(),
            b"promise" => Promise::decode(value).unwrap().encode(),
            _ => return None,
        },
        _ => return None,
    })
}
