//! Admission control on all three interfaces. Slow syncs raise the latency of a single node.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use quorate_client::RejectionKind;
use quorate_tests::checker::StopOnDrop;
use quorate_tests::{Cluster, RedisClient, disk, free_address, http, wait_until};

use crate::common::{TokenClient, create_token};
use crate::followers::connect;

/// The writes in flight over HTTP, and over QUIC. The lowest concurrency limit is 64.
const GREEDY_CLIENTS: usize = 100;
const REDIS_CLIENTS: usize = 12;
const BOUND: Duration = Duration::from_secs(60);

#[test]
#[ignore = "measures latency or memory"]
fn an_overloaded_node_sheds_http_and_quic_and_lets_redis_clients_wait() {
    let _serial = super::SERIAL.blocking_lock();
    let mut cluster = Cluster::init(1);
    let dir = cluster.dir().to_owned();
    let redis = free_address();
    cluster.start_all_with(|_, server| {
        disk::control(server, &dir);
        // The target latency allows for two syncs of at most 200 ms.
        server.env("SYNC_DELAY_US", "460000");
        server.args(["--redis-listen", &redis]);
    });
    let (runtime, client) = connect(cluster.client_config());
    let bucket = client.bucket("b");

    // Each function writes a key, and returns false if the node has shed the write.
    let over_http = |key: &str| {
        let status = http()
            .put(cluster.url(1, "b", key))
            .send("v")
            .unwrap()
            .status();
        assert!(status == 204 || status == 503, "{status}");
        status == 204
    };
    let over_quic = |key: &str| {
        let result = runtime.block_on(async { bucket.put(key, "v").await });
        let check = |error: &quorate_client::Error| {
            assert_eq!(
                error.rejection(),
                Some(RejectionKind::Unavailable),
                "{error}"
            );
        };
        result.inspect_err(check).is_ok()
    };
    let over_redis = |key: &str| RedisClient::connect(&redis).call(&["SET", key, "v"]) == "+OK";
    assert!(over_redis("creates the bucket"));

    let outcomes = Mutex::new(Vec::new());
    let ended = AtomicBool::new(false);
    let keys = |protocol: &str, is_served: bool| -> BTreeSet<String> {
        let all: Vec<(String, bool)> = outcomes.lock().unwrap().clone();
        let all = all
            .into_iter()
            .filter(|one| one.0.starts_with(protocol) && one.1 == is_served);
        all.map(|(key, _)| key).collect()
    };
    let write_until_ended = |prefix: String, write: &dyn Fn(&str) -> bool| {
        for number in (0..).take_while(|_| !ended.load(Ordering::Relaxed)) {
            let key = format!("{prefix}-{number}");
            let is_served = write(&key);
            outcomes.lock().unwrap().push((key, is_served));
        }
    };
    thread::scope(|scope| {
        let _stop = StopOnDrop(&ended);
        for client in 0..GREEDY_CLIENTS {
            scope.spawn(move || write_until_ended(format!("http-{client}"), &over_http));
            scope.spawn(move || write_until_ended(format!("quic-{client}"), &over_quic));
        }
        for client in 0..REDIS_CLIENTS {
            scope.spawn(move || write_until_ended(format!("redis-{client}"), &over_redis));
        }
        for protocol in ["http", "quic"] {
            assert!(
                wait_until(BOUND, || keys(protocol, false).len() > 200),
                "{protocol}"
            );
        }
        cluster.ok(&["status"]);
    });
    assert!(cluster.metric(1, "quorate_requests_shed_total") > Some(400));
    assert_eq!(keys("redis", false), BTreeSet::new());

    let listed = cluster.ok(&["list", "b"]);
    let stored: BTreeSet<_> = listed.text().lines().map(str::to_owned).collect();
    assert_eq!(stored, &keys("http", true) | &keys("quic", true));
}

/// Sends the head of a put, but not its body. Returns whether the node responds 503.
fn is_shed_before_its_body(cluster: &Cluster, token: &str) -> bool {
    let stream = TcpStream::connect(cluster.address(1)).unwrap();
    let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let mut status_of = |method: &str, body_bytes: u8, timeout: Duration| {
        let head = format!(
            "{method} /v1/buckets/b/keys/unsent HTTP/1.1\r\nhost: localhost\r\n\
             authorization: Bearer {token}\r\ncontent-length: {body_bytes}\r\n\r\n"
        );
        stream.set_read_timeout(Some(timeout)).unwrap();
        (&stream).write_all(head.as_bytes()).unwrap();
        let head = lines.by_ref().take_while(|line| !line.is_empty());
        head.collect::<Vec<_>>().into_iter().next()
    };
    // If the CPU is short, the gateway's run queue sheds instead of admission control. A connection
    // joins the credential's queue there only with its first request.
    status_of("HEAD", 0, BOUND).unwrap();
    // The node does not respond to a request that it has admitted, because it waits for the body.
    let status = status_of("PUT", 1, Duration::from_secs(2));
    status.is_some_and(|line| line.starts_with("HTTP/1.1 503"))
}

#[test]
#[ignore = "measures latency or memory"]
fn a_greedy_credential_is_shed_early_and_named_in_the_status() {
    let _serial = super::SERIAL.blocking_lock();
    let mut cluster = Cluster::init(1);
    let dir = cluster.dir().to_owned();
    cluster.start_all_with(|_, server| {
        disk::control(server, &dir);
        server.env("SYNC_DELAY_US", "460000");
    });
    let [greedy, modest] = ["greedy", "modest"].map(|name| create_token(&cluster, name));
    let modest = TokenClient::new(&cluster, 1, &modest);
    let mut modest_puts = 0;
    let mut serves_modest = || {
        modest_puts += 1;
        modest.put(&format!("b/keys/modest-{modest_puts}")) == Ok(204)
    };
    assert!(wait_until(BOUND, &mut serves_modest));

    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&ended);
        for id in 0..2 * GREEDY_CLIENTS {
            let client = TokenClient::new(&cluster, 1, &greedy);
            let ended = &ended;
            scope.spawn(move || {
                for number in (0_u64..).take_while(|_| !ended.load(Ordering::Relaxed)) {
                    let _ = client.put(&format!("b/keys/{id}-{number}"));
                }
            });
        }
        let mut status = cluster.cli(&["status", "--check"]);
        let is_named = wait_until(BOUND, || {
            status = cluster.cli(&["status", "--check"]);
            let text = status.text();
            text.contains("[node_overloaded]: node-1") && text.contains("'greedy'")
        });
        assert!(is_named, "{}{}", status.text(), status.stderr);
        assert!(!status.expect(1).text().contains("Cluster is healthy"));

        let is_shed_early = || is_shed_before_its_body(&cluster, &greedy);
        assert!(wait_until(BOUND, is_shed_early));
        // The node sheds almost all greedy puts, so these would not succeed by chance.
        assert!(wait_until(BOUND, || (0..3).all(|_| serves_modest())));
    });
    let has_recovered = || !cluster.ok(&["status"]).text().contains("overloaded");
    assert!(wait_until(BOUND, has_recovered));
}
