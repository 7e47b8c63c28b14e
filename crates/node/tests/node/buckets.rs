//! Buckets are created, changed and dropped while some nodes miss the change.

use std::time::Duration;

use quorate_node::{BucketDefaults, Input, Limits};
use quorate_protocol::{
    Answer, BucketAction, BucketDescription, BucketKind, BucketRequest, List, PropertyChanges,
    Quorum, Refusal, Request,
};
use quorate_ring::NodeId;
use quorate_storage::Family;

use crate::harness::{
    BUCKET, Cluster, Envelope, With, absent, delete, get, is_written, put, r, refusal, w,
};

fn of(action: BucketAction) -> Request {
    Request::Bucket(BucketRequest {
        bucket: BUCKET.to_owned(),
        action,
    })
}

fn create(changes: PropertyChanges) -> Request {
    of(BucketAction::Create(changes))
}

/// Creates the bucket with default properties, so that a later drop takes effect at once.
pub(crate) fn created(c: &mut Cluster) {
    done(c, 0, create(PropertyChanges::default()));
}

fn with_r(count: u8) -> PropertyChanges {
    PropertyChanges {
        r: Some(Quorum::Count(count)),
        ..PropertyChanges::default()
    }
}

/// A cluster whose nodes synchronise their bucket tables.
fn cluster(nodes: usize) -> Cluster {
    let mut c = Cluster::of(nodes);
    c.compares_tables = true;
    c
}

fn done(c: &mut Cluster, at: usize, request: Request) -> Answer {
    let caller = c.ask(at, request);
    c.settle();
    // Background scans run in slices, so let some time pass.
    for _ in 0..50 {
        if c.answer_to(caller).is_none() {
            c.pass(Duration::from_millis(1));
            c.settle();
        }
    }
    c.answer_to(caller).expect("an answer").clone()
}

fn described(answer: &Answer) -> &BucketDescription {
    match answer {
        Answer::Bucket(bucket) => bucket,
        other => panic!("not a bucket: {other:?}"),
    }
}

/// Disconnects a node from all others. Messages from and to it are lost.
fn disconnect(c: &mut Cluster, who: usize) {
    c.wire.retain(|e| e.from != who && e.to != who);
    for other in (0..c.nodes.len()).filter(|o| *o != who) {
        c.down(other, who);
        c.down(who, other);
    }
}

fn reconnect(c: &mut Cluster, who: usize) {
    for other in (0..c.nodes.len()).filter(|o| *o != who) {
        c.up(other, who);
        c.up(who, other);
    }
}

#[test]
fn a_bucket_that_was_never_created_has_the_defaults() {
    let mut c = cluster(3);
    let shown = done(&mut c, 1, of(BucketAction::Show));
    let bucket = described(&shown);
    assert!(!bucket.created);
    assert_eq!(
        (bucket.n, &*bucket.r, bucket.generation),
        (3, "local_quorum", 0)
    );
    // Clients have written to it, so it is listed.
    let listed = done(&mut c, 0, Request::Buckets);
    assert_eq!(listed, Answer::Buckets(vec![bucket.clone()]));
}

#[test]
fn a_created_bucket_has_its_properties_on_every_node() {
    let mut c = cluster(3);
    let created = done(&mut c, 0, create(with_r(1)));
    assert!(described(&created).created);
    for at in 0..3 {
        let shown = done(&mut c, at, of(BucketAction::Show));
        assert_eq!(described(&shown), described(&created), "n{at}");
    }
    // A get now asks one replica, as the bucket's properties say. An option of the request still
    // has priority.
    done(&mut c, 0, put("k", "v"));
    disconnect(&mut c, 1);
    disconnect(&mut c, 2);
    let one = c.ask(0, get("k"));
    assert_eq!(c.shown(one), ["v"]);
    let two = c.ask(0, get("k").with(r(2)));
    assert!(matches!(
        refusal(c.answer_to(two)),
        Refusal::Unavailable { .. }
    ));
}

