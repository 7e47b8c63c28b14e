//! Fallback nodes that replace unavailable primaries, and the handoff of their hints.

use std::time::Duration;

use quorate_node::{BucketDefaults, Limits};
use quorate_protocol::{
    Answer, BucketAction, BucketRequest, Message, Options, Quorum, Refusal, ReplicaReply,
    ReplicaRequest, Request,
};

use crate::harness::{
    Cluster, Envelope, With, changed, delete, foreign, found, get, put, r, record_with, refusal, w,
};
use crate::maintenance::SECOND;

/// A cluster, a key, and the key's primaries and fallbacks in the order of the preference list.
pub(crate) struct Stage {
    pub(crate) c: Cluster,
    pub(crate) primaries: Vec<usize>,
    pub(crate) fallbacks: Vec<usize>,
}

pub(crate) const KEY: &str = "k";

pub(crate) fn stage_with(regions: &[&str], limits: Limits) -> Stage {
    stage_of(Cluster::with(regions, BucketDefaults::default(), limits))
}

pub(crate) fn stage_of(c: Cluster) -> Stage {
    let set = quorate_ring::ReplicaSet::new(3, None).expect("a sound replica set");
    let preference = c.layout.preference(c.vnode(KEY).partition, &set);
    let numbers = |nodes: &[quorate_ring::NodeId]| nodes.iter().map(|n| n.0 as usize).collect();
    Stage {
        primaries: numbers(&preference.primaries),
        fallbacks: numbers(&preference.fallbacks),
        c,
    }
}

fn stage(nodes: usize) -> Stage {
    stage_with(&vec!["here"; nodes], Limits::default())
}

/// Disconnects a node from all others. Messages from and to it are lost.
pub(crate) fn disconnect(c: &mut Cluster, node: usize) {
    c.wire.retain(|e| e.from != node && e.to != node);
    for other in (0..c.nodes.len()).filter(|n| *n != node) {
        c.down(other, node);
        c.down(node, other);
    }
}

/// Connects a node with all others again.
pub(crate) fn reconnect(c: &mut Cluster, node: usize) {
    for other in (0..c.nodes.len()).filter(|n| *n != node) {
        c.up(other, node);
        c.up(node, other);
    }
}

pub(crate) fn stored(c: &mut Cluster, at: usize, request: Request) -> bool {
    let caller = c.ask(at, request);
    c.settle();
    c.is_written(caller)
}

/// Lets six seconds pass.
pub(crate) fn a_while(c: &mut Cluster) {
    for _ in 0..60 {
        c.settle();
        c.pass(Duration::from_millis(100));
    }
    c.settle();
}

fn live(c: &Cluster, at: usize) -> usize {
    c.record(at, KEY).live().len()
}

pub(crate) fn all_hints(c: &Cluster) -> u64 {
    (0..c.nodes.len()).map(|at| c.hints(at)).sum()
}

/// The number of merge messages in flight from one node to another.
fn merges(c: &Cluster, from: usize, to: usize) -> usize {
    let is = |e: &&crate::harness::Envelope| {
        let merge = matches!(e.message, Message::Replica(_, _, ReplicaRequest::Merge(_)));
        e.from == from && e.to == to && merge
    };
    c.wire.iter().filter(is).count()
}

// ---- Writes ----

#[test]
fn a_restarted_holder_hands_off_its_hints() {
    let Stage {
        mut c,
        primaries: p,
        fallbacks: f,
    } = stage(4);
    disconnect(&mut c, p[2]);
    assert!(stored(&mut c, p[0], put(KEY, "v").with(w(3))));
    assert_eq!(c.hints(f[0]), 1);
    assert_eq!(c.hinted(f[0], KEY).live().len(), 1);
    assert_eq!(c.nodes[f[0]].stored(crate::harness::BUCKET, KEY), None);

    // The holder of the hint loses power. The target is back before the holder is.
    c.restart(f[0], 0);
    assert_eq!(c.hints(f[0]), 1, "it is counted after a restart");
    reconnect(&mut c, p[2]);
    a_while(&mut c);
    reconnect(&mut c, f[0]);
    a_while(&mut c);
    assert_eq!(live(&c, p[2]), 1);
    assert_eq!(all_hints(&c), 0);
    assert!(c.nodes.iter().all(quorate_node::Node::is_idle));
}

