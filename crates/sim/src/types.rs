//! The history checker for CRDTs: counters, sets, maps and last-writer-wins registers.
//!
//! The rules are those of [`oracle`](crate::oracle), applied to values that consist of parts:
//!
//! - A write *adds* an item to an object: an element to a set, a text to a register, or an
//!   increment to a counter. The checker identifies each item by a string, its *name*. Increments
//!   are positive or negative powers of four, so a sum reveals which increments it contains, and
//!   how often.
//! - The name that an acknowledged write added is present, unless a removal may have removed it. A
//!   removal with the context of a read removes only the names that the read returned. Without a
//!   context, it removes everything that a read quorum has.
//! - A name that an acknowledged removal definitely saw never reappears. If an element was added
//!   several times, this holds only if the removal saw every addition.
//! - A name is present only if a client added it and the write was not rejected. No increment
//!   counts twice, no matter how often it was sent.
//! - A read from a majority of the primaries, without fallbacks, returns all names whose writes
//!   were acknowledged before it began, and no names that were removed before it began.
//! - A register or last-writer-wins value has exactly one text: that of the last write, except that
//!   writes within the allowed clock skew may win in any order.
//! - An operation that was in flight when a disk lost data may or may not have taken effect.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use quorate_crdt::Value;
use quorate_protocol::BucketKind;

use crate::clients::SKEW_US;
use crate::history::Outcome;

/// The items of a CRDT object (set elements, register texts or counter increments) by name, with
/// how often each occurs.
pub type Names = BTreeMap<String, u32>;

/// The result of reading a key, with its start and end time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Snapshot {
    /// When the read began.
    pub start: u64,
    /// When the read completed.
    pub end: u64,
    /// Whether the read is guaranteed to observe every write acknowledged before it began.
    pub strict: bool,
    /// The read's session number, if any. A read in a session is guaranteed to observe all earlier
    /// operations of that session.
    pub session: Option<usize>,
    /// The items that the read returned, by object. An object is identified by its key and field
    /// path.
    pub shown: BTreeMap<String, Names>,
}

/// The effect of an operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Adds the item with this name: a set element, a register text or a counter increment.
    Add(String),
    /// Removes the named item, or all items of the object and its nested objects. If a read
    /// supplied the context, removes only what that read returned, and otherwise everything that a
    /// read quorum has.
    Remove(Option<String>, Option<Rc<Snapshot>>),
    /// Reads the key, with this result.
    Read(Rc<Snapshot>),
}

/// A client operation on a CRDT, including all its retries.
#[derive(Clone, Debug)]
pub struct CrdtEvent {
    /// The operation's id.
    pub id: u64,
    /// The target object: a key, optionally followed by a slash-separated field path.
    pub object: String,
    /// The requested operation.
    pub effect: Effect,
    /// When the operation began.
    pub start: u64,
    /// When the client learned the outcome.
    pub end: u64,
    /// The outcome that the client observed.
    pub outcome: Outcome,
    /// How often the client sent its request.
    pub attempts: u32,
    /// Whether only primaries took part, and no node has lost data in this run.
    pub strict: bool,
    /// Whether the operation may have been lost with a disk.
    pub fragile: bool,
    /// The number of the client's session, if the operation was part of one.
    pub session: Option<usize>,
}

/// How many increments of one counter can be distinguished.
pub const SLOTS: u32 = 30;

/// Returns the amount of the increment in this slot: a positive or negative power of four.
#[must_use]
pub fn increment_amount(slot: u32) -> i64 {
    let amount = 1i64 << (2 * slot);
    if slot % 3 == 2 { -amount } else { amount }
}

/// Decomposes a sum into its increments and their multiplicities. Returns `None` if no combination
/// of increments yields this sum.
fn decompose_sum(mut sum: i128) -> Option<Names> {
    let mut names = Names::new();
    for slot in 0..SLOTS {
        let sign = i128::from(increment_amount(slot).signum());
        let count = (sum * sign).rem_euclid(4);
        sum = (sum - sign * count) / 4;
        if count > 0 {
            names.insert(slot.to_string(), count as u32);
        }
    }
    (sum == 0).then_some(names)
}

