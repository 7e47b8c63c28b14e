//! Concurrent bucket updates, and updates while two regions are partitioned.

use quorate_protocol::{
    BucketAction, BucketEntry, BucketKind, ExpirySpec, Properties, PropertyChanges, Quorum,
    Rejection, ReplicaReply, RequestId, Response,
};

use crate::harness::*;

const EU: usize = 0;
const US: usize = 3;
const NAME: &str = "sessions";
const HOUR_MS: u64 = 3_600_000;

fn for_each_wan_link(c: &mut Cluster, action: fn(&mut Cluster, usize, usize)) {
    for eu in 0..3 {
        for us in 3..6 {
            action(c, eu, us);
        }
    }
}

fn heal(c: &mut Cluster) {
    for_each_wan_link(c, Cluster::link);
    c.run_for(SECOND);
}

fn call(c: &mut Cluster, at: usize, action: BucketAction) -> Response {
    c.call_and_wait(at, bucket(NAME, action))
}

#[track_caller]
fn assert_unavailable(response: Response) {
    assert_matches!(response.rejection(), Rejection::Unavailable { .. });
}

fn with_ttl() -> PropertyChanges {
    properties(|p| p.ttl = Some(ExpirySpec::Ms(HOUR_MS)))
}

fn without_ttl() -> PropertyChanges {
    properties(|p| p.ttl = Some(ExpirySpec::Unlimited))
}

fn with_override() -> PropertyChanges {
    PropertyChanges {
        skip_unreachable_regions: true,
        ..without_ttl()
    }
}

fn partitioned_after(actions: impl IntoIterator<Item = BucketAction>) -> Cluster {
    let mut c = Cluster::at_rest_in(&EU_AND_US, no_maintenance());
    for action in actions {
        call(&mut c, EU, action).bucket();
    }
    for_each_wan_link(&mut c, Cluster::unlink);
    c
}

#[test]
fn updates_are_rejected_on_both_sides_of_a_partition() {
    for action in [BucketAction::Update, BucketAction::Set] {
        let mut c = partitioned_after([BucketAction::Create(with_ttl())]);
        let w_one = properties(|p| p.w = Some(Quorum::Count(1)));
        assert_unavailable(call(&mut c, EU, action(without_ttl())));
        assert_unavailable(call(&mut c, US, action(w_one.clone())));
        heal(&mut c);
        assert_eq!(call(&mut c, US, BucketAction::Show).bucket().version, 1);
        call(&mut c, EU, action(without_ttl())).bucket();
        let updated = call(&mut c, US, action(w_one)).bucket();
        assert_eq!((updated.ttl_ms, &*updated.w), (None, "1"));
    }
}

#[test]
fn override_skips_the_other_region() {
    for action in [BucketAction::Update, BucketAction::Set] {
        let mut c = partitioned_after([BucketAction::Create(with_ttl())]);
        call(&mut c, EU, action(with_override())).bucket();
        // It changes nothing here, but the other region can still undo it.
        assert_unavailable(call(&mut c, EU, action(without_ttl())));
        heal(&mut c);
        assert_eq!(call(&mut c, US, BucketAction::Show).bucket().ttl_ms, None);
    }
}

#[test]
fn override_needs_a_local_majority() {
    let mut c = partitioned_after([BucketAction::Create(with_ttl())]);
    c.close_links(EU);
    assert_unavailable(call(&mut c, EU, BucketAction::Update(with_override())));
}

#[test]
fn override_does_not_weaken_stricter_quorums() {
    let create = BucketAction::Create(with_ttl());
    let only_eu = properties(|p| p.regions = Some(vec!["eu".to_owned()]));
    for history in [
        vec![create.clone(), BucketAction::Drop, create],
        vec![BucketAction::Create(with_kind(BucketKind::Lww))],
        vec![BucketAction::Create(only_eu)],
    ] {
        let mut c = partitioned_after(history);
        assert_unavailable(call(&mut c, EU, BucketAction::Update(with_override())));
        assert_unavailable(call(&mut c, EU, BucketAction::Drop));
    }
}

#[test]
fn creation_succeeds_and_can_be_repeated() {
    for action in [
        BucketAction::Create,
        BucketAction::Restore,
        BucketAction::Set,
    ] {
        let mut c = partitioned_after([]);
        call(&mut c, EU, action(with_ttl())).bucket();
        for node in 0..6 {
            let created = call(&mut c, node, BucketAction::Set(with_ttl())).bucket();
            assert_eq!(created.ttl_ms, Some(HOUR_MS));
        }
        // The harness seeds this bucket as if a write had created it.
        assert!(c.manage(EU, action(with_ttl())).created);
    }
}

