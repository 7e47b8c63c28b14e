//! The promises that hold under any fault, as functions of the history of one key.
//!
//! A rejected write has no effect. A write with an unknown outcome may take effect once, at any
//! time after its start. An acknowledged write has taken effect once, before its end.

use std::collections::BTreeSet;

use super::history::{Event, Key, Kind, Op, Outcome, Workload};

const LOST: &str = "an acknowledged write is lost";
const BACK: &str = "a removed value is back";
const INVENTED: &str = "a value was rejected, or never written";
const TWICE: &str = "an increment has counted twice";
const TORN: &str = "a transfer is half done";
const ABSENT: &str = "a replicated value is reported as absent";
const TAKEN: &str = "a held lock was acquired";

#[derive(Debug)]
pub(super) struct Violation {
    pub(super) rule: &'static str,
    /// The operation or the value that shows it.
    pub(super) witness: String,
}

/// [`check`] or [`check_healthy`].
pub(super) type Rules = fn(&Key, &[Event]) -> Vec<Violation>;

/// Whether these rules cover the key.
pub(super) fn apply_to(key: &Key) -> bool {
    !matches!(
        key.workload,
        Workload::Linearizable | Workload::Coordinator | Workload::Chain
    )
}

/// Checks the events of a key. The last one is the read at rest. Returns the first violation of
/// each rule.
pub(super) fn check(key: &Key, events: &[Event]) -> Vec<Violation> {
    let mut found: Vec<Violation> = Vec::new();
    let mut report = |rule: Option<&'static str>, witness: &dyn ToString| {
        if let Some(rule) = rule.filter(|rule| found.iter().all(|other| other.rule != *rule)) {
            found.push(Violation {
                rule,
                witness: witness.to_string(),
            });
        }
    };
    let Some(Outcome::Ok(at_rest)) = events.last().map(|read| &read.outcome) else {
        panic!("{key:?} was not read at rest");
    };
    match key.workload {
        Workload::SingleWriter | Workload::BucketChange => {
            for (index, event) in events.iter().enumerate() {
                report(single_writer(key, &events[..index], event), event);
            }
        }
        Workload::Replicated => {
            for event in events {
                report(replicated(events, event), event);
            }
        }
        Workload::Set => {
            let added = events.iter().filter_map(|event| match event.op {
                Op::Add(element) => Some(element),
                _ => None,
            });
            for element in added
                .chain(at_rest.iter().copied())
                .collect::<BTreeSet<_>>()
            {
                let rule = set(key, events, element, at_rest.contains(&element));
                report(rule, &format!("element {element}"));
            }
        }
        Workload::Counter | Workload::Transfer => {
            let sum = at_rest.last().copied().unwrap_or(0);
            for amount in (0..32).map(|digit| 4_i64.pow(digit)) {
                report(
                    counter(events, amount, sum / amount % 4),
                    &format!("amount {amount}"),
                );
            }
            let is_torn = key.workload == Workload::Transfer && at_rest[0] != -sum;
            report(is_torn.then_some(TORN), &format!("balances {at_rest:?}"));
        }
        Workload::Linearizable | Workload::Coordinator | Workload::Chain => {}
    }
    found
}

/// Like [`check`], for a healthy region. There, sloppy requests promise as much as strict ones.
pub(super) fn check_healthy(key: &Key, events: &[Event]) -> Vec<Violation> {
    let strict = Key {
        is_strict: true,
        ..key.clone()
    };
    check(&strict, events)
}

/// Checks a read of a key whose operations are sequential. Strict reads must be regular.
fn single_writer(key: &Key, before: &[Event], read: &Event) -> Option<&'static str> {
    let (Op::Get | Op::ReadAtRest, Outcome::Ok(values)) = (read.op, &read.outcome) else {
        return None;
    };
    let writes = || {
        before
            .iter()
            .filter(|event| event.op != Op::Get && !event.is_rejected())
    };
    let is_unknown = |op| writes().any(|write| write.op == op && write.is_unknown());
    if !values
        .iter()
        .all(|value| writes().any(|write| write.op == Op::Put(*value)))
    {
        return Some(INVENTED);
    }
    if read.op == Op::Get && !key.is_strict {
        return None;
    }
    let last = writes().rfind(|write| !write.is_unknown())?;
    let may_be_late = |value: &i64| is_unknown(Op::Put(*value));
    if let Op::Put(value) = last.op {
        let may_be_replaced = values.iter().any(may_be_late) || is_unknown(Op::Delete);
        return (!values.contains(&value) && !may_be_replaced).then_some(LOST);
    }
    // A sloppy delete may miss a value. A `DEL` that has found one hides all earlier values.
    let removes_all = last.is_ok() && (key.is_strict || key.kind == Kind::Redis);
    (removes_all && !values.iter().all(may_be_late)).then_some(BACK)
}

