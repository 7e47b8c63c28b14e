//! Counters, sets, maps and last-writer-wins buckets in whole clusters.

use quorate_causal::Record;
use quorate_crdt::{Operation, Value};
use quorate_node::HostStats;
use quorate_protocol::{BucketAction, BucketKind, ExpirySpec, Quorum, Rejection, Response};

use crate::harness::*;

fn stored(c: &Cluster, at: usize) -> Record {
    let stored = c.nodes[at].inspect().stored(BUCKET, KEY);
    stored.map_or_else(Record::new, |b| Record::decode(&b).expect("a sound record"))
}

#[test]
fn increments_at_all_nodes_add_up() {
    let mut c = Cluster::of_kind(3, BucketKind::Counter);
    assert_eq!(c.value(0), None);
    for (at, by) in [(0, 5), (1, 7), (2, -2), (0, 1), (1, 1)] {
        c.change(at, increment(by));
    }
    for at in 0..3 {
        assert_eq!(c.value(at), Some(Value::Counter(12)));
        assert_eq!(stored(&c, at).live().len(), 3, "a total for each actor");
    }
    assert_eq!(c.page(1, list("", 10)).keys, [KEY]);
}

#[test]
fn increments_on_disconnected_nodes_add_up_later() {
    let mut c = Cluster::of_kind(3, BucketKind::Counter);
    let alone = w(1).sloppy(false);
    for at in 0..3 {
        c.close_links(at);
    }
    for at in 0..3 {
        c.change(at, increment(10 + at as i64).with(alone));
    }
    for at in 0..3 {
        c.open_links(at);
    }
    let shown = c.call(0, get(KEY).with(r(Quorum::All))).crdt();
    assert_eq!(Value::decode(&shown.value), Ok(Value::Counter(33)));
}

#[test]
fn a_retried_increment_counts_once_at_any_coordinator() {
    let mut c = Cluster::of_kind(3, BucketKind::Counter);
    for at in [0, 1, 1, 2, 0] {
        c.change(at, increment_with_id(5, "order 17", at > 0));
    }
    c.change(2, increment_with_id(5, "order 18", false));
    assert_eq!(c.value(1), Some(Value::Counter(10)));
}

#[test]
fn several_operations_with_one_id_count_once() {
    let mut c = Cluster::of_kind(3, BucketKind::Map);
    let field = |name: &str| name.parse().expect("a field");
    let count = |name, by| fields([(name, Operation::Increment(by))]);
    let order = [
        count("a_counter", 1),
        count("b_counter", 2),
        count("a_counter", 3),
    ];
    for at in [0, 1, 1, 2] {
        c.change(at, change_with_id(&order, "order 17", at > 0));
    }
    let counts = [("a_counter", 4), ("b_counter", 2)]
        .map(|(name, count)| (field(name), Value::Counter(count)));
    assert_eq!(c.value(1), Some(Value::Map(counts.into())));

    let remove = Operation::Update {
        update: [].into(),
        remove: vec![field("a_counter")],
    };
    let contradiction = change_with_id(&[count("a_counter", 1), remove], "order 18", false);
    assert_contains(&c.rejected(0, contradiction), "both changed and removed");
}

#[test]
fn set_elements_persist_until_removed() {
    let mut c = Cluster::of_kind(3, BucketKind::Set);
    c.change(0, elements(&["milk", "eggs"], &[]));
    c.change(1, elements(&["tea"], &["milk"]));
    assert_eq!(c.value(2), set(&["eggs", "tea"]));
    // A removal with a context only removes what the client has seen.
    let seen = c.call(0, get(KEY)).crdt();
    c.change(1, elements(&["eggs"], &[]));
    c.change(
        2,
        elements(&[], &["eggs", "tea"]).with_context(&seen.context),
    );
    assert_eq!(c.value(0), set(&["eggs"]));
    c.change(0, delete(KEY));
    assert_eq!(c.value(1), None);
    assert_eq!(c.page(1, list("", 10)).keys, [""; 0]);
}

