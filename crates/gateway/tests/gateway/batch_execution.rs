//! Tests how a batch runs: its window of operations, its deadline, and the memory of its results.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use axum::http::Request as HttpRequest;
use futures_util::StreamExt as _;
use quorate_gateway::{AccessRules, Backend, BoxFuture, Call, Limits, Router, router};
use quorate_protocol::{Rejection, Response};
use serde_json::{Value as Json, json};
use tokio::sync::oneshot;
use tower::ServiceExt as _;

use crate::common::{Store, TestGateway, ready_node};

/// A store that responds to a request only when the test releases it.
#[derive(Default)]
struct BlockingStore {
    store: Store,
    held: Mutex<Vec<oneshot::Sender<()>>>,
}

impl Backend for BlockingStore {
    fn call(&self, call: Call) -> BoxFuture<'_, ()> {
        call.execute_each(|header, request| {
            let (release, released) = oneshot::channel();
            self.held.lock().unwrap().push(release);
            async move {
                let _ = released.await;
                self.store.execute(header, request).await
            }
        })
    }

    fn ready(&self) -> Result<(), String> {
        Ok(())
    }
}

impl BlockingStore {
    fn with_router() -> (Arc<BlockingStore>, Router) {
        let held = Arc::<BlockingStore>::default();
        let router = router(
            held.clone(),
            ready_node(),
            Limits::default(),
            AccessRules::default(),
        );
        (held, router)
    }

    /// Lets all tasks run until they wait. Returns the requests that have arrived, which are
    /// released when they are dropped.
    async fn round_trip(&self) -> Vec<oneshot::Sender<()>> {
        for _ in 0..500 {
            tokio::task::yield_now().await;
        }
        std::mem::take(&mut self.held.lock().unwrap())
    }
}

fn puts(count: usize) -> Json {
    let put = |key: usize| json!({"op": "put", "bucket": "b", "key": key.to_string(), "value": ""});
    json!({"ops": (0..count).map(put).collect::<Vec<_>>()})
}

fn gets(count: usize) -> Json {
    let get = |key: usize| json!({"op": "get", "bucket": "b", "key": key.to_string()});
    json!({"ops": (0..count).map(get).collect::<Vec<_>>()})
}

async fn send(router: Router, query: &str, batch: Json) -> BodyDataStream {
    let request = HttpRequest::post(format!("/v1/batch?{query}"))
        .header("content-type", "application/json")
        .body(Body::from(batch.to_string()));
    let response = router.oneshot(request.unwrap()).await.unwrap();
    response.into_body().into_data_stream()
}

/// Reads the rest of a response, and releases the memory of each part at once.
async fn read(mut body: BodyDataStream, mut text: Vec<u8>) -> Json {
    while let Some(part) = body.next().await {
        text.extend_from_slice(&part.unwrap());
    }
    serde_json::from_slice(&text).unwrap()
}

async fn execute(router: Router, query: &str, batch: Json) -> Json {
    read(send(router, query, batch).await, Vec::new()).await
}

/// Each status with the number of neighbouring results that have it.
fn statuses(response: &Json) -> Vec<(u64, usize)> {
    let results = response["results"].as_array().unwrap();
    let runs = results
        .chunk_by(|one, next| one["status"] == next["status"])
        .map(|run| (run[0]["status"].as_u64().unwrap(), run.len()));
    runs.collect()
}

#[tokio::test]
async fn a_thousand_operations_take_at_most_seventeen_round_trips() {
    for (batch, status) in [(puts(1_000), 204), (gets(1_000), 404)] {
        let (held, router) = BlockingStore::with_router();
        let response = tokio::spawn(execute(router, "timeout=5m", batch));
        let mut windows = Vec::new();
        while !response.is_finished() {
            windows.push(held.round_trip().await.len());
        }
        windows.retain(|count| *count > 0);
        assert!(windows.len() <= 17, "{windows:?}");
        assert_eq!(windows.iter().max(), Some(&64));
        assert_eq!(statuses(&response.await.unwrap()), [(status, 1_000)]);
    }
}

#[tokio::test]
async fn the_operations_that_start_together_are_one_call() {
    let http = TestGateway::with(Limits::default());
    let response = execute(http.router.clone(), "timeout=5m", puts(50)).await;
    assert_eq!(statuses(&response), [(204, 50)]);
    assert_eq!(http.store.call_lengths(), [50]);
}

#[tokio::test]
async fn a_slow_operation_does_not_delay_the_others() {
    let (held, router) = BlockingStore::with_router();
    let response = tokio::spawn(execute(router, "timeout=5m", puts(200)));
    let first = loop {
        if let Some(first) = held.round_trip().await.into_iter().next() {
            break first;
        }
    };
    while !held.round_trip().await.is_empty() {}
    assert_eq!(held.store.len(), 199);
    drop(first);
    assert_eq!(statuses(&response.await.unwrap()), [(204, 200)]);
}

