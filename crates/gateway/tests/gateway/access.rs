//! Who may use the gateway: tokens and their roles, host names, and web pages.

use std::time::Duration;

use quorate_access::{Grant, Role};
use quorate_gateway::{AccessRules, Limits, RouteScope};
use serde_json::json;

use crate::common::TestGateway;

const KEY: &str = "/v1/buckets/carts/keys/ada";

fn with_tokens(limits: Limits) -> TestGateway {
    let rules = AccessRules {
        requires_token: true,
        ..AccessRules::default()
    };
    TestGateway::with_rules(limits, rules)
}

pub(crate) fn grant(roles: &[Role], bucket: Option<&str>) -> Grant {
    Grant {
        roles: roles.iter().copied().collect(),
        buckets: bucket
            .map(|name| name.parse().unwrap())
            .into_iter()
            .collect(),
    }
}

/// The header with a new token.
fn bearer(
    http: &TestGateway,
    name: &str,
    role: Role,
    bucket: Option<&str>,
) -> (&'static str, String) {
    let token = http.store.token(name, grant(&[role], bucket));
    ("authorization", format!("Bearer {token}"))
}

#[tokio::test]
async fn without_a_valid_token_only_health_checks_are_served() {
    let http = with_tokens(Limits::default());
    let token = http.store.token("shop", grant(&[Role::Write], None));
    http.store.revoke("shop");
    let expired = http.store.expired_token(grant(&[Role::Write], None));
    let revoked = format!("Bearer {token}");
    let expired = format!("Bearer {expired}");
    for authorization in [
        None,
        Some("Bearer x"),
        Some("Basic YTpi"),
        Some(&*revoked),
        Some(&*expired),
    ] {
        let headers: Vec<_> = authorization
            .map(|value| ("authorization", value))
            .into_iter()
            .collect();
        for (method, path) in [
            ("GET", KEY),
            ("PUT", KEY),
            ("GET", "/v1/buckets"),
            ("GET", "/v1/cluster"),
            ("POST", "/v1/cluster/repair"),
            ("GET", "/metrics"),
            ("GET", "/v1/credential"),
            ("GET", "/nothing/here"),
        ] {
            let reply = http.send_request(method, path, &headers, "v").await;
            assert_eq!(
                reply.headers["www-authenticate"], "Bearer",
                "{method} {path}"
            );
            reply.problem(401, "unauthenticated");
        }
        assert_eq!(
            http.send_request("GET", "/healthz", &headers, "")
                .await
                .status,
            200
        );
        assert_eq!(
            http.send_request("GET", "/readyz", &headers, "")
                .await
                .status,
            200
        );
    }
    assert!(http.store.calls().is_empty());
}

#[tokio::test]
async fn a_client_sees_its_own_credential() {
    let http = TestGateway::new();
    let (header, token) = bearer(&http, "shop", Role::Read, Some("cart*"));
    let reply = http.get_with("/v1/credential", (header, &token)).await;
    let expected = json!({"name": "shop", "roles": ["read"], "buckets": ["cart*"]});
    assert_eq!(reply.is(200).json(), expected);

    let reply = http.get("/v1/credential").await;
    let roles = ["read", "write", "buckets", "metrics", "operator"];
    assert_eq!(reply.is(200).json(), json!({"roles": roles, "buckets": []}));
    assert!(http.store.calls().is_empty());
}

#[tokio::test]
async fn a_token_is_restricted_to_its_roles_and_buckets() {
    let http = with_tokens(Limits::default());
    let (name, token) = bearer(&http, "shop", Role::Write, Some("cart*"));
    let headers = [(name, &*token)];
    assert_eq!(
        http.send_request("PUT", KEY, &headers, "milk").await.status,
        204
    );
    assert_eq!(
        http.send_request("GET", KEY, &headers, "").await.body,
        "milk"
    );
    let calls = http.store.calls().len();
    for (method, path, role) in [
        (
            "GET",
            "/v1/buckets/users/keys/ada",
            "'read' for bucket 'users'",
        ),
        (
            "PUT",
            "/v1/buckets/users/keys/ada",
            "'write' for bucket 'users'",
        ),
        ("GET", "/v1/buckets/users/keys", "'read' for bucket 'users'"),
        (
            "DELETE",
            "/v1/buckets/carts?confirm=carts",
            "'buckets' for bucket 'carts'",
        ),
        ("GET", "/v1/buckets", "'buckets'"),
        ("GET", "/metrics", "'metrics'"),
        ("POST", "/v1/cluster/repair?partition=1", "'operator'"),
    ] {
        let reply = http.send_request(method, path, &headers, "").await;
        reply.says(role).problem(403, "permission-denied");
    }
    assert_eq!(http.store.calls().len(), calls, "nothing reached the store");
}

