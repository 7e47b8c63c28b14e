//! Checks that linearizable buckets are linearizable *during* faults.
//!
//! The histories carry their own order, so the check needs no search. Each state of a key has a
//! *position*, which is the number of writes before it:
//!
//! - A Redis key gets `INCRBY 1` and `GET`. Its value is its position.
//! - A register gets compare-and-sets and gets. Its value has its position and a random id.
//!
//! A write with an unknown outcome stays pending: it may take effect once, at any later time.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_tests::wait_until;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use serde_json::json;

use super::BOUND;
use super::clients::{Client, Endpoints};
use super::history::{Event, Key, Kind, Op, Outcome, Time, Workload};
use super::report::Report;
use super::rules::Violation;
use super::workloads::create_bucket;

pub(super) const FORK: &str = "two writes have the same position";
const STALE: &str = "an operation has missed an earlier one";
const INVENTED: &str = "a write has taken effect that was rejected, or not yet sent";
const TOKEN: &str = "a fencing token is missing, or has not risen";

/// The keyspace of the buckets.
pub(super) const SET: &str = "ledger";

const KINDS: [Kind; 2] = [Kind::MultiValue, Kind::Redis];
/// The keys of each kind in one round. They have different owners, so most faults hit one.
const KEYS: usize = 3;
/// The value of a register is its position times this number, plus its id.
const IDS: i64 = 1_000_000_000;
/// The end of a pending write.
const NEVER: Time = Time(Duration::MAX);

/// The bucket of this kind. For Redis clients, it is database 2.
pub(super) fn bucket(kind: Kind) -> String {
    format!("{}-2", kind.name())
}

pub(super) fn create_buckets(endpoints: &Endpoints, consistency: &str) {
    for kind in KINDS {
        let properties = json!({"kind": kind.name(), "consistency": consistency, "keyspace": SET});
        create_bucket(endpoints, &bucket(kind), &properties);
    }
}

/// Reads or writes one of the keys of this round.
pub(super) fn step(round: u32, client: &mut Client<'_>) {
    let kind = *KINDS.choose(&mut client.rng).unwrap();
    let name = format!("{round}-{}", client.rng.random_range(0..KEYS));
    let key = Key {
        bucket: bucket(kind),
        ..Key::new(Workload::Chain, kind, false, &name)
    };
    if client.rng.random_bool(0.3) {
        client.run(&key, Op::Get);
    } else if kind == Kind::Redis {
        client.run(&key, Op::Increment(1));
    } else {
        swap(&key, client);
    }
}

/// Tries to extend the chain of a register by a compare-and-set.
pub(super) fn swap(key: &Key, client: &mut Client<'_>) {
    let id = client.rng.random_range(0..IDS);
    client.compare_and_set(key, |value| (value / IDS + 1) * IDS + id);
}

/// Reads each key once more after the faults, and returns all violations.
pub(super) fn violations(client: &mut Client<'_>) -> Vec<(Key, Violation)> {
    let mut keys = client.history.keys();
    keys.retain(|key| key.workload == Workload::Chain);
    let mut found = Vec::new();
    for key in keys {
        let is_read = wait_until(BOUND, || {
            client.reroute();
            client.run(&key, Op::Get).is_ok()
        });
        assert!(is_read, "{key:?} cannot be read after the faults");
        let violations = check(key.kind, &client.history.events(&key));
        found.extend(violations.into_iter().map(|one| (key.clone(), one)));
    }
    found
}

/// Reports the [`violations`]. The histories are too long to print, so only the files have them.
pub(super) fn check_consistency(client: &mut Client<'_>, report: &mut Report) {
    for (key, violation) in violations(client) {
        report.add(&key, &violation, &[], client.history);
    }
}

/// An operation whose position is known.
struct OrderedOp<'a> {
    event: &'a Event,
    /// The position that it has read or written. For a failed condition, the lowest possible one.
    position: i64,
    end: Time,
}

impl OrderedOp<'_> {
    fn is_write(&self) -> bool {
        self.event.op != Op::Get && self.event.outcome != Outcome::No
    }
}

/// Checks the events of a key. Returns the first violation of each rule.
fn check(kind: Kind, events: &[Event]) -> Vec<Violation> {
    let mut points = points(kind, events);
    points.sort_by_key(|point| point.position);
    let invented = if kind == Kind::Redis {
        invented_number(events, &points)
    } else {
        invented_value(events)
    };
    let witnesses = [
        (FORK, fork(&points)),
        (STALE, stale(&points)),
        (INVENTED, invented),
        (TOKEN, wrong_token(&points)),
    ];
    let violation = |(rule, witness): (&'static str, Option<String>)| {
        witness.map(|witness| Violation { rule, witness })
    };
    witnesses.into_iter().filter_map(violation).collect()
}