/// The target takes longer to answer than the holder of the hint waits at first.
#[test]
fn a_slow_target_gets_its_hints() {
    let Stage {
        mut c,
        primaries: p,
        fallbacks: f,
    } = stage(4);
    disconnect(&mut c, p[2]);
    assert!(stored(&mut c, p[0], put(KEY, "v").with(w(3))));
    reconnect(&mut c, p[2]);
    c.run_with_delay(20 * SECOND, 3 * SECOND, |e| (e.from, e.to) == (p[2], f[0]));
    assert_eq!(all_hints(&c), 0);
}

/// One target does not answer, and the maximum number of its hints is in flight. Another target
/// still gets its hints.
#[test]
fn a_slow_target_does_not_hold_up_others() {
    let Stage {
        mut c,
        primaries: p,
        fallbacks: f,
    } = stage(4);
    let (slow, fast) = (p[1].min(p[2]), p[1].max(p[2]));
    for (target, bytes) in [(slow, 2 << 20), (fast, 1)] {
        let record = record_with(&[(foreign(1), &"v".repeat(bytes))], &[]);
        let mut message = c.merge(1, KEY, &record);
        if let Message::Replica(_, _, ReplicaRequest::Merge(merge)) = &mut message {
            merge.hint_for = Some(quorate_ring::NodeId(target as u64));
        }
        c.arrive(Envelope {
            from: p[0],
            to: f[0],
            message,
        });
    }
    assert_eq!(c.hints(f[0]), 2);
    c.run_with_delay(SECOND, 60 * SECOND, |e| (e.from, e.to) == (slow, f[0]));
    assert_eq!(c.hints(f[0]), 1, "{}", c.log);
    assert_eq!(live(&c, fast), 1);
}

#[test]
fn acknowledgements_come_from_distinct_nodes() {
    // Two primaries are down, and the only fallback can replace just one of them.
    let mut s = stage(4);
    disconnect(&mut s.c, s.primaries[1]);
    disconnect(&mut s.c, s.primaries[2]);
    let sent = s.c.wire.len();
    let three = s.c.ask(s.primaries[0], put(KEY, "v").with(w(3)));
    assert_eq!(
        refusal(s.c.answer_to(three)),
        &Refusal::Unavailable {
            needed: 3,
            answered: 2,
            regions: Vec::new(),
        }
    );
    assert_eq!(s.c.wire.len(), sent, "nothing was sent");
    assert!(stored(&mut s.c, s.primaries[0], put(KEY, "v").with(w(2))));
    // With one more node, three nodes can acknowledge.
    let mut s = stage(5);
    disconnect(&mut s.c, s.primaries[1]);
    disconnect(&mut s.c, s.primaries[2]);
    assert!(stored(&mut s.c, s.primaries[0], put(KEY, "v").with(w(3))));
    assert_eq!(
        (s.c.hints(s.fallbacks[0]), s.c.hints(s.fallbacks[1])),
        (1, 1)
    );
}

#[test]
fn fallbacks_count_for_w_and_dw_and_not_for_pw() {
    let mut s = stage(4);
    disconnect(&mut s.c, s.primaries[2]);
    let pw = |count| Options {
        pw: Some(Quorum::Count(count)),
        ..w(3)
    };
    let asked = s.c.ask(s.primaries[0], put(KEY, "v").with(pw(3)));
    assert_eq!(
        refusal(s.c.answer_to(asked)),
        &Refusal::Unavailable {
            needed: 3,
            answered: 2,
            regions: Vec::new(),
        }
    );
    assert!(stored(&mut s.c, s.primaries[0], put(KEY, "v").with(pw(2))));
    let dw = Options {
        dw: Some(Quorum::Count(3)),
        ..w(3)
    };
    assert!(stored(&mut s.c, s.primaries[0], put(KEY, "v").with(dw)));
    // A primary goes down during the write. The fallback does not count for `pw`.
    let late = s.c.ask(s.primaries[0], put(KEY, "v").with(pw(2)));
    disconnect(&mut s.c, s.primaries[1]);
    let answer = s.c.answer_to(late).cloned();
    assert!(
        matches!(&answer, Some(Answer::QuorumTimeout(timeout)) if timeout.may_have_written),
        "{answer:?}"
    );
}

