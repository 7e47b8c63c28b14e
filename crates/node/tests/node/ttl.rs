//! Values with a deadline: they are hidden at the deadline, deleted later, and never return (rule
//! R16). `deadlines` tests changes of a deadline, and the other kinds of values.

use std::time::Duration;

use quorate_causal::{DotRange, DotSet, Record, Sibling};
use quorate_node::{BucketDefaults, HostStats, Input, Limits};
use quorate_protocol::{
    Action, Answer, BucketAction, BucketRequest, Condition, Lifetime, List, MaintenanceRequest,
    Message, Options, PropertyChanges, Refusal, ReplicaRequest, Request,
};
use quorate_storage::Family;

use crate::harness::{
    BUCKET, Cluster, Envelope, With, absent, delete, foreign, found, get, is_written, payload, put,
    r, refusal, w,
};
use crate::maintenance::{SECOND, is_exchange, with_gc};

/// The time at the start of a test, in milliseconds since the Unix epoch.
pub(crate) const NOON: u64 = 1_900_000_000_000;
/// The maximum clock skew in these tests.
pub(crate) const SKEW: Duration = Duration::from_secs(10);
pub(crate) const TTL: Duration = Duration::from_secs(60);

/// The right time of day, in milliseconds since the Unix epoch.
pub(crate) fn now_ms(c: &Cluster) -> u64 {
    NOON + (c.now.0 - 1_000_000) / 1_000
}

/// Nodes that know the time, and delete expired values after [`SKEW`] and a second.
pub(crate) fn collecting(nodes: usize) -> Cluster {
    collecting_with(nodes, with_gc())
}

pub(crate) fn collecting_with(nodes: usize, limits: Limits) -> Cluster {
    let limits = Limits {
        ttl_skew_max: SKEW,
        ..limits
    };
    let all: Vec<usize> = (0..nodes).collect();
    Cluster::at_rest_with_clocks(nodes, limits, &all)
}

/// Whether a message tells a node to delete confirmed tombstones and expired values.
pub(crate) fn is_purge(e: &Envelope) -> bool {
    match &e.message {
        Message::Replica(_, _, ReplicaRequest::Maintenance(asked)) => {
            matches!(**asked, MaintenanceRequest::PurgeTombstones(_))
        }
        _ => false,
    }
}

/// Three nodes that know the time. They delete nothing.
fn cluster() -> Cluster {
    let limits = Limits {
        ttl_skew_max: SKEW,
        ..Limits::default()
    };
    let mut c = Cluster::with(&["here"; 3], BucketDefaults::default(), limits);
    for at in 0..3 {
        clock(&mut c, at, NOON);
    }
    c
}

pub(crate) fn clock(c: &mut Cluster, at: usize, clock_ms: u64) {
    let host_stats = HostStats {
        clock_ms,
        ..HostStats::default()
    };
    c.input(at, Input::HostStats(Box::new(host_stats)));
}

/// Lets time pass, and sets all clocks to the right time.
pub(crate) fn pass(c: &mut Cluster, time: Duration) {
    c.pass(time);
    let now = now_ms(c);
    for at in 0..c.nodes.len() {
        clock(c, at, now);
    }
}

pub(crate) fn lasting(request: Request, lifetime: Lifetime) -> Request {
    request.with_keys(|key| match &mut key.action {
        Action::Put(values) => {
            for new in values {
                new.lifetime = Some(lifetime);
            }
        }
        Action::Change(change) => change.lifetime = Some(lifetime),
        other => panic!("{other:?} stores nothing"),
    })
}

pub(crate) fn lasting_ttl(request: Request) -> Request {
    lasting(request, Lifetime::Ms(TTL.as_millis() as u64))
}

/// A record of one value with a deadline.
fn ending(counter: u64, value: &str, expires: u64) -> Record {
    let sibling = Sibling {
        range: DotRange::single(foreign(counter)),
        payload: payload(value),
        expiry: quorate_causal::Expiry::first(Some(expires)),
    };
    Record::from_parts(vec![sibling], DotSet::new())
}

