//! Tests listings over HTTP: pages, streams of lines, and how clients can tell an aborted stream
//! from a complete one.

use std::sync::Arc;

use quorate_gateway::{AccessRules, Limits, RouteScope};
use quorate_protocol::{KeyResponse, Quorum, Rejection, Request, Response};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::common::{Reply, TestGateway, quorum_timeout, ready_node};

const LINES: (&str, &str) = ("accept", "application/x-ndjson");

async fn with_keys(count: usize) -> TestGateway {
    let http = TestGateway::new();
    for i in 0..count {
        let path = format!("/v1/buckets/b/keys/key-{i:05}");
        http.put(&path, "v").await.is(204);
    }
    http
}

fn keys(reply: &Reply) -> Vec<String> {
    let text = std::str::from_utf8(&reply.body).unwrap();
    assert!(text.is_empty() || text.ends_with('\n'), "{text}");
    text.lines()
        .map(|line| {
            let json: serde_json::Value = serde_json::from_str(line).unwrap();
            assert_eq!(json.as_object().unwrap().len(), 1, "{line}");
            json["key"].as_str().unwrap().to_owned()
        })
        .collect()
}

/// Reads the pages of a bucket like a client that copies `next` into the URL without encoding it.
#[tokio::test]
async fn next_can_be_copied_into_a_url() {
    let http = TestGateway::new();
    let keys = ["a b", "a%2Bb", "a+b", "a+c", "b&c=d#e", "b64:x", "ü"];
    for key in keys {
        let path = percent_encoding::utf8_percent_encode(key, percent_encoding::NON_ALPHANUMERIC);
        http.put(&format!("/v1/buckets/b/keys/{path}"), "v")
            .await
            .is(204);
    }
    let mut seen = Vec::new();
    let mut after = String::new();
    for _ in 0..=keys.len() {
        let page = http
            .get(&format!("/v1/buckets/b/keys?limit=1&after={after}"))
            .await;
        let page = page.is(200).json();
        seen.extend(page["keys"].as_array().unwrap().clone());
        match page["next"].as_str() {
            Some(next) => after = next.to_owned(),
            None => break,
        }
    }
    assert_eq!(seen, keys);
}

#[tokio::test]
async fn pages() {
    let http = with_keys(5).await;
    http.put("/v1/buckets/b/keys/%C3%BC%2F%22", "v")
        .await
        .is(204);
    let reply = http.get("/v1/buckets/b/keys?limit=2").await;
    assert_eq!(reply.header("content-type"), "application/json");
    assert_eq!(
        reply.is(200).json(),
        serde_json::json!({"keys": ["key-00000", "key-00001"], "next": "key-00001"})
    );
    let reply = http
        .get("/v1/buckets/b/keys?after=key-00003&r=one&pr=2&timeout=2s&sloppy=false")
        .await;
    assert_eq!(
        reply.is(200).json(),
        serde_json::json!({"keys": ["key-00004", "ü/\""], "next": null})
    );
    let (header, Request::List(list)) = http.store.last_call() else {
        panic!("no listing");
    };
    assert_eq!(header.timeout_ms, 2_000);
    assert_eq!(list.limit, 1_000);
    assert_eq!(list.options.r, Some(Quorum::Count(1)));
    assert_eq!(list.options.pr, Some(Quorum::Count(2)));

    let reply = http.get("/v1/buckets/b/keys?prefix=%C3%BC/").await;
    assert_eq!(reply.json()["keys"], serde_json::json!(["ü/\""]));
    let reply = http.get("/v1/buckets/none/keys").await;
    assert_eq!(
        reply.is(200).json(),
        serde_json::json!({"keys": [], "next": null})
    );
    let reply = http
        .send_request("HEAD", "/v1/buckets/b/keys", &[], "")
        .await;
    assert!(reply.is(200).body.is_empty());
}

#[tokio::test]
async fn a_listing_with_values_has_what_gets_return() {
    let http = TestGateway::new();
    http.put("/v1/buckets/b/keys/one", "1").await.is(204);
    http.put("/v1/buckets/b/keys/two", "2").await.is(204);
    http.put("/v1/buckets/b/keys/two", "3").await.is(204);
    let query = "values=true&reverse=true&start=a&end=z&max_bytes=4096";
    let page = http
        .get(&format!("/v1/buckets/b/keys?{query}"))
        .await
        .is(200)
        .json();
    let (_, Request::List(list)) = http.store.last_call() else {
        panic!("no listing");
    };
    assert!(list.values && list.reverse);
    let range = (list.start.as_deref(), list.end.as_deref(), list.bytes_max);
    assert_eq!(range, (Some("a"), Some("z"), 4096));

    let mut two = http.get("/v1/buckets/b/keys/two").await.is(300).json();
    two["key"] = "two".into();
    assert_eq!(page["items"][1], two);
    assert_eq!(page["items"][0]["siblings"][0]["value"], "1");
    let path = "/v1/buckets/b/keys?values=true";
    let lines = http.get_with(path, LINES).await;
    let text = std::str::from_utf8(&lines.is(200).body).unwrap();
    let lines: Vec<serde_json::Value> = text
        .lines()
        .map(|l| serde_json::from_str(l).unwrap())
        .collect();
    assert_eq!(serde_json::Value::from(lines), page["items"]);

    let wrong = http.get("/v1/buckets/b/keys?values=yes").await;
    assert!(
        wrong.is(400).json()["detail"]
            .to_string()
            .contains("values")
    );
}

