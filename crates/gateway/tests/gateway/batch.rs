//! Tests batches: several operations in one request.

use axum::body::Body;
use axum::http::Request as HttpRequest;
use futures_util::StreamExt as _;
use quorate_access::{Grant, Role};
use quorate_crdt::Operation;
use quorate_gateway::Limits;
use quorate_protocol::{Action, Condition, ExpirySpec, KeyResponse, Quorum, Request};
use serde_json::{Value as Json, json};
use tower::ServiceExt as _;

use crate::access::grant;
use crate::common::{Reply, TestGateway, counter, found};

const BATCH: &str = "/v1/batch";

async fn send(http: &TestGateway, path: &str, ops: Json) -> Reply {
    let body = json!({ "ops": ops }).to_string();
    http.post(path, &body).await
}

/// The results of a batch that was not rejected.
async fn results(http: &TestGateway, ops: Json) -> Vec<Json> {
    let reply = send(http, BATCH, ops).await;
    assert_eq!(reply.is(200).header("content-type"), "application/json");
    let mut document = reply.json();
    assert_eq!(document.as_object().unwrap().len(), 1, "{document}");
    serde_json::from_value(document["results"].take()).unwrap()
}

fn statuses(results: &Json) -> Vec<Json> {
    results
        .as_array()
        .unwrap()
        .iter()
        .map(|result| result["status"].clone())
        .collect()
}

#[tokio::test]
async fn each_operation_has_the_result_of_a_single_request() {
    let http = TestGateway::new();
    http.put("/v1/buckets/b/keys/one", "1").await.is(204);
    http.put("/v1/buckets/b/keys/two", "1").await.is(204);
    http.put("/v1/buckets/b/keys/two", "2").await.is(204);
    let results = results(
        &http,
        json!([
            {"op": "get", "bucket": "b", "key": "one"},
            {"op": "get", "bucket": "b", "key": "two"},
            {"op": "get", "bucket": "b", "key": "none"},
            {"op": "put", "bucket": "b", "key": "a/b", "value": "text",
             "content_type": "text/plain",
             "meta": {"by": "ada"}},
            {"op": "put", "bucket": "b", "key": "bytes", "value_base64": "AP8=", "ttl": 60},
            {"op": "put", "bucket": "c", "key": "one", "value": "", "if_match": "*"},
            {"op": "delete", "bucket": "c", "key": "two"},
            {"op": "change", "bucket": "c", "key": "hits", "increment": 5, "op_id": "order 17"},
        ]),
    )
    .await;
    let expected = [200, 300, 404, 204, 204, 412, 204, 204];
    assert_eq!(statuses(&json!(results)), expected);

    let get = http.get("/v1/buckets/b/keys/one").await;
    assert_eq!(
        results[0],
        json!({"status": 200, "context": get.header("quorate-context"), "siblings": [
            {"value": "1", "content_type": null, "meta": {}, "dot": "00000001:1"},
        ]})
    );
    let mut siblings = http.get("/v1/buckets/b/keys/two").await.json();
    siblings["status"] = json!(300);
    assert_eq!(results[1], siblings);
    let absent = http.get("/v1/buckets/b/keys/none").await.json();
    assert_eq!(
        results[2],
        json!({"status": 404, "context": "none", "error": absent})
    );

    let stored = http.get("/v1/buckets/b/keys/a%2Fb").await;
    assert_eq!(
        (&stored.body[..], stored.header("content-type")),
        (&b"text"[..], "text/plain")
    );
    assert_eq!(stored.header("quorate-meta-by"), "ada");
    let context = stored.header("quorate-context");
    assert_eq!(results[3], json!({"status": 204, "context": context}));
    assert_eq!(
        &http.get("/v1/buckets/b/keys/bytes").await.body[..],
        [0, 255]
    );
    assert_eq!(
        results[5]["error"]["type"],
        "urn:quorate:problem:condition-failed"
    );
    assert_eq!(results[6], json!({"status": 204}));
}

