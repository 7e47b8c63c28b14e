//! Six clients buy one item at the same time, through different nodes. In a healthy cluster, each
//! item is sold once. With `SALES=1000`, the tests sell 1,000 items with each interface.

use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_client::{Client, ClientConfig};
use quorate_tests::{Cluster, http};
use serde_json::{Value as Json, json};
use tokio::task::JoinSet;
use ureq::Agent;

use crate::common::start_gateway;

const CLIENTS: usize = 6;

/// How many items each interface sells.
fn sales() -> usize {
    match std::env::var("SALES") {
        Ok(count) => count.parse().expect("SALES is a number"),
        Err(_) => 25,
    }
}

/// Sends a value or an operation, and returns the status.
fn send(agent: &Agent, method: &str, url: &str, header: (&str, &str), body: &str) -> u16 {
    let request = ureq::http::Request::builder()
        .method(method)
        .uri(url)
        .header(header.0, header.1)
        .body(body.to_owned());
    let response = agent.run(request.expect("a request"));
    response.expect("a response").status().as_u16()
}

/// Sells items over HTTP. `stock` puts the item with this number up for sale, at this address, and
/// returns a tag for `buy`. `buy` returns the status of an attempt to buy it. Each client has its
/// own address and connections.
fn sell(
    what: &str,
    addresses: &[String],
    stock: impl Fn(&Agent, &str, usize) -> String,
    buy: impl Fn(&Agent, &str, usize, &str) -> u16 + Sync,
) {
    let agents: Vec<Agent> = (0..CLIENTS).map(|_| http()).collect();
    let address = |client: usize| &addresses[client % addresses.len()];
    let mut sold_wrongly = Vec::new();
    for item in 0..sales() {
        let tag = stock(&agents[0], address(item), item);
        let start = Barrier::new(CLIENTS);
        let attempt = |client: usize| {
            start.wait();
            buy(&agents[client], address(client), item, &tag)
        };
        let statuses: Vec<u16> = std::thread::scope(|scope| {
            let clients: Vec<_> = (0..CLIENTS)
                .map(|client| scope.spawn(move || attempt(client)))
                .collect();
            let statuses = clients.into_iter().map(|client| client.join());
            statuses.map(|status| status.expect("a status")).collect()
        });
        let is_right = statuses.iter().all(|status| matches!(status, 204 | 412));
        if !is_right || statuses.iter().filter(|status| **status == 204).count() != 1 {
            sold_wrongly.push((item, statuses));
        }
    }
    assert!(
        sold_wrongly.is_empty(),
        "{what}: {} of {} items were not sold exactly once: {sold_wrongly:?}",
        sold_wrongly.len(),
        sales()
    );
}

#[test]
#[ignore = "slow"]
fn each_item_is_sold_once() {
    let cluster = Cluster::start(3);
    let (_gateway, gateway) = start_gateway(&cluster, &["write"], &[]);
    let create = ["bucket", "create", "stock", "--kind", "counter"];
    cluster.ok(&create);
    let mut addresses: Vec<String> = (1..=3).map(|number| cluster.address(number)).collect();
    addresses.push(gateway);
    let key = |address: &str, bucket: &str, item: usize| {
        format!("http://{address}/v1/buckets/{bucket}/keys/{item}")
    };
    let counter =
        |address: &str, item: usize| format!("http://{address}/v1/buckets/stock/crdt/{item}");
    let json = ("Content-Type", "application/json");

    sell(
        "If-None-Match",
        &addresses,
        |_, _, _| String::new(),
        |agent, address, item, _| {
            let url = key(address, "created", item);
            send(agent, "PUT", &url, ("If-None-Match", "*"), "sold")
        },
    );

    let offer = |bucket: &'static str| {
        move |agent: &Agent, address: &str, item: usize| {
            let url = key(address, bucket, item);
            assert_eq!(send(agent, "PUT", &url, json, "1"), 204);
            let response = agent.get(&url).call().expect("a response");
            let tag = response.headers()["ETag"].to_str();
            tag.expect("a text").to_owned()
        }
    };
    sell(
        "a put with If-Match",
        &addresses,
        offer("replaced"),
        |agent, address, item, tag| {
            let url = key(address, "replaced", item);
            send(agent, "PUT", &url, ("If-Match", tag), "0")
        },
    );
    sell(
        "a delete with If-Match",
        &addresses,
        offer("deleted"),
        |agent, address, item, tag| {
            let take = agent.delete(key(address, "deleted", item));
            let response = take.header("If-Match", tag).call();
            response.expect("a response").status().as_u16()
        },
    );

    sell(
        "a counter with a minimum",
        &addresses,
        |agent, address, item| {
            let url = counter(address, item);
            let one = r#"{"increment": 1}"#;
            assert_eq!(send(agent, "POST", &url, json, one), 204);
            String::new()
        },
        |agent, address, item, _| {
            let take = r#"{"increment": -1, "min": 0}"#;
            send(agent, "POST", &counter(address, item), json, take)
        },
    );

    sell(
        "a counter in a batch",
        &addresses,
        |_, _, _| String::new(),
        |agent, address, item, _| {
            let take = json!({"op": "change", "bucket": "stock", "key": format!("batch-{item}"),
                "increment": -1, "min": -1});
            let body = json!({"ops": [take]}).to_string();
            let url = format!("http://{address}/v1/batch");
            let response = agent
                .post(&url)
                .content_type("application/json")
                .send(&body);
            let response = response.expect("a response").body_mut().read_to_vec();
            let response: Json =
                serde_json::from_slice(&response.expect("a body")).expect("a JSON document");
            let status = response["results"][0]["status"].as_u64();
            status
                .and_then(|status| u16::try_from(status).ok())
                .expect("a status")
        },
    );
}

#[tokio::test]
#[ignore = "slow"]
async fn rust_clients_sell_each_item_once() {
    let cluster = Cluster::start(3);
    let config = ClientConfig::load(cluster.client_config()).expect("init wrote it");
    let mut clients = Vec::new();
    for client in 0..CLIENTS {
        // Each client begins at another node.
        let mut config = config.clone();
        let count = config.endpoints.len();
        config.endpoints.rotate_left(client % count);
        clients.push(Client::connect(config).await.expect("the nodes are ready"));
    }
    for item in 0..sales() {
        let key = format!("item-{item}");
        let stock = clients[item % CLIENTS].bucket("items").put_json(&key, &1);
        stock.await.expect("it is stored");
        let mut buyers = JoinSet::new();
        for client in &clients {
            let items = client.bucket("items");
            let key = key.clone();
            buyers.spawn(async move {
                let sold = AtomicBool::new(false);
                let buy = items.update_json(key, |left: Vec<i64>| {
                    let left: i64 = left.into_iter().sum();
                    sold.store(left > 0, Ordering::Relaxed);
                    left - i64::from(left > 0)
                });
                assert_eq!(buy.await.expect("the update succeeds"), 0);
                sold.into_inner()
            });
        }
        let sold = buyers.join_all().await.into_iter().filter(|sold| *sold);
        assert_eq!(sold.count(), 1, "item {item}");
    }
}