#[test]
fn creation_that_turns_out_to_be_an_update_is_not_acknowledged() {
    let mut c = partitioned_after([]);
    c.close_links(EU);
    call(&mut c, 1, BucketAction::Create(with_ttl())).bucket();
    c.link(EU, 1);
    c.link(EU, 2);
    c.wire.clear();
    let response = call(&mut c, EU, BucketAction::Set(without_ttl()));
    assert_matches!(response, Response::QuorumTimeout(_));
}

#[test]
fn creation_after_a_write_can_be_repeated() {
    let mut c = partitioned_after([]);
    // `manage` uses `BUCKET`, which the harness seeds on every disk as if a write had created it.
    let seeded = c.manage(EU, BucketAction::Show);
    assert_eq!((seeded.version, seeded.created), (1, false));
    for node in 0..6 {
        assert!(c.manage(node, BucketAction::Set(with_ttl())).created);
    }
}

#[test]
fn repeated_creation_succeeds_while_conflicting_creations_are_unmerged() {
    let mut c = partitioned_after([]);
    let greater = PropertyChanges {
        w: Some(Quorum::All),
        ..with_ttl()
    };
    call(&mut c, EU, BucketAction::Create(greater)).bucket();
    call(&mut c, US, BucketAction::Create(with_ttl())).bucket();
    for_each_wan_link(&mut c, Cluster::link);
    c.wire.clear();
    call(&mut c, EU, BucketAction::Set(with_ttl())).bucket();
}

/// Makes an update that only its coordinator stores, and leaves that node disconnected.
fn update_with_unknown_outcome(c: &mut Cluster, at: usize, changes: PropertyChanges) {
    let request = c.submit(at, bucket(NAME, BucketAction::Update(changes)));
    c.disconnect(at);
    assert_matches!(c.wait_for(request), Response::QuorumTimeout(_));
}

#[test]
fn unknown_outcome_does_not_undo_an_update_of_another_property() {
    let mut c = Cluster::at_rest_in(&EU_AND_US, no_maintenance());
    call(&mut c, EU, BucketAction::Create(with_ttl())).bucket();
    update_with_unknown_outcome(&mut c, US, properties(|p| p.w = Some(Quorum::Count(1))));
    call(&mut c, EU, BucketAction::Update(without_ttl())).bucket();
    c.reconnect(US);
    c.run_for(SECOND);
    for node in 0..6 {
        let merged = call(&mut c, node, BucketAction::Show).bucket();
        assert_eq!((merged.ttl_ms, &*merged.w), (None, "1"));
    }
}

#[test]
fn three_concurrent_updates_all_take_effect() {
    let mut c = Cluster::at_rest_in(&EU_AND_US, no_maintenance());
    call(&mut c, EU, BucketAction::Create(with_ttl())).bucket();
    let updates = [
        (0, without_ttl()),
        (2, properties(|p| p.r = Some(Quorum::Count(1)))),
        (4, properties(|p| p.w = Some(Quorum::All))),
    ];
    let requests =
        updates.map(|(node, changes)| c.submit(node, bucket(NAME, BucketAction::Update(changes))));
    for request in requests {
        c.wait_for(request).bucket();
    }
    let merged = call(&mut c, EU, BucketAction::Show).bucket();
    assert_eq!((merged.ttl_ms, &*merged.r, &*merged.w), (None, "1", "all"));
}

#[test]
fn updates_survive_a_clear_but_not_a_drop() {
    let mut c = Cluster::of(3);
    let create = BucketAction::Create(with_ttl());
    call(&mut c, 0, create.clone()).bucket();
    call(&mut c, 0, BucketAction::Update(without_ttl())).bucket();
    call(&mut c, 0, BucketAction::Clear).bucket();
    assert_eq!(call(&mut c, 1, BucketAction::Show).bucket().ttl_ms, None);
    call(&mut c, 0, BucketAction::Update(without_ttl())).bucket();
    call(&mut c, 0, BucketAction::Drop).bucket();
    assert_eq!(call(&mut c, 1, create).bucket().ttl_ms, Some(HOUR_MS));
}

/// Returns a cluster in which node 2 has missed the acknowledged removal of a TTL.
fn with_missed_update() -> Cluster {
    let mut c = Cluster::of(3);
    call(&mut c, 0, BucketAction::Create(with_ttl())).bucket();
    c.disconnect(2);
    call(&mut c, 0, BucketAction::Update(without_ttl())).bucket();
    c.reconnect(2);
    c
}

