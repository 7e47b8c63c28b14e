//! A rejected request changes nothing. The rejections here come from the nodes, and not from the
//! gateway alone.

use serde_json::{Value as Json, json};

use crate::common::{Cluster, plans, send_request};

const JSON: (&str, &str) = ("content-type", "application/json");

/// All buckets with their properties, and all keys with their values and expiry times.
fn state(cluster: &Cluster) -> Vec<String> {
    let buckets = cluster.page(0, "/v1/buckets").body;
    let document: Json = serde_json::from_str(&buckets).unwrap();
    let listings = document["buckets"]
        .as_array()
        .unwrap()
        .iter()
        .map(|bucket| {
            let name = bucket["name"].as_str().unwrap();
            let listing = cluster.get(0, &format!("{name}/keys?values=true&r=all"));
            assert_eq!(listing.status, 200, "{listing:?}");
            listing.body
        });
    listings.chain([buckets]).collect()
}

#[test]
#[ignore = "slow"]
fn a_rejected_request_changes_nothing() {
    let cluster = Cluster::start_with(&plans(3), "value_bytes_max = 65536");
    let send = |request: &str, header: &str, body: &str| {
        let (method, path) = request.split_once(' ').unwrap();
        let url = format!("http://{}/v1/{path}", cluster.report.nodes[0].http);
        let headers: Vec<_> = header.split_once(": ").into_iter().chain([JSON]).collect();
        send_request(method, &url, &headers, body)
    };
    let one = r#"{"increment": 1}"#;
    for (request, body) in [
        ("PUT buckets/b", r#"{"group_by": "/", "max_siblings": 1}"#),
        ("PUT buckets/c", r#"{"group_by": "/", "kind": "counter"}"#),
        ("PUT buckets/b/keys/k?w=all&ttl=1h", "value"),
        ("POST buckets/c/crdt/k?w=all&ttl=1h", one),
    ] {
        assert!(send(request, "", body).status < 300, "{request}");
    }
    let before = state(&cluster);

    let batch = |is_atomic: bool, last: Json| {
        let first = json!({"op": "put", "bucket": "b", "key": "k/new", "value": "v"});
        json!({"atomic": is_atomic, "ops": [first, last]}).to_string()
    };
    let change = json!({"op": "change", "bucket": "c", "key": "k", "increment": -5, "min": 0});
    let out_of_bounds = batch(true, change);
    let put = json!({"op": "put", "bucket": "new", "key": "k", "value": "v"});
    let in_no_group = batch(true, put);
    let delete = json!({"op": "delete", "bucket": "b", "key": "k", "if_match": null});
    let with_null = batch(false, delete);
    let large = "x".repeat(65_537);
    for (status, request, header, body) in [
        // The first write to a bucket creates it.
        (400, "PUT buckets/new/keys/k", "quorate-context: AAAA", "v"),
        (400, "PUT buckets/new/keys/k", "quorate-session: AAAA", "v"),
        (412, "PUT buckets/new/keys/k", "if-match: *", "v"),
        (412, "PUT buckets/new/keys/k", "if-match: \"a:1\"", "v"),
        (413, "PUT buckets/new/keys/k", "", &large),
        (422, "PUT buckets/new/keys/k?w=4", "", "v"),
        (422, "PUT buckets/new/keys/k?r=4", "if-none-match: *", "v"),
        (412, "DELETE buckets/new/keys/k", "if-match: *", ""),
        (404, "PUT buckets/new/ttl/k?ttl=1h", "", ""),
        (404, "GET buckets/new/keys/k?touch=1h", "", ""),
        (404, "POST buckets/new/crdt/k", "", one),
        (403, "PUT buckets/quorate.new/keys/k", "", "v"),
        // A touch is a write.
        (422, "GET buckets/b/crdt/k?touch=9h", "", ""),
        (422, "GET buckets/c/keys/k?touch=9h", "", ""),
        (
            422,
            "GET buckets/b/keys/k?touch=9h",
            "if-match: \"a:1\"",
            "",
        ),
        (422, "GET buckets/b/keys/k?touch=9h", "range: bytes=9-", ""),
        // Writes to values.
        (409, "PUT buckets/b/keys/k", "quorate-context: none", "v"),
        (412, "PUT buckets/b/keys/k?ttl=9h", "if-none-match: *", "v"),
        (
            412,
            "POST buckets/c/crdt/k?ttl=9h",
            "",
            r#"{"increment": 1, "max": 1}"#,
        ),
        (422, "POST buckets/c/crdt/k?ttl=9h", "", r#"{"add": ["a"]}"#),
        (422, "PUT buckets/c/keys/k", "", "v"),
        (422, "PUT buckets/b/ttl/k?ttl=9h&w=4", "", ""),
        // Batches.
        (412, "POST batch", "", &out_of_bounds),
        (422, "POST batch", "", &in_no_group),
        (400, "POST batch", "", &with_null),
        // Buckets and the cluster.
        (404, "GET buckets/new", "", ""),
        (404, "PUT buckets/new", "if-match: *", r#"{"w": 1}"#),
        (412, "PUT buckets/b", "if-none-match: *", r#"{"w": 1}"#),
        (409, "PUT buckets/b", "", r#"{"w": 1, "kind": "set"}"#),
        (422, "PUT buckets/b", "", r#"{"r": 1, "w": 4}"#),
        (422, "PUT buckets/new", "", r#"{"regions": ["mars"]}"#),
        (400, "DELETE buckets/b?confirm=c", "", ""),
        (404, "DELETE buckets/new?confirm=new", "", ""),
        (422, "POST cluster/repair?partition=60000", "", ""),
    ] {
        let reply = send(request, header, body);
        assert_eq!(state(&cluster), before, "{request} {header}: {reply:?}");
        assert_eq!(reply.status, status, "{request} {header}: {reply:?}");
    }
}