/// The values that a get has returned.
fn values_read(event: &Event) -> &[i64] {
    match (event.op, &event.outcome) {
        (Op::Get, Outcome::Ok(values)) => values,
        _ => &[],
    }
}

/// The completed operations, and the pending compare-and-sets whose values were read.
fn points(kind: Kind, events: &[Event]) -> Vec<OrderedOp<'_>> {
    let unit = if kind == Kind::Redis { 1 } else { IDS };
    let mut read: Vec<i64> = events.iter().flat_map(values_read).copied().collect();
    read.sort_unstable();
    let mut points = Vec::new();
    for event in events {
        let (value, end) = match (event.op, &event.outcome) {
            (Op::Swap { to, .. }, Outcome::Ok(_) | Outcome::No) => (to, event.end),
            (Op::Swap { to, .. }, Outcome::Unknown(_)) if read.binary_search(&to).is_ok() => {
                (to, NEVER)
            }
            (_, Outcome::Ok(values)) => (values.iter().copied().max().unwrap_or(0), event.end),
            _ => continue,
        };
        points.push(OrderedOp {
            event,
            position: value / unit,
            end,
        });
    }
    points
}

fn both(one: &OrderedOp<'_>, other: &OrderedOp<'_>) -> String {
    format!("{}, and {}", one.event, other.event)
}