#[test]
fn invalid_bucket_changes_are_refused_and_change_nothing() {
    let mut c = cluster(3);
    let update = |changes| of(BucketAction::Update(changes));
    let not_there = done(&mut c, 0, update(with_r(1)));
    assert!(matches!(refusal(Some(&not_there)), Refusal::NotFound(_)));
    let created = done(&mut c, 0, create(with_r(1)));
    let again = done(&mut c, 1, create(with_r(1)));
    assert!(matches!(refusal(Some(&again)), Refusal::ConditionFailed(_)));
    for (changes, says) in [
        (
            PropertyChanges {
                w: Some(Quorum::Count(4)),
                ..PropertyChanges::default()
            },
            "w=4",
        ),
        (with_r(0), "r=0"),
        (
            PropertyChanges {
                max_siblings: Some(0),
                ..PropertyChanges::default()
            },
            "max_siblings=0",
        ),
        (
            PropertyChanges {
                regions: Some(vec!["mars".to_owned()]),
                ..PropertyChanges::default()
            },
            "no region 'mars'",
        ),
    ] {
        let refused = done(&mut c, 2, update(changes));
        let Refusal::Impossible(why) = refusal(Some(&refused)) else {
            panic!("{refused:?}");
        };
        assert!(why.contains(says), "{why}");
    }
    let elsewhere = PropertyChanges {
        regions: Some(vec!["mars".to_owned()]),
        ..PropertyChanges::default()
    };
    let wide = PropertyChanges {
        n: Some(4),
        ..PropertyChanges::default()
    };
    for (changes, says) in [(elsewhere, "no region 'mars'"), (wide, "n=4")] {
        let request = Request::Bucket(BucketRequest {
            bucket: "other".to_owned(),
            action: BucketAction::Create(changes),
        });
        let refused = done(&mut c, 0, request);
        let Refusal::Impossible(why) = refusal(Some(&refused)) else {
            panic!("{refused:?}");
        };
        assert!(why.contains(says), "{why}");
    }
    for at in 0..3 {
        let shown = done(&mut c, at, of(BucketAction::Show));
        assert_eq!(described(&shown), described(&created));
    }
}

#[test]
fn a_reused_bucket_name_shows_no_old_data() {
    for asked_first in 0..3 {
        let mut c = cluster(3);
        done(&mut c, 0, put("k", "old").with(w(3)));
        disconnect(&mut c, 2);
        let dropped = done(&mut c, 0, of(BucketAction::Drop));
        assert_eq!(described(&dropped).generation, 1);
        done(&mut c, 1, put("other", "new"));
        // The node is back and receives a request before it has learnt of the drop.
        reconnect(&mut c, 2);
        c.wire.clear();
        for at in [asked_first, 2] {
            let got = c.ask(at, get("k"));
            c.settle();
            assert_eq!(c.answer_to(got), Some(&absent()), "n{at}");
        }
        // After it has learnt of the drop, it gives the same answer alone.
        disconnect(&mut c, 2);
        let alone = c.ask(2, get("k").with(r(1)));
        assert_eq!(c.answer_to(alone), Some(&absent()));
    }
}

/// All three nodes hold a value of `k`, and n2 has missed the drop of the bucket.
fn with_a_node_that_missed_a_drop() -> Cluster {
    let mut c = cluster(3);
    done(&mut c, 0, put("k", "old").with(w(3)));
    disconnect(&mut c, 2);
    done(&mut c, 0, of(BucketAction::Drop));
    reconnect(&mut c, 2);
    c.wire.clear();
    c
}

#[test]
fn a_put_by_a_node_that_missed_a_drop_has_an_unknown_outcome() {
    let mut c = with_a_node_that_missed_a_drop();
    let Answer::QuorumTimeout(timeout) = done(&mut c, 2, put("k", "lost")) else {
        panic!("it was acknowledged to a quorum that knows of the drop");
    };
    assert!(timeout.may_have_written);
    let stored = done(&mut c, 2, put("k", "new"));
    assert!(is_written(&stored), "{stored:?}");
    for at in 0..3 {
        let got = c.ask(at, get("k").with(r(3)));
        c.settle();
        assert_eq!(c.shown(got), ["new"], "n{at}");
    }
}

/// The get cannot be repeated as it is, because it was checked for the old kind. Its client was
/// told that the quorum was missed, and did not ask again (seed 11015038 of `handovers`).
#[test]
fn a_get_by_a_node_that_missed_a_new_kind_is_refused() {
    let mut c = cluster(3);
    disconnect(&mut c, 2);
    let lww = PropertyChanges {
        kind: Some(BucketKind::Lww),
        ..PropertyChanges::default()
    };
    assert_eq!(described(&done(&mut c, 0, create(lww))).generation, 1);
    reconnect(&mut c, 2);
    c.wire.clear();
    let first = done(&mut c, 2, get("k"));
    let is_refused = matches!(first, Answer::Refused(Refusal::BucketChanged(_)));
    assert!(is_refused, "{first:?}");
    assert_eq!(done(&mut c, 2, get("k")), absent());
}