/// The bucket kinds that clients update with puts and with counter, set and map operations. `redis`
/// buckets take different requests.
pub(crate) const KINDS: [BucketKind; 5] = [
    BucketKind::MultiValue,
    BucketKind::Lww,
    BucketKind::Counter,
    BucketKind::Set,
    BucketKind::Map,
];

/// Collects the items of a CRDT value and of its nested fields into `into`, by object.
pub fn collect_items(object: &str, value: &Value, into: &mut BTreeMap<String, Names>) {
    let names = match value {
        Value::Map(fields) => {
            for (field, value) in fields {
                collect_items(&format!("{object}/{field}"), value, into);
            }
            return;
        }
        Value::Counter(sum) => {
            decompose_sum(*sum).unwrap_or_else(|| [(format!("the sum {sum}"), 1)].into())
        }
        Value::Set(elements) => elements
            .iter()
            .map(|element| (element.clone(), 1))
            .collect(),
        Value::Flag => [("on".to_owned(), 1)].into(),
        Value::Register(text) => [(text.clone(), 1)].into(),
        // Redis workloads have their own checks.
        Value::Redis(value) => [(format!("{value:?}"), 1)].into(),
    };
    into.insert(object.to_owned(), names);
}

/// Whether an object keeps only the most recently written text.
fn is_last_writer_wins(object: &str) -> bool {
    object.starts_with("lww") || object.ends_with("_register")
}

/// Whether an object is a counter.
fn is_counter(object: &str) -> bool {
    object.starts_with("counter") || object.ends_with("_counter")
}

/// Returns the latest time at which an operation may have taken effect.
fn latest_effect_time(event: &CrdtEvent) -> u64 {
    match event.outcome {
        Outcome::Unknown => u64::MAX,
        Outcome::Ok | Outcome::Fail => event.end,
    }
}

/// The conditions of a run that influence which write wins in a last-writer-wins object.
#[derive(Clone, Copy, Debug, Default)]
pub struct Timing {
    /// The number of machines whose clocks jumped. A single one detects the jump and stops
    /// timestamping writes. Several may confirm each other's time, so timestamps are then not
    /// checked.
    pub clocks_jumped: usize,
    /// Maximum time in microseconds until a request reaches its coordinator.
    pub late_us: u64,
    /// Whether a disk has lost data. A removal may then have removed the latest write but missed an
    /// earlier one that its replica had lost.
    pub has_lost_data: bool,
}

impl Timing {
    /// Returns the latest timestamp that a coordinator with a correct clock may have given a write.
    /// The timestamp alone decides the winner, even if replication is delayed, so a write with an
    /// unknown outcome cannot win over later writes.
    fn timestamp_max(self, write: &CrdtEvent) -> u64 {
        match write.outcome {
            Outcome::Unknown => write.end.saturating_add(self.late_us),
            Outcome::Ok | Outcome::Fail => write.end,
        }
    }
}

