//! Automatic creation never overrides an explicit bucket, and never undoes its drop.

use quorate_node::{BucketDefaults, Limits};
use quorate_protocol::{
    BucketAction, BucketDescription, BucketKind, CLUSTER_BUCKET, ListRequest, Message, Options,
    PropertyChanges, Rejection, ReplicaReply, ReplicaRequest, Request, RequestId, Response,
    SupersededGenerations,
};

use crate::harness::*;

const DATABASE: &str = "redis-0";

fn cluster() -> Cluster {
    Cluster::at_rest_with_clocks(3, no_maintenance()).comparing_tables()
}

fn auto_create() -> Request {
    bucket(DATABASE, BucketAction::AutoCreateDatabase)
}

fn create() -> BucketAction {
    BucketAction::Create(PropertyChanges::default())
}

fn manage(c: &mut Cluster, at: usize, action: BucketAction) -> BucketDescription {
    c.call_and_wait(at, bucket(DATABASE, action)).bucket()
}

fn set(key: &str) -> Request {
    run(key, "SET v").in_bucket(DATABASE)
}

fn assert_written(c: &mut Cluster, at: usize, write: Request) {
    let response = c.call_and_wait(at, write);
    assert_matches!(response, Response::Keys(_) | Response::FencedKeys { .. });
}

fn assert_not_found(c: &mut Cluster, at: usize, request: Request) {
    let rejection = c.call_and_wait(at, request).rejection();
    assert_contains(&rejection, "bucket not found");
    assert_matches!(rejection, Rejection::NotFound(_));
}

fn keys(c: &mut Cluster, name: &str) -> Vec<String> {
    let all = ListRequest {
        bucket: name.to_owned(),
        ..list("", 100)
    };
    c.page(1, all).keys
}

fn is_proposal(envelope: &Envelope) -> bool {
    matches!(
        envelope.message,
        Message::Replica(_, _, ReplicaRequest::Bucket(_))
    )
}

fn disable_auto_creation(c: &mut Cluster) {
    c.defaults.auto_create = false;
    for at in 0..3 {
        c.reboot(at);
    }
    c.advance_clocks(SECOND);
    c.run_for(10 * SECOND);
}

/// The generation of an explicit creation depends on its properties, so this tries several.
#[test]
fn an_explicit_bucket_supersedes_an_automatic_database_that_stays_exportable() {
    for changes in BucketKind::ALL.map(with_kind) {
        let mut c = cluster();
        c.submit(0, auto_create());
        c.run_without(100 * MS, is_proposal);
        assert!(!c.hold(is_proposal).is_empty());
        c.disconnect(0);
        assert_written(&mut c, 0, set("stray").with(w(1)));
        let created = manage(&mut c, 1, BucketAction::Create(changes));
        c.reconnect(0);
        c.run_for(30 * SECOND);

        for at in 0..3 {
            assert_eq!(manage(&mut c, at, BucketAction::Show), created, "n{at}");
        }
        let status = c.call_and_wait(1, Request::Status).status();
        assert_eq!(keys(&mut c, &status.nodes[0].superseded[0]), ["stray"]);
    }
}

/// Delivers the late proposal of a node that knows nothing, such as one with a replaced disk.
fn deliver_automatic_creation(c: &mut Cluster) {
    let mut other = cluster();
    other.call_and_wait(0, auto_create()).bucket();
    let automatic: Vec<_> = other.nodes[0]
        .inspect()
        .buckets()
        .into_iter()
        .filter(|entry| entry.name == DATABASE)
        .collect();
    for at in 0..3 {
        let table = ReplicaReply::Buckets(Some(automatic.clone()));
        let message = Message::Reply(RequestId(u64::MAX), table);
        c.inject((at + 1) % 3, at, message);
    }
    c.run_for(2 * SECOND);
}

#[test]
fn a_late_automatic_creation_does_not_hide_a_bucket_that_was_written_before_its_creation() {
    let mut c = cluster();
    assert_written(&mut c, 0, put("early", "v").in_bucket(DATABASE));
    assert_written(&mut c, 0, delete("early").in_bucket(DATABASE));
    c.run_for(2 * SECOND);
    let created = manage(&mut c, 0, create());
    assert_written(&mut c, 0, put("kept", "v").in_bucket(DATABASE));
    deliver_automatic_creation(&mut c);
    assert_eq!(manage(&mut c, 1, BucketAction::Show), created);
    assert_eq!(keys(&mut c, DATABASE), ["kept"]);
}

#[test]
fn a_multi_value_bucket_with_a_database_name_can_be_created_only_while_it_is_empty() {
    let mut c = cluster();
    assert_written(&mut c, 0, put("early", "v").in_bucket(DATABASE));
    c.run_for(2 * SECOND);
    let response = c.call_and_wait(0, bucket(DATABASE, create()));
    assert_contains(&response.rejection(), "redis database name");
    assert_eq!(keys(&mut c, DATABASE), ["early"]);
}