/// Checks one element of a set. Its operations are sequential.
fn set(key: &Key, events: &[Event], element: i64, is_present: bool) -> Option<&'static str> {
    let add = Op::Add(element);
    let remove = Op::Remove(element);
    let writes = || {
        events
            .iter()
            .filter(|event| [add, remove].contains(&event.op) && !event.is_rejected())
    };
    let is_unknown = |op| writes().any(|write| write.op == op && write.is_unknown());
    if is_present && !writes().any(|write| write.op == add) {
        return Some(INVENTED);
    }
    let last = writes().rfind(|write| write.is_ok())?;
    if last.op == add {
        (!is_present && !is_unknown(remove)).then_some(LOST)
    } else {
        // A sloppy removal may miss the element.
        (is_present && key.is_strict && !is_unknown(add)).then_some(BACK)
    }
}

/// Checks how often an amount has counted.
fn counter(events: &[Event], amount: i64, times: i64) -> Option<&'static str> {
    let ops = [Op::Increment(amount), Op::Transfer(amount)];
    let write = events
        .iter()
        .find(|event| ops.contains(&event.op) && !event.is_rejected());
    match (write, times) {
        (Some(write), 0) => write.is_ok().then_some(LOST),
        (None, 0) | (Some(_), 1) => None,
        (Some(_), _) => Some(TWICE),
        (None, _) => Some(INVENTED),
    }
}

/// Checks a response about a key that all primaries had. It may be an error, but not "no value".
fn replicated(events: &[Event], event: &Event) -> Option<&'static str> {
    let stored = events
        .iter()
        .filter(|other| matches!(other.op, Op::Put(_) | Op::Push(_)) && other.is_ok());
    let removals = events.iter().filter(|other| {
        matches!(other.op, Op::Delete | Op::Pop)
            && (other.is_ok() || other.is_unknown())
            && other.start < event.end
    });
    let must_exist = removals.count() < stored.count();
    let is_removed = |value: &i64| {
        events.iter().any(|other| match (other.op, &other.outcome) {
            (Op::Delete, Outcome::Ok(_)) => true,
            (Op::Pop, Outcome::Ok(popped)) => popped.contains(value),
            _ => false,
        })
    };
    match (event.op, &event.outcome) {
        (Op::Acquire(_), Outcome::Ok(_)) => Some(TAKEN),
        (Op::Delete | Op::Pop, Outcome::No) => must_exist.then_some(ABSENT),
        (Op::Get, Outcome::Ok(values)) if values.is_empty() => must_exist.then_some(ABSENT),
        (Op::ReadAtRest, Outcome::Ok(values)) if values.is_empty() => must_exist.then_some(LOST),
        (Op::ReadAtRest, Outcome::Ok(values)) => values.iter().any(is_removed).then_some(BACK),
        _ => None,
    }
}

#[test]
fn the_rules_report_violations_and_allow_late_writes() {
    use super::history::sequential;
    use Op::{Acquire, Add, Delete, Get, Increment, Put, Remove, Transfer};
    use Workload::{Counter, Replicated, Set, SingleWriter};

    let ok = |op| (op, Outcome::Ok(Vec::new()));
    let unknown = |op| (op, Outcome::Unknown(String::new()));
    let rejected = |op| (op, Outcome::Rejected(String::new()));
    let expect = |workload, ops: &[(Op, Outcome)], at_rest: &[i64], rules: &[&str]| {
        let events =
            sequential(&[ops, &[(Op::ReadAtRest, Outcome::Ok(at_rest.to_vec()))]].concat());
        let found = check(&Key::new(workload, Kind::Redis, true, ""), &events);
        assert_eq!(
            found.iter().map(|one| one.rule).collect::<Vec<_>>(),
            rules,
            "{ops:?}"
        );
    };
    expect(SingleWriter, &[ok(Put(1)), ok(Put(2))], &[1], &[LOST]);
    expect(SingleWriter, &[unknown(Put(1)), ok(Put(2))], &[1], &[]);
    expect(SingleWriter, &[unknown(Put(1)), ok(Put(2))], &[], &[LOST]);
    expect(SingleWriter, &[unknown(Delete), ok(Put(1))], &[], &[]);
    expect(SingleWriter, &[ok(Put(1)), ok(Get)], &[1], &[LOST]);
    expect(SingleWriter, &[ok(Put(1)), ok(Delete)], &[1], &[BACK]);
    expect(SingleWriter, &[rejected(Put(1))], &[1], &[INVENTED]);
    expect(Set, &[ok(Add(1))], &[2], &[LOST, INVENTED]);
    expect(Set, &[ok(Add(1)), ok(Remove(1))], &[1], &[BACK]);
    expect(Set, &[unknown(Add(1)), ok(Remove(1))], &[1], &[]);
    expect(Counter, &[ok(Increment(1))], &[4], &[LOST, INVENTED]);
    expect(Counter, &[unknown(Increment(4))], &[8], &[TWICE]);
    expect(Workload::Transfer, &[ok(Transfer(4))], &[0, 4], &[TORN]);
    expect(Replicated, &[ok(Put(1)), ok(Get)], &[1], &[ABSENT]);
    expect(Replicated, &[ok(Put(1)), ok(Acquire(2))], &[2], &[TAKEN]);
    expect(Replicated, &[ok(Put(1)), ok(Delete)], &[1], &[BACK]);
}
