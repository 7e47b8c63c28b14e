//! Named scenarios of one key: what clients and replicas do, and which values must remain.

use bytes::Bytes;
use quorate_causal::{Actor, Context, Dot, DotRange, DotSet, Expiry, ExpiryTime, Record, Sibling};

/// A replica that coordinates writes, with its record of the key. It generates the dots of all its
/// keys from one counter.
struct Replica {
    actor: Actor,
    last_counter: u64,
    /// The counter of the actor's last dot on the key. The replica holds it in memory, so it does
    /// not depend on the disk.
    last: Option<u64>,
    record: Record,
}

impl Replica {
    fn new(actor: u128) -> Self {
        Replica {
            actor: Actor(actor),
            last_counter: 0,
            last: None,
            record: Record::new(),
        }
    }

    /// Reopens the store: the replica gets a new actor and remembers no previous counters (rule
    /// R1).
    fn reopen(&mut self, actor: u128) {
        self.actor = Actor(actor);
        self.last = None;
    }

    /// Generates dots for other keys.
    fn serve_other_keys(&mut self, times: u64) {
        self.last_counter += times;
    }

    /// Coordinates a put, and returns the record that the other replicas are sent.
    fn put(&mut self, context: &Context, value: impl Into<Bytes>) -> Record {
        self.last_counter += 1;
        let counter = self.last_counter;
        let dot = Dot {
            actor: self.actor,
            counter,
        };
        let after = self.last.replace(counter).unwrap_or(counter - 1);
        let written = Sibling {
            range: DotRange { dot, after },
            payload: value.into(),
            expiry: Expiry::default(),
        };
        let delta = Record::from_write(context, Some(written));
        self.record.merge(&delta);
        delta
    }

    fn delete(&mut self, context: &Context) -> Record {
        let delta = Record::from_write(context, None);
        self.record.merge(&delta);
        delta
    }

    fn values(&self) -> Vec<&[u8]> {
        self.record.live().iter().map(|s| &s.payload[..]).collect()
    }
}

/// Debug builds run a few thousand rounds instead of a million.
const MANY: u64 = if cfg!(debug_assertions) {
    4_000
} else {
    1_000_000
};

#[test]
fn interleaved_stale_writers_leave_one_sibling_each() {
    // Riak's `sibling_explosion`: several clients write in turns, each with the context of its own
    // previous response. A store that keeps one version vector per key, instead of one dot per
    // value, doubles its siblings here or loses some.
    for writers in [2, 3, 10] {
        for coordinators in 1..=3 {
            let mut replicas: Vec<Replica> = (1..=coordinators).map(Replica::new).collect();
            let mut contexts = vec![Context::default(); writers];
            for round in 0..100 {
                for (writer, context) in contexts.iter_mut().enumerate() {
                    let at = (round + writer) % replicas.len();
                    let delta = replicas[at].put(context, format!("{writer} in round {round}"));
                    *context = delta.context();
                    for replica in &mut replicas {
                        replica.record.merge(&delta);
                    }
                }
                let mut latest: Vec<String> = (0..writers)
                    .map(|w| format!("{w} in round {round}"))
                    .collect();
                latest.sort();
                for replica in &replicas {
                    let mut values = replica.values();
                    values.sort();
                    assert!(
                        values
                            .iter()
                            .copied()
                            .eq(latest.iter().map(String::as_bytes)),
                        "{values:?}"
                    );
                }
            }
        }
    }
}

#[test]
fn each_write_with_a_stale_context_adds_a_sibling() {
    let mut replica = Replica::new(1);
    replica.put(&Context::default(), "old");
    let stale = replica.record.context();
    for writes in 1..=20 {
        replica.put(&stale, format!("{writes}"));
        assert_eq!(replica.record.live().len(), writes);
    }
    assert!(!replica.values().contains(&&b"old"[..]));
}

#[test]
fn a_put_without_a_context_removes_nothing() {
    let mut replica = Replica::new(1);
    replica.put(&Context::default(), "one");
    replica.put(&Context::default(), "two");
    assert_eq!(replica.values(), [b"one", b"two"]);
    assert!(replica.record.tombstones().is_empty());
}

#[test]
fn the_context_of_a_put_does_not_remove_an_unseen_sibling() {
    // Rule R8. Both dots belong to one actor, and the unseen dot is the older one. If the context
    // were a version vector, or if a dot range started too low, the put would also remove the
    // unseen value.
    let mut replica = Replica::new(1);
    replica.put(&Context::default(), "unseen");
    replica.serve_other_keys(5);
    let own = replica.put(&Context::default(), "mine").context();
    replica.serve_other_keys(5);
    replica.put(&own, "mine again");
    assert_eq!(replica.values(), [&b"unseen"[..], b"mine again"]);
}