fn ask(c: &mut Cluster, at: usize, request: Request) -> Option<Answer> {
    let caller = c.ask(at, request);
    c.settle();
    c.answer_to(caller).cloned()
}

fn shown(c: &mut Cluster, at: usize, key: &str) -> Vec<String> {
    let caller = c.ask(at, get(key).with(r(3)));
    c.settle();
    c.shown(caller)
}

fn listed(c: &mut Cluster) -> Vec<String> {
    let list = Request::List(List {
        bucket: BUCKET.to_owned(),
        prefix: String::new(),
        after: None,
        limit: 100,
        options: Options::default(),
        ..List::default()
    });
    let caller = c.ask(0, list);
    for _ in 0..100 {
        c.settle();
        if let Some(Answer::Listed(listing)) = c.answer_to(caller) {
            return listing.keys.clone();
        }
        c.pass(Duration::from_millis(1));
    }
    panic!("no answer to a listing");
}

/// The number of rows in the index of deadlines.
pub(crate) fn rows(c: &Cluster, at: usize) -> usize {
    let rows = c.nodes[at].storage().scan(Family::Deadlines, &[], None, 10);
    rows.expect("a sound disk").len()
}

#[test]
fn an_expired_value_is_hidden_first_and_deleted_later() {
    let mut c = collecting(3);
    let ends = now_ms(&c) + 60_000;
    ask(&mut c, 0, lasting_ttl(put("k", "v")));
    pass(&mut c, TTL - SECOND);
    let read = c.ask(1, get("k"));
    c.settle();
    let (siblings, _) = found(c.answer_to(read).expect("an answer").clone());
    assert_eq!(siblings[0].expires_ms, Some(ends));
    assert_eq!(listed(&mut c), ["k"]);

    c.pass(SECOND);
    assert_eq!(ask(&mut c, 1, get("k")), Some(absent()));
    assert_eq!(listed(&mut c), Vec::<String>::new());
    c.run_for(SKEW / 2);
    for at in 0..3 {
        assert_eq!(c.record(at, "k").live().len(), 1, "hidden, and there yet");
        assert_eq!(rows(&c, at), 1);
    }

    pass(&mut c, SKEW);
    c.run_for(2 * SECOND);
    assert!(c.log.contains("counts ExpiredHidden"), "{}", c.log);
    for at in 0..3 {
        assert_eq!(c.counted(at, "ExpiredDropped"), 1, "{}", c.log);
        assert!(c.has_nothing(at, "k"), "without a trace");
        assert_eq!(rows(&c, at), 0);
    }
}

/// One replica may know a later deadline than the others. A replica deletes only the data of large
/// values early, because a node can be away for days.
#[test]
fn an_expired_value_is_kept_while_one_primary_is_down() {
    let mut c = collecting(3);
    let large = "v".repeat(1_000);
    ask(&mut c, 0, lasting_ttl(put("k", &large)).with(w(3)));
    ask(&mut c, 0, lasting_ttl(put("k2", "v")).with(w(3)));
    c.disconnect(2);
    pass(&mut c, TTL + SKEW);
    c.run_for(5 * SECOND);
    for at in 0..3 {
        for (key, has_no_data) in [("k", true), ("k2", false)] {
            let record = c.record(at, key);
            let [value] = record.live() else {
                panic!("n{at}: {record:?}");
            };
            assert_eq!(value.has_no_data(), has_no_data, "n{at} {key}");
        }
    }
    c.reconnect(2);
    c.run_for(5 * SECOND);
    assert!((0..3).all(|at| c.has_nothing(at, "k")), "{}", c.log);
    assert!((0..3).all(|at| c.has_nothing(at, "k2")), "{}", c.log);
}

