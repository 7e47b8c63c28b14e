//! Counters, sets, maps and last-writer-wins buckets in whole clusters.

use std::time::Duration;

use quorate_causal::Record;
use quorate_crdt::{Operation, Value};
use quorate_node::{BucketDefaults, HostStats, Input, Limits};
use quorate_protocol::{
    Action, Answer, BucketAction, BucketKind, BucketRequest, Change, Lifetime, List, Options,
    PropertyChanges, Refusal, Request,
};

use crate::harness::{
    BUCKET, Cluster, With, absent, changed, delete, found_typed, get, is_written, put, refusal, w,
    write_key,
};
use crate::hints::{disconnect, reconnect};
use crate::maintenance::{SECOND, with_gc};

pub(crate) const KEY: &str = "k";
const NOON_MS: u64 = crate::ttl::NOON;

/// Sets a node's clock, in milliseconds after noon.
pub(crate) fn set_clock(c: &mut Cluster, at: usize, after_noon_ms: i64) {
    let host_stats = HostStats {
        clock_ms: NOON_MS.saturating_add_signed(after_noon_ms),
        ..HostStats::default()
    };
    c.input(at, Input::HostStats(Box::new(host_stats)));
}

/// Creates the bucket with this kind on all nodes.
pub(crate) fn create(c: &mut Cluster, kind: BucketKind) {
    for at in 0..c.nodes.len() {
        set_clock(c, at, 0);
    }
    let changes = PropertyChanges {
        kind: Some(kind),
        ..PropertyChanges::default()
    };
    let created = ask(c, 0, of_bucket(BucketAction::Create(changes)));
    assert!(
        matches!(&created, Answer::Bucket(b) if b.kind == kind.name()),
        "{created:?}"
    );
}

fn of_bucket(action: BucketAction) -> Request {
    Request::Bucket(BucketRequest {
        bucket: BUCKET.to_owned(),
        action,
    })
}

pub(crate) fn cluster(nodes: usize, kind: BucketKind) -> Cluster {
    let regions = vec!["here"; nodes];
    let mut c = Cluster::with(&regions, BucketDefaults::default(), Limits::default());
    create(&mut c, kind);
    c
}

/// Sends a request, and lets time pass until it is answered.
pub(crate) fn ask(c: &mut Cluster, at: usize, request: Request) -> Answer {
    let caller = c.ask(at, request);
    c.settle();
    for _ in 0..50 {
        if c.answer_to(caller).is_none() {
            c.pass(Duration::from_millis(1));
            c.settle();
        }
    }
    c.answer_to(caller).expect("an answer").clone()
}

pub(crate) fn change(operation: &Operation) -> Request {
    write_key(KEY, Action::change(operation.encode()))
}

pub(crate) fn increment(by: i64) -> Request {
    change(&Operation::Increment(by))
}

/// An increment with an operation id. `again` marks a retry.
pub(crate) fn named(by: i64, id: &str, again: bool) -> Request {
    named_change(&[Operation::Increment(by)], id, again)
}

/// Several operations with one operation id.
fn named_change(operations: &[Operation], id: &str, again: bool) -> Request {
    let change = Change {
        operations: operations.iter().map(Operation::encode).collect(),
        op_id: Some(id.to_owned()),
        again,
        lifetime: None,
    };
    write_key(KEY, Action::Change(change))
}

pub(crate) fn elements(add: &[&str], remove: &[&str]) -> Request {
    let texts = |texts: &[&str]| texts.iter().map(|t| (*t).to_owned()).collect();
    change(&Operation::Change {
        add: texts(add),
        remove: texts(remove),
    })
}

/// The value that a read at this node returns.
pub(crate) fn value(c: &mut Cluster, at: usize) -> Option<Value> {
    let answer = ask(c, at, get(KEY));
    (answer != absent()).then(|| Value::decode(&found_typed(answer).value).expect("a value"))
}

fn set(elements: &[&str]) -> Option<Value> {
    let elements = elements.iter().map(|e| (*e).to_owned());
    Some(Value::Set(elements.collect()))
}

pub(crate) fn done(c: &mut Cluster, at: usize, request: Request) {
    let answer = ask(c, at, request);
    assert_eq!(answer, changed());
}

