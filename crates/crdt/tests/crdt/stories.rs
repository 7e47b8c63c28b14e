//! The scenarios of rule R7 and other rules, one test each. The replicas have the names that the
//! scenarios use.

use quorate_causal::Record;
use quorate_crdt::datatypes::obsolete;
use quorate_crdt::{
    Bound, DEFERRED_RETENTION_MS, Kind, LONG_RETENTION_MS, Limits, OpId, Operation, REMEMBERED_MS,
    RETRY_MS, Value, WriteContext, WriteError, lww,
};

use crate::common::{Replica, START_MS, Write, add, at, inputs, named, plain, remove, set};

fn count(by: i64) -> Write {
    plain(Operation::Increment(by))
}

fn three() -> [Replica; 3] {
    [1, 2, 3].map(Replica::new)
}

/// The total that a replica shows, or 0 if there is none.
fn total(replica: &Replica) -> i128 {
    match replica.value(Kind::Counter) {
        Some(Value::Counter(total)) => total,
        None => 0,
        other => panic!("{other:?}"),
    }
}

fn write(by: &mut Replica, kind: Kind, write: &Write) -> Record {
    by.write(kind, write, &Record::new(), START_MS).unwrap()
}

/// R7 (a). A client that has read the counter sends its context. The context does not cover
/// increments that came later.
#[test]
fn a_context_does_not_remove_later_increments() {
    let [mut a, mut b, _] = three();
    b.merge(&write(&mut a, Kind::Counter, &count(5)));
    let context = Some(a.shown());
    a.merge(&write(&mut b, Kind::Counter, &count(3)));
    write(
        &mut a,
        Kind::Counter,
        &Write {
            context,
            ..count(1)
        },
    );
    assert_eq!(total(&a), 9);
}

/// R7 (b). A counts 5, and that is removed. Then A counts 1 more. B has heard neither of the
/// removal nor of the last increment, and counts 1. An algorithm that takes the greater of A's
/// totals before and after the reset would end with 6.
#[test]
fn a_counter_restarts_from_zero_after_a_reset() {
    let [mut a, mut b, mut c] = three();
    let first = write(&mut a, Kind::Counter, &count(5));
    b.merge(&first);
    c.merge(&first);
    let reset = write(&mut c, Kind::Counter, &plain(Operation::Delete));
    a.merge(&reset);
    assert_eq!(a.value(Kind::Counter), None);
    let after = write(&mut a, Kind::Counter, &count(1));
    let beside = write(&mut b, Kind::Counter, &count(1));
    assert_eq!(total(&b), 6, "B has not heard of the reset");
    for change in [&after, &reset, &beside] {
        for replica in [&mut a, &mut b, &mut c] {
            replica.merge(change);
        }
    }
    assert_eq!([total(&a), total(&b), total(&c)], [2, 2, 2]);
}

/// R7 (b). A removal subtracts exactly what its client saw, even if the actor has counted more
/// since.
#[test]
fn a_reset_keeps_concurrent_increments() {
    let [mut a, mut b, _] = three();
    b.merge(&write(&mut a, Kind::Counter, &count(100)));
    let beside = write(&mut a, Kind::Counter, &count(5));
    let reset = write(&mut b, Kind::Counter, &plain(Operation::Delete));
    a.merge(&reset);
    b.merge(&beside);
    assert_eq!([total(&a), total(&b)], [5, 5]);
    // The actor continues from there.
    b.merge(&write(&mut a, Kind::Counter, &count(1)));
    assert_eq!([total(&a), total(&b)], [6, 6]);
}

