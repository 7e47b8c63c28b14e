//! User-visible keyspace behaviour, and keyspace selection for new buckets.

use quorate_protocol::{BucketAction, ChangeBlocker, KEYSPACES_MAX, Rejection, Request, Response};

use super::{
    alter, begin_alter, create, default_keyspace, describe, finish, five_nodes, given, holders,
    keyspace_of, only_in, two_regions, with_n,
};
use crate::harness::*;

/// The response to the creation of another bucket with these properties.
fn try_create(c: &mut Cluster, words: &str) -> Response {
    c.call_and_wait(0, bucket("another", BucketAction::Create(given(words))))
}

/// Keeps new replicas from their bootstrap.
fn pause(c: &mut Cluster) {
    c.submit(0, Request::SetThrottle(Some(0)));
    c.settle();
}

#[test]
fn a3_bucket_descriptions_show_the_current_replication() {
    let mut c = two_regions();
    create(&mut c, BUCKET, "n=2 regions=eu");
    let set = keyspace_of(&mut c, BUCKET);
    alter(&mut c, &set, only_in(&["us"]));
    let described = describe(&mut c, BUCKET);
    assert_eq!(described.n, 3);
    assert_eq!(described.regions, Some(vec!["us".to_owned()]));
    assert_eq!(described.home.as_deref(), Some("us"));
    let listed = c.call(4, Request::Buckets);
    assert_eq!(listed, Response::Buckets(vec![described]));
}

#[test]
fn a3_a_bucket_update_may_specify_only_the_current_replication() {
    let mut c = five_nodes();
    let created = create(&mut c, BUCKET, "n=2 keyspace=shop");
    let set = keyspace_of(&mut c, BUCKET);
    alter(&mut c, &set, with_n(4));
    let changed = c.manage(0, BucketAction::Set(given("n=4 keyspace=shop r=4")));
    assert_eq!(changed.generation, created.generation);
    assert_eq!(changed.keyspace_id, created.keyspace_id);
    for words in ["n=2", "regions=here"] {
        let response = c.call(0, bucket(BUCKET, BucketAction::Set(given(words))));
        let why = response.rejection_message(Rejection::Conflict);
        assert_contains(&why, "which has n=4 in all regions");
        let inherited = ChangeBlocker::InheritedReplication("shop".to_owned());
        assert_eq!(response.blocker(), inherited);
    }
    let moved = bucket(BUCKET, BucketAction::Set(given("keyspace=default")));
    let why = c.call(0, moved).rejection_message(Rejection::Conflict);
    assert_contains(&why, "export it and import it");
}

#[test]
fn a4_a_bucket_can_have_three_replicas_after_the_default_keyspace_has_five() {
    let mut c = five_nodes();
    alter(&mut c, &default_keyspace(), with_n(5));
    let three = create(&mut c, "three", "n=3");
    assert_eq!(three.n, 3);
    assert_eq!(keyspace_of(&mut c, "three").salt, 1);
    c.store(0, put(KEY, "v").in_bucket("three"));
    assert_eq!(holders(&c, "three", KEY).len(), 3);

    let second = create(&mut c, "second", "n=3");
    assert_eq!(second.keyspace_id, three.keyspace_id);
    for (name, words) in [("five", "n=5"), ("plain", "")] {
        let created = create(&mut c, name, words);
        assert_eq!((&*created.keyspace, created.n), ("default", 5));
    }
}

#[test]
fn a4_a_bucket_with_explicit_replication_joins_no_keyspace_being_altered() {
    let mut c = five_nodes();
    pause(&mut c);
    begin_alter(&mut c, &default_keyspace(), with_n(5));
    for n in [3, 5] {
        let created = create(&mut c, &format!("with-{n}"), &format!("n={n}"));
        assert_eq!(created.n, n);
        assert_ne!(created.keyspace, "default");
    }
    assert_eq!(create(&mut c, "plain", "").keyspace, "default");
    assert_eq!(c.versions(0), (1, Some(2)));
}

#[test]
fn a4_buckets_share_an_unnamed_keyspace_if_n_regions_and_consistency_match() {
    let mut c = Cluster::of(3);
    let mut ids = Vec::new();
    for (at, words) in [
        "n=3",
        "n=2",
        "n=2 regions=here",
        "n=2 regions=here consistency=linearizable",
        "n=2 keyspace=shop",
    ]
    .into_iter()
    .enumerate()
    {
        let id = create(&mut c, &format!("first-{at}"), words).keyspace_id;
        let second = create(
            &mut c,
            &format!("second-{at}"),
            &format!("{words} kind=set"),
        );
        assert_eq!(second.keyspace_id, id, "{words}");
        assert!(!ids.contains(&id), "{words}");
        ids.push(id);
    }
    assert_eq!(ids[0], default_keyspace().id());
}

