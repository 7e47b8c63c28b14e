//! Buckets are created, changed and dropped while some nodes miss the change.

use quorate_node::Input;
use quorate_protocol::{
    BucketAction, BucketKind, ChangeBlocker, ListRequest, PropertyChanges, Quorum, Rejection,
    Request, Response,
};
use quorate_storage::Family;

use crate::harness::*;

fn of(action: BucketAction) -> Request {
    bucket(BUCKET, action)
}

fn create(changes: PropertyChanges) -> Request {
    of(BucketAction::Create(changes))
}

fn with_r(count: u8) -> PropertyChanges {
    properties(|p| p.r = Some(Quorum::Count(count)))
}

#[test]
fn a_bucket_that_was_never_created_has_the_defaults() {
    let mut c = Cluster::of(3).comparing_tables();
    let bucket = c.manage(1, BucketAction::Show);
    assert!(!bucket.created);
    assert_eq!(
        (bucket.n, &*bucket.r, bucket.generation),
        (3, "local_quorum", 0)
    );
    // Clients have written to it, so it is listed.
    let listed = c.call(0, Request::Buckets);
    assert_eq!(listed, Response::Buckets(vec![bucket.clone()]));
}

#[test]
fn a_created_bucket_has_its_properties_on_every_node() {
    let mut c = Cluster::of(3).comparing_tables();
    let created = c.call_and_wait(0, create(with_r(1)));
    assert!(created.bucket().created);
    for at in 0..3 {
        assert_eq!(c.manage(at, BucketAction::Show), created.bucket(), "n{at}");
    }
    // A get now asks one replica, as the bucket's properties say. An option of the request still
    // has priority.
    c.store(0, put("k", "v"));
    c.close_links(1);
    c.close_links(2);
    let one = c.submit(0, get("k"));
    assert_eq!(c.returned_values(one), ["v"]);
    let rejected = c.rejected_immediately(0, get("k").with(r(2)));
    assert_matches!(rejected, Rejection::Unavailable { .. });
}

#[test]
fn invalid_bucket_changes_are_rejected_and_change_nothing() {
    let mut c = Cluster::of(3).comparing_tables();
    let update = |changes| of(BucketAction::Update(changes));
    assert_matches!(c.rejected(0, update(with_r(1))), Rejection::NotFound(_));
    let created = c.call_and_wait(0, create(with_r(1)));
    let again = c.call_and_wait(1, create(with_r(1)));
    assert_matches!(again.rejection(), Rejection::ConditionFailed(_));
    for (changes, says) in [
        (properties(|p| p.w = Some(Quorum::Count(4))), "w=4"),
        (with_r(0), "r=0"),
        (properties(|p| p.max_siblings = Some(0)), "max_siblings=0"),
    ] {
        assert_contains(
            &c.call(2, update(changes))
                .rejection_message(Rejection::InvalidArgument),
            says,
        );
    }
    let elsewhere = properties(|p| p.regions = Some(vec!["mars".to_owned()]));
    let moved = c.call(2, update(elsewhere.clone()));
    assert_contains(
        &moved.rejection_message(Rejection::Conflict),
        "belongs to 'default'",
    );
    let wide = properties(|p| p.n = Some(4));
    for (changes, says) in [(elsewhere, "unknown region 'mars'"), (wide, "n=4")] {
        let request = bucket("other", BucketAction::Create(changes));
        assert_contains(
            &c.call(0, request)
                .rejection_message(Rejection::InvalidArgument),
            says,
        );
    }
    for at in 0..3 {
        assert_eq!(c.manage(at, BucketAction::Show), created.bucket());
    }
}

#[test]
fn a_reused_bucket_name_shows_no_old_data() {
    for asked_first in 0..3 {
        let mut c = Cluster::of(3).comparing_tables();
        c.store(0, put("k", "old").with(w(3)));
        c.close_links(2);
        assert_eq!(c.manage(0, BucketAction::Drop).generation, 1);
        c.store(1, put("other", "new"));
        // The node is back and receives a request before it has learned of the drop.
        c.open_links(2);
        c.wire.clear();
        for at in [asked_first, 2] {
            assert_eq!(c.call(at, get("k")), absent(), "n{at}");
        }
        // After it has learned of the drop, it gives the same response alone.
        c.close_links(2);
        let alone = c.submit(2, get("k").with(r(1)));
        assert_eq!(c.response_to(alone), Some(&absent()));
    }
}

