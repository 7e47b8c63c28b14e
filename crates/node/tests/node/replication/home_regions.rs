//! Home regions: which region has the write owners, and how they move.

use quorate_protocol::{
    ApplyLayoutRequest, Condition, Header, Message, Rejection, ReplicaReply, Request,
};
use quorate_ring::Replication;

use super::{
    EU, US, alter, alteration, altered_layout, begin_alter, create, default_keyspace, describe,
    finish, holders, keyspace_of, only_in, two_regions, with_n,
};
use crate::harness::*;

const EU_AND_AP: [&str; 6] = ["eu", "eu", "eu", "ap", "ap", "ap"];

fn home_in_us() -> Replication {
    Replication {
        home: Some("us".to_owned()),
        ..with_n(3)
    }
}

fn insert(value: &str) -> Request {
    put(KEY, value).on_condition(Condition::Absent)
}

/// Two regions, with the first replica of [`KEY`] in `eu` and that in `us`.
fn with_owners() -> (Cluster, usize, usize) {
    let c = two_regions();
    let replicas = c.replicas(KEY);
    (c, replicas[0], replicas[3])
}

/// Whether a message carries data from one region to the other.
fn is_replication(e: &Envelope) -> bool {
    EU.contains(&e.from) != EU.contains(&e.to) && (is_merge(e) || is_exchange(e))
}

/// The header of a request from a node that takes the receiver for the owner.
fn as_forwarded() -> Header {
    Header {
        forwarded: true,
        ..Header::default()
    }
}

/// The nodes of `eu` have a value. The nodes of `ap` join, and `default` gets this replication.
fn joined_by_ap(to: Option<Replication>) -> Cluster {
    let mut c = Cluster::with_spares(&EU_AND_AP, 3, no_maintenance())
        .comparing_tables()
        .warmed_up();
    c.store(0, put("old", "v"));
    let rest = to.map(|to| altered_layout(&c, &default_keyspace(), to));
    let join = ApplyLayoutRequest {
        nodes: (0..6).map(|i| node_spec(i, EU_AND_AP[i])).collect(),
        ..rest.unwrap_or_else(|| layout(2, [], &[]))
    };
    c.apply(0, Request::Apply(Box::new(join)));
    finish(&mut c);
    c
}

#[test]
fn a8_a_new_region_does_not_become_the_home_region() {
    let mut c = joined_by_ap(None);
    assert_eq!(holders(&c, BUCKET, "old").len(), 6);
    assert_eq!(describe(&mut c, BUCKET).home.as_deref(), Some("eu"));
    c.submit(3, insert("v"));
    assert_eq!(c.recipients(is_forwarded), [c.primaries(KEY)[0]]);
}

#[test]
fn a8_one_change_adds_a_region_and_excludes_the_default_keyspace() {
    let mut c = joined_by_ap(Some(only_in(&["eu"])));
    c.store(3, put(KEY, "v"));
    for key in ["old", KEY] {
        assert_eq!(holders(&c, BUCKET, key), EU.collect::<Vec<_>>());
    }
    assert_eq!(c.nodes[3].ready(), Ok(()));
}

#[test]
fn a8_a_keyspace_keeps_its_home_region_when_it_gains_an_older_region() {
    let (mut c, _, in_us) = with_owners();
    create(&mut c, BUCKET, "regions=us");
    let set = keyspace_of(&mut c, BUCKET);
    alter(&mut c, &set, only_in(&["eu", "us"]));
    assert_eq!(describe(&mut c, BUCKET).home.as_deref(), Some("us"));
    c.submit(0, insert("v"));
    assert_eq!(c.recipients(is_forwarded), [in_us]);
}

#[test]
fn a8_an_explanation_shows_the_effective_home_region() {
    let explained_home = |c: &mut Cluster| {
        let (_, explanation) = c.call(0, get(KEY).explained()).explained();
        assert_eq!(explanation.keyspace, "default");
        explanation.home
    };
    let mut c = two_regions();
    begin_alter(&mut c, &default_keyspace(), home_in_us());
    assert_eq!(explained_home(&mut c).as_deref(), Some("eu"));
    finish(&mut c);
    assert_eq!(explained_home(&mut c).as_deref(), Some("us"));
    assert_eq!(explained_home(&mut Cluster::of(3)), None);
}

/// The write begins after the bootstrap of the new home. So only its own copies can get there.
#[test]
fn a9_no_second_writer_wins_at_the_new_owner() {
    let (mut c, old, new) = with_owners();
    // The old owner does not report its bootstrap until it has compared bucket tables.
    let is_table = |e: &Envelope| {
        e.to == old && matches!(e.message, Message::Reply(_, ReplicaReply::Buckets(_)))
    };
    let request = alteration(&c, &default_keyspace(), home_in_us());
    c.submit(0, request);
    c.run_without(10 * SECOND, is_table);
    assert_eq!(c.versions(old), (1, Some(2)));

    let first = c.submit_within(old, 60_000, insert("first"));
    c.settle_without(|e| is_table(e) || is_replication(e));
    assert_eq!(c.live(old, KEY), ["first"]);
    c.run_without(10 * SECOND, is_replication);
    assert_eq!(c.versions(new), (2, None));
    let second = c.submit(new, insert("second"));
    c.run_without(SECOND, is_replication);
    c.run_for(SECOND);
    assert!(c.is_written(first));
    assert_matches!(c.rejection(second), Rejection::ConditionFailed(_));
}

