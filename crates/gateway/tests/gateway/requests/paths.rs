//! Paths, methods and routes.

use super::KEY;
use crate::common::{Reply, TestGateway};

#[tokio::test]
async fn keys_are_taken_from_the_raw_path() {
    for (path, key) in [
        ("a//b", "a//b"),
        ("a%2Fb", "a/b"),
        ("a%252Fb", "a%2Fb"),
        ("%2e%2e/x", "../x"),
        ("..", ".."),
        (".", "."),
        ("../../../healthz", "../../../healthz"),
        ("/", "/"),
        ("/leading", "/leading"),
        ("trailing/", "trailing/"),
        ("%C3%BC", "ü"),
        ("ü", "ü"),
        ("a+b", "a+b"),
        ("a%20b", "a b"),
        ("%00", "\0"),
        ("q%3Fr=1", "q?r=1"),
        ("%23", "#"),
        ("{x}", "{x}"),
        ("*", "*"),
        (":id", ":id"),
        ("keys/keys/", "keys/keys/"),
    ] {
        let http = TestGateway::new();
        let path = format!("/v1/buckets/b/keys/{path}");
        http.put(&path, key).await.is(204);
        assert_eq!(http.store.values("b", key).len(), 1, "{path}");
        assert_eq!(&http.get(&path).await.is(200).body[..], key.as_bytes());
    }
    // The two spellings refer to the same key.
    let http = TestGateway::new();
    http.put("/v1/buckets/b/keys/a%2fb", "x").await.is(204);
    http.get("/v1/buckets/b/keys/a/b").await.is(200);
    http.put("/v1/buckets/%C3%BC%2F/keys/k", "x").await.is(204);
    assert_eq!(http.store.values("ü/", "k").len(), 1);
}

#[tokio::test]
async fn invalid_keys_and_bucket_names_are_rejected() {
    let http = TestGateway::new();
    for (path, status, slug) in [
        ("/v1/buckets/b/keys/%FF".to_owned(), 400, "malformed"),
        ("/v1/buckets/b/keys/%".to_owned(), 400, "malformed"),
        ("/v1/buckets/b/keys/a%2".to_owned(), 400, "malformed"),
        ("/v1/buckets/b/keys/%zz".to_owned(), 400, "malformed"),
        ("/v1/buckets/%FF/keys/k".to_owned(), 400, "malformed"),
        ("/v1/buckets/b/keys/".to_owned(), 422, "invalid-argument"),
        ("/v1/buckets//keys/k".to_owned(), 422, "invalid-argument"),
        (
            format!("/v1/buckets/b/keys/{}", "x".repeat(1025)),
            422,
            "invalid-argument",
        ),
        (
            format!("/v1/buckets/b/keys/{}x", "%C3%BC".repeat(512)),
            422,
            "invalid-argument",
        ),
        (
            format!("/v1/buckets/{}/keys/k", "x".repeat(129)),
            422,
            "invalid-argument",
        ),
    ] {
        for method in ["PUT", "GET", "DELETE"] {
            http.send_request(method, &path, &[], "")
                .await
                .problem(status, slug);
        }
    }
    assert!(http.store.calls().is_empty());
    http.put(&format!("/v1/buckets/b/keys/{}", "x".repeat(1024)), "")
        .await
        .is(204);
    http.put(&format!("/v1/buckets/b/keys/{}", "%C3%BC".repeat(512)), "")
        .await
        .is(204);
    http.put(&format!("/v1/buckets/{}/keys/k", "x".repeat(128)), "")
        .await
        .is(204);
}

#[tokio::test]
async fn unknown_routes_and_methods() {
    let http = TestGateway::new();
    for path in [
        "/v1",
        "/console",
        "/v1/buckets/b/keyz",
        "/healthz/",
        "/HEALTHZ",
        "//healthz",
        "*",
    ] {
        http.get(path).await.problem(404, "no-such-route");
    }
    for method in ["POST", "PATCH", "OPTIONS", "TRACE", "BREW"] {
        let reply = http.send_request(method, KEY, &[], "x").await;
        reply.problem(405, "method-not-allowed");
        assert_eq!(reply.header("allow"), "GET, HEAD, PUT, DELETE");
    }
    let reply = http.post("/readyz", "").await;
    reply.problem(405, "method-not-allowed");
    assert_eq!(reply.header("allow"), "GET, HEAD");
}

#[tokio::test]
async fn the_console_runs_only_its_own_scripts() {
    let http = TestGateway::new();
    for (path, media_type) in [
        ("/", "text/html; charset=utf-8"),
        ("/console/console.js", "text/javascript; charset=utf-8"),
        ("/console/console.css", "text/css; charset=utf-8"),
        ("/console/icon.svg", "image/svg+xml"),
    ] {
        let reply = http.get(path).await;
        reply.is(200);
        assert_eq!(reply.header("content-type"), media_type);
    }
    let nonce = |page: &Reply| {
        let policy = page.header("content-security-policy");
        let nonce = policy.split("script-src 'nonce-").nth(1).unwrap();
        nonce.split('\'').next().unwrap().to_owned()
    };
    let page = http.get("/").await;
    let script = format!("<script type=\"module\" nonce=\"{}\"", nonce(&page));
    assert!(String::from_utf8_lossy(&page.body).contains(&script));
    assert_ne!(nonce(&page), nonce(&http.get("/").await));
    let reply = http.post("/", "").await;
    reply.problem(405, "method-not-allowed");
}

/// Values have the same origin as the console.
#[tokio::test]
async fn a_browser_runs_no_script_of_any_other_response() {
    let http = TestGateway::new();
    http.put(KEY, "<script>steal()</script>").await.is(204);
    for path in [KEY, "/v1/buckets/b/keys/none", "/metrics", "/healthz"] {
        let reply = http.get(path).await;
        let policy = reply.header("content-security-policy");
        assert!(policy.starts_with("sandbox; default-src 'none';"), "{path}");
        assert_eq!(reply.header("x-content-type-options"), "nosniff");
        assert_eq!(reply.header("cross-origin-resource-policy"), "same-origin");
    }
}

#[tokio::test]
async fn probes() {
    let http = TestGateway::new();
    http.get("/healthz").await.is(200);
    http.get("/readyz").await.is(200);
    // Monitors add cache busters.
    for path in ["/healthz?t=123", "/readyz?x", "/readyz?_=1&_=%ff"] {
        http.get(path).await.is(200);
    }
    http.get("/readyz?t=1&r=all").await.is(400);
    http.get("/readyz?t=1&all").await.is(200);
    http.get("/readyz?all=some").await.is(400);
    assert!(
        http.send_request("HEAD", "/readyz", &[], "")
            .await
            .is(200)
            .body
            .is_empty()
    );
    http.store.unready("the layout is not known yet");
    http.get("/healthz").await.is(200);
    let reply = http.get("/readyz").await;
    let problem = reply.problem(503, "not-ready");
    assert_eq!(problem["detail"], "the layout is not known yet");
    assert_eq!(reply.header("retry-after"), "1");
}