/// The coordinator learns of the drop before enough replicas have acknowledged the put. Regression
/// test for seed 9896254.
#[test]
fn a_put_during_a_drop_has_an_unknown_outcome() {
    let mut c = cluster(3);
    let write = c.ask(0, put("k", "lost").with(w(2)));
    c.deliver(0, 1);
    c.sync(1);
    let is_reply = |e: &Envelope| e.from == 1 && e.to == 0;
    let at = c.wire.iter().position(is_reply).expect("it has taken it");
    let taken = c.wire.remove(at);
    c.lose(0, 2);
    done(&mut c, 2, of(BucketAction::Drop));
    assert_eq!(c.answer_to(write), None);
    c.arrive(taken);
    c.settle();
    let answer = c.answer_to(write);
    assert!(
        matches!(answer, Some(Answer::QuorumTimeout(timeout)) if timeout.may_have_written),
        "{answer:?}"
    );
}

/// A listing must not return values of the old generation with contexts for the new one. A delete
/// with such a context left a tombstone that no other replica confirmed, so it stayed forever.
/// Regression test for seed 17700568 of the profile `short`.
#[test]
fn a_listing_during_a_drop_is_refused() {
    let mut c = cluster(3);
    done(&mut c, 0, put("k", "old").with(w(3)));
    let listing = c.ask(
        0,
        Request::List(List {
            bucket: BUCKET.to_owned(),
            limit: 10,
            values: true,
            ..List::default()
        }),
    );
    c.deliver(0, 1);
    c.pass(Duration::from_millis(10)); // both nodes scan
    let is_reply = |e: &Envelope| e.from == 1 && e.to == 0;
    let at = c.wire.iter().position(is_reply).expect("it has scanned");
    let scanned = c.wire.remove(at);
    done(&mut c, 2, of(BucketAction::Drop));
    assert_eq!(c.answer_to(listing), None);
    c.arrive(scanned);
    c.settle();
    let answer = c.answer_to(listing);
    assert!(
        matches!(answer, Some(Answer::Refused(Refusal::BucketChanged(_)))),
        "{answer:?}"
    );
}

#[test]
fn a_second_drop_starts_another_generation() {
    let mut c = cluster(3);
    created(&mut c);
    // The first drop reaches only its coordinator. That node then writes into the new generation.
    let first = c.ask(0, of(BucketAction::Drop));
    c.wire.clear();
    c.compares_tables = true;
    let between = done(&mut c, 0, put("k", "between").with(w(3)));
    assert!(is_written(&between), "{between:?}");
    c.wire.clear();
    // The second operator's node only knows of the first drop because of that write.
    let second = done(&mut c, 1, of(BucketAction::Drop));
    assert_eq!(described(&second).generation, 2);
    for at in 0..3 {
        let got = c.ask(at, get("k"));
        c.settle();
        assert_eq!(c.answer_to(got), Some(&absent()), "n{at}");
    }
    assert!(!matches!(c.answer_to(first), Some(Answer::Bucket(_))));
}

/// A node must not use a new generation before it knows the entry of the bucket table. Regression
/// test for seed 9512235. The only node with the new entry was lost, and the bucket could not be
/// used any more.
#[test]
fn a_generation_is_not_used_before_its_entry_is_known() {
    let mut c = cluster(3);
    created(&mut c);
    done(&mut c, 0, put("k", "old").with(w(3)));
    c.ask(0, of(BucketAction::Drop));
    c.wire.clear();
    c.compares_tables = true;
    // n0 sends a value of the new generation to the others. It is lost before it can send them the
    // entry of the bucket table.
    c.ask(0, put("k", "new").with(w(3)));
    c.lose_bucket_tables();
    for at in [1, 2] {
        c.deliver(0, at);
    }
    disconnect(&mut c, 0);
    for at in [1, 2] {
        let got = c.ask(at, get("k"));
        c.settle();
        assert_eq!(c.shown(got), ["old"], "n{at}");
        let stored = done(&mut c, at, put("k2", "later"));
        assert!(is_written(&stored), "{stored:?}");
    }
}

