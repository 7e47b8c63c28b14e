//! Values go in and come out: headers, siblings and deletes.

use axum::body::Body;
use axum::http::Request as HttpRequest;
use bytes::Bytes;
use quorate_protocol::{KeyContent, KeyResponse, LiveValue, Value};
use serde_json::json;

use super::KEY;
use crate::common::{Reply, TestGateway, VALUE_BYTES_MAX};

const DESCRIBED: [(&str, &str); 2] = [("content-type", "text/plain"), ("quorate-meta-by", "a")];

#[tokio::test]
async fn a_value_is_returned_as_it_was_stored() {
    let http = TestGateway::new();
    let given = [
        ("content-type", "text/plain; charset=utf-8"),
        ("Quorate-Meta-Author", "Zoë"),
        ("quorate-meta-empty", ""),
    ];
    let put = http.send_request("PUT", KEY, &given, "hello").await;
    put.is(204);
    assert!(put.body.is_empty());

    let get = http.get(KEY).await;
    get.is(200);
    assert_eq!(get.body, "hello");
    assert_eq!(get.header("content-type"), "text/plain; charset=utf-8");
    assert_eq!(get.header("content-length"), "5");
    assert_eq!(get.headers["quorate-meta-author"], "Zoë");
    assert_eq!(get.header("quorate-meta-empty"), "");
    assert_eq!(get.header("quorate-context"), put.header("quorate-context"));
    assert_eq!(get.header("etag"), "\"00000001:1\"");
    assert!(!get.headers.contains_key("quorate-siblings"));
}

#[tokio::test]
async fn empty_and_binary_values() {
    let http = TestGateway::new();
    http.put(KEY, "").await.is(204);
    let get = http.get(KEY).await;
    get.is(200);
    assert!(get.body.is_empty());
    assert_eq!(get.header("content-length"), "0");
    assert_eq!(get.header("content-type"), "application/octet-stream");

    let bytes: Vec<u8> = (0..=255).collect();
    let request = HttpRequest::put("/v1/buckets/b/keys/binary").body(Body::from(bytes.clone()));
    http.send(request.unwrap()).await.is(204);
    assert_eq!(http.get("/v1/buckets/b/keys/binary").await.body, bytes);
}

#[tokio::test]
async fn a_put_with_the_context_resolves_siblings() {
    let http = TestGateway::new();
    http.send_request("PUT", KEY, &DESCRIBED, "one")
        .await
        .is(204);
    http.put(KEY, "two").await.is(204);

    let get = http.get(KEY).await;
    get.is(300);
    assert_eq!(get.header("quorate-siblings"), "2");
    assert_eq!(get.header("content-type"), "application/json");
    assert_eq!(get.header("content-length"), get.body.len().to_string());
    assert!(!get.headers.contains_key("etag"));
    let context = get.header("quorate-context");
    assert_eq!(
        get.json(),
        json!({"context": context, "siblings": [
            {
                "value": "one",
                "content_type": "text/plain",
                "meta": {"by": "a"},
                "dot": "00000001:1",
            },
            {
                "value": "two",
                "content_type": null,
                "meta": {},
                "dot": "00000001:2",
            },
        ]})
    );

    http.send_request("PUT", KEY, &[("quorate-context", context)], "both")
        .await
        .is(204);
    assert_eq!(http.get(KEY).await.is(200).body, "both");
}

#[tokio::test]
async fn siblings_as_multipart() {
    let http = TestGateway::new();
    http.send_request("PUT", KEY, &DESCRIBED, "one")
        .await
        .is(204);
    http.put(KEY, "--\r\ntwo").await.is(204);
    let get = http.get_with(KEY, ("accept", "multipart/mixed")).await;
    get.is(300);
    assert_eq!(get.header("quorate-siblings"), "2");
    assert_eq!(get.header("vary"), "accept");
    assert_eq!(get.header("content-length"), get.body.len().to_string());
    let boundary = get
        .header("content-type")
        .strip_prefix("multipart/mixed; boundary=")
        .unwrap();
    let expected = format!(
        "--{boundary}\r\ncontent-type: text/plain\r\nquorate-meta-by: a\r\ncontent-length: 3\r\n\
         quorate-dot: 00000001:1\r\n\r\none\r\n\
         --{boundary}\r\ncontent-type: application/octet-stream\r\n\
         content-length: 7\r\nquorate-dot: 00000001:2\r\n\r\n--\r\ntwo\r\n--{boundary}--\r\n"
    );
    assert_eq!(std::str::from_utf8(&get.body).unwrap(), expected);
}