/// All three nodes hold a value of `k`, and n2 has missed the drop of the bucket.
fn with_a_node_that_missed_a_drop() -> Cluster {
    let mut c = Cluster::of(3).comparing_tables();
    c.store(0, put("k", "old").with(w(3)));
    c.close_links(2);
    c.call(0, drop_bucket());
    c.open_links(2);
    c.wire.clear();
    c
}

#[test]
fn a_put_by_a_node_that_missed_a_drop_has_an_unknown_outcome() {
    let mut c = with_a_node_that_missed_a_drop();
    // Without a context, the reconnected node would read first, and learn of the drop in time.
    let lost = put("k", "lost").with_empty_context();
    assert!(c.call(2, lost).timeout().may_have_written);
    c.store(2, put("k", "new"));
    for at in 0..3 {
        assert_eq!(c.read(at, get("k").with(r(3))), ["new"], "n{at}");
    }
}

/// The get cannot be repeated as it is, because it was checked for the old kind. Its client was
/// told that the quorum was missed, and did not ask again (seed 11015038 of `restarts`).
#[test]
fn a_get_by_a_node_that_missed_a_new_kind_is_rejected() {
    let mut c = Cluster::of(3).comparing_tables();
    c.close_links(2);
    let lww = with_kind(BucketKind::Lww);
    assert!(c.call_and_wait(0, create(lww)).bucket().generation > 0);
    c.open_links(2);
    c.wire.clear();
    assert_matches!(c.rejected(2, get("k")), Rejection::BucketChanged(_));
    assert_eq!(c.call(2, get("k")), absent());
}

/// The coordinator learns of the drop before enough replicas have acknowledged the put. Regression
/// test for seed 9896254.
#[test]
fn a_put_during_a_drop_has_an_unknown_outcome() {
    let mut c = Cluster::of(3).comparing_tables();
    let write = c.submit(0, put("k", "lost").with(w(2)));
    c.deliver(0, 1);
    c.sync(1);
    let taken = c.take_oldest(1, 0);
    c.lose(0, 2);
    c.call(2, drop_bucket());
    assert_eq!(c.response_to(write), None);
    c.arrive(taken);
    c.settle();
    assert!(c.timeout(write).may_have_written);
}

/// A listing must not return values of the old generation with contexts for the new one. A delete
/// with such a context left a tombstone that no other replica confirmed, so it stayed forever.
/// Regression test for seed 17700568 of the profile `short`.
#[test]
fn a_listing_during_a_drop_is_rejected() {
    let mut c = Cluster::of(3).comparing_tables();
    c.store(0, put("k", "old").with(w(3)));
    let with_values = ListRequest {
        values: true,
        ..list("", 10)
    };
    let listing = c.submit(0, Request::List(with_values));
    c.deliver(0, 1);
    c.pass(10 * MS); // both nodes scan
    let scanned = c.take_oldest(1, 0);
    c.call(2, drop_bucket());
    assert_eq!(c.response_to(listing), None);
    c.arrive(scanned);
    c.settle();
    assert_matches!(c.rejection(listing), Rejection::BucketChanged(_));
}

#[test]
fn a_second_drop_starts_another_generation() {
    let mut c = Cluster::of(3).comparing_tables();
    // The first drop reaches only its coordinator. That node then writes into the new generation.
    let first = c.submit(0, drop_bucket());
    c.wire.clear();

    c.store(0, put("k", "between").with(w(3)));
    c.wire.clear();
    // The second operator's node only knows of the first drop because of that write.
    assert_eq!(c.manage(1, BucketAction::Drop).generation, 2);
    for at in 0..3 {
        assert_eq!(c.call(at, get("k")), absent(), "n{at}");
    }
    assert!(!matches!(c.response_to(first), Some(Response::Bucket(_))));
}

