//! Tests the property `consistency`, and the fencing tokens of writes.

use bytes::Bytes;
use quorate_protocol::{
    BucketAction, BucketRequest, Consistency, ExplainResponse, Explanation, KeyResponse, Request,
    Response, SessionResponse,
};

use crate::common::TestGateway;

const KEY: &str = "/v1/buckets/b/keys/k";
const TOKEN: &str = "quorate-fencing-token";

/// The response to a write of so many keys.
fn fenced(keys: usize) -> Response {
    let context = Bytes::new();
    Response::FencedKeys {
        keys: vec![KeyResponse::Written { context }; keys],
        token: 17,
    }
}

#[tokio::test]
async fn the_consistency_is_a_property_of_a_bucket() {
    let http = TestGateway::new();
    let path = "/v1/buckets/b";
    let shown = http.get(path).await;
    assert_eq!(shown.is(200).json()["consistency"], "eventual");

    http.put(path, r#"{"consistency": "linearizable"}"#).await;
    let Request::Bucket(BucketRequest {
        action: BucketAction::Set(changes),
        ..
    }) = http.store.last_call().1
    else {
        panic!("{:?}", http.store.last_call());
    };
    assert_eq!(changes.consistency, Some(Consistency::Linearizable));

    let rejected = http.put(path, r#"{"consistency": "strong"}"#).await;
    rejected.says("expected eventual or linearizable");
}

#[tokio::test]
async fn each_write_returns_its_token() {
    let http = TestGateway::new();
    let eventual = http.put(KEY, "v").await;
    assert!(!eventual.is(204).headers.contains_key(TOKEN));

    let in_session = Response::InSession(SessionResponse::new(
        &fenced(1),
        Bytes::from_static(b"seen"),
    ));
    let explained = Response::Explained(ExplainResponse::new(&in_session, Explanation::default()));
    for response in [fenced(1), in_session, explained] {
        http.store.script(response);
        for reply in [
            http.put(KEY, "v").await,
            http.send_request("DELETE", KEY, &[], "").await,
            http.post("/v1/buckets/b/crdt/k", r#"{"add": ["a"]}"#).await,
        ] {
            assert!(reply.status.is_success(), "{reply:?}");
            assert_eq!(reply.header(TOKEN), "17");
        }
    }
}

#[tokio::test]
async fn each_result_of_a_batch_has_its_token() {
    let http = TestGateway::new();
    let ops = r#"[{"op": "put", "bucket": "b", "key": "g/1", "value": "v"},
                  {"op": "delete", "bucket": "b", "key": "g/2"}]"#;
    for (is_atomic, keys) in [(false, 1), (true, 2)] {
        http.store.script(fenced(keys));
        let batch = format!(r#"{{"atomic": {is_atomic}, "ops": {ops}}}"#);
        let reply = http.post("/v1/batch", &batch).await;
        let document = reply.is(200).json();
        assert_eq!(document["results"][0]["fencing_token"], 17, "{document}");
        assert_eq!(document["results"][1]["fencing_token"], 17, "{document}");
        assert_eq!(reply.headers.contains_key(TOKEN), is_atomic);
    }
}
