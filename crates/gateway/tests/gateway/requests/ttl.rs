//! Changes of the time to live, without the value.

use quorate_protocol::{Action, ExpirySpec, KeyWrite, Options, Quorum};

use super::KEY;
use crate::common::{TestGateway, counter, found};

#[tokio::test]
async fn a_put_without_the_value_changes_when_it_expires() {
    let http = TestGateway::new();
    let path = "/v1/buckets/b/ttl/a/b";
    http.put(&format!("{path}?ttl=30m"), "")
        .await
        .problem(404, "key-not-found");
    http.put("/v1/buckets/b/keys/a/b", "x").await.is(204);
    http.put(&format!("{path}?ttl=30m&w=2&extend_only=true"), "")
        .await
        .is(204);
    let expire = |lifetime| KeyWrite::new("b", "a/b", Action::Expire(lifetime));
    let options = Options {
        w: Some(Quorum::Count(2)),
        ..Options::default()
    };
    let right = (expire(ExpirySpec::MsAtLeast(1_800_000)), options);
    assert_eq!(http.store.last_write(), right);
    for (query, lifetime) in [
        ("ttl=30m", ExpirySpec::Ms(1_800_000)),
        ("extend_only=true&ttl=30m", ExpirySpec::MsAtLeast(1_800_000)),
        ("ttl=none", ExpirySpec::Unlimited),
        ("ttl=none&extend_only=true", ExpirySpec::Unlimited),
    ] {
        http.put(&format!("{path}?{query}"), "").await.is(204);
        assert_eq!(http.store.last_write().0, expire(lifetime), "{query}");
    }
}

#[tokio::test]
async fn malformed_requests_are_rejected() {
    let http = TestGateway::new();
    let path = "/v1/buckets/b/ttl/k";
    let missing = http.put(path, "").await.problem(400, "bad-parameter");
    assert_eq!(missing["parameter"], "ttl");
    let by_put = format!("{path}?ttl_if_new=1m");
    http.put(&by_put, "").await.problem(400, "bad-parameter");
    let condition = [("if-match", "*")];
    let with_ttl = format!("{path}?ttl=1m");
    let rejected = http.send_request("PUT", &with_ttl, &condition, "").await;
    rejected.problem(422, "not-supported");
    http.post(path, "").await.problem(405, "method-not-allowed");
    assert!(http.store.calls().is_empty());
}

#[tokio::test]
async fn a_touch_returns_the_value() {
    let http = TestGateway::new();
    let path = format!("{KEY}?touch=30m&r=1");
    http.get(&path).await.problem(404, "key-not-found");
    http.put(KEY, "x").await.is(204);
    let touched = http.get(&path).await;
    assert_eq!(touched.is(200).body, "x");
    let (asked, options) = http.store.last_write();
    assert_eq!(
        asked.action,
        Action::Expire(ExpirySpec::MsAtLeast(1_800_000))
    );
    assert!(options.return_body);
    assert_eq!(options.r, Some(Quorum::Count(1)));

    // A counter is at another path.
    let crdt_path = "/v1/buckets/b/crdt/k?touch=30m";
    http.get(crdt_path).await.problem(422, "invalid-argument");
    assert!(!http.store.last_call().1.is_write());
    http.store.script(found(counter(5)));
    http.get(&path).await.problem(422, "invalid-argument");
    assert_eq!(http.get(crdt_path).await.is(200).json()["value"], 5);
}
