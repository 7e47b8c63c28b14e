//! Properties that hold for any request.

use axum::body::Body;
use axum::http::{HeaderValue, Request as HttpRequest};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use proptest::prelude::*;

use crate::common::TestGateway;

fn block_on<F: Future>(future: F) -> F::Output {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    runtime.block_on(future)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    /// Every key can be used, however it is percent-encoded.
    #[test]
    fn any_key_round_trips(
        key in prop_oneof![
            proptest::collection::vec(any::<char>(), 1..=64).prop_map(String::from_iter),
            "(/|\\.|%|%2F|é|a){1,40}",
        ],
        bucket in "\\PC{1,30}",
    ) {
        let b = utf8_percent_encode(&bucket, NON_ALPHANUMERIC).to_string();
        let k = utf8_percent_encode(&key, NON_ALPHANUMERIC).to_string();
        block_on(async {
            let http = TestGateway::new();
            for k in [
                k.clone(),
                k.replace("%2F", "/"),
                k.replace("%2E", ".").to_lowercase_escapes(),
            ] {
                let path = format!("/v1/buckets/{b}/keys/{k}");
                http.send_request("DELETE", &path, &[], "").await.is(204);
                http.put(&path, &key).await.is(204);
                assert_eq!(&http.get(&path).await.is(200).body[..], key.as_bytes());
                assert_eq!(http.store.values(&bucket, &key).len(), 1);
            }
        });
    }

    /// No path, query or header causes a panic, or reaches the backend only partly read.
    #[test]
    fn nothing_panics(
        path in "[!-~]{0,40}",
        query in "(r|w|timeout|sloppy|=|&|%|[!-\"$-~]){0,20}",
        method in "GET|HEAD|PUT|DELETE|POST",
        name in "quorate-context|quorate-meta-[a-z]{0,3}|accept|if-none-match|if-match|\
                traceparent|content-type",
        value in proptest::collection::vec(32u8..=255, 0..60),
    ) {
        let path = path.replace(['?', '#'], "/");
        let uri = format!("/v1/buckets/b/keys/{path}?{query}");
        let Ok(value) = HeaderValue::from_bytes(&value) else { return Ok(()) };
        let Ok(request) = HttpRequest::builder()
            .method(method.as_str())
            .uri(uri)
            .header(name, value)
            .body(Body::from("x"))
        else {
            return Ok(());
        };
        block_on(async {
            let http = TestGateway::new();
            let reply = http.send(request).await;
            assert_ne!(reply.status, 500);
            if reply.status.is_client_error() && method != "HEAD" {
                assert_eq!(reply.header("content-type"), "application/problem+json");
            }
        });
    }
}

trait LowercaseEscapes {
    fn to_lowercase_escapes(&self) -> String;
}

impl LowercaseEscapes for String {
    /// Changes `%C3` to `%c3`. The case of hexadecimal digits has no meaning.
    fn to_lowercase_escapes(&self) -> String {
        let mut out = String::new();
        let mut rest = 0;
        for c in self.chars() {
            rest = if c == '%' { 3 } else { rest };
            out.push(if rest > 0 { c.to_ascii_lowercase() } else { c });
            rest = if rest > 0 { rest - 1 } else { 0 };
        }
        out
    }
}
