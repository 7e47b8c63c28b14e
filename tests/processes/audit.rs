//! Tests the audit log, and that no log has secrets or unbounded client input.

use std::fs;
use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

use quorate_client::{Client, ClientConfig};
use quorate_protocol::{BucketAction, BucketRequest, Header, Request};
use quorate_tests::{
    Cluster, Process, RedisClient, free_address, http, quorate_command, run, wait_until,
};
use rustix::process::Signal;
use serde_json::{Value as Json, json};

use crate::common::{await_log, create_token, start_gateway, start_redis};

const SOON: Duration = Duration::from_secs(30);
const OPTIONS: [&str; 4] = ["--log-format", "json", "--http-authentication", "token"];

/// The audit lines about this machine that have all fields of `wanted`.
fn lines(process: &Process, wanted: &Json) -> Vec<Json> {
    let is_wanted = |line: &Json| {
        let mut fields = wanted.as_object().unwrap().iter();
        line["target"] == "quorate_audit"
            && line["address"] == "127.0.0.1"
            && fields.all(|(name, value)| line[name] == *value)
    };
    let log = process.log();
    let parsed = log
        .lines()
        .filter_map(|line| serde_json::from_str(line).ok());
    parsed.filter(is_wanted).collect()
}

/// Waits for a line with this credential, protocol, action, resource and outcome. `-` is absent.
#[track_caller]
fn expect(process: &Process, values: &str) {
    let names = ["credential", "protocol", "action", "resource", "outcome"];
    let fields = values
        .split(' ')
        .map(|one| json!((one != "-").then_some(one)));
    let wanted: Json = names.into_iter().zip(fields).collect();
    assert!(
        wait_until(SOON, || !lines(process, &wanted).is_empty()),
        "{wanted}"
    );
}

fn drop_bucket(address: &str, bucket: &str, token: &str) -> u16 {
    let request = http().delete(format!(
        "http://{address}/v1/buckets/{bucket}?confirm={bucket}"
    ));
    let response = request
        .header("Authorization", format!("Bearer {token}"))
        .call();
    response.unwrap().status().as_u16()
}

#[test]
fn administrative_requests_are_logged_with_their_outcome() {
    let (mut cluster, _) = start_redis(1, &OPTIONS);
    cluster.ok(&["bucket", "create", "carts"]);
    assert_ne!(cluster.cli(&["bucket", "create", "carts"]).code, Some(0));
    cluster.ok(&["bucket", "drop", "carts", "--confirm", "carts"]);
    let invalid = "x".repeat(300);
    let failed = cluster.cli(&["bucket", "drop", &invalid, "--confirm", &invalid]);
    assert_ne!(failed.code, Some(0));
    create_token(&cluster, "shop");
    create_token(&cluster, "importer");
    cluster.ok(&["access", "revoke", "shop"]);
    cluster.ok(&["certificates", "renew", "node-1"]);
    let node = cluster.node(1);
    expect(node, "cli quic bucket.create carts ok");
    expect(node, "cli quic bucket.create carts rejected");
    expect(node, "cli quic bucket.drop carts ok");
    expect(node, &format!("cli quic bucket.drop {invalid} rejected"));
    expect(node, "cli quic credential.create importer ok");
    expect(node, "cli quic credential.revoke shop ok");
    assert_eq!(
        lines(node, &json!({"action": "credential.create"})).len(),
        2
    );
    let installed = json!({"action": "certificate.install", "outcome": "ok"});
    assert!(wait_until(SOON, || lines(node, &installed).len() == 1));
}

#[test]
fn failures_are_logged_at_every_entry_point() {
    let (mut cluster, redis) = start_redis(1, &OPTIONS);
    let token = create_token(&cluster, "shop");
    let gateway_redis = free_address();
    let options = [&OPTIONS[..], &["--redis-listen", gateway_redis.as_str()]].concat();
    let (gateway, gateway_http) = start_gateway(&cluster, &["write", "metrics"], &options);
    let node_http = cluster.address(1);
    for (process, address, redis) in [
        (&*cluster.node(1), &node_http, &redis[0]),
        (&gateway, &gateway_http, &gateway_redis),
    ] {
        assert!(wait_until(SOON, || drop_bucket(address, "carts", "wrong") == 401));
        expect(process, "- http authenticate - unauthenticated");
        assert_eq!(drop_bucket(address, "carts", &token), 403);
        expect(process, "shop http bucket.drop carts forbidden");
        let mut client = RedisClient::connect(redis);
        assert!(client.call(&["AUTH", "wrong"]).starts_with("-WRONGPASS"));
        expect(process, "- redis authenticate - unauthenticated");
        assert_eq!(client.call(&["AUTH", &token]), "+OK");
        // This omits the sections that the token may not read, which is not a failure.
        client.call(&["INFO", "all"]);
        assert!(client.call(&["FLUSHDB"]).starts_with("-NOPERM"));
        expect(process, "shop redis bucket.clear redis-0 forbidden");
        assert_eq!(lines(process, &json!({"protocol": "redis"})).len(), 2);
    }

    let mut create = quorate_command();
    create.args(["bucket", "create", "carts", "--config"]);
    let _ = run(create.arg(cluster.dir().join("gateway/client.toml"))).expect(1);
    expect(
        cluster.node(1),
        "gateway quic bucket.create carts forbidden",
    );
    let stranger = Cluster::init(1);
    let _ = stranger
        .cli(&["status", "--endpoint", &node_http])
        .expect(1);
    expect(cluster.node(1), "- quic handshake - unauthenticated");
}

