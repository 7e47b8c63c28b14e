//! Query parameters and request headers.

use axum::body::Body;
use axum::http::{HeaderValue, Request as HttpRequest};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_protocol::{Action, ExpirySpec, Options, Quorum, Rejection, Request, Response, Trace};
use serde_json::json;

use super::KEY;
use crate::common::{Reply, TestGateway, quorum_timeout};

#[tokio::test]
async fn the_ttl_of_a_put_reaches_the_backend() {
    let http = TestGateway::new();
    for (query, lifetime) in [
        ("", None),
        ("?ttl=1h30m", Some(ExpirySpec::Ms(5_400_000))),
        ("?ttl=none", Some(ExpirySpec::Unlimited)),
        ("?ttl_if_new=1m", Some(ExpirySpec::MsIfNew(60_000))),
    ] {
        http.put(&format!("{KEY}{query}"), "x").await;
        match http.store.last_write().0.action {
            Action::Put(new) => assert_eq!(new[0].lifetime, lifetime, "{query}"),
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn explain_adds_an_explanation_to_the_response() {
    let http = TestGateway::new();
    let path = format!("{KEY}?explain=true");
    let explanation_of = |reply: &Reply| {
        let header = reply.header("quorate-explain");
        let json: serde_json::Value = serde_json::from_str(header).unwrap();
        assert_eq!(json["coordinator"], "node-1");
        assert_eq!(json["needed"][0], "r=2 of 3");
        assert_eq!(json["replicas"][0]["region"], "\u{e9}t\u{e9}");
        assert!(header.is_ascii());
        json
    };
    // The explanation is also present if the key has no value, and in the problem document.
    let absent = http.get(&path).await;
    let problem = absent.problem(404, "key-not-found");
    assert_eq!(problem["explain"], explanation_of(&absent));
    let rejected = http
        .send_request("PUT", &path, &[("if-match", "*")], "x")
        .await;
    let problem = rejected.problem(412, "condition-failed");
    assert_eq!(problem["explain"], explanation_of(&rejected));

    let put = http.put(&path, "one").await;
    explanation_of(put.is(204));
    let get = http.get(&path).await;
    explanation_of(get.is(200));
    assert_eq!(get.body, "one");
    let head = http.send_request("HEAD", &path, &[], "").await;
    explanation_of(head.is(200));
    let tag = get.header("etag");
    let known = http.get_with(&path, ("if-none-match", tag)).await;
    explanation_of(known.is(304));

    http.put(KEY, "two").await.is(204);
    let siblings = http.get(&path).await;
    siblings.is(300);
    assert_eq!(siblings.json()["explain"], explanation_of(&siblings));
    assert_eq!(
        siblings.header("content-length"),
        siblings.body.len().to_string()
    );
    let accept = [("accept", "multipart/mixed")];
    let parts = http.send_request("GET", &path, &accept, "").await;
    explanation_of(parts.is(300));
    let gone = http.send_request("DELETE", &path, &[], "").await;
    explanation_of(gone.is(204));

    // Without `explain`, there is no explanation.
    let get = http.get(KEY).await;
    assert!(!get.headers.contains_key("quorate-explain"));
    assert!(get.json().get("explain").is_none());
}

#[tokio::test]
async fn options_timeout_and_trace_reach_the_backend() {
    let http = TestGateway::new();
    let trace = [(
        "traceparent",
        "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
    )];
    let path = format!("{KEY}?w=all&pw=1&dw=one&timeout=250ms&sloppy=false");
    http.send_request("PUT", &path, &trace, "x").await.is(204);
    let (header, _) = http.store.last_call();
    assert_eq!(header.timeout_ms, 250);
    assert_eq!(header.layout_version, 0);
    assert!(!header.forwarded);
    assert_eq!(
        header.trace,
        Some(Trace {
            trace_id: 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736,
            span_id: 0x00f0_67aa_0ba9_02b7,
            flags: 1
        })
    );
    let (put, options) = http.store.last_write();
    assert_eq!(
        options,
        Options {
            w: Some(Quorum::All),
            pw: Some(Quorum::Count(1)),
            dw: Some(Quorum::Count(1)),
            sloppy: Some(false),
            ..Options::default()
        }
    );
    assert_eq!((put.bucket.as_str(), put.key.as_str()), ("b", "k"));

    http.get_with(&format!("{KEY}?r=1&pr=quorum"), ("traceparent", "rubbish"))
        .await
        .is(200);
    let (header, request) = http.store.last_call();
    // An invalid trace is ignored. The gateway begins a new one for each request.
    assert_eq!(header.timeout_ms, 0);
    let begun = header.trace.expect("a trace of the gateway's own");
    assert_ne!(begun.trace_id, 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736);
    let Request::Get(get) = request else {
        panic!("{request:?}");
    };
    assert_eq!(
        (get.options.r, get.options.pr),
        (Some(Quorum::Count(1)), Some(Quorum::Majority))
    );

    http.send_request("DELETE", &format!("{KEY}?r=1&w=2"), &[], "")
        .await
        .is(204);
    let (delete, options) = http.store.last_write();
    assert_eq!(delete.action, Action::Delete);
    assert_eq!(
        (options.r, options.w),
        (Some(Quorum::Count(1)), Some(Quorum::Count(2)))
    );
}

#[tokio::test]
async fn errors_name_the_wrong_parameter() {
    let http = TestGateway::new();
    for (method, query, status, slug, parameter) in [
        ("GET", "bogus=1", 400, "bad-parameter", "bogus"),
        ("GET", "timout=1s", 400, "bad-parameter", "timout"),
        ("GET", "r=1&r=2", 400, "bad-parameter", "r"),
        ("GET", "r=few", 400, "bad-parameter", "r"),
        ("GET", "r=", 400, "bad-parameter", "r"),
        ("GET", "r", 400, "bad-parameter", "r"),
        ("GET", "w=1", 400, "bad-parameter", "w"),
        (
            "GET",
            "return_body=true",
            400,
            "bad-parameter",
            "return_body",
        ),
        ("PUT", "r=1", 400, "bad-parameter", "r"),
        ("PUT", "return_body=1", 400, "bad-parameter", "return_body"),
        ("PUT", "timeout=soon", 400, "bad-parameter", "timeout"),
        ("PUT", "sloppy=maybe", 400, "bad-parameter", "sloppy"),
        ("PUT", "ttl=later", 400, "bad-parameter", "ttl"),
        ("DELETE", "ttl=1h", 400, "bad-parameter", "ttl"),
        (
            "PUT",
            "ttl=1h&ttl_if_new=1h",
            400,
            "bad-parameter",
            "ttl_if_new",
        ),
        ("PUT", "ttl_if_new=none", 400, "bad-parameter", "ttl_if_new"),
        ("GET", "touch=none", 400, "bad-parameter", "touch"),
        ("GET", "touch=0s", 422, "invalid-argument", "touch"),
        ("GET", "r=0", 422, "invalid-argument", "r"),
        ("GET", "r=201", 422, "invalid-argument", "r"),
        ("PUT", "w=0", 422, "invalid-argument", "w"),
        ("PUT", "timeout=0s", 422, "invalid-argument", "timeout"),
        ("PUT", "timeout=1h30m", 422, "invalid-argument", "timeout"),
        ("PUT", "ttl=0", 422, "invalid-argument", "ttl"),
        ("PUT", "ttl=11years", 422, "invalid-argument", "ttl"),
        ("GET", "explain=yes", 400, "bad-parameter", "explain"),
        ("PUT", "pr=0", 400, "bad-parameter", "pr"),
    ] {
        let reply = http
            .send_request(method, &format!("{KEY}?{query}"), &[], "")
            .await;
        let problem = reply.problem(status, slug);
        assert_eq!(problem["parameter"], parameter, "{query}");
        assert!(
            problem["detail"].as_str().unwrap().contains(parameter),
            "{problem}"
        );
    }
    let typo = http
        .get(&format!("{KEY}?timout=1s"))
        .await
        .problem(400, "bad-parameter");
    assert_eq!(typo["nearest"], "timeout");
    assert_eq!(
        typo["valid"],
        json!([
            "r",
            "pr",
            "timeout",
            "sloppy",
            "explain",
            "degraded",
            "touch",
            "reservation"
        ])
    );
    http.get(&format!("{KEY}?r=%zz"))
        .await
        .problem(400, "bad-parameter");
    assert!(http.store.calls().is_empty());
}

#[tokio::test]
async fn invalid_headers_are_rejected() {
    let http = TestGateway::new();
    for (name, value, status, slug) in [
        ("content-encoding", &b"br"[..], 415, "unsupported-encoding"),
        ("content-range", b"bytes 0-0/1", 400, "malformed"),
        ("content-type", b"text/\xff", 400, "malformed"),
        ("quorate-meta-a", b"\xff", 400, "malformed"),
        ("quorate-meta-", b"x", 400, "malformed"),
        ("quorate-context", b"", 400, "bad-context"),
        ("quorate-context", b"A", 400, "bad-context"),
        ("quorate-context", b"AA==", 400, "bad-context"),
        ("quorate-context", b"++//", 400, "bad-context"),
        ("quorate-context", b"AAAA", 400, "bad-context"),
        ("quorate-meta-big", &[b'x'; 20_000], 413, "too-large"),
    ] {
        let request = HttpRequest::put(KEY)
            .header(name, HeaderValue::from_bytes(value).unwrap())
            .body(Body::from("x"))
            .unwrap();
        http.send(request).await.problem(status, slug);
    }
    // Only a context that can be decoded reaches the backend, which rejects it.
    assert_eq!(http.store.calls().len(), 1);
    assert_eq!(http.store.len(), 0);
    http.send_request("PUT", KEY, &[("content-encoding", "identity")], "x")
        .await
        .is(204);

    let context = URL_SAFE_NO_PAD.encode(br#"["b","other",[1]]"#);
    let foreign = http
        .send_request("PUT", KEY, &[("quorate-context", &context)], "x")
        .await;
    foreign.says("another key").problem(400, "bad-context");
}

#[tokio::test]
async fn request_ids() {
    let http = TestGateway::new();
    let given = http.get_with(KEY, ("quorate-request-id", "mine-1")).await;
    assert_eq!(given.header("quorate-request-id"), "mine-1");
    let first = http.get(KEY).await;
    let second = http.get("/nowhere").await;
    assert_ne!(
        first.header("quorate-request-id"),
        second.header("quorate-request-id")
    );
}

#[tokio::test]
async fn the_request_id_is_the_id_of_the_forwarded_trace() {
    let http = TestGateway::new();
    let reply = http.get(KEY).await;
    let trace = http.store.last_call().0.trace.expect("a trace");
    let id = format!("{:032x}", trace.trace_id);
    assert_eq!(reply.header("quorate-request-id"), id);
}

#[tokio::test]
async fn fallback_one_accepts_a_single_replica_and_marks_the_response() {
    let http = TestGateway::new();
    let unavailable = Rejection::Unavailable {
        needed: 2,
        responded: 1,
        regions: Vec::new(),
    };
    http.store.script(Response::Rejected(unavailable));
    let rejected = http.put("/v1/buckets/b/keys/k", "v").await;
    let problem = rejected.problem(503, "unavailable");
    assert_eq!(
        (&problem["needed"], &problem["responded"]),
        (&json!(2), &json!(1))
    );
    assert_eq!(http.store.calls().len(), 1);

    let both = http
        .put("/v1/buckets/b/keys/k?w=3&pw=2&degraded=one", "v")
        .await;
    assert_eq!(both.header("quorate-degraded"), "one");
    let (_, options) = http.store.last_write();
    assert_eq!(
        (options.w, options.pw),
        (Some(Quorum::Count(1)), Some(Quorum::Count(0)))
    );
    assert_eq!(http.store.calls().len(), 3);

    // The outcome of a write is unknown after a timeout. So it is not sent again.
    let timeout = |may_have_written| Response::QuorumTimeout(quorum_timeout(may_have_written));
    http.store.script(timeout(true));
    let unknown = http.put("/v1/buckets/b/keys/k?degraded=one", "v").await;
    unknown.problem(504, "quorum-timeout");
    assert!(!unknown.headers.contains_key("quorate-degraded"));
    assert_eq!(http.store.calls().len(), 4);
    http.store.script(timeout(false));
    http.get("/v1/buckets/b/keys/k?degraded=one").await;
    assert_eq!(http.store.calls().len(), 6);
    let wrong = http.get("/v1/buckets/b/keys/k?fallback=two").await;
    wrong.problem(400, "bad-parameter");
}
