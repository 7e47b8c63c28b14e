//! Tests `quorate gateway`: the HTTP API as a process without data, in front of a cluster.

use std::time::Duration;

use quorate_tests::{Cluster, http, wait_until};

use crate::common::start_gateway;

const SOON: Duration = Duration::from_secs(20);

fn put(address: &str, key: &str, token: Option<&str>) -> u16 {
    let url = format!("http://{address}/v1/buckets/carts/keys/{key}");
    let mut request = http().put(&url);
    if let Some(token) = token {
        request = request.header("Authorization", format!("Bearer {token}"));
    }
    let reply = request.send("milk");
    reply.map_or(0, |reply| reply.status().as_u16())
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_gateway_survives_the_failure_of_nodes() {
    let mut cluster = Cluster::start(3);
    let (mut gateway, address) = start_gateway(&cluster, &["write"], &[]);
    let keys: Vec<String> = (0..20).map(|i| format!("key-{i}")).collect();
    for key in &keys {
        assert_eq!(put(&address, key, None), 204, "{}", gateway.log());
    }
    cluster.kill_node(2);
    for key in &keys {
        let url = format!("http://{address}/v1/buckets/carts/keys/{key}");
        let mut reply = http().get(&url).call().expect("a response");
        assert_eq!(reply.body_mut().read_to_string().expect("a text"), "milk");
    }
    // By now, the gateway knows that one node is down.
    for key in &keys {
        let other = format!("other-{key}");
        assert_eq!(put(&address, &other, None), 204, "{}", gateway.log());
    }
    let metrics = http()
        .get(format!("http://{address}/metrics"))
        .call()
        .expect("a response")
        .body_mut()
        .read_to_string()
        .expect("a text");
    assert!(
        metrics.contains("quorate_http_responses_total"),
        "{metrics}"
    );
    // The certificate of the gateway limits what its clients can do.
    let buckets = http().get(format!("http://{address}/v1/buckets")).call();
    assert_eq!(buckets.expect("a response").status(), 403);
    gateway.stop(SOON);
}

#[test]
fn a_gateway_checks_the_tokens_of_its_clients() {
    let cluster = Cluster::start(1);
    let created = cluster.ok(&["access", "create", "shop", "--role", "write"]);
    let token = created.text().trim().to_owned();
    let with_tokens = ["--http-authentication", "token"];
    let (_gateway, address) = start_gateway(&cluster, &["write", "metrics"], &with_tokens);
    assert!(wait_until(SOON, || put(&address, "ada", Some(&token)) == 204));
    assert_eq!(put(&address, "ada", None), 401);
    assert_eq!(put(&address, "ada", Some("wrong")), 401);
    cluster.ok(&["access", "revoke", "shop"]);
    assert!(wait_until(SOON, || put(&address, "ada", Some(&token)) == 401));
    // Without the role, the gateway could not see which tokens are revoked.
    let dir = cluster.dir().join("other");
    let issue = [
        "certificates",
        "issue",
        "gateway",
        dir.to_str().expect("a text"),
    ];
    cluster.ok(&[&issue[..], &["--role", "write"]].concat());
    let ready = format!("http://{address}/readyz");
    let is_unready = || http().get(&ready).call().is_ok_and(|r| r.status() == 503);
    assert!(wait_until(SOON, is_unready));
    assert_eq!(put(&address, "ada", Some(&token)), 503);
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_gateway_and_a_node_are_ready_only_while_they_can_serve() {
    let mut cluster = Cluster::start(3);
    let (gateway, address) = start_gateway(&cluster, &["write"], &[]);
    let addresses = [address.clone(), cluster.address(1)];
    let both_respond = |status: u16| {
        let mut urls = addresses.iter().map(|at| format!("http://{at}/readyz"));
        urls.all(|url| http().get(url).call().is_ok_and(|r| r.status() == status))
    };
    cluster.kill_nodes(&[2, 3]);
    assert!(wait_until(SOON, || both_respond(503)), "{}", gateway.log());
    cluster.start_node(2);
    assert!(wait_until(SOON, || both_respond(200)), "{}", gateway.log());
    assert!(wait_until(SOON, || put(&address, "ada", None) == 204));
}
