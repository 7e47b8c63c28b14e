//! Requests with `explain`: the contents of the explanation, which is also returned if the request
//! fails.

use std::time::Duration;

use quorate_protocol::{Answer, Condition, Explanation, Options, Refusal, Request};

use crate::harness::{
    Cluster, With, absent, changed, delete, foreign, get, is_written, put, r, record_with, w,
};

/// The requests to a replica and its answers, as text.
fn steps(explanation: &Explanation, node: usize) -> Vec<&str> {
    let name = format!("n{node}");
    let replica = explanation.replicas.iter().find(|r| r.node == name);
    let steps = &replica.expect("it is a replica").steps;
    steps.iter().map(|s| s.what.as_str()).collect()
}

#[test]
fn a_read_explains_its_replicas_and_repairs() {
    let mut c = Cluster::of(3);
    let (d, e) = (foreign(1), foreign(2));
    c.store_record(0, "k", &record_with(&[(e, "new")], &[d]));
    c.store_record(1, "k", &record_with(&[(d, "old")], &[]));
    c.store_record(2, "k", &record_with(&[(e, "new")], &[d]));
    let read = c.ask(0, get("k").with(r(3)).explained());
    c.pass(Duration::from_millis(7));
    c.settle();
    let (answer, explanation) = c.explained(read);
    assert_eq!(answer.name(), "Found");
    assert_eq!(explanation.coordinator, "n0");
    assert_eq!(explanation.layout_version, c.layout.version());
    assert_eq!(explanation.partition, c.vnode("k").partition.0);
    assert_eq!(explanation.needed, ["r=3 of 3"]);
    assert_eq!(explanation.elapsed_us, 7_000);
    assert_eq!(steps(&explanation, 0), ["asked for the record", "record"]);
    let asked_twice = [
        "asked for a digest",
        "digest",
        "asked for the record",
        "record",
    ];
    assert_eq!(steps(&explanation, 1)[..4], asked_twice);
    assert_eq!(steps(&explanation, 2), asked_twice);
    let of = |node: &str| {
        explanation
            .replicas
            .iter()
            .find(|r| r.node == node)
            .unwrap()
    };
    assert_eq!(of("n0").steps[1].dots, [e.to_string()]);
    assert_eq!(of("n0").steps[1].tombstone_intervals, 1);
    assert_eq!(of("n0").steps[1].at_us, 0);
    assert_eq!(of("n1").steps[3].dots, [d.to_string()]);
    assert_eq!(of("n1").steps[3].tombstone_intervals, 0);
    assert_eq!(of("n1").steps[3].at_us, 7_000);
    assert!(
        explanation
            .replicas
            .iter()
            .all(|r| r.up && r.region == "here")
    );
    let [.., repair] = &of("n1").steps[..] else {
        panic!("{explanation:?}");
    };
    assert_eq!(
        (repair.what.as_str(), repair.tombstone_intervals),
        ("sent what it lacked", 1)
    );
    assert_eq!(repair.dots, [e.to_string()]);
    assert!(explanation.siblings.is_empty());
}

