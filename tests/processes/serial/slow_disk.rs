//! The disk of one node becomes slow. The node rejects writes, and its memory stays bounded.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use quorate_tests::{Cluster, disk, http, wait_until};

use crate::common::await_log;

/// The timeout for each step, also on a busy machine.
const BOUND: Duration = Duration::from_secs(90);
const CLIENTS: u64 = 8;
const VALUE_BYTES: usize = 1 << 20;
/// How much the memory of the slow node may grow: the limit for writes that wait for the disk, the
/// buffers of its database, and as much for messages.
const MEMORY_GROWN_MAX: i64 = (128 + 64 + 128) << 20;

fn warnings(cluster: &Cluster) -> String {
    cluster.ok(&["status", "-o", "json"]).json()["warnings"].to_string()
}

/// Puts values with `w=2` at node 1, until `stop` is set. Returns how many were stored.
fn load(cluster: &Cluster, stop: &AtomicBool) -> u64 {
    let stored = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for client in 0..CLIENTS {
            let stored = &stored;
            scope.spawn(move || {
                let agent = http();
                let value = vec![b'v'; VALUE_BYTES];
                for number in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    let url = cluster.url(1, "b", &format!("{client}-{number}"));
                    let response = agent.put(format!("{url}?w=2")).send(&value[..]);
                    assert_eq!(response.expect("a response").status(), 204);
                    stored.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
    });
    stored.into_inner()
}

#[test]
#[ignore = "measures latency or memory"]
fn a_node_with_a_slow_disk_rejects_writes_and_is_reported() {
    let _serial = super::SERIAL.blocking_lock();
    let mut cluster = Cluster::init(3);
    let slow = cluster.dir().join("slow");
    let dir = cluster.dir().to_owned();
    cluster.start_all_with(|number, server| {
        if number == 3 {
            disk::control(server, &dir);
            server.env("SLOW_DISK", &slow);
        }
    });
    let memory = |cluster: &Cluster| cluster.metric(3, "quorate_process_resident_memory_bytes");
    let before = memory(&cluster).expect("it runs");

    // One sync writes at most 8 MiB, so the clients are faster on any machine.
    std::fs::write(&slow, "").expect("a writable directory");
    let stop = AtomicBool::new(false);
    let stored = std::thread::scope(|scope| {
        let load = scope.spawn(|| load(&cluster, &stop));
        let rejections = "quorate_disk_backlog_rejections_total";
        let rejected = wait_until(BOUND, || cluster.metric(3, rejections) > Some(20));
        let named = warnings(&cluster);
        stop.store(true, Ordering::Relaxed);
        assert!(rejected, "{:?}", cluster.metric(3, rejections));
        assert!(
            named.contains("disk_slow") && named.contains(r#"["node-3"]"#),
            "{named}"
        );
        load.join().expect("every put is stored")
    });
    let grown = memory(&cluster).expect("it runs") - before;
    println!("{stored} values were stored, and node 3 has grown by {grown} bytes");
    assert!(grown < MEMORY_GROWN_MAX, "grown by {grown} bytes");

    await_log(cluster.node(3), "disk syncs are slow", 1);

    // When the disk works again, the node accepts writes.
    std::fs::remove_file(&slow).expect("it is there");
    let url = format!("{}?w=3", cluster.url(1, "b", "afterwards"));
    assert!(wait_until(BOUND, || {
        http()
            .put(&url)
            .send("v")
            .is_ok_and(|response| response.status() == 204)
    }));
    assert!(wait_until(BOUND, || !warnings(&cluster).contains("slow")));
}