#[test]
fn a_late_automatic_creation_does_not_hide_a_linearizable_database() {
    let mut c = cluster();
    let changes = linearizable(BucketKind::Redis);
    let created = manage(&mut c, 0, BucketAction::Create(changes));
    c.run_for(2 * SECOND);
    assert_written(&mut c, 0, set("kept"));
    deliver_automatic_creation(&mut c);
    let status = c.call_and_wait(1, Request::Status).status();
    assert_eq!(status.nodes[0].superseded.len(), 1);
    assert_eq!(manage(&mut c, 1, BucketAction::Show), created);
    assert_eq!(keys(&mut c, DATABASE), ["kept"]);
}

#[test]
fn a_dropped_explicit_bucket_rejects_writes_until_it_is_created_or_restored() {
    for again in [BucketAction::Create, BucketAction::Restore] {
        let mut c = Cluster::of(3).comparing_tables();
        c.create_bucket();
        c.store(0, put("k", "old"));
        c.manage(0, BucketAction::Drop);
        c.reboot(2);
        for at in 0..3 {
            for write in [put("k", "stray"), delete("k"), run("k", "SET v")] {
                assert_not_found(&mut c, at, write);
            }
            assert_not_found(&mut c, at, get("k"));
        }
        // A second drop does not enable automatic creation.
        assert!(!c.manage(1, BucketAction::Drop).accepts_writes);
        assert_not_found(&mut c, 0, put("k", "stray"));

        c.manage(1, again(PropertyChanges::default()));
        c.store(2, put("k", "new"));
        assert_eq!(c.read_all("k"), ["new"]);
    }
}

#[test]
fn a_drop_through_a_node_that_missed_the_creation_also_rejects_writes() {
    let mut c = Cluster::of(3).comparing_tables();
    c.close_links(2);
    c.create_bucket();
    c.open_links(2);
    c.wire.clear();
    c.manage(2, BucketAction::Drop);
    assert_not_found(&mut c, 2, put("k", "stray"));
}

#[test]
fn a_dropped_explicit_database_is_not_created_automatically() {
    let mut c = cluster();
    let changes = linearizable(BucketKind::Redis);
    manage(&mut c, 0, BucketAction::Create(changes));
    manage(&mut c, 0, BucketAction::Drop);
    assert_not_found(&mut c, 1, auto_create());
    assert_not_found(&mut c, 1, set("stray"));
}

#[test]
fn a_flush_through_a_node_that_missed_the_drop_does_not_undo_it() {
    let mut c = cluster();
    let changes = with_kind(BucketKind::Redis);
    manage(&mut c, 0, BucketAction::Create(changes));
    c.close_links(2);
    manage(&mut c, 0, BucketAction::Drop);
    c.open_links(2);
    c.wire.clear();
    c.call_and_wait(2, bucket(DATABASE, BucketAction::Clear));
    c.run_for(30 * SECOND);
    for at in 0..3 {
        assert_not_found(&mut c, at, set("stray"));
    }
}

#[test]
fn a_database_stays_automatic_after_a_flush_and_a_drop() {
    let mut c = cluster();
    assert!(!c.call_and_wait(0, auto_create()).bucket().created);
    assert!(!manage(&mut c, 0, BucketAction::Clear).created);
    assert_written(&mut c, 1, set("k"));
    manage(&mut c, 0, BucketAction::Drop);
    c.call_and_wait(1, auto_create()).bucket();
    assert_written(&mut c, 1, set("k"));
}

#[test]
fn an_automatic_database_becomes_explicit_with_its_data() {
    let update = BucketAction::Update(properties(|p| p.sloppy = Some(false)));
    for action in [create(), update] {
        let mut c = cluster();
        c.call_and_wait(0, auto_create()).bucket();
        assert_written(&mut c, 0, set("k"));
        assert!(manage(&mut c, 1, action).created);
        assert_eq!(keys(&mut c, DATABASE), ["k"]);

        assert!(manage(&mut c, 1, BucketAction::Clear).created);
        assert_written(&mut c, 0, set("k"));
    }
}

#[test]
fn an_empty_automatic_database_can_be_created_as_linearizable() {
    let mut c = cluster();
    c.call_and_wait(0, auto_create()).bucket();
    let changes = linearizable(BucketKind::Redis);
    let created = manage(&mut c, 1, BucketAction::Create(changes));
    assert!(created.consistency.is_linearizable());
}

#[test]
fn without_auto_creation_a_write_creates_no_bucket() {
    let defaults = BucketDefaults {
        auto_create: false,
        ..BucketDefaults::default()
    };
    let mut c = Cluster::with(&["here"; 3], defaults, Limits::default()).comparing_tables();
    let before = c.nodes[0].inspect().buckets();
    assert_not_found(&mut c, 0, put("k", "v").in_bucket("typo"));
    assert_not_found(&mut c, 0, put("k", "v").in_bucket(DATABASE));
    assert_eq!(c.nodes[0].inspect().buckets(), before);

    let own = put("k", "v").in_bucket(CLUSTER_BUCKET);
    assert_matches!(c.call_as(0, as_admin(), own), Response::Keys(_));
}