#[test]
fn a_strict_write_asks_no_fallback() {
    let mut s = stage(4);
    disconnect(&mut s.c, s.primaries[2]);
    let strict = |count| Options {
        sloppy: Some(false),
        ..w(count)
    };
    let three = s.c.ask(s.primaries[0], put(KEY, "v").with(strict(3)));
    assert!(matches!(
        refusal(s.c.answer_to(three)),
        Refusal::Unavailable { .. }
    ));
    assert!(stored(
        &mut s.c,
        s.primaries[0],
        put(KEY, "v").with(strict(2))
    ));
    assert_eq!(all_hints(&s.c), 0);
    // The same applies if the bucket disables sloppy quorums.
    let changes = quorate_protocol::PropertyChanges {
        sloppy: Some(false),
        ..Default::default()
    };
    reconnect(&mut s.c, s.primaries[2]);
    let create = Request::Bucket(BucketRequest {
        bucket: crate::harness::BUCKET.to_owned(),
        action: BucketAction::Create(changes),
    });
    s.c.ask(s.primaries[0], create);
    s.c.settle();
    disconnect(&mut s.c, s.primaries[2]);
    assert!(stored(&mut s.c, s.primaries[0], put(KEY, "v")));
    assert_eq!(all_hints(&s.c), 0);
}

#[test]
fn a_fallback_replaces_a_primary_that_is_lost_during_a_write() {
    let mut s = stage(4);
    let write = s.c.ask(s.primaries[0], put(KEY, "v").with(w(3)));
    disconnect(&mut s.c, s.primaries[1]);
    s.c.settle();
    assert!(s.c.is_written(write));
    assert_eq!(s.c.hints(s.fallbacks[0]), 1);
}

#[test]
fn a_fallback_replaces_a_full_primary_but_no_overloaded_one() {
    let mut s = stage(4);
    s.c.free_bytes(s.primaries[1], 1);
    assert!(stored(&mut s.c, s.primaries[0], put(KEY, "v").with(w(3))));
    assert_eq!(s.c.hints(s.fallbacks[0]), 1);
    // The primary is reachable and rejects the hint. So the hint stays until the primary has space.
    a_while(&mut s.c);
    assert_eq!(s.c.hints(s.fallbacks[0]), 1);
    s.c.free_bytes(s.primaries[1], 1_000);
    a_while(&mut s.c);
    assert_eq!((all_hints(&s.c), live(&s.c, s.primaries[1])), (0, 1));

    let mut s = stage(4);
    let write = s.c.ask(s.primaries[0], put(KEY, "v").with(w(3)));
    let to = s.primaries[1];
    let at =
        s.c.wire
            .iter()
            .position(|e| e.to == to)
            .expect("it is asked");
    let Message::Replica(id, ..) = s.c.wire.remove(at).message else {
        panic!("not a merge");
    };
    let overloaded = Message::Reply(id, ReplicaReply::Refused(Refusal::Overloaded));
    let from = quorate_ring::NodeId(to as u64);
    s.c.input(
        s.primaries[0],
        quorate_node::Input::Message(from, overloaded),
    );
    assert!(matches!(
        s.c.answer_to(write),
        Some(Answer::QuorumTimeout(_))
    ));
    s.c.settle();
    assert_eq!(all_hints(&s.c), 0);
}

#[test]
fn a_fallback_with_too_many_hints_does_not_count_for_a_write() {
    let limits = Limits {
        hint_bytes_max: 200,
        ..Limits::default()
    };
    let mut s = stage_with(&["here"; 4], limits);
    disconnect(&mut s.c, s.primaries[2]);
    assert!(stored(&mut s.c, s.primaries[0], put(KEY, "v").with(w(3))));
    let long = "x".repeat(200);
    let three = s.c.ask(s.primaries[0], put(KEY, &long).with(w(3)));
    s.c.settle();
    let answer = s.c.answer_to(three).cloned();
    assert!(
        matches!(&answer, Some(Answer::QuorumTimeout(timeout))
            if timeout.needed == 3 && timeout.may_have_written),
        "{answer:?}"
    );
    assert!(stored(&mut s.c, s.primaries[0], put(KEY, &long).with(w(2))));
    // The fallback holds only the value that it has acknowledged. After the handoff it has space
    // for new hints.
    assert_eq!(s.c.hinted(s.fallbacks[0], KEY).live().len(), 1);
    reconnect(&mut s.c, s.primaries[2]);
    a_while(&mut s.c);
    assert_eq!(all_hints(&s.c), 0);
    disconnect(&mut s.c, s.primaries[2]);
    assert!(stored(&mut s.c, s.primaries[0], put(KEY, "w").with(w(3))));
}