/// A node must not use a new generation before it knows the entry of the bucket table. Regression
/// test for seed 9512235. The only node with the new entry was lost, and the bucket could not be
/// used any more.
#[test]
fn a_generation_is_not_used_before_its_entry_is_known() {
    let mut c = Cluster::of(3).comparing_tables();
    c.store(0, put("k", "old").with(w(3)));
    c.submit(0, drop_bucket());
    c.wire.clear();

    // n0 sends a value of the new generation to the others. It is lost before it can send them the
    // entry of the bucket table.
    c.submit(0, put("k", "new").with(w(3)));
    c.lose_bucket_tables();
    for at in [1, 2] {
        c.deliver(0, at);
    }
    c.close_links(0);
    for at in [1, 2] {
        assert_eq!(c.read(at, get("k")), ["old"], "n{at}");
        c.store(at, put("k2", "later"));
    }
}

/// A replica must not report a key of a new generation as absent before the generation is on its
/// disk, because it could forget the generation in a crash.
#[test]
fn a_read_in_a_new_generation_waits_for_the_disk() {
    let mut c = with_a_node_that_missed_a_drop();
    let got = c.submit(0, get("k").with(r(3)));
    c.round_trip(0, 1);
    // n2 receives the read, asks for the bucket table and receives it.
    c.round_trip(0, 2);
    c.deliver(0, 2);
    assert_eq!(
        c.in_flight(|e| e.has_endpoints(2, 0)),
        0,
        "n2 answers too early"
    );
    c.write_disk(2);
    c.deliver(2, 0);
    assert_eq!(c.response_to(got), Some(&absent()));
}

#[test]
fn a_dropped_bucket_is_purged_also_after_a_restart() {
    let mut c = Cluster::limited(3, |l| l.slice_units = 30);
    for i in 0..300 {
        c.store(0, put(&format!("k{i}"), "v").with(w(3)));
    }
    c.call(0, drop_bucket());
    c.store(0, put("k1", "new").with(w(3)));
    c.restart(2, 0);

    assert!(c.rows(1, Family::Records) > 200);
    c.run_in_steps(200 * MS, MS);
    for at in 0..3 {
        assert_eq!(c.rows(at, Family::Records), 1, "n{at}");
        let rows = c.nodes[at]
            .storage()
            .scan(Family::Meta, b"purge/", Some(b"purge0"), 9);
        assert_eq!(rows.unwrap().len(), 0, "n{at}");
    }
}

#[test]
fn a_delete_whose_bucket_is_dropped_while_it_reads_is_rejected() {
    let mut c = Cluster::of(3).comparing_tables();
    c.create_bucket();
    c.store(0, put("k", "old").with(w(3)));
    let deleting = c.submit(0, delete("k"));
    // The record of n1 is in flight when the drop arrives through n2.
    c.deliver(0, 1);
    let dropping = c.submit(2, drop_bucket());
    c.deliver(2, 0);
    c.settle();
    assert_matches!(c.rejection(deleting), Rejection::BucketChanged(_));
    assert_eq!(c.response(dropping).bucket().generation, 1);
}

#[test]
fn contexts_of_an_old_generation_are_rejected() {
    let mut c = Cluster::of(3).comparing_tables();
    c.store(0, put("k", "old"));
    let context = c.call(0, get("k")).context();
    c.call(0, drop_bucket());
    let rejected = c.rejected(0, put("k", "new").with_context(&context));
    assert_matches!(rejected, Rejection::BadContext(_));
}

#[test]
fn a_drop_needs_a_majority_of_each_partition() {
    let mut c = Cluster::of(3).comparing_tables();
    c.store(0, put("k", "v"));
    c.close_links(0);
    let rejected = c.rejected_immediately(0, drop_bucket());
    assert_matches!(rejected, Rejection::Unavailable { .. });
    // The rejected drop has changed nothing.
    c.open_links(0);
    c.settle();
    assert_eq!(c.read(0, get("k")), ["v"]);
}

#[test]
fn a_drop_without_a_majority_has_an_unknown_outcome() {
    let mut c = Cluster::of(3).comparing_tables();
    c.create_bucket();
    c.store(0, put("k", "v").with(w(3)));
    let dropping = c.submit(0, drop_bucket());
    c.close_links(0);
    let timeout = c.timeout(dropping);
    assert!(timeout.may_have_written);
    c.open_links(0);
    c.settle();
    for at in 0..3 {
        assert_eq!(c.manage(at, BucketAction::Show).generation, 1, "n{at}");
    }
}

