//! Tests the client against nodes over real sockets, from a multi-threaded runtime.
//!
//! These tests are here because the client crate would otherwise depend on this crate, and thus on
//! RocksDB, to build its examples. `quorate-testing` runs the examples.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_client::{Client, Context, Error, Quorum};

use crate::common::{Cluster, TIMEOUT};

fn run<F: Future>(test: F) -> F::Output {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        tokio::time::timeout(TIMEOUT, test)
            .await
            .expect("the test takes too long")
    })
}

#[test]
#[ignore = "slow"]
fn many_tasks_share_one_client() {
    let cluster = Cluster::start(3);
    run(async {
        let client = cluster.client().await;
        let mut tasks = tokio::task::JoinSet::new();
        for task in 0..16 {
            let bucket = client.bucket("b");
            tasks.spawn(async move {
                for key in 0..25 {
                    let key = format!("{task}-{key}");
                    let context = bucket.put(key.clone(), key.clone()).await.unwrap();
                    let read = bucket.get(key.clone()).await.unwrap().unwrap();
                    assert_eq!(read.siblings[0].value.data, key.as_bytes());
                    bucket
                        .put(key.clone(), "next")
                        .context(context)
                        .await
                        .unwrap();
                    let read = bucket.get(key).await.unwrap().unwrap();
                    assert_eq!(read.siblings.len(), 1);
                }
            });
        }
        tasks.join_all().await;
    });
}

#[test]
fn content_type_and_metadata_are_stored() {
    let cluster = Cluster::start(1);
    run(async {
        let client = cluster.client().await;
        let bucket = client.bucket("b");
        bucket
            .put("k", "{}")
            .content_type("application/json")
            .meta("origin", "a test")
            .dw(1)
            .await
            .unwrap();
        let read = bucket.get("k").await.unwrap().unwrap();
        let value = &read.siblings[0].value;
        assert_eq!(value.content_type.as_deref(), Some("application/json"));
        assert_eq!(value.meta, [("origin".to_owned(), "a test".to_owned())]);
        assert!(!read.siblings[0].dot.is_empty());

        let described = client.describe().await.unwrap();
        assert_eq!(described.node, "node-1");
        assert_eq!(described.layout, client.layout());

        bucket.delete("k").await.unwrap();
        bucket.delete("k").await.unwrap(); // deleting a deleted key is allowed
        assert_eq!(bucket.get("k").await.unwrap(), None);
    });
}

#[test]
#[ignore = "slow"]
fn one_endpoint_that_responds_is_enough() {
    let cluster = Cluster::start(3);
    run(async {
        // A silent socket simulates hosts that are down. If the client waited for each of them,
        // connecting would time out.
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let silent = socket.local_addr().unwrap().to_string();
        let mut config = cluster.client_config();
        config.endpoints.truncate(1);
        config.endpoints.splice(..0, vec![silent; 8]);
        config.endpoints.insert(0, "not an address".into());
        let client = Client::connect(config.clone()).await.unwrap();
        assert_eq!(
            client.layout().nodes().len(),
            3,
            "the client learns the other nodes"
        );

        config.endpoints.truncate(2);
        let error = Client::connect(config.clone()).await.unwrap_err();
        assert!(matches!(error, Error::Unreachable { .. }), "{error}");
        let words = error.to_string();
        assert!(
            words.contains("not an address") && words.contains("did not respond"),
            "{words}"
        );
        assert!(!error.is_outcome_unknown());

        config.endpoints.clear();
        let error = Client::connect(config).await.unwrap_err();
        assert!(error.to_string().contains("no endpoint"), "{error}");
    });
}