fn keys(c: &mut Cluster, at: usize) -> Vec<String> {
    let all = Request::List(List {
        bucket: BUCKET.to_owned(),
        prefix: String::new(),
        after: None,
        limit: 10,
        options: Options::default(),
        ..List::default()
    });
    match ask(c, at, all) {
        Answer::Listed(listing) => listing.keys,
        other => panic!("{other:?}"),
    }
}

fn stored(c: &Cluster, at: usize) -> Record {
    let stored = c.nodes[at].stored(BUCKET, KEY);
    stored.map_or_else(Record::new, |b| Record::decode(&b).expect("a sound record"))
}

#[test]
fn increments_at_all_nodes_add_up() {
    let mut c = cluster(3, BucketKind::Counter);
    assert_eq!(value(&mut c, 0), None);
    for (at, by) in [(0, 5), (1, 7), (2, -2), (0, 1), (1, 1)] {
        done(&mut c, at, increment(by));
    }
    for at in 0..3 {
        assert_eq!(value(&mut c, at), Some(Value::Counter(12)));
        assert_eq!(stored(&c, at).live().len(), 3, "a total for each actor");
    }
    assert_eq!(keys(&mut c, 1), [KEY]);
}

#[test]
fn increments_on_disconnected_nodes_add_up_later() {
    let mut c = cluster(3, BucketKind::Counter);
    let alone = Options {
        sloppy: Some(false),
        ..w(1)
    };
    for at in 0..3 {
        disconnect(&mut c, at);
    }
    for at in 0..3 {
        done(&mut c, at, increment(10 + at as i64).with(alone));
    }
    for at in 0..3 {
        reconnect(&mut c, at);
    }
    let all = Options {
        r: Some(quorate_protocol::Quorum::All),
        ..Options::default()
    };
    let shown = found_typed(ask(&mut c, 0, get(KEY).with(all)));
    assert_eq!(Value::decode(&shown.value), Ok(Value::Counter(33)));
}

#[test]
fn a_retried_increment_counts_once_at_any_coordinator() {
    let mut c = cluster(3, BucketKind::Counter);
    for at in [0, 1, 1, 2, 0] {
        done(&mut c, at, named(5, "order 17", at > 0));
    }
    done(&mut c, 2, named(5, "order 18", false));
    assert_eq!(value(&mut c, 1), Some(Value::Counter(10)));
}

#[test]
fn several_operations_with_one_id_count_once() {
    let mut c = cluster(3, BucketKind::Map);
    let field = |name: &str| name.parse().expect("a field");
    let count = |name, by| Operation::Update {
        update: [(field(name), Operation::Increment(by))].into(),
        remove: Vec::new(),
    };
    let order = [
        count("a_counter", 1),
        count("b_counter", 2),
        count("a_counter", 3),
    ];
    for at in [0, 1, 1, 2] {
        done(&mut c, at, named_change(&order, "order 17", at > 0));
    }
    let counts = [("a_counter", 4), ("b_counter", 2)];
    let counts = counts.map(|(name, count)| (field(name), Value::Counter(count)));
    assert_eq!(value(&mut c, 1), Some(Value::Map(counts.into())));

    let remove = Operation::Update {
        update: [].into(),
        remove: vec![field("a_counter")],
    };
    let contradiction = named_change(&[count("a_counter", 1), remove], "order 18", false);
    let refused = ask(&mut c, 0, contradiction);
    let why = refusal(Some(&refused)).to_string();
    assert!(why.contains("both changed and removed"), "{why}");
}

#[test]
fn elements_stay_until_they_are_removed() {
    let mut c = cluster(3, BucketKind::Set);
    done(&mut c, 0, elements(&["milk", "eggs"], &[]));
    done(&mut c, 1, elements(&["tea"], &["milk"]));
    assert_eq!(value(&mut c, 2), set(&["eggs", "tea"]));
    // A removal with a context only removes what the client has seen.
    let seen = found_typed(ask(&mut c, 0, get(KEY)));
    done(&mut c, 1, elements(&["eggs"], &[]));
    done(
        &mut c,
        2,
        elements(&[], &["eggs", "tea"]).having_seen(&seen.context),
    );
    assert_eq!(value(&mut c, 0), set(&["eggs"]));
    done(&mut c, 0, delete(KEY));
    assert_eq!(value(&mut c, 1), None);
    assert_eq!(keys(&mut c, 1), Vec::<String>::new());
}

