//! The scenario that fills every column family, with values of every kind.

use quorate_causal::Digest;
use quorate_crdt::redis::Reply;
use quorate_crdt::{Operation, Value};
use quorate_node::Limits;
use quorate_protocol::{BucketAction, BucketKind, ExpirySpec, LayoutRequest, Response};
use quorate_storage::Family;

use super::{Rows, connect_all, start_on, synced_rows};
use crate::harness::*;

const NODES: usize = 4;
/// The expiry time of the key `expiring`: an hour after the scenario starts.
const EXPIRES_MS: u64 = NOON + 3_600_000;

// ---- Writing the rows ----

/// A low threshold keeps a snapshot short enough to be shown in full.
fn limits() -> Limits {
    Limits {
        snapshot_items_min: 8,
        ..with_gc()
    }
}

pub(super) fn write() -> Rows {
    let mut c = Cluster::expiring_with(NODES, BucketKind::MultiValue, limits());

    // A layout change stores the layouts and their history.
    c.apply(0, layout_of(2, 0..NODES, &[]));
    c.run_for(20 * SECOND);
    assert_eq!(c.versions(0), (2, None));
    c.layout = c.nodes[0].layouts().newest().clone();

    let field = fields([("a_register", Operation::Assign("text".into()))]);
    for (kind, write) in [
        (BucketKind::Lww, put(KEY, "v")),
        (BucketKind::Counter, increment_with_id(1, "id", false)),
        (BucketKind::Set, elements(&["element"], &[])),
        (BucketKind::Map, change(&field)),
        (BucketKind::Redis, run(KEY, "HSET field v")),
    ] {
        let create = bucket(kind.name(), BucketAction::Create(with_kind(kind)));
        c.call_and_wait(0, create).bucket();
        c.run_for(2 * SECOND);
        let response = c.call_and_wait(0, write.in_bucket(kind.name()));
        assert!(
            matches!(response, Response::Keys(_)),
            "{kind}: {response:?}"
        );
    }
    c.store(
        0,
        with_expiry(put("expiring", "v"), ExpirySpec::Until(EXPIRES_MS)),
    );

    let create = BucketAction::Create(with_kind(BucketKind::MultiValue));
    c.call_and_wait(0, bucket("dropped", create)).bucket();
    c.run_for(2 * SECOND);
    c.store(0, put(KEY, "v").in_bucket("dropped"));
    c.call_and_wait(0, bucket("dropped", BucketAction::Drop))
        .bucket();

    // An overwrite leaves a self-contained record. The leaf of a large value has a header.
    for (key, value) in [("small", "v".to_owned()), ("large", "v".repeat(300))] {
        for _ in 0..2 {
            c.store(0, put(key, &value).with(w(3)));
        }
        assert!(c.record(c.primaries(key)[0], key).is_self_contained());
    }
    let at = c.primaries("large")[0];
    let row = c.row(at, Family::Trees, "large");
    let leaf = c.nodes[at].storage().get(Family::Trees, &row).unwrap();
    assert!(leaf.unwrap().len() > size_of::<Digest>());

    // The purge of a dot that no replica has seen leaves a residual tombstone.
    let unseen = record_with(&[], &[foreign_dot(1), foreign_dot(2)]);
    c.store_record_on(c.primaries("residual"), "residual", &unseen);
    c.run_for(30 * SECOND);

    // No time passes after this write, so its entry stays in the rows of the acceptors.
    let create = BucketAction::Create(linearizable(BucketKind::MultiValue));
    c.call_and_wait(0, bucket("linearizable", create)).bucket();
    c.run_for(2 * SECOND);
    c.store(0, put(KEY, "v").in_bucket("linearizable"));
    assert_eq!(c.log_entries(), 3);

    write_collection(&mut c);

    // An interrupted layout vote leaves promises.
    c.submit(0, layout_of(3, 0..NODES, &[]));
    c.settle_without(is_layout_accept);
    assert!(!c.hold(is_layout_accept).is_empty());

    // Writes without one of the primaries leave hints, and a row in the tombstone index.
    let [first, _, last] = c.primaries(KEY);
    c.store(first, put(KEY, "old").with(w(3)));
    c.disconnect(last);
    c.store(first, put(KEY, "new").with(w(3)));
    c.store(first, put(KEY, "sibling").with_empty_context().with(w(3)));

    // A planned stop stores the sums of the Merkle trees.
    let storage = c.nodes.remove(first).into_storage();
    storage.close_with(&mut || ()).unwrap();
    synced_rows(&c)
}

/// A large set has a run-length encoded snapshot, and a head with an addition and a removal.
fn write_collection(c: &mut Cluster) {
    let initial: Vec<_> = "a b c d e f g h i j k l m n o p".split(' ').collect();
    for write in [elements(&initial, &[]), elements(&["new"], &["b"])] {
        let write = write.with_keys(|write| write.key = "collection".into());
        c.write(0, write.in_bucket(BucketKind::Set.name()));
    }
}