#[test]
#[ignore = "asserts latency"]
fn reads_go_on_when_nodes_are_lost_and_waits_are_bounded() {
    let mut cluster = Cluster::start(3);
    run(async {
        let bucket = cluster.client().await.bucket("b");
        bucket.put("k", "x").w(Quorum::All).await.unwrap();
        // With so many keys, the client connects to all nodes.
        for key in 0..16 {
            bucket.put(key.to_string(), "x").await.unwrap();
        }

        // Both nodes have connections of this client.
        cluster.stop_node(0);
        let read = bucket.get("k").await.unwrap().unwrap();
        assert_eq!(read.siblings[0].value.data, "x");

        cluster.stop_node(1);
        let read = bucket.get("k").r(1).await.unwrap();
        assert!(read.is_some());
        let update = bucket.update_json("new", |_: Vec<u32>| 1);
        assert_eq!(update.r(1).w(1).await.unwrap(), 1);
        let began = Instant::now();
        let short = Duration::from_millis(700);
        let error = bucket.put("k", "y").timeout(short).await.unwrap_err();
        assert!(!error.is_outcome_unknown(), "{error}");
        assert!(
            began.elapsed() < Duration::from_secs(2),
            "{:?}",
            began.elapsed()
        );

        cluster.stop_node(2);
        let error = bucket.get("k").await.unwrap_err();
        assert!(
            matches!(
                error,
                Error::Unreachable { .. } | Error::ConnectionLost { .. }
            ),
            "{error}"
        );
        assert!(!error.is_outcome_unknown());
    });
}

#[test]
fn a_context_that_was_altered_is_rejected() {
    let cluster = Cluster::start(1);
    run(async {
        let bucket = cluster.client().await.bucket("b");
        let context = bucket.put("k", "x").await.unwrap();
        let mut altered = context.as_ref().to_vec();
        *altered.last_mut().unwrap() ^= 1;
        let error = bucket
            .put("k", "y")
            .context(Context::from(Bytes::from(altered)))
            .await
            .unwrap_err();
        assert!(
            error.rejection().is_some() && !error.is_outcome_unknown(),
            "{error}"
        );
        let error = bucket.put("other", "y").context(context).await.unwrap_err();
        assert!(error.to_string().contains("another key"), "{error}");
    });
}

/// Several tasks add one item each at the same time. No item may be lost.
#[test]
#[ignore = "slow"]
fn the_value_contains_all_concurrent_updates() {
    let cluster = Cluster::start(3);
    run(async {
        let client = cluster.client().await;
        let carts = client.bucket("cart");
        let mut tasks = tokio::task::JoinSet::new();
        for task in 0..4u32 {
            let carts = carts.clone();
            tasks.spawn(async move {
                let add = |siblings: Vec<Vec<u32>>| {
                    let mut cart = siblings.concat();
                    cart.push(task);
                    cart.sort_unstable();
                    cart.dedup();
                    cart
                };
                carts.update_json("ada", add).await.unwrap()
            });
        }
        tasks.join_all().await;
        let cart = carts.update_json("ada", |all: Vec<Vec<u32>>| all.concat());
        assert_eq!(cart.await.unwrap(), [0, 1, 2, 3]);
        carts.put("bob", "no list").await.unwrap();
        let error = carts
            .update_json("bob", |all: Vec<Vec<u32>>| all.concat())
            .await;
        assert!(matches!(error, Err(Error::Decode { .. })), "{error:?}");
        let read = carts.get_all(["bob", "nobody", "ada"]).await.unwrap();
        assert!(read.keys().eq(["ada", "bob"]));
        assert_eq!(read["bob"].one().unwrap().data, "no list");
        assert!(carts.get_all(["ada", ""]).await.is_err());
    });
}

