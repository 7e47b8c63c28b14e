//! Several regions: each continues without the others, and data stays in its allowed regions.

use quorate_protocol::{
    Answer, BucketAction, BucketKind, BucketRequest, Condition, Options, PropertyChanges, Quorum,
    Refusal, RegionReplicas, Request,
};
use quorate_storage::Family;

use crate::harness::{Cluster, With, delete, get, put, refusal, w};
use crate::hints::{KEY, a_while, disconnect, stored};
use crate::maintenance::{SECOND, calm};

/// Disconnects three nodes in `eu` from three nodes in `us`.
fn cut_apart(c: &mut Cluster) {
    for eu in 0..3 {
        for us in 3..6 {
            c.down(eu, us);
            c.down(us, eu);
        }
    }
}

/// Data residency: no node outside the bucket's regions stores its data, even if replicas are down.
#[test]
fn no_hint_of_a_restricted_bucket_leaves_its_regions() {
    let mut c = Cluster::in_regions(&["eu", "eu", "eu", "us", "us", "us"]);
    let restricted = PropertyChanges {
        regions: Some(vec!["eu".to_owned()]),
        ..PropertyChanges::default()
    };
    let create = Request::Bucket(BucketRequest {
        bucket: crate::harness::BUCKET.to_owned(),
        action: BucketAction::Create(restricted),
    });
    let create = c.ask(0, create);
    a_while(&mut c);
    let created = c.answer_to(create);
    assert!(matches!(created, Some(Answer::Bucket(_))), "{created:?}");
    let rows = |c: &Cluster, at: usize| {
        let storage = c.nodes[at].storage();
        let rows = |family| storage.scan(family, &[], None, 10).expect("readable");
        rows(Family::Records).len() + rows(Family::Hints).len()
    };
    let is_empty_in_us = |c: &Cluster| (3..6).all(|at| rows(c, at) == 0);

    disconnect(&mut c, 1);
    assert!(stored(&mut c, 0, put(KEY, "v").with(w(2))));
    // There is no node in `eu` for the third copy.
    let all = c.ask(0, put(KEY, "v").with(w(3)));
    c.settle();
    assert!(matches!(
        refusal(c.answer_to(all)),
        Refusal::Unavailable { .. }
    ));
    assert!(is_empty_in_us(&c));

    disconnect(&mut c, 0);
    disconnect(&mut c, 2);
    let outside = c.ask(3, put(KEY, "v").with(w(1)));
    c.settle();
    assert!(matches!(
        refusal(c.answer_to(outside)),
        Refusal::Unavailable { .. }
    ));
    assert!(is_empty_in_us(&c));
}

#[test]
fn a_disconnected_region_serves_reads_and_writes() {
    let mut c = Cluster::in_regions(&["eu", "eu", "eu", "us", "us", "us"]);
    cut_apart(&mut c);
    for at in [0, 3] {
        assert_eq!(c.nodes[at].ready(), Ok(()));
        assert!(stored(&mut c, at, put(KEY, "v")));
        let read = c.ask(at, get(KEY));
        c.settle();
        assert_eq!(c.shown(read), ["v"]);
    }
    // A node that is alone in its region has no quorum there.
    disconnect(&mut c, 0);
    assert!(c.nodes[0].ready().is_err());
}

/// A node that was restarted asks the others whether its directory is an older copy. Those of its
/// own region are enough, and deletes and conditions need no other region either.
#[test]
fn a_restarted_node_in_a_disconnected_region_serves_requests() {
    let mut c = Cluster::with_spares(&["eu", "eu", "eu", "us", "us", "us"], 6, calm());
    c.compares_tables = true;
    c.quietly(|c| c.run_for(2 * SECOND));
    cut_apart(&mut c);
    assert!(stored(&mut c, 0, put(KEY, "v")));

    c.disconnect(0);
    c.restart(0, usize::MAX);
    c.disconnected.remove(&0);
    let early = c.ask(0, get(KEY));
    c.settle();
    assert!(!matches!(c.answer_to(early), Some(Answer::Keys(_))));
    for other in [1, 2] {
        c.up(0, other);
        c.up(other, 0);
    }
    let why = c.nodes[0].ready().expect_err("it has heard no node yet");
    assert!(why.contains("answers no reads"), "{why}");
    c.run_for(2 * SECOND);
    assert_eq!(c.nodes[0].ready(), Ok(()));
    let read = c.ask(0, get(KEY));
    c.settle();
    assert_eq!(c.shown(read), ["v"]);
    assert!(stored(
        &mut c,
        0,
        put(KEY, "w").on_condition(Condition::Present)
    ));
    let deleted = c.ask(0, delete(KEY));
    c.settle();
    let read = c.ask(1, get(KEY));
    c.settle();
    assert!(c.shown(read).is_empty(), "{:?}", c.answer_to(deleted));
}