/// The old home has not acknowledged the write, so its owner may have missed it.
#[test]
fn a9_a_write_needs_the_old_home_even_after_its_layout_has_retired() {
    let (mut c, old, _) = with_owners();
    let is_table = |e: &Envelope| {
        e.to == old && matches!(e.message, Message::Reply(_, ReplicaReply::Buckets(_)))
    };
    let request = alteration(&c, &default_keyspace(), home_in_us());
    c.submit(0, request);
    c.run_without(10 * SECOND, is_table);
    let caller = c.submit_within(old, 60_000, insert("v"));
    c.settle_without(|e| is_table(e) || is_merge(e) && EU.contains(&e.to));
    c.run_without(10 * SECOND, |e| is_merge(e) && EU.contains(&e.to));
    assert_eq!(c.versions(old), (2, None));
    assert_eq!(c.response_to(caller), None);
    c.settle();
    assert!(c.is_written(caller));
}

#[test]
fn a9_the_bootstrap_brings_earlier_writes_to_the_new_home() {
    let (mut c, old, new) = with_owners();
    let first = c.submit(old, insert("first"));
    c.settle_without(is_replication);
    c.wire.clear();
    assert!(c.is_written(first) && c.has_no_record(new, KEY));
    alter(&mut c, &default_keyspace(), home_in_us());
    EU.for_each(|node| c.disconnect(node));
    assert_matches!(
        c.rejected(new, insert("second")),
        Rejection::ConditionFailed(_)
    );
}

#[test]
fn a9_a_late_write_at_the_old_owner_reads_the_new_home() {
    for condition in [Condition::Absent, Condition::Unchanged] {
        let (mut c, old, new) = with_owners();
        alter(&mut c, &default_keyspace(), home_in_us());
        let first = c.submit(new, insert("first"));
        c.settle_without(is_replication);
        c.wire.clear();
        assert!(c.is_written(first) && c.has_no_record(old, KEY));
        let late = c.call_as(
            old,
            as_forwarded(),
            put(KEY, "late").on_condition(condition),
        );
        assert_matches!(late.rejection(), Rejection::ConditionFailed(_));
    }
}

#[test]
fn a9_a_late_write_at_the_old_owner_goes_to_the_new_home() {
    let (mut c, old, new) = with_owners();
    alter(&mut c, &default_keyspace(), home_in_us());
    let late = c.submit_as(old, as_forwarded(), insert("late"));
    assert_eq!(c.recipients(is_forwarded), [new]);
    c.settle();
    assert!(c.is_written(late));
    assert_matches!(
        c.rejected(new, insert("second")),
        Rejection::ConditionFailed(_)
    );
}

#[test]
fn a9_conditional_writes_need_both_regions_while_the_home_moves() {
    for (away, at) in [(EU, 3), (US, 0)] {
        let mut c = two_regions();
        begin_alter(&mut c, &default_keyspace(), home_in_us());
        away.for_each(|node| c.disconnect(node));
        assert_matches!(c.rejected(at, insert("v")), Rejection::Unavailable { .. });
    }
}

#[test]
fn a9_local_conditions_do_not_wait_for_a_home_region() {
    let (mut c, old, new) = with_owners();
    create(&mut c, BUCKET, "local_conditions=true");
    begin_alter(&mut c, &default_keyspace(), home_in_us());
    let callers = [old, new].map(|at| c.submit(at, insert("v")));
    c.settle_without(|e| EU.contains(&e.from) != EU.contains(&e.to));
    assert!(callers.into_iter().all(|caller| c.is_written(caller)));
}

/// Each layout has one region, so local conditions hold in the whole cluster before and after.
#[test]
fn a9_local_owners_exclude_each_other_while_their_only_region_changes() {
    let (mut c, old, _) = with_owners();
    create(&mut c, BUCKET, "regions=eu local_conditions=true");
    let set = keyspace_of(&mut c, BUCKET);
    begin_alter(&mut c, &set, only_in(&["us"]));
    let caller = c.submit(old, insert("v"));
    let asked = c.recipients(is_ownership_request);
    for node in US {
        assert!(asked.contains(&node));
    }
    c.settle();
    assert!(c.is_written(caller));
}

/// The write needs only one replica of `us`, and its relay there is another one.
#[test]
fn a9_a_replica_of_the_new_home_acknowledges_through_a_relay() {
    let mut c = two_regions();
    c.store(0, put(KEY, "v"));
    let to = Replication {
        n: 1,
        ..home_in_us()
    };
    begin_alter(&mut c, &default_keyspace(), to);
    // A single write would measure the lag between the regions, and ask for all acknowledgements.
    let insert = |at| put(&format!("new-{at}"), "v").on_condition(Condition::Absent);
    let callers: Vec<_> = (0..30).map(|at| c.submit(0, insert(at))).collect();
    c.settle();
    assert!(callers.into_iter().all(|caller| c.is_written(caller)));
}