#[test]
fn a_map_has_fields_of_every_kind() {
    let mut c = cluster(3, BucketKind::Map);
    let update = |fields: &[(&str, Operation)]| {
        let update = fields.iter().cloned();
        change(&Operation::Update {
            update: update.map(|(f, o)| (f.parse().unwrap(), o)).collect(),
            remove: vec![],
        })
    };
    let name = |text: &str| ("name_register", Operation::Assign(text.to_owned()));
    done(
        &mut c,
        0,
        update(&[name("ann"), ("hits_counter", Operation::Increment(1))]),
    );
    done(
        &mut c,
        1,
        update(&[name("ada"), ("hits_counter", Operation::Increment(2))]),
    );
    let Some(Value::Map(fields)) = value(&mut c, 2) else {
        panic!("no map");
    };
    let field = |name: &str| fields.get(&name.parse().unwrap()).cloned();
    assert_eq!(field("name_register"), Some(Value::Register("ada".into())));
    assert_eq!(field("hits_counter"), Some(Value::Counter(3)));
}

#[test]
fn requests_must_match_the_kind_of_the_bucket() {
    let mut c = cluster(3, BucketKind::Counter);
    let mut why = |request| match ask(&mut c, 0, request) {
        Answer::Refused(Refusal::Impossible(why)) => why,
        other => panic!("{other:?}"),
    };
    let put_in_counters = why(put(KEY, "v"));
    assert!(
        put_in_counters.contains("kind counter"),
        "{put_in_counters}"
    );
    let why = why(elements(&["a"], &[]));
    assert!(why.contains("changed by increment"), "{why}");

    let mut c = Cluster::of(3);
    let caller = c.ask(0, increment(1));
    let Refusal::Impossible(why) = refusal(c.answer_to(caller)) else {
        panic!("not refused as impossible");
    };
    assert!(why.contains("kind register"), "{why}");
}

#[test]
fn a_bucket_with_keys_does_not_change_its_kind() {
    let mut c = Cluster::of(3);
    ask(&mut c, 0, put(KEY, "v"));
    let to = |kind| PropertyChanges {
        kind: Some(kind),
        ..PropertyChanges::default()
    };
    let set = of_bucket(BucketAction::Create(to(BucketKind::Set)));
    let refused = ask(&mut c, 1, set.clone());
    assert!(matches!(refused, Answer::Refused(_)), "{refused:?}");
    ask(&mut c, 0, delete(KEY));
    assert!(matches!(ask(&mut c, 1, set), Answer::Bucket(_)));
    // The kind of an empty bucket can still be changed.
    let update = |kind| of_bucket(BucketAction::Update(to(kind)));
    for kind in [BucketKind::Map, BucketKind::Register] {
        let updated = ask(&mut c, 1, update(kind));
        assert!(matches!(&updated, Answer::Bucket(b) if b.kind == kind.name()));
    }
    ask(&mut c, 0, put(KEY, "v"));
    let refused = ask(&mut c, 1, update(BucketKind::Set));
    assert!(matches!(refused, Answer::Refused(_)), "{refused:?}");
    ask(&mut c, 0, delete(KEY));
    assert!(matches!(
        ask(&mut c, 1, update(BucketKind::Set)),
        Answer::Bucket(_)
    ));
    let ttl = PropertyChanges {
        ttl: Some(Lifetime::Ms(60_000)),
        ..PropertyChanges::default()
    };
    let ttl = of_bucket(BucketAction::Update(ttl));
    let updated = ask(&mut c, 1, ttl);
    assert!(matches!(&updated, Answer::Bucket(b) if b.ttl_ms == Some(60_000)));
    // Another kind leaves the ttl as it is.
    let updated = ask(&mut c, 1, update(BucketKind::Lww));
    assert!(matches!(&updated, Answer::Bucket(b) if b.ttl_ms == Some(60_000)));
}

