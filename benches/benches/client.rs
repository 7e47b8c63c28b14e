//! Measures CRDTs through the client crate, with three server processes on this machine.
//!
//! ```text
//! cargo build --release && cargo bench -p quorate-benches --bench client
//! ```
//!
//! It measures each kind of value with 64 requests in flight on `KEYS` keys for `BENCH_SECONDS`
//! (4). It prints the requests per second, and the CPU time per request of the three servers
//! together and of this process.

use std::time::Duration;

use quorate_benches::{arguments, measure};
use quorate_client::{Client, ClientConfig, Error, Kind};
use quorate_crdt::Operation;
use quorate_tests::Cluster;

const NODES: u16 = 3;
const KEYS: u64 = 1_000;
const SECONDS: u64 = 4;

fn main() {
    if arguments("client").is_none() {
        return;
    }
    let seconds = std::env::var("BENCH_SECONDS").map_or(SECONDS, |text| {
        text.parse().expect("BENCH_SECONDS is a whole number")
    });
    let mut cluster = Cluster::start(NODES);
    let pids: Vec<u32> = (1..=NODES).map(|n| cluster.node(n).id()).collect();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    runtime.block_on(async {
        let config = ClientConfig::load(cluster.client_config()).expect("it was just made");
        let client = Client::connect(config).await.expect("the nodes are ready");
        // No registers here, because `quorate bench` measures them.
        let kinds = [Kind::Lww, Kind::Counter, Kind::Set, Kind::Map];
        for kind in kinds {
            let created = client.ensure_bucket(kind.to_string()).kind(kind).await;
            created.expect("the bucket is new");
        }
        println!(
            "{:9} {:>8} {:>10} {:>9}",
            "", "a second", "servers µs", "client µs"
        );
        for kind in kinds {
            for writes in [true, false] {
                load(&client, kind, writes, &pids, Duration::from_secs(seconds)).await;
            }
        }
    });
}

/// Runs one operation. On a counter it is an increment, on a set it adds one of ten elements. On a
/// map it does both and assigns a text.
async fn act(client: &Client, kind: Kind, writes: bool, number: u64) -> Result<(), Error> {
    let bucket = kind.to_string();
    let key = format!("key-{}", number % KEYS);
    let element = || format!("element-{}", number / KEYS % 10);
    let add = || Operation::Change {
        add: vec![element()],
        remove: Vec::new(),
    };
    let operation = match kind {
        Kind::MultiValue | Kind::Lww => {
            return if writes {
                client.bucket(bucket).put(key, element()).await.map(drop)
            } else {
                client.bucket(bucket).get(key).await.map(drop)
            };
        }
        Kind::Counter => Operation::Increment(1),
        Kind::Set => add(),
        Kind::Map => Operation::Update {
            update: [
                ("hits_counter", Operation::Increment(1)),
                ("tags_set", add()),
                ("name_register", Operation::Assign(element())),
            ]
            .map(|(field, operation)| (field.parse().expect("a field"), operation))
            .into(),
            remove: Vec::new(),
        },
        other => panic!("{other} is not measured"),
    };
    if writes {
        client
            .bucket(bucket)
            .change(key, &operation)
            .await
            .map(drop)
    } else {
        client.bucket(bucket).get_crdt(key).await.map(drop)
    }
}

async fn load(client: &Client, kind: Kind, writes: bool, pids: &[u32], time: Duration) {
    let client = client.clone();
    let request = move |number| {
        let client = client.clone();
        async move {
            let done = act(&client, kind, writes, number).await;
            done.expect("nothing is wrong with the cluster");
        }
    };
    let costs = measure(pids, time, request).await;
    println!(
        "{:9} {:>8.0} {:>10.1} {:>9.1}",
        format!("{kind} {}", if writes { "w" } else { "r" }),
        costs.rate,
        costs.servers_us,
        costs.client_us,
    );
}
