//! Several regions: each continues without the others, and data stays in its allowed regions.

use quorate_protocol::{
    BucketAction, BucketKind, Condition, Quorum, RegionReplicas, Rejection, Request, Response,
};
use quorate_storage::Family;

use crate::harness::*;

/// Disconnects three nodes in `eu` from three nodes in `us`.
fn cut_apart(c: &mut Cluster) {
    for eu in 0..3 {
        for us in 3..6 {
            c.unlink(eu, us);
        }
    }
}

/// Data residency: no node outside the bucket's regions stores its data, even if replicas are down.
#[test]
fn no_hint_of_a_restricted_bucket_leaves_its_regions() {
    let mut c = Cluster::in_regions(&EU_AND_US);
    let restricted = properties(|p| p.regions = Some(vec!["eu".to_owned()]));
    let create = bucket(BUCKET, BucketAction::Create(restricted));
    let create = c.submit(0, create);
    c.run_for_handoff();
    let created = c.response(create);
    assert_matches!(created, Response::Bucket(_));
    let rows = |c: &Cluster, at| c.rows(at, Family::Records) + c.rows(at, Family::Hints);
    let is_empty_in_us = |c: &Cluster| (3..6).all(|at| rows(c, at) == 0);

    c.close_links(1);
    c.store(0, put(KEY, "v").with(w(2)));
    // There is no node in `eu` for the third copy.
    let rejected = c.rejected(0, put(KEY, "v").with(w(3)));
    assert_matches!(rejected, Rejection::Unavailable { .. });
    assert!(is_empty_in_us(&c));

    c.close_links(0);
    c.close_links(2);
    let rejected = c.rejected(3, put(KEY, "v").with(w(1)));
    assert_matches!(rejected, Rejection::Unavailable { .. });
    assert!(is_empty_in_us(&c));
}

#[test]
fn a_disconnected_region_serves_reads_and_writes() {
    let mut c = Cluster::in_regions(&EU_AND_US);
    cut_apart(&mut c);
    for at in [0, 3] {
        assert_eq!(c.nodes[at].ready(), Ok(()));
        c.store(at, put(KEY, "v"));
        assert_eq!(c.read(at, get(KEY)), ["v"]);
    }
    // A node that is alone in its region has no quorum there.
    c.close_links(0);
    assert!(c.nodes[0].ready().is_err());
}

/// A node that was restarted asks the others whether its directory is an older copy. Those of its
/// own region are enough, and deletes and conditions need no other region either.
#[test]
fn a_restarted_node_in_a_disconnected_region_serves_requests() {
    let mut c = Cluster::at_rest_in(&EU_AND_US, no_maintenance());
    cut_apart(&mut c);
    c.store(0, put(KEY, "v"));

    c.disconnect(0);
    c.restart(0, usize::MAX);
    c.disconnected.remove(&0);
    let early = c.submit(0, get(KEY));
    c.settle();
    assert!(!matches!(c.response_to(early), Some(Response::Keys(_))));
    for other in [1, 2] {
        c.link(0, other);
    }
    let why = c.nodes[0].ready().expect_err("it has heard no node yet");
    assert_contains(&why, "state is verifying");
    c.run_for(2 * SECOND);
    assert_eq!(c.nodes[0].ready(), Ok(()));
    assert_eq!(c.read(0, get(KEY)), ["v"]);
    c.store(0, put(KEY, "w").on_condition(Condition::Present));
    let deleted = c.submit(0, delete(KEY));
    c.settle();
    assert!(
        c.read(1, get(KEY)).is_empty(),
        "{:?}",
        c.response_to(deleted)
    );
}

#[test]
fn a_bucket_can_be_created_while_another_region_is_unreachable() {
    let mut c = Cluster::at_rest_in(&EU_AND_US, no_maintenance());
    cut_apart(&mut c);

    let limited = properties(|p| p.max_siblings = Some(3));
    let created = c.call(0, bucket("plain", BucketAction::Create(limited)));
    assert_matches!(created, Response::Bucket(_));
    // Clients in the other region may use this name for plain values meanwhile.
    let of_sets = with_kind(BucketKind::Set);
    let rejected = c.rejected(0, bucket("sets", BucketAction::Create(of_sets)));
    assert_matches!(rejected, Rejection::Unavailable { .. });
    assert_eq!(
        c.nodes[3].inspect().buckets().len(),
        1,
        "only that of all tests"
    );
    for eu in 0..3 {
        for us in 3..6 {
            c.link(eu, us);
        }
    }
    c.run_for(SECOND);
    let known = c.nodes[3].inspect().buckets();
    assert_eq!(known.len(), 2);
    assert_eq!(known[1].name, "plain");
}

/// Two regions, and a write that waits for both.
fn with_each_quorum() -> (Cluster, Request) {
    let each = w(Quorum::Each);
    let c = Cluster::in_regions(&EU_AND_US);
    (c, put(KEY, "v").with(each))
}

fn us_has(responded: u32) -> Vec<RegionReplicas> {
    vec![RegionReplicas {
        region: "us".to_owned(),
        replicas: 3,
        responded,
        home_of: None,
    }]
}

#[test]
fn a_rejection_names_the_region_whose_replicas_are_missing() {
    let (mut c, write) = with_each_quorum();
    for us in 3..6 {
        c.close_links(us);
    }
    let rejected = c.submit(0, write);
    let rejected = c.rejection(rejected);
    let expected = Rejection::Unavailable {
        needed: 2,
        responded: 0,
        regions: us_has(0),
    };
    assert_eq!(rejected, expected);
    let words = "2 replicas required, 0 reachable (region us has 0 of 3);";
    assert!(rejected.to_string().contains(words), "{rejected}");

    // There is no majority of all replicas, because the region `us` is missing.
    let rejected = c.submit(0, get(KEY).with(r(Quorum::Majority)));
    let expected = Rejection::Unavailable {
        needed: 4,
        responded: 3,
        regions: us_has(0),
    };
    assert_eq!(c.rejection(rejected), expected);
}

#[test]
fn an_unknown_outcome_names_the_region_that_did_not_respond() {
    let (mut c, write) = with_each_quorum();
    let write = c.submit(0, write);
    // The first node in `us` passes the write on to the others.
    c.deliver(0, 3);
    for us in 4..6 {
        c.lose(3, us);
    }
    c.settle();
    c.run_for_handoff();
    let timeout = c.timeout(write);
    assert!(timeout.timed_out && timeout.may_have_written, "{timeout:?}");
    assert_eq!((timeout.needed, timeout.responded), (2, 1));
    assert_eq!(timeout.regions, us_has(1));
}

#[test]
fn a_write_that_fails_early_does_not_name_a_healthy_region() {
    let (mut c, write) = with_each_quorum();
    let write = c.submit(0, write);
    // The replicas in `eu` have not responded when those in `us` are lost.
    for us in 3..6 {
        c.unlink(0, us);
    }
    let timeout = c.timeout(write);
    assert!(!timeout.timed_out, "{timeout:?}");
    assert_eq!(timeout.regions, us_has(0));
}