#[test]
fn many_overwrites_leave_one_tombstone_interval() {
    let mut replica = Replica::new(1);
    for i in 0..MANY {
        let read = replica.record.context();
        replica.put(&read, "v");
        replica.serve_other_keys(i % 7);
    }
    assert_eq!(replica.record.live().len(), 1);
    let intervals = replica
        .record
        .tombstones()
        .intervals(replica.actor)
        .unwrap();
    assert_eq!(intervals.len(), 1);
    assert!(replica.record.encode().len() < 64);
}

#[test]
fn overwrites_by_three_coordinators_leave_three_intervals() {
    let mut replicas = [Replica::new(1), Replica::new(2), Replica::new(3)];
    // This replica is unreachable the whole time, and receives everything at the end.
    let mut absent = Record::new();
    let mut late: Vec<Record> = Vec::new();
    for i in 0..MANY {
        let at = (i % 3) as usize;
        // The client read at the previous coordinator, which may know more than the one that it
        // writes to.
        let read = replicas[(at + 2) % 3].record.context();
        let delta = replicas[at].put(&read, "v");
        replicas[at].serve_other_keys(i % 5);
        // Replication lags a few writes behind.
        late.push(delta);
        if late.len() > (i % 4) as usize {
            for delta in late.drain(..).rev() {
                replicas.iter_mut().for_each(|replica| {
                    replica.record.merge(&delta);
                });
            }
        }
    }
    for delta in late.drain(..) {
        replicas.iter_mut().for_each(|replica| {
            replica.record.merge(&delta);
        });
    }
    let all = replicas[0].record.context();
    replicas[0].delete(&all);
    absent.merge(&replicas[0].record);
    for replica in &replicas {
        assert_eq!(
            absent.tombstones().intervals(replica.actor).unwrap().len(),
            1
        );
    }
    assert!(absent.encode().len() < 80);
}

#[test]
fn alternating_writers_leave_few_tombstone_intervals() {
    // Two clients never read each other's values. The tombstones of each client skip the live dot
    // of the other.
    let mut replica = Replica::new(1);
    let mut contexts = [Context::default(), Context::default()];
    for i in 0..MANY {
        let context = &mut contexts[(i % 2) as usize];
        *context = replica.put(context, "v").context();
        replica.serve_other_keys(i % 3);
        assert!(
            replica
                .record
                .tombstones()
                .intervals(replica.actor)
                .is_none_or(|intervals| intervals.len() <= 2)
        );
    }
    assert_eq!(replica.record.live().len(), 2);
}

#[test]
fn a_removed_value_does_not_come_back_with_a_late_copy() {
    let mut a = Replica::new(1);
    let mut b = Replica::new(2);
    let late = a.put(&Context::default(), "v");
    let read = a.record.context();
    let delete = a.delete(&read);
    b.record.merge(&delete);
    let change = b.record.merge(&late);
    assert!(change.is_none());
    assert!(b.record.live().is_empty());
}

#[test]
fn the_first_dot_range_of_a_new_actor_has_one_dot() {
    // Rule R1: the actor is new after every open, and the range of its first dot on a key contains
    // only that dot.
    let mut replica = Replica::new(1);
    replica.put(&Context::default(), "before");
    replica.reopen(99);
    replica.last_counter = 40;
    let delta = replica.put(&Context::default(), "after");
    assert_eq!(
        delta.live()[0].range,
        DotRange {
            dot: Dot {
                actor: Actor(99),
                counter: 41
            },
            after: 40
        }
    );
}

#[test]
fn a_lost_record_does_not_extend_the_next_dot_range() {
    let mut a = Replica::new(1);
    let mut b = Replica::new(2);
    let first = a.put(&Context::default(), "first");
    a.serve_other_keys(5);
    let second = a.put(&first.context(), "second");
    b.record.merge(&first);
    b.record.merge(&second);

    // The disk of replica `a` silently loses the record, so the replica keeps its actor. An
    // exchange brings back the tombstones of "first", but not yet "second", whose dot is already in
    // the clock. If the replica took the start of the next dot range from the record, the range
    // would reach down to "first" and include "second". It must use the counter in memory instead.
    a.record = Record::from_parts(Vec::new(), b.record.tombstones().clone());
    a.serve_other_keys(5);
    let third = a.put(&Context::default(), "third");
    assert_eq!(
        third.live()[0].range.after,
        second.live()[0].range.dot.counter
    );
    b.record.merge(&third);

    // A client that saw only "third" overwrites it.
    let fourth = a.put(&third.context(), "fourth");
    b.record.merge(&fourth);
    assert_eq!(b.values(), [&b"second"[..], b"fourth"]);
}