#[tokio::test]
async fn head_is_get_without_the_body() {
    let http = TestGateway::new();
    let absent = http.send_request("HEAD", KEY, &[], "").await;
    absent.is(404);
    assert!(absent.body.is_empty());
    assert_ne!(absent.header("content-length"), "0");

    for (status, value) in [(200, "one"), (300, "two")] {
        http.put(KEY, value).await.is(204);
        let head = http.send_request("HEAD", KEY, &[], "").await;
        let get = http.get(KEY).await;
        head.is(status);
        get.is(status);
        assert!(head.body.is_empty());
        let of = |reply: &Reply| {
            let mut headers = reply.headers.clone();
            headers.remove("quorate-request-id");
            headers
        };
        assert_eq!(of(&head), of(&get));
        assert_eq!(head.header("content-length"), get.body.len().to_string());
    }
}

#[tokio::test]
async fn return_body_returns_the_values_after_the_put() {
    let http = TestGateway::new();
    let path = format!("{KEY}?return_body=true");
    let put = http
        .send_request("PUT", &path, &[("content-type", "text/plain")], "one")
        .await;
    put.is(200);
    assert_eq!(put.body, "one");
    assert_eq!(put.header("content-type"), "text/plain");
    assert_eq!(put.header("etag"), "\"00000001:1\"");
    assert!(put.headers.contains_key("quorate-context"));

    // The put succeeded even though the key has siblings, so the status is below 300.
    let put = http.put(&path, "two").await;
    put.is(200);
    assert_eq!(put.header("quorate-siblings"), "2");
    assert_eq!(put.json()["siblings"][1]["value"], "two");

    http.put(&format!("{KEY}?return_body=false"), "three")
        .await
        .is(204);
}

#[tokio::test]
async fn deletes() {
    let http = TestGateway::new();
    http.send_request("DELETE", KEY, &[], "").await.is(204);
    let first = http.put(KEY, "one").await;
    http.put(KEY, "two").await;
    let seen = [("quorate-context", first.header("quorate-context"))];
    let delete = http.send_request("DELETE", KEY, &seen, "").await;
    delete.is(204);
    assert!(delete.body.is_empty());
    assert_eq!(http.get(KEY).await.is(200).body, "two");
    http.send_request("DELETE", KEY, &[], "").await.is(204);
    http.get(KEY).await.problem(404, "key-not-found");
    http.store.script(KeyResponse::Absent.into());
    http.send_request("DELETE", KEY, &[], "").await.is(204);
}

#[tokio::test]
async fn a_put_succeeds_even_if_its_value_is_gone_before_it_can_be_returned() {
    let http = TestGateway::new();
    // The value has expired, or a later delete has won.
    http.store.script(KeyResponse::Absent.into());
    let path = format!("{KEY}?return_body=true&ttl=1s");
    http.put(&path, "x").await.is(204);
}

#[tokio::test]
async fn values_beyond_the_limit() {
    let http = TestGateway::new();
    http.put(KEY, &"x".repeat(VALUE_BYTES_MAX)).await.is(204);
    let problem = http
        .put(KEY, &"x".repeat(VALUE_BYTES_MAX + 1))
        .await
        .problem(413, "too-large");
    assert_eq!(
        (&problem["size"], &problem["limit"]),
        (&json!(1001), &json!(1000))
    );
    assert_eq!(http.store.values("b", "k").len(), 1);
}

#[tokio::test]
async fn metadata_that_no_header_can_hold_is_left_out() {
    let http = TestGateway::new();
    let content = KeyContent::Values {
        siblings: vec![LiveValue {
            dot: "odd dot \"\r\n".to_owned(),
            value: Value {
                data: Bytes::from_static(b"x"),
                content_type: Some("text/plain\r\nset-cookie: a=b".to_owned()),
                meta: vec![
                    ("with space".to_owned(), "x".to_owned()),
                    ("name".to_owned(), "two\nlines".to_owned()),
                    ("padded".to_owned(), " x".to_owned()),
                    ("Fine".to_owned(), "yes".to_owned()),
                ],
            },
            expires_ms: Some(u64::MAX),
        }],
        context: Bytes::from_static(b"c"),
    };
    http.store.script(KeyResponse::Found(content).into());
    let get = http.get(KEY).await;
    get.is(200);
    assert_eq!(get.header("content-type"), "application/octet-stream");
    assert_eq!(get.header("quorate-missing-meta"), "3");
    assert_eq!(get.header("quorate-meta-fine"), "yes");
    assert_eq!(get.header("quorate-expires"), "9999-12-31T23:59:59.999Z");
    let tag = get.header("etag").to_owned();
    http.get_with(KEY, ("if-none-match", &tag)).await.is(304);
}