#[test]
fn no_hints_are_stored_on_a_nearly_full_disk() {
    let mut s = stage(4);
    disconnect(&mut s.c, s.primaries[2]);
    s.c.free_bytes(s.fallbacks[0], 1);
    assert!(!stored(&mut s.c, s.primaries[0], put(KEY, "v").with(w(3))));
    assert_eq!(all_hints(&s.c), 0);
}

#[test]
fn the_number_of_pending_hint_writes_is_limited() {
    let limits = Limits {
        hint_writes_max: 1,
        ..Limits::default()
    };
    let mut s = stage_with(&["here"; 4], limits);
    disconnect(&mut s.c, s.primaries[2]);
    let p = s.primaries[0];
    let first = s.c.ask(p, put(KEY, "v").with(w(3)));
    let second = s.c.ask(p, put(KEY, "v").with(w(3)));
    assert_eq!(merges(&s.c, p, s.fallbacks[0]), 1);
    s.c.settle();
    assert!(s.c.is_written(first));
    assert!(matches!(
        s.c.answer_to(second),
        Some(Answer::QuorumTimeout(_))
    ));
    // The first write has finished, so the coordinator may request another hint.
    assert!(stored(&mut s.c, p, put(KEY, "v").with(w(3))));
}

#[test]
fn fallbacks_count_only_for_the_quorum_of_their_own_region() {
    let regions = ["eu", "eu", "eu", "eu", "us", "us", "us"];
    let mut s = stage_with(&regions, Limits::default());
    let eu = |nodes: &[usize]| -> Vec<usize> { nodes.iter().copied().filter(|n| *n < 4).collect() };
    let (mine, spare) = (eu(&s.primaries), eu(&s.fallbacks));
    assert_eq!((mine.len(), spare.len()), (3, 1));
    let each = Options {
        w: Some(Quorum::Each),
        ..Options::default()
    };
    disconnect(&mut s.c, mine[1]);
    disconnect(&mut s.c, mine[2]);
    // The remaining primary of the region and the region's fallback are enough.
    assert!(stored(&mut s.c, mine[0], put(KEY, "v").with(each)));
    assert_eq!(s.c.hints(spare[0]), 1);
    disconnect(&mut s.c, spare[0]);
    let asked = s.c.ask(mine[0], put(KEY, "v").with(each));
    assert!(matches!(
        refusal(s.c.answer_to(asked)),
        Refusal::Unavailable { .. }
    ));
}

// ---- Fallbacks as coordinators, and reads ----

#[test]
fn a_fallback_coordinates_while_all_primaries_are_down() {
    let Stage {
        mut c,
        primaries: p,
        fallbacks: f,
    } = stage(5);
    p.iter().for_each(|node| disconnect(&mut c, *node));
    let first = c.ask(f[0], put(KEY, "v"));
    c.settle();
    let seen = c.context_of(first);
    assert_eq!(c.hints(f[0]), 3, "it keeps it for each of them");
    assert_eq!(c.hints(f[1]), 1, "and this one for the second");
    let read = c.ask(f[1], get(KEY));
    c.settle();
    assert_eq!(c.shown(read), ["v"]);
    // Three replicas are too many, because only two nodes are up. A strict read fails because it
    // needs primaries.
    let three = c.ask(f[0], put(KEY, "v").with(w(3)));
    assert!(matches!(
        refusal(c.answer_to(three)),
        Refusal::Unavailable { .. }
    ));
    let strict = Options {
        sloppy: Some(false),
        ..Options::default()
    };
    let strict = c.ask(f[0], get(KEY).with(strict));
    assert!(matches!(
        refusal(c.answer_to(strict)),
        Refusal::Unavailable { .. }
    ));
    let second = c.ask(f[1], put(KEY, "w").having_seen(&seen));
    c.settle();
    assert!(c.is_written(second));
    // The fallbacks return the new value.
    let read = c.ask(f[0], get(KEY));
    c.settle();
    assert_eq!(c.shown(read), ["w"]);

    p.iter().for_each(|node| reconnect(&mut c, *node));
    a_while(&mut c);
    assert_eq!(all_hints(&c), 0);
    for node in p {
        let values: Vec<_> = c.record(node, KEY).live().to_vec();
        assert_eq!(values.len(), 1, "n{node}");
    }
    let gone = c.ask(f[0], delete(KEY));
    c.settle();
    assert_eq!(c.answer_to(gone), Some(&changed()));
}