#[test]
fn concurrent_changes_end_with_the_same_bucket_table() {
    let mut c = Cluster::of(3).comparing_tables();
    c.create_bucket();
    let update = |changes| of(BucketAction::Update(changes));
    let one = c.submit(0, update(with_r(1)));
    let two = c.submit(1, update(with_r(3)));
    let three = c.submit(2, drop_bucket());
    c.settle();
    let first = c.manage(0, BucketAction::Show);
    assert_eq!(first.generation, 1);
    for at in 1..3 {
        assert_eq!(c.manage(at, BucketAction::Show), first, "n{at}");
    }
    for caller in [one, two] {
        // The update succeeded before the drop, or was rejected because the bucket did not exist
        // any more.
        match c.response_to(caller) {
            Some(Response::Bucket(_) | Response::Rejected(Rejection::NotFound(_))) => {}
            other => panic!("{other:?}"),
        }
    }
    assert_matches!(c.response(three), Response::Bucket(_));
}

#[test]
fn concurrent_updates_are_both_applied() {
    let mut c = Cluster::of(3).comparing_tables();
    c.create_bucket();
    let one = c.submit(0, of(BucketAction::Update(with_r(1))));
    let other = properties(|p| p.max_siblings = Some(5));
    let two = c.submit(1, of(BucketAction::Update(other)));
    c.settle();
    assert_matches!(c.response(one), Response::Bucket(_));
    assert_matches!(c.response(two), Response::Bucket(_));
    let bucket = c.manage(2, BucketAction::Show);
    // One of the changes was proposed again on top of the other.
    assert_eq!((bucket.max_siblings, &*bucket.r), (5, "1"));
}

#[test]
fn the_bucket_table_survives_a_restart() {
    let mut c = Cluster::of(3).comparing_tables();
    c.store(0, put("k", "old").with(w(3)));
    c.call(0, drop_bucket());
    c.call_and_wait(0, create(with_r(1)));
    for at in 0..3 {
        c.restart(at, 0);
        let bucket = c.manage(at, BucketAction::Show);
        assert_eq!(
            (bucket.generation, bucket.created, &*bucket.r),
            (1, true, "1")
        );
        let got = c.submit(at, get("k"));
        assert_eq!(c.response_to(got), Some(&absent()));
    }
}

#[test]
fn bucket_tables_are_compared_periodically() {
    let mut c = Cluster::of(3).comparing_tables();
    c.create_bucket();
    let dropping = c.submit(0, drop_bucket());
    // The messages to n2 are lost, and no node notices.
    c.settle_without(|e| e.to == 2);
    c.wire.clear();
    assert_matches!(c.response(dropping), Response::Bucket(_));
    assert_eq!(c.manage(2, BucketAction::Show).generation, 0);
    c.run_in_steps(30 * SECOND, 10 * SECOND);
    assert_eq!(c.manage(2, BucketAction::Show).generation, 1);
}

#[test]
fn a_new_keyspace_needs_an_empty_bucket() {
    let mut c = Cluster::of(5).comparing_tables();
    let two = properties(|p| p.n = Some(2));
    let created = c.call_and_wait(0, create(two.clone())).bucket();
    assert!(created.n == 2 && created.generation > 0);
    c.store(0, put("k", "v"));
    let holders = (0..5).filter(|at| !c.has_no_record(*at, "k"));
    assert_eq!(holders.count(), 2);
    for at in 0..5 {
        assert_eq!(c.read(at, get("k")), ["v"], "n{at}");
    }
    let full = bucket("full", BucketAction::Create(two));
    // A single key on any node is enough. This one is not on the node that receives the request.
    let key = c.key_not_on(3);
    c.store(0, put(&key, "v").in_bucket("full"));
    let inherited = ChangeBlocker::InheritedReplication("default".to_owned());
    assert_eq!(c.call_and_wait(3, full).blocker(), inherited);
}