/// A replica must not report a key of a new generation as absent before the generation is on its
/// disk, because it could forget the generation in a crash.
#[test]
fn a_read_in_a_new_generation_waits_for_the_disk() {
    let mut c = with_a_node_that_missed_a_drop();
    c.compares_tables = true;
    let got = c.ask(0, get("k").with(r(3)));
    c.deliver(0, 1);
    c.deliver(1, 0);
    // n2 receives the read, asks for the bucket table and receives it.
    c.deliver(0, 2);
    c.deliver(2, 0);
    c.deliver(0, 2);
    assert!(c.wire.iter().all(|e| e.from != 2), "n2 answers too early");
    c.write(2);
    c.deliver(2, 0);
    assert_eq!(c.answer_to(got), Some(&absent()));
}

#[test]
fn a_dropped_bucket_is_purged_also_after_a_restart() {
    let limits = Limits {
        slice_units: 30,
        ..Limits::default()
    };
    let mut c = Cluster::with(&["here"; 3], BucketDefaults::default(), limits);
    for i in 0..300 {
        done(&mut c, 0, put(&format!("k{i}"), "v").with(w(3)));
    }
    done(&mut c, 0, of(BucketAction::Drop));
    done(&mut c, 0, put("k1", "new").with(w(3)));
    c.restart(2, 0);
    let records = |c: &Cluster, at: usize| {
        let all = c.nodes[at].storage();
        all.scan(Family::Records, b"", None, usize::MAX)
            .unwrap()
            .len()
    };
    assert!(records(&c, 1) > 200);
    for _ in 0..200 {
        c.pass(Duration::from_millis(1));
        c.settle();
    }
    for at in 0..3 {
        assert_eq!(records(&c, at), 1, "n{at}");
        let rows = c.nodes[at]
            .storage()
            .scan(Family::Meta, b"purge/", Some(b"purge0"), 9);
        assert_eq!(rows.unwrap().len(), 0, "n{at}");
    }
}

#[test]
fn a_delete_whose_bucket_is_dropped_while_it_reads_is_refused() {
    let mut c = cluster(3);
    created(&mut c);
    done(&mut c, 0, put("k", "old").with(w(3)));
    let deleting = c.ask(0, delete("k"));
    // The record of n1 is in flight when the drop arrives through n2.
    c.deliver(0, 1);
    let dropping = c.ask(2, of(BucketAction::Drop));
    c.deliver(2, 0);
    c.settle();
    assert!(matches!(
        refusal(c.answer_to(deleting)),
        Refusal::BucketChanged(_)
    ));
    assert_eq!(described(c.answer_to(dropping).unwrap()).generation, 1);
}

#[test]
fn contexts_of_an_old_generation_are_refused() {
    let mut c = cluster(3);
    done(&mut c, 0, put("k", "old"));
    let read = c.ask(0, get("k"));
    c.settle();
    let context = c.context_of(read);
    done(&mut c, 0, of(BucketAction::Drop));
    let refused = done(&mut c, 0, put("k", "new").having_seen(&context));
    assert!(matches!(refusal(Some(&refused)), Refusal::BadContext(_)));
}

#[test]
fn a_drop_needs_a_majority_of_each_partition() {
    let mut c = cluster(3);
    done(&mut c, 0, put("k", "v"));
    disconnect(&mut c, 0);
    let alone = c.ask(0, of(BucketAction::Drop));
    assert!(matches!(
        refusal(c.answer_to(alone)),
        Refusal::Unavailable { .. }
    ));
    // The rejected drop has changed nothing.
    reconnect(&mut c, 0);
    c.settle();
    let got = c.ask(0, get("k"));
    c.settle();
    assert_eq!(c.shown(got), ["v"]);
}

#[test]
fn a_drop_without_a_majority_has_an_unknown_outcome() {
    let mut c = cluster(3);
    created(&mut c);
    done(&mut c, 0, put("k", "v").with(w(3)));
    let dropping = c.ask(0, of(BucketAction::Drop));
    disconnect(&mut c, 0);
    let Some(Answer::QuorumTimeout(timeout)) = c.answer_to(dropping) else {
        panic!("{:?}", c.answer_to(dropping));
    };
    assert!(timeout.may_have_written);
    reconnect(&mut c, 0);
    c.settle();
    for at in 0..3 {
        let shown = done(&mut c, at, of(BucketAction::Show));
        assert_eq!(described(&shown).generation, 1, "n{at}");
    }
}