#[tokio::test]
async fn an_atomic_batch_succeeds_or_fails_as_a_whole() {
    let http = TestGateway::new();
    let new = |key: &str| {
        json!({
            "op": "put", "bucket": "b", "key": key, "value": "v", "if_none_match": "*",
        })
    };
    let atomic = async |ops: [Json; 2]| {
        let body = json!({"ops": ops, "atomic": true}).to_string();
        http.post(BATCH, &body).await
    };
    let first = atomic([new("ada/1"), new("ada/2")]).await.is(200).json();
    assert_eq!(statuses(&first["results"]), [204, 204]);
    let get = http.get("/v1/buckets/b/keys/ada%2F2").await;
    let context = get.is(200).header("quorate-context");
    assert_eq!(first["results"][1]["context"], context);
    let (_, sent) = &http.store.calls()[0];
    assert!(matches!(sent, Request::Write(write) if write.keys.len() == 2));

    // The second condition fails, so the first write has no effect either.
    let second = atomic([new("ada/3"), new("ada/2")]).await;
    second.problem(412, "condition-failed");
    http.get("/v1/buckets/b/keys/ada%2F3").await.is(404);
    // Without `atomic`, it does.
    let third = results(&http, json!([new("ada/3"), new("ada/2")])).await;
    assert_eq!(statuses(&json!(third)), [204, 412]);

    let read = json!({"op": "get", "bucket": "b", "key": "ada/1"});
    let rejected = atomic([read, new("ada/5")]).await;
    rejected.problem(422, "invalid-argument");
}

#[tokio::test]
async fn operations_have_contexts_conditions_and_options() {
    let http = TestGateway::new();
    let first = results(
        &http,
        json!([{"op": "put", "bucket": "b", "key": "k", "value": "1"}]),
    )
    .await;
    let get = results(&http, json!([{"op": "get", "bucket": "b", "key": "k"}])).await;
    let replaced = results(
        &http,
        json!([{"op": "put", "bucket": "b", "key": "k", "value": "2",
                "context": first[0]["context"], "ttl": "1h"}]),
    );
    assert_eq!(replaced.await[0]["status"], 204);
    assert_eq!(
        &http.get("/v1/buckets/b/keys/k").await.is(200).body[..],
        b"2"
    );

    // The dot in a result and the tag of a response stand for the same value.
    let dot = &get[0]["siblings"][0]["dot"];
    let tag = "\"00000001:2\"";
    for (condition, status) in [(dot, 412), (&json!(tag), 204)] {
        let delete = json!([{"op": "delete", "bucket": "b", "key": "k", "if_match": condition}]);
        assert_eq!(results(&http, delete).await[0]["status"], status);
    }

    let path = "/v1/batch?r=all&w=2&timeout=2s&sloppy=false&return_body=true&explain=true";
    let put = json!([{"op": "put", "bucket": "b", "key": "k", "value": "3", "if_none_match": "*",
                      "ttl": "1h"}]);
    let reply = send(&http, path, put).await.is(200).json();
    let result = &reply["results"][0];
    assert_eq!(result["explain"]["coordinator"], "node-1");
    assert_eq!(result["siblings"][0]["value"], "3");
    assert_eq!(http.store.last_call().0.timeout_ms, 2_000);
    let (put, options) = http.store.last_write();
    assert_eq!(
        (options.r, options.w),
        (Some(Quorum::All), Some(Quorum::Count(2)))
    );
    assert_eq!(options.sloppy, Some(false));
    assert_eq!(put.condition, Some(Condition::Absent));
    let Action::Put(new) = put.action else {
        panic!("not a put");
    };
    assert_eq!(new[0].lifetime, Some(ExpirySpec::Ms(3_600_000)));
}

#[tokio::test]
async fn a_change_returns_the_new_value() {
    let http = TestGateway::new();
    http.store.script(found(counter(5)));
    let change = json!([{"op": "change", "bucket": "hits", "key": "home", "increment": 5,
                         "ttl_if_new": "1m"}]);
    let reply = send(&http, "/v1/batch?return_body=true", change).await;
    let right = json!({"status": 200, "type": "counter", "value": 5, "context": "AQL_"});
    assert_eq!(reply.json()["results"], json!([right]));
    let Action::Change(change) = http.store.last_write().0.action else {
        panic!("not a change");
    };
    assert_eq!(change.operations, [Operation::Increment(5).encode()]);
    assert_eq!(change.lifetime, Some(ExpirySpec::MsIfNew(60_000)));
}

