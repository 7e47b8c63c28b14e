//! A node's files are damaged.
//!
//! - Blocks are corrupted on disk, as by bad sectors. The node never returns corrupt data, never
//!   reports a corrupt key as absent, and repairs its records from the other replicas.
//! - A node reports a corrupt block until it is rebuilt, and blocks the restart of other nodes.
//! - The data directory is deleted while the node runs. The node acknowledges nothing more.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_tests::{Cluster, http, quorate_command, short_intervals, wait_until};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rustix::process::Signal;

use crate::common::{assert_says, run};

const KEYS: usize = 600;
/// The default number of partitions of a cluster.
const PARTITIONS: i64 = 256;
/// Large enough that the records fill many blocks of 4 to 16 KiB.
const VALUE_BYTES: usize = 2_000;
/// The timeout for steps that take some seconds on an idle machine.
const SOON: Duration = Duration::from_secs(120);
const CLOSE_MAX: Duration = Duration::from_secs(30);

/// Random text. It does not compress, because otherwise all records would fit in one block.
fn value(number: usize) -> String {
    let mut rng = ChaCha8Rng::seed_from_u64(number as u64);
    let letters = (0..VALUE_BYTES).map(|_| char::from(rng.random_range(b'!'..=b'~')));
    letters.collect()
}

/// All files below a directory.
fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).expect("a directory").flatten();
    let below = entries.flat_map(|entry| match entry.path() {
        path if path.is_dir() => files(&path),
        path => vec![path],
    });
    below.collect()
}

/// Changes one byte in each 64 KiB of a file, except in the first and the last 64 KiB, which
/// contain metadata. Returns the number of changed bytes.
fn corrupt(path: &Path) -> usize {
    let mut bytes = fs::read(path).expect("a file");
    let last = bytes.len().saturating_sub(64 << 10);
    let corrupted = (64 << 10..last).step_by(64 << 10);
    let count = corrupted.clone().count();
    for at in corrupted {
        bytes[at] ^= 0x40;
    }
    fs::write(path, bytes).expect("written");
    count
}

#[test]
#[ignore = "slow"]
fn corrupt_blocks_are_repaired_from_other_replicas() {
    let mut cluster = Cluster::start_with(3, short_intervals);
    let agent = http();
    for number in 0..KEYS {
        let url = cluster.url(1, "b", &format!("key-{number}?w=3"));
        let response = agent.put(&url).send(value(number)).expect("a response");
        assert_eq!(response.status(), 204, "{url}");
    }
    // The shutdown flushes all records to tables.
    cluster.stop_node(2, CLOSE_MAX);
    let corrupted: usize = files(&cluster.data_dir(2))
        .iter()
        .filter(|path| path.extension().is_some_and(|e| e == "sst"))
        .map(|path| corrupt(path))
        .sum();
    assert!(corrupted > 0);
    cluster.start_node_with(2, short_intervals);
    cluster.await_all();

    // A read from this replica alone returns the right value or an error. It never returns "not
    // found" or another value.
    let mut unanswered = 0;
    for number in 0..KEYS {
        let url = cluster.url(2, "b", &format!("key-{number}?r=1&sloppy=false"));
        let mut response = agent.get(&url).call().expect("a response");
        match response.status().as_u16() {
            200 => assert_eq!(
                response.body_mut().read_to_string().expect("a body"),
                value(number)
            ),
            _ => unanswered += 1,
        }
        assert_ne!(response.status(), 404, "{url}");
    }
    eprintln!("{unanswered} of {KEYS} keys without a response at first");
    let metric = |cluster: &Cluster, name| cluster.metric(2, name);
    let scrub_status = |cluster: &Cluster| {
        [
            "quorate_partitions_scrubbed_total",
            "quorate_corrupt_records_found_total",
            "quorate_corrupt_records",
        ]
        .map(|name| metric(cluster, name))
    };
    // The scrub has read all partitions once.
    let scrubbed = wait_until(SOON, || match scrub_status(&cluster) {
        [scrubbed, found, left] => {
            scrubbed >= Some(PARTITIONS) && found >= Some(corrupted as i64) && left == Some(0)
        }
    });
    let scrub_status = scrub_status(&cluster);
    assert!(scrubbed, "scrubbed, found and left: {scrub_status:?}");
    eprintln!("scrubbed, found and left: {scrub_status:?}");

    // Node 2 holds all values again, without help from the others.
    for other in [1, 3] {
        cluster.node(other).signal(Signal::STOP);
    }
    for number in 0..KEYS {
        let url = cluster.url(2, "b", &format!("key-{number}?r=1&sloppy=false"));
        let mut response = agent.get(&url).call().expect("a response");
        assert_eq!(response.status(), 200, "{url}");
        assert_eq!(
            response.body_mut().read_to_string().expect("a body"),
            value(number)
        );
    }
    for other in [1, 3] {
        cluster.node(other).signal(Signal::CONT);
    }
}

/// Waits until exactly these warning codes block a restart.
#[track_caller]
fn await_blockers(cluster: &Cluster, codes: &[&str]) {
    let check = || cluster.cli(&["status", "--check-restart", "-o", "json"]);
    let is_reached = wait_until(SOON, || {
        let report = check().json();
        let warnings = report["warnings"].as_array();
        warnings.is_some_and(|warnings| warnings.iter().map(|w| &w["code"]).eq(codes))
    });
    assert!(is_reached, "{}", check().text());
}