#[test]
fn a_bucket_can_be_created_while_another_region_is_unreachable() {
    let mut c = Cluster::with_spares(&["eu", "eu", "eu", "us", "us", "us"], 6, calm());
    c.compares_tables = true;
    c.quietly(|c| c.run_for(2 * SECOND));
    cut_apart(&mut c);
    let create = |c: &mut Cluster, bucket: &str, changes: PropertyChanges| {
        let create = BucketRequest {
            bucket: bucket.to_owned(),
            action: BucketAction::Create(changes),
        };
        let create = c.ask(0, Request::Bucket(create));
        c.settle();
        c.answer_to(create).cloned()
    };
    let limited = PropertyChanges {
        max_siblings: Some(3),
        ..PropertyChanges::default()
    };
    let created = create(&mut c, "plain", limited);
    assert!(matches!(created, Some(Answer::Bucket(_))), "{created:?}");
    // Clients in the other region may use this name for plain values meanwhile.
    let typed = PropertyChanges {
        kind: Some(BucketKind::Set),
        ..PropertyChanges::default()
    };
    let refused = create(&mut c, "typed", typed);
    assert!(matches!(
        refusal(refused.as_ref()),
        Refusal::Unavailable { .. }
    ));
    assert_eq!(c.nodes[3].buckets().len(), 1, "only that of all tests");
    for eu in 0..3 {
        for us in 3..6 {
            c.up(eu, us);
            c.up(us, eu);
        }
    }
    c.run_for(SECOND);
    let known = c.nodes[3].buckets();
    assert_eq!(known.len(), 2);
    assert_eq!(known[1].name, "plain");
}

/// Two regions, and a write that waits for both.
fn with_each_quorum() -> (Cluster, Request) {
    let each = Options {
        w: Some(Quorum::Each),
        ..Options::default()
    };
    let c = Cluster::in_regions(&["eu", "eu", "eu", "us", "us", "us"]);
    (c, put(KEY, "v").with(each))
}

fn us_has(answered: u32) -> Vec<RegionReplicas> {
    vec![RegionReplicas {
        region: "us".to_owned(),
        replicas: 3,
        answered,
    }]
}

#[test]
fn a_refusal_names_the_region_whose_replicas_are_missing() {
    let (mut c, write) = with_each_quorum();
    for us in 3..6 {
        disconnect(&mut c, us);
    }
    let refused = c.ask(0, write);
    let refused = refusal(c.answer_to(refused));
    let expected = Refusal::Unavailable {
        needed: 2,
        answered: 0,
        regions: us_has(0),
    };
    assert_eq!(refused, &expected);
    let words = "2 replicas are needed and 0 are in reach: region us has 0 of 3;";
    assert!(refused.to_string().starts_with(words), "{refused}");

    // There is no majority of all replicas, because the region `us` is missing.
    let majority = Options {
        r: Some(Quorum::Majority),
        ..Options::default()
    };
    let refused = c.ask(0, get(KEY).with(majority));
    let expected = Refusal::Unavailable {
        needed: 4,
        answered: 3,
        regions: us_has(0),
    };
    assert_eq!(refusal(c.answer_to(refused)), &expected);
}

#[test]
fn an_unknown_outcome_names_the_region_that_did_not_answer() {
    let (mut c, write) = with_each_quorum();
    let write = c.ask(0, write);
    // The first node in `us` passes the write on to the others.
    c.deliver(0, 3);
    for us in 4..6 {
        c.lose(3, us);
    }
    c.settle();
    a_while(&mut c);
    let Some(Answer::QuorumTimeout(timeout)) = c.answer_to(write) else {
        panic!("{:?}", c.answer_to(write));
    };
    assert!(timeout.timed_out && timeout.may_have_written, "{timeout:?}");
    assert_eq!((timeout.needed, timeout.answered), (2, 1));
    assert_eq!(timeout.regions, us_has(1));
}