/// R7 (c). The response of A is lost. The client retries at B, which has not heard of the
/// operation.
#[test]
fn a_retried_operation_counts_once() {
    let [mut a, mut b, mut c] = three();
    let increment = named(Operation::Increment(5), "order 17");
    let by_a = write(&mut a, Kind::Counter, &increment);
    let by_b = write(&mut b, Kind::Counter, &increment);
    c.merge(&by_b);
    assert_eq!(total(&c), 5);
    c.merge(&by_a);
    assert_eq!(total(&c), 5, "both copies, counted once");
    // One more retry, at a replica that knows the operation. No dot is created, and replicas that
    // lack the operation learn of it.
    let again = write(&mut c, Kind::Counter, &increment);
    assert_eq!(again, c.record);
    a.merge(&again);
    assert_eq!(total(&a), 5);
    // The operation still counts once, even if A and B count more afterwards.
    let more = [
        write(&mut a, Kind::Counter, &count(1)),
        write(&mut b, Kind::Counter, &count(1)),
    ];
    more.iter().for_each(|change| c.merge(change));
    assert_eq!(total(&c), 7);
}

/// The client does not know whether its first attempt took the last item. It did.
#[test]
fn a_retry_is_not_rejected_because_of_its_first_attempt() {
    let [mut a, mut b, _] = three();
    let bound = Bound::Min(0);
    let take = |id: &str| named(Operation::BoundedIncrement { by: -1, bound }, id);
    write(&mut a, Kind::Counter, &count(1));
    b.merge(&write(&mut a, Kind::Counter, &take("order 17")));
    write(&mut b, Kind::Counter, &take("order 17"));
    let other = b.write(Kind::Counter, &take("order 18"), &Record::new(), START_MS);
    let rejected = WriteError::OutOfBounds { total: 0, bound };
    assert_eq!(other, Err(rejected));
    assert_eq!([total(&a), total(&b)], [0, 0]);
    // The state of other replicas counts too.
    let [mut c, mut d, _] = three();
    write(&mut c, Kind::Counter, &count(1));
    let taken = d.write(Kind::Counter, &take("order 19"), &c.record, START_MS);
    assert!(taken.is_ok(), "{taken:?}");
}

/// R7 (c). A and B have counted the same operation. C has only A's copy, and removes it for a
/// client that has seen it. B hears of that removal, and never hears from A. The operation was seen
/// and removed, so B's copy must not be shown any more (seed 8403699 of the profile `changes`).
#[test]
fn a_removed_operation_is_removed_in_all_its_copies() {
    let [mut a, mut b, mut c] = three();
    let increment = named(Operation::Increment(5), "order 17");
    c.merge(&write(&mut a, Kind::Counter, &increment));
    write(&mut b, Kind::Counter, &increment);
    let context = Some(c.shown());
    let delete = Write {
        context,
        ..plain(Operation::Delete)
    };
    let removal = write(&mut c, Kind::Counter, &delete);
    b.merge(&removal);
    assert_eq!([total(&b), total(&c)], [0, 0]);
}

/// R7 (c). A counts, and crashes before replicating. It returns hours later, when all others have
/// forgotten the ids of that time. But B received the operation marked as a retry.
#[test]
fn a_retry_counts_once_after_an_outage_of_hours() {
    let [mut a, mut b, _] = three();
    let increment = named(Operation::Increment(5), "order 17");
    write(&mut a, Kind::Counter, &increment);
    let again = Write {
        retry: true,
        ..increment
    };
    write(&mut b, Kind::Counter, &again);
    a.restart(4);
    let hours_later = START_MS + LONG_RETENTION_MS - 1;
    assert!(hours_later > START_MS + REMEMBERED_MS);
    for (replica, id) in [(&mut a, "18"), (&mut b, "19")] {
        let next = named(Operation::Increment(1), id);
        replica
            .write(Kind::Counter, &next, &Record::new(), hours_later)
            .unwrap();
    }
    a.merge(&b.record);
    assert_eq!(total(&a), 7);
}