#[test]
fn a4_altering_a_named_keyspace_affects_exactly_its_buckets() {
    let mut c = five_nodes();
    for name in ["orders", "carts"] {
        assert_eq!(create(&mut c, name, "keyspace=shop").keyspace, "shop");
    }
    for name in ["orders", "carts", BUCKET] {
        c.store(0, put(KEY, "v").in_bucket(name));
    }
    let shop = keyspace_of(&mut c, "orders");
    alter(&mut c, &shop, with_n(5));
    let counts = ["orders", "carts", BUCKET].map(|name| holders(&c, name, KEY).len());
    assert_eq!(counts, [5, 5, 3]);

    // Only a bucket that names the set joins it.
    let named = create(&mut c, "named", "keyspace=shop");
    assert_eq!((named.keyspace_id, named.n), (shop.id(), 5));
    assert_ne!(create(&mut c, "unnamed", "n=5").keyspace_id, shop.id());
}

#[test]
fn a4_a_bucket_cannot_contradict_its_named_keyspace() {
    let mut c = five_nodes();
    create(&mut c, "orders", "n=2 keyspace=shop");
    for (words, says) in [
        ("n=3", "has n=2 in all regions"),
        ("regions=here", "has n=2 in all regions"),
        ("consistency=linearizable", "consistency=eventual"),
    ] {
        let response = try_create(&mut c, &format!("keyspace=shop {words}"));
        assert_contains(&response.rejection_message(Rejection::Conflict), says);
    }
    let shop = keyspace_of(&mut c, "orders");
    begin_alter(&mut c, &shop, with_n(4));
    let response = try_create(&mut c, "keyspace=shop n=4");
    assert_contains(
        &response.rejection_message(Rejection::Conflict),
        "is being altered",
    );
}

#[test]
fn a4_a_reused_keyspace_name_inherits_no_alterations() {
    let mut c = five_nodes();
    let earlier = create(&mut c, BUCKET, "keyspace=shop");
    let shop = keyspace_of(&mut c, BUCKET);
    alter(&mut c, &shop, with_n(5));
    c.manage(0, BucketAction::Drop);
    let later = create(&mut c, "orders", "keyspace=shop");
    assert_eq!((&*later.keyspace, later.n), ("shop", 3));
    assert_ne!(later.keyspace_id, earlier.keyspace_id);
}

#[test]
fn a4_keyspace_names_are_validated_and_limited() {
    let mut c = Cluster::of(3);
    for (name, says) in [
        ("quorate.cluster", "reserved"),
        ("quorate.later", "reserved"),
        ("auto-1", "reserved"),
        ("a/b", "only letters"),
    ] {
        let response = try_create(&mut c, &format!("keyspace={name}"));
        assert_contains(
            &response.rejection_message(Rejection::InvalidArgument),
            says,
        );
    }
    for i in 0..KEYSPACES_MAX {
        create(&mut c, &format!("b{i}"), &format!("keyspace=set-{i}"));
    }
    let response = try_create(&mut c, "keyspace=one-more");
    assert_contains(
        &response.rejection_message(Rejection::InvalidArgument),
        "limit",
    );

    // The vnodes of a set without buckets stay in memory.
    c.call_and_wait(0, bucket("b1", BucketAction::Drop))
        .bucket();
    let response = try_create(&mut c, "keyspace=one-more");
    assert_contains(
        &response.rejection_message(Rejection::InvalidArgument),
        "limit",
    );

    // The limit applies to unnamed sets too, but not to existing ones.
    assert_contains(
        &try_create(&mut c, "n=2").rejection_message(Rejection::InvalidArgument),
        "limit",
    );
    for name in ["set-0", "default"] {
        let joined = create(&mut c, &format!("in-{name}"), &format!("keyspace={name}"));
        assert_eq!(joined.keyspace, name);
    }
}

/// The set may have been altered since the backup.
#[test]
fn a4_a_restore_joins_its_named_keyspace_unless_that_has_gained_a_region() {
    let mut c = two_regions();
    let shop = create(&mut c, "orders", "n=2 regions=eu keyspace=shop");
    let mut restore = |name: &str, regions: &str| {
        let changes = given(&format!("n=3 regions={regions} keyspace=shop"));
        c.call_and_wait(0, bucket(name, BucketAction::Restore(changes)))
    };
    let joined = restore("carts", "eu,us").bucket();
    assert_eq!((joined.keyspace_id, joined.n), (shop.keyspace_id, 2));
    assert_contains(
        &restore("local", "us").rejection_message(Rejection::Conflict),
        "n=2 in eu",
    );
}

#[test]
fn a12_a_pause_also_blocks_an_alteration_that_copies_no_data() {
    let mut c = two_regions();
    pause(&mut c);
    begin_alter(&mut c, &default_keyspace(), only_in(&["eu"]));
    c.run_for(20 * SECOND);
    assert_eq!(c.versions(0), (1, Some(2)));
    c.submit(0, Request::SetThrottle(None));
    finish(&mut c);
}

#[test]
fn a4_a_limited_credential_joins_named_keyspaces_but_creates_none() {
    let mut c = Cluster::of(3);
    create(&mut c, "orders", "keyspace=shop");
    let mut create_limited = |name: &str, words: &str| {
        let header = with_principals(&["cart*"]);
        let caller = c.submit_as(0, header, bucket(name, BucketAction::Create(given(words))));
        c.wait_for(caller)
    };
    let joined = create_limited("cart1", "keyspace=shop").bucket();
    assert_eq!(joined.keyspace, "shop");
    let rejected = create_limited("cart2", "keyspace=mine");
    assert_contains(
        &rejected.rejection_message(Rejection::InvalidArgument),
        "limited",
    );
}