#[tokio::test]
async fn a_malformed_batch_is_rejected_before_anything_is_done() {
    let http = TestGateway::new();
    let put = |key: &str| json!({"op": "put", "bucket": "b", "key": key, "value": ""});
    // An operation on the key `k`, with more members.
    let op = |name: &str, mut members: Json| {
        (members["op"], members["bucket"], members["key"]) = (name.into(), "b".into(), "k".into());
        members
    };
    for (bad, status, says) in [
        (op("gett", json!({})), 400, "gett"),
        (json!({"bucket": "b", "key": "k"}), 400, "op"),
        (json!({"op": "get", "bucket": "b"}), 400, "key"),
        (op("get", json!({"vlaue": ""})), 400, "vlaue"),
        (json!({"op": "get", "bucket": "b", "key": ""}), 422, "empty"),
        (
            json!({"op": "get", "bucket": "b".repeat(129), "key": "k"}),
            422,
            "129",
        ),
        (op("put", json!({})), 400, "value_base64"),
        (
            op("put", json!({"value": "", "value_base64": ""})),
            400,
            "either",
        ),
        (op("put", json!({"value_base64": "?"})), 400, "base64"),
        (op("put", json!({"value": "", "ttl": "soon"})), 400, "ttl"),
        (op("put", json!({"value": "", "ttl": true})), 400, "ttl"),
        (
            op("put", json!({"value": "", "meta": {"by": 5}})),
            400,
            "meta.by: invalid type: integer `5`",
        ),
        (
            op(
                "change",
                json!({"increment": 1, "ttl": "1m", "ttl_if_new": "1m"}),
            ),
            400,
            "ttl_if_new",
        ),
        (op("delete", json!({"context": "?"})), 400, "context"),
        (op("change", json!({})), 400, "increment"),
        (op("change", json!({"incremnt": 1})), 400, "incremnt"),
        (json!(5), 400, ""),
        (put("first"), 422, "ops[0] and ops[1]"),
    ] {
        let reply = send(&http, BATCH, json!([put("first"), bad, put("last")])).await;
        let problem = reply.is(status).says("ops[1]").says(says).json();
        assert_eq!(problem["index"], 1, "{bad}");
    }
    for body in [
        "",
        "[]",
        "{}",
        r#"{"ops": {}}"#,
        r#"{"ops": [], "opps": []}"#,
        r#"{"ops": [1"#,
    ] {
        let reply = http.post(BATCH, body).await;
        reply.problem(400, "malformed");
    }
    let many: Vec<Json> = (0..1001)
        .map(|i| json!({"op": "get", "bucket": "b", "key": i.to_string()}))
        .collect();
    let large = TestGateway::with(Limits::default());
    send(&large, BATCH, json!(many))
        .await
        .problem(422, "invalid-argument");
    let names = json!([{"op": "change", "bucket": "b", "key": "k", "add": vec![""; 100_000]}]);
    send(&large, BATCH, names).await.problem(400, "malformed");
    assert!(large.store.calls().is_empty());

    let send_request = async |method: &str, path: &str, header: (&str, &str)| {
        http.send_request(method, path, &[header], r#"{"ops": []}"#)
            .await
    };
    let none = ("x-none", "");
    let condition = ("if-match", "*");
    let session = ("quorate-session", "new");
    let plain = ("content-type", "text/plain");
    for (method, path, header, status, slug) in [
        ("GET", BATCH, none, 405, "method-not-allowed"),
        ("POST", "/v1/batch?ttl=1h", none, 400, "bad-parameter"),
        ("POST", BATCH, condition, 422, "not-supported"),
        ("POST", BATCH, session, 422, "not-supported"),
        ("POST", BATCH, plain, 415, "unsupported-media-type"),
    ] {
        send_request(method, path, header)
            .await
            .problem(status, slug);
    }
    assert!(http.store.calls().is_empty());
    assert_eq!(
        send_request("POST", BATCH, none).await.is(200).json(),
        json!({"results": []})
    );
}

#[tokio::test]
async fn a_large_batch_has_its_results_in_order() {
    let http = TestGateway::with(Limits::default());
    let value = |i: usize| format!("value {i}");
    let put = |i| json!({"op": "put", "bucket": "b", "key": value(i), "value": value(i)});
    let get = |i| json!({"op": "get", "bucket": "b", "key": value(i)});
    let stored = results(&http, (0..1000).map(put).collect()).await;
    assert!(stored.iter().all(|result| result["status"] == 204));
    let found = results(&http, (0..1000).map(get).collect()).await;
    assert_eq!(found.len(), 1000);
    for (i, result) in found.iter().enumerate() {
        assert_eq!(result["siblings"][0]["value"], value(i));
    }
}

#[tokio::test]
async fn every_operation_needs_its_own_permission() {
    let http = TestGateway::new();
    let token = http
        .store
        .token("reader", grant(&[Role::Read], Some("open")));
    let bearer = format!("Bearer {token}");
    let body = json!({"ops": [
        {"op": "get", "bucket": "open", "key": "k"},
        {"op": "get", "bucket": "secret", "key": "k"},
        {"op": "put", "bucket": "open", "key": "l", "value": ""},
    ]});
    let headers = [("authorization", &*bearer)];
    let reply = http
        .send_request("POST", BATCH, &headers, &body.to_string())
        .await;
    assert_eq!(statuses(&reply.is(200).json()["results"]), [404, 403, 403]);
    assert_eq!(http.store.calls().len(), 1);
}

#[tokio::test]
async fn operations_wait_until_the_client_reads_earlier_results() {
    let http = TestGateway::with(Limits::default());
    let get = |i: usize| json!({"op": "get", "bucket": "b", "key": i.to_string()});
    let batch = json!({ "ops": (0..100).map(get).collect::<Vec<_>>() });
    let request = HttpRequest::post(BATCH)
        .header("content-type", "application/json")
        .body(Body::from(batch.to_string()));
    let response = http.router.clone().oneshot(request.unwrap()).await;
    let mut body = response.unwrap().into_body().into_data_stream();
    let opening = body.next().await.unwrap().unwrap();
    assert_eq!(&opening[..], b"{\"results\":[");
    assert!(http.store.calls().is_empty());
    let first = body.next().await.unwrap().unwrap();
    assert!(first.starts_with(b"\n{\"status\":404,"), "{first:?}");
    assert_eq!(http.store.calls().len(), 8);
}

/// Browsers and proxies remove a path segment that is a dot, so only a batch can name these keys.
#[tokio::test]
async fn a_counter_is_read_and_deleted() {
    let http = TestGateway::new();
    http.store.script(found(counter(42)));
    let right = json!({"status": 200, "type": "counter", "value": 42, "context": "AQL_"});
    for get in [
        json!({"op": "get", "bucket": "hits", "key": ".."}),
        json!({"op": "get", "bucket": "hits", "key": ".."}),
    ] {
        assert_eq!(results(&http, json!([get])).await[0], right);
    }
    assert!(matches!(http.store.last_call().1, Request::Get(get) if get.key == ".."));

    http.store.script(KeyResponse::Absent.into());
    for (seen, condition) in [("context", None), ("if_match", Some(Condition::Unchanged))] {
        let delete = json!({"op": "delete", "bucket": "hits", "key": "..", seen: "AQL_"});
        assert_eq!(
            results(&http, json!([delete])).await,
            [json!({"status": 204})]
        );
        let (write, _) = http.store.last_write();
        assert_eq!(write.action, Action::Delete);
        assert_eq!(write.context.as_deref(), Some(&[1, 2, 255][..]));
        assert_eq!(write.condition, condition);
    }
}

#[tokio::test]
async fn a_change_can_have_a_condition() {
    let http = TestGateway::new();
    for (member, value, condition, has_context) in [
        ("if_match", "AQL_", Condition::Unchanged, true),
        ("if_match", "none", Condition::Unchanged, true),
        ("if_match", "*", Condition::Present, false),
        ("if_none_match", "*", Condition::Absent, false),
    ] {
        let change = json!({"op": "change", "bucket": "b", "key": "k", "add": ["a"],
                            member: value});
        assert_eq!(results(&http, json!([change])).await[0]["status"], 204);
        let (write, _) = http.store.last_write();
        assert_eq!(write.condition, Some(condition), "{member}: {value}");
        assert_eq!(write.context.is_some(), has_context, "{member}: {value}");
    }
    let twice = json!([{"op": "change", "bucket": "b", "key": "k", "remove": ["a"],
                        "context": "AQL_", "if_match": "AQL_"}]);
    let rejected = send(&http, BATCH, twice).await;
    rejected.problem(422, "invalid-argument");
}

#[tokio::test]
async fn an_atomic_batch_can_write_to_several_buckets() {
    let http = TestGateway::new();
    let grant = Grant {
        roles: [Role::Write].into_iter().collect(),
        buckets: vec!["orders".parse().unwrap(), "stock".parse().unwrap()],
    };
    let token = http.store.token("shop", grant);
    let bearer = format!("Bearer {token}");
    let buy_from = async |bucket: &str| {
        let body = json!({"atomic": true, "ops": [
            {"op": "put", "bucket": "orders", "key": "ada/1", "value": "3 apples"},
            {"op": "change", "bucket": bucket, "key": "ada/apples", "increment": -3},
        ]});
        let headers = [("authorization", &*bearer)];
        http.send_request("POST", BATCH, &headers, &body.to_string())
            .await
    };
    let results = buy_from("stock").await.is(200).json();
    assert_eq!(statuses(&results["results"]), [204, 204]);
    let (_, Request::Write(write)) = http.store.last_call() else {
        panic!("not a write");
    };
    let buckets: Vec<&str> = write.keys.iter().map(|key| &*key.bucket).collect();
    assert_eq!(buckets, ["orders", "stock"]);

    // The token must allow the writes to all buckets.
    for forbidden in ["users", "quorate.cluster"] {
        buy_from(forbidden).await.problem(403, "permission-denied");
    }
    assert_eq!(http.store.calls().len(), 1);
}