#[test]
fn the_last_of_concurrent_writes_wins() {
    let mut c = cluster(3, BucketKind::Lww);
    let alone = Options {
        sloppy: Some(false),
        ..w(1)
    };
    set_clock(&mut c, 0, 500);
    for at in 0..3 {
        disconnect(&mut c, at);
    }
    for at in 0..3 {
        let written = ask(&mut c, at, put(KEY, &format!("v{at}")).with(alone));
        assert!(is_written(&written), "{written:?}");
    }
    for at in 0..3 {
        reconnect(&mut c, at);
    }
    let all = Options {
        r: Some(quorate_protocol::Quorum::All),
        ..Options::default()
    };
    let read = c.ask(1, get(KEY).with(all));
    c.settle();
    assert_eq!(c.shown(read), ["v0"]);
    // A write whose client has read a value is later than that value, even if the coordinator's
    // clock is behind.
    let seen = c.context_of(read);
    ask(&mut c, 2, put(KEY, "new").having_seen(&seen));
    let read = c.ask(0, get(KEY).with(all));
    c.settle();
    assert_eq!(c.shown(read), ["new"]);
    assert_eq!(keys(&mut c, 1), [KEY]);
    assert_eq!(ask(&mut c, 1, delete(KEY)), changed());
    assert_eq!(ask(&mut c, 0, get(KEY)), absent());
    assert_eq!(keys(&mut c, 1), Vec::<String>::new());
}

#[test]
fn replicas_refuse_a_write_with_a_stamp_in_the_future() {
    let mut c = cluster(3, BucketKind::Lww);
    set_clock(&mut c, 0, 2 * 3_600_000);
    let written = ask(&mut c, 0, put(KEY, "of tomorrow"));
    assert!(matches!(written, Answer::QuorumTimeout(_)), "{written:?}");
    assert!(stored(&c, 1).is_empty());
    assert!(is_written(&ask(&mut c, 1, put(KEY, "of today"))));
}

#[test]
fn a_fallback_increments_a_counter_while_primaries_are_down() {
    let mut c = cluster(4, BucketKind::Counter);
    done(&mut c, 0, increment(1));
    let primaries: Vec<usize> = (0..4).filter(|at| !stored(&c, *at).is_empty()).collect();
    let fallback = (0..4).find(|at| !primaries.contains(at)).unwrap();
    let one = |r| r;
    for times in 1..=3 {
        for at in &primaries {
            disconnect(&mut c, *at);
        }
        // The fallback stores two increments as hints for all primaries. One primary receives both,
        // and the others none yet.
        for _ in 0..2 {
            let caller = c.ask(fallback, one(increment(10)).with(w(1)));
            c.settle();
            assert_eq!(c.answer_to(caller), Some(&changed()), "{times}");
        }
        reconnect(&mut c, primaries[0]);
        for _ in 0..60 {
            c.settle();
            c.pass(Duration::from_millis(100));
        }
    }
    for at in &primaries {
        reconnect(&mut c, *at);
    }
    for _ in 0..60 {
        c.settle();
        c.pass(Duration::from_millis(100));
    }
    assert_eq!(value(&mut c, primaries[1]), Some(Value::Counter(61)));
}

/// Three nodes that scrub their Merkle trees every few seconds.
fn pruning(kind: BucketKind) -> Cluster {
    let limits = Limits {
        scrub_interval: 4 * SECOND,
        ..with_gc()
    };
    let mut c = Cluster::at_rest_with_clocks(3, limits, &[0, 1, 2]);
    c.compares_tables = true;
    create(&mut c, kind);
    c
}

fn items(c: &Cluster) -> Vec<usize> {
    (0..3).map(|at| stored(c, at).live().len()).collect()
}

#[test]
fn a_value_that_lost_to_a_later_write_is_pruned() {
    let mut c = pruning(BucketKind::Lww);
    c.disconnect(0);
    let alone = Options {
        sloppy: Some(false),
        ..w(1)
    };
    ask(&mut c, 0, put(KEY, "one").with(alone));
    ask(&mut c, 1, put(KEY, "other").with(alone));
    c.reconnect(0);
    let all_have_both = (0..100).any(|_| {
        c.quietly(|c| c.run_for(SECOND / 50));
        items(&c) == [2, 2, 2]
    });
    assert!(all_have_both);
    c.quietly(|c| c.run_for(8 * SECOND));
    assert_eq!(items(&c), [1, 1, 1]);
    let read = c.ask(2, get(KEY));
    c.settle();
    assert_eq!(c.shown(read).len(), 1);
}

