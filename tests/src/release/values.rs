//! The buckets and values of the sample cluster, and what its clients keep.

use std::fs;

use serde_json::{Value as Json, json};
use ureq::http::Response;

use crate::cluster::Cluster;
use crate::release::{header, send};

/// The buckets in the sample export.
pub(super) const EXPORTED_BUCKETS: [&str; 14] = [
    "carts",
    "counts",
    "ledger",
    "locks",
    "maps",
    "moved",
    "names",
    "orders",
    "recreated",
    "redis-0",
    "restored",
    "sets",
    "stock",
    "totals",
];

/// A collection of this size is stored as a snapshot and a head.
const SNAPSHOT_ITEMS: usize = 200;

/// The number of keys per prefix in the bucket `single`. Every partition gets some of them.
pub const LATE_KEYS: usize = 128;

/// The value of a key in the bucket `single`, which has one replica and is written last.
#[must_use]
pub fn late_value(key: &str) -> String {
    format!("the only copy of {key}")
}

/// The only value in the bucket `bulk`. It fills one page of a stream.
#[must_use]
pub fn bulk_value() -> String {
    "0123456789".repeat(30_000)
}

fn redis(key: &str, value: &Json) -> Json {
    json!({"bucket": "redis-0", "key": key, "type": "redis", "value": value})
}

fn linearizable(bucket: &str, kind: &str) -> Json {
    json!({"bucket": bucket, "properties": {"kind": kind, "consistency": "linearizable"}})
}

fn many_items() -> Vec<String> {
    (0..SNAPSHOT_ITEMS)
        .map(|item| format!("{item:03}"))
        .collect()
}

/// Values of every kind, as lines for `quorate import`.
fn lines() -> String {
    // This value is stored in a blob file.
    let large = "0123456789abcdef".repeat(2_000);
    let lines = [
        json!({"bucket": "names", "properties": {"kind": "lww", "w": "all", "ttl": "3650d"}}),
        json!({"bucket": "counts", "properties": {"kind": "counter", "dw": 2}}),
        json!({"bucket": "sets", "properties": {"kind": "set"}}),
        json!({"bucket": "maps", "properties": {"kind": "map", "local_conditions": true}}),
        json!({"bucket": "orders", "properties": {"group_by": "/"}}),
        json!({"bucket": "stock", "properties": {"group_by": "/", "kind": "counter"}}),
        json!({"bucket": "redis-0", "properties": {"kind": "redis", "local_conditions": true}}),
        json!({"bucket": "moved", "properties": {"keyspace": "moved", "regions": "east"}}),
        json!({"bucket": "dropped", "properties": {"kind": "lww"}}),
        json!({"bucket": "recreated", "properties": {"kind": "lww"}}),
        linearizable("ledger", "multi-value"),
        linearizable("locks", "multi-value"),
        linearizable("totals", "counter"),
        redis("greeting", &json!({"string": "hello"})),
        redis("langs", &json!({"set": ["de", "en"]})),
        redis("many", &json!({"list": many_items()})),
        redis("scores", &json!({"zset": {"ada": "1.5"}})),
        redis("steps", &json!({"list": ["one", "two"]})),
        redis("user", &json!({"hash": {"name": "Ada"}})),
        json!({"bucket": "carts", "key": "bytes", "value_base64": "/wD+", "meta": {"by": "me"}}),
        json!({"bucket": "carts", "key": "deleted", "value": "old"}),
        json!({"bucket": "carts", "key": "empty", "value": ""}),
        json!({"bucket": "carts", "key": "large", "value": large, "content_type": "text/plain"}),
        json!({"bucket": "dropped", "key": "old", "value": "dropped"}),
        json!({"bucket": "ledger", "key": "balance", "value": "10"}),
        json!({"bucket": "moved", "key": "ada", "value": "from east"}),
        json!({"bucket": "names", "key": "ada", "value": "Ada"}),
        json!({"bucket": "orders", "key": "ada/1", "value": "{}", "meta": {"by": "me"}}),
        json!({"bucket": "recreated", "key": "old", "value": "dropped"}),
    ];
    lines.iter().map(|line| format!("{line}\n")).collect()
}

#[track_caller]
fn ok(response: Response<String>) -> Response<String> {
    assert!(response.status().is_success(), "{response:?}");
    response
}

fn post(cluster: &Cluster, node: u16, path: &str, body: &Json) {
    let url = format!("{}/v1/{path}", cluster.origin(node));
    let headers = [("Content-Type", "application/json")];
    ok(send("POST", &url, &headers, &body.to_string()));
}

