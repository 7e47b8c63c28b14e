//! Tests the lock routes against scripted outcomes.

use quorate_access::Role;
use quorate_protocol::{Action, LockClient, LockContention, LockOperation, LockOutcome, Response};

use crate::access::grant;
use crate::common::TestGateway;

fn path(query: &str) -> String {
    format!("/v1/buckets/b/locks/k?{query}")
}

fn busy(retry_after_ms: u32) -> Response {
    Response::Lock(LockOutcome::Busy(LockContention {
        holder: "ada".to_owned(),
        predecessor: Some("first".to_owned()),
        retry_after_ms,
    }))
}

#[tokio::test]
async fn each_method_sends_its_operation() {
    let acquire = |name: &str, lease_ms, waits| {
        let id = "a".to_owned();
        let name = name.to_owned();
        let client = LockClient { id, name, lease_ms };
        LockOperation::Acquire { client, waits }
    };
    let http = TestGateway::new();
    for (method, query, operation) in [
        ("POST", "id=a", acquire("a", 15_000, false)),
        (
            "POST",
            "id=a&name=n&lease=3&wait=1m",
            acquire("n", 3_000, true),
        ),
        ("PUT", "id=a", LockOperation::Renew("a".to_owned())),
        ("DELETE", "id=a", LockOperation::Release("a".to_owned())),
    ] {
        http.send_request(method, &path(query), &[], "")
            .await
            .is(204);
        assert_eq!(http.store.last_write().0.action, Action::Lock(operation));
    }
    http.store.script(Response::Lock(LockOutcome::NotHeld));
    let reply = http.put(&path("id=a"), "").await;
    reply.problem(409, "lock-not-held");
}

#[tokio::test]
async fn a_request_waits_at_most_once_and_names_the_holder() {
    for (query, retry_after_ms, attempts) in [
        ("id=a&wait=0", u32::MAX, 1),
        ("id=a&wait=1ms", u32::MAX, 2),
        ("id=a&wait=1d", 1, 2),
        ("id=a&wait=1ms", 1, 1),
    ] {
        let http = TestGateway::new();
        http.store.script(busy(retry_after_ms));
        let reply = http.post(&path(query), "").await;
        assert_eq!(reply.problem(423, "locked")["holder"], "ada");
        let calls = http.store.calls();
        let writes = calls.iter().filter(|(_, call)| *call == calls[0].1);
        assert_eq!(writes.count(), attempts, "{query}");
    }
}

#[tokio::test]
async fn a_waiter_gets_the_token_of_its_second_attempt() {
    let http = TestGateway::new();
    let acquired = Response::Lock(LockOutcome::Acquired { token: 17 });
    http.store.script(busy(1));
    http.store.script_after(1, acquired);
    let reply = http.post(&path("id=a&wait=5s"), "").await;
    assert_eq!(reply.is(204).header("quorate-fencing-token"), "17");
}

#[tokio::test]
async fn invalid_and_unauthorized_requests_do_not_reach_the_backend() {
    let http = TestGateway::new();
    for query in ["", "id=", "id=a&name=%0A", "id=a&lease=0", "id=a&lease=99d"] {
        http.post(&path(query), "").await.is(400);
    }
    let token = http.store.token("reader", grant(&[Role::Read], None));
    let bearer = format!("Bearer {token}");
    let headers = [("authorization", bearer.as_str())];
    for method in ["POST", "PUT", "DELETE"] {
        http.send_request(method, &path("id=a"), &headers, "")
            .await
            .is(403);
    }
    assert!(http.store.calls().is_empty());
}
