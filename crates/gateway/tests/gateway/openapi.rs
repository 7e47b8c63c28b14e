//! Compares the routes with the OpenAPI document.

use quorate_gateway::{AccessRules, Limits};

use crate::common::TestGateway;

#[tokio::test]
async fn the_document_is_public() {
    let rules = AccessRules {
        requires_token: true,
        ..AccessRules::default()
    };
    let http = TestGateway::with_rules(Limits::default(), rules);
    let host = [("host", "db1.example.org")];
    let reply = http.send_request("GET", "/openapi.json", &host, "").await;
    assert_eq!(reply.status, 200);
    assert_eq!(reply.header("content-type"), "application/json");
    assert_eq!(reply.json()["openapi"], "3.1.0");
    assert!(http.store.calls().is_empty());
}

/// The responses in all other tests are compared with the document too, which finds routes that it
/// lacks (see `common::document`).
#[tokio::test]
async fn the_document_has_exactly_the_methods_that_the_routes_have() {
    let http = TestGateway::new();
    let document = http.get("/openapi.json").await.json();
    for (template, operations) in document["paths"].as_object().unwrap() {
        let path = template.replace("{bucket}", "b").replace("{key}", "k");
        for method in [
            "GET", "HEAD", "PUT", "POST", "DELETE", "PATCH", "OPTIONS", "TRACE",
        ] {
            let reply = http.send_request(method, &path, &[], "").await;
            assert!(
                !reply.is_problem("no-such-route"),
                "there is no route {path}"
            );
            let is_documented = operations.get(method.to_lowercase()).is_some();
            assert_eq!(is_documented, reply.status != 405, "{method} {template}");
        }
    }
}