pub(super) fn put(cluster: &Cluster, bucket: &str, key: &str, value: &str) {
    ok(send("PUT", &cluster.url(1, bucket, key), &[], value));
}

/// Stores values of every kind in a new cluster.
pub(super) fn fill(cluster: &Cluster) {
    let file = cluster.dir().join("lines");
    fs::write(&file, lines()).expect("a file");
    cluster.ok(&["import", &file.to_string_lossy()]);
    put(cluster, "carts", "ends?ttl=3650d", "late");
    // A node that joins later never sees the overwritten values, so it adopts their dots.
    for value in ["first", "second", "third"] {
        put(cluster, "carts", "overwritten", value);
        put(cluster, "ledger", "overwritten", value);
        put(cluster, "names", "overwritten", value);
    }

    // Each node that changes a counter has its own part of it.
    for node in 1..=3 {
        let increment = json!({"increment": node});
        post(cluster, node, "buckets/counts/crdt/views", &increment);
    }
    let fields = json!({
        "name_register": "Ada", "visits_counter": {"increment": 7}, "langs_set": {"add": ["en"]},
        "admin_flag": true, "home_map": {"update": {"town_register": "London"}},
    });
    let changes = [
        (
            "counts/crdt/once",
            json!({"increment": 5, "op_id": "order 17"}),
        ),
        (
            "counts/crdt/limit?ttl=3650d",
            json!({"increment": 1, "max": 9}),
        ),
        ("totals/crdt/sold", json!({"increment": 3})),
        ("sets/crdt/langs", json!({"add": ["de", "en", "fr"]})),
        ("sets/crdt/langs", json!({"remove": ["fr"]})),
        ("sets/crdt/many", json!({"add": many_items()})),
        ("maps/crdt/ada", json!({"update": fields})),
    ];
    for (path, change) in changes {
        post(cluster, 1, &format!("buckets/{path}"), &change);
    }
    let batch = json!({"atomic": true, "ops": [
        {"op": "put", "bucket": "orders", "key": "ada/2", "value": "two books"},
        {"op": "change", "bucket": "stock", "key": "ada/books", "increment": -2},
    ]});
    post(cluster, 1, "batch", &batch);
}

/// Overwrites, deletes and drops some of what [`fill`] has stored.
pub(super) fn change(cluster: &Cluster) {
    put(cluster, "ledger", "balance", "20");
    put(cluster, "moved", "bob", "from west");
    cluster.ok(&["delete", "carts", "deleted"]);
    // This delta is stored in the head of the set.
    let delta = json!({"add": ["last"], "remove": ["000"]});
    post(cluster, 1, "buckets/sets/crdt/many", &delta);

    cluster.ok(&["bucket", "drop", "recreated", "--confirm", "recreated"]);
    cluster.ok(&["bucket", "create", "recreated", "--kind", "lww"]);
    cluster.ok(&["bucket", "update", "recreated", "--w", "quorum"]);
    put(cluster, "recreated", "new", "second generation");
}

/// Stores two siblings. Returns the context and the session of a client that has read them.
pub(super) fn store_siblings(cluster: &Cluster) -> (String, String) {
    let url = cluster.url(1, "carts", "siblings");
    for value in ["milk", "bread"] {
        ok(send("PUT", &url, &[("Quorate-Context", "none")], value));
    }
    let read = send("GET", &url, &[("Quorate-Session", "new")], "");
    assert_eq!(read.status(), 300, "{read:?}");
    let context = header(&read, "Quorate-Context").to_owned();
    let session = header(&read, "Quorate-Session").to_owned();
    (context, session)
}

/// Leaves the lock `held` with the holder `ada` and the waiter `bob`. Returns its fencing token.
pub(super) fn hold_lock(cluster: &Cluster) -> u64 {
    let url = format!("{}/v1/buckets/locks/locks/held", cluster.origin(1));
    let acquired = ok(send("POST", &format!("{url}?id=ada&lease=1d"), &[], ""));
    let queued = send("POST", &format!("{url}?id=bob&wait=100ms"), &[], "");
    assert_eq!(queued.status(), 423, "{queued:?}");
    let lock = cluster.ok(&["get", "locks", "held"]);
    assert!(lock.text().contains("bob"), "no waiter: {lock:?}");
    let token = header(&acquired, "Quorate-Fencing-Token");
    token.parse().expect("a number")
}

/// Stores the keys with this prefix in the bucket `single`.
pub(super) fn store_late_keys(cluster: &Cluster, prefix: &str) {
    for number in 0..LATE_KEYS {
        let key = format!("{prefix}-{number}");
        put(cluster, "single", &key, &late_value(&key));
    }
}