/// No layout names the machine of this node. So its copy counts, even if another copy is on the
/// same machine.
#[test]
fn a_node_outside_the_layout_coordinates_while_all_primaries_are_down() {
    let mut c = Cluster::with_spares(&["here"; 6], 5, Limits::default());
    let primaries = c.replicas(KEY);
    primaries.iter().for_each(|node| disconnect(&mut c, *node));
    assert!(stored(&mut c, 5, put(KEY, "v").with(w(2))));
    assert_eq!(c.hints(5), 3, "it keeps the write for each primary");
    assert!(all_hints(&c) > 3, "and a fallback has the second copy");

    primaries.iter().for_each(|node| reconnect(&mut c, *node));
    a_while(&mut c);
    assert_eq!(all_hints(&c), 0);
    assert!(primaries.iter().all(|node| live(&c, *node) == 1));
}

#[test]
fn a_restarted_fallback_generates_new_dots() {
    let Stage {
        mut c,
        primaries: p,
        fallbacks: f,
    } = stage(5);
    p.iter().for_each(|node| disconnect(&mut c, *node));
    assert!(stored(&mut c, f[0], put(KEY, "v")));
    c.restart(f[0], 0);
    c.up(f[0], f[1]);
    assert!(stored(&mut c, f[0], put(KEY, "w").keeping_all()));
    let read = c.ask(f[0], get(KEY));
    c.settle();
    let mut shown = c.shown(read);
    shown.sort();
    assert_eq!(shown, ["v", "w"]);
}

#[test]
fn a_read_asks_fallbacks_only_if_too_few_primaries_are_up() {
    let Stage {
        mut c,
        primaries: p,
        fallbacks: f,
    } = stage(5);
    assert!(stored(&mut c, p[0], put(KEY, "old")));
    disconnect(&mut c, p[2]);
    let read = c.ask(p[0], get(KEY));
    assert!(c.wire.iter().all(|e| !f.contains(&e.to)));
    c.settle();
    assert_eq!(c.shown(read), ["old"]);

    // The new value is on a fallback, and on a primary that goes down as well.
    disconnect(&mut c, p[1]);
    let one = Options {
        w: Some(Quorum::Count(2)),
        ..Options::default()
    };
    let seen = c.context_of(read);
    assert!(stored(
        &mut c,
        p[0],
        put(KEY, "new").having_seen(&seen).with(one)
    ));
    disconnect(&mut c, p[0]);
    for fallback in &f {
        c.up(*fallback, p[1]);
        c.up(p[1], *fallback);
    }
    // No hint has been handed off yet.
    let hinted = f.iter().filter(|n| c.hints(**n) > 0).count();
    assert!(hinted > 0);
    let read = c.ask(p[1], get(KEY).with(r(3)).explained());
    c.settle();
    let (answer, explanation) = c.explained(read);
    let (siblings, _) = found(answer);
    assert_eq!(siblings.len(), 1, "the fallback's removal counts as well");
    let stood_in: Vec<_> = explanation
        .replicas
        .iter()
        .filter_map(|r| Some((r.node.clone(), r.fallback_for.clone()?)))
        .collect();
    assert_eq!(stood_in.len(), 2, "{explanation:?}");
    let pr = Options {
        pr: Some(Quorum::Count(2)),
        ..r(2)
    };
    let asked = c.ask(p[1], get(KEY).with(pr));
    assert!(matches!(
        refusal(c.answer_to(asked)),
        Refusal::Unavailable { .. }
    ));
    // Read repair did not write to the fallbacks.
    for node in f {
        assert_eq!(c.nodes[node].stored(crate::harness::BUCKET, KEY), None);
    }
}