/// Checks all operations against each other and against `at_rest`, the final read of all keys from
/// all replicas. Returns the violations.
#[must_use]
pub fn check_history(
    events: &[CrdtEvent],
    at_rest: &BTreeMap<String, Names>,
    timing: Timing,
) -> Vec<String> {
    // Note whether any clock jumped. A node with a wrong clock may delete an increment's
    // idempotency record too early, so that a retry counts twice.
    let jumped = timing.clocks_jumped > 0;
    let mut objects: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for event in events {
        if let Effect::Add(name) = &event.effect {
            objects.entry(&event.object).or_default().insert(name);
        }
    }
    let reads = events
        .iter()
        .filter(|event| event.outcome == Outcome::Ok)
        .filter_map(|event| match &event.effect {
            Effect::Read(seen) => Some((format!("read {}", event.id), &**seen)),
            _ => None,
        });
    let rest = Snapshot {
        start: u64::MAX,
        end: u64::MAX,
        strict: true,
        session: None,
        shown: at_rest.clone(),
    };
    let all: Vec<(String, &Snapshot)> = reads.chain([("at rest".to_owned(), &rest)]).collect();
    let mut violations = Vec::new();
    let nothing = Names::new();
    for (reader, seen) in &all {
        // Each read covers only one key.
        for (object, names) in &seen.shown {
            for (name, count) in names {
                let was_added = objects
                    .get(object.as_str())
                    .is_some_and(|n| n.contains(name.as_str()));
                if !was_added {
                    violations.push(format!(
                        "{object}, {reader}: {name} is there, but nobody added it"
                    ));
                }
                let is_resent = || {
                    let mut all = events.iter().filter(|e| adds_item(e, object, name));
                    all.any(|e| e.attempts > 1)
                };
                if *count > 1 && !(jumped && is_resent()) {
                    violations.push(format!("{object}, {reader}: {name} counts {count} times"));
                }
            }
        }
        for (object, names) in &objects {
            let covers_object = seen.end == u64::MAX
                || seen
                    .shown
                    .keys()
                    .any(|key| root_key(key) == root_key(object));
            if !covers_object {
                continue;
            }
            let shown = seen.shown.get(*object).unwrap_or(&nothing);
            let checker = ReadChecker {
                events,
                object,
                whose: reader,
                seen,
                jumped,
            };
            if is_last_writer_wins(object) {
                checker.check_register(shown, timing, &mut violations);
            } else {
                for name in names {
                    checker.check_name(name, shown.contains_key(*name), &mut violations);
                }
            }
        }
    }
    violations
}

/// Returns the key that contains an object.
#[must_use]
pub fn root_key(object: &str) -> &str {
    object.split('/').next().unwrap_or(object)
}

/// Whether an operation adds the item `name` to this object.
fn adds_item(event: &CrdtEvent, object: &str, name: &str) -> bool {
    event.object == object && matches!(&event.effect, Effect::Add(added) if added == name)
}

/// Checks one object in the result of one read.
struct ReadChecker<'a> {
    events: &'a [CrdtEvent],
    object: &'a str,
    /// How violation messages refer to the read.
    whose: &'a str,
    seen: &'a Snapshot,
    /// Whether the clock of any node had jumped.
    jumped: bool,
}

