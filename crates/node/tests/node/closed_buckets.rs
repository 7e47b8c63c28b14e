//! A restore has exclusive access to its bucket until it opens it.

use quorate_protocol::{
    Action, BucketAction, CLUSTER_BUCKET, ChangeBlocker, Consistency, LockOperation, Options,
    PropertyChanges, Rejection, Request, Response, RestorePhase, RestoreSource,
};

use crate::harness::*;

fn cluster() -> Cluster {
    Cluster::at_rest_with_clocks(3, no_maintenance()).comparing_tables()
}

fn close_action(generation: u32, changes: PropertyChanges) -> BucketAction {
    let source = RestoreSource {
        cluster: "43994492".to_owned(),
        started_ms: 1,
        bucket: BUCKET.to_owned(),
    };
    BucketAction::Close {
        generation,
        source: Box::new(source),
        changes,
    }
}

/// Closes the bucket through n0, and returns its new generation.
fn close(c: &mut Cluster, changes: PropertyChanges) -> u32 {
    let generation = c.manage(0, BucketAction::Show).generation;
    let closed = c.manage(0, close_action(generation, changes));
    assert!(closed.is_closed());
    closed.generation
}

fn set_phase(generation: u32, phase: RestorePhase) -> Request {
    bucket(BUCKET, BucketAction::SetRestorePhase { generation, phase })
}

fn restoring(generation: u32) -> Options {
    Options {
        closed_generation: Some(generation),
        ..Options::default()
    }
}

#[track_caller]
fn assert_closed(c: &mut Cluster, at: usize, request: Request) {
    let rejection = c.call_and_wait(at, request).rejection();
    assert_eq!(rejection, Rejection::BucketClosed(BUCKET.to_owned()));
}

#[test]
fn only_the_restore_uses_a_closed_bucket() {
    let mut c = cluster();
    c.create_bucket();
    let generation = close(&mut c, PropertyChanges::default());
    c.store(1, put("k", "restored").with(restoring(generation)));
    c.reboot(2);
    c.advance_clocks(SECOND);
    c.run_for(10 * SECOND);
    for at in 0..3 {
        for request in [
            get("k"),
            put("k", "client"),
            delete("k"),
            Request::List(list("", 10)),
            bucket(BUCKET, BucketAction::Clear),
            bucket(BUCKET, close_action(generation, PropertyChanges::default())),
        ] {
            assert_closed(&mut c, at, request);
        }
    }

    c.call_and_wait(1, set_phase(generation, RestorePhase::Complete))
        .bucket();
    assert_eq!(c.read_all("k"), ["restored"]);
    c.change(2, delete("k"));
    for late in [
        put("k", "restored").with(restoring(generation)),
        set_phase(generation, RestorePhase::Closed),
    ] {
        assert_contains(&c.rejected(0, late), "restore not found");
    }
    assert_eq!(c.call(0, get("k")), absent());
}

#[test]
fn a_batch_is_rejected_if_any_of_its_buckets_is_closed() {
    let mut c = cluster();
    let grouped = properties(|changes| changes.group_by = Some("/".to_owned()));
    c.call_and_wait(0, bucket("open", BucketAction::Create(grouped.clone())))
        .bucket();
    close(&mut c, grouped);
    let both = batch(&[put("a/1", "v").in_bucket("open"), put("a/2", "v")]);
    assert_closed(&mut c, 1, both);
    assert_eq!(c.call(0, get("a/1").in_bucket("open")), absent());
}

#[test]
fn a_closed_linearizable_bucket_has_no_locks() {
    let mut c = cluster();
    close(
        &mut c,
        properties(|changes| changes.consistency = Some(Consistency::Linearizable)),
    );
    let release = write_key("k", Action::Lock(LockOperation::Release("me".to_owned())));
    assert_closed(&mut c, 1, release);
}

/// Closes the bucket and restores a key while n2 is cut off. Then n2 is connected again, but has
/// received no bucket table.
fn close_without_n2() -> (Cluster, u32) {
    let mut c = Cluster::at_rest_with_clocks(3, no_maintenance());
    c.create_bucket();
    c.disconnect(2);
    let generation = close(&mut c, PropertyChanges::default());
    c.store(0, put("k", "restored").with(restoring(generation)));
    reconnect_stale(&mut c);
    assert!(!c.manage(2, BucketAction::Show).is_closed());
    (c, generation)
}

fn reconnect_stale(c: &mut Cluster) {
    c.reconnect(2);
    c.lose_bucket_tables();
}

#[test]
fn a_node_that_missed_the_closing_serves_no_client() {
    let (mut c, _) = close_without_n2();
    assert_closed(&mut c, 2, get("k"));

    for request in [put("k", "client"), delete("k"), Request::List(list("", 10))] {
        let (mut c, generation) = close_without_n2();
        let response = c.call_and_wait(2, request.clone());
        assert_matches!(response, Response::Rejected(_) | Response::QuorumTimeout(_));
        assert_closed(&mut c, 2, request);
        assert_eq!(
            c.read(2, get("k").with(restoring(generation))),
            ["restored"]
        );
    }
}

#[test]
fn a_node_that_missed_the_opening_does_not_resume_the_restore() {
    let mut c = Cluster::at_rest_with_clocks(3, no_maintenance());
    let generation = close(&mut c, PropertyChanges::default());
    c.disconnect(2);
    c.call_and_wait(0, set_phase(generation, RestorePhase::Abandoned))
        .bucket();
    reconnect_stale(&mut c);
    assert!(c.manage(2, BucketAction::Show).is_closed());
    let resume = set_phase(generation, RestorePhase::Closed);
    assert_contains(&c.call_and_wait(2, resume).rejection(), "restore not found");
    for at in 0..3 {
        assert!(!c.manage(at, BucketAction::Show).is_closed(), "n{at}");
    }
}

#[test]
fn a_dropped_bucket_ends_its_restore() {
    let mut c = cluster();
    let generation = close(&mut c, PropertyChanges::default());
    assert!(!c.manage(1, BucketAction::Drop).is_closed());
    c.create_bucket();
    for late in [
        put("k", "restored").with(restoring(generation)),
        set_phase(generation, RestorePhase::Complete),
    ] {
        assert_contains(&c.rejected(0, late), "restore not found");
    }
}

#[test]
fn neither_a_bucket_with_keys_nor_the_system_bucket_is_closed() {
    let mut c = cluster();
    c.create_bucket();
    c.store(0, put("k", "client"));
    let close = close_action(0, PropertyChanges::default());
    let rejection = c
        .call_and_wait(1, bucket(BUCKET, close.clone()))
        .rejection();
    assert_contains(&rejection, "is not empty");
    assert_eq!(c.read_all("k"), ["client"]);

    let rejection = c
        .call_as(0, as_admin(), bucket(CLUSTER_BUCKET, close))
        .rejection();
    assert_contains(&rejection, "cannot be closed");
}

#[test]
fn no_bucket_is_closed_at_the_first_feature_level() {
    let mut c = cluster().at_level_1();
    let close = bucket(BUCKET, close_action(0, PropertyChanges::default()));
    assert_eq!(c.call(0, close).blocker(), ChangeBlocker::FeatureLevel);
}