/// n2 has missed the second sibling. The garbage collection comes before the exchanges.
#[test]
fn expired_siblings_are_deleted_even_if_one_replica_lacks_one() {
    let mut c = collecting(3);
    ask(&mut c, 0, lasting_ttl(put("k", "a")).with(w(3)));
    c.disconnect(2);
    ask(&mut c, 0, lasting_ttl(put("k", "b").keeping_all()));
    assert_eq!(c.record(0, "k").live().len(), 2);
    assert_eq!(c.record(2, "k").live().len(), 1);
    pass(&mut c, TTL + SKEW);
    c.run_for(2 * SECOND);
    c.reconnect(2);
    c.run_without(3 * SECOND, is_exchange);
    assert!((0..3).all(|at| c.has_nothing(at, "k")), "{}", c.log);
}

/// The sweep has already passed the value on to the garbage collection. Then the two nodes disagree
/// about the time, so neither may delete anything.
#[test]
fn an_expired_value_is_kept_while_clocks_differ_and_deleted_later() {
    let mut c = collecting(2);
    ask(&mut c, 0, lasting_ttl(put("k", "v")).with(w(2)));
    c.disconnect(1);
    pass(&mut c, TTL + SKEW);
    c.run_for(2 * SECOND);
    assert_eq!(rows(&c, 0), 0);
    let a_year_ago = now_ms(&c) - 365 * 86_400_000;
    clock(&mut c, 1, a_year_ago);
    c.reconnect(1);
    c.run_for(10 * SECOND);
    for at in 0..2 {
        assert_eq!(c.record(at, "k").live().len(), 1, "n{at}: {}", c.log);
        assert_eq!(rows(&c, at), 1, "the sweep will find it again");
    }
    pass(&mut c, SECOND);
    // The corrected clock counts once the other node has reported its time again.
    c.run_for(2 * SECOND);
    pass(&mut c, SECOND);
    c.run_for(60 * SECOND);
    assert!((0..2).all(|at| c.has_nothing(at, "k")), "{}", c.log);
}

/// The removal of an earlier value and an expired value wait for the same replica.
#[test]
fn an_expired_value_is_deleted_after_the_tombstones_of_its_key() {
    let mut c = collecting(3);
    ask(&mut c, 0, put("k", "first").with(w(3)));
    c.disconnect(2);
    ask(&mut c, 0, lasting_ttl(put("k", "second")));
    pass(&mut c, TTL + SKEW);
    c.run_for(2 * SECOND);
    assert!(!c.record(0, "k").tombstones().is_empty());
    c.reconnect(2);
    c.run_for(10 * SECOND);
    assert!((0..3).all(|at| c.has_nothing(at, "k")), "{}", c.log);
}

#[test]
fn a_late_write_of_an_expired_value_is_hidden_and_deleted() {
    let mut c = collecting(3);
    // n2 receives the write after its value has expired everywhere.
    let seen = c.ask(0, put("k", "old").with(w(3)));
    c.settle();
    let context = c.context_of(seen);
    c.ask(
        0,
        lasting_ttl(put("k", "v")).having_seen(&context).with(w(2)),
    );
    c.sync(0);
    c.deliver(0, 1);
    c.sync(1);
    c.deliver(1, 0);
    let is_late = |e: &Envelope| {
        (e.from, e.to) == (0, 2)
            && matches!(e.message, Message::Replica(_, _, ReplicaRequest::Merge(_)))
    };
    pass(&mut c, TTL + SKEW);
    c.run_without(2 * SECOND, is_late);
    assert_eq!(c.record(0, "k").live().len(), 1, "n2 has not confirmed");
    c.run_for(SECOND / 100);
    assert_eq!(shown(&mut c, 2, "k"), Vec::<String>::new());
    c.run_for(5 * SECOND);
    for at in 0..3 {
        assert!(c.has_nothing(at, "k"), "n{at}: {}", c.log);
        assert_eq!(rows(&c, at), 0);
    }
}

