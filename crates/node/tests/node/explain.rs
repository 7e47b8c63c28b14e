//! Requests with `explain`: the contents of the explanation, which is also returned if the request
//! fails.

use quorate_protocol::{
    Condition, Explanation, Options, Rejection, ReplicaTrace, Request, Response, StepKind,
};

use crate::harness::*;

/// What an explanation says about a replica.
fn of(explanation: &Explanation, node: usize) -> &ReplicaTrace {
    let replica = explanation
        .replicas
        .iter()
        .find(|r| r.node == format!("n{node}"));
    replica.expect("it is a replica")
}

/// The requests to a replica and its responses, as text.
fn steps(explanation: &Explanation, node: usize) -> Vec<&str> {
    let steps = &of(explanation, node).steps;
    steps.iter().map(|s| s.description.as_str()).collect()
}

#[test]
fn a_read_explains_its_replicas_and_repairs() {
    let mut c = Cluster::of(3);
    let d = foreign_dot(1);
    let e = foreign_dot(2);
    c.store_record(0, "k", &record_with(&[(e, "new")], &[d]));
    c.store_record(1, "k", &record_with(&[(d, "old")], &[]));
    c.store_record(2, "k", &record_with(&[(e, "new")], &[d]));
    let read = c.submit(0, get("k").with(r(3)).explained());
    c.pass(7 * MS);
    c.settle();
    let (response, explanation) = c.response(read).explained();
    assert_eq!(response.name(), "Found");
    assert_eq!(explanation.coordinator, "n0");
    assert_eq!(explanation.layout_version, c.layout.version());
    assert_eq!(explanation.partition, c.vnode("k").partition.0);
    assert_eq!(explanation.needed, ["r=3 of 3"]);
    assert_eq!(explanation.elapsed_us, 7_000);
    assert_eq!(steps(&explanation, 0), ["record requested", "record"]);
    let asked_twice = ["digest requested", "digest", "record requested", "record"];
    assert_eq!(steps(&explanation, 1)[..4], asked_twice);
    assert_eq!(steps(&explanation, 2), asked_twice);

    assert_eq!(of(&explanation, 0).steps[1].dots, [e.to_string()]);
    assert_eq!(of(&explanation, 0).steps[1].tombstone_intervals, 1);
    assert_eq!(of(&explanation, 0).steps[1].at_us, 0);
    assert_eq!(of(&explanation, 1).steps[3].dots, [d.to_string()]);
    assert_eq!(of(&explanation, 1).steps[3].tombstone_intervals, 0);
    assert_eq!(of(&explanation, 1).steps[3].at_us, 7_000);
    assert!(
        explanation
            .replicas
            .iter()
            .all(|r| r.up && r.region == "here")
    );
    let [.., repair] = &of(&explanation, 1).steps[..] else {
        panic!("{explanation:?}");
    };
    assert_eq!(
        (repair.description.as_str(), repair.tombstone_intervals),
        ("read repair sent", 1)
    );
    assert_eq!(repair.dots, [e.to_string()]);
    assert!(explanation.siblings.is_empty());
}

#[test]
fn the_replicas_come_in_the_order_of_the_preference_list() {
    let mut c = Cluster::of(5);
    for at in 0..5 {
        let key = format!("key-{at}");
        let (_, explanation) = c.call(at, get(&key).explained()).explained();
        let named: Vec<&str> = explanation
            .replicas
            .iter()
            .map(|r| r.node.as_str())
            .collect();
        let expected: Vec<String> = c.replicas(&key).iter().map(|i| format!("n{i}")).collect();
        assert_eq!(named, expected);
        assert!(
            named.contains(&explanation.coordinator.as_str()),
            "a replica coordinates"
        );
    }
}

#[test]
fn siblings_are_explained_by_the_responses_of_the_replicas() {
    let mut c = Cluster::of(3);
    let a = foreign_dot(5);
    let b = foreign_dot(9);
    let gone = foreign_dot(3);
    c.store_record(0, "k", &record_with(&[(a, "a")], &[gone]));
    c.store_record(1, "k", &record_with(&[(b, "b")], &[]));
    let (_, explanation) = c.call(0, get("k").with(r(3)).explained()).explained();
    let [of_a, of_b] = &explanation.siblings[..] else {
        panic!("{:?}", explanation.siblings);
    };
    assert!(
        of_a.starts_with(&format!("version {a} is a sibling")),
        "{of_a}"
    );
    assert_contains(&of_a, &format!("concurrent with {b}"));
    assert_contains(&of_a, "returned by n0, missing on n");
    assert_contains(&of_a, "tombstones for this actor: 3");
    assert_contains(&of_b, "returned by n1");

    // If the digests agree, their replicas confirm every value.
    let (_, explanation) = c.call(2, get("k").with(r(3)).explained()).explained();
    assert_eq!(explanation.siblings.len(), 2);
    for sentence in &explanation.siblings {
        assert!(!sentence.contains("missing on"), "{sentence}");
        for node in ["n0", "n1", "n2"] {
            assert_contains(&sentence, node);
        }
    }
}

