//! Names of buckets: which ones are reserved for the cluster, and how many it can store.

use quorate_protocol::{
    BUCKETS_MAX, BucketAction, BucketEntry, LIMITED_BUCKETS_MAX, ListRequest, Properties,
    PropertyChanges, Rejection, ReplicaReply, Request, RequestId, Response,
};

use crate::harness::*;

const OWN: &str = "quorate.cluster";

fn staged(bucket: &str) -> Request {
    put("staged/n1", r#"{"change":"leave","dead":false}"#).in_bucket(bucket)
}

#[test]
fn internal_buckets_are_reserved_for_cluster_commands() {
    let mut c = Cluster::of(4);
    let list = Request::List(ListRequest {
        bucket: OWN.to_owned(),
        ..list("", 10)
    });
    let changes = PropertyChanges::default();
    for request in [
        staged(OWN),
        list,
        bucket(OWN, BucketAction::Drop),
        bucket(OWN, BucketAction::Create(changes)),
        staged("quorate.of-tomorrow"),
    ] {
        // Every node rejects the request, including the one that is no replica of the key and would
        // forward it.
        for at in 0..4 {
            let rejection = c.rejected(at, request.clone());
            assert_matches!(rejection, Rejection::PermissionDenied(_));
            assert_contains(&rejection, "is reserved");
        }
    }
    for at in 0..4 {
        assert!(c.call_as(at, as_admin(), staged(OWN)).is_written());
    }
    c.store(0, staged("quorate"));
}

#[test]
fn dropping_a_bucket_that_does_not_exist_leaves_nothing_behind() {
    let mut c = Cluster::of(3);
    for at in 0..3 {
        let rejected = c.rejected(at, bucket("junk", BucketAction::Drop));
        assert_matches!(rejected, Rejection::NotFound(_));
    }
    for node in &c.nodes {
        assert!(
            node.inspect()
                .buckets()
                .iter()
                .all(|known| known.name != "junk")
        );
    }
    // A bucket that was never created exists from the first write on.
    c.store(0, put("k", "v"));
    c.change(0, delete("k"));
    assert_matches!(c.call(1, drop_bucket()), Response::Bucket(_));
    assert_eq!(c.nodes[2].inspect().buckets().len(), 1);
    // A bucket that was created also exists without keys.
    let changes = PropertyChanges::default();
    c.call(0, bucket("created", BucketAction::Create(changes)));
    let dropped = c.call(1, bucket("created", BucketAction::Drop));
    assert_matches!(dropped, Response::Bucket(_));
}

/// The entry of a dropped bucket.
fn dropped(i: usize) -> BucketEntry {
    BucketEntry {
        generation: 1,
        ..BucketEntry::implicit(&format!("junk-{i}"))
    }
}

/// A node hears of these entries from another one.
fn learn(c: &mut Cluster, entries: impl Iterator<Item = BucketEntry>) {
    let table = ReplicaReply::Buckets(Some(entries.collect()));
    c.inject_reply(0, 0, RequestId(7), table);
}

/// A client with a credential for `junk*` has created and dropped many buckets.
#[test]
fn a_limited_client_leaves_room_in_the_bucket_table() {
    let mut c = Cluster::of(1);
    let create = |c: &mut Cluster, name: &str, credentials: &[&str]| {
        let header = with_principals(credentials);
        let action = BucketAction::Create(PropertyChanges::default());
        c.call_as(0, header, bucket(name, action))
    };
    learn(&mut c, (1..LIMITED_BUCKETS_MAX).map(dropped));
    let last = create(&mut c, "junk-a", &["junk*"]);
    assert_matches!(last, Response::Bucket(_));
    let rejected = create(&mut c, "junk-b", &["junk*"]);
    let words = rejected.rejection().to_string();
    assert_contains(&words, "(buckets junk*)");
    assert_contains(&words, "such as 'junk-1'");
    // The limits of a token and of its gateway both apply.
    for credentials in [["junk*", "junk-b"], ["junk-b", "junk*"], ["junk*", ""]] {
        let rejected = create(&mut c, "junk-b", &credentials);
        assert_contains(
            &rejected.rejection_message(Rejection::InvalidArgument),
            "limit of 1000 bucket",
        );
    }
    for (name, credentials) in [
        ("junk-1", &["junk*"][..]),
        ("shop", &["shop* cart"]),
        ("junk-c", &[]),
    ] {
        let created = create(&mut c, name, credentials);
        assert_matches!(created, Response::Bucket(_));
    }
}

/// Stores a value in a bucket that nobody has created.
fn put_into(name: &str) -> Request {
    put("k", "v").in_bucket(name)
}

/// Records contain only a hash of their bucket's name. If no node had the name, no listing of the
/// buckets and no backup could find them.
#[test]
fn a_replica_knows_the_name_of_a_bucket_before_it_stores_a_record() {
    let mut c = Cluster::of(3).comparing_tables();
    let stored = c.submit(0, put_into("fresh"));
    c.lose_bucket_tables();
    c.settle();
    assert!(c.is_written(stored));
    for node in &c.nodes {
        let known = node.inspect().buckets();
        let fresh = known.iter().find(|known| known.name == "fresh");
        assert!(fresh.is_some_and(BucketEntry::is_in_use), "{known:?}");
    }
    let Response::Buckets(listed) = c.call(2, Request::Buckets) else {
        panic!("the buckets are listed");
    };
    let fresh = listed.iter().find(|bucket| bucket.name == "fresh");
    assert!(fresh.is_some_and(|bucket| !bucket.created), "{listed:?}");
}

#[test]
fn a_full_bucket_table_rejects_writes_to_new_buckets() {
    let mut c = Cluster::of(1);
    c.call(0, put_into("old"));
    learn(&mut c, (0..BUCKETS_MAX).map(dropped));
    assert_matches!(
        c.rejected(0, put_into("new")),
        Rejection::InvalidArgument(_)
    );
    c.store(0, put_into("old"));
    let dropped = c.call(0, bucket("old", BucketAction::Drop));
    assert_matches!(dropped, Response::Bucket(_));
}

#[test]
#[ignore = "slow"]
fn a_full_bucket_table_reuses_the_names_of_dropped_buckets() {
    let mut c = Cluster::of(1);
    learn(&mut c, (0..BUCKETS_MAX).map(dropped));
    let create = |name| bucket(name, BucketAction::Create(PropertyChanges::default()));
    let words = c.rejected(0, create("new"));
    assert_contains(&words, "dropped names, such as 'junk-0'");
    assert_matches!(c.call(0, create("junk-0")), Response::Bucket(_));
    // If all buckets are in use, the error suggests key prefixes instead.
    let used = |i: usize| BucketEntry {
        version: 1,
        properties: Some(Properties::default()),
        ..dropped(i)
    };
    learn(&mut c, (0..BUCKETS_MAX).map(used));
    assert_contains(&c.rejected(0, create("new")), "use key prefixes");
}