#[tokio::test]
async fn a_touch_needs_the_role_write() {
    let http = with_tokens(Limits::default());
    let (name, token) = bearer(&http, "report", Role::Read, None);
    let headers = [(name, &*token)];
    http.send_request("GET", KEY, &headers, "").await.is(404);
    let path = format!("{KEY}?touch=30m");
    let rejected = http.send_request("GET", &path, &headers, "").await;
    rejected.problem(403, "permission-denied");
}

#[tokio::test]
async fn a_local_gateway_without_tokens_is_safe_from_web_pages() {
    let rules = AccessRules {
        hosts: vec!["db.example".to_owned()],
        origins: vec!["https://shop.example".to_owned()],
        ..AccessRules::default()
    };
    let http = TestGateway::with_rules(Limits::default(), rules);
    let get = async |headers: &[(&str, &str)]| {
        http.send_request("GET", "/v1/buckets/b/keys/k", headers, "")
            .await
    };
    http.put("/v1/buckets/b/keys/k", "v").await;
    let calls = http.store.calls().len();
    // DNS rebinding.
    get(&[("host", "evil.example:7401")])
        .await
        .problem(421, "unknown-host");
    // A page of another site.
    let local = ("host", "127.0.0.1:7401");
    for origin in ["http://evil.example", "null", "http://127.0.0.1:3000"] {
        get(&[local, ("origin", origin)])
            .await
            .problem(403, "origin-not-allowed");
    }
    // An image or a script that a page includes.
    for site in ["cross-site", "same-site"] {
        let reply = get(&[local, ("sec-fetch-site", site)]).await;
        reply.problem(403, "origin-not-allowed");
    }
    // A form of another site cannot send JSON. Old browsers send no origin with a form.
    let plain = [local, ("content-type", "text/plain")];
    let path = "/v1/buckets/hits/crdt/home";
    let reply = http
        .send_request("POST", path, &plain, r#"{"increment": 1}"#)
        .await;
    reply.problem(415, "unsupported-media-type");
    assert_eq!(http.store.calls().len(), calls, "nothing reached the store");

    get(&[local]).await.is(200);
    get(&[("host", "db.example")]).await.is(200);
    get(&[local, ("origin", "http://127.0.0.1:7401")])
        .await
        .is(200);
    get(&[local, ("origin", "https://shop.example")])
        .await
        .is(200);
    // A browser has no token, so a request with one may use any name.
    let (name, token) = bearer(&http, "shop", Role::Read, None);
    get(&[("host", "any.example"), (name, &token)])
        .await
        .is(200);
}

#[tokio::test]
async fn pages_of_allowed_origins_may_read_responses_and_send_json() {
    let rules = AccessRules {
        requires_token: true,
        origins: vec!["https://shop.example".to_owned()],
        ..AccessRules::default()
    };
    let http = TestGateway::with_rules(Limits::default(), rules);
    let (name, token) = bearer(&http, "shop", Role::Write, None);
    let preflight = async |origin| {
        let headers = [
            ("origin", origin),
            ("access-control-request-method", "PUT"),
            ("access-control-request-headers", "authorization"),
        ];
        let request = axum::http::Request::builder().method("OPTIONS").uri(KEY);
        let request = headers
            .iter()
            .fold(request, |r, (name, value)| r.header(*name, *value));
        let request = request.body(axum::body::Body::empty()).unwrap();
        tower::ServiceExt::oneshot(http.router.clone(), request)
            .await
            .unwrap()
    };
    let allow = "access-control-allow-origin";
    let allowed = preflight("https://shop.example").await;
    assert_eq!(allowed.status(), 200);
    assert_eq!(allowed.headers()[allow], "https://shop.example");
    assert!(
        !preflight("https://evil.example")
            .await
            .headers()
            .contains_key(allow)
    );
    let headers = [("origin", "https://shop.example"), (name, &*token)];
    let put = http.send_request("PUT", KEY, &headers, "milk").await;
    assert_eq!(put.is(204).header(allow), "https://shop.example");
}

#[tokio::test]
async fn a_token_that_exceeds_its_rate_must_wait() {
    let http = with_tokens(Limits {
        requests_per_second_max: 2,
        ..Limits::default()
    });
    let greedy = bearer(&http, "greedy", Role::Write, None);
    let other = bearer(&http, "other", Role::Write, None);
    let put = async |(name, token): &(&'static str, String)| {
        http.send_request("PUT", KEY, &[(*name, &**token)], "v")
            .await
    };
    let mut rejected = put(&greedy).await;
    for _ in 0..1000 {
        if rejected.status == 429 {
            break;
        }
        rejected = put(&greedy).await;
    }
    assert_eq!(rejected.headers["retry-after"], "1");
    rejected.says("'greedy'").problem(429, "too-many-requests");
    rejected.says("http_requests_per_second_max");
    assert_eq!(put(&other).await.status, 204);
    let recovered = async {
        while put(&greedy).await.status != 204 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let within = tokio::time::timeout(Duration::from_secs(30), recovered).await;
    assert!(within.is_ok(), "the token stays rejected");
}

#[tokio::test]
async fn values_read_but_not_returned_count_toward_the_rate_limit() {
    let http = with_tokens(Limits {
        bytes_per_second_max: 10_000,
        ..Limits::default()
    });
    let token = |name: &str| bearer(&http, name, Role::Write, None);
    let (name, writer) = token("writer");
    let value = "x".repeat(500_000);
    let put = http
        .send_request("PUT", KEY, &[(name, &writer)], &value)
        .await;
    assert_eq!(put.status, 204);
    for (method, header, status) in [
        ("GET", ("accept", "*/*"), 200),
        ("HEAD", ("accept", "*/*"), 200),
        ("GET", ("range", "bytes=0-0"), 206),
        ("GET", ("if-none-match", "*"), 304),
        ("GET", ("if-match", "\"other\""), 412),
    ] {
        let (name, reader) = token(&format!("{method}-{status}").to_lowercase());
        let headers = [(name, &*reader), header];
        let first = http.send_request(method, KEY, &headers, "").await;
        assert_eq!(first.status, status, "{method} {header:?}");
        let second = http.send_request("GET", KEY, &headers, "").await;
        second
            .says("http_bytes_per_second_max")
            .problem(429, "too-many-requests");
        // The value is charged once: half a million bytes take 50 seconds.
        let wait: u32 = second.header("retry-after").parse().unwrap();
        assert!((40..=50).contains(&wait), "{method} {header:?}: {wait}");
    }
}

#[tokio::test]
async fn administrators_and_clients_can_have_separate_addresses() {
    let serving = |routes| {
        let rules = AccessRules {
            routes,
            ..AccessRules::default()
        };
        TestGateway::with_rules(Limits::default(), rules)
    };
    let clients = serving(RouteScope::Clients);
    let administrators = serving(RouteScope::Administrators);
    for path in [
        "/metrics",
        "/v1/cluster",
        "/v1/cluster/layout",
        "/v1/cluster/progress",
    ] {
        let reply = clients.get(path).await;
        reply.says("admin_listen").problem(403, "permission-denied");
        assert_ne!(administrators.get(path).await.status, 403, "{path}");
    }
    for path in [KEY, "/v1/buckets", "/v1/clusters", "/v1/credential"] {
        administrators
            .get(path)
            .await
            .problem(403, "permission-denied");
        assert_ne!(clients.get(path).await.status, 403, "{path}");
    }
    for http in [clients, administrators] {
        assert_eq!(http.get("/readyz").await.status, 200);
    }
}