#[test]
fn read_repair_neither_extends_nor_restores_expired_values() {
    let mut c = collecting(3);
    let ends = now_ms(&c) + 60_000;
    c.store_record(0, "k", &ending(1, "v", ends));
    pass(&mut c, TTL / 2);
    assert_eq!(shown(&mut c, 1, "k"), ["v"]);
    for at in 0..3 {
        let repaired = c.record(at, "k");
        assert_eq!(repaired.live()[0].expiry.at_ms(), Some(ends), "n{at}");
    }
    // n1 deletes the value before the other replicas do. It rejects their copies.
    pass(&mut c, TTL / 2 + SKEW);
    let stays = |e: &Envelope| is_purge(e) && e.to != 1;
    c.run_without(2 * SECOND, stays);
    for coordinator in 0..3 {
        assert!(c.has_nothing(1, "k"), "{}", c.log);
        let read = c.ask(coordinator, get("k").with(r(3)));
        c.settle_without(&mut { stays });
        assert_eq!(c.shown(read), Vec::<String>::new());
    }
    let has_value = |c: &Cluster| (0..3).filter(|at| !c.has_nothing(*at, "k")).count();
    assert!(has_value(&c) > 0, "the purge has not reached the others");
    c.run_for(5 * SECOND);
    assert_eq!(has_value(&c), 0);
    let before: Vec<_> = c.disks.iter().map(|d| d.pending().last).collect();
    assert_eq!(shown(&mut c, 0, "k"), Vec::<String>::new());
    let after: Vec<_> = c.disks.iter().map(|d| d.pending().last).collect();
    assert_eq!(
        before, after,
        "all is gone everywhere, so a read writes nothing"
    );
}

#[test]
fn a_put_over_an_expired_value_removes_it() {
    for condition in [None, Some(Condition::Absent)] {
        let mut c = cluster();
        ask(&mut c, 0, lasting_ttl(put("k", "first")).with(w(3)));
        let create = || put("k", "second").on_condition(Condition::Absent);
        let refused = ask(&mut c, 1, create());
        assert!(matches!(
            refusal(refused.as_ref()),
            Refusal::ConditionFailed(_)
        ));
        pass(&mut c, TTL);
        let second = match condition {
            None => put("k", "second"),
            Some(_) => create(),
        };
        let stored = ask(&mut c, 1, second.with(w(3)));
        assert!(stored.as_ref().is_some_and(is_written), "{stored:?}");
        for at in 0..3 {
            let record = c.record(at, "k");
            assert_eq!(record.live().len(), 1, "n{at}: {record:?}");
            assert!(!record.tombstones().is_empty());
            assert_eq!(rows(&c, at), 0, "its row went with it");
        }
        // Even a node whose clock is behind does not show the old value again.
        clock(&mut c, 2, NOON);
        assert_eq!(shown(&mut c, 2, "k"), ["second"]);
    }
}

#[test]
fn a_value_expires_despite_a_restart() {
    let mut c = collecting(3);
    ask(&mut c, 0, lasting_ttl(put("k", "v")).with(w(3)));
    ask(&mut c, 0, put("stays", "v").with(w(3)));
    c.reboot(0);
    // The node does not know the time after its restart. So no value expires, and puts with a TTL
    // are rejected.
    let unsure = ask(&mut c, 0, lasting_ttl(put("k", "w")));
    assert_eq!(refusal(unsure.as_ref()), &Refusal::Overloaded);
    pass(&mut c, TTL);
    c.run_for(SECOND);
    assert_eq!(shown(&mut c, 0, "k"), Vec::<String>::new());
    c.reboot(0);
    pass(&mut c, SKEW);
    c.run_for(5 * SECOND);
    for at in 0..3 {
        assert!(c.has_nothing(at, "k"), "n{at}: {}", c.log);
        assert_eq!(rows(&c, at), 0);
    }
    assert_eq!(shown(&mut c, 0, "stays"), ["v"]);
}

