//! Nodes run out of disk space or file descriptors. They recover without a restart when there is
//! room again.
//!
//! Process limits simulate the full disk, because they take effect at once and can be lifted.

use std::time::Duration;

use quorate_tests::nemesis::largest;
use quorate_tests::{Cluster, http, wait_until};
use rustix::process::Resource;

/// The timeout for each step, also on a busy machine. A node needs some seconds to notice the
/// failure, to retry, and to open its database again.
const BOUND: Duration = Duration::from_secs(90);

/// The shell command that ignores SIGXFSZ. Then a write beyond the limit fails instead of ending
/// the process.
const AS_ON_A_FULL_DISK: &str = "trap '' XFSZ";

/// Bytes that do not compress, different for each seed.
fn noise(seed: u64, size: usize) -> Vec<u8> {
    let mut state = 0x9e37_79b9_7f4a_7c15 ^ (seed + 1);
    let mut byte = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    };
    (0..size).map(|_| byte()).collect()
}

fn start() -> Cluster {
    let mut cluster = Cluster::init(3);
    for number in 1..=3 {
        let mut command = cluster.server_after(number, AS_ON_A_FULL_DISK);
        cluster.start_node_as(number, &mut command);
    }
    cluster.await_all();
    cluster
}

/// Puts a value at a node. Returns the status of the response, or 0 if there is none.
fn put(cluster: &Cluster, node: u16, key: &str, query: &str, value: &[u8]) -> u16 {
    let url = format!("{}?{query}", cluster.url(node, "b", key));
    let response = http().put(url).send(value);
    response.map_or(0, |response| response.status().as_u16())
}

fn get(cluster: &Cluster, node: u16, key: &str, query: &str) -> Option<Vec<u8>> {
    let url = format!("{}?{query}", cluster.url(node, "b", key));
    let mut response = http().get(url).call().ok()?;
    let value = response.body_mut().read_to_vec().ok()?;
    (response.status() == 200).then_some(value)
}

/// The reason why a node is not ready; empty if it is ready.
fn unready(cluster: &Cluster, node: u16) -> Option<String> {
    let url = format!("http://{}/readyz", cluster.address(node));
    let mut response = http().get(url).call().ok()?;
    let text = response.body_mut().read_to_string().ok()?;
    Some(match response.status().as_u16() {
        200 => String::new(),
        _ => text,
    })
}

/// Asserts that the node becomes ready again as the same process, and holds all acknowledged
/// values.
fn goes_on(cluster: &mut Cluster, node: u16, process: u32, keys: &[(String, Vec<u8>)]) {
    assert!(
        wait_until(BOUND, || unready(cluster, node)
            .is_some_and(|why| why.is_empty())),
        "{:?}",
        unready(cluster, node)
    );
    assert!(wait_until(BOUND, || put(
        cluster, node, "after", "w=3", b"x"
    ) == 204));
    for (key, value) in keys {
        assert!(
            wait_until(BOUND, || get(cluster, node, key, "r=3").as_ref()
                == Some(value)),
            "{key}"
        );
    }
    assert_eq!(cluster.node(node).status(), None, "it still runs");
    assert_eq!(cluster.node(node).id(), process);
}

#[test]
#[ignore = "slow"]
fn a_node_recovers_when_its_disk_has_room_again() {
    let mut cluster = start();
    let process = cluster.node(1).id();
    let mut acknowledged = Vec::new();
    let mut number = 0;
    let mut put_until = |cluster: &Cluster, done: &mut dyn FnMut(u16) -> bool| loop {
        let key = format!("{number}");
        let value = noise(number, 2_000);
        number += 1;
        let status = put(cluster, 1, &key, "w=3", &value);
        if status == 204 {
            acknowledged.push((key, value));
        }
        if done(status) {
            return;
        }
        assert!(number < 5_000, "the limit does not work");
    };
    let mut count = 0;
    put_until(&cluster, &mut |_| {
        count += 1;
        count == 20
    });
    let dir = cluster.dir().join("cluster/node-1");
    cluster.node(1).limit_files(largest(&dir) + 10_000);
    put_until(&cluster, &mut |status| status != 204);

    // The node reports the failure, and still serves reads.
    assert!(wait_until(BOUND, || {
        unready(&cluster, 1).is_some_and(|why| why.contains("disk failed"))
    }));
    let (key, value) = acknowledged[0].clone();
    assert_eq!(get(&cluster, 1, &key, "r=1"), Some(value));

    cluster.node(1).limit(Resource::Fsize, None);
    goes_on(&mut cluster, 1, process, &acknowledged);
}

#[test]
#[ignore = "slow"]
fn a_node_starts_on_a_full_disk_and_responds_to_reads() {
    let mut cluster = start();
    let value = noise(1, 1_000_000);
    assert_eq!(put(&cluster, 1, "k", "w=3", &value), 204);
    cluster.kill_node(1);
    // Every file may have 64 KiB. That is too little for the recovery of the database, but enough
    // for the log that this test reads.
    let limited = format!("{AS_ON_A_FULL_DISK}; ulimit -S -f 128");
    let mut command = cluster.server_after(1, &limited);
    cluster.start_node_as(1, &mut command);
    let process = cluster.node(1).id();
    assert!(
        wait_until(BOUND, || get(&cluster, 1, "k", "r=3").as_ref()
            == Some(&value)),
        "{:?}",
        unready(&cluster, 1)
    );
    assert_eq!(put(&cluster, 1, "k", "w=1", b"x"), 503);
    assert!(unready(&cluster, 1).is_some_and(|why| why.contains("disk failed")));

    cluster.node(1).limit(Resource::Fsize, None);
    goes_on(&mut cluster, 1, process, &[("k".to_owned(), value)]);
}

#[test]
#[ignore = "slow"]
fn a_node_recovers_when_it_can_open_files_again() {
    let mut cluster = start();
    let process = cluster.node(1).id();
    // The node can open no more files. Its open connections stay open, so the other nodes still
    // reach it.
    cluster.node(1).limit(Resource::Nofile, Some(3));
    let mut acknowledged = Vec::new();
    // This is more than the database keeps in memory. So it has to open new files.
    for number in 0..10 {
        let key = format!("large-{number}");
        let value = noise(number, 8_000_000);
        if put(&cluster, 2, &key, "w=2", &value) == 204 {
            acknowledged.push((key, value));
        }
    }
    assert!(
        wait_until(BOUND, || cluster
            .node(1)
            .log()
            .contains("disk not writable")),
        "it did not run out of files"
    );
    cluster.node(1).limit(Resource::Nofile, None);
    goes_on(&mut cluster, 1, process, &acknowledged);
}

#[test]
#[ignore = "slow"]
fn idle_connections_do_not_use_up_the_files_of_the_database() {
    let mut cluster = Cluster::init(1);
    let mut command = cluster.server_after(1, "ulimit -n 1024");
    command.env("QUORATE_HTTP_IDLE_TIMEOUT", "2s");
    cluster.start_node_as(1, &mut command);
    cluster.await_all();
    let process = cluster.node(1).id();
    let idle: Vec<_> = (0..600)
        .filter_map(|_| std::net::TcpStream::connect(cluster.address(1)).ok())
        .collect();
    let files = std::fs::read_dir(format!("/proc/{process}/fd"));
    let open = files.expect("it runs").count();
    assert!(open < 512, "{open} files are open");
    // A single client address may use only half of the connection slots. The put succeeds at the
    // latest when the idle connections are closed.
    assert!(wait_until(BOUND, || put(&cluster, 1, "k", "", b"v") == 204));
    drop(idle);
}
