//! Follows one cluster through its life, with documented commands only, while clients use it.

use std::fs;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use quorate_client::{Bucket, Client};
use quorate_tests::changes::{complete, replace_disk, stage_joins};
use quorate_tests::checker::{BOUND, StopOnDrop};
use quorate_tests::{Cluster, RedisClient, free_address, wait_until};
use tokio::runtime::Runtime;

use crate::common::{run, start_gateway};
use crate::followers::connect;

/// The pause between two writes of a client, which leaves CPU time for the nodes.
const THINK_TIME: Duration = Duration::from_millis(100);
/// The writes that each client must complete after each step.
const WRITES_PER_STEP: usize = 5;

/// A client of one bucket. Key `I` has the value `I`.
enum Store<'a> {
    Native(&'a Runtime, Bucket),
    Redis(RedisClient),
}

impl Store<'_> {
    fn redis(address: &str, database: &str) -> Self {
        let mut client = RedisClient::connect(address);
        assert_eq!(client.call(&["SELECT", database]), "+OK");
        Store::Redis(client)
    }

    fn write(&mut self, key: &str) -> Result<(), String> {
        match self {
            Store::Native(runtime, bucket) => {
                let put = runtime.block_on(async { bucket.put(key, key).await });
                put.map(drop).map_err(|error| format!("put {key}: {error}"))
            }
            Store::Redis(client) => match client.call(&["SET", key, key, "NX"]).as_str() {
                "+OK" => Ok(()),
                reply => Err(format!("SET {key}: {reply}")),
            },
        }
    }

    fn verify(&mut self, key: &str) -> Result<(), String> {
        let value = match self {
            Store::Native(runtime, bucket) => {
                match runtime.block_on(async { bucket.get(key).await }) {
                    Ok(Some(found)) if found.siblings.iter().all(|s| s.value.data == key) => {
                        return Ok(());
                    }
                    other => format!("{other:?}"),
                }
            }
            Store::Redis(client) => client.call(&["GET", key]),
        };
        if value == key {
            Ok(())
        } else {
            Err(format!("get {key}: {value}"))
        }
    }
}

/// One client's progress.
#[derive(Default)]
struct Log {
    acknowledged: Vec<String>,
    failures: Vec<String>,
}

/// Writes new keys. After each write, reads the same key and an older one.
fn work(mut store: Store<'_>, log: &Mutex<Log>, ended: &AtomicBool) {
    for number in (0_usize..).take_while(|_| !ended.load(Ordering::Relaxed)) {
        let key = number.to_string();
        let outcome = store.write(&key).and_then(|()| {
            let older = {
                let keys = &mut log.lock().unwrap().acknowledged;
                keys.push(key.clone());
                keys[keys.len() / 2].clone()
            };
            store.verify(&key)?;
            store.verify(&older)
        });
        log.lock().unwrap().failures.extend(outcome.err());
        thread::sleep(THINK_TIME);
    }
}

/// The eventual, linearizable and Redis buckets, or their restored copies.
fn stores<'a>(
    runtime: &'a Runtime,
    client: &Client,
    redis: &str,
    names: [&str; 3],
) -> [Store<'a>; 3] {
    let [eventual, linearizable, database] = names;
    [
        Store::Native(runtime, client.bucket(eventual)),
        Store::Native(runtime, client.bucket(linearizable)),
        Store::redis(redis, database),
    ]
}

const ORIGINALS: [&str; 3] = ["events", "ledger", "0"];
const COPIES: [&str; 3] = ["events-copy", "ledger-copy", "1"];

fn acknowledged(logs: &[Mutex<Log>; 3]) -> [Vec<String>; 3] {
    logs.each_ref()
        .map(|log| log.lock().unwrap().acknowledged.clone())
}

/// Replaces a node, and stops it.
fn replace_node(cluster: &mut Cluster, old: u16, new: u16) {
    let file = cluster.enroll(new);
    cluster.await_node(new);
    let line = format!("cluster replace node-{old} {}", file.display());
    run(cluster, 0, &line);
    complete(cluster);
    let line = format!("cluster refresh --endpoint {}", cluster.address(old));
    let has_drained = || !run(cluster, 0, &line).contains("draining");
    assert!(wait_until(BOUND, has_drained), "node-{old} keeps its hints");
    cluster.stop_node(old, BOUND);
}