#[test]
fn a_map_has_fields_of_every_kind() {
    let mut c = Cluster::of_kind(3, BucketKind::Map);
    for (at, name, hits) in [(0, "ann", 1), (1, "ada", 2)] {
        let name = ("name_register", Operation::Assign(name.to_owned()));
        let hits = ("hits_counter", Operation::Increment(hits));
        c.change(at, change(&fields([name, hits])));
    }
    let Some(Value::Map(fields)) = c.value(2) else {
        panic!("no map");
    };
    let field = |name: &str| fields.get(&name.parse().unwrap()).cloned();
    assert_eq!(field("name_register"), Some(Value::Register("ada".into())));
    assert_eq!(field("hits_counter"), Some(Value::Counter(3)));
}

#[test]
fn requests_must_match_the_kind_of_the_bucket() {
    let mut c = Cluster::of_kind(3, BucketKind::Counter);
    let mut why = |request| {
        c.call(0, request)
            .rejection_message(Rejection::InvalidArgument)
    };
    let put_in_counters = why(put(KEY, "v"));
    assert_contains(&put_in_counters, "kind counter");
    let why = why(elements(&["a"], &[]));
    assert_contains(&why, "wrong bucket kind");

    let mut c = Cluster::of(3);
    let caller = c.submit(0, increment(1).in_bucket("missing"));
    let why = c
        .response(caller)
        .rejection_message(Rejection::InvalidArgument);
    assert_contains(&why, "this operation requires a counter bucket");
    c.store(0, put(KEY, "v"));
    let why = c
        .call(0, increment(1))
        .rejection_message(Rejection::InvalidArgument);
    assert_contains(&why, "kind multi-value");
}

#[test]
fn a_bucket_with_keys_does_not_change_its_kind() {
    let mut c = Cluster::of(3);
    c.store(0, put(KEY, "v"));

    let set = bucket(BUCKET, BucketAction::Create(with_kind(BucketKind::Set)));
    assert_matches!(c.call_and_wait(1, set.clone()), Response::Rejected(_));
    c.store(0, delete(KEY));
    assert_matches!(c.call_and_wait(1, set), Response::Bucket(_));
    let ttl = properties(|p| p.ttl = Some(ExpirySpec::Ms(60_000)));
    let ttl = bucket(BUCKET, BucketAction::Update(ttl));
    let updated = c.call(1, ttl);
    assert_matches!(&updated, Response::Bucket(b) if b.ttl_ms == Some(60_000));
}

#[test]
fn the_last_of_concurrent_writes_wins() {
    let mut c = Cluster::of_kind(3, BucketKind::Lww);
    let alone = w(1).sloppy(false);
    c.set_clock(0, 500);
    for at in 0..3 {
        c.close_links(at);
    }
    for at in 0..3 {
        c.store(at, put(KEY, &format!("v{at}")).with(alone));
    }
    for at in 0..3 {
        c.open_links(at);
    }
    let all = r(Quorum::All);
    let read = c.call(1, get(KEY).with(all));
    assert_eq!(read.values(), ["v0"]);
    // A write whose client has read a value is later than that value, even if the coordinator's
    // clock is behind.
    let seen = read.context();
    c.store(2, put(KEY, "new").with_context(&seen));
    assert_eq!(c.read(0, get(KEY).with(all)), ["new"]);
    assert_eq!(c.page(1, list("", 10)).keys, [KEY]);
    c.change(1, delete(KEY));
    assert_eq!(c.call(0, get(KEY)), absent());
    assert_eq!(c.page(1, list("", 10)).keys, [""; 0]);
}

/// Three nodes that scrub their Merkle trees every few seconds.
fn pruning(kind: BucketKind) -> Cluster {
    let mut c = Cluster::at_rest_with_clocks(3, scrubbing(with_gc())).comparing_tables();
    c.create_with_kind(kind);
    c
}

fn items(c: &Cluster) -> Vec<usize> {
    (0..3).map(|at| stored(c, at).live().len()).collect()
}