#[test]
fn a_node_with_a_failed_disk_accepts_no_bucket_change() {
    let mut c = Cluster::of(3).comparing_tables();
    c.input(1, Input::DiskFailed("why".to_owned()));
    assert_matches!(c.call_and_wait(0, create(with_r(1))), Response::Bucket(_));
    let rejected = c.call_and_wait(1, create(with_r(1)));
    assert_matches!(
        rejected.rejection(),
        Rejection::DiskFailed(_) | Rejection::ConditionFailed(_) | Rejection::Unavailable { .. }
    );
    c.down(0, 1);
}

/// A node whose disk has failed does not respond to reads in a generation that it cannot store. It
/// still responds to reads in all other buckets.
#[test]
fn a_node_with_a_failed_disk_reads_only_known_generations() {
    let mut c = Cluster::of(3).comparing_tables();
    c.store(0, put("k", "v").with(w(3)));
    c.disks[1].fail_next_sync();
    let failing = c.submit(1, put("other", "w").with(w(3)));
    c.settle();
    assert!(c.nodes[1].ready().is_err(), "{:?}", c.response_to(failing));
    c.call_and_wait(0, create(with_r(2)));
    c.call(0, bucket("another", BucketAction::Drop));
    c.close_links(1);
    let read = c.submit(1, get("k").with(r(1)));
    assert_eq!(c.returned_values(read), ["v"]);
    c.open_links(1);
    c.call(0, drop_bucket());
    c.close_links(1);
    let read = c.submit(1, get("k").with(r(1)));
    c.settle();
    assert!(!matches!(c.response_to(read), Some(Response::Keys(_))));
}

#[test]
fn an_acknowledged_change_is_not_lost_to_a_concurrent_one() {
    let mut c = Cluster::of(3).comparing_tables();
    c.create_bucket();
    // The messages of n0's change are delayed. Meanwhile n1 and n2 acknowledge another change.
    let slow = c.submit(0, of(BucketAction::Update(with_r(1))));
    let held = std::mem::take(&mut c.wire);
    let other = properties(|p| p.max_siblings = Some(5));
    let quick = c.submit(1, of(BucketAction::Update(other)));
    c.lose(1, 0);
    c.settle();
    assert_matches!(c.response(quick), Response::Bucket(_));
    c.wire = held;
    c.settle();
    assert_matches!(c.response(slow), Response::Bucket(_));
    for at in 0..3 {
        let bucket = c.manage(at, BucketAction::Show);
        assert_eq!((bucket.max_siblings, &*bucket.r), (5, "1"), "n{at}");
    }
}

#[test]
fn a_change_from_an_old_generation_does_not_drop_the_new_one() {
    let mut c = Cluster::of(5).comparing_tables();
    let five = properties(|p| p.n = Some(5));
    c.call_and_wait(0, create(five.clone()));
    c.close_links(4);
    c.manage(0, BucketAction::Drop);
    c.create_bucket();
    c.store(0, put("k", "v"));
    c.open_links(4);
    c.wire.clear();
    // For n4 the bucket still has five replicas, so this request only changes `r`.
    let changes = PropertyChanges {
        r: Some(Quorum::Count(1)),
        ..five
    };
    let changed = c.call(4, of(BucketAction::Set(changes)));
    assert_matches!(changed, Response::QuorumTimeout(_));
    for at in 0..5 {
        assert_eq!(c.read(at, get("k")), ["v"], "n{at}");
    }
}

#[test]
fn one_of_two_concurrent_creates_has_an_unknown_outcome() {
    let mut c = Cluster::of(3).comparing_tables();
    let one = c.submit(0, create(with_r(1)));
    let held = std::mem::take(&mut c.wire);
    let two = c.submit(1, create(with_r(3)));
    c.lose(1, 0);
    c.settle();
    assert_matches!(c.response(two), Response::Bucket(_));
    c.wire = held;
    c.settle();
    assert!(c.timeout(one).may_have_written);
    c.run_in_steps(60 * SECOND, 10 * SECOND);
    let first = c.manage(0, BucketAction::Show);
    for at in 1..3 {
        assert_eq!(c.manage(at, BucketAction::Show), first, "n{at}");
    }
}
