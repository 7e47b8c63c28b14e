//! Changing the replication factor and regions of a keyspace that has data.

use quorate_node::Caller;
use quorate_protocol::{
    ApplyLayoutRequest, BucketAction, BucketKind, ChangeBlocker, MaintenanceRequest, Message,
    Options, Quorum, Rejection, RepairRequest, ReplicaReply, ReplicaRequest, Request,
};
use quorate_ring::{Partition, Replication};

use super::{
    EU, US, alter, alteration, altered_layout, begin_alter, create, default_keyspace, describe,
    finish, five_nodes, given, holders, keyspace_of, latest_replicas, only_in, two_regions, with_n,
};
use crate::harness::*;

/// The first of these nodes coordinates a strict put. Its copies for other nodes stay on the wire.
fn put_on(c: &mut Cluster, nodes: &[usize], key: &str) -> Caller {
    let strict = Options::default().sloppy(false);
    let caller = c.submit(nodes[0], put(key, "v").with_empty_context().with(strict));
    c.settle_without(|e| is_merge(e) && !nodes.contains(&e.to));
    caller
}

/// Stores an acknowledged value on only these nodes.
#[track_caller]
fn store_on(c: &mut Cluster, nodes: &[usize], key: &str) {
    let caller = put_on(c, nodes, key);
    c.wire.clear();
    assert!(c.is_written(caller));
    assert_eq!(holders(c, BUCKET, key), sorted(nodes.to_vec()));
}

/// The next layout, with only the nodes of `eu`.
fn without_us(c: &Cluster) -> ApplyLayoutRequest {
    ApplyLayoutRequest {
        nodes: EU.map(|i| node_spec(i, "eu")).collect(),
        ..layout(c.nodes[0].layouts().newest().version() + 1, [], &[])
    }
}

#[test]
fn a1_contexts_and_sessions_survive_an_alteration() {
    let mut c = five_nodes();
    let mut session = Session::default();
    let seen = session.call(&mut c, 0, put(KEY, "old")).context();
    let before = describe(&mut c, BUCKET);
    alter(&mut c, &default_keyspace(), with_n(5));
    let after = describe(&mut c, BUCKET);
    assert_eq!(after.keyspace_id, before.keyspace_id);
    assert_eq!(after.generation, before.generation);

    let added = c.fallbacks(KEY)[0];
    assert_eq!(session.call(&mut c, added, get(KEY)).values(), ["old"]);
    c.store(added, put(KEY, "new").with_context(&seen).with(w(5)));
    c.assert_live(0..5, KEY, &["new"]);
}

#[test]
fn a1_keyspaces_with_the_same_replication_remain_separate() {
    let mut c = five_nodes();
    let five = create(&mut c, "five", "n=5");
    c.store(0, put(KEY, "v").in_bucket("five"));
    alter(&mut c, &default_keyspace(), with_n(5));
    assert_ne!(describe(&mut c, BUCKET).keyspace_id, five.keyspace_id);
    alter(&mut c, &default_keyspace(), with_n(3));
    assert_eq!(describe(&mut c, "five"), five);
    assert_eq!(holders(&c, "five", KEY).len(), 5);
}

#[test]
fn a2_writes_on_a_bare_majority_survive_replication_factor_changes() {
    let mut c = five_nodes();
    let three = c.replicas("first");
    store_on(&mut c, &three[1..], "first");
    alter(&mut c, &default_keyspace(), with_n(5));
    c.assert_live(0..5, "first", &["v"]);

    // Only one of these three nodes stays a replica.
    let five = latest_replicas(&c, &default_keyspace(), "second");
    store_on(&mut c, &five[2..], "second");
    alter(&mut c, &default_keyspace(), with_n(3));
    for key in ["first", "second"] {
        let replicas = latest_replicas(&c, &default_keyspace(), key);
        assert_eq!(replicas.len(), 3);
        c.assert_live(replicas.clone(), key, &["v"]);
        // The other two nodes have deleted their copies.
        assert_eq!(holders(&c, BUCKET, key), sorted(replicas));
    }
}