#[test]
fn a_forgotten_key_gets_a_shorter_dot_range() {
    // Memory is bounded, so a busy vnode forgets keys for which it has generated no dot for a long
    // time.
    let mut replica = Replica::new(1);
    let unseen = replica.put(&Context::default(), "unseen");
    let first = replica.put(&Context::default(), "first");
    replica.serve_other_keys(5);
    replica.last = None;
    let second = replica.put(&first.context(), "second");
    assert_eq!(
        second.live()[0].range,
        DotRange::single(second.live()[0].range.dot)
    );
    replica.put(&second.context(), "third");
    assert_eq!(replica.values(), [&b"unseen"[..], b"third"]);
    let all = replica.record.context();
    replica.delete(&all);
    assert!(replica.values().is_empty());
    // One interval for each time that the replica forgot the key, and one more.
    assert_eq!(
        replica
            .record
            .tombstones()
            .intervals(replica.actor)
            .unwrap()
            .len(),
        2
    );
    assert!(
        replica
            .record
            .tombstones()
            .contains(unseen.live()[0].range.dot)
    );
}

#[test]
fn two_payloads_with_one_dot_merge_equally_in_any_order() {
    // The same dot was generated twice. Rule R1 forbids that, but a faulty peer may do it.
    let range = DotRange::single(Dot {
        actor: Actor(1),
        counter: 5,
    });
    let of = |payload: &'static [u8], after| {
        let sibling = Sibling {
            range: DotRange { after, ..range },
            payload: payload.into(),
            expiry: Expiry::default(),
        };
        Record::from_parts(vec![sibling], Default::default())
    };
    let one = of(b"one", 4);
    let other = of(b"other", 2);
    let mut forth = one.clone();
    let change = forth.merge(&other);
    let mut back = other.clone();
    back.merge(&one);
    assert_eq!(forth, back);
    assert_eq!(forth.live()[0].payload, "other");
    assert!(change.added.is_empty(), "the record already had the dot");
    assert!(!change.is_none(), "the record changed and must be stored");
}

#[test]
fn from_parts_resolves_contradictions() {
    let dot = |counter| Dot {
        actor: Actor(1),
        counter,
    };
    let sibling = |counter, payload: &'static [u8]| Sibling {
        range: DotRange::single(dot(counter)),
        payload: payload.into(),
        expiry: Expiry::default(),
    };
    let record = Record::from_parts(
        vec![
            sibling(9, b"nine"),
            sibling(4, b"removed"),
            sibling(2, b"a"),
            sibling(2, b"b"),
        ],
        [dot(4)].into_iter().collect(),
    );
    let live: Vec<_> = record
        .live()
        .iter()
        .map(|s| (s.range.dot.counter, &s.payload[..]))
        .collect();
    assert_eq!(live, [(2, &b"b"[..]), (9, b"nine")]);
}

/// A value that a replica has seen and lacks now is rejected, whichever way it arrives. Only
/// `restore` restores it.
#[test]
fn a_replica_does_not_readmit_a_value_that_it_has_seen_and_no_longer_stores() {
    let dot = |counter| Dot {
        actor: Actor(1),
        counter,
    };
    let sibling = |counter| Sibling {
        range: DotRange::single(dot(counter)),
        payload: "v".into(),
        expiry: Expiry::default(),
    };
    let seen: DotSet = [dot(1), dot(2)].into_iter().collect();
    let mut record = Record::new();
    let late = Record::from_parts(vec![sibling(1), sibling(3)], DotSet::new());
    let change = record.admit(&late, &seen, &seen);
    assert_eq!(
        (change.added, change.already_seen),
        (vec![dot(3)], vec![dot(1)])
    );
    // Tombstones of dots that were seen here are rejected. Tombstones of other dots are kept.
    let removed = |counters: &[u64]| {
        let tombstones = counters.iter().map(|c| dot(*c)).collect();
        Record::from_parts(Vec::new(), tombstones)
    };
    assert!(record.admit(&removed(&[1, 2]), &seen, &seen).is_none());
    assert!(
        record
            .admit(&removed(&[1, 2, 4]), &seen, &seen)
            .gained_tombstones
    );
    // A tombstone removes a live value, whether its dot was seen or not.
    let seen: DotSet = (1..=4).map(dot).collect();
    assert_eq!(
        record.admit(&removed(&[3]), &seen, &seen).removed,
        vec![dot(3)]
    );
    // A value with a tombstone is not restored. A value that is merely missing is.
    assert!(!record.restore(&sibling(3)));
    assert!(record.restore(&sibling(1)));
    assert!(record.purge(removed(&[1, 3]).tombstones()));
    assert!(!record.tombstones().contains(dot(3)) && record.tombstones().contains(dot(4)));
}

