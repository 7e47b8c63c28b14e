//! Gateway behavior when clients do not read their responses.

use axum::body::Body;
use axum::http::Request;
use quorate_gateway::Limits;
use serde_json::json;
use tower::ServiceExt as _;

use crate::common::TestGateway;

const KEY: &str = "/v1/buckets/b/keys/k";

/// The limit is raised to eight values of the maximum size.
const VALUE_BYTES: usize = 2_000;
const UNREAD_MAX: usize = 8;

#[tokio::test]
async fn without_memory_reads_are_rejected_and_writes_return_no_values() {
    let http = TestGateway::with(Limits {
        value_bytes_max: VALUE_BYTES,
        response_bytes_max: 0,
        ..Limits::default()
    });
    let value = "x".repeat(VALUE_BYTES);
    http.put(KEY, &value).await.is(204);
    let mut unread = Vec::new();
    for _ in 0..UNREAD_MAX {
        let get = Request::get(KEY).body(Body::empty()).unwrap();
        let response = http.router.clone().oneshot(get).await.unwrap();
        assert_eq!(response.status(), 200);
        unread.push(response);
    }

    let rejected = http.get(KEY).await;
    rejected.problem(503, "overloaded");
    assert_eq!(rejected.header("retry-after"), "1");
    // These writes are executed, so 503 would be wrong.
    let put = http
        .put("/v1/buckets/b/keys/l?return_body=true", &value)
        .await;
    assert!(put.is(204).body.is_empty() && !put.headers.contains_key("quorate-context"));
    let batch = json!({"ops": [
        {"op": "get", "bucket": "b", "key": "k"},
        {"op": "put", "bucket": "b", "key": "m", "value": "x".repeat(1_500)},
    ]});
    let batch = http
        .post("/v1/batch?return_body=true", &batch.to_string())
        .await;
    let results = &batch.is(200).json()["results"];
    assert_eq!(
        results[0]["error"]["type"],
        "urn:quorate:problem:overloaded"
    );
    assert_eq!(results[1], json!({"status": 204}));
    assert_eq!(http.store.len(), 3);
    // Small responses need no memory.
    http.get("/healthz").await.is(200);

    // The bytes keep their memory when the server has taken them from the body.
    let body = unread.pop().unwrap().into_body();
    let taken = axum::body::to_bytes(body, usize::MAX).await.unwrap();
    http.get(KEY).await.is(503);
    drop(taken);
    http.get(KEY).await.is(200);
}