fn back_up_and_restore(cluster: &Cluster) {
    let location = cluster.dir().join("backups");
    fs::create_dir(&location).unwrap();
    let location = location.display();
    run(cluster, 0, &format!("backup create --to {location}"));
    for (bucket, copy, consistency) in [
        ("events", "events-copy", "eventual"),
        ("ledger", "ledger-copy", "linearizable"),
        ("redis-0", "redis-1", "linearizable"),
    ] {
        let line = format!("backup restore --from {location} --bucket {bucket} --as {copy}");
        run(cluster, 0, &line);
        for name in [bucket, copy] {
            let shown = cluster.ok(&["bucket", "show", name, "-o", "json"]).json();
            assert_eq!(shown["consistency"], consistency, "{shown}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn no_write_is_lost_and_no_request_fails_over_the_cluster_lifecycle() {
    let mut cluster = Cluster::init_as(1, 7, &["--regions", "eu", "--partitions", "32"]);
    cluster.start_all();
    run(&cluster, 0, "bucket create events");
    for bucket in ["ledger", "redis-0 --kind redis"] {
        let line = format!("bucket create {bucket} --keyspace strong --consistency linearizable");
        run(&cluster, 0, &line);
    }
    // The gateway gives Redis clients an address that outlives the nodes.
    let redis = free_address();
    let _gateway = start_gateway(&cluster, &["write"], &["--redis-listen", &redis]);
    // With the operator's credential, admission control would shed these requests with the restore.
    let files = cluster.dir().join("application");
    let issue = format!("certificates issue application {}", files.display());
    run(&cluster, 0, &format!("{issue} --role write"));
    let (runtime, client) = connect(files.join("client.toml"));

    let logs: [Mutex<Log>; 3] = Default::default();
    let ended = AtomicBool::new(false);
    let began = Instant::now();
    let mut failures = Vec::new();
    let mut end_step = |step: &str| {
        for (log, bucket) in logs.iter().zip(ORIGINALS) {
            let count = || log.lock().unwrap().acknowledged.len();
            let goal = count() + WRITES_PER_STEP;
            let continues = wait_until(BOUND, || count() >= goal);
            for failure in log.lock().unwrap().failures.drain(..) {
                let failure = format!("{step}: bucket {bucket}: {failure}");
                eprintln!("{failure}");
                failures.push(failure);
            }
            assert!(continues, "{step}: bucket {bucket} accepts no writes");
        }
        eprintln!("{step}: done after {:.0?}", began.elapsed());
    };
    let backed_up = thread::scope(|scope| {
        let _stop = StopOnDrop(&ended);
        for (store, log) in stores(&runtime, &client, &redis, ORIGINALS)
            .into_iter()
            .zip(&logs)
        {
            let ended = &ended;
            scope.spawn(move || work(store, log, ended));
        }
        end_step("one node");

        stage_joins(&mut cluster, &[(2, "eu"), (3, "eu")]);
        complete(&cluster);
        end_step("three nodes");

        stage_joins(&mut cluster, &[(4, "us"), (5, "ap")]);
        run(
            &cluster,
            0,
            "keyspace alter strong --regions eu,us,ap --n 1",
        );
        complete(&cluster);
        end_step("three regions");

        for number in 1..=5 {
            replace_disk(&mut cluster, number);
            end_step(&format!("new disk in node-{number}"));
        }
        for (old, new) in [(1, 6), (2, 7), (3, 8)] {
            replace_node(&mut cluster, old, new);
            end_step(&format!("node-{old} removed"));
        }

        let backed_up = acknowledged(&logs);
        back_up_and_restore(&cluster);
        end_step("backup and restore");
        backed_up
    });

    // A new client finds the cluster through client.toml, although its first nodes are gone.
    let (runtime, client) = connect(cluster.client_config());
    for (buckets, keys) in [(ORIGINALS, acknowledged(&logs)), (COPIES, backed_up)] {
        let stores = stores(&runtime, &client, &redis, buckets);
        for ((mut store, keys), bucket) in stores.into_iter().zip(keys).zip(buckets) {
            let lost = keys.iter().filter_map(|key| store.verify(key).err());
            failures.extend(lost.map(|lost| format!("at the end: bucket {bucket}: {lost}")));
        }
    }
    failures.extend(
        logs.into_iter()
            .flat_map(|log| log.into_inner().unwrap().failures),
    );
    assert!(failures.is_empty(), "{failures:#?}");
}