#[test]
#[ignore = "slow"]
fn a_corrupt_block_fails_the_restart_check_until_the_node_is_rebuilt() {
    const KEYS: usize = 100;
    const REMEDY_CHECK: &str = "status --check-restart --ignore corrupt_block,certificate_expired";
    let mut cluster = Cluster::init_as(3, 0, &["--partitions", "16"]);
    cluster.start_all();
    let agent = http();
    for number in 0..KEYS {
        let url = cluster.url(1, "b", &format!("key-{number}?w=3"));
        let response = agent.put(&url).send(value(number)).expect("a response");
        assert_eq!(response.status(), 204, "{url}");
    }
    cluster.stop_node(2, CLOSE_MAX);
    // Ignoring some codes does not hide a node that is down.
    assert_says(&run(&cluster, 1, REMEDY_CHECK), "[node_down]");
    let misspelled = run(&cluster, 2, "status --check-restart --ignore node_dwon");
    assert_says(&misspelled, "unknown warning code");
    run(&cluster, 2, "status --check --ignore node_down");

    let data = cluster.data_dir(2);
    let size = |path: &PathBuf| path.metadata().expect("a file").len();
    let table = files(&data)
        .into_iter()
        .filter(|path| path.extension().is_some_and(|e| e == "sst"))
        .max_by_key(size)
        .expect("a table");
    let file = fs::File::options().write(true).open(&table).unwrap();
    file.write_all_at(&[0xff; 4], size(&table) / 2).unwrap();
    cluster.start_node(2);
    cluster.await_all();
    for number in 0..KEYS {
        let url = cluster.url(2, "b", &format!("key-{number}"));
        agent.get(&url).call().expect("a response");
    }
    // The records are repaired, but the block remains.
    await_blockers(&cluster, &["corrupt_block"]);
    let report = run(&cluster, 1, "status --check");
    assert_says(&report, "Rebuild node-2");
    assert_says(&report, table.file_name().unwrap().to_str().unwrap());

    cluster.kill_node(2);
    cluster.start_node(2);
    cluster.await_all();
    await_blockers(&cluster, &["corrupt_block"]);
    run(&cluster, 1, "status --check-restart");

    let remedy_check: Vec<&str> = REMEDY_CHECK.split(' ').collect();
    assert!(wait_until(SOON, || cluster.cli(&remedy_check).code == Some(0)));
    cluster.stop_node(2, CLOSE_MAX);
    fs::rename(&data, data.with_extension("corrupt")).expect("moved aside");
    cluster.start_node(2);
    cluster.await_all();
    await_blockers(&cluster, &[]);
}

#[test]
#[ignore = "slow"]
fn a_node_without_its_data_directory_acknowledges_nothing() {
    let mut cluster = Cluster::start(3);
    let agent = http();
    let put = |cluster: &Cluster, key: &str| {
        let url = cluster.url(1, "b", &format!("{key}?w=3&sloppy=false&timeout=1s"));
        agent.put(&url).send(key).expect("a response").status()
    };
    assert_eq!(put(&cluster, "before"), 204);
    let data = cluster.data_dir(2);
    // The running node may create a file while the directory is being emptied.
    assert!(wait_until(SOON, || fs::remove_dir_all(&data).is_ok()));

    let ready = format!("http://{}/readyz", cluster.address(2));
    let why = || {
        let response = agent.get(&ready).call();
        let text = response.and_then(|mut response| response.body_mut().read_to_string());
        text.unwrap_or_default()
    };
    let has_noticed = || why().contains("replaced or unmounted");
    assert!(wait_until(SOON, has_noticed), "{}", why());
    // Every put needs the acknowledgement of node 2.
    assert_ne!(put(&cluster, "after"), 204);

    cluster.node(2).signal(Signal::TERM);
    let _ = cluster.node(2).ended(CLOSE_MAX);
    cluster.start_node(2);
    cluster.await_all();
    let url = cluster.url(2, "b", "before?r=1&sloppy=false");
    let is_back = || {
        agent
            .get(&url)
            .call()
            .is_ok_and(|response| response.status() == 200)
    };
    assert!(wait_until(SOON, is_back));
    assert!(wait_until(SOON, || put(&cluster, "again") == 204));
}

#[test]
#[ignore = "slow"]
fn a_put_fails_over_if_its_record_is_corrupt_on_a_colocated_node() {
    let mut cluster = Cluster::init_as(6, 0, &["--nodes-per-machine", "2", "--partitions", "16"]);
    let start_machine = |cluster: &mut Cluster, machine: u16| {
        let file = format!("machine-{machine}.toml");
        let mut server = quorate_command();
        server.args(["server", "--config"]);
        server.arg(cluster.client_config().with_file_name(file));
        cluster.start_node_as(2 * machine - 1, &mut server);
    };
    (1..=3).for_each(|machine| start_machine(&mut cluster, machine));
    (1..=6).for_each(|node| cluster.await_node(node));
    let agent = http();
    for number in 0..KEYS {
        let url = cluster.url(1, "b", &format!("key-{number}?w=3"));
        let put = || agent.put(&url).send(value(number));
        assert!(wait_until(SOON, || put().is_ok_and(|r| r.status() == 204)));
    }
    cluster.stop_node(1, CLOSE_MAX);
    let corrupted: usize = files(&cluster.data_dir(2))
        .iter()
        .filter(|path| path.extension().is_some_and(|e| e == "sst"))
        .map(|path| corrupt(path))
        .sum();
    assert!(corrupted > 0);
    start_machine(&mut cluster, 1);
    (1..=2).for_each(|node| cluster.await_node(node));

    // Node 1 hands half of these puts to node 2. A short value makes a put read the old record.
    for number in 0..KEYS {
        let url = cluster.url(1, "b", &format!("key-{number}"));
        let mut response = agent.put(&url).send("new").expect("a response");
        let body = response.body_mut().read_to_string().expect("a body");
        assert!(!body.contains("problem:corrupt"), "{url}: {body}");
    }
}
