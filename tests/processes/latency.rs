//! `quorate status --latency` and `--watch` with a paused process, a slow disk and packet loss.

use std::thread::sleep;
use std::time::Duration;

use quorate_tests::checker::BOUND;
use quorate_tests::network::{self, Link};
use quorate_tests::{Cluster, Process, disk, http, wait_until};
use rustix::process::Signal;
use serde_json::Value as Json;

/// Starts `quorate status --watch` with JSON output.
fn watch(cluster: &Cluster) -> Process {
    let mut command = cluster.command(&["status", "--watch", "1", "-o", "json"]);
    Process::start(&mut command, cluster.dir(), "watch")
}

/// Returns the latest complete document that [`watch`] has printed, or null.
fn latest(watch: &Process) -> Json {
    let output = watch.stdout();
    let mut lines = output.split_inclusive('\n');
    let line = lines.rfind(|line| line.ends_with('\n'));
    serde_json::from_str(line.unwrap_or("null")).expect("one document per line")
}

#[test]
#[ignore = "slow"]
fn the_event_loop_lag_shows_a_paused_process() {
    let mut cluster = Cluster::start(1);
    let watch = watch(&cluster);
    let node = cluster.node(1);
    // The sleeps are the fault: the process runs for a tenth of the time.
    let has_lag = wait_until(BOUND, || {
        for _ in 0..5 {
            node.signal(Signal::STOP);
            sleep(Duration::from_millis(270));
            node.signal(Signal::CONT);
            sleep(Duration::from_millis(30));
        }
        latest(&watch)["nodes"][0]["latency"]["event_loop_lag_us"].as_u64() > Some(60_000)
    });
    assert!(has_lag, "{}", latest(&watch));
}

#[test]
#[ignore = "slow"]
fn a_slow_disk_and_packet_loss_are_attributed_to_their_nodes() {
    let mut cluster = Cluster::init_as(3, 0, &["--partitions", "16"]);
    let network = network::between(&cluster, 3, 1);
    let dir = cluster.dir().to_owned();
    cluster.start_all_with(|number, server| {
        if number == 3 {
            disk::control(server, &dir);
            server.env("SYNC_DELAY_US", "300000");
        }
    });
    // Only the packets to node 2 are lost, which node 2 cannot notice itself.
    let lossy = Link {
        loss: 0.15,
        ..Link::default()
    };
    network.set(1, 2, lossy);
    network.set(3, 2, lossy);
    let mut view = String::new();
    let is_explained = wait_until(BOUND, || {
        let _ = http().put(cluster.url(1, "b", "k")).send("v");
        view = cluster.cli(&["status", "--latency"]).text().to_owned();
        view.contains("node-3: Likely cause: slow disk syncs")
            && view.contains("warning[packet_loss]: Packet loss on node-2")
            && view.matches("[packet_loss]").count() == 1
    });
    assert!(is_explained, "{view}");
    println!("{view}");
}

#[test]
#[ignore = "slow"]
fn watch_survives_an_outage_of_the_cluster() {
    let mut cluster = Cluster::start(1);
    let _ = cluster.cli(&["status", "--watch", "--check"]).expect(2);
    let watch = watch(&cluster);
    let is_up = || latest(&watch)["nodes"][0]["state"] == "up";
    assert!(wait_until(BOUND, is_up), "{}", watch.log());
    cluster.kill_node(1);
    assert!(wait_until(BOUND, || latest(&watch)["error"].is_string()));
    cluster.start_node(1);
    assert!(wait_until(BOUND, is_up), "{}", latest(&watch));
}
