//! Tests native clients and gateways of a cluster in several regions.

use std::fs;
use std::time::{Duration, Instant};

use quorate_client::{Client, ClientConfig, Error};
use quorate_tests::network::{self, Link};
use quorate_tests::{Cluster, Process, free_address, http, is_ok, quorate_command, wait_until};

/// The timeout for each condition, also on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The node of each region, and the latencies between them in milliseconds. The nearest region is
/// neither the first by name nor that of the first endpoint.
const EU: u16 = 1;
const US: u16 = 2;
const AP: u16 = 3;
const DELAYS: [(u16, u16, u64); 3] = [(EU, US, 10), (US, AP, 15), (EU, AP, 25)];

/// The coordinators of the reads of some keys.
async fn coordinators(client: &Client) -> Result<Vec<String>, Error> {
    let mut all = Vec::new();
    for key in 0..20 {
        let explained = client.bucket("b").get(key.to_string()).explain().await;
        explained.result?;
        all.extend(
            explained
                .explanation
                .map(|explanation| explanation.coordinator().to_owned()),
        );
    }
    all.sort();
    all.dedup();
    Ok(all)
}

/// Waits until one node coordinates all requests.
async fn await_coordinator(client: &Client, node: u16) {
    let deadline = Instant::now() + TIMEOUT;
    let node = format!("node-{node}");
    loop {
        let found = coordinators(client).await;
        if matches!(&found, Ok(found) if *found == [node.as_str()]) {
            return;
        }
        assert!(Instant::now() < deadline, "{node} is not used: {found:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn clients_use_the_nearest_region_or_their_own_and_return_to_it() {
    let mut cluster = Cluster::init_as(3, 0, &["--regions", "eu,us,ap"]);
    let network = network::between(&cluster, 3, 1);
    for (one, other, ms) in DELAYS {
        let link = Link {
            delay: Duration::from_millis(ms),
            ..Link::default()
        };
        network.set(one, other, link);
        network.set(other, one, link);
    }
    cluster.start_all();
    let config = ClientConfig::load(cluster.client_config()).expect("init wrote it");

    // Without a configured region, the client uses the nearest one, although it learns of that
    // region last.
    network.place_clients(AP);
    let nearest = Client::connect(config.clone()).await.unwrap();
    await_coordinator(&nearest, AP).await;

    let in_region = |region: &str| config.clone().with(Vec::new(), Some(region.to_owned()));
    network.place_clients(EU);
    let in_eu = Client::connect(in_region("eu")).await.unwrap();
    await_coordinator(&in_eu, EU).await;
    let error = Client::connect(in_region("uk")).await.unwrap_err();
    let words = error.to_string();
    assert!(
        words.contains("\"uk\"") && words.contains("ap, eu, us"),
        "{words}"
    );

    // The client's region is down, so the client uses the nearest other region. It returns to its
    // own region when that is up again.
    cluster.kill_node(EU);
    await_coordinator(&in_eu, US).await;
    cluster.start_node(EU);
    await_coordinator(&in_eu, EU).await;
    // Both clients still use their region.
    assert_eq!(coordinators(&in_eu).await.unwrap(), ["node-1"]);
    assert_eq!(coordinators(&nearest).await.unwrap(), ["node-3"]);
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_gateway_reports_region_failover_or_stays_in_its_region() {
    let mut cluster = Cluster::init_as(2, 0, &["--regions", "eu,us"]);
    cluster.start_all();
    let start = |name: &str, setting: &str| {
        let config = cluster.client_config().with_file_name(name);
        let rest = fs::read_to_string(cluster.client_config()).unwrap();
        fs::write(&config, format!("region = \"eu\"\n{setting}\n{rest}")).unwrap();
        let mut command = quorate_command();
        let address = free_address();
        command.args(["gateway", "--http-listen", &address, "--config"]);
        let process = Process::start(command.arg(config), cluster.dir(), name);
        let ready = format!("http://{address}/readyz");
        assert!(wait_until(TIMEOUT, || is_ok(&ready)), "{}", process.log());
        (process, format!("http://{address}"))
    };
    let (gateway, moving) = start("moving", "");
    let (_gateway, staying) = start("staying", "region_failover = false");
    let puts = |origin: &str| {
        let put = http().put(format!("{origin}/v1/buckets/b/keys/k"));
        put.send("v").unwrap().status() == 204
    };
    let is_failed_over = |origin: &str| {
        let response = http().get(format!("{origin}/metrics")).call();
        let metrics = response.unwrap().body_mut().read_to_string().unwrap();
        metrics.contains("\nquorate_client_region_failed_over 1\n")
    };

    cluster.kill_node(EU);
    assert!(wait_until(TIMEOUT, || puts(&moving)));
    assert!(is_failed_over(&moving));
    assert!(wait_until(TIMEOUT, || !is_ok(&format!("{staying}/readyz"))));
    assert!(!puts(&staying) && !is_failed_over(&staying));

    cluster.start_node(EU);
    assert!(wait_until(TIMEOUT, || puts(&staying)));
    assert!(wait_until(TIMEOUT, || !is_failed_over(&moving)));
    let log = crate::common::await_log(&gateway, "failing back to the local region", 1);
    for words in [
        "failing over to a remote region",
        "failing back to the local region",
    ] {
        assert!(log.contains(words), "{log}");
    }
}