#[test]
fn concurrent_changes_end_with_the_same_bucket_table() {
    let mut c = cluster(3);
    created(&mut c);
    let update = |changes| of(BucketAction::Update(changes));
    let one = c.ask(0, update(with_r(1)));
    let two = c.ask(1, update(with_r(3)));
    let three = c.ask(2, of(BucketAction::Drop));
    c.settle();
    let first = described(&done(&mut c, 0, of(BucketAction::Show))).clone();
    assert_eq!(first.generation, 1);
    for at in 1..3 {
        let shown = done(&mut c, at, of(BucketAction::Show));
        assert_eq!(described(&shown), &first, "n{at}");
    }
    for caller in [one, two] {
        // The update succeeded before the drop, or was rejected because the bucket did not exist
        // any more.
        match c.answer_to(caller) {
            Some(Answer::Bucket(_) | Answer::Refused(Refusal::NotFound(_))) => {}
            other => panic!("{other:?}"),
        }
    }
    assert!(matches!(c.answer_to(three), Some(Answer::Bucket(_))));
}

#[test]
fn concurrent_updates_are_both_applied() {
    let mut c = cluster(3);
    created(&mut c);
    let one = c.ask(0, of(BucketAction::Update(with_r(1))));
    let other = PropertyChanges {
        max_siblings: Some(5),
        ..PropertyChanges::default()
    };
    let two = c.ask(1, of(BucketAction::Update(other)));
    c.settle();
    assert!(matches!(c.answer_to(one), Some(Answer::Bucket(_))));
    assert!(matches!(c.answer_to(two), Some(Answer::Bucket(_))));
    let shown = done(&mut c, 2, of(BucketAction::Show));
    let bucket = described(&shown);
    // One of the changes was proposed again on top of the other.
    assert_eq!((bucket.max_siblings, &*bucket.r), (5, "1"));
}

#[test]
fn the_bucket_table_survives_a_restart() {
    let mut c = cluster(3);
    done(&mut c, 0, put("k", "old").with(w(3)));
    done(&mut c, 0, of(BucketAction::Drop));
    done(&mut c, 0, create(with_r(1)));
    for at in 0..3 {
        c.restart(at, 0);
        let shown = done(&mut c, at, of(BucketAction::Show));
        let bucket = described(&shown);
        assert_eq!(
            (bucket.generation, bucket.created, &*bucket.r),
            (1, true, "1")
        );
        let got = c.ask(at, get("k"));
        assert_eq!(c.answer_to(got), Some(&absent()));
    }
}

#[test]
fn bucket_tables_are_compared_periodically() {
    let mut c = cluster(3);
    created(&mut c);
    let dropping = c.ask(0, of(BucketAction::Drop));
    // The message to n2 is lost, and no node notices.
    c.lose(0, 2);
    c.settle();
    assert!(matches!(c.answer_to(dropping), Some(Answer::Bucket(_))));
    let shown = done(&mut c, 2, of(BucketAction::Show));
    assert_eq!(described(&shown).generation, 0);
    for _ in 0..3 {
        c.pass(Duration::from_secs(10));
        c.settle();
    }
    let shown = done(&mut c, 2, of(BucketAction::Show));
    assert_eq!(described(&shown).generation, 1);
}

#[test]
fn a_new_replica_set_needs_an_empty_bucket() {
    let mut c = cluster(5);
    let two = PropertyChanges {
        n: Some(2),
        ..PropertyChanges::default()
    };
    let created = done(&mut c, 0, create(two.clone()));
    let bucket = described(&created);
    assert_eq!((bucket.n, bucket.generation), (2, 1));
    done(&mut c, 0, put("k", "v"));
    let holders = (0..5)
        .filter(|at| c.nodes[*at].stored(BUCKET, "k").is_some())
        .count();
    assert_eq!(holders, 2);
    for at in 0..5 {
        let got = c.ask(at, get("k"));
        c.settle();
        assert_eq!(c.shown(got), ["v"], "n{at}");
    }
    let full = Request::Bucket(BucketRequest {
        bucket: "full".to_owned(),
        action: BucketAction::Create(two),
    });
    // A single key on any node is enough. This one is not on the node that receives the request.
    let key = c.key_not_on(3);
    done(&mut c, 0, put(&key, "v").in_bucket("full"));
    let refused = done(&mut c, 3, full);
    assert!(
        matches!(refusal(Some(&refused)), Refusal::Conflict(_)),
        "{refused:?}"
    );
}

#[test]
fn a_node_with_a_failed_disk_accepts_no_bucket_change() {
    let mut c = cluster(3);
    c.input(1, Input::DiskFailed("why".to_owned()));
    let created = done(&mut c, 0, create(with_r(1)));
    assert!(matches!(created, Answer::Bucket(_)));
    let refused = done(&mut c, 1, create(with_r(1)));
    assert!(matches!(
        refusal(Some(&refused)),
        Refusal::DiskFailed(_) | Refusal::ConditionFailed(_) | Refusal::Unavailable { .. }
    ));
    c.input(0, Input::Down(NodeId(1)));
}