#[test]
fn the_replicas_come_in_the_order_of_the_preference_list() {
    let mut c = Cluster::of(5);
    for at in 0..5 {
        let key = format!("key-{at}");
        let read = c.ask(at, get(&key).explained());
        c.settle();
        let (_, explanation) = c.explained(read);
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
fn siblings_are_explained_by_the_answers_of_the_replicas() {
    let mut c = Cluster::of(3);
    let (a, b, gone) = (foreign(5), foreign(9), foreign(3));
    c.store_record(0, "k", &record_with(&[(a, "a")], &[gone]));
    c.store_record(1, "k", &record_with(&[(b, "b")], &[]));
    let read = c.ask(0, get("k").with(r(3)).explained());
    c.settle();
    let (_, explanation) = c.explained(read);
    let [of_a, of_b] = &explanation.siblings[..] else {
        panic!("{:?}", explanation.siblings);
    };
    assert!(of_a.starts_with(&format!("{a} is live")), "{of_a}");
    assert!(of_a.contains(&format!("not read {b}")), "{of_a}");
    assert!(of_a.contains("n0 returned it, n"), "{of_a}");
    assert!(of_a.contains("same actor on this key: 3"), "{of_a}");
    assert!(of_b.contains("n1 returned it"), "{of_b}");

    // If the digests agree, their replicas confirm every value.
    let read = c.ask(2, get("k").with(r(3)).explained());
    c.settle();
    let (_, explanation) = c.explained(read);
    assert_eq!(explanation.siblings.len(), 2);
    for sentence in &explanation.siblings {
        assert!(!sentence.contains("did not"), "{sentence}");
        for node in ["n0", "n1", "n2"] {
            assert!(sentence.contains(node), "{sentence}");
        }
    }
}

#[test]
fn a_put_explains_why_it_has_siblings() {
    let mut c = Cluster::of(3);
    let first = c.ask(0, put("k", "first"));
    c.settle();
    let seen = c.context_of(first);
    let blind = put("k", "blind").keeping_all().with(w(3));
    let blind = c.ask(0, blind.explained());
    c.settle();
    let (answer, explanation) = c.explained(blind);
    assert!(is_written(&answer));
    assert_eq!(explanation.needed, ["w=3 of 3"]);
    let written = ["sent the write", "taken and synced"];
    assert!((0..3).all(|at| steps(&explanation, at) == written));
    let text = explanation.siblings.join("\n");
    assert_eq!(explanation.siblings.len(), 2);
    assert!(
        text.contains("is this put: its context names no value"),
        "{text}"
    );
    assert!(
        text.contains("this write's context does not name it"),
        "{text}"
    );

    let half = c.ask(0, put("k", "half").having_seen(&seen).explained());
    c.settle();
    let (_, explanation) = c.explained(half);
    let text = explanation.siblings.join("\n");
    assert!(
        text.contains("replaced only what its client had read, "),
        "{text}"
    );
    assert!(
        text.contains("this write's context does not name it"),
        "{text}"
    );
}

#[test]
fn deletes_and_conditions_explain_their_read_and_write() {
    let mut c = Cluster::of(3);
    c.ask(0, put("k", "v").with(w(3)));
    c.settle();
    let failed = put("k", "w").on_condition(Condition::Absent).explained();
    let failed = c.ask(0, failed);
    c.settle();
    let (answer, explanation) = c.explained(failed);
    assert!(matches!(
        answer,
        Answer::Refused(Refusal::ConditionFailed(_))
    ));
    assert_eq!(explanation.needed, ["r=2 of 3", "w=2 of 3"]);
    assert_eq!(steps(&explanation, 0), ["asked for the record", "record"]);

    let removed = c.ask(0, delete("k").with(w(3)).explained());
    c.settle();
    let (answer, explanation) = c.explained(removed);
    assert_eq!(answer, changed());
    assert_eq!(explanation.needed, ["r=2 of 3", "w=3 of 3"]);
    let both = [
        "asked for the record",
        "record",
        "sent the write",
        "taken and synced",
    ];
    assert_eq!(steps(&explanation, 0), both);
    let sent = &explanation
        .replicas
        .iter()
        .find(|r| r.node == "n0")
        .unwrap()
        .steps[2];
    assert_eq!((sent.dots.len(), sent.tombstone_intervals), (0, 1));
}

#[test]
fn failed_requests_are_explained() {
    let mut c = Cluster::of(3);
    // The quorum is not reached: the connection to n2 is lost.
    let write = c.ask(0, put("k", "v").with(w(3)).explained());
    c.sync(0);
    c.deliver(0, 1);
    c.sync(1);
    c.deliver(1, 0);
    c.down(0, 2);
    let (answer, explanation) = c.explained(write);
    assert!(matches!(answer, Answer::QuorumTimeout(_)));
    assert_eq!(
        steps(&explanation, 1),
        ["sent the write", "taken and synced"]
    );
    assert_eq!(steps(&explanation, 2), ["sent the write", "lost"]);
    let down: Vec<bool> = explanation.replicas.iter().map(|r| !r.up).collect();
    assert_eq!(down.iter().filter(|down| **down).count(), 1);

    // The coordinator rejects the request before it sends anything. The explanation shows which
    // replicas are down.
    let refused = c.ask(0, put("k", "v").with(w(3)).explained());
    let (answer, explanation) = c.explained(refused);
    assert!(matches!(
        answer,
        Answer::Refused(Refusal::Unavailable { .. })
    ));
    assert_eq!(explanation.needed, ["w=3 of 3"]);
    assert!((0..3).all(|at| steps(&explanation, at).is_empty()));

    // The request times out.
    let late = c.ask_within(0, 50, get("other").explained());
    c.lose(0, 1);
    c.pass(Duration::from_millis(50));
    let (answer, explanation) = c.explained(late);
    assert!(matches!(answer, Answer::QuorumTimeout(timeout) if timeout.timed_out));
    assert_eq!(explanation.elapsed_us, 50_000);
    c.settle();
    // A malformed request is rejected without an explanation.
    let nameless = c.ask(0, get("").explained());
    assert!(matches!(
        c.answer_to(nameless),
        Some(Answer::Refused(Refusal::Malformed(_)))
    ));
}

#[test]
fn the_coordinator_explains_a_forwarded_request() {
    let mut c = Cluster::of(4);
    let key = c.key_not_on(0);
    let read = c.ask(0, get(&key).explained());
    c.settle();
    let (answer, explanation) = c.explained(read);
    assert_eq!(answer, absent());
    let replicas: Vec<String> = c.replicas(&key).iter().map(|i| format!("n{i}")).collect();
    assert!(replicas.contains(&explanation.coordinator));

    let write = c.ask(0, put(&key, "v").explained());
    let at = c.wire[0].to;
    c.down(0, at);
    let (answer, explanation) = c.explained(write);
    assert!(matches!(answer, Answer::QuorumTimeout(timeout) if timeout.may_have_written));
    assert_eq!(explanation.coordinator, "n0");
    assert_eq!(steps(&explanation, at), ["passed on", "lost"]);
    c.settle();
}

#[test]
fn a_forwarder_retries_after_a_refusal_with_an_explanation() {
    let mut c = Cluster::of(4);
    let key = c.key_not_on(0);
    let strict = Options {
        sloppy: Some(false),
        ..r(2)
    };
    let read: Request = get(&key).with(strict).explained();
    // The first candidate has no connection to other replicas, which is a temporary error. The
    // second one has.
    let first = c.replicas(&key)[..3].iter().copied().min().expect("three");
    for peer in (0..4).filter(|at| *at != first && *at != 0) {
        c.down(first, peer);
    }
    let read = c.ask(0, read);
    assert_eq!(c.wire[0].to, first);
    c.settle();
    let (answer, explanation) = c.explained(read);
    assert_eq!(answer, absent());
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
        let caller = c.ask(0, request);
        c.settle();
        let answer = c.answer_to(caller).expect("an answer");
        assert!(!matches!(answer, Answer::Explained(_)));
    }
}