/// Another client writes between the read and the write of an update. Its value cannot be parsed.
#[test]
fn an_update_that_cannot_be_finished_stores_nothing() {
    let cluster = Cluster::start(3);

    let write_beside = || {
        let put = async {
            let other = cluster.client().await;
            let put = other.bucket("cart").put("ada", "no list").w(Quorum::All);
            put.await.unwrap();
        };
        std::thread::scope(|scope| scope.spawn(|| run(put)).join().unwrap());
    };
    let error = run(async {
        let client = cluster.client().await;
        let carts = client.bucket("cart");
        let update = carts.update_json("ada", |_: Vec<Vec<u32>>| {
            write_beside();
            vec![1]
        });
        update.await.unwrap_err()
    });
    assert!(matches!(error, Error::Decode { .. }), "{error}");
    assert!(!error.is_outcome_unknown());
    let read = run(async {
        let client = cluster.client().await;
        client
            .bucket("cart")
            .get("ada")
            .r(Quorum::All)
            .await
            .unwrap()
    });
    let siblings = read.expect("the key exists").siblings;
    assert_eq!(siblings.len(), 1);
    assert_eq!(&siblings[0].value.data[..], b"no list");
}

/// Another client deletes the key between the read and the write of an update.
#[test]
fn an_update_starts_again_after_a_delete() {
    let cluster = Cluster::start(3);
    let delete = || {
        let delete = async {
            let other = cluster.client().await;
            other
                .bucket("n")
                .delete("ada")
                .w(Quorum::All)
                .await
                .unwrap();
        };
        std::thread::scope(|scope| scope.spawn(|| run(delete)).join().unwrap());
    };
    run(async {
        let client = cluster.client().await;
        let numbers = client.bucket("n");
        numbers.put_json("ada", &7).await.unwrap();
        let mut seen = Vec::new();
        let update = numbers.update_json("ada", |values: Vec<u32>| {
            if seen.is_empty() {
                delete();
            }
            seen.push(values.clone());
            values.iter().sum::<u32>() + 1
        });
        assert_eq!(update.await.unwrap(), 1);
        assert_eq!(seen, [vec![7], vec![]]);
    });
}

/// Several clients with their own connections add to one list. If a node seems unresponsive, two
/// nodes may accept updates at the same time. That leaves siblings, and the next update merges
/// them.
#[test]
fn no_update_of_many_clients_is_lost() {
    const WRITERS: u64 = 8;
    const EACH: u64 = 20;
    let union = |all: Vec<BTreeSet<u64>>| all.into_iter().flatten().collect::<BTreeSet<u64>>();
    let cluster = Cluster::start(3);
    run(async {
        let mut tasks = tokio::task::JoinSet::new();
        for writer in 0..WRITERS {
            let client = cluster.client().await;
            tasks.spawn(async move {
                let bucket = client.bucket("plain");
                for step in 0..EACH {
                    let add = |all| {
                        let mut all = union(all);
                        all.insert(writer * EACH + step);
                        all
                    };
                    // On a busy machine, an unoptimised build can exceed the default timeout.
                    let update = bucket.update_json("n", add);
                    update.timeout(quorate_tests::BOUND).await.unwrap();
                }
            });
        }
        tasks.join_all().await;
        let client = cluster.client().await;
        let bucket = client.bucket("plain");
        let all = bucket
            .get_json("n")
            .r(Quorum::All)
            .resolve(union)
            .await
            .unwrap()
            .expect("the key exists");
        assert_eq!(all, (0..WRITERS * EACH).collect());
    });
}

#[test]
fn a_wrong_ca_and_a_malformed_address_are_permanent_errors() {
    let cluster = Cluster::start(1);
    let other = Cluster::start(1);
    run(async {
        let theirs = other.client_config();
        let wrong_ca = theirs.clone().with(cluster.client_config().endpoints, None);
        let malformed = theirs.clone().with(vec!["not an address".into()], None);
        for config in [wrong_ca, malformed] {
            let error = Client::connect(config).await.unwrap_err();
            assert!(!error.is_retryable(), "{error}");
        }
        // Nothing listens at this address at first. A node may start there later.
        let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
        let away = theirs.with(vec![silent.local_addr().unwrap().to_string()], None);
        let began = Instant::now();
        let connect = Client::connect_timeout(away, Duration::from_secs(2));
        let error = connect.await.unwrap_err();
        assert!(error.is_retryable(), "{error}");
        // One dial fails after 800 ms, but the client retries until its timeout.
        assert!(began.elapsed() > Duration::from_millis(1_500));
    });
}
