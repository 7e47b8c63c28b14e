//! Nodes that are down, and nodes that return.

use std::time::{Duration, Instant};

use std::future::IntoFuture as _;

use quorate_client::{Client, Quorum};

use crate::common::{Cluster, run, send_request, until};

#[test]
#[ignore = "asserts latency"]
fn requests_succeed_without_one_node_and_are_rejected_without_two() {
    let mut cluster = Cluster::start(3);
    run(async {
        let client = cluster.client().await;
        client
            .bucket("b")
            .put("k", "before")
            .w(Quorum::All)
            .await
            .unwrap();
    });

    cluster.stop_node(2);
    for at in [0, 1] {
        until("a node to serve while another is down", || {
            cluster.put(at, &format!("b/keys/via-{at}"), "x").status == 204
        });
        assert_eq!(cluster.get(at, "b/keys/k").body, "before");
        assert_eq!(cluster.ready(at).status, 200);
    }
    let all = cluster.put(0, "b/keys/k?w=all", "x");
    assert_eq!(all.status, 503, "{all:?}");

    cluster.stop_node(1);
    until("the last node to notice that it is alone", || {
        cluster.ready(0).status == 503
    });
    for (method, body) in [("PUT", "x"), ("GET", ""), ("DELETE", "")] {
        let alone = cluster.http(0, method, "b/keys/k", &[], body);
        assert_eq!(alone.status, 503, "{method}: {alone:?}");
    }
    // One replica is enough if the request says so.
    assert_eq!(cluster.get(0, "b/keys/k?r=1").body, "before");
    run(async {
        let began = Instant::now();
        let client = cluster.client().await;
        let error = client.bucket("b").put("k", "x").await.unwrap_err();
        assert!(!error.is_outcome_unknown(), "{error}");
        assert!(error.to_string().contains("was not applied"), "{error}");
        assert!(
            began.elapsed() < Duration::from_secs(8),
            "{:?}",
            began.elapsed()
        );
    });

    cluster.start_node(1);
    until("the cluster to serve again", || {
        cluster.put(0, "b/keys/again", "x").status == 204
    });
}

#[test]
#[ignore = "slow"]
fn data_survives_a_restart_of_all_nodes() {
    let mut cluster = Cluster::start(3);
    run(async {
        let client = cluster.client().await;
        for key in 0..50 {
            client
                .bucket("b")
                .put(format!("k{key}"), format!("v{key}"))
                .await
                .unwrap();
        }
        client.bucket("b").delete("k7").await.unwrap();
    });
    for at in 0..3 {
        cluster.stop_node(at);
    }
    for at in 0..3 {
        cluster.start_node(at);
    }
    cluster.settle();
    run(async {
        let client = cluster.client().await;
        for key in 0..50 {
            let read = client.bucket("b").get(format!("k{key}")).await.unwrap();
            let value = read.map(|r| r.siblings[0].value.data.clone());
            let expected = (key != 7).then(|| format!("v{key}").into());
            assert_eq!(value, expected, "k{key}");
        }
    });
}

#[test]
#[ignore = "slow"]
fn a_client_survives_the_restart_of_each_node() {
    let mut cluster = Cluster::start(3);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let client: Client = runtime.block_on(cluster.client());
    for away in 0..3 {
        cluster.stop_node(away);
        // The client never sends a write twice. A write whose connection breaks therefore returns
        // an error that says so. The next write uses another connection.
        let key = format!("while-{away}-was-away");
        until("a put to succeed", || {
            runtime
                .block_on(client.bucket("b").put(key.clone(), "x").into_future())
                .is_ok()
        });
        let read = runtime.block_on(client.bucket("b").get(key.clone()).into_future());
        assert!(read.unwrap().is_some());
        cluster.start_node(away);
        cluster.settle();
    }
}

#[test]
#[ignore = "asserts latency"]
fn pending_requests_are_served_when_a_node_is_stopped() {
    let mut cluster = Cluster::start(3);
    let url = format!("http://{}/v1/buckets/b/keys/", cluster.report.nodes[0].http);
    let stop = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
    let load = std::thread::spawn({
        let stop = stop.clone();
        move || {
            let mut statuses = Vec::new();
            for key in 0.. {
                if stop.load(std::sync::atomic::Ordering::Relaxed) {
                    break;
                }
                let response = ureq::put(format!("{url}{key}")).send("x");
                match response {
                    Ok(response) => statuses.push(response.status().as_u16()),
                    Err(ureq::Error::StatusCode(status)) => statuses.push(status),
                    // The node rejected the request before it did anything.
                    Err(_) => break,
                }
            }
            statuses
        }
    });
    let began = Instant::now();
    cluster.stop_node(0);
    assert!(
        began.elapsed() < Duration::from_secs(7),
        "{:?}",
        began.elapsed()
    );
    stop.store(true, std::sync::atomic::Ordering::Relaxed);
    let statuses = load.join().unwrap();
    assert!(
        statuses.iter().all(|s| matches!(s, 204 | 503)),
        "{statuses:?}"
    );
}

#[test]
#[ignore = "slow"]
fn hints_are_handed_off_when_their_target_returns() {
    let mut cluster = Cluster::start(4);
    // The total number of hints, once this many nodes have reported theirs.
    let pending = |cluster: &Cluster, telling: usize| -> Option<u64> {
        let url = format!("http://{}/v1/cluster", cluster.report.nodes[0].http);
        let overview: serde_json::Value =
            serde_json::from_str(&send_request("GET", &url, &[], "").body).unwrap();
        let hints: Vec<u64> = overview["nodes"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|node| node["hints"].as_array())
            .map(|hints| hints.iter().map(|of| of["count"].as_u64().unwrap()).sum())
            .collect();
        (hints.len() == telling).then(|| hints.iter().sum())
    };
    cluster.stop_node(3);
    for key in 0..20 {
        until("a write with three copies while a replica is down", || {
            let path = format!("b/keys/{key}?w=3");
            cluster.put(0, &path, "x").status == 204
        });
    }
    until("three nodes to report their hints", || {
        pending(&cluster, 3) > Some(0)
    });
    // Fallbacks must not accept writes with `sloppy=false`.
    let strict = (0..20)
        .map(|key| format!("b/keys/{key}?w=3&sloppy=false"))
        .filter(|path| cluster.put(0, path, "x").status == 503);
    assert!(strict.count() > 0);

    // A node that stores hints is itself down for a while.
    cluster.stop_node(2);
    cluster.start_node(2);
    cluster.start_node(3);
    until("all hints to be handed off", || {
        pending(&cluster, 4) == Some(0)
    });
    for key in 0..20 {
        until("the returned node to respond", || {
            let path = format!("b/keys/{key}?r=1");
            cluster.get(3, &path).status < 400
        });
    }
    let url = format!("http://{}/metrics", cluster.report.nodes[3].http);
    let metrics = send_request("GET", &url, &[], "").body;
    let peers = metrics.matches("quorate_hints_pending{").count();
    assert_eq!(peers, 3, "{metrics}");
}