#[tokio::test]
#[ignore = "slow"]
async fn a_stream_returns_all_pages() {
    let http = with_keys(2_500).await;
    let before = http.store.calls().len();
    let reply = http.get_with("/v1/buckets/b/keys", LINES).await;
    assert_eq!(reply.is(200).header("content-type"), "application/x-ndjson");
    assert!(!reply.headers.contains_key("content-length"));
    let found = keys(&reply);
    assert_eq!(found.len(), 2_500);
    assert!(found.is_sorted());
    assert_eq!(http.store.calls().len() - before, 3);

    let path = "/v1/buckets/b/keys?limit=1200&after=key-00009&prefix=key-";
    let found = keys(&http.get_with(path, LINES).await);
    assert_eq!((found.len(), found[0].as_str()), (1_200, "key-00010"));
    let path = "/v1/buckets/none/keys";
    assert_eq!(keys(&http.get_with(path, LINES).await).len(), 0);
    let reply = http
        .send_request("HEAD", "/v1/buckets/b/keys", &[LINES], "")
        .await;
    assert!(reply.is(200).body.is_empty());
}

#[tokio::test]
async fn invalid_listings_are_rejected() {
    let http = with_keys(1).await;
    let long = "x".repeat(1025);
    for (query, status, slug) in [
        ("limit=0", 422, "invalid-argument"),
        ("limit=10001", 422, "invalid-argument"),
        ("limit=many", 400, "bad-parameter"),
        ("limit=%2B1", 400, "bad-parameter"),
        ("limit=", 400, "bad-parameter"),
        ("limit=99999999999999999999", 400, "bad-parameter"),
        ("limit=1&limit=1", 400, "bad-parameter"),
        ("r=0", 422, "invalid-argument"),
        ("w=1", 400, "bad-parameter"),
        ("explain=true", 400, "bad-parameter"),
        ("prefx=a", 400, "bad-parameter"),
        ("prefix=%FF", 400, "bad-parameter"),
        (&format!("prefix={long}"), 422, "invalid-argument"),
        (&format!("after={long}"), 422, "invalid-argument"),
    ] {
        for headers in [&[][..], &[LINES]] {
            // For a stream, the limit may be larger than a page.
            if query == "limit=10001" && !headers.is_empty() {
                continue;
            }
            let path = format!("/v1/buckets/b/keys?{query}");
            let before = http.store.calls().len();
            http.send_request("GET", &path, headers, "")
                .await
                .problem(status, slug);
            assert_eq!(http.store.calls().len(), before, "{query}");
        }
    }
    let problem = http.get("/v1/buckets/b/keys?prefx=a").await;
    assert_eq!(problem.json()["nearest"], "prefix");
    let reply = http.put("/v1/buckets/b/keys", "v").await;
    reply.problem(405, "method-not-allowed");
    assert_eq!(reply.header("allow"), "GET, HEAD");
    let name = format!("/v1/buckets/{}/keys", "b".repeat(129));
    http.get(&name).await.problem(422, "invalid-argument");
    // This path has an empty key, and is not a listing.
    http.get("/v1/buckets/b/keys/")
        .await
        .problem(422, "invalid-argument");
    // `limit` is valid for a listing, but not for a key.
    let get = http.get("/v1/buckets/b/keys/key-00000?limit=1").await;
    get.problem(400, "bad-parameter");
}

#[tokio::test]
async fn an_error_before_the_stream_has_a_status() {
    let http = with_keys(1).await;
    http.store
        .script(Response::Rejected(Rejection::Unavailable {
            needed: 2,
            responded: 1,
            regions: Vec::new(),
        }));
    for headers in [&[][..], &[LINES]] {
        let reply = http
            .send_request("GET", "/v1/buckets/b/keys", headers, "")
            .await;
        reply.problem(503, "unavailable");
    }
    http.store
        .script(Response::QuorumTimeout(quorum_timeout(false)));
    let reply = http.get("/v1/buckets/b/keys").await;
    reply.problem(504, "quorum-timeout");
    http.store.script(KeyResponse::Absent.into());
    http.get("/v1/buckets/b/keys")
        .await
        .problem(500, "internal");
}

#[tokio::test]
async fn an_aborted_stream_ends_with_an_error_line() {
    let http = with_keys(1_500).await;
    let fails = Response::Rejected(Rejection::PermissionDenied("no more".to_owned()));
    http.store.script_after(1_501, fails);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let frontend = http.frontend(Limits::default(), AccessRules::default(), Arc::default());
    let never = std::future::pending();
    tokio::spawn(async move {
        frontend
            .serve(listener.into(), None, RouteScope::All, ready_node(), never)
            .await;
    });
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = "GET /v1/buckets/b/keys HTTP/1.1\r\nhost: localhost\r\n\
                   accept: application/x-ndjson\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut all = Vec::new();
    // The connection may be reset or closed. Neither is a valid end of a chunked body.
    let _ = stream.read_to_end(&mut all).await;
    let text = String::from_utf8(all).unwrap();
    assert!(text.starts_with("HTTP/1.1 200"), "{text}");
    assert!(text.contains("{\"key\":\"key-00999\"}"));
    let last = text.lines().rfind(|line| line.starts_with('{')).unwrap();
    let last: serde_json::Value = serde_json::from_str(last).unwrap();
    assert_eq!(last["error"]["status"], 403, "{last}");
    assert!(!text.ends_with("0\r\n\r\n"), "it looks like an end");
}