#[test]
fn op_ids_expire_and_operations_with_expired_ids_are_rejected() {
    let mut a = Replica::new(1);
    let id = |n: u64| {
        OpId::parse(&format!(
            "{:08x}-{:04x}-7000-8000-{n:012x}",
            START_MS >> 16,
            START_MS & 0xffff
        ))
        .unwrap()
    };
    assert_eq!(id(1).made_ms(), Some(START_MS));
    let with = |id| Write {
        id: Some(id),
        ..count(1)
    };
    let nothing = Record::new();
    for n in 0..1000 {
        a.write(Kind::Counter, &with(id(n)), &nothing, START_MS + n)
            .unwrap();
    }
    // An id takes about 12 bytes.
    assert!(
        a.record.encode().len() < 12_000,
        "{}",
        a.record.encode().len()
    );
    let in_time = START_MS + RETRY_MS + 2_000;
    let known = a.write(Kind::Counter, &with(id(3)), &nothing, in_time);
    assert_eq!(known.as_ref(), Ok(&a.record));

    let too_late = START_MS + 2 * REMEMBERED_MS;
    let next = named(Operation::Increment(1), "next");
    a.write(Kind::Counter, &next, &nothing, too_late).unwrap();
    let rejected = a.write(Kind::Counter, &with(id(3)), &nothing, too_late);
    assert_eq!(rejected, Err(WriteError::TooOld { age_s: 240 }));
    assert_eq!(total(&a), 1001);
    assert!(a.record.encode().len() < 120, "{}", a.record.encode().len());
}

/// The removal of an element does not affect a concurrent add. An element that was seen at another
/// replica can be removed before it arrives.
#[test]
fn a_set_keeps_a_concurrent_add_of_a_removed_element() {
    let [mut a, mut b, mut c] = three();
    let first = write(&mut a, Kind::Set, &add("milk"));
    b.merge(&first);
    let again = write(&mut b, Kind::Set, &add("milk"));
    let gone = write(&mut a, Kind::Set, &remove("milk"));
    assert_eq!(a.value(Kind::Set), None);
    a.merge(&again);
    b.merge(&gone);
    assert_eq!(
        [a.value(Kind::Set), b.value(Kind::Set)],
        [set(&["milk"]), set(&["milk"])]
    );

    // C has received no updates. The client requests that C remove what the client observed at A.
    let context = Some(a.shown());
    let gone = write(
        &mut c,
        Kind::Set,
        &Write {
            context,
            ..remove("milk")
        },
    );
    for replica in [&mut a, &mut b] {
        replica.merge(&gone);
        assert_eq!(replica.value(Kind::Set), None);
    }
    c.merge(&again);
    assert_eq!(c.value(Kind::Set), None);
    b.merge(&write(&mut c, Kind::Set, &add("milk")));
    assert_eq!(b.value(Kind::Set), set(&["milk"]));
}

/// Riak's `verify_dt_context`: a field, with its map, is removed and concurrently changed
/// elsewhere. Only the concurrent change remains.
#[test]
fn a_removed_map_keeps_concurrent_changes() {
    let [mut a, mut b, _] = three();
    let hits = |by| at(&["in_map", "hits_counter"], Operation::Increment(by));
    let tags = |tag: &str| at(&["in_map", "tags_set"], add(tag).operation);
    b.merge(&write(&mut a, Kind::Map, &plain(hits(100))));
    b.merge(&write(&mut a, Kind::Map, &plain(tags("old"))));
    let gone = Operation::Update {
        update: [].into(),
        remove: vec!["in_map".parse().unwrap()],
    };
    let gone = write(&mut b, Kind::Map, &plain(gone));
    let beside = [
        write(&mut a, Kind::Map, &plain(hits(5))),
        write(&mut a, Kind::Map, &plain(tags("new"))),
    ];
    a.merge(&gone);
    beside.iter().for_each(|change| b.merge(change));
    let hits = ("hits_counter".parse().unwrap(), Value::Counter(5));
    let tags = ("tags_set".parse().unwrap(), set(&["new"]).unwrap());
    let inner = Value::Map([hits, tags].into());
    let left = Some(Value::Map([("in_map".parse().unwrap(), inner)].into()));
    assert_eq!(
        [a.value(Kind::Map), b.value(Kind::Map)],
        [left.clone(), left]
    );
}

