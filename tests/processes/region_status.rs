//! Tests what operators see of a cluster in three regions, which are connected by slow links.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_tests::checker::StopOnDrop;
use quorate_tests::network::{self, Link, Network};
use quorate_tests::{Cluster, http, wait_until};
use rand::{Rng as _, SeedableRng as _};
use serde_json::{Value, json};

/// The timeout for each condition, also on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Two nodes in each region. `quorate init` assigns the regions to the nodes in turn.
const NODES: u16 = 6;
/// The first node of each region.
const EU: u16 = 1;
const AP: u16 = 3;

/// Sets the latency between the regions.
fn spread(network: &Network) {
    for (one, other, ms) in [("eu", "us", 10), ("us", "ap", 15), ("eu", "ap", 25)] {
        let link = Link {
            delay: Duration::from_millis(ms),
            ..Link::default()
        };
        network.set_regions(one, other, link);
    }
}

/// The status of the link from one region to another, as reported by the nodes of the first.
fn link(overview: &Value, from: &str, to: &str) -> Value {
    let link = overview["links"]
        .as_array()
        .expect("a list")
        .iter()
        .find(|link| link["from"] == from && link["to"] == to);
    link.expect("a node of the region answered").clone()
}

/// Returns the status that one node reports. Retries, because a dial fails if a busy machine does
/// not schedule the node for 800 ms.
fn poll_status(cluster: &Cluster, endpoint: &str) -> Value {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let output = cluster.cli(&["status", "-o", "json", "--endpoint", endpoint]);
        if !output.stderr.contains("did not respond") || Instant::now() >= deadline {
            return output.expect(0).json();
        }
    }
}

/// With `--nocapture`, the test prints the output of `quorate status` for the documentation.
#[test]
#[ignore = "slow"]
fn an_unreachable_region_is_one_problem_and_lags_until_it_has_caught_up() {
    let mut cluster = Cluster::init_as(NODES, 0, &["--regions", "eu,us,ap"]);
    let network = network::between(&cluster, NODES, 1);
    spread(&network);
    // The shaper identifies clients by port. A client that reuses the port of a readiness check
    // inherits its place, so that place must not be in `ap`.
    network.place_clients(EU);
    cluster.start_all();
    let node_1 = cluster.address(EU);
    let overview = || poll_status(&cluster, &node_1);
    let from_eu_to_ap = || link(&overview(), "eu", "ap");
    let lag_ms = || from_eu_to_ap()["lag_ms"].as_u64().expect("a number");
    let table = |when: &str| {
        let table = cluster.ok(&["status", "--endpoint", &node_1]);
        println!("{when}:\n{}", table.text());
        table.text().to_owned()
    };

    // After the start, the replicas are compared once. From then on, the lag is the latency from
    // `eu` to `ap`. The links are measured once per second.
    assert!(
        wait_until(TIMEOUT, || {
            cluster.ok(&["put", "b", "before", "v"]);
            let link = from_eu_to_ap();
            let is_small = |name: &str| link[name].as_u64().is_some_and(|ms| ms < 1_000);
            let is_measured = link["round_trip_us"].as_u64() > Some(0);
            is_measured && is_small("lag_ms")
        }),
        "{}",
        from_eu_to_ap()
    );
    let link = from_eu_to_ap();
    assert!(link["lag_ms"].as_u64() >= Some(25), "{link}");
    assert!(link["round_trip_us"].as_u64() >= Some(50_000), "{link}");
    assert!(link["bytes_per_second"].as_u64() > Some(0), "{link}");
    let is_healthy = || overview()["warnings"] == serde_json::json!([]);
    assert!(wait_until(TIMEOUT, is_healthy), "{}", overview());
    let well = table("all is well");
    assert!(well.contains("node-3") && well.contains("node-6"), "{well}");

    let cut = Link {
        cut: true,
        ..Link::default()
    };
    network.set_regions("eu", "ap", cut);
    network.set_regions("us", "ap", cut);
    assert!(wait_until(TIMEOUT, || {
        overview()["regions"][0]["state"] == "unreachable"
    }));
    cluster.ok(&["put", "b", "during", "v"]);
    assert!(wait_until(TIMEOUT, || lag_ms() > 5_000), "it grows");
    let cut_off = table("ap is cut off");
    assert!(cut_off.contains("2 nodes in ap"), "{cut_off}");
    assert!(!cut_off.contains("node-3") && !cut_off.contains("node-6"));
    let warnings: Vec<&str> = cut_off.lines().filter(|line| is_warning(line)).collect();
    assert_eq!(warnings.len(), 1, "{cut_off}");
    let words = "critical[region_unreachable]: Region ap has been";
    assert!(warnings[0].starts_with(words), "{cut_off}");
    let all = overview();
    assert_eq!(
        all["regions"][0]["unavailable_nodes"],
        json!(["node-3", "node-6"])
    );
    assert_eq!(all["nodes"].as_array().map(Vec::len), Some(6));
    let each = ["put", "b", "each", "v", "--w", "each_quorum"];
    let rejected = cluster.cli(&each).expect(1);
    let words = "region ap has 0 of 2";
    assert!(rejected.stderr.contains(words), "{rejected:?}");

    spread(&network);
    assert!(wait_until(TIMEOUT, || lag_ms() < 1_000));
    for node in [AP, NODES] {
        let url = format!("{}?r=one", cluster.url(node, "b", "during"));
        let read = http().get(&url).call().expect("a response");
        assert_eq!(read.status(), 200, "the lag is small, and data is missing");
    }
    let _ = table("ap is back");
}