#[test]
fn the_context_of_an_expired_value_removes_no_other_value() {
    let mut c = collecting(3);
    let first = c.ask(0, lasting_ttl(put("k", "first")).with(w(3)));
    c.settle();
    let context = c.context_of(first);
    let late = c.record(2, "k");
    pass(&mut c, TTL + SKEW);
    c.run_for(2 * SECOND);
    assert!(c.has_nothing(2, "k"), "{}", c.log);
    ask(&mut c, 1, put("k", "second").with(w(3)));
    // The client of this put had read the value that has been deleted since. So the put replaces
    // only that value, and becomes a sibling of the new one.
    ask(
        &mut c,
        2,
        put("k", "third").having_seen(&context).with(w(3)),
    );
    let mut values = shown(&mut c, 0, "k");
    values.sort();
    assert_eq!(values, ["second", "third"]);
    // A late copy of the expired value is rejected.
    c.store_record(2, "k", &late);
    assert_eq!(c.record(2, "k").live().len(), 2);
}

#[test]
fn the_context_of_an_answer_covers_only_visible_values() {
    let mut c = cluster();
    ask(&mut c, 0, put("k", "stays").with(w(3)));
    ask(
        &mut c,
        0,
        lasting_ttl(put("k", "ends").keeping_all()).with(w(3)),
    );
    assert_eq!(shown(&mut c, 0, "k").len(), 2);
    pass(&mut c, TTL);
    let read = c.ask(1, get("k").explained());
    c.settle();
    let (answer, explanation) = c.explained(read);
    let (siblings, context) = found(answer);
    assert_eq!(siblings.len(), 1);
    assert_eq!(explanation.siblings.len(), 1, "{explanation:?}");
    assert!(explanation.siblings[0].contains("is not shown: it expired at 2030-03-17T"));
    // The context covers only the value that was shown (rule R8). A delete with this context does
    // not remove the hidden one.
    ask(&mut c, 0, delete("k").having_seen(&context).with(w(3)));
    assert_eq!(c.record(0, "k").live().len(), 1);
    assert_eq!(ask(&mut c, 0, get("k")), Some(absent()));
    // A delete without a context removes all values.
    ask(&mut c, 0, delete("k").with(w(3)));
    assert!(c.record(0, "k").live().is_empty());
    assert_eq!(rows(&c, 0), 0);
}

#[test]
fn puts_without_a_ttl_get_that_of_the_bucket() {
    let mut c = cluster();
    let set = |ttl| {
        let changes = PropertyChanges {
            ttl: Some(ttl),
            ..PropertyChanges::default()
        };
        Request::Bucket(BucketRequest {
            bucket: BUCKET.to_owned(),
            action: BucketAction::Set(changes),
        })
    };
    let expires = |c: &mut Cluster, key: &str| {
        let (siblings, _) = found(ask(c, 1, get(key)).expect("an answer"));
        siblings[0].expires_ms
    };
    let made = ask(&mut c, 0, set(Lifetime::Ms(30_000)));
    match made {
        Some(Answer::Bucket(bucket)) => assert_eq!(bucket.ttl_ms, Some(30_000)),
        other => panic!("{other:?}"),
    }
    ask(&mut c, 0, put("bucket-s", "v"));
    ask(&mut c, 0, lasting_ttl(put("own", "v")));
    ask(&mut c, 0, lasting(put("none", "v"), Lifetime::Unlimited));
    let until = Lifetime::Until(NOON + 5_000);
    ask(&mut c, 0, lasting(put("until", "v"), until));
    assert_eq!(expires(&mut c, "bucket-s"), Some(NOON + 30_000));
    assert_eq!(expires(&mut c, "own"), Some(NOON + 60_000));
    assert_eq!(expires(&mut c, "none"), None);
    assert_eq!(expires(&mut c, "until"), Some(NOON + 5_000));
    for impossible in [
        Lifetime::Ms(999),
        Lifetime::Ms(u64::MAX),
        Lifetime::Until(NOON),
        Lifetime::Until(u64::MAX),
    ] {
        let refused = ask(&mut c, 0, lasting(put("k", "v"), impossible));
        assert!(
            matches!(refusal(refused.as_ref()), Refusal::Impossible(_)),
            "{impossible:?}"
        );
    }
    for impossible in [Lifetime::Ms(999), Lifetime::Until(NOON + 30_000)] {
        let refused = ask(&mut c, 0, set(impossible));
        assert!(
            matches!(refusal(refused.as_ref()), Refusal::Impossible(_)),
            "{impossible:?}"
        );
    }
    // Existing values keep their deadlines.
    ask(&mut c, 0, set(Lifetime::Unlimited));
    ask(&mut c, 0, put("later", "v"));
    assert_eq!(expires(&mut c, "later"), None);
    assert_eq!(expires(&mut c, "bucket-s"), Some(NOON + 30_000));
}