#[test]
fn expired_op_ids_are_pruned_and_the_total_stays() {
    let mut c = pruning(BucketKind::Counter);
    for at in 0..3 {
        done(&mut c, at, named(1, &format!("order {at}"), false));
    }
    c.quietly(|c| c.run_for(8 * SECOND));
    assert_eq!(items(&c), [6, 6, 6]);
    for at in 0..3 {
        set_clock(&mut c, at, 300_000);
    }
    // The ids are kept while a node is down, because that node may have counted an operation that
    // the others would forget.
    c.disconnect(2);
    c.quietly(|c| c.run_for(8 * SECOND));
    assert_eq!(items(&c), [6, 6, 6]);
    c.reconnect(2);
    c.quietly(|c| c.run_for(10 * SECOND));
    assert_eq!(items(&c), [3, 3, 3]);
    assert_eq!(value(&mut c, 1), Some(Value::Counter(3)));
}

#[test]
fn the_removal_of_a_missing_element_still_reaches_w_replicas() {
    let mut c = cluster(3, BucketKind::Set);
    let primaries_alone = |options: Options| Options {
        sloppy: Some(false),
        ..options
    };
    disconnect(&mut c, 1);
    done(&mut c, 0, elements(&["a"], &[]).with(primaries_alone(w(2))));
    // Only one replica receives the removal.
    disconnect(&mut c, 2);
    done(
        &mut c,
        0,
        elements(&[], &["a"]).with(primaries_alone(Options {
            r: Some(quorate_protocol::Quorum::Count(1)),
            ..w(1)
        })),
    );
    // Together with a replica that never had the element, it is a quorum that shows no element. The
    // second removal still has to be written to both.
    c.up(0, 1);
    c.up(1, 0);
    done(&mut c, 0, elements(&[], &["a"]).with(primaries_alone(w(2))));
    // The other two replicas are a quorum without n0.
    disconnect(&mut c, 0);
    c.up(1, 2);
    c.up(2, 1);
    assert_eq!(value(&mut c, 1), None);
}

/// Each removal also records that the earlier ones were seen. These records are pruned soon, not
/// only at the next scrub.
#[test]
fn elements_removed_with_one_context_leave_nothing_behind() {
    let mut c = Cluster::at_rest(3, with_gc());
    create(&mut c, BucketKind::Set);
    let all: Vec<String> = (0..12).map(|i| format!("e{i}")).collect();
    let texts: Vec<&str> = all.iter().map(String::as_str).collect();
    done(&mut c, 0, elements(&texts, &[]));
    let shown = found_typed(ask(&mut c, 1, get(KEY)));
    for (i, element) in texts.iter().enumerate() {
        let removal = elements(&[], &[element]).having_seen(&shown.context);
        done(&mut c, i % 3, removal);
        c.quietly(|c| c.run_for(SECOND));
    }
    assert_eq!(value(&mut c, 2), None);
    c.quietly(|c| c.run_for(10 * SECOND));
    assert_eq!(items(&c), [0, 0, 0]);
}

/// Deletes succeed on full disks, because they free space. Registers behave in the same way.
#[test]
fn deletes_succeed_on_full_disks() {
    for kind in [BucketKind::Lww, BucketKind::Counter] {
        let mut c = cluster(3, kind);
        let write = match kind {
            BucketKind::Lww => put(KEY, "a value"),
            _ => increment(5),
        };
        ask(&mut c, 0, write.clone());
        for at in 0..3 {
            let host_stats = HostStats {
                clock_ms: NOON_MS + 1,
                disk_free_bytes: Some(0),
                disk_reserve_bytes: 100,
                ..HostStats::default()
            };
            c.input(at, Input::HostStats(Box::new(host_stats)));
        }
        let refused = ask(&mut c, 1, write);
        assert!(
            matches!(refused, Answer::Refused(Refusal::DiskFull { .. })),
            "{refused:?}"
        );
        assert_eq!(ask(&mut c, 1, delete(KEY).with(w(3))), changed());
        assert!(keys(&mut c, 2).is_empty());
    }
}
