//! Measures the traffic of writes between regions, and links that are too slow for it. These tests
//! take 40 seconds, and their limits depend on the machine. So they run by hand:
//!
//! ```text
//! cargo test --profile checked --features long-tests --test processes traffic -- \
//!     --ignored --nocapture
//! ```
//!
//! `relay.rs` and `regions.rs` in the tests of `quorate-node` check the same rules in every run.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use quorate_tests::checker::BOUND;
use quorate_tests::network::{self, Link, Network};
use quorate_tests::{Cluster, http, is_ok, wait_until};
use rand::Rng;

/// Starts a cluster of several regions, whose nodes have these environment variables.
fn start(regions: &str, nodes: u16, link: Link, variables: &[(&str, &str)]) -> (Cluster, Network) {
    let mut cluster = Cluster::init_as(nodes, 0, &["--regions", regions]);
    let network = network::between(&cluster, nodes, 1);
    let names: Vec<&str> = regions.split(',').collect();
    for (at, one) in names.iter().enumerate() {
        for other in &names[at + 1..] {
            network.set_regions(one, other, link);
        }
    }
    cluster.start_all_with(|_, server| _ = server.envs(variables.iter().copied()));
    // A node responds to clients before it is connected to all others.
    assert!(wait_until(BOUND, || cluster.is_connected()));
    (cluster, network)
}

fn random(bytes: usize) -> Vec<u8> {
    let mut value = vec![0; bytes];
    rand::rng().fill_bytes(&mut value);
    value
}

/// Puts a value through a node, and returns the latency. Panics if the put fails.
fn put(agent: &ureq::Agent, url: &str, value: &[u8]) -> Duration {
    let began = Instant::now();
    let mut response = agent.put(url).send(value).expect("the node responds");
    let body = response.body_mut().read_to_string();
    assert_eq!(response.status(), 204, "{url}: {body:?}");
    began.elapsed()
}

/// With two other regions, the traffic is 2.16 times the size of random values, including all
/// overhead. On slower machines the ratio is higher, because fewer writes happen at the same time
/// and share packets.
#[test]
#[ignore = "measures this machine"]
fn a_write_is_sent_to_each_region_once() {
    const CLIENTS: usize = 32;
    const VALUE: usize = 1024;
    let link = Link {
        delay: Duration::from_millis(40),
        in_order: true,
        ..Link::default()
    };
    // Turn off anti-entropy, because its traffic does not depend on the writes.
    let variables = [("QUORATE_TEST_INTERVAL", "1h")];
    let (cluster, network) = start("eu,us,ap", 9, link, &variables);
    let crossed = || {
        let pairs = [("eu", "us"), ("eu", "ap"), ("us", "ap")]
            .map(|(one, other)| network.bytes_between(one, other));
        pairs.iter().sum::<u64>() as f64
    };
    let is_everywhere = |key: &str| {
        let mut nodes = 1..=9;
        nodes.all(|node| {
            let url = format!("{}?r=one", cluster.url(node, "b", key));
            is_ok(&url)
        })
    };
    put(&http(), &cluster.url(1, "b", "first"), b"v");
    assert!(wait_until(BOUND, || is_everywhere("first")));

    // Measure the idle traffic of health checks. Take the minimum, because the first samples may
    // include traffic of the start.
    let idle = (0..5)
        .map(|_| {
            let began = Instant::now();
            let before = crossed();
            thread::sleep(Duration::from_secs(2));
            (crossed() - before) / began.elapsed().as_secs_f64()
        })
        .fold(f64::INFINITY, f64::min);

    let began = Instant::now();
    let before = crossed();
    let puts: usize = thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS)
            .map(|client| {
                let cluster = &cluster;
                scope.spawn(move || {
                    let agent = http();
                    let mut puts = 0;
                    while began.elapsed() < Duration::from_secs(8) {
                        let key = format!("{client}-{puts}");
                        let node = [1, 4, 7][client % 3];
                        put(&agent, &cluster.url(node, "b", &key), &random(VALUE));
                        puts += 1;
                    }
                    puts
                })
            })
            .collect();
        let puts = clients.into_iter().map(|c| c.join().expect("no panic"));
        puts.sum()
    });
    put(&http(), &cluster.url(1, "b", "last"), b"v");
    assert!(wait_until(BOUND, || is_everywhere("last")));
    let all = crossed() - before - idle * began.elapsed().as_secs_f64();
    let ratio = all / (puts * VALUE) as f64;
    println!("{puts} puts, {ratio:.3} times their size, and {idle:.0} bytes a second when idle");
    assert!(ratio < 2.4, "{ratio:.3} times the size of the values");
}

