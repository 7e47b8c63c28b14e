//! Refusals and failures, as problem documents.

use bytes::Bytes;
use quorate_protocol::{
    Answer, BucketKind, BucketMismatch, BucketRequirement, ChangeBlocker, Description, KeyAnswer,
    KeyContent, QuorumTimeout, Refusal, RegionReplicas,
};
use serde_json::json;

use super::KEY;
use crate::common::{Http, quorum_timeout};

#[tokio::test]
async fn every_refusal_has_its_status() {
    let why = || "the reason".to_owned();
    for (refusal, status, slug, members) in [
        (Refusal::Malformed(why()), 400, "malformed", json!({})),
        (Refusal::BadContext(why()), 400, "bad-context", json!({})),
        (
            Refusal::TooLarge { size: 9, limit: 8 },
            413,
            "too-large",
            json!({"size": 9, "limit": 8}),
        ),
        (Refusal::Impossible(why()), 422, "impossible", json!({})),
        (
            Refusal::TooManySiblings {
                count: 65,
                limit: 64,
            },
            409,
            "too-many-siblings",
            json!({"count": 65, "limit": 64}),
        ),
        (
            Refusal::SiblingsTooLarge { size: 9, limit: 8 },
            409,
            "too-many-siblings",
            json!({"size": 9, "limit": 8}),
        ),
        (Refusal::NotAllowed(why()), 403, "not-allowed", json!({})),
        (
            Refusal::Unavailable {
                needed: 2,
                answered: 1,
                regions: vec![missing()],
            },
            503,
            "unavailable",
            json!({"needed": 2, "answered": 1, "regions": [missing()]}),
        ),
        (Refusal::Overloaded, 503, "overloaded", json!({})),
        (Refusal::Draining, 503, "draining", json!({})),
        (Refusal::NodeRemoved, 503, "node-removed", json!({})),
        (
            Refusal::blocked(ChangeBlocker::FeatureLevel, why()),
            409,
            "conflict",
            json!({}),
        ),
        (Refusal::DiskFailed(why()), 503, "disk-failed", json!({})),
        (
            Refusal::WrongLayout { version: 7 },
            503,
            "wrong-layout",
            json!({"layout_version": 7}),
        ),
        (Refusal::Corrupt(why()), 503, "corrupt", json!({})),
        (Refusal::Recovering(why()), 503, "recovering", json!({})),
        (Refusal::ReadFailed(why()), 503, "read-failed", json!({})),
        (Refusal::ClockOff(why()), 503, "clock-off", json!({})),
    ] {
        let http = Http::new();
        http.store.script(Answer::Refused(refusal.clone()));
        // Only puts exceed limits.
        let is_limit = matches!(status, 409 | 413);
        let methods = ["PUT", "GET", "DELETE"];
        for method in &methods[..if is_limit { 1 } else { 3 }] {
            let reply = http.ask(method, KEY, &[], "").await;
            let problem = reply.problem(status, slug);
            for (name, value) in members.as_object().unwrap() {
                assert_eq!(&problem[name], value, "{refusal:?}");
            }
            assert_eq!(
                reply.headers.contains_key("retry-after"),
                status == 503,
                "{refusal:?}"
            );
            assert_eq!(refusal.may_succeed_elsewhere(), status == 503);
        }
        if !is_limit {
            let head = http.ask("HEAD", KEY, &[], "").await;
            assert!(head.is(status).body.is_empty());
        }
    }
}

/// A region that did not answer.
fn missing() -> RegionReplicas {
    RegionReplicas {
        region: "ap".to_owned(),
        replicas: 3,
        answered: 0,
    }
}

#[tokio::test]
async fn a_missed_quorum_names_full_disks() {
    let http = Http::new();
    http.store.script(Answer::QuorumTimeout(QuorumTimeout {
        timed_out: false,
        refused_for: Some(quorate_protocol::QuorumCause::DisksFull),
        ..quorum_timeout(true)
    }));
    let problem = http.put(KEY, "x").await.problem(504, "quorum-timeout");
    assert_eq!(problem["cause"], "disks-full");
    let detail = problem["detail"].as_str().unwrap();
    assert!(
        detail.contains("nearly full") && !detail.contains("lost"),
        "{detail}"
    );
}

#[tokio::test]
async fn a_quorum_timeout_says_that_the_outcome_is_unknown() {
    let http = Http::new();
    for may_have_written in [true, false] {
        http.store.script(Answer::QuorumTimeout(QuorumTimeout {
            regions: vec![missing()],
            ..quorum_timeout(may_have_written)
        }));
        let reply = http.put(KEY, "x").await;
        let problem = reply.problem(504, "quorum-timeout");
        assert_eq!(reply.header("retry-after"), "1");
        assert_eq!(
            (&problem["needed"], &problem["answered"]),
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
async fn unexpected_answers_are_internal_errors() {
    let context = Bytes::from_static(b"c");
    let described = Answer::Described(Description {
        node: "n".to_owned(),
        not_ready: None,
        layout: Bytes::new(),
    });
    let written = KeyAnswer::Written {
        context: context.clone(),
    };
    for (method, answer) in [
        ("GET", written.into()),
        ("GET", Answer::Keys(vec![KeyAnswer::Absent; 2])),
        ("PUT", described.clone()),
        ("DELETE", described),
    ] {
        let http = Http::new();
        http.store.script(answer);
        http.ask(method, KEY, &[], "")
            .await
            .problem(500, "internal");
    }
    let http = Http::new();
    let siblings = vec![];
    let content = KeyContent::Values { siblings, context };
    http.store.script(KeyAnswer::Found(content).into());
    http.get(KEY).await.problem(404, "absent");
}

/// Unlike the refusals above with this status, no other node would accept the request.
#[tokio::test]
async fn a_bucket_without_replicas_is_unavailable() {
    let http = Http::new();
    let refusal = Refusal::NoReplicas("bucket 'b' has no replicas".to_owned());
    http.store.script(Answer::Refused(refusal));
    for method in ["PUT", "GET", "DELETE"] {
        let reply = http.ask(method, KEY, &[], "").await;
        let problem = reply.problem(503, "unavailable");
        assert_eq!(problem["detail"], "bucket 'b' has no replicas.");
    }
}

#[tokio::test]
async fn a_bucket_mismatch_has_an_http_hint() {
    for (actual, hint) in [
        (None, r#"PUT /v1/buckets/b and the body {"kind": "map"}."#),
        (Some(BucketKind::Set), "at /v1/buckets/b/crdt/KEY."),
        (Some(BucketKind::Redis), "; use a Redis client."),
    ] {
        let http = Http::new();
        let refusal = Refusal::BucketMismatch(Box::new(BucketMismatch {
            bucket: "b".to_owned(),
            actual,
            required: BucketRequirement::Kind(BucketKind::Map),
        }));
        http.store.script(Answer::Refused(refusal));
        let problem = http.put(KEY, "x").await.problem(422, "impossible");
        let detail = problem["detail"].as_str().unwrap();
        assert!(detail.ends_with(hint), "{detail}");
    }
}
