//! Rejections and failures, as problem documents.

use bytes::Bytes;
use quorate_protocol::{
    BucketKind, BucketMismatch, BucketRequirement, ChangeBlocker, DescribeResponse, KeyContent,
    KeyResponse, QuorumTimeout, RegionReplicas, Rejection, Response,
};
use serde_json::json;

use super::KEY;
use crate::common::{TestGateway, quorum_timeout};

#[tokio::test]
async fn every_rejection_has_its_status() {
    let why = || "the reason".to_owned();
    for (rejection, status, slug, members) in [
        (Rejection::Malformed(why()), 400, "malformed", json!({})),
        (Rejection::BadContext(why()), 400, "bad-context", json!({})),
        (
            Rejection::TooLarge { size: 9, limit: 8 },
            413,
            "too-large",
            json!({"size": 9, "limit": 8}),
        ),
        (
            Rejection::InvalidArgument(why()),
            422,
            "invalid-argument",
            json!({}),
        ),
        (
            Rejection::TooManySiblings {
                count: 65,
                limit: 64,
            },
            409,
            "too-many-siblings",
            json!({"count": 65, "limit": 64}),
        ),
        (
            Rejection::SiblingsTooLarge { size: 9, limit: 8 },
            409,
            "too-many-siblings",
            json!({"size": 9, "limit": 8}),
        ),
        (
            Rejection::PermissionDenied(why()),
            403,
            "permission-denied",
            json!({}),
        ),
        (
            Rejection::Unavailable {
                needed: 2,
                responded: 1,
                regions: vec![missing()],
            },
            503,
            "unavailable",
            json!({"needed": 2, "responded": 1, "regions": [missing()]}),
        ),
        (Rejection::Overloaded, 503, "overloaded", json!({})),
        (Rejection::Draining, 503, "draining", json!({})),
        (
            Rejection::BucketClosed("b".to_owned()),
            503,
            "bucket-closed",
            json!({}),
        ),
        (Rejection::NodeRemoved, 503, "node-removed", json!({})),
        (
            Rejection::blocked(ChangeBlocker::FeatureLevel, why()),
            409,
            "conflict",
            json!({}),
        ),
        (
            Rejection::LimitExceeded(why()),
            409,
            "limit-exceeded",
            json!({}),
        ),
        (Rejection::DiskFailed(why()), 503, "disk-failed", json!({})),
        (
            Rejection::LayoutMismatch { version: 7 },
            503,
            "layout-mismatch",
            json!({"layout_version": 7}),
        ),
        (Rejection::Corrupt(why()), 503, "corrupt", json!({})),
        (Rejection::Recovering(why()), 503, "recovering", json!({})),
        (Rejection::ReadFailed(why()), 503, "read-failed", json!({})),
        (Rejection::ClockSkew(why()), 503, "clock-skew", json!({})),
    ] {
        let http = TestGateway::new();
        http.store.script(Response::Rejected(rejection.clone()));
        // Only puts exceed limits.
        let is_limit = matches!(status, 409 | 413);
        let methods = ["PUT", "GET", "DELETE"];
        for method in &methods[..if is_limit { 1 } else { 3 }] {
            let reply = http.send_request(method, KEY, &[], "").await;
            let problem = reply.problem(status, slug);
            for (name, value) in members.as_object().unwrap() {
                assert_eq!(&problem[name], value, "{rejection:?}");
            }
            assert_eq!(
                reply.headers.contains_key("retry-after"),
                status == 503,
                "{rejection:?}"
            );
            assert_eq!(rejection.may_succeed_elsewhere(), status == 503);
        }
        if !is_limit {
            let head = http.send_request("HEAD", KEY, &[], "").await;
            assert!(head.is(status).body.is_empty());
        }
    }
}

#[tokio::test]
async fn a_rejection_of_a_later_version_says_that_nothing_was_applied() {
    for (is_transient, status, slug) in [
        (false, 422, "rejected"),
        (true, 503, "temporarily-rejected"),
    ] {
        let http = TestGateway::new();
        let rejection = Rejection::Unknown(Box::new(quorate_protocol::RejectionEnvelope {
            encoded: Bytes::new(),
            may_succeed_elsewhere: is_transient,
            message: Some("bucket is frozen".to_owned()),
        }));
        http.store.script(Response::Rejected(rejection));
        let reply = http.put(KEY, "x").await;
        let problem = reply.problem(status, slug);
        let detail = problem["detail"].as_str().unwrap();
        assert!(
            detail.starts_with("bucket is frozen; the request was not applied"),
            "{detail}"
        );
        assert_eq!(reply.headers.contains_key("retry-after"), is_transient);

        let batch = json!({"ops": [{"op": "delete", "bucket": "b", "key": "k"}]});
        let results = http.post("/v1/batch", &batch.to_string()).await.json();
        assert_eq!(results["results"][0]["status"], status);
    }
}