/// All of a tombstone interval is confirmed except one counter. That counter belongs to another
/// key, whose value has not reached every replica. The interval must keep its end. Otherwise that
/// counter would pass for a dot of this key, and the other key's value would be rejected as already
/// seen when it arrives.
#[test]
fn a_tombstone_interval_is_purged_only_from_its_start() {
    let actor = Actor(1);
    let interval = |intervals: &[(u64, u64)]| {
        let mut set = DotSet::new();
        for (first, last) in intervals {
            set.insert_interval(actor, *first, *last);
        }
        set
    };
    let mut record = Record::from_parts(Vec::new(), interval(&[(6, 10)]));
    assert!(record.purge(&interval(&[(6, 6), (8, 10)])));
    assert_eq!(*record.tombstones(), interval(&[(7, 10)]));
    assert!(!record.purge(&interval(&[(8, 10)])));
    assert!(record.purge(&interval(&[(1, 12)])));
    assert!(record.is_empty());
}

#[test]
fn all_values_of_a_record_can_have_one_expiry() {
    let value = |counter, payload: &'static str, end| Sibling {
        range: DotRange::single(Dot {
            actor: Actor(1),
            counter,
        }),
        payload: payload.into(),
        expiry: match payload {
            "" => Expiry::for_whole_value(ExpiryTime::new(end), ExpiryTime::new(end), 0),
            _ => Expiry::first(end),
        },
    };
    let mut set = Record::from_parts(
        vec![value(1, "milk", Some(7)), value(2, "", Some(7))],
        DotSet::new(),
    );
    assert_eq!((set.expired(6).count(), set.expired(7).count()), (0, 2));
    // The expiry time changes for all values that had it, also if they arrive later.
    let mut extended = value(2, "", Some(7));
    extended.expiry.change(Some(9));
    set.merge(&Record::from_parts(vec![extended], DotSet::new()));
    let late = [value(3, "eggs", Some(7)), value(4, "old", Some(3))];
    set.merge(&Record::from_parts(late.to_vec(), DotSet::new()));
    assert_eq!((set.expired(8).count(), set.expired(9).count()), (1, 4));
    let ends: Vec<Option<u64>> = set.live_with_deadlines().map(|(_, end)| end).collect();
    assert_eq!(ends, [Some(9), Some(9), Some(9), Some(3)]);
    let mut shown = set.clone();
    shown.hide_expired(9);
    assert!(shown.is_empty(), "no tombstones are left");
    // A value without an expiry time was written by a node that did not know of one. It stays.
    set.merge(&Record::from_parts(
        vec![value(5, "milk", None)],
        DotSet::new(),
    ));
    assert_eq!(set.expired(9).count(), 4);
    // Without such an expiry time, each value has its own.
    let ended = Record::from_parts(
        vec![value(1, "a", Some(7)), value(2, "b", None)],
        DotSet::new(),
    );
    assert_eq!(ended.expired(0).count(), 0);
    assert_eq!(ended.expired(7).count(), 1);
}

/// In quadratic time, each of these steps would take many minutes.
#[test]
#[ignore = "slow"]
fn millions_of_tombstone_intervals_are_merged_and_purged() {
    let every_fourth = |first: u64| {
        let counters = (first..8_000_000).step_by(4);
        let dots = counters.map(|counter| Dot {
            actor: Actor(1),
            counter,
        });
        Record::from_parts(Vec::new(), dots.collect())
    };
    let mut record = every_fourth(1);
    let other = every_fourth(3);
    record.admit(&other, &DotSet::new(), &DotSet::new());
    assert_eq!(record.tombstones().interval_count(), 4_000_000);
    assert!(record.purge(other.tombstones()));
    assert!(record == every_fourth(1));
}