#[test]
fn a_flood_of_failures_is_counted_and_hides_no_other_client() {
    let (mut cluster, redis) = start_redis(1, &OPTIONS);
    let token = create_token(&cluster, "shop");
    let mut client = RedisClient::connect(&redis[0]);
    for _ in 0..200 {
        client.call(&["AUTH", "wrong"]);
    }
    assert!(wait_until(SOON, || client.call(&["AUTH", &token]) == "+OK"));
    client.call(&["FLUSHDB"]);
    let node = cluster.node(1);
    node.stop(SOON);
    expect(node, "shop redis bucket.clear redis-0 forbidden");
    assert_eq!(lines(node, &json!({"action": "authenticate"})).len(), 10);
    assert_eq!(lines(node, &json!({"suppressed": 190})).len(), 1);
}

#[test]
fn the_outcome_is_unknown_if_the_client_disconnects_first() {
    let (mut cluster, _) = start_redis(1, &OPTIONS[..2]);
    let (gateway, address) = start_gateway(&cluster, &["buckets"], &OPTIONS[..2]);
    cluster.node(1).signal(Signal::STOP);
    let request = b"DELETE /v1/buckets/carts?confirm=carts HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let unknown = json!({"action": "bucket.drop", "outcome": "unknown"});
    // Each attempt disconnects the previous client, whose request has had time to begin.
    let mut client = None;
    assert!(wait_until(SOON, || {
        let stream = client.insert(TcpStream::connect(&address).unwrap());
        stream.write_all(request).unwrap();
        let found = lines(&gateway, &unknown);
        found
            .iter()
            .any(|line| line["reason"].to_string().contains("client disconnect"))
    }));
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_trace_log_has_no_secrets_and_only_bounded_lines() {
    let collector = format!("http://user:hunter2@{}", free_address());
    let options = [
        "--log",
        "trace",
        "--otlp-endpoint",
        &collector,
        "--otlp-sample-percent",
        "100",
    ];
    let (mut cluster, redis) = start_redis(1, &options);
    let token = create_token(&cluster, "shop");
    let address = cluster.address(1);
    drop_bucket(&address, "carts", "hunter2");
    drop_bucket(&address, &token, &token);
    drop_bucket(&address, &"x".repeat(20_000), &token);
    let mut client = RedisClient::connect(&redis[0]);
    for password in [token.as_str(), "hunter2"] {
        client.call(&["AUTH", password]);
        client.call(&["AUTH", password, password]);
        client.call(&["HELLO", "2", "AUTH", "user", password]);
    }
    client.call(&[&token]);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build().unwrap().block_on(async {
        let config = ClientConfig::load(cluster.client_config()).unwrap();
        let client = Client::connect(config).await.unwrap();
        let drop = Request::Bucket(BucketRequest {
            bucket: "\nFORGED ".repeat(1 << 19),
            action: BucketAction::Drop,
        });
        let _ = client.forward(Header::default(), drop).await;
    });
    cluster.ok(&["certificates", "renew", "node-1"]);
    // The export of this request's spans fails, which logs the collector's URL.
    cluster.ok(&["put", "traced", "k", "x"]);

    let mut secrets = vec!["hunter2".to_owned(), token[token.len() - 20..].to_owned()];
    for file in ["node-1/node.key", "node-1/secret"] {
        let pem = fs::read_to_string(cluster.dir().join("cluster").join(file)).unwrap();
        secrets.extend(
            pem.lines()
                .filter(|line| line.len() > 20)
                .map(str::to_owned),
        );
    }
    let node = cluster.node(1);
    await_log(node, "OpenTelemetry collector", 1);
    let log = await_log(node, "FORGED", 1);
    assert!(!log.contains("\nFORGED"));
    for line in log.lines() {
        assert!(line.len() < 4_096, "{line:.500}");
        assert!(
            !secrets.iter().any(|secret| line.contains(secret)),
            "{line}"
        );
    }
}
