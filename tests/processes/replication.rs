//! Operators change `n`, the regions and the home region of keyspaces that have data.

use std::ops::RangeInclusive;

use quorate_tests::changes::{apply, is_done, stage};
use quorate_tests::checker::BOUND;
use quorate_tests::marks::{MARK_BYTES, files_with, random_text};
use quorate_tests::{Cluster, http, wait_until};
use serde_json::{Value as Json, json};

use crate::common::{assert_says, run};
use crate::faults::guarantees::healthy::Load;
use crate::faults::listen_for_redis;
use crate::followers::{Follower, connect};

/// The keyspaces of the load. No set has both ordinary and linearizable buckets.
const SETS: [&str; 2] = ["shop", "ledger"];
const EU: [u16; 3] = [1, 2, 3];
const US: [u16; 3] = [4, 5, 6];
/// The sizes of marked values. Nodes store the large ones in blob files.
const VALUE_BYTES: [usize; 2] = [100, 40_000];

/// A cluster in the region `eu`. With few partitions, layout changes are short.
fn init(nodes: u16, room: u16) -> Cluster {
    Cluster::init_as(nodes, room, &["--regions", "eu", "--partitions", "16"])
}

fn start(cluster: &mut Cluster) {
    cluster.start_all();
    assert!(wait_until(BOUND, || cluster.is_connected()));
}

/// Stages the same alteration for both sets of the load.
fn alter(cluster: &Cluster, options: &str) {
    for set in SETS {
        run(cluster, 0, &format!("keyspace alter {set} {options}"));
    }
}

#[track_caller]
fn await_change(cluster: &Cluster, version: u64) {
    let has_ended = wait_until(BOUND, || is_done(cluster, version));
    assert!(has_ended, "{}", run(cluster, 0, "cluster progress"));
}

/// Applies the staged change under load. It is paused at first, so that requests use both layouts.
fn change(cluster: &Cluster, load: &Load, meanwhile: impl FnOnce()) {
    load.during(|| {
        run(cluster, 0, "cluster pause");
        let version = apply(cluster);
        load.await_requests();
        meanwhile();
        run(cluster, 0, "cluster resume");
        await_change(cluster, version);
    });
}

/// Waits until a bucket has these values of `n`, `regions` and `home`.
#[track_caller]
fn assert_replication(cluster: &Cluster, bucket: &str, expected: &Json) {
    let read = || {
        let shown = cluster.ok(&["bucket", "show", bucket, "-o", "json"]).json();
        json!([shown["n"], shown["regions"], shown["home"]])
    };
    assert!(wait_until(BOUND, || read() == *expected), "{}", read());
}

/// Waits until all nodes together store this number of keys.
#[track_caller]
fn assert_stored(cluster: &Cluster, expected: u64) {
    let stored = || -> Option<u64> {
        let status = cluster.cli(&["status", "-o", "json"]).json();
        let of_node = |node: &Json| {
            if node["keys_counted"] == true {
                node["keys"].as_u64()
            } else {
                None
            }
        };
        status["nodes"].as_array()?.iter().map(of_node).sum()
    };
    let is_exact = wait_until(BOUND, || stored() == Some(expected));
    assert!(is_exact, "{:?} keys instead of {expected}", stored());
}

fn put(cluster: &Cluster, bucket: &str, key: &str, value: &str) {
    let url = cluster.url(1, bucket, &format!("{key}?w=all"));
    let mut response = http().put(&url).send(value).unwrap();
    let body = response.body_mut().read_to_string();
    assert_eq!(response.status(), 204, "{url}: {body:?}");
}

fn fill(cluster: &Cluster, bucket: &str, keys: RangeInclusive<u64>) {
    keys.for_each(|key| put(cluster, bucket, &key.to_string(), "v"));
}

/// A small and a large value in each of some buckets. Each value contains its own mark.
struct MarkerValues(Vec<(String, String)>);

impl MarkerValues {
    fn write(cluster: &Cluster, buckets: &[&str]) -> MarkerValues {
        let mut marks = Vec::new();
        for bucket in buckets {
            for bytes in VALUE_BYTES {
                let key = random_text(8);
                let value = random_text(bytes);
                // A block boundary may split a mark, so there are several copies.
                for copy in 0..3 {
                    put(cluster, bucket, &format!("{key}-{copy}"), &value);
                }
                let what = format!("{bytes} bytes in {bucket}");
                // Compression may merge the first bytes with the header that all values share.
                marks.push((what, value[8..][..MARK_BYTES].to_owned()));
            }
        }
        MarkerValues(marks)
    }