#[test]
fn a2_a_write_during_an_alteration_needs_a_quorum_in_both_layouts() {
    let mut c = five_nodes();
    begin_alter(&mut c, &default_keyspace(), with_n(5));
    let ([first, second, _], added) = (c.primaries(KEY), c.fallbacks(KEY));
    for majority_of_one in [&[first, second][..], &[first, added[0], added[1]]] {
        let caller = put_on(&mut c, majority_of_one, KEY);
        assert_eq!(c.response_to(caller), None);
        c.settle();
        assert!(c.is_written(caller));
    }
    let caller = put_on(&mut c, &[first, second, added[0]], KEY);
    assert!(c.is_written(caller));
}

#[test]
fn a2_a_local_write_in_a_leaving_region_reaches_the_remaining_one() {
    let mut c = two_regions();
    store_on(&mut c, &[3, 4], "before");
    begin_alter(&mut c, &default_keyspace(), only_in(&["eu"]));
    let caller = put_on(&mut c, &[3, 4, 5], "during");
    assert_eq!(c.response_to(caller), None);
    c.settle();
    assert!(c.is_written(caller));
    finish(&mut c);
    for key in ["before", "during"] {
        assert_eq!(holders(&c, BUCKET, key), EU.collect::<Vec<_>>());
        assert_eq!(c.read(3, get(key)), ["v"]);
    }
}

#[test]
fn a2_a_linearizable_keyspace_grows_to_five_replicas_and_shrinks_to_three() {
    let mut c = five_nodes().with_bucket(linearizable(BucketKind::MultiValue));
    let set = keyspace_of(&mut c, BUCKET);
    let mut token = c.call_and_wait(0, put(KEY, "initial")).token();
    for n in [5, 3] {
        let to = Replication {
            n,
            ..only_in(&["here"])
        };
        begin_alter(&mut c, &set, to);
        let value = format!("n={n}");
        let before = token;
        token = c.call_and_wait(1, put(KEY, &value)).token();
        assert!(token > before);
        finish(&mut c);
        assert_eq!(c.call_and_wait(2, get(KEY)).values(), [value.as_str()]);
        let replicas = latest_replicas(&c, &set, KEY);
        assert_eq!(replicas.len(), usize::from(n));
        assert_eq!(holders(&c, BUCKET, KEY), sorted(replicas));
    }
}

#[test]
fn a2_a_linearizable_keyspace_moves_to_another_region() {
    let mut c = two_regions().with_bucket(linearizable(BucketKind::MultiValue));
    let set = keyspace_of(&mut c, BUCKET);
    let first = c.call_and_wait(0, put(KEY, "old")).token();
    begin_alter(&mut c, &set, only_in(&["us"]));
    let caller = c.submit(0, put(KEY, "new"));
    let is_for_us = |e: &Envelope| is_accept(e) && US.contains(&e.to);
    c.run_without(SECOND / 2, |e| is_exchange(e) || is_for_us(e));
    assert_eq!(c.response_to(caller), None);
    let second = c.wait_for(caller).token();
    finish(&mut c);
    assert_eq!(holders(&c, BUCKET, KEY), US.collect::<Vec<_>>());

    EU.for_each(|node| c.disconnect(node));
    assert_eq!(c.call_and_wait(3, get(KEY)).values(), ["new"]);
    let third = c.call_and_wait(4, put(KEY, "last")).token();
    assert!(first < second && second < third);
}

#[test]
fn a2_losses_are_counted_with_the_replication_of_each_live_layout() {
    let mut c = five_nodes();
    let [asked, dead @ ..] = c.primaries(KEY);
    let removal = layout_of(3, (0..5).filter(|node| !dead.contains(node)), &dead);
    begin_alter(&mut c, &default_keyspace(), with_n(5));
    assert_contains(
        &c.rejected(asked, removal.clone()),
        "a majority of replicas is lost",
    );
    finish(&mut c);
    dead.into_iter().for_each(|node| c.disconnect(node));
    c.apply(asked, removal);
}

