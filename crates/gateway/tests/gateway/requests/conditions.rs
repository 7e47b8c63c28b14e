//! Conditional requests.

use quorate_protocol::{Condition, Quorum};

use super::KEY;
use crate::common::TestGateway;

#[tokio::test]
async fn not_modified() {
    let http = TestGateway::new();
    http.put(KEY, "one").await;
    let get = http.get(KEY).await;
    let tag = get.header("etag").to_owned();
    let again = http.get_with(KEY, ("if-none-match", &tag)).await;
    again.is(304);
    assert!(again.body.is_empty());
    assert_eq!(again.header("etag"), tag);
    assert_eq!(
        again.header("quorate-context"),
        get.header("quorate-context")
    );
    http.send_request("HEAD", KEY, &[("if-none-match", &tag)], "")
        .await
        .is(304);
    http.get_with(KEY, ("if-none-match", "\"other\""))
        .await
        .is(200);
    // Siblings have no single representation, so `If-None-Match` cannot match them.
    http.put(KEY, "two").await;
    http.get_with(KEY, ("if-none-match", "*")).await.is(300);
}

#[tokio::test]
async fn a_get_can_require_a_value() {
    let http = TestGateway::new();
    http.get_with(KEY, ("if-match", "*")).await.is(404);
    http.put(KEY, "one").await;
    let tag = http.get(KEY).await.header("etag").to_owned();
    for method in ["GET", "HEAD"] {
        for tag in [&tag, "*"] {
            http.send_request(method, KEY, &[("if-match", tag)], "")
                .await
                .is(200);
        }
        http.send_request(method, KEY, &[("if-match", "\"other\"")], "")
            .await
            .is(412);
    }
    let rejected = http.get_with(KEY, ("if-match", "\"other\"")).await;
    rejected.says(&tag).problem(412, "condition-failed");
    http.put(KEY, "two").await;
    http.get_with(KEY, ("if-match", &tag)).await.is(412);
    http.get_with(KEY, ("if-match", "*")).await.is(300);
}

#[tokio::test]
async fn conditions_that_are_not_evaluated_are_rejected() {
    let http = TestGateway::new();
    for (method, name, value) in [
        ("PUT", "if-none-match", "\"a\""),
        ("DELETE", "if-none-match", "\"a\""),
        ("DELETE", "if-unmodified-since", "now"),
        (
            "PUT",
            "if-unmodified-since",
            "Thu, 01 Jan 1970 00:00:00 GMT",
        ),
    ] {
        http.send_request(method, KEY, &[(name, value)], "")
            .await
            .problem(422, "not-supported");
    }
    assert!(http.store.calls().is_empty());
}

#[tokio::test]
async fn conditional_writes() {
    let http = TestGateway::new();
    let send_request = async |method: &str, name: &str, value: &str, body: &str| {
        http.send_request(method, KEY, &[(name, value)], body).await
    };
    let absent = send_request("PUT", "if-match", "*", "x").await;
    absent.problem(412, "condition-failed");
    let none = send_request("DELETE", "if-match", "\"00000001:1\"", "").await;
    none.problem(412, "condition-failed");

    send_request("PUT", "if-none-match", "*", "one")
        .await
        .is(204);
    let again = send_request("PUT", "if-none-match", "*", "two").await;
    again.says("00000001:1").problem(412, "condition-failed");
    assert!(!again.headers.contains_key("retry-after"));
    let get = http.get(KEY).await;
    assert_eq!(get.body, "one");

    // The tag of a response replaces exactly that value, and only once, even if a proxy has
    // weakened it.
    let tag = get.header("etag").to_owned();
    let several = format!("\"other\", W/{tag}");
    send_request("PUT", "if-match", &several, "two")
        .await
        .is(204);
    send_request("PUT", "if-match", &tag, "x")
        .await
        .problem(412, "condition-failed");
    send_request("DELETE", "if-match", &tag, "")
        .await
        .problem(412, "condition-failed");
    assert_eq!(http.get(KEY).await.body, "two");

    // Siblings have no tag, so no tag matches. `*` does, because there are values.
    http.put(KEY, "three").await.is(204);
    send_request("PUT", "if-match", "\"00000001:2\", \"00000001:3\"", "x")
        .await
        .problem(412, "condition-failed");
    send_request("PUT", "if-match", "*", "four").await.is(204);
    assert_eq!(http.get(KEY).await.is(200).body, "four");
    send_request("DELETE", "if-none-match", "*", "")
        .await
        .problem(412, "condition-failed");
    send_request("DELETE", "if-match", "*", "").await.is(204);
    http.get(KEY).await.problem(404, "key-not-found");
}

#[tokio::test]
async fn a_conditional_write_accepts_read_quorums() {
    let http = TestGateway::new();
    let path = format!("{KEY}?r=all&pr=1&w=1");
    let on = [("if-none-match", "*")];
    http.send_request("PUT", &path, &on, "x").await.is(204);
    let (put, options) = http.store.last_write();
    assert_eq!(put.condition, Some(Condition::Absent));
    assert_eq!(
        (options.r, options.pr),
        (Some(Quorum::All), Some(Quorum::Count(1)))
    );
    let calls = http.store.calls().len();
    let ignored = http.put(&path, "x").await;
    let problem = ignored.problem(400, "bad-parameter");
    assert_eq!(problem["parameter"], "r");
    for (name, value, status, slug) in [
        ("if-match", "00000001:1", 400, "malformed"),
        ("if-match", "", 400, "malformed"),
        ("if-none-match", "none", 400, "malformed"),
    ] {
        for method in ["PUT", "DELETE"] {
            let reply = http.send_request(method, KEY, &[(name, value)], "").await;
            reply.problem(status, slug);
        }
    }
    let both = [("if-match", "*"), ("if-none-match", "*")];
    http.send_request("PUT", KEY, &both, "x")
        .await
        .problem(422, "invalid-argument");
    assert_eq!(http.store.calls().len(), calls);
}