    /// Checks that each node of `with` has all marks in its files, and that `without` has none.
    #[track_caller]
    fn assert_places(&self, cluster: &Cluster, with: &[u16], without: &[u16]) {
        for (what, mark) in &self.0 {
            for node in with {
                let has_mark = || !files_with(cluster, &[*node], mark).is_empty();
                assert!(wait_until(BOUND, has_mark), "node {node} lacks {what}");
            }
            for node in without {
                let files = files_with(cluster, &[*node], mark);
                assert!(files.is_empty(), "{what} are in {files:?}");
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn three_copies_become_five_and_then_three_under_load() {
    let mut cluster = init(5, 0);
    let redis = listen_for_redis(&cluster, 5);
    start(&mut cluster);
    let load = Load::new(&cluster, &redis);
    for n in [5, 3] {
        alter(&cluster, &format!("--n {n}"));
        change(&cluster, &load, || {});
        // The count comes first, because the reads of the check would repair missing copies.
        assert_stored(&cluster, n * load.keys());
        assert_replication(&cluster, "redis-0", &json!([n, null, "eu"]));
        assert_replication(&cluster, "redis-2", &json!([n, ["eu"], "eu"]));
    }
    load.check();
}

#[test]
#[ignore = "slow"]
fn only_selected_keyspaces_move_to_a_new_region_and_the_old_region_purges_them() {
    let mut cluster = init(3, 3);
    let files = US.map(|node| cluster.enroll_as(node, &["--region", "us"]));
    let redis = listen_for_redis(&cluster, 6);
    start(&mut cluster);
    for options in [
        "notes --keyspace shop --regions eu",
        "accounts --keyspace ledger --consistency linearizable",
    ] {
        run(&cluster, 0, &format!("bucket create {options}"));
    }
    let moving = ["notes", "accounts"];
    let in_tables = MarkerValues::write(&cluster, &moving);
    let staying = MarkerValues::write(&cluster, &["patients"]);
    // A restart moves these values from the write-ahead log to tables and blob files.
    cluster.kill_nodes(&EU);
    start(&mut cluster);

    let mut load = Load::new(&cluster, &redis[..3]);
    let (runtime, client) = connect(cluster.client_config());
    let watches = [
        Follower::over_http(cluster.url(2, "notes", "news"), None),
        Follower::of_watch(&runtime, || client.bucket("notes").watch("news")),
    ];
    for (node, file) in US.into_iter().zip(files) {
        cluster.start_node(node);
        run(&cluster, 0, &format!("cluster join {}", file.display()));
    }
    cluster.await_all();
    let announce = |news: &str| {
        put(&cluster, "notes", "news", news);
        for watch in &watches {
            watch.expect(&json!({"news": [news]}));
        }
    };

    // One change adds the region, and keeps `default` out of it.
    run(&cluster, 0, "keyspace alter default --regions eu");
    alter(&cluster, "--regions eu,us");
    check_plan(&cluster);
    change(&cluster, &load, || announce("us joins"));
    assert_replication(&cluster, "notes", &json!([3, ["eu", "us"], "eu"]));
    in_tables.assert_places(&cluster, &[EU, US].concat(), &[]);

    load.use_nodes(&cluster, &redis);
    alter(&cluster, "--home us");
    change(&cluster, &load, || announce("us becomes the home"));
    assert_replication(&cluster, "notes", &json!([3, ["eu", "us"], "us"]));

    let in_logs = MarkerValues::write(&cluster, &moving);
    in_logs.assert_places(&cluster, &[EU, US].concat(), &[]);
    alter(&cluster, "--regions us");
    change(&cluster, &load, || announce("eu retires"));
    let progress = || run(&cluster, 0, "cluster progress");
    for set in SETS {
        let words = format!("Region eu has purged keyspace {set}");
        let is_free = wait_until(BOUND, || progress().contains(&words));
        assert!(is_free, "{}", progress());
    }
    in_tables.assert_places(&cluster, &US, &EU);
    in_logs.assert_places(&cluster, &US, &EU);
    staying.assert_places(&cluster, &EU, &US);

    announce("eu has retired");
    for watch in &watches {
        assert_eq!(watch.got().ends, [""; 0]);
    }
    assert_replication(&cluster, "accounts", &json!([3, ["us"], "us"]));
    load.check();
}

/// Checks what the plan says about the new region.
fn check_plan(cluster: &Cluster) {
    let plan = run(cluster, 0, "cluster plan");
    for words in [
        "(buckets: counter-0, lww-0, multi-value-0, notes, redis-0",
        "4 of 6 replicas across regions eu, us",
        "[stale_local_reads]: In keyspace shop,",
        "[regional_atomicity]: In keyspace shop,",
    ] {
        assert_says(&plan, words);
    }
    for words in [
        "[replication_region_added]: Keyspace default",
        "ledger, Redis locks",
    ] {
        assert!(!plan.contains(words), "{plan}");
    }
    let plan = || cluster.ok(&["cluster", "plan", "-o", "json"]).json();
    let bytes_of = |name: &str| {
        let plan = plan();
        plan["keyspaces"]
            .as_array()?
            .iter()
            .find(|set| set["after"]["name"] == name)?["bytes_copied"]
            .as_u64()
    };
    let has_bytes = wait_until(BOUND, || bytes_of("shop") > Some(0));
    assert!(has_bytes && bytes_of("default") == Some(0), "{}", plan());
}

#[test]
#[ignore = "slow"]
fn an_alteration_can_be_rejected_paused_and_reverted() {
    const KEYS: u64 = 20;
    let mut cluster = init(3, 0);
    start(&mut cluster);
    run(&cluster, 0, "bucket create b --keyspace shop --n 2 --r 2");
    fill(&cluster, "b", 1..=KEYS);
    for (code, line, words) in [
        (3, "keyspace alter shoe --n 3", "keyspace not found"),
        (3, "keyspace alter b --n 3", "in keyspace 'shop'"),
        (1, "keyspace alter shop --n 4", "number of machines"),
        (1, "keyspace alter shop --n 1", "r=2"),
        (
            1,
            "keyspace alter shop --regions us",
            "region 'us' not found",
        ),
        (1, "keyspace alter quorate.cluster --n 2", "be altered"),
        (1, "bucket update b --n 3", "keyspace alter shop"),
        (1, "bucket update b --keyspace other", "export"),
        (1, "bucket create c --keyspace shop --n 3", "has n=2"),
    ] {
        assert_says(&run(&cluster, code, line), words);
    }

    // A staged alteration changes nothing.
    let two = json!([2, null, "eu"]);
    run(&cluster, 0, "keyspace alter shop --n 3");
    assert_replication(&cluster, "b", &two);
    run(&cluster, 0, "cluster revert");
    let rejected = run(&cluster, 1, "cluster apply --version 2");
    assert_says(&rejected, "no staged changes");

    // The opposite alteration replaces a paused one.
    run(&cluster, 0, "cluster pause");
    run(&cluster, 0, "keyspace alter shop --n 3");
    let version = apply(&cluster);
    assert_replication(&cluster, "b", &json!([3, null, "eu"]));
    fill(&cluster, "b", KEYS + 1..=2 * KEYS);
    assert_eq!(stage(&cluster), Some((version, "bootstrapping".to_owned())));
    assert_says(&run(&cluster, 0, "cluster progress"), "paused");
    run(&cluster, 0, "keyspace alter shop --n 2");
    let version = apply(&cluster);
    run(&cluster, 0, "cluster resume");
    await_change(&cluster, version);
    assert_replication(&cluster, "b", &two);
    assert_stored(&cluster, 2 * 2 * KEYS);
    let history = run(&cluster, 0, "cluster history");
    assert_says(&history, "keyspace shop: n=3");
    assert_says(&history, "keyspace shop: n=2");
}

#[test]
#[ignore = "slow"]
fn apply_rejects_unreviewed_buckets_and_lost_quorum_overlap() {
    let mut cluster = init(2, 0);
    start(&mut cluster);
    run(
        &cluster,
        0,
        "bucket create b --keyspace shop --n 1 --r 1 --w 1",
    );
    run(&cluster, 0, "keyspace alter shop --n 2");
    let planned = || {
        let plan = cluster.ok(&["cluster", "plan", "-o", "json"]).json();
        let id = plan["plan"].as_str().unwrap();
        format!("cluster apply --version 2 --plan {id}")
    };
    let outdated = planned();
    run(&cluster, 0, "bucket create late --keyspace shop");
    assert_says(&run(&cluster, 1, &outdated), "differ from the plan");
    let line = planned();
    let unrelated = format!("{line} --force --override-buckets --accept-full-disks");
    assert_says(&run(&cluster, 1, &unrelated), "[quorum_overlap_lost]");
    run(&cluster, 0, &format!("{line} --accept-stale-reads"));
}

#[test]
#[ignore = "slow"]
fn a_move_is_reverted_if_the_target_region_dies() {
    const BUCKETS: [&str; 2] = ["notes", "accounts"];
    let mut cluster = init(3, 3);
    let files = US.map(|node| cluster.enroll_as(node, &["--region", "us"]));
    start(&mut cluster);
    for options in [
        "notes --keyspace shop --regions eu",
        "accounts --keyspace ledger --consistency linearizable",
    ] {
        run(&cluster, 0, &format!("bucket create {options}"));
    }
    for bucket in BUCKETS {
        put(&cluster, bucket, "old", "kept");
    }
    for (node, file) in US.into_iter().zip(files) {
        cluster.start_node(node);
        run(&cluster, 0, &format!("cluster join {}", file.display()));
    }
    cluster.await_all();
    await_change(&cluster, apply(&cluster));

    run(&cluster, 0, "cluster pause");
    alter(&cluster, "--regions us");
    let version = apply(&cluster);
    cluster.kill_nodes(&US);
    let line = "cluster plan --dead node-4 --dead node-5 --dead node-6";
    let plan = run(&cluster, 0, line);
    let line = "cluster declare-dead node-4 node-5 node-6 --accept-loss";
    let declared = run(&cluster, 0, line);
    for set in SETS {
        let words = format!("Reverting keyspace {set} to n=3 and regions eu");
        assert_says(&plan, &words);
        assert_says(&declared, &words);
    }
    run(&cluster, 0, "cluster resume");
    await_change(&cluster, version + 1);

    for bucket in BUCKETS {
        assert_replication(&cluster, bucket, &json!([3, ["eu"], "eu"]));
        let read = || {
            let mut response = http().get(cluster.url(1, bucket, "old")).call().unwrap();
            response.body_mut().read_to_string().unwrap()
        };
        assert!(wait_until(BOUND, || read() == "kept"), "{}", read());
        put(&cluster, bucket, "new", "v");
    }
}