#[test]
fn a2_the_last_region_of_a_keyspace_retires_only_if_the_keyspace_moves() {
    let mut c = two_regions();
    create(&mut c, BUCKET, "regions=eu");
    c.store(0, put(KEY, "v"));
    let set = keyspace_of(&mut c, BUCKET);
    alter(&mut c, &set, only_in(&["us"]));
    let retirement = without_us(&c);
    let rejection = c.rejected(0, Request::Apply(Box::new(retirement.clone())));
    assert_contains(&rejection, "no node in the regions of 'b'");

    let with_move = ApplyLayoutRequest {
        nodes: retirement.nodes,
        ..altered_layout(&c, &set, only_in(&["eu"]))
    };
    c.apply(0, Request::Apply(Box::new(with_move)));
    c.store(3, put("during", "v"));
    finish(&mut c);
    for key in [KEY, "during"] {
        c.assert_live(EU, key, &["v"]);
    }
}

/// Otherwise no bucket could be created any more.
#[test]
fn a2_the_default_keyspace_keeps_a_region_even_without_buckets() {
    let mut c = two_regions();
    alter(&mut c, &default_keyspace(), only_in(&["us"]));
    c.call_and_wait(0, drop_bucket()).bucket();
    let retirement = Request::Apply(Box::new(without_us(&c)));
    assert_contains(&c.rejected(0, retirement), "the regions of 'default':");
}

#[test]
fn a5_preference_lists_include_all_five_replicas() {
    let mut c = five_nodes();
    for n in [5, 3] {
        alter(&mut c, &default_keyspace(), with_n(n));
        let newest = c.nodes[0].layouts().newest();
        let listed = newest.replicas_of(Partition(0), "here");
        assert_eq!(listed.count(), usize::from(n));
    }
}

#[test]
fn a6_an_alteration_keeps_the_numeric_quorums_of_all_buckets_possible() {
    let mut c = two_regions();
    create(&mut c, BUCKET, "w=5");
    for to in [with_n(2), only_in(&["eu"])] {
        let request = alteration(&c, &default_keyspace(), to);
        let why = c
            .call(0, request)
            .rejection_message(Rejection::InvalidArgument);
        assert_contains(&why, "bucket 'b' has w=5");
        assert_eq!(c.versions(0), (1, None));
    }
    c.manage(0, BucketAction::Update(given("w=4")));
    begin_alter(&mut c, &default_keyspace(), with_n(2));
    // The old layout is still live, but the new one could not meet this quorum.
    let raise = bucket(BUCKET, BucketAction::Update(given("r=5")));
    assert_contains(&c.rejected(0, raise), "r=5");
}

#[test]
fn a6_an_overridden_quorum_means_all_replicas() {
    let mut c = five_nodes();
    alter(&mut c, &default_keyspace(), with_n(5));
    create(&mut c, BUCKET, "w=4");
    let mut apply = altered_layout(&c, &default_keyspace(), with_n(3));
    let blocked = c.call(0, Request::Apply(Box::new(apply.clone())));
    assert_eq!(blocked.blocker(), ChangeBlocker::BucketQuorum);
    apply.override_buckets = true;
    c.apply(0, Request::Apply(Box::new(apply)));
    finish(&mut c);
    c.store(0, put("k", "v"));
    assert_eq!(holders(&c, BUCKET, "k").len(), 3);
}

#[test]
fn an_unknown_keyspace_cannot_be_altered() {
    let mut c = five_nodes();
    let unknown = default_keyspace()
        .named(Some("shop"))
        .expect("a sound name");
    let request = alteration(&c, &unknown, with_n(5));
    assert_matches!(c.rejected(0, request), Rejection::NotFound(_));
}

/// Three nodes in `eu` and four in `us`. Also returns the primaries of [`KEY`] in `us`, and the
/// fallback there.
fn with_a_fallback_in_us() -> (Cluster, Vec<usize>, usize) {
    let c = Cluster::at_rest_in(
        &["eu", "eu", "eu", "us", "us", "us", "us"],
        no_maintenance(),
    );
    let primaries = c.replicas(KEY).split_off(3);
    let fallback = c.fallbacks(KEY)[0];
    (c, primaries, fallback)
}

