//! Counting keys, reading a TTL, deleting a prefix and estimating a bucket's size.

use std::fmt::Write as _;

use quorate_tests::{Cluster, RedisClient, http};
use serde_json::{Value as Json, json};

/// Imports `count` keys `acme/N` with 100 bytes each, and the key `acme2`.
fn fill(cluster: &Cluster, bucket: &str, count: usize) {
    let mut lines = String::new();
    let keys = (0..count).map(|number| format!("acme/{number:05}"));
    for key in keys.chain(["acme2".to_owned()]) {
        let line = json!({"bucket": bucket, "key": key, "value": "x".repeat(100)});
        writeln!(lines, "{line}").unwrap();
    }
    let file = cluster.dir().join("keys.ndjson");
    std::fs::write(&file, lines).unwrap();
    cluster.ok(&["import", file.to_str().unwrap()]);
}

fn count(cluster: &Cluster, bucket: &str, prefix: &str) -> u64 {
    let counted = cluster.ok(&["count", bucket, "--prefix", prefix]);
    counted.text().trim().parse().unwrap()
}

fn request(cluster: &Cluster, method: &str, path: &str) -> (u16, Json) {
    let url = format!("http://{}/v1/buckets/{path}", cluster.address(1));
    let mut response = match method {
        "POST" => http().post(url).send_empty(),
        _ => http().get(url).call(),
    }
    .unwrap();
    let body = response.body_mut().read_to_string().unwrap();
    (response.status().as_u16(), body.parse().unwrap())
}

#[test]
fn the_command_line_counts_and_deletes_a_prefix() {
    let cluster = Cluster::start(1);
    fill(&cluster, "b", 150);
    assert_eq!(count(&cluster, "b", ""), 151);
    assert_eq!(count(&cluster, "b", "acme/"), 150);
    let shown = cluster.ok(&["bucket", "show", "b", "-o", "json"]).json();
    assert_eq!(shown["estimated_keys"], 151);
    let bytes = shown["estimated_bytes"].as_u64().unwrap();
    assert!((16_000..17_000).contains(&bytes), "{bytes}");

    let _ = cluster.cli(&["delete-prefix", "b", "", "--yes"]).expect(2);
    let unconfirmed = cluster.cli(&["delete-prefix", "b", "acme/"]).expect(2);
    assert!(unconfirmed.stderr.contains("would delete 150 keys"));
    let _ = cluster
        .cli(&["delete-prefix", "typo", "a", "--yes"])
        .expect(3);
    assert_eq!(count(&cluster, "b", ""), 151);
    for expected in [150, 0] {
        let deleted = cluster.ok(&["delete-prefix", "b", "acme/", "--yes", "-o", "json"]);
        assert_eq!(deleted.json()["deleted"], expected);
    }
    assert_eq!(cluster.ok(&["list", "b"]).text(), "acme2\n");

    cluster.ok(&["bucket", "create", "hits", "--kind", "counter"]);
    cluster.ok(&["counter", "add", "hits", "acme/home", "1"]);
    cluster.ok(&["delete-prefix", "hits", "acme/", "--yes"]);
    assert_eq!(count(&cluster, "hits", ""), 0);
}

#[test]
fn http_counts_and_deletes_a_prefix() {
    let cluster = Cluster::start(1);
    fill(&cluster, "b", 150);
    let counted = |query| request(&cluster, "GET", &format!("b/count?{query}")).1;
    assert_eq!(counted("prefix=acme/"), json!({"count": 150, "next": null}));
    assert_eq!(
        counted("limit=9"),
        json!({"count": 9, "next": "acme/00008"})
    );
    assert_eq!(counted("after=acme/00008")["count"], 142);

    let delete = |query| request(&cluster, "POST", &format!("b/delete-prefix?{query}"));
    for (query, parameter) in [
        ("prefix=acme/", "confirm"),
        ("prefix=acme/&confirm=c", "confirm"),
        ("prefix=&confirm=b", "prefix"),
        ("confirm=b", "prefix"),
    ] {
        let (status, problem) = delete(query);
        assert_eq!((status, &problem["parameter"]), (400, &json!(parameter)));
    }
    assert_eq!(counted("")["count"], 151);
    assert_eq!(delete("prefix=acme/&confirm=b&w=all").1["count"], 150);
    assert_eq!(delete("prefix=acme/&confirm=b").1["count"], 0);
    assert_eq!(counted("")["count"], 1);
}

#[test]
fn a_prefix_includes_the_binary_keys_of_a_redis_database() {
    let (cluster, addresses) = Cluster::start_for_redis(1, |_| {});
    let mut redis = RedisClient::connect(&addresses[0]);
    let mut store = || {
        for key in [&b"acme/1"[..], b"acme/\xff", b"acme2\xff"] {
            redis.call(&[&b"SET"[..], key, b"v"]);
        }
    };
    store();
    assert_eq!(count(&cluster, "redis-0", "acme/"), 2);
    cluster.ok(&["delete-prefix", "redis-0", "acme/", "--yes"]);
    assert_eq!(count(&cluster, "redis-0", ""), 1);

    store();
    let first = request(&cluster, "GET", "redis-0/count?prefix=acme/&limit=1").1;
    let after = first["next"].as_str().unwrap();
    let rest = request(
        &cluster,
        "GET",
        &format!("redis-0/count?prefix=acme/&after={after}"),
    );
    assert_eq!(rest.1, json!({"count": 1, "next": null}));
    request(
        &cluster,
        "POST",
        "redis-0/delete-prefix?prefix=acme/&confirm=redis-0",
    );
    assert_eq!(count(&cluster, "redis-0", ""), 1);
}

#[test]
fn a_ttl_tells_missing_keys_from_lasting_ones() {
    let cluster = Cluster::start(1);
    cluster.ok(&["put", "b", "lasting", "v"]);
    cluster.ok(&["put", "b", "k", "v", "--ttl", "1h"]);
    let _ = cluster.cli(&["ttl", "b", "missing"]).expect(3);
    assert_eq!(request(&cluster, "GET", "b/ttl/missing").0, 404);
    assert_eq!(cluster.ok(&["ttl", "b", "lasting"]).text(), "none\n");
    let lasting = request(&cluster, "GET", "b/ttl/lasting").1;
    assert_eq!(lasting, json!({"ttl_ms": null, "expires": null}));
    let by_command = cluster.ok(&["ttl", "b", "k", "-o", "json"]).json();
    let by_http = request(&cluster, "GET", "b/ttl/k").1;
    assert_eq!(by_command["expires"], by_http["expires"]);
    for shown in [by_command, by_http] {
        let ttl_ms = shown["ttl_ms"].as_u64().unwrap();
        assert!((3_000_000..3_601_000).contains(&ttl_ms), "{shown}");
    }
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_large_bucket_is_estimated_from_some_partitions() {
    let cluster = Cluster::start(1);
    fill(&cluster, "b", 12_000);
    let shown = cluster.ok(&["bucket", "show", "b", "-o", "json"]).json();
    let keys = shown["estimated_keys"].as_u64().unwrap();
    assert!((10_500..13_500).contains(&keys), "{shown}");
    assert_eq!(count(&cluster, "b", "acme/"), 12_000);
}
