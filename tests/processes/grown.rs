//! Routine operations in clusters whose first layout is no longer the current one.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use quorate_tests::changes::{
    apply, await_done, await_health, complete, replace_disk, stage_joins, wipe,
};
use quorate_tests::checker::StopOnDrop;
use quorate_tests::network::{self, Link};
use quorate_tests::{Cluster, RedisClient, START_MAX, http, is_ok, wait_until};

use crate::common::run;
use crate::faults::listen_for_redis;
use crate::followers::connect;

/// In its first layout, the wiped node is a majority of a bucket with one copy per region.
#[test]
#[ignore = "slow"]
fn locks_remain_exclusive_after_a_disk_replacement() {
    let regions = ["eu", "eu", "eu", "us", "ap"];
    let mut cluster = Cluster::init_as(3, 2, &["--regions", "eu", "--partitions", "32"]);
    let joining = [(4, "us"), (5, "ap")];
    for (number, region) in joining {
        let _ = cluster.enroll_as(number, &["--region", region]);
    }
    let network = network::between_regions(&cluster, &regions, 1);
    let distant = Link {
        delay: Duration::from_millis(60),
        ..Link::default()
    };
    for remote in [4, 5] {
        for other in 1..remote {
            network.set(remote, other, distant);
            network.set(other, remote, distant);
        }
    }
    cluster.start_all();
    stage_joins(&mut cluster, &joining);
    complete(&cluster);
    let create = "bucket create locks --consistency linearizable --regions eu,us,ap --n 1";
    run(&cluster, 0, create);

    let (runtime, client) = connect(cluster.client_config());
    let locks = client.bucket("locks");
    let lock = |number: u16| {
        locks
            .lock(number.to_string())
            .lease(Duration::from_secs(3600))
    };
    let acquire = |number| runtime.block_on(async { lock(number).await }).unwrap();
    let holders: Vec<_> = (0..12).map(acquire).collect();

    // Each waiter tries to create its lock's key through a healthy node.
    let ended = AtomicBool::new(false);
    let wait = |url: String| {
        let agent = http();
        while !ended.load(Ordering::Relaxed) {
            let response = agent.put(&url).header("if-none-match", "*").send("waiter");
            if response.is_ok_and(|response| response.status().is_success()) {
                return Some(url);
            }
            thread::sleep(Duration::from_millis(10));
        }
        None
    };
    let url = |number: u16| cluster.url(2 + number % 2, "locks", &number.to_string());
    let urls: Vec<_> = (0..12).map(url).collect();
    let taken: Vec<_> = thread::scope(|scope| {
        let stop = StopOnDrop(&ended);
        let waiters: Vec<_> = urls
            .into_iter()
            .map(|url| scope.spawn(|| wait(url)))
            .collect();
        for _ in 0..3 {
            replace_disk(&mut cluster, 1);
        }
        drop(stop);
        waiters
            .into_iter()
            .filter_map(|w| w.join().unwrap())
            .collect()
    });
    assert!(taken.is_empty(), "locks with two holders: {taken:#?}");
    for holder in holders {
        runtime.block_on(holder.release()).unwrap();
    }
}

/// In its first layout, the wiped node has no peer that could inform it of the bucket.
#[test]
#[ignore = "slow"]
fn redis_databases_remain_visible_after_a_disk_replacement() {
    let mut cluster = Cluster::init_as(1, 2, &["--partitions", "32"]);
    for number in [2, 3] {
        let _ = cluster.enroll_as(number, &[]);
    }
    let redis = listen_for_redis(&cluster, 3);
    cluster.start_all();
    stage_joins(&mut cluster, &[(2, "local"), (3, "local")]);
    complete(&cluster);
    let create = "bucket create redis-0 --kind redis --consistency linearizable";
    run(&cluster, 0, create);
    let mut client = RedisClient::connect(&redis[1]);
    for key in 0..102 {
        assert_eq!(client.call(&["SET", &key.to_string(), "v"]), "+OK");
    }

    wipe(&mut cluster, 1);
    let ready = format!("{}/readyz", cluster.origin(1));
    assert!(wait_until(START_MAX, || is_ok(&ready)));
    let reply = RedisClient::connect(&redis[0]).call(&["SET", "new", "v"]);
    assert_eq!(reply, "+OK");
    await_health(&cluster);

    for (number, address) in (1..).zip(&redis) {
        let size = RedisClient::connect(address).call(&["DBSIZE"]);
        assert_eq!(size, ":103", "node-{number}");
        let endpoint = cluster.address(number);
        let show = [
            "bucket",
            "show",
            "redis-0",
            "--endpoint",
            &endpoint,
            "-o",
            "json",
        ];
        assert_eq!(cluster.ok(&show).json()["consistency"], "linearizable");
    }
}

/// The new nodes start from the first layout, but have lost no state, so they may vote.
#[test]
#[ignore = "slow"]
fn linearizable_buckets_remain_available_when_a_region_is_added_later() {
    let mut cluster = Cluster::init_as(3, 3, &["--regions", "eu", "--partitions", "32"]);
    cluster.start_all();
    let create = "bucket create orders --keyspace shop --consistency linearizable";
    run(&cluster, 0, create);
    run(&cluster, 0, "cluster weight node-1 2");
    complete(&cluster);

    stage_joins(&mut cluster, &[(4, "us"), (5, "us"), (6, "us")]);
    run(&cluster, 0, "keyspace alter shop --regions eu,us");
    let (runtime, client) = connect(cluster.client_config());
    let orders = client.bucket("orders");
    let write_and_read = |stage: &str| {
        for key in (0..38).map(|number| number.to_string()) {
            let found = runtime
                .block_on(async {
                    orders.put(&key, stage).await?;
                    orders.get(&key).await
                })
                .unwrap_or_else(|error| panic!("{stage}: key {key}: {error}"));
            assert_eq!(found.unwrap().siblings[0].value.data, stage);
        }
    };
    write_and_read("before the change");
    run(&cluster, 0, "cluster pause");
    let version = apply(&cluster);
    write_and_read("while the change is paused");
    run(&cluster, 0, "cluster resume");
    write_and_read("during the change");
    await_done(&cluster, version);
    write_and_read("after the change");
}