/// A node whose disk has failed does not answer reads in a generation that it cannot store. It
/// still answers reads in all other buckets.
#[test]
fn a_node_with_a_failed_disk_reads_only_known_generations() {
    let mut c = cluster(3);
    done(&mut c, 0, put("k", "v").with(w(3)));
    c.disks[1].fail_next_sync();
    let failing = c.ask(1, put("other", "w").with(w(3)));
    c.settle();
    assert!(c.nodes[1].ready().is_err(), "{:?}", c.answer_to(failing));
    done(&mut c, 0, create(with_r(2)));
    let bucket = "another".to_owned();
    let action = BucketAction::Drop;
    done(&mut c, 0, Request::Bucket(BucketRequest { bucket, action }));
    disconnect(&mut c, 1);
    let read = c.ask(1, get("k").with(r(1)));
    assert_eq!(c.shown(read), ["v"]);
    reconnect(&mut c, 1);
    done(&mut c, 0, of(BucketAction::Drop));
    disconnect(&mut c, 1);
    let read = c.ask(1, get("k").with(r(1)));
    c.settle();
    assert!(!matches!(c.answer_to(read), Some(Answer::Keys(_))));
}

#[test]
fn an_acknowledged_change_is_not_lost_to_a_concurrent_one() {
    let mut c = cluster(3);
    created(&mut c);
    // The messages of n0's change are delayed. Meanwhile n1 and n2 acknowledge another change.
    let slow = c.ask(0, of(BucketAction::Update(with_r(1))));
    let held = std::mem::take(&mut c.wire);
    let other = PropertyChanges {
        max_siblings: Some(5),
        ..PropertyChanges::default()
    };
    let quick = c.ask(1, of(BucketAction::Update(other)));
    c.lose(1, 0);
    c.settle();
    assert!(matches!(c.answer_to(quick), Some(Answer::Bucket(_))));
    c.wire = held;
    c.settle();
    assert!(matches!(c.answer_to(slow), Some(Answer::Bucket(_))));
    for at in 0..3 {
        let shown = done(&mut c, at, of(BucketAction::Show));
        let bucket = described(&shown);
        assert_eq!((bucket.max_siblings, &*bucket.r), (5, "1"), "n{at}");
    }
}

#[test]
fn a_change_from_an_old_generation_does_not_drop_the_new_one() {
    let mut c = cluster(5);
    let five = PropertyChanges {
        n: Some(5),
        ..PropertyChanges::default()
    };
    done(&mut c, 0, create(five.clone()));
    disconnect(&mut c, 4);
    let dropped = done(&mut c, 0, of(BucketAction::Drop));
    assert_eq!(described(&dropped).generation, 2);
    done(&mut c, 0, put("k", "v"));
    reconnect(&mut c, 4);
    c.wire.clear();
    // For n4 the bucket still has five replicas, so this request only changes `r`.
    let changes = PropertyChanges {
        r: Some(Quorum::Count(1)),
        ..five
    };
    let changed = done(&mut c, 4, of(BucketAction::Set(changes)));
    assert!(matches!(changed, Answer::QuorumTimeout(_)), "{changed:?}");
    for at in 0..5 {
        let got = c.ask(at, get("k"));
        c.settle();
        assert_eq!(c.shown(got), ["v"], "n{at}");
    }
}

#[test]
fn one_of_two_concurrent_creates_has_an_unknown_outcome() {
    let mut c = cluster(3);
    let one = c.ask(0, create(with_r(1)));
    let held = std::mem::take(&mut c.wire);
    let two = c.ask(1, create(with_r(3)));
    c.lose(1, 0);
    c.settle();
    assert!(matches!(c.answer_to(two), Some(Answer::Bucket(_))));
    c.wire = held;
    c.settle();
    assert!(
        matches!(c.answer_to(one), Some(Answer::QuorumTimeout(u)) if u.may_have_written),
        "{:?}",
        c.answer_to(one)
    );
    for _ in 0..6 {
        c.pass(Duration::from_secs(10));
        c.settle();
    }
    let first = described(&done(&mut c, 0, of(BucketAction::Show))).clone();
    for at in 1..3 {
        let shown = done(&mut c, at, of(BucketAction::Show));
        assert_eq!(described(&shown), &first, "n{at}");
    }
}
