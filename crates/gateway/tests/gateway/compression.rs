//! Tests compressed requests and responses.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_compression::tokio::bufread::{GzipDecoder, ZstdDecoder};
use async_compression::tokio::write::{GzipEncoder, ZstdEncoder};
use axum::body::Body;
use axum::http::Request as HttpRequest;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_gateway::{AccessRules, Backend, BoxFuture, Call, Limits, router};
use quorate_protocol::{Listing, Request, Response};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::sync::oneshot;
use tokio_util::io::StreamReader;
use tower::ServiceExt as _;

use crate::common::{Reply, TestGateway, ready_node};

const KEY: &str = "/v1/buckets/b/keys/k";
const TEXT: (&str, &str) = ("content-type", "text/plain; charset=utf-8");
const GZIP: (&str, &str) = ("accept-encoding", "deflate, gzip");

fn with_large_values() -> TestGateway {
    TestGateway::with(Limits::default())
}

async fn gzip(data: &[u8]) -> Vec<u8> {
    let mut encoder = GzipEncoder::new(Vec::new());
    encoder.write_all(data).await.unwrap();
    encoder.shutdown().await.unwrap();
    encoder.into_inner()
}

async fn zstd(data: &[u8]) -> Vec<u8> {
    let mut encoder = ZstdEncoder::new(Vec::new());
    encoder.write_all(data).await.unwrap();
    encoder.shutdown().await.unwrap();
    encoder.into_inner()
}

/// The decompressed body of a response.
async fn decompressed(reply: &Reply) -> String {
    let mut text = String::new();
    match reply.header("content-encoding") {
        "gzip" => {
            GzipDecoder::new(&reply.body[..])
                .read_to_string(&mut text)
                .await
        }
        "zstd" => {
            ZstdDecoder::new(&reply.body[..])
                .read_to_string(&mut text)
                .await
        }
        other => panic!("{other}"),
    }
    .unwrap();
    text
}

#[tokio::test]
async fn text_is_compressed_if_the_client_accepts_it() {
    let http = with_large_values();
    let text = "All work and no play. ".repeat(20_000);
    http.send_request("PUT", KEY, &[TEXT], &text).await.is(204);
    for (accepted, coding) in [
        (GZIP, "gzip"),
        (("accept-encoding", "gzip, deflate, br, zstd"), "zstd"),
    ] {
        let get = http.get_with(KEY, accepted).await;
        assert_eq!(get.is(200).header("content-encoding"), coding);
        assert_eq!(get.header("vary"), "accept-encoding");
        assert!(!get.headers.contains_key("content-length"));
        assert!(get.body.len() < text.len() / 10, "{}", get.body.len());
        assert!(decompressed(&get).await == text);
        let head = http.send_request("HEAD", KEY, &[accepted], "").await;
        assert_eq!(head.is(200).header("etag"), get.header("etag"));
        assert!(!head.headers.contains_key("content-length"));
    }
    for other in ["identity", "br", "gzip;q=0"] {
        let get = http.get_with(KEY, ("accept-encoding", other)).await;
        assert!(!get.headers.contains_key("content-encoding"), "{other}");
        assert_eq!(get.header("vary"), "accept-encoding");
        assert!(get.body == text, "{other}");
    }
}

#[tokio::test]
async fn only_what_is_worth_it_is_compressed() {
    let http = with_large_values();
    let large = "x".repeat(20_000);
    let small = "x".repeat(10_000);
    for (content_type, value, is_compressed) in [
        ("text/plain", &large, true),
        ("Application/JSON; charset=utf-8", &large, true),
        ("image/svg+xml", &large, true),
        ("text/plain", &small, false),
        ("image/png", &large, false),
        ("application/zip", &large, false),
        ("application/octet-stream", &large, false),
    ] {
        let key = format!("/v1/buckets/b/keys/{}", content_type.len() * value.len());
        let described = [("content-type", content_type)];
        http.send_request("PUT", &key, &described, value)
            .await
            .is(204);
        let get = http.get_with(&key, GZIP).await.is(200).headers.clone();
        assert_eq!(
            get.contains_key("content-encoding"),
            is_compressed,
            "{content_type}"
        );
    }
    http.send_request("PUT", KEY, &[TEXT], &large).await.is(204);
    let part = http
        .send_request("GET", KEY, &[GZIP, ("range", "bytes=0-4999")], "")
        .await;
    assert_eq!(part.is(206).body, large[..5_000]);
    assert_eq!(part.header("vary"), "accept-encoding");
}

#[tokio::test]
async fn the_etag_of_a_compressed_response_can_be_used() {
    let http = with_large_values();
    let text = "text ".repeat(5_000);
    http.send_request("PUT", KEY, &[TEXT], &text).await.is(204);
    let plain = http.get(KEY).await.header("etag").to_owned();
    let tag = http.get_with(KEY, GZIP).await.header("etag").to_owned();
    assert_ne!(plain, tag);
    let known = http
        .send_request("GET", KEY, &[GZIP, ("if-none-match", &tag)], "")
        .await;
    assert_eq!(known.is(304).header("etag"), tag);
    http.get_with(KEY, ("if-match", &tag)).await.is(200);
    // The client has the beginning of the compressed bytes, so the original ones do not fit.
    let rest = [GZIP, ("range", "bytes=10-"), ("if-range", &tag)];
    http.send_request("GET", KEY, &rest, "").await.is(200);
    http.send_request("PUT", KEY, &[("if-match", &tag)], "new")
        .await
        .is(204);
    http.send_request("PUT", KEY, &[("if-match", &tag)], "newer")
        .await
        .is(412);
}