/// Clients write more than the link can carry. Requests within a region stay fast, and memory stays
/// bounded. A request that waits for the other region does not wait for all earlier writes.
#[test]
#[ignore = "measures this machine"]
fn a_link_that_is_too_slow_delays_no_request() {
    const VALUE: usize = 640 * 1024;
    const LINK_BYTES_PER_SECOND: u32 = 2_000_000;
    let slow = Link {
        delay: Duration::from_millis(20),
        in_order: true,
        bytes_per_second: Some(LINK_BYTES_PER_SECOND),
        ..Link::default()
    };
    let variables = [
        ("QUORATE_ANTI_ENTROPY_BYTES_PER_SECOND", "4 MiB"),
        ("QUORATE_TEST_INTERVAL", "2s"),
    ];
    let (cluster, network) = start("eu,us", 4, slow, &variables);
    let resident = || {
        let node = [1, 3].map(|node| cluster.metric(node, "quorate_process_resident_memory_bytes"));
        node.into_iter().flatten().max().expect("a node responds")
    };
    put(&http(), &cluster.url(1, "b", "first"), &random(VALUE));
    let before = resident();
    let ended = AtomicBool::new(false);
    let (puts, far) = thread::scope(|scope| {
        let clients: Vec<_> = (0..4)
            .map(|client| {
                let cluster = &cluster;
                let ended = &ended;
                scope.spawn(move || {
                    let agent = http();
                    let mut took = Vec::new();
                    // Limit the number of puts, because anti-entropy has to transfer all of them at
                    // the end.
                    while took.len() < 40 && !ended.load(Ordering::Relaxed) {
                        let key = format!("{client}-{}", took.len());
                        let url = cluster.url([1, 3][client % 2], "b", &key);
                        took.push(put(&agent, &url, &random(VALUE)));
                    }
                    took
                })
            })
            .collect();
        let began = Instant::now();
        let mut far = Vec::new();
        while began.elapsed() < Duration::from_secs(10) {
            let url = cluster.url(1, "b", &format!("far-{}", far.len()));
            far.push(put(&http(), &format!("{url}?w=each_quorum"), &random(1024)));
        }
        ended.store(true, Ordering::Relaxed);
        let puts = clients
            .into_iter()
            .flat_map(|c| c.join().expect("no panic"));
        (puts.collect::<Vec<_>>(), far)
    });
    let grown = (resident() - before) >> 20;
    let most = |took: &[Duration]| *took.iter().max().expect("there are some");
    println!(
        "{} puts of 640 KiB, the slowest after {:?}; {} in both regions, \
         the slowest after {:?}; {grown} MiB more",
        puts.len(),
        most(&puts),
        far.len(),
        most(&far)
    );
    assert!(
        puts.len() * VALUE > 4 * 10 * LINK_BYTES_PER_SECOND as usize,
        "the link is too slow"
    );
    assert!(most(&puts) < Duration::from_secs(2), "{:?}", most(&puts));
    assert!(most(&far) < Duration::from_secs(3), "{:?}", most(&far));
    let dropped = [1, 3].map(|node| cluster.metric(node, "quorate_background_dropped_total"));
    assert!(dropped.iter().flatten().sum::<i64>() > 0);
    assert!(grown < 200, "{grown} MiB");

    // Anti-entropy transfers the writes that were dropped.
    network.heal();
    let lacks = |key: &str| {
        let url = format!("{}?r=one", cluster.url(2, "b", key));
        !is_ok(&url)
    };
    let keys = puts.len() / 8;
    let mut missing: Vec<String> = (0..4)
        .flat_map(|client| (0..keys).map(move |n| format!("{client}-{n}")))
        .collect();
    assert!(
        wait_until(2 * BOUND, || {
            missing.retain(|key| lacks(key));
            missing.is_empty()
        }),
        "{} keys are still missing",
        missing.len()
    );
}