impl ReadChecker<'_> {
    /// Returns the removals that may have removed the item `name`, or any item if it is `None`.
    /// Each comes with the read that supplied its context.
    fn removals<'e>(
        &'e self,
        name: Option<&'e str>,
    ) -> impl Iterator<Item = (&'e CrdtEvent, Option<&'e Snapshot>)> {
        let events = self.events.iter().filter(|e| e.outcome != Outcome::Fail);
        events.filter_map(move |event| {
            let Effect::Remove(only, seen) = &event.effect else {
                return None;
            };
            let rest = self.object.strip_prefix(event.object.as_str())?;
            let is_below = rest.is_empty() || rest.starts_with('/');
            let matches_name = only.is_none() || (rest.is_empty() && only.as_deref() == name);
            (is_below && matches_name).then_some((event, seen.as_deref()))
        })
    }

    /// Whether this read is guaranteed to observe an earlier operation.
    fn must_observe(&self, other: &CrdtEvent) -> bool {
        self.seen.strict || (self.seen.session.is_some() && self.seen.session == other.session)
    }

    /// Whether the read `seen` returned the item `name` in the object being checked.
    fn read_contains(&self, seen: &Snapshot, name: &str) -> bool {
        let shown = seen.shown.get(self.object);
        shown.is_some_and(|names| names.contains_key(name))
    }

    /// Whether a removal may have removed what another operation added.
    fn may_remove(
        &self,
        removal: &CrdtEvent,
        seen: Option<&Snapshot>,
        added: &CrdtEvent,
        name: &str,
    ) -> bool {
        match seen {
            Some(seen) => self.read_contains(seen, name) && added.start <= seen.end,
            None => added.start <= latest_effect_time(removal),
        }
    }

    /// Whether a removal definitely removed what another operation added. `is_only` is true if no
    /// other operation added the same item.
    fn definitely_removes(
        &self,
        removal: &CrdtEvent,
        seen: Option<&Snapshot>,
        added: &CrdtEvent,
        name: &str,
        is_only: bool,
    ) -> bool {
        let before = |start: u64, strict: bool| {
            strict && !added.fragile && added.outcome == Outcome::Ok && added.end < start
        };
        let saw = match seen {
            Some(seen) => {
                self.read_contains(seen, name) && (is_only || before(seen.start, seen.strict))
            }
            None => before(removal.start, removal.strict),
        };
        saw && removal.outcome == Outcome::Ok && !removal.fragile
    }

    /// Checks that the history permits the presence or absence of the item `name` in this read.
    fn check_name(&self, name: &str, is_present: bool, violations: &mut Vec<String>) {
        let object = self.object;
        let whose = self.whose;
        let all: Vec<&CrdtEvent> = self
            .events
            .iter()
            .filter(|e| adds_item(e, object, name))
            .filter(|e| e.outcome != Outcome::Fail && e.start <= self.seen.end)
            .collect();
        if !is_present {
            let lost = all.iter().find(|added| {
                added.outcome == Outcome::Ok
                    && !added.fragile
                    && self.must_observe(added)
                    && added.end < self.seen.start
                    && !self.removals(Some(name)).any(|(removal, seen)| {
                        removal.start <= self.seen.end
                            && self.may_remove(removal, seen, added, name)
                    })
            });
            if let Some(lost) = lost {
                violations.push(format!(
                    "{object}, {whose}: {name} is missing, but operation {} added it and nobody \
                     removed it",
                    lost.id
                ));
            }
            return;
        }
        let is_only = all.len() == 1;
        let is_at_rest = self.seen.end == u64::MAX;
        let gone = all.iter().all(|added| {
            self.removals(Some(name)).any(|(removal, seen)| {
                // A removed increment may remain visible if it was retried. Two coordinators may
                // have counted it, and the removal may have seen only one duplicate. The other
                // duplicate remains until some replica has seen both. A node whose clock jumped may
                // also delete idempotency records too early.
                let may_show = is_counter(object)
                    && added.attempts > 1
                    && (self.jumped || (!is_at_rest && seen.is_some()));
                self.must_observe(removal)
                    && !may_show
                    && removal.end < self.seen.start
                    && self.definitely_removes(removal, seen, added, name, is_only)
            })
        });
        if gone {
            violations.push(format!(
                "{object}, {whose}: {name} is there, but every write of it was removed or rejected"
            ));
        }
    }

    /// Checks that a read returns its own session's last write, or another client's write.
    fn check_session_order(&self, shown: &Names, violations: &mut Vec<String>) {
        let own = self.events.iter().filter(|e| {
            e.object == self.object && e.session.is_some() && e.session == self.seen.session
        });
        let precedes_read =
            |e: &&CrdtEvent| e.outcome == Outcome::Ok && !e.fragile && e.end < self.seen.start;
        let own: Vec<&CrdtEvent> = own.filter(precedes_read).collect();
        // Only removals of `lww` values count as writes, because other removals may cover only what
        // an earlier read returned.
        let is_write = |e: &&&CrdtEvent| match e.effect {
            Effect::Add(_) => true,
            Effect::Remove(..) => self.object.starts_with("lww"),
            Effect::Read(_) => false,
        };
        for (index, write) in own.iter().enumerate() {
            let is_visible = matches!(&write.effect, Effect::Add(text) if shown.contains_key(text));
            if is_visible && let Some(later) = own[index + 1..].iter().find(is_write) {
                violations.push(format!(
                    "{}, {}: shows the value of operation {}, but its session wrote again in \
                     operation {}",
                    self.object, self.whose, write.id, later.id
                ));
            }
        }
    }

    /// Checks that a last-writer-wins object has the correct text, or is allowed to be empty.
    fn check_register(&self, shown: &Names, timing: Timing, violations: &mut Vec<String>) {
        let object = self.object;
        let whose = self.whose;
        if timing.clocks_jumped > 1 {
            return;
        }
        self.check_session_order(shown, violations);
        if !self.seen.strict {
            return;
        }
        let texts: Vec<&String> = shown.keys().collect();
        let written = |e: &&CrdtEvent| {
            matches!(e.effect, Effect::Add(_)) && e.object == object && e.outcome != Outcome::Fail
        };
        let writes = || self.events.iter().filter(written);
        let precedes_read =
            |e: &&CrdtEvent| e.outcome == Outcome::Ok && !e.fragile && e.end < self.seen.start;
        let skew_us = 2 * SKEW_US;
        match &texts[..] {
            [] => {
                let lost = writes().filter(precedes_read).find(|write| {
                    let mut removals = self.removals(None);
                    !removals.any(|(r, _)| {
                        latest_effect_time(r).saturating_add(skew_us) >= write.start
                            && r.start <= self.seen.end
                    })
                });
                if let Some(lost) = lost {
                    violations.push(format!(
                        "{object}, {whose}: no value is there, but operation {} wrote one and \
                         nobody removed it",
                        lost.id
                    ));
                }
            }
            [text] => {
                let Some(own) = writes().find(|e| adds_item(e, object, text)) else {
                    return violations.push(format!(
                        "{object}, {whose}: {text} is there, but its write was rejected"
                    ));
                };
                let may_be_removed = |write: &CrdtEvent| {
                    let mut removals = self.removals(None);
                    timing.has_lost_data
                        && removals.any(|(r, _)| {
                            latest_effect_time(r).saturating_add(skew_us) >= write.start
                                && r.start <= self.seen.end
                        })
                };
                let later = writes().filter(precedes_read).find(|write| {
                    write.start > timing.timestamp_max(own).saturating_add(skew_us)
                        && !may_be_removed(write)
                });
                if let Some(later) = later {
                    violations.push(format!(
                        "{object}, {whose}: {text} is there, but operation {} wrote later",
                        later.id
                    ));
                }
            }
            _ => violations.push(format!(
                "{object}, {whose}: there are several values: {texts:?}"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    #[test]
    fn a_sum_identifies_its_increments() {
        let all: i128 = (0..SLOTS)
            .map(|slot| i128::from(increment_amount(slot)))
            .sum();
        assert_eq!(decompose_sum(all).unwrap().len(), SLOTS as usize);
        let some =
            decompose_sum(i128::from(increment_amount(2) * 2 + increment_amount(7))).unwrap();
        assert_eq!(some, [("2".to_owned(), 2), ("7".to_owned(), 1)].into());
        assert_eq!(decompose_sum(0), Some(Names::new()));
        assert_eq!(decompose_sum(1 << 100), None);
    }

    fn event(id: u64, effect: Effect, times: Range<u64>) -> CrdtEvent {
        CrdtEvent {
            id,
            object: "set-0".to_owned(),
            effect,
            start: times.start,
            end: times.end,
            outcome: Outcome::Ok,
            attempts: 1,
            strict: true,
            fragile: false,
            session: None,
        }
    }

    fn add(id: u64, name: &str, times: Range<u64>) -> CrdtEvent {
        event(id, Effect::Add(name.to_owned()), times)
    }

    fn strict_read(names: &[(&str, u32)], times: Range<u64>) -> Rc<Snapshot> {
        Rc::new(Snapshot {
            start: times.start,
            end: times.end,
            strict: true,
            session: None,
            shown: set_contents(names),
        })
    }

    fn set_contents(names: &[(&str, u32)]) -> BTreeMap<String, Names> {
        let names = names.iter().map(|(n, count)| ((*n).to_owned(), *count));
        [("set-0".to_owned(), names.collect())].into()
    }

    fn find_violations(events: &[CrdtEvent], at_rest: &[(&str, u32)]) -> Vec<String> {
        check_history(events, &set_contents(at_rest), Timing::default())
    }

    #[test]
    fn an_added_element_appears_once_unless_removed() {
        let one = [add(0, "a", 0..1)];
        assert_eq!(find_violations(&one, &[("a", 1)]), Vec::<String>::new());
        assert!(find_violations(&one, &[])[0].contains("nobody removed"));
        assert!(find_violations(&one, &[("a", 2)])[0].contains("counts 2 times"));
        assert!(find_violations(&one, &[("a", 1), ("b", 1)])[0].contains("nobody added"));
        let remove = |seen| event(1, Effect::Remove(Some("a".to_owned()), seen), 4..5);
        let read = strict_read(&[("a", 1)], 2..3);
        let both = [add(0, "a", 0..1), remove(Some(read.clone()))];
        assert_eq!(find_violations(&both, &[]), Vec::<String>::new());
        assert!(find_violations(&both, &[("a", 1)])[0].contains("was removed"));
        // Another client re-adds the element concurrently with the removal.
        let again = [both[0].clone(), both[1].clone(), add(2, "a", 4..6)];
        assert_eq!(find_violations(&again, &[("a", 1)]), Vec::<String>::new());
        assert!(find_violations(&again, &[])[0].contains("operation 2 added"));
        let blind = [add(0, "a", 0..1), remove(None)];
        assert_eq!(find_violations(&blind, &[]), Vec::<String>::new());
        assert!(!find_violations(&blind, &[("a", 1)]).is_empty());
        let mut unknown = blind.clone();
        unknown[1].outcome = Outcome::Unknown;
        assert_eq!(find_violations(&unknown, &[("a", 1)]), Vec::<String>::new());
        assert_eq!(find_violations(&unknown, &[]), Vec::<String>::new());
    }

    #[test]
    fn a_read_shows_all_earlier_elements() {
        let read = |names: &[(&str, u32)]| event(1, Effect::Read(strict_read(names, 2..3)), 2..3);
        let with = |names: &[(&str, u32)]| [add(0, "a", 0..1), add(2, "b", 4..5), read(names)];
        let rest = [("a", 1), ("b", 1)];
        assert_eq!(
            find_violations(&with(&[("a", 1)]), &rest),
            Vec::<String>::new()
        );
        assert!(find_violations(&with(&[]), &rest)[0].contains("read 1: a is missing"));
        assert!(find_violations(&with(&rest), &rest)[0].contains("read 1: b is there"));
    }

    #[test]
    fn the_last_write_to_a_register_wins() {
        let write = |id: u64, times| CrdtEvent {
            object: "lww-0".to_owned(),
            ..add(id, &format!("w{id}"), times)
        };
        let register = |text: &str| [("lww-0".to_owned(), [(text.to_owned(), 1)].into())].into();
        let late = 10 * SKEW_US;
        let mut timing = Timing::default();
        let mut both = [write(0, 0..1), write(1, late..late + 1)];
        assert_eq!(
            check_history(&both, &register("w1"), timing),
            Vec::<String>::new()
        );
        assert!(check_history(&both, &register("w0"), timing)[0].contains("wrote later"));
        assert!(check_history(&both, &BTreeMap::new(), timing)[0].contains("no value is there"));
        // A write of unknown outcome may arrive late, and gets its timestamp when it arrives.
        both[0].outcome = Outcome::Unknown;
        assert!(check_history(&both, &register("w0"), timing)[0].contains("wrote later"));
        timing.late_us = late;
        assert_eq!(
            check_history(&both, &register("w0"), timing),
            Vec::<String>::new()
        );
        let near = [write(0, 0..1), write(1, 2..3)];
        assert_eq!(
            check_history(&near, &register("w0"), timing),
            Vec::<String>::new()
        );
    }
}