#[test]
fn expired_values_are_found_in_slices_despite_clock_jumps() {
    let limits = Limits {
        ttl_skew_max: SKEW,
        slice_units: 16,
        ..Limits::default()
    };
    let mut c = Cluster::with(&["here"; 3], BucketDefaults::default(), limits);
    clock(&mut c, 0, NOON);
    for i in 0..9u64 {
        // Some keys have two values with different deadlines.
        let key = format!("key-{}", i % 6);
        c.store_record(0, &key, &ending(i + 1, "v", NOON + 1_000 + i));
    }
    clock(&mut c, 0, NOON + 30_000);
    c.settle();
    assert_eq!(rows(&c, 0), 7, "two rows a slice");
    assert!(!c.nodes[0].is_idle());
    for _ in 0..10 {
        c.pass(Duration::from_millis(5));
        c.settle();
    }
    assert!(c.nodes[0].is_idle());
    assert_eq!(rows(&c, 0), 0);
    let to_delete = |c: &Cluster| c.disks[0].keys(Family::Tombstones).len();
    assert_eq!(to_delete(&c), 6);

    // The clock is an hour behind when a value is stored. So its deadline is earlier than the
    // position that the sweep has already reached.
    clock(&mut c, 0, NOON - 3_600_000);
    c.store_record(0, "early", &ending(20, "v", NOON - 3_500_000));
    assert_eq!(rows(&c, 0), 1);
    clock(&mut c, 0, NOON + 31_000);
    c.settle();
    assert_eq!(rows(&c, 0), 0);
    assert_eq!(to_delete(&c), 7);
}

#[test]
fn a_dropped_bucket_leaves_no_rows_in_the_deadline_index() {
    let mut c = cluster();
    c.compares_tables = true;
    ask(&mut c, 0, lasting_ttl(put("k", "v")).with(w(3)));
    let drop = Request::Bucket(BucketRequest {
        bucket: BUCKET.to_owned(),
        action: BucketAction::Drop,
    });
    ask(&mut c, 0, drop);
    for _ in 0..100 {
        c.pass(Duration::from_millis(1));
        c.settle();
    }
    for at in 0..3 {
        assert_eq!(rows(&c, at), 0, "n{at}");
    }
}

#[test]
fn expired_values_do_not_count_for_the_sibling_limit() {
    let limits = Limits {
        ttl_skew_max: Duration::from_secs(3_600),
        max_siblings: 3,
        ..Limits::default()
    };
    let mut c = Cluster::with(&["here"; 3], BucketDefaults::default(), limits);
    for at in 0..3 {
        clock(&mut c, at, NOON);
    }
    // There are no reads, and each value expires before the next put.
    for i in 0..20 {
        let stored = ask(&mut c, i % 3, lasting_ttl(put("k", "v")).with(w(3)));
        assert!(stored.as_ref().is_some_and(is_written), "{stored:?}");
        pass(&mut c, TTL);
    }
    assert_eq!(c.record(0, "k").live().len(), 1);
}
