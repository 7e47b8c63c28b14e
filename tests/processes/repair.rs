//! Disks lose data, and anti-entropy makes the replicas equal again without any client reads.

use std::fs;
use std::time::Duration;

use quorate_tests::nemesis::copy;
use quorate_tests::{Cluster, http, short_intervals, wait_until};
use rustix::process::Signal;
use serde_json::Value;

/// The timeout for steps that take some seconds on an idle machine.
const SOON: Duration = Duration::from_secs(120);
/// How long a node may take to shut down.
const CLOSE_MAX: Duration = Duration::from_secs(30);

const KEYS: usize = 60;

fn key(number: usize) -> String {
    format!("key-{number}")
}

/// Whether the test deletes this key.
fn is_deleted(number: usize) -> bool {
    number.is_multiple_of(3)
}

fn put(cluster: &Cluster, node: u16, number: usize, value: &str) {
    let url = cluster.url(node, "b", &key(number));
    let agent = http();
    // Read first, because the node may lack the latest value.
    let mut seen = agent.get(&url).call().expect("a response");
    if ![200, 404].contains(&seen.status().as_u16()) {
        panic!(
            "{url}: {}: {:?}",
            seen.status(),
            seen.body_mut().read_to_string()
        );
    }
    let mut request = agent.put(&url);
    if let Some(context) = seen.headers().get("quorate-context") {
        request = request.header("quorate-context", context);
    }
    let status = request.send(value).expect("a response").status();
    assert!(status == 204, "{url}: {status}");
}

fn delete(cluster: &Cluster, node: u16, number: usize) {
    let url = cluster.url(node, "b", &key(number));
    let status = http().delete(&url).call().expect("a response").status();
    assert!(status == 204, "{url}: {status}");
}

/// The values that a node holds itself. All other nodes are paused, so it responds alone.
fn held_by(cluster: &Cluster, node: u16) -> Vec<Option<String>> {
    let agent = http();
    (0..KEYS)
        .map(|number| {
            let url = format!("{}?r=1&sloppy=false", cluster.url(node, "b", &key(number)));
            let mut reply = agent.get(&url).call().expect("a response");
            match reply.status().as_u16() {
                200 => Some(reply.body_mut().read_to_string().expect("text")),
                404 => None,
                status => panic!("{url}: {status}: {:?}", reply.body_mut().read_to_string()),
            }
        })
        .collect()
}

fn status(cluster: &Cluster, node: u16) -> Value {
    let address = cluster.address(node);
    let output = cluster.cli(&["status", "-o", "json", "--endpoint", &address]);
    output.expect(0).json()
}

/// Waits until a restarted node has noticed its loss of state and recovered the data.
fn await_recovered(cluster: &Cluster, node: u16) {
    let recovered = wait_until(SOON, || {
        // Check this metric first. Before the node notices the loss, it has no recovering
        // partitions either.
        cluster.metric(node, "quorate_partitions_recovered_total") > Some(0)
            && cluster.metric(node, "quorate_verified") == Some(1)
            && cluster.metric(node, "quorate_partitions_recovering") == Some(0)
    });
    assert!(recovered, "{:#}", status(cluster, node));
}

/// Asserts that every node itself holds the last values and no deleted ones.
fn assert_all_hold(cluster: &mut Cluster, expected: &[Option<String>]) {
    let repaired = cluster.ok(&["repair", "-o", "json"]).json();
    assert_eq!(repaired["unfinished"], serde_json::json!([]), "{repaired}");
    // To read from each node alone, pause the other two.
    for node in 1..=3u16 {
        for other in (1..=3).filter(|other| *other != node) {
            cluster.node(other).signal(Signal::STOP);
        }
        let url = cluster.url(node, "b", "key-0");
        let alone = wait_until(SOON, || {
            let response = http().get(format!("{url}?r=2&sloppy=false")).call();
            response.is_ok_and(|response| response.status() == 503)
        });
        let held = held_by(cluster, node);
        for other in (1..=3).filter(|other| *other != node) {
            cluster.node(other).signal(Signal::CONT);
        }
        assert!(alone, "node-{node} still reaches others");
        assert_eq!(held, expected, "at node-{node}");
        cluster.await_all();
    }
}

