//! Tests what operators see of a cluster in three regions, which are connected by slow links.

use std::time::Duration;

use quorate_tests::network::{self, Link, Network};
use quorate_tests::{Cluster, http, wait_until};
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
    let mut links = overview["links"].as_array().expect("a list").iter();
    let link = links.find(|link| link["from"] == from && link["to"] == to);
    link.expect("a node of the region answered").clone()
}

/// With `--nocapture`, the test prints the output of `quorate status` for the documentation.
#[test]
fn an_unreachable_region_is_one_problem_and_lags_until_it_has_caught_up() {
    let mut cluster = Cluster::init_as(NODES, 0, &["--regions", "eu,us,ap"]);
    let network = network::between(&cluster, NODES, 1);
    spread(&network);
    cluster.start_all();
    network.place_clients(EU);
    let node_1 = cluster.address(EU);
    let overview = || {
        let asked = cluster.cli(&["status", "-o", "json", "--endpoint", &node_1]);
        asked.expect(0).json()
    };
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
    let concerns = cut_off.lines().filter(|line| line.starts_with('!'));
    let concerns: Vec<&str> = concerns.collect();
    assert_eq!(concerns.len(), 1, "{cut_off}");
    let words = "! Region ap has been unreachable for";
    assert!(concerns[0].starts_with(words), "{cut_off}");
    let all = overview();
    assert_eq!(all["regions"][0]["not_up"], json!(["node-3", "node-6"]));
    assert_eq!(all["nodes"].as_array().map(Vec::len), Some(6));
    let each = ["put", "b", "each", "v", "--w", "each_quorum"];
    let refused = cluster.cli(&each).expect(1);
    let words = "region ap has 0 of 2";
    assert!(refused.stderr.contains(words), "{refused:?}");

    spread(&network);
    assert!(wait_until(TIMEOUT, || lag_ms() < 1_000));
    for node in [AP, NODES] {
        let url = format!("{}?r=one", cluster.url(node, "b", "during"));
        let read = http().get(&url).call().expect("an answer");
        assert_eq!(read.status(), 200, "the lag is small, and data is missing");
    }
    let _ = table("ap is back");
}