#[test]
fn a7_a_leaving_region_stores_hints_until_its_layout_retires() {
    let (mut c, us, fallback) = with_a_fallback_in_us();
    begin_alter(&mut c, &default_keyspace(), only_in(&["eu"]));
    us[1..].iter().for_each(|node| c.disconnect(*node));
    c.store(us[0], put(KEY, "v").with_empty_context());
    assert_eq!(c.event_count(fallback, "HintStored"), 1);
    us[1..].iter().for_each(|node| c.reconnect(*node));
    finish(&mut c);
    assert_eq!(holders(&c, BUCKET, KEY), EU.collect::<Vec<_>>());
    assert_eq!(c.all_hints(), 0);

    EU.for_each(|node| c.disconnect(node));
    let rejection = c.rejected(fallback, put(KEY, "w").with(w(1).sloppy(true)));
    assert_matches!(rejection, Rejection::Unavailable { .. });
    assert_eq!(c.all_hints(), 0);
}

#[test]
fn a7_a_joining_region_stores_hints_from_the_start() {
    let (mut c, us, fallback) = with_a_fallback_in_us();
    alter(&mut c, &default_keyspace(), only_in(&["eu"]));
    begin_alter(&mut c, &default_keyspace(), with_n(3));
    us[1..].iter().for_each(|node| c.disconnect(*node));
    c.store(0, put(KEY, "v").with_empty_context().with(w(Quorum::Each)));
    assert_eq!(c.event_count(fallback, "HintStored"), 1);
    us[1..].iter().for_each(|node| c.reconnect(*node));
    finish(&mut c);
    c.assert_live(us, KEY, &["v"]);
    assert_eq!(c.all_hints(), 0);
}

/// A session may name the node as the holder of a hint.
#[test]
fn a7_a_region_that_has_left_still_responds_to_reads_of_its_hints() {
    let mut c = two_regions();
    alter(&mut c, &default_keyspace(), only_in(&["eu"]));
    let mut message = c.read_message(u64::MAX, KEY, false);
    if let Message::Replica(_, header, ReplicaRequest::Read(read)) = &mut message {
        (header.layout_version, read.hinted) = (2, true);
    }
    let replies = c.replies_to(0, 3, message);
    assert_matches!(&replies[..], [ReplicaReply::Record(_)]);
}

#[test]
fn a_repair_that_outlasts_an_alteration_leaves_no_retries() {
    let mut c = five_nodes();
    c.store(0, put(KEY, "v"));
    let vnode = c.vnode(KEY);
    begin_alter(&mut c, &default_keyspace(), with_n(2));
    let first = latest_replicas(&c, &default_keyspace(), KEY)[0];
    for _ in 0..2_000 {
        if c.event_count(first, "LayoutComplete") == 0 {
            c.run_for(5 * MS);
        }
    }
    assert_eq!(c.versions(first), (1, Some(2)));

    // The repair begins with three replicas, and waits until the old layout is retired.
    let partition = vnode.partition.0;
    let repair = c.submit_within(first, 60_000, Request::Repair(RepairRequest { partition }));
    let is_of_repair = |e: &Envelope| {
        let Some(MaintenanceRequest::Root(root)) = e.as_maintenance() else {
            return false;
        };
        e.from == first && root.vnode == vnode
    };
    for _ in 0..200 {
        if (0..5).any(|at| c.versions(at) != (2, None)) {
            c.run_without(100 * MS, is_of_repair);
        }
    }
    assert_eq!(c.versions(first), (2, None));
    assert_eq!(c.response_to(repair), None);

    c.run_for(20 * SECOND);
    assert!(c.response_to(repair).is_some());
    let broken = c.total("ExchangeInterrupted");
    assert!(broken > 0);
    c.run_for(5 * SECOND);
    assert_eq!(c.total("ExchangeInterrupted"), broken);
}
