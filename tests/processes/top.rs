//! Tests `quorate top`: exact counts over all interfaces, permissions, and nodes that are down.

use std::process::Command;
use std::time::{Duration, Instant};

use quorate_client::{Client, ClientConfig};
use quorate_tests::{Cluster, Process, RedisClient, START_MAX, http, wait_until};
use serde_json::{Value, json};

use crate::common::{TokenClient, assert_says, await_log, create_token, start_gateway};

/// Makes a node log [`STARTED`] for each sample.
const LOG: [&str; 2] = ["--log", "info,quorate_server::node::driver::top=debug"];
const STARTED: &str = "sampling requests";

/// Runs `top` with these arguments, and calls `load` while all `nodes` sample. Returns the output.
/// If the machine is too slow for that, repeats with a longer sample.
fn sample(cluster: &mut Cluster, nodes: u16, arguments: &[&str], mut load: impl FnMut()) -> String {
    for seconds in [2, 8, 32] {
        let earlier: Vec<usize> = (1..=nodes)
            .map(|node| cluster.node(node).log().matches(STARTED).count())
            .collect();
        let began = Instant::now();
        let mut command = cluster.command(&["top", "--duration", &format!("{seconds}s")]);
        let mut top = Process::start(command.args(arguments), cluster.dir(), "top");
        for (node, earlier) in (1..=nodes).zip(earlier) {
            await_log(cluster.node(node), STARTED, earlier + 1);
        }
        load();
        let is_in_time = began.elapsed() < Duration::from_secs(seconds);
        assert!(top.ended(START_MAX).success(), "{}", top.log());
        if is_in_time {
            return top.stdout();
        }
    }
    panic!("the load took longer than every sample");
}

/// Returns these members of each row.
fn columns(rows: &Value, members: &[&str]) -> Value {
    let rows = rows.as_array().expect("a list").iter();
    rows.map(|row| members.iter().map(|m| row[m].clone()).collect::<Value>())
        .collect()
}

#[test]
fn each_request_counts_once_with_its_credential() {
    // With four nodes and three replicas, one node forwards the requests for each key.
    let (mut cluster, redis_addresses) = Cluster::start_for_redis(4, |server: &mut Command| {
        server.args(LOG);
    });
    let token = create_token(&cluster, "shop");
    let with_tokens = ["--http-authentication", "token"];
    let (_gateway, gateway) = start_gateway(&cluster, &["write", "metrics"], &with_tokens);
    let http_clients = [1, 2, 3, 4].map(|node| TokenClient::new(&cluster, node, &token));
    for client in &http_clients {
        assert!(wait_until(START_MAX, || client.put("cart/keys/hot") == Ok(204)));
    }
    let gateway_get = || {
        let request = http().get(format!("http://{gateway}/v1/buckets/cart/keys/absent"));
        let request = request.header("authorization", format!("Bearer {token}"));
        request.call().expect("a response").status()
    };
    assert!(wait_until(START_MAX, || gateway_get() == 404));
    let mut redis = RedisClient::connect(&redis_addresses[0]);
    redis.call(&["SET", "session", "x"]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let config = ClientConfig::load(cluster.client_config()).unwrap();
    let quic = runtime.block_on(Client::connect(config)).unwrap();

    let output = sample(&mut cluster, 4, &["-o", "json"], || {
        for client in &http_clients {
            for _ in 0..4 {
                assert_eq!(client.put("cart/keys/hot"), Ok(204));
            }
        }
        for _ in 0..11 {
            redis.call(&["GET", "session"]);
        }
        for _ in 0..2 {
            assert_eq!(gateway_get(), 404);
        }
        // A write, because the client may hedge a read.
        let put = async { quic.bucket("cart").put("hot", "v").await };
        runtime.block_on(put).unwrap();
    });
    let top: Value = serde_json::from_str(&output).unwrap();
    assert_eq!(top["not_sampled"], json!([]));
    assert_eq!(
        columns(&top["keys"], &["bucket", "key", "reads", "writes"]),
        json!([["cart", "hot", 0, 17], ["redis-0", "session", 11, 0]])
    );
    assert_eq!(
        columns(&top["credentials"], &["credential", "gateway"]),
        json!([
            ["shop", null],
            [null, null],
            ["shop", "gateway"],
            ["cli", null]
        ])
    );
    assert_eq!(
        columns(&top["buckets"], &["bucket"]),
        json!([["cart"], ["redis-0"]])
    );

    // The key is readable from three replicas without the node that `top` does not name.
    let holders = top["keys"][0]["nodes"].as_array().unwrap();
    let others: Vec<u16> = (1..=4)
        .filter(|node| !holders.contains(&json!(format!("node-{node}"))))
        .collect();
    assert_eq!(others.len(), 1, "{top}");
    cluster.kill_node(others[0]);
    cluster.ok(&["get", "cart", "hot", "--r", "3", "--pr", "3", "-o", "json"]);
    let partial = cluster.ok(&["top", "--duration", "1s"]);
    assert_says(partial.text(), "Sampled 3 of 4 nodes");
    assert_says(partial.text(), &format!("Not sampled: node-{}", others[0]));
}

/// Issues a client certificate, and returns the path of its client.toml.
fn issue(cluster: &Cluster, name: &str, grant: &[&str]) -> String {
    let dir = cluster.dir().join(name);
    let dir = dir.to_str().expect("a text");
    cluster.ok(&[&["certificates", "issue", name, dir], grant].concat());
    format!("{dir}/client.toml")
}

#[test]
fn only_readers_of_a_bucket_see_its_keys() {
    let mut cluster = Cluster::start_with(1, |_, server| {
        server.args(LOG);
    });
    let reader = issue(&cluster, "reader", &["--role", "read"]);
    let grant = ["--role", "metrics,read", "--bucket", "cart"];
    let tenant = issue(&cluster, "tenant", &grant);
    let client = TokenClient::new(&cluster, 1, &create_token(&cluster, "shop"));
    assert!(wait_until(START_MAX, || client.get("cart/keys/ada") == Ok(404)));

    let denied = cluster.cli(&["top", "--config", &reader]).expect(1);
    assert_says(&denied.stderr, "'metrics'");

    let output = sample(&mut cluster, 1, &["--config", &tenant], || {
        for _ in 0..10 {
            assert_eq!(client.get("cart/keys/ada"), Ok(404));
            assert_eq!(client.get("users/keys/secret"), Ok(404));
        }
    });
    assert_says(&output, "ada");
    assert_says(&output, "may not read: users.");
    assert!(!output.contains("secret"), "{output}");
}

#[test]
fn a_sample_does_not_delay_a_shutdown() {
    let mut cluster = Cluster::start_with(1, |_, server| {
        server.args(LOG);
    });
    let mut command = cluster.command(&["top", "--duration", "60s"]);
    let mut top = Process::start(&mut command, cluster.dir(), "top");
    await_log(cluster.node(1), STARTED, 1);
    cluster.node(1).stop(START_MAX);
    assert_eq!(top.ended(START_MAX).code(), Some(1));
    let log = cluster.node(1).log();
    assert!(!log.contains("pending requests"), "{log}");
}

#[test]
fn a_node_that_has_not_joined_is_named_as_not_sampled() {
    let mut cluster = Cluster::init_with_capacity(1, 1);
    cluster.start_all();
    cluster.enroll(2);
    let is_named = || {
        let output = cluster.ok(&["top", "--duration", "1s"]);
        output.text().contains("node-2: not a member")
    };
    assert!(wait_until(START_MAX, is_named));
}
