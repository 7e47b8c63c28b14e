//! Tests counters, sets and maps over HTTP.

use bytes::Bytes;
use quorate_crdt::{NAMED_MAX, Operation};
use quorate_gateway::Limits;
use quorate_protocol::{
    Action, Change, Condition, ExpirySpec, Get, KeyResponse, KeyWrite, Options, Rejection, Request,
    Response, TypedValue,
};
use serde_json::json;

use crate::common::{TestGateway, counter, found, quorum_timeout};

const KEY: &str = "/v1/buckets/hits/crdt/home";

fn five(expires_ms: Option<u64>) -> Response {
    found(TypedValue {
        expires_ms,
        ..counter(5)
    })
}

/// The last request to the backend, which must be a change.
fn asked(http: &TestGateway) -> (Change, KeyWrite) {
    let write = http.store.last_write().0;
    match write.action.clone() {
        Action::Change(change) => (change, write),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_value_is_shown_as_json() {
    let http = TestGateway::new();
    http.store.script(five(None));
    let shown = http.get(KEY).await;
    shown.is(200);
    assert_eq!(shown.header("content-type"), "application/json");
    let right = json!({"type": "counter", "value": 5, "context": "AQL_"});
    assert_eq!(shown.json(), right);
    let get = Get::new("hits", "home", Options::default());
    assert_eq!(http.store.last_call().1, Request::Get(get));

    http.store.script(KeyResponse::Absent.into());
    http.get(KEY).await.problem(404, "key-not-found");
}

#[tokio::test]
async fn the_body_contains_the_operation() {
    let http = TestGateway::new();
    let body = r#"{"increment": 5, "op_id": "order 17", "retry": true}"#;
    http.post(KEY, body).await.is(204);
    let (change, write) = asked(&http);
    assert_eq!(change.operations, [Operation::Increment(5).encode()]);
    assert_eq!(change.op_id.as_deref(), Some("order 17"));
    assert!(change.retry);
    assert_eq!((write.context, write.condition), (None, None));
    let body = r#"{"remove": ["a"], "context": "AQL_"}"#;
    http.post(KEY, body).await.is(204);
    assert_eq!(asked(&http).1.context.as_deref(), Some(&[1, 2, 255][..]));

    http.store.script(five(None));
    let path = format!("{KEY}?return_body=true&w=3");
    let shown = http.post(&path, r#"{"increment": 5}"#).await;
    shown.is(200);
    assert_eq!(shown.json()["value"], 5);
}

#[tokio::test]
async fn a_change_can_set_the_time_to_live() {
    let http = TestGateway::new();
    for (query, lifetime) in [
        ("", None),
        ("?ttl=30m", Some(ExpirySpec::Ms(1_800_000))),
        ("?ttl=none", Some(ExpirySpec::Unlimited)),
        ("?ttl_if_new=1m", Some(ExpirySpec::MsIfNew(60_000))),
    ] {
        let path = format!("{KEY}{query}");
        let changed = http.post(&path, r#"{"increment": 5}"#);
        changed.await.is(204);
        assert_eq!(asked(&http).0.lifetime, lifetime, "{query}");
    }
}

#[tokio::test]
async fn a_response_says_when_the_value_expires() {
    let http = TestGateway::new();
    http.store.script(five(Some(1_900_000_000_000)));
    let expires = "2030-03-17T17:46:40.000Z";
    let shown = http.get(KEY).await;
    assert_eq!(shown.header("quorate-expires"), expires);
    assert_eq!(shown.json()["expires"], expires);
    let path = format!("{KEY}?return_body=true");
    let changed = http.post(&path, r#"{"increment": 5}"#).await;
    assert_eq!(changed.header("quorate-expires"), expires);
}

#[tokio::test]
async fn a_delete_removes_what_was_read() {
    let http = TestGateway::new();
    http.store.script(KeyResponse::Absent.into());
    let seen = [("quorate-context", "AQL_")];
    http.send_request("DELETE", KEY, &seen, "").await.is(204);
    let (write, _) = http.store.last_write();
    assert_eq!(write.action, Action::Delete);
    assert_eq!(write.context.as_deref(), Some(&[1, 2, 255][..]));
}

#[tokio::test]
async fn the_entity_tag_is_the_context() {
    let http = TestGateway::new();
    http.store.script(five(None));
    let tag = "\"AQL_\"";
    assert_eq!(http.get(KEY).await.is(200).header("etag"), tag);
    let known = http.get_with(KEY, ("if-none-match", tag)).await;
    assert_eq!(known.is(304).header("etag"), tag);
    assert!(known.body.is_empty());
    for (name, tag, status) in [
        ("if-none-match", "\"other\"", 200),
        ("if-match", tag, 200),
        ("if-match", "\"other\"", 412),
    ] {
        let reply = http.get_with(KEY, (name, tag)).await;
        reply.is(status);
    }

    let http = TestGateway::new();
    let context = Bytes::from_static(&[1, 2, 255]);
    for (name, value, condition, context) in [
        ("if-match", tag, Condition::Unchanged, Some(context.clone())),
        // The tag of a compressed response.
        (
            "if-match",
            "\"AQL_;z\"",
            Condition::Unchanged,
            Some(context),
        ),
        (
            "if-match",
            "W/\"AQL_\"",
            Condition::Unchanged,
            Some(vec![1, 2, 255].into()),
        ),
        ("if-match", "*", Condition::Present, None),
        ("if-none-match", "*", Condition::Absent, None),
        // A failed write has named this dot.
        (
            "if-match",
            "\"00000001:1\"",
            Condition::Dots(vec!["00000001:1".to_owned()]),
            None,
        ),
    ] {
        for (method, body) in [("POST", r#"{"increment": 5}"#), ("DELETE", "")] {
            http.store.script(KeyResponse::Absent.into());
            http.send_request(method, KEY, &[(name, value)], body)
                .await
                .is(204);
            let (write, _) = http.store.last_write();
            assert_eq!(write.condition, Some(condition.clone()), "{name}: {value}");
            assert_eq!(write.context, context, "{name}: {value}");
        }
    }
    let why = Rejection::ConditionFailed("it has changed".to_owned());
    http.store.script(Response::Rejected(why));
    let rejected = http
        .send_request("DELETE", KEY, &[("if-match", tag)], "")
        .await;
    rejected.problem(412, "condition-failed");

    let calls = http.store.calls().len();
    let rejected = http
        .send_request("DELETE", KEY, &[("if-match", "\"AQL_\", \"AQI\"")], "")
        .await;
    rejected.problem(422, "not-supported");
    let twice = r#"{"remove": ["a"], "context": "AQL_"}"#;
    let rejected = http
        .send_request("POST", KEY, &[("if-match", tag)], twice)
        .await;
    rejected.problem(422, "invalid-argument");
    assert_eq!(http.store.calls().len(), calls);
}

#[tokio::test]
async fn a_long_context_is_only_in_the_body() {
    let http = TestGateway::new();
    let mut long = counter(5);
    long.context = vec![7; 3_000].into();
    http.store.script(found(long));
    let shown = http.get(KEY).await;
    assert!(!shown.is(200).headers.contains_key("etag"));
    assert_eq!(shown.json()["context"].as_str().unwrap().len(), 4_000);
}

#[tokio::test]
async fn a_get_on_the_route_of_another_kind_is_rejected() {
    let http = TestGateway::new();
    http.put("/v1/buckets/hits/keys/home", "x").await.is(204);
    let reply = http.get(KEY).await;
    reply
        .says("/v1/buckets/hits/keys/KEY")
        .problem(422, "invalid-argument");
    http.store.script(five(None));
    let crdt = http
        .get("/v1/buckets/hits/keys/home")
        .await
        .problem(422, "invalid-argument");
    let detail = crdt["detail"].as_str().unwrap();
    assert!(detail.contains("has kind counter"), "{detail}");
    assert!(detail.contains("/v1/buckets/hits/crdt/KEY"), "{detail}");
}

#[tokio::test]
async fn an_operation_with_too_many_names_is_rejected() {
    let http = TestGateway::with(Limits::default());
    // The second is rejected before it is parsed.
    for elements in [NAMED_MAX + 1, 3 * NAMED_MAX] {
        let body = json!({ "add": vec![""; elements] }).to_string();
        let rejected = http.post(KEY, &body).await;
        let problem = rejected.problem(400, "malformed");
        let detail = problem["detail"].to_string();
        assert!(detail.contains(&NAMED_MAX.to_string()), "{detail}");
    }
    assert!(http.store.calls().is_empty());
    let most = json!({ "add": vec!["a"; NAMED_MAX] }).to_string();
    http.post(KEY, &most).await.is(204);
}

#[tokio::test]
async fn deep_and_long_json_is_rejected() {
    let http = TestGateway::with(Limits::default());
    let deep = |depth: usize| format!("{}1{}", r#"{"update":"#.repeat(depth), "}".repeat(depth));
    let long = format!(r#"{{"increment": {}}}"#, "1".repeat(1 << 20));
    for body in [
        deep(10),
        deep(200),
        deep(100_000),
        "[".repeat(1 << 20),
        long,
    ] {
        let rejected = http.post(KEY, &body).await;
        rejected.problem(400, "malformed");
    }
    let properties = "/v1/buckets/b";
    for body in [deep(200), deep(5_000)] {
        let rejected = http.send_request("PUT", properties, &[], &body).await;
        rejected.problem(400, "bad-properties");
    }
    assert!(http.store.calls().is_empty());
}

#[tokio::test]
async fn invalid_operations_are_rejected_before_the_backend() {
    let http = TestGateway::new();
    for (body, says) in [
        ("", "not JSON"),
        ("5", "increment"),
        (
            r#"{"increment": "5"}"#,
            "increment: expected a signed 64-bit integer",
        ),
        (r#"{"incremnt": 5}"#, "incremnt"),
        (
            r#"{"increment": 5, "retry": 1}"#,
            "retry: expected true or false",
        ),
    ] {
        let rejected = http.post(KEY, body).await;
        rejected.says(says).problem(400, "malformed");
    }
    let bad_context = r#"{"remove": ["a"], "context": "*"}"#;
    let rejected = http.post(KEY, bad_context).await;
    rejected.problem(400, "bad-context");
    let condition = [("if-unmodified-since", "now")];
    let rejected = http
        .send_request("POST", KEY, &condition, r#"{"increment": 5}"#)
        .await;
    rejected.problem(422, "not-supported");
    http.put(KEY, "5").await.problem(405, "method-not-allowed");
    assert!(http.store.calls().is_empty());
}

#[tokio::test]
async fn a_timeout_of_an_operation_says_how_to_retry() {
    let http = TestGateway::new();
    http.store
        .script(Response::QuorumTimeout(quorum_timeout(true)));
    let unknown = http.post(KEY, r#"{"increment": 5}"#).await;
    unknown.says("same op_id").problem(504, "quorum-timeout");
}