#[test]
#[ignore = "slow"]
fn rolled_back_and_empty_disks_recover_without_deleted_keys() {
    let mut cluster = Cluster::start_with(3, short_intervals);
    for number in 0..KEYS {
        put(&cluster, 1, number, "first");
    }
    // Copy the directory of node 3 while the node is down.
    cluster.stop_node(3, CLOSE_MAX);
    let dir = cluster.data_dir(3);
    let older = cluster.dir().join("older");
    copy(&dir, &older);
    cluster.start_node_with(3, short_intervals);
    cluster.await_all();

    // Change and delete keys while node 3 is up. So it acknowledges writes that it will lose.
    for number in 0..KEYS {
        match number {
            _ if is_deleted(number) => delete(&cluster, 1, number),
            _ if number % 3 == 1 => put(&cluster, 2, number, "second"),
            _ => {}
        }
    }
    let expected: Vec<Option<String>> = (0..KEYS)
        .map(|number| match number % 3 {
            0 => None,
            1 => Some("second".to_owned()),
            _ => Some("first".to_owned()),
        })
        .collect();
    // The tombstones are purged on all nodes. From now on, only the clocks know of the deletes.
    let are_purged = wait_until(SOON, || {
        let output = status(&cluster, 1);
        let nodes = output["nodes"].as_array().expect("nodes");
        nodes
            .iter()
            .all(|node| node["maintenance"]["keys_with_tombstones"] == 0)
    });
    assert!(are_purged, "{:#}", status(&cluster, 1));
    let purged = |node| cluster.metric(node, "quorate_tombstones_purged_total");
    assert!((1..=3).all(|node| purged(node) >= Some(KEYS as i64 / 3)));

    // Roll node 3 back to the copy.
    cluster.stop_node(3, CLOSE_MAX);
    fs::remove_dir_all(&dir).expect("removed");
    copy(&older, &dir);
    cluster.start_node_with(3, short_intervals);
    cluster.await_all();
    await_recovered(&cluster, 3);
    assert_eq!(
        cluster.metric(3, "quorate_data_loss_detected_total"),
        Some(1)
    );
    assert_all_hold(&mut cluster, &expected);

    // Delete all data of node 2. It gets a partition as a stream, or by the exchange of a peer,
    // depending on which begins first.
    let differing = |cluster: &Cluster, node| {
        let count = |name| cluster.metric(node, name).unwrap_or(0);
        count("quorate_exchange_differing_keys_total") + count("quorate_stream_pages_total")
    };
    let before = differing(&cluster, 1) + differing(&cluster, 3);
    cluster.stop_node(2, CLOSE_MAX);
    fs::remove_dir_all(cluster.data_dir(2)).expect("removed");
    cluster.start_node_with(2, short_intervals);
    cluster.await_all();
    await_recovered(&cluster, 2);
    let found: i64 = (1..=3).map(|node| differing(&cluster, node)).sum();
    assert!(found > before, "{found} after {before}");
    assert_all_hold(&mut cluster, &expected);

    // An operator declares that node 1 was restored from a backup, which the nodes could not detect
    // themselves.
    cluster.stop_node(1, CLOSE_MAX);
    let mark = cluster.data_dir(1).join("RESTORED");
    fs::write(&mark, "").expect("written");
    cluster.start_node_with(1, short_intervals);
    cluster.await_all();
    assert!(
        wait_until(SOON, || !mark.exists()),
        "the node has recorded the restore"
    );
    await_recovered(&cluster, 1);
    assert_all_hold(&mut cluster, &expected);

    // All replicas are equal, so a repair transfers little. A repair can also cover a single
    // partition.
    let output = cluster.ok(&["repair", "-o", "json"]).json();
    assert_eq!(output["keys"], 0, "{output}");
    assert!(
        output["exchanges"].as_u64() >= output["partitions"].as_u64(),
        "{output}"
    );
    let one = cluster.ok(&["repair", "--partition", "0"]);
    assert!(
        one.text()
            .contains("no differences found: 1 partitions, 2 exchanges"),
        "{one:?}"
    );
    let none = cluster.cli(&["repair", "--partition", "65000"]).expect(1);
    assert!(none.stderr.contains("invalid partition 65000"), "{none:?}");
    let url = format!("http://{}/v1/cluster/repair", cluster.address(1));
    let mut reply = http()
        .post(format!("{url}?partition=3"))
        .send_empty()
        .expect("a response");
    let text = reply.body_mut().read_to_string().expect("text");
    let json: Value = serde_json::from_str(&text).unwrap_or_else(|e| panic!("{e}: {text}"));
    assert_eq!((&json["partition"], &json["keys"]), (&3.into(), &0.into()));

    let overview = status(&cluster, 1);
    for node in overview["nodes"].as_array().expect("nodes") {
        let maintenance = &node["maintenance"];
        assert!(maintenance["exchange_bytes"].as_u64() > Some(0), "{node}");
        assert_eq!(maintenance["recovering"], 0, "{node}");
    }

    // While a node is down, its replicas cannot be repaired, and the command reports that.
    cluster.stop_node(3, CLOSE_MAX);
    let away = cluster.cli(&["repair", "--partition", "0"]).expect(1);
    assert!(away.text().contains("! replica node-3 of"), "{away:?}");
}