#[test]
fn a_fallback_without_a_hint_does_not_count_for_a_read() {
    // Regression test: the primary's digest was compared with the empty answer of a fallback, and
    // the read returned "absent".
    let Stage {
        mut c,
        primaries: p,
        fallbacks: f,
    } = stage(5);
    assert!(stored(&mut c, p[0], put(KEY, "v").with(w(3))));
    disconnect(&mut c, p[2]);
    for coordinator in [p[0], p[1]] {
        let other = if coordinator == p[0] { p[1] } else { p[0] };
        let read = c.ask(coordinator, get(KEY).with(r(3)));
        // The answer of the fallback arrives before the digest of the other primary.
        while c.wire.iter().any(|e| e.to == f[0] || e.from == f[0]) {
            let at = c.wire.iter().position(|e| e.to == f[0] || e.from == f[0]);
            c.deliver_nth(at.expect("it is there"));
        }
        c.deliver(coordinator, other);
        c.settle();
        assert_eq!(c.shown(read), ["v"]);
    }
}

#[test]
fn the_explanation_names_fallbacks_and_their_primaries() {
    let mut s = stage(4);
    disconnect(&mut s.c, s.primaries[2]);
    let write =
        s.c.ask(s.primaries[0], put(KEY, "v").with(w(3)).explained());
    s.c.settle();
    let (_, explanation) = s.c.explained(write);
    let last = explanation.replicas.last().expect("four");
    assert_eq!(last.node, format!("n{}", s.fallbacks[0]));
    assert_eq!(last.fallback_for, Some(format!("n{}", s.primaries[2])));
    let steps: Vec<&str> = last.steps.iter().map(|s| s.what.as_str()).collect();
    assert_eq!(steps, ["sent the write to keep", "taken and synced"]);
}

#[test]
fn a_coordinating_fallback_is_in_its_own_explanation() {
    let Stage {
        mut c,
        primaries: p,
        fallbacks: f,
    } = stage(5);
    p.iter().for_each(|node| disconnect(&mut c, *node));
    let write = c.ask(f[0], put(KEY, "v").explained());
    c.settle();
    let (_, explanation) = c.explained(write);
    let stood_in: Vec<_> = explanation.replicas[3..]
        .iter()
        .map(|r| (r.node.clone(), r.fallback_for.clone().expect("a primary")))
        .collect();
    let name = |node: usize| format!("n{node}");
    assert_eq!(
        stood_in,
        [(name(f[0]), name(p[0])), (name(f[1]), name(p[1]))]
    );
    // A fallback that is asked later stores the same record as the first one.
    assert_eq!(c.hinted(f[0], KEY), c.hinted(f[1], KEY));
}

// ---- Handoff ----

/// A fallback holds a hint for the third primary, which is back. The handoff message is in flight.
fn during_handoff() -> Stage {
    let mut s = stage(4);
    disconnect(&mut s.c, s.primaries[2]);
    assert!(stored(&mut s.c, s.primaries[0], put(KEY, "v").with(w(3))));
    reconnect(&mut s.c, s.primaries[2]);
    s.c.pass(Duration::from_millis(1));
    assert_eq!(merges(&s.c, s.fallbacks[0], s.primaries[2]), 1);
    s
}

#[test]
fn a_hint_is_deleted_only_after_its_target_has_synced_it() {
    let Stage {
        mut c,
        primaries: p,
        fallbacks: f,
    } = during_handoff();
    c.deliver(f[0], p[2]);
    assert_eq!(c.hints(f[0]), 1, "it is not on disk yet");
    c.settle();
    assert_eq!((c.hints(f[0]), live(&c, p[2])), (0, 1));
}

#[test]
fn a_target_that_restarts_before_its_sync_gets_the_hint_again() {
    let Stage {
        mut c,
        primaries: p,
        fallbacks: f,
    } = during_handoff();
    c.deliver(f[0], p[2]);
    c.restart(p[2], 0);
    assert_eq!(live(&c, p[2]), 0);
    for other in (0..4).filter(|n| *n != p[2]) {
        c.down(other, p[2]);
    }
    reconnect(&mut c, p[2]);
    a_while(&mut c);
    assert_eq!((c.hints(f[0]), live(&c, p[2])), (0, 1));
}