/// Finds two writes with the same position, or siblings.
fn fork(points: &[OrderedOp<'_>]) -> Option<String> {
    let writes: Vec<_> = points.iter().filter(|point| point.is_write()).collect();
    let mut pairs = writes.windows(2);
    let twins = pairs.find(|pair| pair[0].position == pair[1].position);
    twins.map(|pair| both(pair[0], pair[1])).or_else(|| {
        let mut events = points.iter().map(|point| point.event);
        let siblings = events.find(|event| values_read(event).len() > 1);
        siblings.map(Event::to_string)
    })
}

/// Finds an operation that began after the end of one that follows it in the chain.
fn stale(points: &[OrderedOp<'_>]) -> Option<String> {
    // Each write precedes the reads of its position.
    let mut chain: Vec<_> = points.iter().collect();
    chain.sort_by_key(|point| (point.position, !point.is_write()));
    let mut latest: Option<&OrderedOp<'_>> = None;
    let is_equal = |one: &&OrderedOp<'_>, other: &&OrderedOp<'_>| {
        one.position == other.position && one.is_write() == other.is_write()
    };
    for equals in chain.chunk_by(is_equal) {
        if let Some(latest) = latest
            && let Some(early) = equals.iter().find(|one| one.end < latest.event.start)
        {
            return Some(both(early, latest));
        }
        // A failed condition may have seen any later position, so it precedes nothing.
        let exact = equals.iter().filter(|one| one.event.outcome != Outcome::No);
        latest = exact
            .copied()
            .chain(latest)
            .max_by_key(|one| one.event.start);
    }
    None
}

/// Finds a number that the acknowledged and the pending increments cannot have reached.
fn invented_number(events: &[Event], points: &[OrderedOp<'_>]) -> Option<String> {
    let is_pending = |event: &&Event| event.op != Op::Get && event.is_unknown();
    let mut pending: Vec<_> = events
        .iter()
        .filter(is_pending)
        .map(|event| event.start)
        .collect();
    pending.sort_unstable();
    let writes = points.iter().filter(|point| point.is_write());
    let acknowledged: Vec<_> = writes.map(|point| point.position).collect();
    let invented = points.iter().find(|point| {
        let acknowledged = acknowledged.partition_point(|position| *position <= point.position);
        let pending = pending.partition_point(|start| *start <= point.end);
        point.position > (acknowledged + pending) as i64
    });
    invented.map(|point| point.event.to_string())
}

/// Finds a value, or a failed condition, that no acknowledged or pending write explains.
fn invented_value(events: &[Event]) -> Option<String> {
    // For each value, the earliest time at which it can have been written, and replaced.
    let mut written = BTreeMap::new();
    let mut replaced = BTreeMap::new();
    for event in events {
        if let (Op::Swap { from, to }, Outcome::Ok(_) | Outcome::Unknown(_)) =
            (event.op, &event.outcome)
        {
            written.insert(to, event.start);
            let earliest = replaced.entry(from).or_insert(event.start);
            *earliest = event.start.min(*earliest);
        }
    }
    let invented = events.iter().find(|event| {
        let is_late = |start: Option<&Time>| start.is_none_or(|start| *start > event.end);
        match (event.op, &event.outcome) {
            (Op::Swap { from, .. }, Outcome::No) => is_late(replaced.get(&from)),
            _ => values_read(event)
                .iter()
                .any(|value| is_late(written.get(value))),
        }
    });
    invented.map(Event::to_string)
}

/// Finds an acknowledged compare-and-set whose token is not above that of the one before it.
fn wrong_token(points: &[OrderedOp<'_>]) -> Option<String> {
    let mut before = None;
    for point in points {
        if let (Op::Swap { .. }, Outcome::Ok(token)) = (point.event.op, &point.event.outcome) {
            let token = token.first().copied();
            if token <= before {
                return Some(format!("{}, after the token {before:?}", point.event));
            }
            before = token;
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::super::history::sequential;
    use super::*;

    const A: i64 = IDS + 1;
    /// A rival of `A`.
    const B: i64 = IDS + 2;
    /// A successor of `A`.
    const C: i64 = 2 * IDS;

    fn ok(number: i64) -> Outcome {
        Outcome::Ok(vec![number])
    }

    fn unknown() -> Outcome {
        Outcome::Unknown(String::new())
    }

    fn rejected() -> Outcome {
        Outcome::Rejected(String::new())
    }

    fn get(values: &[i64]) -> (Op, Outcome) {
        (Op::Get, Outcome::Ok(values.to_vec()))
    }

    fn broken_rules(kind: Kind, events: &[Event]) -> Vec<&'static str> {
        check(kind, events).iter().map(|one| one.rule).collect()
    }

    #[test]
    fn wrong_histories_of_registers_are_reported() {
        let expect = |ops: &[(Op, Outcome)], rules: &[&str]| {
            let found = broken_rules(Kind::MultiValue, &sequential(ops));
            assert_eq!(found, rules, "{ops:?}");
        };
        let [a, b, c] = [[0, A], [0, B], [A, C]].map(|[from, to]| Op::Swap { from, to });
        expect(&[(a, ok(1)), (b, Outcome::No), (c, ok(2)), get(&[C])], &[]);
        expect(&[(a, unknown()), get(&[]), get(&[A])], &[]);
        expect(&[(a, unknown()), (b, ok(1)), get(&[B])], &[]);
        expect(&[(a, ok(1)), (c, ok(2)), (b, Outcome::No)], &[]);
        expect(&[(a, ok(1)), (b, ok(2))], &[FORK]);
        expect(&[(a, unknown()), (b, ok(1)), get(&[A])], &[FORK]);
        expect(&[(a, unknown()), (b, unknown()), get(&[A, B])], &[FORK]);
        expect(&[(a, ok(1)), get(&[])], &[STALE]);
        expect(&[(a, unknown()), get(&[A]), get(&[])], &[STALE]);
        expect(&[(a, unknown()), (b, Outcome::No), get(&[])], &[STALE]);
        expect(&[get(&[A]), (a, unknown())], &[STALE, INVENTED]);
        expect(&[(a, rejected()), get(&[A])], &[INVENTED]);
        expect(&[(a, ok(1)), (b, Outcome::No), get(&[B])], &[INVENTED]);
        expect(&[(a, Outcome::No)], &[INVENTED]);
        expect(&[(a, ok(2)), (c, ok(2))], &[TOKEN]);
        expect(&[(a, Outcome::Ok(Vec::new()))], &[TOKEN]);
    }

    #[test]
    fn wrong_histories_of_numbers_are_reported() {
        let expect = |ops: &[(Op, Outcome)], rules: &[&str]| {
            let found = broken_rules(Kind::Redis, &sequential(ops));
            assert_eq!(found, rules, "{ops:?}");
        };
        let incr = Op::Increment(1);
        expect(&[get(&[]), (incr, ok(1)), get(&[1])], &[]);
        expect(&[(incr, unknown()), (incr, ok(1)), (incr, ok(3))], &[]);
        expect(&[(incr, ok(1)), (incr, ok(1))], &[FORK]);
        expect(&[(incr, ok(2)), (incr, ok(1))], &[STALE]);
        expect(&[(incr, unknown()), get(&[1]), get(&[])], &[STALE]);
        expect(&[(incr, rejected()), (incr, ok(2))], &[INVENTED]);
        expect(&[(incr, unknown()), get(&[2])], &[INVENTED]);
        expect(&[get(&[1]), (incr, unknown())], &[INVENTED]);
    }

    #[test]
    fn concurrent_operations_may_have_any_order() {
        let incr = Op::Increment(1);
        let events = [(incr, ok(2)), get(&[]), (incr, ok(1))].map(|op| sequential(&[op]));
        assert!(broken_rules(Kind::Redis, &events.concat()).is_empty());
    }
}