#[tokio::test]
async fn at_the_deadline_each_operation_is_unknown_or_not_begun() {
    let (held, router) = BlockingStore::with_router();
    let in_time = |query, batch| {
        tokio::time::timeout(
            Duration::from_secs(10),
            execute(router.clone(), query, batch),
        )
    };
    for query in ["timeout=50ms", "timeout=50ms&degraded=one"] {
        let response = in_time(query, puts(1_000)).await.unwrap();
        assert_eq!(statuses(&response), [(504, 64), (503, 936)]);
        assert_eq!(held.round_trip().await.len(), 64);
        let error = |index: usize| &response["results"][index]["error"];
        assert_eq!(error(63)["may_have_written"], true);
        assert_eq!(
            error(64)["type"],
            "urn:quorate:problem:batch-deadline-exceeded"
        );
    }
    let response = in_time("timeout=50ms", gets(100)).await.unwrap();
    assert_eq!(statuses(&response), [(504, 8), (503, 92)]);
    assert_eq!(response["results"][0]["error"]["may_have_written"], false);

    let mut atomic = puts(2);
    atomic["atomic"] = true.into();
    let problem = in_time("timeout=50ms", atomic).await.unwrap();
    assert_eq!(problem["may_have_written"], true);
}

#[tokio::test]
async fn the_time_that_the_client_takes_to_read_does_not_count() {
    let http = TestGateway::with(Limits::default());
    let mut body = send(http.router.clone(), "timeout=2s", gets(100)).await;
    let mut text = body.next().await.unwrap().unwrap().to_vec();
    text.extend_from_slice(&body.next().await.unwrap().unwrap());
    // This is the slow client.
    tokio::time::sleep(Duration::from_millis(2_100)).await;
    assert!(http.store.calls().len() < 100);
    assert_eq!(statuses(&read(body, text).await), [(404, 100)]);
}

#[tokio::test]
async fn large_results_narrow_the_window_instead_of_failing() {
    const VALUE_BYTES: usize = 20_000;
    // The memory is enough for eight values.
    let http = TestGateway::with(Limits {
        value_bytes_max: VALUE_BYTES,
        response_bytes_max: 0,
        ..Limits::default()
    });
    // The first results are small, so the window is wide when the large ones arrive.
    for key in 0..150 {
        let value = "x".repeat(if key < 20 { 1 } else { VALUE_BYTES });
        let path = format!("/v1/buckets/b/keys/{key}");
        http.put(&path, &value).await.is(204);
    }
    let batch = || execute(http.router.clone(), "timeout=5m", gets(150));
    let (one, other) = tokio::join!(batch(), batch());
    assert_eq!([statuses(&one), statuses(&other)], [[(200, 150)]; 2]);
    let reads = http.store.calls().len() - 150;
    assert!(reads <= 2 * (150 + 64), "{reads}");
}

#[tokio::test]
async fn a_get_that_finds_no_memory_in_the_backend_is_repeated_once() {
    let http = TestGateway::with(Limits::default());
    http.store.script(Response::Rejected(Rejection::Overloaded));
    let response = execute(http.router.clone(), "timeout=5m", gets(100)).await;
    assert_eq!(statuses(&response), [(503, 100)]);
    assert_eq!(http.store.calls().len(), 200);
}

#[tokio::test]
async fn the_window_recovers_after_a_large_result() {
    let (held, router) = BlockingStore::with_router();
    let mut large = puts(1);
    large["ops"][0]["value"] = "x".repeat(Limits::default().value_bytes_max / 2).into();
    let stored = tokio::spawn(execute(router.clone(), "timeout=5m", large));
    while !stored.is_finished() {
        held.round_trip().await;
    }
    assert_eq!(statuses(&stored.await.unwrap()), [(204, 1)]);

    let response = tokio::spawn(execute(router, "timeout=5m", gets(1_000)));
    let mut windows = Vec::new();
    while !response.is_finished() {
        windows.push(held.round_trip().await.len());
    }
    assert_eq!(windows.iter().max(), Some(&64), "{windows:?}");
    assert_eq!(statuses(&response.await.unwrap()), [(200, 1), (404, 999)]);
}

#[tokio::test]
async fn only_a_degraded_get_keeps_time_for_a_second_attempt() {
    let http = TestGateway::with(Limits::default());
    for (batch, is_halved) in [(puts(1), false), (gets(1), true)] {
        execute(http.router.clone(), "timeout=5m&degraded=one", batch).await;
        let timeout_ms = http.store.last_call().0.timeout_ms;
        assert_eq!(timeout_ms <= 150_000, is_halved, "{timeout_ms}");
    }
}
