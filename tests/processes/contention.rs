//! Two regions contend for one key with `update_json`. `--nocapture` shows the share of each.

use std::time::{Duration, Instant};

use quorate_client::{Bucket, Client, ClientConfig, Error};
use quorate_tests::Cluster;
use quorate_tests::network::{self, Link};

const NODES: u16 = 6;
/// The one-way latency between the regions.
const DELAY: Duration = Duration::from_millis(50);
const DURATION: Duration = Duration::from_secs(6);
/// An update in the far region usually needs two or three attempts. Without reservations, it needs
/// dozens.
const ATTEMPTS_PER_SUCCESS_MAX: u64 = 6;

#[derive(Debug, Default)]
struct OutcomeCounts {
    successes: u64,
    attempts: u64,
}

/// Updates the key without a pause.
async fn contend(bucket: Bucket) -> OutcomeCounts {
    let mut counts = OutcomeCounts::default();
    let end = Instant::now() + DURATION;
    while Instant::now() < end {
        let update = bucket.update_json("key", |all: Vec<u64>| {
            counts.attempts += 1;
            all.into_iter().max().unwrap_or(0) + 1
        });
        let result: Result<u64, Error> = update.await;
        match result {
            Ok(_) => counts.successes += 1,
            Err(error) => println!("an update has failed: {error}"),
        }
    }
    counts
}

#[tokio::test]
#[ignore = "slow"]
async fn the_far_region_does_not_starve() {
    // Node 1 is in the home region `eu`, and node 2 is in `us`.
    let mut cluster = Cluster::init_as(NODES, 0, &["--regions", "eu,us"]);
    let network = network::between(&cluster, NODES, 1);
    let link = Link {
        delay: DELAY,
        ..Link::default()
    };
    network.set_regions("eu", "us", link);
    cluster.start_all();
    let config = ClientConfig::load(cluster.client_config()).expect("init wrote it");
    let connect = async |node: u16, region: &str| {
        network.place_clients(node);
        let config = config.clone().with(Vec::new(), Some(region.to_owned()));
        let client = Client::connect(config).await.expect("the nodes are ready");
        let bucket = client.bucket("hot");
        // This opens the connection that the updates use.
        bucket.put_json("key", &0).await.expect("it is stored");
        bucket
    };
    let home = connect(1, "eu").await;
    let far = connect(2, "us").await;
    assert_eq!(home.properties().await.unwrap().home(), Some("eu"));

    let (home, far) = tokio::join!(contend(home), contend(far));
    println!("in {DURATION:?}: eu (home) {home:?}, us {far:?}");
    for counts in [home, far] {
        let attempts_max = ATTEMPTS_PER_SUCCESS_MAX * counts.successes;
        assert!((1..=attempts_max).contains(&counts.attempts), "{counts:?}");
    }
}
