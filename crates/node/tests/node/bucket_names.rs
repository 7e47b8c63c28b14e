//! Names of buckets: which ones are reserved for the cluster, and how many it can store.

use quorate_protocol::{
    Answer, BUCKETS_MAX, BucketAction, BucketEntry, BucketRequest, Header, LIMITED_BUCKETS_MAX,
    List, Message, Options, Properties, PropertyChanges, Refusal, ReplicaReply, Request, RequestId,
};

use crate::harness::{Cluster, Envelope, With, changed, delete, is_written, put, refusal};
use crate::typed::ask;

const OWN: &str = "quorate.cluster";

pub(crate) fn bucket(name: &str, action: BucketAction) -> Request {
    Request::Bucket(BucketRequest {
        bucket: name.to_owned(),
        action,
    })
}

fn staged(bucket: &str) -> Request {
    put("staged/n1", r#"{"change":"leave","dead":false}"#).in_bucket(bucket)
}

#[test]
fn internal_buckets_are_reserved_for_cluster_commands() {
    let mut c = Cluster::of(4);
    let list = Request::List(List {
        bucket: OWN.to_owned(),
        prefix: String::new(),
        after: None,
        limit: 10,
        options: Options::default(),
        ..List::default()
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
            let answer = ask(&mut c, at, request.clone());
            let refusal = refusal(Some(&answer));
            assert!(matches!(refusal, Refusal::NotAllowed(_)), "{refusal:?}");
            assert!(refusal.to_string().contains("the cluster's own"));
        }
    }
    for at in 0..4 {
        let header = Header {
            is_command: true,
            ..Header::default()
        };
        let caller = c.ask_as(at, header, staged(OWN));
        c.settle();
        let stored = c.answer_to(caller);
        assert!(stored.is_some_and(is_written), "{stored:?}");
    }
    let stored = ask(&mut c, 0, staged("quorate"));
    assert!(is_written(&stored), "{stored:?}");
}

#[test]
fn dropping_a_bucket_that_does_not_exist_leaves_nothing_behind() {
    let mut c = Cluster::of(3);
    for at in 0..3 {
        let dropped = ask(&mut c, at, bucket("junk", BucketAction::Drop));
        let refusal = refusal(Some(&dropped));
        assert!(matches!(refusal, Refusal::NotFound(_)), "{refusal:?}");
    }
    for node in &c.nodes {
        assert!(node.buckets().iter().all(|known| known.name != "junk"));
    }
    // A bucket that was never created exists from the first write on.
    ask(&mut c, 0, put("k", "v"));
    assert_eq!(ask(&mut c, 0, delete("k")), changed());
    let dropped = ask(
        &mut c,
        1,
        bucket(crate::harness::BUCKET, BucketAction::Drop),
    );
    assert!(matches!(dropped, Answer::Bucket(_)), "{dropped:?}");
    assert_eq!(c.nodes[2].buckets().len(), 1);
    // A bucket that was created also exists without keys.
    let changes = PropertyChanges::default();
    ask(&mut c, 0, bucket("created", BucketAction::Create(changes)));
    let dropped = ask(&mut c, 1, bucket("created", BucketAction::Drop));
    assert!(matches!(dropped, Answer::Bucket(_)), "{dropped:?}");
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
    c.arrive(Envelope {
        from: 0,
        to: 0,
        message: Message::Reply(RequestId(7), table),
    });
}

/// A client with a credential for `junk*` has created and dropped many buckets.
#[test]
fn a_limited_client_leaves_room_in_the_bucket_table() {
    let mut c = Cluster::of(1);
    let create = |c: &mut Cluster, name: &str, limited_to: &[&str]| {
        let header = Header {
            limited_to: limited_to.iter().map(ToString::to_string).collect(),
            ..Header::default()
        };
        let action = BucketAction::Create(PropertyChanges::default());
        let caller = c.ask_as(0, header, bucket(name, action));
        c.settle();
        c.answer_to(caller).cloned().expect("an answer")
    };
    learn(&mut c, (1..LIMITED_BUCKETS_MAX).map(dropped));
    let last = create(&mut c, "junk-a", &["junk*"]);
    assert!(matches!(last, Answer::Bucket(_)), "{last:?}");
    let refused = create(&mut c, "junk-b", &["junk*"]);
    let words = refusal(Some(&refused)).to_string();
    assert!(
        words.contains("limited to the buckets junk*") && words.contains("such as 'junk-1'"),
        "{words}"
    );
    for (name, limited_to) in [
        ("junk-1", &["junk*"][..]),
        ("shop", &["shop*", "cart"]),
        ("junk-c", &[]),
    ] {
        let created = create(&mut c, name, limited_to);
        assert!(matches!(created, Answer::Bucket(_)), "{created:?}");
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
    let mut c = Cluster::of(3);
    c.compares_tables = true;
    let stored = c.ask(0, put_into("fresh"));
    c.lose_bucket_tables();
    c.settle();
    assert!(c.is_written(stored));
    for node in &c.nodes {
        let known = node.buckets();
        let fresh = known.iter().find(|known| known.name == "fresh");
        assert!(fresh.is_some_and(BucketEntry::is_in_use), "{known:?}");
    }
    let Answer::Buckets(listed) = ask(&mut c, 2, Request::Buckets) else {
        panic!("the buckets are listed");
    };
    let fresh = listed.iter().find(|bucket| bucket.name == "fresh");
    assert!(fresh.is_some_and(|bucket| !bucket.created), "{listed:?}");
}

#[test]
fn a_full_bucket_table_refuses_writes_to_new_buckets() {
    let mut c = Cluster::of(1);
    ask(&mut c, 0, put_into("old"));
    learn(&mut c, (0..BUCKETS_MAX).map(dropped));
    let refused = ask(&mut c, 0, put_into("new"));
    assert!(matches!(refusal(Some(&refused)), Refusal::Impossible(_)));
    let stored = ask(&mut c, 0, put_into("old"));
    assert!(is_written(&stored), "{stored:?}");
    let dropped = ask(&mut c, 0, bucket("old", BucketAction::Drop));
    assert!(matches!(dropped, Answer::Bucket(_)), "{dropped:?}");
}

#[test]
fn a_full_bucket_table_reuses_the_names_of_dropped_buckets() {
    let mut c = Cluster::of(1);
    learn(&mut c, (0..BUCKETS_MAX).map(dropped));
    let create = |name| bucket(name, BucketAction::Create(PropertyChanges::default()));
    let refused = ask(&mut c, 0, create("new"));
    let words = refusal(Some(&refused)).to_string();
    assert!(
        words.contains("names can be used again, such as 'junk-0'"),
        "{words}"
    );
    let created = ask(&mut c, 0, create("junk-0"));
    assert!(matches!(created, Answer::Bucket(_)), "{created:?}");
    // If all buckets are in use, the error suggests key prefixes instead.
    let used = |i: usize| BucketEntry {
        version: 1,
        properties: Some(Properties::default()),
        ..dropped(i)
    };
    learn(&mut c, (0..BUCKETS_MAX).map(used));
    let refused = ask(&mut c, 0, create("new"));
    let words = refusal(Some(&refused)).to_string();
    assert!(words.contains("tell keys apart by a prefix"), "{words}");
}