/// A deleted value leaves nothing behind once every replica has the deletion.
#[test]
fn a_deleted_counter_leaves_nothing_behind_after_a_day() {
    let mut a = Replica::new(1);
    write(
        &mut a,
        Kind::Counter,
        &named(Operation::Increment(5), "order 17"),
    );
    write(&mut a, Kind::Counter, &plain(Operation::Delete));
    assert_eq!(a.value(Kind::Counter), None);
    assert!(
        obsolete(&a.record, true, START_MS + DEFERRED_RETENTION_MS - 1)
            .unwrap()
            .intersection(a.record.tombstones())
            .is_empty()
    );
    for (now_ms, left) in [
        (START_MS + DEFERRED_RETENTION_MS - 1, 2),
        (START_MS + DEFERRED_RETENTION_MS, 0),
    ] {
        let over = obsolete(&a.record, true, now_ms).unwrap();
        a.merge(&Record::from_parts(vec![], over));
        assert_eq!(a.record.live().len(), left);
    }
}

#[test]
fn invalid_operations_are_rejected_before_a_dot_is_generated() {
    let rejected = |kind, operation: Operation, own: &Record, limits| {
        let write = plain(operation);
        let inputs = WriteContext {
            limits,
            ..inputs(own, START_MS)
        };
        write
            .change(kind, inputs, || panic!("a dot was generated"))
            .unwrap_err()
            .to_string()
    };
    let few = Limits {
        items_max: 2,
        bytes_max: 37,
        ..Limits::default()
    };
    let mut a = Replica::new(1);
    let nothing = Record::new();
    let texts = |all: &[&str]| all.iter().map(|t| (*t).to_owned()).collect::<Vec<_>>();
    let change = |add: &[&str], remove: &[&str]| Operation::Change {
        add: texts(add),
        remove: texts(remove),
    };
    let mut all = vec![
        rejected(Kind::Set, Operation::Increment(1), &nothing, few),
        rejected(
            Kind::Map,
            at(&["in_map", "name_register"], Operation::Flag(true)),
            &nothing,
            few,
        ),
        rejected(Kind::Set, change(&["a"], &["a"]), &nothing, few),
        rejected(Kind::Map, change(&[], &["hits"]), &nothing, few),
        rejected(Kind::Set, change(&["a", "b", "c"], &[]), &nothing, few),
        rejected(
            Kind::Set,
            change(&["a long element, longer than all may be"], &[]),
            &nothing,
            few,
        ),
        rejected(
            Kind::Map,
            at(&["in_map"; 10], Operation::Delete),
            &nothing,
            few,
        ),
    ];
    write(&mut a, Kind::Counter, &count(i64::MAX));
    all.push(rejected(
        Kind::Counter,
        Operation::Increment(1),
        &a.record,
        few,
    ));
    let right = [
        "type mismatch: the key has type set",
        "type mismatch: in_map.name_register has type register",
        "conflicting operations: 'a' is both changed and removed; send them separately",
        "invalid field name 'hits': expected a name followed by _counter, _set, _map, _flag or \
         _register",
        "value too large: 3 items (limit 2); split it across several keys",
        "value too large: 38 bytes (limit 37); split it across several keys",
        "map nesting too deep (limit 8)",
        "counter overflow: the result exceeds 64 bits (current value 9223372036854775807)",
    ];
    assert_eq!(all, right);
    // An operation that reduces a value that is too large is accepted.
    write(&mut a, Kind::Counter, &count(-1));
    assert_eq!(total(&a), i128::from(i64::MAX) - 1);
}

