//! Bucket updates while two regions are partitioned.

use quorate_protocol::{
    BucketAction, BucketKind, ExpirySpec, PropertyChanges, Quorum, Rejection, Response,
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
fn updates_are_rejected_on_both_sides() {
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
        // This bucket exists only because of a write.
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
