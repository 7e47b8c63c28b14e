//! A cluster in one process.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use quorate_client::{Client, ClientConfig};
use quorate_rocks::RocksEngine;
use quorate_server::{DevCluster, DevOptions};

use crate::common::{run, send_request, until};

fn options() -> DevOptions {
    DevOptions {
        http_port: 0,
        ..DevOptions::default()
    }
}

#[test]
fn a_temporary_cluster_serves_requests_and_leaves_no_files() {
    let began = Instant::now();
    let cluster = DevCluster::start(&RocksEngine, options()).unwrap();
    let url = format!("{}/v1/buckets/b/keys/k", cluster.nodes()[0].url);
    until("the first put", || {
        send_request("PUT", &url, &[], "x").status == 204
    });
    eprintln!(
        "from the start to the first answered put: {:?}",
        began.elapsed()
    );
    let last = format!("{}/v1/buckets/b/keys/k", cluster.nodes()[2].url);
    until("the others", || {
        send_request("GET", &last, &[], "").body == "x"
    });
    run(async {
        let config = ClientConfig::load(cluster.client_config()).unwrap();
        let client = Client::connect(config).await.unwrap();
        assert!(client.bucket("b").get("k").await.unwrap().is_some());
    });
    let dir = cluster.dir().to_owned();
    assert!(dir.exists());
    cluster.stop().unwrap();
    assert!(!dir.exists());
}

#[test]
fn a_directory_is_used_again() {
    let dir = tempfile::tempdir().unwrap();
    let kept = DevOptions {
        data_dir: Some(dir.path().join("dev")),
        ..options()
    };
    let path = "/v1/buckets/b/keys/k";
    let cluster = DevCluster::start(&RocksEngine, kept.clone()).unwrap();
    let url = format!("{}{path}", cluster.nodes()[1].url);
    until("a put", || {
        send_request("PUT", &url, &[], "kept").status == 204
    });
    cluster.stop().unwrap();

    let error = DevCluster::start(
        &RocksEngine,
        DevOptions {
            nodes: 4,
            ..kept.clone()
        },
    )
    .unwrap_err();
    assert!(error.to_string().contains("found 3 nodes"), "{error}");

    let mut cluster = DevCluster::start(&RocksEngine, kept).unwrap();
    let url = format!("{}{path}", cluster.nodes()[2].url);
    until("what was put before", || {
        send_request("GET", &url, &[], "").body == "kept"
    });
    assert!(cluster.stop_node("node-1").unwrap());
    assert!(!cluster.stop_node("node-1").unwrap());
    until("the others to serve", || {
        send_request("PUT", &url, &[], "later").status == 204
    });
}

#[test]
fn impossible_experiments_are_rejected_with_the_reason() {
    let mut cluster = DevCluster::start(&RocksEngine, options()).unwrap();
    let url = format!("{}/v1/cluster/experiment", cluster.nodes()[0].url);
    let asks = std::thread::spawn(move || {
        let json = [("content-type", "application/json")];
        for (body, words) in [
            (
                r#"{"stopped": ["node-9"], "partitioned": []}"#,
                "node-1, node-2",
            ),
            (
                r#"{"stopped": ["node-1"], "partitioned": []}"#,
                "another node",
            ),
            (r#"{"stopped": [], "partitioned": ["local"]}"#, "--latency"),
        ] {
            let rejected = send_request("PUT", &url, &json, body);
            assert_eq!(rejected.status, 422, "{}", rejected.body);
            assert!(rejected.body.contains(words), "{}", rejected.body);
        }
        let unchanged = send_request("GET", &url, &[], "");
        assert_eq!(unchanged.body, r#"{"stopped":[],"partitioned":[]}"#);
    });
    run(async {
        while !asks.is_finished() {
            let moment = Duration::from_millis(10);
            assert!(tokio::time::timeout(moment, cluster.wait()).await.is_err());
        }
    });
    asks.join().unwrap();
}

#[test]
fn a_taken_http_port_names_the_flag() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let error = DevCluster::start(
        &RocksEngine,
        DevOptions {
            nodes: 1,
            http_port: taken.local_addr().unwrap().port(),
            ..options()
        },
    )
    .unwrap_err();
    let words = error.to_string();
    assert!(
        words.contains("choose another port with --http-port"),
        "{words}"
    );
}

#[test]
fn ports_that_overlap_are_named() {
    for (http_port, redis_port) in [(9000, 8999), (9000, 9002)] {
        let error = DevCluster::start(
            &RocksEngine,
            DevOptions {
                http_port,
                redis_port: Some(redis_port),
                ..options()
            },
        );
        let words = error.unwrap_err().to_string();
        let last = redis_port + 2;
        let ports = format!("9000 to 9002 and Redis ports {redis_port} to {last} overlap");
        assert!(words.contains(&ports), "{words}");
    }
}

#[test]
#[ignore = "needs IPv6"]
fn clients_can_use_loopback_over_ipv4_and_over_ipv6() {
    let cluster = DevCluster::start(&RocksEngine, options()).unwrap();
    for node in cluster.nodes() {
        for host in ["[::1]", "127.0.0.1"] {
            let url = format!("{}/healthz", node.url.replace("127.0.0.1", host));
            assert_eq!(send_request("GET", &url, &[], "").status, 200);
            let mut redis = TcpStream::connect(node.redis.replace("127.0.0.1", host)).unwrap();
            redis.write_all(b"QUIT\r\n").unwrap();
            assert_eq!(std::io::read_to_string(redis).unwrap(), "+OK\r\n");
        }
    }
}

#[test]
fn quic_ports_are_outside_the_ephemeral_range() {
    let cluster = DevCluster::start(&RocksEngine, options()).unwrap();
    for node in cluster.nodes() {
        let address: std::net::SocketAddr = node.quic.parse().unwrap();
        assert!(address.port() < 32_768, "{address}");
    }
}