#[test]
fn a_value_that_lost_to_a_later_write_is_pruned() {
    let mut c = pruning(BucketKind::Lww);
    c.disconnect(0);
    let alone = w(1).sloppy(false);
    c.store(0, put(KEY, "one").with(alone));
    c.store(1, put(KEY, "other").with(alone));
    c.reconnect(0);
    let all_have_both = (0..100).any(|_| {
        c.quietly(|c| c.run_for(SECOND / 50));
        items(&c) == [2, 2, 2]
    });
    assert!(all_have_both);
    c.quietly(|c| c.run_for(8 * SECOND));
    assert_eq!(items(&c), [1, 1, 1]);
    assert_eq!(c.read(2, get(KEY)).len(), 1);
}

#[test]
fn expired_op_ids_are_pruned_and_the_total_stays() {
    let mut c = pruning(BucketKind::Counter);
    for at in 0..3 {
        c.change(at, increment_with_id(1, &uuid_v7(at as u64), false));
    }
    c.quietly(|c| c.run_for(8 * SECOND));
    assert_eq!(items(&c), [6, 6, 6]);
    c.set_clocks(300_000);
    // The ids are kept while a node is down, because that node may have counted an operation that
    // the others would forget.
    c.disconnect(2);
    c.quietly(|c| c.run_for(8 * SECOND));
    assert_eq!(items(&c), [6, 6, 6]);
    c.reconnect(2);
    c.quietly(|c| c.run_for(10 * SECOND));
    assert_eq!(items(&c), [3, 3, 3]);
    assert_eq!(c.value(1), Some(Value::Counter(3)));
}

#[test]
fn the_removal_of_a_missing_element_still_reaches_w_replicas() {
    let mut c = Cluster::of_kind(3, BucketKind::Set);

    c.close_links(1);
    c.change(0, elements(&["a"], &[]).with(w(2).sloppy(false)));
    // Only one replica receives the removal.
    c.close_links(2);
    c.change(0, elements(&[], &["a"]).with(w(1).r(1).sloppy(false)));
    // Together with a replica that never had the element, it is a quorum that shows no element. The
    // second removal still has to be written to both.
    c.link(0, 1);
    c.change(0, elements(&[], &["a"]).with(w(2).sloppy(false)));
    // The other two replicas are a quorum without n0.
    c.close_links(0);
    c.link(1, 2);
    assert_eq!(c.value(1), None);
}

/// Each removal also records that the earlier ones were seen. These records are pruned soon, not
/// only at the next scrub.
#[test]
fn elements_removed_with_one_context_leave_nothing_behind() {
    let mut c = Cluster::at_rest(3, with_gc()).with_clocks();
    c.create_with_kind(BucketKind::Set);
    let all: Vec<String> = (0..12).map(|i| format!("e{i}")).collect();
    let texts: Vec<&str> = all.iter().map(String::as_str).collect();
    c.change(0, elements(&texts, &[]));
    let shown = c.call(1, get(KEY)).crdt();
    for (i, element) in texts.iter().enumerate() {
        let removal = elements(&[], &[element]).with_context(&shown.context);
        c.change(i % 3, removal);
        c.quietly(|c| c.run_for(SECOND));
    }
    assert_eq!(c.value(2), None);
    c.quietly(|c| c.run_for(10 * SECOND));
    assert_eq!(items(&c), [0, 0, 0]);
}

/// Deletes succeed on full disks, because they free space. Multi-value buckets behave in the same
/// way.
#[test]
fn deletes_succeed_on_full_disks() {
    for kind in [BucketKind::Lww, BucketKind::Counter] {
        let mut c = Cluster::of_kind(3, kind);
        let write = match kind {
            BucketKind::Lww => put(KEY, "a value"),
            _ => increment(5),
        };
        c.call(0, write.clone());
        for at in 0..3 {
            let host_stats = HostStats {
                clock_ms: NOON + 1,
                disk_free_bytes: Some(0),
                disk_reserve_bytes: 100,
                ..HostStats::default()
            };
            c.report(at, host_stats);
        }
        assert_matches!(c.rejected(1, write), Rejection::DiskFull { .. });
        c.change(1, delete(KEY).with(w(3)));
        assert!(c.page(2, list("", 10)).keys.is_empty());
    }
}