#[tokio::test]
async fn compressed_bodies_are_stored_uncompressed() {
    let http = with_large_values();
    let value = "value ".repeat(100_000);
    let put = async |coding: &str, body: Vec<u8>| {
        let request = HttpRequest::put(KEY).header("content-encoding", coding);
        http.send(request.body(Body::from(body)).unwrap()).await
    };
    for (coding, body) in [
        ("gzip", gzip(value.as_bytes()).await),
        ("zstd", zstd(value.as_bytes()).await),
    ] {
        let half = body[..body.len() / 2].to_vec();
        put(coding, body).await.is(204);
        assert!(http.store.values("b", "k").pop().unwrap().data == value);
        put(coding, half).await.problem(400, "bad-body");
    }
    assert_eq!(http.store.calls().len(), 2);

    let change = gzip(br#"{"increment": 5}"#).await;
    let request = HttpRequest::post("/v1/buckets/b/crdt/k")
        .header("content-encoding", "gzip")
        .header("content-type", "application/json");
    http.send(request.body(Body::from(change)).unwrap())
        .await
        .is(204);
}

/// The attack: a body of a megabyte decompresses to a gigabyte.
#[tokio::test]
async fn a_compression_bomb_is_rejected_after_a_few_bytes() {
    const MEGABYTE: usize = 1 << 20;
    let http = with_large_values();
    let zeros = vec![0; MEGABYTE];
    for (coding, megabyte) in [("gzip", gzip(&zeros).await), ("zstd", zstd(&zeros).await)] {
        assert!(megabyte.len() < 2_000);
        let taken = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&taken);
        let bomb = stream::repeat(Bytes::from(megabyte))
            .take(1024)
            .map(move |megabyte| {
                counter.fetch_add(1, Ordering::Relaxed);
                Ok::<_, std::io::Error>(megabyte)
            });
        let request = HttpRequest::put(KEY)
            .header("content-encoding", coding)
            // So the gateway does not read the rest of the rejected body.
            .header("expect", "100-continue")
            .body(Body::from_stream(bomb));
        http.send(request.unwrap()).await.problem(413, "too-large");
        let taken = taken.load(Ordering::Relaxed);
        let limit = Limits::default().value_bytes_max;
        assert!(
            taken <= limit / MEGABYTE + 2,
            "{coding}: decompressed {taken} MB"
        );
    }
    assert!(http.store.calls().is_empty());
}

#[tokio::test]
async fn unfinished_bodies_count_with_their_decompressed_size() {
    let http = TestGateway::with(Limits {
        value_bytes_max: 2 << 20,
        body_bytes_max: 4 << 20,
        ..Limits::default()
    });
    let body = gzip(&vec![0; 2 << 20]).await;
    let put = || HttpRequest::put(KEY).header("content-encoding", "gzip");
    // The body ends only when the test says so.
    let (read, is_read) = oneshot::channel();
    let (end, ended) = oneshot::channel::<()>();
    let rest = stream::once(async move {
        read.send(()).unwrap();
        let _ = ended.await;
        Ok(Bytes::new())
    });
    let unfinished = stream::iter([Ok::<_, std::io::Error>(Bytes::from(body.clone()))]).chain(rest);
    let unfinished = put().body(Body::from_stream(unfinished)).unwrap();
    let first = tokio::spawn({
        let http = http.clone();
        async move { http.send(unfinished).await }
    });
    is_read.await.unwrap();
    let second = http
        .send(put().body(Body::from(body.clone())).unwrap())
        .await;
    second.problem(503, "overloaded");
    end.send(()).unwrap();
    first.await.unwrap().is(204);
    http.send(put().body(Body::from(body)).unwrap())
        .await
        .is(204);
}

/// A store whose listings have a second page that never arrives.
struct StalledListingStore;

impl Backend for StalledListingStore {
    fn call(&self, call: Call) -> BoxFuture<'_, ()> {
        call.execute_each(|_header, request| async move {
            let Request::List(list) = request else {
                panic!("{request:?}");
            };
            if list.after.is_some() {
                std::future::pending::<()>().await;
            }
            let keys: Vec<String> = (0..100).map(|i| format!("key-{i:02}")).collect();
            let next = keys.last().cloned();
            Response::Listed(Listing {
                keys,
                next,
                ..Listing::default()
            })
        })
    }

    fn ready(&self) -> Result<(), String> {
        Ok(())
    }
}

#[tokio::test]
async fn a_compressed_stream_does_not_hold_lines_back() {
    let router = router(
        Arc::new(StalledListingStore),
        ready_node(),
        Limits::default(),
        AccessRules::default(),
    );
    for coding in ["gzip", "zstd"] {
        let request = HttpRequest::get("/v1/buckets/b/keys")
            .header("accept", "application/x-ndjson")
            .header("accept-encoding", coding)
            .body(Body::empty());
        let response = router.clone().oneshot(request.unwrap()).await.unwrap();
        assert_eq!(response.headers()["content-encoding"], coding);
        let body = response.into_body().into_data_stream();
        let body = StreamReader::new(body.map_err(std::io::Error::other));
        let decoder: Box<dyn tokio::io::AsyncRead + Unpin> = match coding {
            "gzip" => Box::new(GzipDecoder::new(body)),
            _ => Box::new(ZstdDecoder::new(body)),
        };
        let mut lines = BufReader::new(decoder).lines();
        for i in 0..100 {
            let line = tokio::time::timeout(Duration::from_secs(20), lines.next_line())
                .await
                .expect("the line is held back")
                .unwrap()
                .unwrap();
            assert_eq!(line, format!("{{\"key\":\"key-{i:02}\"}}"));
        }
    }
}