#[test]
fn a_missing_bucket_reads_as_empty_only_if_a_write_would_create_it() {
    let mut c = cluster();
    let listing = Request::List(list("", 100));
    assert_eq!(c.call(0, get("k")), absent());
    assert!(keys(&mut c, BUCKET).is_empty());
    c.store(0, put("k", "v"));
    c.manage(0, BucketAction::Drop);
    assert_eq!(c.call(0, get("k")), absent());

    disable_auto_creation(&mut c);
    assert_not_found(&mut c, 0, get("k"));
    assert_not_found(&mut c, 0, get("k").in_bucket("typo"));
    assert_not_found(&mut c, 0, listing);
    let tolerant = Options {
        allow_missing_bucket: true,
        ..Options::default()
    };
    assert_eq!(c.call(0, get("k").with(tolerant)), absent());
    let own = get("k").in_bucket(CLUSTER_BUCKET);
    assert_eq!(c.call_as(0, as_admin(), own), absent());

    // This creation lists the missing bucket first.
    c.manage(0, BucketAction::Create(with_kind(BucketKind::Lww)));
    assert_eq!(c.call(0, get("k")), absent());
    assert!(keys(&mut c, BUCKET).is_empty());
}

#[test]
fn a_node_that_missed_the_creation_still_returns_acknowledged_writes() {
    let all = ListRequest {
        bucket: "new".to_owned(),
        ..list("", 100)
    };
    for request in [get("k").in_bucket("new"), Request::List(all)] {
        let defaults = BucketDefaults {
            auto_create: false,
            ..BucketDefaults::default()
        };
        let mut c = Cluster::with(&["here"; 3], defaults, Limits::default());
        c.disconnect(2);
        c.call_and_wait(0, bucket("new", create())).bucket();
        c.store(0, put("k", "v").in_bucket("new"));
        c.reconnect(2);
        c.wire.clear();
        let shown = c.call(2, bucket("new", BucketAction::Show));
        assert!(!shown.bucket().exists());
        match c.call_and_wait(2, request) {
            Response::Listed(page) => assert_eq!(page.keys, ["k"]),
            response => assert_eq!(response.values(), ["v"]),
        }
    }
}

#[test]
fn without_auto_creation_an_unused_superseded_generation_reads_as_empty() {
    let mut c = cluster();
    c.manage(0, BucketAction::Create(with_kind(BucketKind::Lww)));
    disable_auto_creation(&mut c);
    let name = SupersededGenerations::name(BUCKET, 0);
    assert!(keys(&mut c, &name).is_empty());
    let shown = c.call(0, bucket(&name, BucketAction::Show));
    assert!(shown.bucket().exists());
}

#[test]
fn without_auto_creation_a_database_is_still_created_for_its_first_write() {
    let mut c = cluster();
    disable_auto_creation(&mut c);
    for _ in 0..2 {
        assert!(!c.call_and_wait(0, auto_create()).bucket().created);
        assert_written(&mut c, 0, set("k"));
        manage(&mut c, 0, BucketAction::Clear);
        assert_written(&mut c, 0, set("other"));
        assert_eq!(keys(&mut c, DATABASE), ["other"]);
        manage(&mut c, 0, BucketAction::Drop);
    }
}

/// A node that misses the creation would acknowledge puts in the old generation.
#[test]
fn without_auto_creation_a_creation_does_not_replace_an_empty_automatic_bucket() {
    let mut c = cluster();
    c.store(0, put("k", "v"));
    assert_written(&mut c, 0, delete("k"));
    disable_auto_creation(&mut c);

    let lww = BucketAction::Create(with_kind(BucketKind::Lww));
    c.disconnect(2);
    assert_written(&mut c, 2, put("raced", "v").with(w(1)));
    let response = c.call_and_wait(0, bucket(BUCKET, lww.clone()));
    assert_contains(&response.rejection(), "drop it first");
    c.reconnect(2);
    c.run_for(30 * SECOND);
    assert_eq!(c.read_all("raced"), ["v"]);

    c.manage(0, BucketAction::Drop);
    assert_not_found(&mut c, 0, put("k", "v"));
    assert_eq!(c.manage(0, lww).kind, "lww");
}

#[test]
fn without_auto_creation_existing_buckets_stay_writable_and_can_be_created() {
    let mut c = cluster();
    c.store(0, put("k", "old"));
    c.call_and_wait(0, auto_create()).bucket();
    assert_written(&mut c, 0, set("k"));
    disable_auto_creation(&mut c);

    for at in 0..3 {
        c.store(at, put("k", "new"));
        assert_written(&mut c, at, set("k"));
    }
    assert_eq!(c.read_all("k"), ["new"]);
    assert_eq!(c.call(0, get("other")), absent());
    let Response::Buckets(listed) = c.call(0, Request::Buckets) else {
        panic!("no list of buckets");
    };
    assert_eq!(listed.len(), 2);

    c.create_bucket();
    manage(&mut c, 0, create());
    c.store(0, put("other", "new"));
    assert_written(&mut c, 0, set("other"));
    for name in [BUCKET, DATABASE] {
        assert_eq!(keys(&mut c, name), ["k", "other"]);
    }
}