/// Lets three nodes compare their bucket tables, and checks the TTL at each of them.
#[track_caller]
fn assert_converged_ttl(c: Cluster, name: &str, ttl_ms: Option<u64>) {
    let mut c = c.comparing_tables();
    for node in 0..3 {
        c.close_links(node);
        c.open_links(node);
        c.run_for(SECOND);
    }
    for node in 0..3 {
        let response = c.call_and_wait(node, bucket(name, BucketAction::Show));
        assert_eq!(response.bucket().ttl_ms, ttl_ms, "node {node}");
    }
}

#[test]
fn clear_at_a_stale_node_keeps_an_update() {
    let mut c = with_missed_update();
    for generation in 1..=2 {
        let cleared = call(&mut c, 2, BucketAction::Clear).bucket();
        assert_eq!(cleared.generation, generation);
        assert_eq!(call(&mut c, 0, BucketAction::Show).bucket().ttl_ms, None);
    }
    assert_converged_ttl(c, NAME, None);
}

#[test]
fn clear_with_unknown_outcome_keeps_an_update() {
    let mut c = with_missed_update();
    let request = c.submit(2, bucket(NAME, BucketAction::Clear));
    c.disconnect(2);
    assert_matches!(c.wait_for(request), Response::QuorumTimeout(_));
    c.reconnect(2);
    assert_converged_ttl(c, NAME, None);
}

#[test]
fn clear_at_a_stale_node_keeps_the_first_update_of_an_automatic_database() {
    let mut c = Cluster::of(3);
    let database = |action| bucket("redis-0", action);
    c.call_and_wait(0, database(BucketAction::AutoCreateDatabase))
        .bucket();
    c.disconnect(2);
    c.call_and_wait(0, database(BucketAction::Update(with_ttl())))
        .bucket();
    c.reconnect(2);
    c.call_and_wait(2, database(BucketAction::Clear)).bucket();
    assert_converged_ttl(c, "redis-0", Some(HOUR_MS));
}

#[test]
fn update_survives_a_concurrent_clear() {
    for update_arrives_first in [true, false] {
        let mut c = Cluster::of(3);
        call(&mut c, 0, BucketAction::Create(with_ttl())).bucket();
        let update = c.submit(0, bucket(NAME, BucketAction::Update(without_ttl())));
        let clear = c.submit(2, bucket(NAME, BucketAction::Clear));
        let delayed = if update_arrives_first { 2 } else { 0 };
        c.settle_without(|e| e.involves(delayed));
        c.wait_for(update).bucket();
        c.wait_for(clear).bucket();
        assert_converged_ttl(c, NAME, None);
    }
}

/// Versions restart in each generation, so the later update has the lower version.
#[test]
fn update_after_a_clear_overrides_an_earlier_update() {
    let mut c = with_missed_update();
    call(&mut c, 2, BucketAction::Clear).bucket();
    call(&mut c, 2, BucketAction::Update(with_ttl())).bucket();
    assert_converged_ttl(c, NAME, Some(HOUR_MS));
}

#[test]
fn recreated_bucket_does_not_inherit_updates_from_a_stale_node() {
    let mut c = Cluster::of(3);
    let create = BucketAction::Create(PropertyChanges::default());
    call(&mut c, 0, create.clone()).bucket();
    call(&mut c, 0, BucketAction::Update(with_ttl())).bucket();
    call(&mut c, 0, BucketAction::Clear).bucket();
    c.disconnect(2);
    for action in [BucketAction::Drop, create, BucketAction::Clear] {
        call(&mut c, 0, action).bucket();
    }
    c.reconnect(2);
    assert_converged_ttl(c, NAME, None);
}

#[test]
fn retry_does_not_inherit_the_updates_of_a_conflicting_creation() {
    let mut c = Cluster::of(3);
    // Two creations share a generation, as after a hash collision. Node 0 has the greater one.
    for (node, kind) in [
        (0, BucketKind::Set),
        (1, BucketKind::Lww),
        (2, BucketKind::Lww),
    ] {
        let entry = BucketEntry {
            generation: 2_000,
            properties: Some(Properties {
                kind,
                ..Properties::default()
            }),
            is_explicit: true,
            ..BucketEntry::implicit(NAME)
        };
        let table = ReplicaReply::Buckets(Some(vec![entry]));
        c.inject_reply(node, node, RequestId(u64::MAX), table);
    }
    update_with_unknown_outcome(&mut c, 0, with_ttl());
    // The majority reaches version 2, which node 0 proposes next.
    let update = BucketAction::Update(properties(|p| p.w = Some(Quorum::All)));
    call(&mut c, 1, update.clone()).bucket();
    call(&mut c, 1, update.clone()).bucket();
    c.reconnect(0);
    c.wire.clear();
    let updated = call(&mut c, 0, update).bucket();
    assert_eq!((&*updated.kind, updated.ttl_ms), ("lww", None));
}