/// A counter remembers every id for its full time. When it reaches its size limit, it rejects
/// operations with an id, and forgets none.
#[test]
fn a_full_counter_rejects_operations_with_new_ids() {
    let mut a = Replica::new(1);
    a.limits.id_bytes_max = 1_000;
    let mut counted = 0u32;
    let rejection = loop {
        let next = named(Operation::Increment(1), &counted.to_string());
        match a.write(Kind::Counter, &next, &Record::new(), START_MS) {
            Ok(_) => counted += 1,
            Err(rejection) => break rejection,
        }
    };
    assert!(
        matches!(rejection, WriteError::TooManyIds { limit: 750, .. }),
        "{rejection}"
    );
    assert!(counted > 50, "{counted}");
    assert_eq!(total(&a), i128::from(counted));
    for id in 0..counted {
        let again = write(
            &mut a,
            Kind::Counter,
            &named(Operation::Increment(1), &format!("{id}")),
        );
        assert_eq!(again, a.record);
    }
    write(&mut a, Kind::Counter, &count(1));
    assert_eq!(total(&a), i128::from(counted) + 1);
}

/// A has lost its record unnoticed, and gets back an earlier total than its last one. If it
/// continued from there as the same actor, its last increment would be lost on all replicas. A
/// vnode that gets a value back must therefore create its next dots under a new actor.
#[test]
fn a_restored_earlier_total_continues_under_a_new_actor() {
    let [mut a, mut b, mut c] = three();
    b.merge(&write(&mut a, Kind::Counter, &count(100)));
    c.merge(&write(&mut a, Kind::Counter, &count(5)));
    a.record = b.record.clone();
    a.restart(4);
    let next = write(&mut a, Kind::Counter, &count(1));
    assert_eq!(total(&a), 101);
    for replica in [&mut b, &mut c] {
        replica.merge(&next);
    }
    c.merge(&b.record);
    assert_eq!(total(&c), 106);
}

/// R10. The clock of the first writer is two years ahead. The next write that has seen its value
/// replaces it, with a correct time.
#[test]
fn the_next_write_corrects_the_timestamp_of_a_clock_that_jumped() {
    let mut last_counter = 0;
    let mut write = |record: &mut Record, value: Option<&[u8]>, now_ms| {
        last_counter += 1;
        let dot = quorate_causal::Dot {
            actor: quorate_causal::Actor(1),
            counter: last_counter,
        };
        let next_dot = || quorate_causal::DotRange::single(dot);
        let change = lww::change(
            value.map(|value| (value, quorate_causal::Expiry::default())),
            record,
            None,
            now_ms,
            next_dot,
        )
        .unwrap();
        record.merge(&change);
        change
    };
    let years = 2 * 365 * 86_400_000;
    let mut record = Record::new();
    let ahead = write(&mut record, Some(b"ahead"), START_MS + years);
    let timestamp = lww::latest(&ahead).unwrap().unwrap().timestamp;
    assert_eq!(timestamp.ms, START_MS + years);
    write(&mut record, Some(b"right"), START_MS);
    let latest = lww::latest(&record).unwrap().unwrap();
    assert_eq!(
        (latest.value.as_deref(), latest.timestamp.ms),
        (Some(&b"right"[..]), START_MS)
    );

    // A delete is a write like any other. It is removed when it is a day old and all replicas have
    // it.
    let late = {
        let mut elsewhere = Record::new();
        write(&mut elsewhere, Some(b"late"), START_MS + 5)
    };
    write(&mut record, None, START_MS + 10);
    record.merge(&late);
    assert_eq!(lww::latest(&record).unwrap().unwrap().value, None);
    record.merge(&lww::cleanup(&record, false, START_MS + 11).unwrap());
    assert_eq!(record.live().len(), 1);
    let a_day_later = START_MS + 10 + DEFERRED_RETENTION_MS;
    assert_eq!(
        lww::cleanup(&record, true, a_day_later - 1),
        Ok(Record::new())
    );
    record.merge(&lww::cleanup(&record, true, a_day_later).unwrap());
    assert!(record.live().is_empty());
}