/// A region that did not respond.
fn missing() -> RegionReplicas {
    RegionReplicas {
        region: "ap".to_owned(),
        replicas: 3,
        responded: 0,
        home_of: None,
    }
}

#[tokio::test]
async fn a_missed_quorum_names_full_disks() {
    let http = TestGateway::new();
    http.store.script(Response::QuorumTimeout(QuorumTimeout {
        timed_out: false,
        rejected_for: Some(quorate_protocol::QuorumFailureCause::DisksFull),
        ..quorum_timeout(true)
    }));
    let problem = http.put(KEY, "x").await.problem(504, "quorum-timeout");
    assert_eq!(problem["cause"], "disks-full");
    let detail = problem["detail"].as_str().unwrap();
    assert!(
        detail.contains("nearly full") && !detail.contains("lost"),
        "{detail}"
    );
    assert!(detail.contains("same Quorate-Context"), "{detail}");
}

#[tokio::test]
async fn a_quorum_timeout_says_that_the_outcome_is_unknown() {
    let http = TestGateway::new();
    for may_have_written in [true, false] {
        http.store.script(Response::QuorumTimeout(QuorumTimeout {
            regions: vec![missing()],
            ..quorum_timeout(may_have_written)
        }));
        let reply = http.put(KEY, "x").await;
        let problem = reply.problem(504, "quorum-timeout");
        assert_eq!(reply.header("retry-after"), "1");
        assert_eq!(
            (&problem["needed"], &problem["responded"]),
            (&json!(2), &json!(1))
        );
        assert_eq!(problem["may_have_written"], may_have_written);
        assert_eq!(problem["regions"], json!([missing()]));
        let detail = problem["detail"].as_str().unwrap();
        assert_eq!(detail.contains("unknown"), may_have_written, "{detail}");
        assert!(detail.contains("region ap has 0 of 3"), "{detail}");
    }
}

#[tokio::test]
async fn unexpected_responses_are_internal_errors() {
    let context = Bytes::from_static(b"c");
    let described = Response::Described(DescribeResponse {
        node: "n".to_owned(),
        not_ready: None,
        layout: Bytes::new(),
        can_sample: None,
        time_ms: None,
    });
    let written = KeyResponse::Written {
        context: context.clone(),
    };
    for (method, response) in [
        ("GET", written.into()),
        ("GET", Response::Keys(vec![KeyResponse::Absent; 2])),
        ("PUT", described.clone()),
        ("DELETE", described),
    ] {
        let http = TestGateway::new();
        http.store.script(response);
        http.send_request(method, KEY, &[], "")
            .await
            .problem(500, "internal");
    }
    let http = TestGateway::new();
    let siblings = vec![];
    let content = KeyContent::Values { siblings, context };
    http.store.script(KeyResponse::Found(content).into());
    http.get(KEY).await.problem(404, "key-not-found");
}

/// Unlike the rejections above with this status, no other node would accept the request.
#[tokio::test]
async fn a_bucket_without_replicas_is_unavailable() {
    let http = TestGateway::new();
    let rejection = Rejection::NoReplicas("bucket 'b' has no replicas".to_owned());
    http.store.script(Response::Rejected(rejection));
    for method in ["PUT", "GET", "DELETE"] {
        let reply = http.send_request(method, KEY, &[], "").await;
        let problem = reply.problem(503, "unavailable");
        assert_eq!(problem["detail"], "bucket 'b' has no replicas.");
    }
}

#[tokio::test]
async fn a_bucket_mismatch_has_an_http_hint() {
    let missing = (404, "bucket-not-found");
    let invalid = (422, "invalid-argument");
    for (actual, (status, slug), hint) in [
        (
            None,
            missing,
            r#"PUT /v1/buckets/b and the body {"kind": "map"}."#,
        ),
        (Some(BucketKind::Set), invalid, "at /v1/buckets/b/crdt/KEY."),
        (Some(BucketKind::Redis), invalid, "; use a Redis client."),
    ] {
        let http = TestGateway::new();
        let rejection = Rejection::BucketMismatch(Box::new(BucketMismatch {
            bucket: "b".to_owned(),
            actual,
            required: BucketRequirement::Kind(BucketKind::Map),
        }));
        http.store.script(Response::Rejected(rejection));
        let problem = http.put(KEY, "x").await.problem(status, slug);
        let detail = problem["detail"].as_str().unwrap();
        assert!(detail.ends_with(hint), "{detail}");
    }
}