#[test]
fn a_put_explains_why_it_has_siblings() {
    let mut c = Cluster::of(3);
    let seen = c.call(0, put("k", "first")).context();
    let blind = put("k", "blind").with_empty_context().with(w(3));
    let (response, explanation) = c.call(0, blind.explained()).explained();
    assert!(response.is_written());
    assert_eq!(explanation.needed, ["w=3 of 3"]);
    let written = ["write sent", "stored and synced"];
    assert!((0..3).all(|at| steps(&explanation, at) == written));
    let text = explanation.siblings.join("\n");
    assert_eq!(explanation.siblings.len(), 2);
    assert_contains(&text, "empty causal context");
    assert_contains(&text, "not covered by the causal context");

    let half = c.call(0, put("k", "half").with_context(&seen).explained());
    let (_, explanation) = half.explained();
    let text = explanation.siblings.join("\n");
    assert_contains(&text, ": supersedes ");
    assert_contains(&text, "not covered by the causal context");
}

#[test]
fn deletes_and_conditions_explain_their_read_and_write() {
    let mut c = Cluster::of(3);
    c.store(0, put("k", "v").with(w(3)));
    let failed = put("k", "w").on_condition(Condition::Absent).explained();
    let (response, explanation) = c.call(0, failed).explained();
    assert_matches!(response.rejection(), Rejection::ConditionFailed(_));
    let majority = "a majority of the primaries in the home region";
    assert_eq!(explanation.needed, ["r=2 of 3", "w=2 of 3", majority]);
    assert_eq!(steps(&explanation, 0), ["record requested", "record"]);

    let (response, explanation) = c.call(0, delete("k").with(w(3)).explained()).explained();
    assert_eq!(response, changed());
    assert_eq!(explanation.needed, ["r=2 of 3", "w=3 of 3"]);
    let both = [
        "record requested",
        "record",
        "write sent",
        "stored and synced",
    ];
    assert_eq!(steps(&explanation, 0), both);
    let sent = &of(&explanation, 0).steps[2];
    assert_eq!((sent.dots.len(), sent.tombstone_intervals), (0, 1));
}

#[test]
fn failed_requests_are_explained() {
    let mut c = Cluster::of(3);
    // The quorum is not reached: the connection to n2 is lost.
    let write = c.submit(0, put("k", "v").with(w(3)).explained());
    c.sync(0);
    c.replicate(0, 1);
    c.down(0, 2);
    let (response, explanation) = c.response(write).explained();
    assert_matches!(response, Response::QuorumTimeout(_));
    assert_eq!(steps(&explanation, 1), ["write sent", "stored and synced"]);
    let kinds: Vec<_> = of(&explanation, 2)
        .steps
        .iter()
        .map(|step| step.kind)
        .collect();
    assert_eq!(kinds, [StepKind::WriteSent, StepKind::Unreachable]);
    let down: Vec<bool> = explanation.replicas.iter().map(|r| !r.up).collect();
    assert_eq!(down.iter().filter(|down| **down).count(), 1);

    // The coordinator rejects the request before it sends anything. The explanation shows which
    // replicas are down.
    let rejected = c.submit(0, put("k", "v").with(w(3)).explained());
    let (response, explanation) = c.response(rejected).explained();
    assert_matches!(response.rejection(), Rejection::Unavailable { .. });
    assert_eq!(explanation.needed, ["w=3 of 3"]);
    assert!((0..3).all(|at| steps(&explanation, at).is_empty()));

    // The request times out.
    let late = c.submit_within(0, 50, get("other").explained());
    c.lose(0, 1);
    c.pass(50 * MS);
    let (response, explanation) = c.response(late).explained();
    assert_matches!(response, Response::QuorumTimeout(timeout) if timeout.timed_out);
    assert_eq!(explanation.elapsed_us, 50_000);
    c.settle();
    // A malformed request is rejected without an explanation.
    let rejected = c.rejected_immediately(0, get("").explained());
    assert_matches!(rejected, Rejection::Malformed(_));
}

#[test]
fn the_coordinator_explains_a_forwarded_request() {
    let mut c = Cluster::of(4);
    let key = c.key_not_on(0);
    let (response, explanation) = c.call(0, get(&key).explained()).explained();
    assert_eq!(response, absent());
    let replicas: Vec<String> = c.replicas(&key).iter().map(|i| format!("n{i}")).collect();
    assert!(replicas.contains(&explanation.coordinator));

    let write = c.submit(0, put(&key, "v").explained());
    let at = c.wire[0].to;
    c.down(0, at);
    let (response, explanation) = c.response(write).explained();
    assert_matches!(response, Response::QuorumTimeout(timeout) if timeout.may_have_written);
    assert_eq!(explanation.coordinator, "n0");
    assert_eq!(steps(&explanation, at), ["forwarded", "unreachable"]);
    c.settle();
}

#[test]
fn a_forwarder_retries_after_a_rejection_with_an_explanation() {
    let mut c = Cluster::of(4);
    let key = c.key_not_on(0);
    let read: Request = get(&key).with(r(2).sloppy(false)).explained();
    // The first candidate has no connection to other replicas, which is a temporary error. The
    // second one has.
    let first = c.replicas(&key)[..3].iter().copied().min().expect("three");
    for peer in (0..4).filter(|at| *at != first && *at != 0) {
        c.down(first, peer);
    }
    let read = c.submit(0, read);
    assert_eq!(c.wire[0].to, first);
    c.settle();
    let (response, explanation) = c.response(read).explained();
    assert_eq!(response, absent());
    assert_ne!(explanation.coordinator, format!("n{first}"));
}

#[test]
fn requests_without_explain_get_no_explanation() {
    let mut c = Cluster::of(3);
    for request in [
        put("k", "v"),
        get("k"),
        delete("k"),
        get("k").with(Options::default()),
    ] {
        assert!(!matches!(c.call(0, request), Response::Explained(_)));
    }
}