/// With `--nocapture`, the test prints the output of `quorate status` for the documentation.
#[test]
#[ignore = "slow"]
fn a_lagging_link_is_reported_until_its_backlog_shrinks() {
    let mut cluster = Cluster::init_as(2, 0, &["--regions", "eu,us"]);
    let network = network::between(&cluster, 2, 1);
    let narrow = Link {
        delay: Duration::from_millis(40),
        bytes_per_second: Some(250_000),
        ..Link::default()
    };
    network.set_regions("eu", "us", narrow);
    cluster.start_all();
    let status = |node: u16| {
        network.place_clients(node);
        let table = cluster.ok(&["status", "--endpoint", &cluster.address(node)]);
        println!("{}", table.text());
        table.text().to_owned()
    };
    assert!(wait_until(TIMEOUT, || status(EU).contains("Cluster is healthy.")));
    let is_named = |text: &str| text.contains("[region_link_saturated]: Link from region eu to us");
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&is_over);
        // This client writes up to 600 kB per second, which cannot be compressed.
        scope.spawn(|| {
            let mut random = rand_chacha::ChaCha8Rng::seed_from_u64(1);
            let mut value = vec![0; 60_000];
            for key in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                random.fill_bytes(&mut value);
                let url = cluster.url(EU, "b", &format!("{key}"));
                let paced = Instant::now() + Duration::from_millis(100);
                http().put(&url).send(&value[..]).expect("a response");
                std::thread::sleep(paced.saturating_duration_since(Instant::now()));
            }
        });
        for node in [EU, 2] {
            assert!(wait_until(TIMEOUT, || {
                std::thread::sleep(Duration::from_secs(2));
                let text = status(node);
                is_named(&text) && text.lines().filter(|line| is_warning(line)).count() == 1
            }));
        }
    });
    assert!(wait_until(TIMEOUT, || {
        std::thread::sleep(Duration::from_secs(2));
        let text = status(EU);
        text.contains("[region_catching_up]") && !is_named(&text)
    }));
    // The node behind the link may respond too late until the queue is empty.
    network.set_regions("eu", "us", Link::default());
    assert!(wait_until(TIMEOUT, || status(EU).contains("Cluster is healthy.")));
}

fn is_warning(line: &str) -> bool {
    line.starts_with("warning[") || line.starts_with("critical[")
}