/// Items have no write times at feature level 1.
pub(super) fn write_at_level_1() -> Rows {
    let mut c = Cluster::expiring_with(NODES, BucketKind::MultiValue, limits()).at_level_1();
    let create = BucketAction::Create(with_kind(BucketKind::Set));
    c.call_and_wait(0, bucket("set", create)).bucket();
    c.run_for(2 * SECOND);
    write_collection(&mut c);
    synced_rows(&c)
}

fn is_layout_accept(e: &Envelope) -> bool {
    matches!(e.as_layout_request(), Some(LayoutRequest::Accept(..)))
}

// ---- Reading the rows ----

/// Starts nodes on these rows, and checks that they have what the scenario wrote.
pub(super) fn check(rows: &Rows) {
    let limits = Limits {
        ttl_skew_max: SKEW,
        ..scrubbing(with_gc())
    };
    let mut c = start_on(rows, &["here"; NODES], limits);
    assert_local_state(&c);

    // Resume after the end of the scenario, and run a handoff, exchanges and a scrub.
    c.advance_clocks(120 * SECOND);
    connect_all(&mut c);
    c.run_for(10 * SECOND);
    assert_eq!(c.total("CorruptionDetected"), 0);
    assert_eq!(c.all_hints(), 0);
    for at in 0..NODES {
        let losses = c.disks[at].peek(Family::Meta, b"losses");
        assert_eq!(losses, None, "n{at} has detected a state loss");
        let node = c.nodes[at].inspect();
        assert_eq!(node.keys_held(), node.keys_stored(), "n{at}");
    }
    assert_values(&mut c);

    // The sweeper finds an expired value only through the expiry index.
    c.advance_clocks(HOUR);
    c.run_for(10 * SECOND);
    assert!(c.is_gone("expiring"));
}

/// Checks the state that clients cannot read, before the nodes can repair each other.
fn assert_local_state(c: &Cluster) {
    for at in 0..NODES {
        assert_eq!(c.versions(at), (2, None), "n{at}");
        let buckets = c.nodes[at].inspect().buckets();
        let dropped = buckets.iter().find(|b| b.name == "dropped").unwrap();
        assert!(
            dropped.is_explicit && dropped.properties.is_none(),
            "{dropped:?}"
        );
    }
    assert_eq!(c.log_entries(), 3);

    let [first, _, last] = c.primaries(KEY);
    assert_eq!(c.live(last, KEY), ["old"]);
    let old = c.first_dot(last, KEY);
    assert!(c.dot_clock(last).contains(old));
    assert!(c.record(first, KEY).tombstones().contains(old));
    assert_eq!(c.all_hints(), 1);
    assert_eq!(c.hinted(c.fallbacks(KEY)[0], KEY), c.record(first, KEY));

    // Only the residual tombstone has this dot.
    for at in c.primaries("residual") {
        let seen = c.nodes[at].inspect().seen_dots(BUCKET, 0, "residual");
        assert!(seen.unwrap().contains(foreign_dot(1)), "n{at}");
    }
}

fn assert_values(c: &mut Cluster) {
    assert_eq!(c.read_all(KEY), ["new", "sibling"]);
    assert_eq!(c.read_all("small"), ["v"]);
    assert_eq!(c.read_all("large"), ["v".repeat(300)]);
    assert_eq!(c.read_all("expiring"), ["v"]);
    assert_eq!(
        expiry_in(&c.call(0, get("expiring"))),
        Some(Some(EXPIRES_MS))
    );
    for bucket in ["lww", "linearizable"] {
        let response = c.call_and_wait(0, get(KEY).in_bucket(bucket));
        assert_eq!(response.values(), ["v"], "{bucket}");
    }

    assert_eq!(read_crdt(c, "counter", KEY), Value::Counter(1));
    assert_eq!(Some(read_crdt(c, "set", KEY)), set(&["element"]));
    assert_collection(c);
    let field = (
        "a_register".parse().unwrap(),
        Value::Register("text".into()),
    );
    assert_eq!(read_crdt(c, "map", KEY), Value::Map([field].into()));
    let response = c.call_and_wait(0, run(KEY, "HGET field").in_bucket("redis"));
    assert_eq!(reply_in(&response), Reply::Bulk("v".into()));
}

pub(super) fn check_at_level_1(rows: &Rows) {
    let mut c = start_on(rows, &["here"; NODES], with_gc());
    connect_all(&mut c);
    c.run_for(2 * SECOND);
    assert_collection(&mut c);
}

fn assert_collection(c: &mut Cluster) {
    let collection: Vec<_> = "a c d e f g h i j k l m n o p new".split(' ').collect();
    assert_eq!(Some(read_crdt(c, "set", "collection")), set(&collection));
}

fn read_crdt(c: &mut Cluster, bucket: &str, key: &str) -> Value {
    let response = c.call_and_wait(0, get(key).in_bucket(bucket));
    Value::decode(&response.crdt().value).unwrap()
}