#[test]
fn a_holder_that_restarts_during_the_handoff_repeats_it() {
    let Stage {
        mut c,
        primaries: p,
        fallbacks: f,
    } = during_handoff();
    c.deliver(f[0], p[2]);
    c.sync(p[2]);
    // The answer arrives after the holder's restart.
    c.restart(f[0], 0);
    c.settle();
    assert_eq!(c.hints(f[0]), 1);
    reconnect(&mut c, f[0]);
    a_while(&mut c);
    assert_eq!((c.hints(f[0]), live(&c, p[2])), (0, 1));
}

#[test]
fn a_handoff_without_an_answer_is_repeated() {
    let Stage {
        mut c,
        primaries: p,
        fallbacks: f,
    } = during_handoff();
    c.lose(f[0], p[2]);
    a_while(&mut c);
    assert_eq!((c.hints(f[0]), live(&c, p[2])), (0, 1));
}

#[test]
fn a_hint_that_changes_during_its_handoff_is_kept() {
    let Stage {
        mut c,
        primaries: p,
        fallbacks: f,
    } = during_handoff();
    // The coordinator loses its connection to the target again, and sends a second value to the
    // holder.
    c.down(p[0], p[2]);
    let write = c.ask(p[0], put(KEY, "w").keeping_all().with(w(3)));
    c.deliver(p[0], f[0]);
    c.sync(f[0]);
    c.deliver(f[0], p[2]);
    c.sync(p[2]);
    c.deliver(p[2], f[0]);
    assert_eq!(
        c.hints(f[0]),
        1,
        "the target has only the first of two values"
    );
    assert_eq!(live(&c, p[2]), 1);
    a_while(&mut c);
    assert!(c.is_written(write));
    assert_eq!((c.hints(f[0]), live(&c, p[2])), (0, 2));
}

#[test]
fn hints_of_a_dropped_bucket_are_deleted() {
    let drop = || {
        Request::Bucket(BucketRequest {
            bucket: crate::harness::BUCKET.to_owned(),
            action: BucketAction::Drop,
        })
    };
    // The holder learns of the drop while the target is down.
    let mut s = stage(4);
    disconnect(&mut s.c, s.primaries[2]);
    assert!(stored(&mut s.c, s.primaries[0], put(KEY, "v").with(w(3))));
    s.c.ask(s.primaries[0], drop());
    a_while(&mut s.c);
    assert_eq!(all_hints(&s.c), 0);
    // The target learns of the drop while the holder is down. The holder learns of it at the
    // handoff.
    let mut s = stage(4);
    disconnect(&mut s.c, s.primaries[2]);
    assert!(stored(&mut s.c, s.primaries[0], put(KEY, "v").with(w(3))));
    disconnect(&mut s.c, s.fallbacks[0]);
    reconnect(&mut s.c, s.primaries[2]);
    disconnect(&mut s.c, s.fallbacks[0]);
    s.c.ask(s.primaries[0], drop());
    a_while(&mut s.c);
    assert_eq!(all_hints(&s.c), 1);
    reconnect(&mut s.c, s.fallbacks[0]);
    a_while(&mut s.c);
    assert_eq!((all_hints(&s.c), live(&s.c, s.primaries[2])), (0, 0));
}

#[test]
fn the_handoff_keeps_to_its_byte_rate_and_ends() {
    let limits = Limits {
        background_bytes_per_second: 10_000,
        ..Limits::default()
    };
    let mut s = stage_with(&["here"; 4], limits);
    disconnect(&mut s.c, s.primaries[2]);
    let target = s.primaries[2];
    let value = "x".repeat(1_000);
    for i in 0..200 {
        assert!(stored(
            &mut s.c,
            s.primaries[0],
            put(&format!("k{i}"), &value)
        ));
    }
    // The limit applies to each node separately.
    let before = (0..4).map(|at| s.c.hints(at)).max().expect("four nodes");
    assert!(before > 40, "{before}");
    reconnect(&mut s.c, target);
    let mut took = 0;
    while all_hints(&s.c) > 0 {
        s.c.pass(Duration::from_millis(100));
        s.c.settle();
        took += 1;
        assert!(took < 600, "{} hints are left", all_hints(&s.c));
    }
    // The handoff takes a second for ten hints, except for the last slice of 32 hints.
    let least = (before - 32) as usize;
    assert!(
        took >= least,
        "{before} hints of 1 KB in {took} tenths of a second"
    );
    assert!(s.c.nodes.iter().all(quorate_node::Node::is_idle));
}
