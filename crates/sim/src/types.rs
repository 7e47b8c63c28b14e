//! The history checker for CRDTs: counters, sets, maps and last-writer-wins registers.
//!
//! The rules are those of [`oracle`](crate::oracle), applied to values that consist of parts:
//!
//! - A write *adds* a name to an object: an element to a set, a text to a register, or an increment
//!   to a counter. The increments of a counter are powers of four, some of them negative. So the
//!   sum shows which increments it contains, and how often.
//! - If a write was acknowledged, the name that it added is there, unless a removal may have
//!   removed it. A removal has the context of a read, or no context. With a context, it removes
//!   only names that the read showed. Without one, it removes everything that a read quorum has.
//! - If an acknowledged removal certainly saw a name, the name never returns. If an element was
//!   added several times, this holds only if the removal saw each of these additions.
//! - A name is there only if a client added it and the write was not rejected. No increment counts
//!   twice, no matter how often it was sent.
//! - If a majority of the primaries responds to a read, and no fallbacks take part, it shows all
//!   names whose writes were acknowledged before it began. It shows no names that were removed
//!   before.
//! - A register or a last-writer-wins value has exactly one text. It is the text of the last write,
//!   except that writes within the allowed clock skew may win in any order.
//! - If an operation was under way when a disk lost data, its effect may be there or not.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use quorate_crdt::Value;

use crate::clients::SKEW_US;
use quorate_protocol::BucketKind;

use crate::history::Outcome;

/// The names in an object, and how often each occurs.
pub type Names = BTreeMap<String, u32>;

/// The result of a read of a key, with its times.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Snapshot {
    /// When the read began.
    pub start: u64,
    /// The completion time.
    pub end: u64,
    /// Whether the read certainly included every write that was acknowledged before it began.
    pub strict: bool,
    /// The number of the session of the read, if it was part of one. The read then certainly
    /// included everything that the session had done before.
    pub session: Option<usize>,
    /// The names in each object. An object is identified by its key and the fields that lead to it.
    pub shown: BTreeMap<String, Names>,
}

/// The effect of an operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Adds a name.
    Add(String),
    /// Removes a name, or all names in this object and in the objects below it. If there is a read,
    /// only what that read showed is removed. Otherwise, everything that a read quorum has is
    /// removed.
    Remove(Option<String>, Option<Rc<Snapshot>>),
    /// Reads the contents.
    Read(Rc<Snapshot>),
}

/// One operation, even if its request was sent several times.
#[derive(Clone, Debug)]
pub struct CrdtEvent {
    /// The number of the operation.
    pub id: u64,
    /// The object: a key, or a key and the fields in it that lead to the object, separated by
    /// slashes.
    pub object: String,
    /// The requested operation.
    pub effect: Effect,
    /// When it began.
    pub start: u64,
    /// When its outcome was known.
    pub end: u64,
    /// Its outcome.
    pub outcome: Outcome,
    /// How often the client sent its request.
    pub attempts: u32,
    /// Whether only primaries took part, and no node has lost data in this run.
    pub strict: bool,
    /// Whether disks may have lost it.
    pub fragile: bool,
    /// The number of the client's session, if the operation was part of one.
    pub session: Option<usize>,
}

/// How many increments of one counter can be distinguished.
pub const SLOTS: u32 = 30;

/// The amount of the increment with this number.
#[must_use]
pub fn amount(slot: u32) -> i64 {
    let amount = 1i64 << (2 * slot);
    if slot % 3 == 2 { -amount } else { amount }
}

/// The increments that a sum contains, and how often it contains each. `None` if no increments give
/// this sum.
fn increments(mut sum: i128) -> Option<Names> {
    let mut names = Names::new();
    for slot in 0..SLOTS {
        let sign = i128::from(amount(slot).signum());
        let count = (sum * sign).rem_euclid(4);
        sum = (sum - sign * count) / 4;
        if count > 0 {
            names.insert(slot.to_string(), count as u32);
        }
    }
    (sum == 0).then_some(names)
}

/// The kinds whose values clients change by puts and by the operations of counters, sets and maps.
/// Clients of kind `redis` send other requests.
pub(crate) const KINDS: [BucketKind; 5] = [
    BucketKind::MultiValue,
    BucketKind::Lww,
    BucketKind::Counter,
    BucketKind::Set,
    BucketKind::Map,
];

/// Adds the names in a value to `into`, separately for each object.
pub fn flatten(object: &str, value: &Value, into: &mut BTreeMap<String, Names>) {
    let once = |names: &mut dyn Iterator<Item = &String>| names.map(|n| (n.clone(), 1)).collect();
    let names = match value {
        Value::Map(fields) => {
            for (field, value) in fields {
                flatten(&format!("{object}/{field}"), value, into);
            }
            return;
        }
        Value::Counter(sum) => {
            increments(*sum).unwrap_or_else(|| [(format!("the sum {sum}"), 1)].into())
        }
        Value::Set(elements) => once(&mut elements.iter()),
        Value::Flag => [("on".to_owned(), 1)].into(),
        Value::Register(text) => [(text.clone(), 1)].into(),
        // The clients of `redis` have a check of their own.
        Value::Redis(value) => [(format!("{value:?}"), 1)].into(),
    };
    into.insert(object.to_owned(), names);
}

/// Whether an object keeps only one text: the one that was written last.
fn keeps_one(object: &str) -> bool {
    object.starts_with("lww") || object.ends_with("_register")
}

/// Whether an object is a counter.
fn is_counter(object: &str) -> bool {
    object.starts_with("counter") || object.ends_with("_counter")
}

/// The latest time at which an operation may have taken effect.
fn latest(event: &CrdtEvent) -> u64 {
    match event.outcome {
        Outcome::Unknown => u64::MAX,
        Outcome::Ok | Outcome::Fail => event.end,
    }
}

/// Facts about a seed that influence which write wins.
#[derive(Clone, Copy, Debug, Default)]
pub struct Timing {
    /// The number of nodes whose clocks jumped. If it is only one, that node notices, and
    /// timestamps no writes. If several clocks jumped, their nodes may have considered each other's
    /// clocks right. Then nothing is checked about timestamps.
    pub clocks_jumped: usize,
    /// Maximum time in microseconds until a request reaches its coordinator.
    pub late_us: u64,
    /// Whether a disk has lost data. Then a removal may have removed the latest write and missed
    /// an earlier one, because its replica had lost the earlier one.
    pub has_lost_data: bool,
}

impl Timing {
    /// The latest time at which a coordinator with a correct clock may have timestamped a write.
    /// The timestamp alone decides which write wins, even if a write reaches the other replicas
    /// late. So a write of unknown outcome does not win over later writes.
    fn timestamp_max(self, write: &CrdtEvent) -> u64 {
        match write.outcome {
            Outcome::Unknown => write.end.saturating_add(self.late_us),
            Outcome::Ok | Outcome::Fail => write.end,
        }
    }
}

/// Checks all operations, and what a read of all keys from all replicas showed at rest. Returns the
/// violations.
#[must_use]
pub fn check_history(
    events: &[CrdtEvent],
    at_rest: &BTreeMap<String, Names>,
    timing: Timing,
) -> Vec<String> {
    // If a clock jumped, its node may delete the idempotency record of an increment too early. The
    // increment then counts twice if it is sent again.
    let jumped = timing.clocks_jumped > 0;
    let mut objects: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for event in events {
        if let Effect::Add(name) = &event.effect {
            objects.entry(&event.object).or_default().insert(name);
        }
    }
    let reads = events.iter().filter(|event| event.outcome == Outcome::Ok);
    let reads = reads.filter_map(|event| match &event.effect {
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
    let mut found = Vec::new();
    let nothing = Names::new();
    for (whose, seen) in &all {
        // A read shows only one key.
        for (object, names) in &seen.shown {
            for (name, count) in names {
                let was_added = objects
                    .get(object.as_str())
                    .is_some_and(|n| n.contains(name.as_str()));
                if !was_added {
                    found.push(format!(
                        "{object}, {whose}: {name} is there, but nobody added it"
                    ));
                }
                let is_resent = || {
                    let mut all = events.iter().filter(|e| adds(e, object, name));
                    all.any(|e| e.attempts > 1)
                };
                if *count > 1 && !(jumped && is_resent()) {
                    found.push(format!("{object}, {whose}: {name} counts {count} times"));
                }
            }
        }
        for (object, names) in &objects {
            let covers_object =
                seen.end == u64::MAX || seen.shown.keys().any(|key| root(key) == root(object));
            if !covers_object {
                continue;
            }
            let shown = seen.shown.get(*object).unwrap_or(&nothing);
            let checker = ReadChecker {
                events,
                object,
                whose,
                seen,
                jumped,
            };
            if keeps_one(object) {
                checker.one(shown, timing, &mut found);
            } else {
                for name in names {
                    checker.name(name, shown.contains_key(*name), &mut found);
                }
            }
        }
    }
    found
}

/// The key that contains an object.
#[must_use]
pub fn root(object: &str) -> &str {
    object.split('/').next().unwrap_or(object)
}

/// Whether an operation adds this name to this object.
fn adds(event: &CrdtEvent, object: &str, name: &str) -> bool {
    event.object == object && matches!(&event.effect, Effect::Add(of) if of == name)
}

/// One read, which is checked for one object.
struct ReadChecker<'a> {
    events: &'a [CrdtEvent],
    object: &'a str,
    /// How violations describe the read.
    whose: &'a str,
    seen: &'a Snapshot,
    /// Whether the clock of any node had jumped.
    jumped: bool,
}

impl ReadChecker<'_> {
    /// The removals that may have happened and may have removed this name, or any name if `name` is
    /// `None`. Each removal is returned with the read on which it is based.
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
            let is_of_it = only.is_none() || (rest.is_empty() && only.as_deref() == name);
            (is_below && is_of_it).then_some((event, seen.as_deref()))
        })
    }

    /// Whether this read certainly included the effect of an earlier operation.
    fn meets(&self, other: &CrdtEvent) -> bool {
        self.seen.strict || (self.seen.session.is_some() && self.seen.session == other.session)
    }

    /// Whether a read showed this name in the object.
    fn shows(&self, seen: &Snapshot, name: &str) -> bool {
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
            Some(seen) => self.shows(seen, name) && added.start <= seen.end,
            None => added.start <= latest(removal),
        }
    }

    /// Whether a removal certainly removed what another operation added. `is_only` says whether no
    /// other operation added the same name.
    fn surely_removes(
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
            Some(seen) => self.shows(seen, name) && (is_only || before(seen.start, seen.strict)),
            None => before(removal.start, removal.strict),
        };
        saw && removal.outcome == Outcome::Ok && !removal.fragile
    }

    /// Checks whether a name may be there, or may be missing.
    fn name(&self, name: &str, is_there: bool, found: &mut Vec<String>) {
        let (object, whose) = (self.object, self.whose);
        let all = self.events.iter().filter(|e| adds(e, object, name));
        let all: Vec<&CrdtEvent> = all
            .filter(|e| e.outcome != Outcome::Fail && e.start <= self.seen.end)
            .collect();
        if !is_there {
            let lost = all.iter().find(|added| {
                added.outcome == Outcome::Ok
                    && !added.fragile
                    && self.meets(added)
                    && added.end < self.seen.start
                    && !self.removals(Some(name)).any(|(removal, seen)| {
                        removal.start <= self.seen.end
                            && self.may_remove(removal, seen, added, name)
                    })
            });
            if let Some(lost) = lost {
                found.push(format!(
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
                // If an increment was sent again, two coordinators may have counted it. A removal
                // may have seen only one of these copies. The other copy then shows until some
                // replica knows both. Also, if a clock jumped, its node may delete idempotency
                // records too early.
                let may_show = is_counter(object)
                    && added.attempts > 1
                    && (self.jumped || (!is_at_rest && seen.is_some()));
                self.meets(removal)
                    && !may_show
                    && removal.end < self.seen.start
                    && self.surely_removes(removal, seen, added, name, is_only)
            })
        });
        if gone {
            found.push(format!(
                "{object}, {whose}: {name} is there, but every write of it was removed or rejected"
            ));
        }
    }

    /// Checks that a read shows the last write of its own session, or a write of another client.
    fn last_of_session(&self, shown: &Names, found: &mut Vec<String>) {
        let own = self.events.iter().filter(|e| {
            e.object == self.object && e.session.is_some() && e.session == self.seen.session
        });
        let sure =
            |e: &&CrdtEvent| e.outcome == Outcome::Ok && !e.fragile && e.end < self.seen.start;
        let own: Vec<&CrdtEvent> = own.filter(sure).collect();
        // Only removals from `lww` values count as writes. Other removals may have removed only
        // what a read had shown.
        let is_write = |e: &&&CrdtEvent| match e.effect {
            Effect::Add(_) => true,
            Effect::Remove(..) => self.object.starts_with("lww"),
            Effect::Read(_) => false,
        };
        for (at, write) in own.iter().enumerate() {
            let stands = matches!(&write.effect, Effect::Add(text) if shown.contains_key(text));
            if let Some(later) = own[at + 1..].iter().find(is_write).filter(|_| stands) {
                found.push(format!(
                    "{}, {}: shows the value of operation {}, but its session wrote again in \
                     operation {}",
                    self.object, self.whose, write.id, later.id
                ));
            }
        }
    }

    /// Checks an object that keeps only one text: that this text is right, or that it may be
    /// missing.
    fn one(&self, shown: &Names, timing: Timing, found: &mut Vec<String>) {
        let (object, whose) = (self.object, self.whose);
        if timing.clocks_jumped > 1 {
            return;
        }
        self.last_of_session(shown, found);
        if !self.seen.strict {
            return;
        }
        let texts: Vec<&String> = shown.keys().collect();
        let written = |e: &&CrdtEvent| {
            matches!(e.effect, Effect::Add(_)) && e.object == object && e.outcome != Outcome::Fail
        };
        let writes = || self.events.iter().filter(written);
        let sure =
            |e: &&CrdtEvent| e.outcome == Outcome::Ok && !e.fragile && e.end < self.seen.start;
        let skew_us = 2 * SKEW_US;
        match &texts[..] {
            [] => {
                let lost = writes().filter(sure).find(|write| {
                    let mut removals = self.removals(None);
                    !removals.any(|(r, _)| {
                        latest(r).saturating_add(skew_us) >= write.start && r.start <= self.seen.end
                    })
                });
                if let Some(lost) = lost {
                    found.push(format!(
                        "{object}, {whose}: no value is there, but operation {} wrote one and \
                         nobody removed it",
                        lost.id
                    ));
                }
            }
            [text] => {
                let Some(own) = writes().find(|e| adds(e, object, text)) else {
                    return found.push(format!(
                        "{object}, {whose}: {text} is there, but its write was rejected"
                    ));
                };
                let may_be_removed = |write: &CrdtEvent| {
                    let mut removals = self.removals(None);
                    timing.has_lost_data
                        && removals.any(|(r, _)| {
                            latest(r).saturating_add(skew_us) >= write.start
                                && r.start <= self.seen.end
                        })
                };
                let later = writes().filter(sure).find(|write| {
                    write.start > timing.timestamp_max(own).saturating_add(skew_us)
                        && !may_be_removed(write)
                });
                if let Some(later) = later {
                    found.push(format!(
                        "{object}, {whose}: {text} is there, but operation {} wrote later",
                        later.id
                    ));
                }
            }
            _ => found.push(format!(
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
        let all: i128 = (0..SLOTS).map(|slot| i128::from(amount(slot))).sum();
        assert_eq!(increments(all).unwrap().len(), SLOTS as usize);
        let some = increments(i128::from(amount(2) * 2 + amount(7))).unwrap();
        assert_eq!(some, [("2".to_owned(), 2), ("7".to_owned(), 1)].into());
        assert_eq!(increments(0), Some(Names::new()));
        assert_eq!(increments(1 << 100), None);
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

    fn seen(names: &[(&str, u32)], times: Range<u64>) -> Rc<Snapshot> {
        Rc::new(Snapshot {
            start: times.start,
            end: times.end,
            strict: true,
            session: None,
            shown: shown(names),
        })
    }

    fn shown(names: &[(&str, u32)]) -> BTreeMap<String, Names> {
        let names = names.iter().map(|(n, count)| ((*n).to_owned(), *count));
        [("set-0".to_owned(), names.collect())].into()
    }

    fn found(events: &[CrdtEvent], at_rest: &[(&str, u32)]) -> Vec<String> {
        check_history(events, &shown(at_rest), Timing::default())
    }

    #[test]
    fn an_added_element_is_there_once_unless_it_was_removed() {
        let one = [add(0, "a", 0..1)];
        assert_eq!(found(&one, &[("a", 1)]), Vec::<String>::new());
        assert!(found(&one, &[])[0].contains("nobody removed"));
        assert!(found(&one, &[("a", 2)])[0].contains("counts 2 times"));
        assert!(found(&one, &[("a", 1), ("b", 1)])[0].contains("nobody added"));
        let remove = |seen| event(1, Effect::Remove(Some("a".to_owned()), seen), 4..5);
        let read = seen(&[("a", 1)], 2..3);
        let both = [add(0, "a", 0..1), remove(Some(read.clone()))];
        assert_eq!(found(&both, &[]), Vec::<String>::new());
        assert!(found(&both, &[("a", 1)])[0].contains("was removed"));
        // Another client adds the element again. The removal has not seen that.
        let again = [both[0].clone(), both[1].clone(), add(2, "a", 4..6)];
        assert_eq!(found(&again, &[("a", 1)]), Vec::<String>::new());
        assert!(found(&again, &[])[0].contains("operation 2 added"));
        let blind = [add(0, "a", 0..1), remove(None)];
        assert_eq!(found(&blind, &[]), Vec::<String>::new());
        assert!(!found(&blind, &[("a", 1)]).is_empty());
        let mut unknown = blind.clone();
        unknown[1].outcome = Outcome::Unknown;
        assert_eq!(found(&unknown, &[("a", 1)]), Vec::<String>::new());
        assert_eq!(found(&unknown, &[]), Vec::<String>::new());
    }

    #[test]
    fn a_read_shows_all_earlier_elements() {
        let read = |names: &[(&str, u32)]| event(1, Effect::Read(seen(names, 2..3)), 2..3);
        let with = |names: &[(&str, u32)]| [add(0, "a", 0..1), add(2, "b", 4..5), read(names)];
        let rest = [("a", 1), ("b", 1)];
        assert_eq!(found(&with(&[("a", 1)]), &rest), Vec::<String>::new());
        assert!(found(&with(&[]), &rest)[0].contains("read 1: a is missing"));
        assert!(found(&with(&rest), &rest)[0].contains("read 1: b is there"));
    }

    #[test]
    fn the_last_text_wins() {
        let write = |id: u64, times| CrdtEvent {
            object: "lww-0".to_owned(),
            ..add(id, &format!("w{id}"), times)
        };
        let shown = |text: &str| [("lww-0".to_owned(), [(text.to_owned(), 1)].into())].into();
        let late = 10 * SKEW_US;
        let mut timing = Timing::default();
        let mut both = [write(0, 0..1), write(1, late..late + 1)];
        assert_eq!(
            check_history(&both, &shown("w1"), timing),
            Vec::<String>::new()
        );
        assert!(check_history(&both, &shown("w0"), timing)[0].contains("wrote later"));
        assert!(check_history(&both, &BTreeMap::new(), timing)[0].contains("no value is there"));
        // A write of unknown outcome may arrive late, and gets its timestamp when it arrives.
        both[0].outcome = Outcome::Unknown;
        assert!(check_history(&both, &shown("w0"), timing)[0].contains("wrote later"));
        timing.late_us = late;
        assert_eq!(
            check_history(&both, &shown("w0"), timing),
            Vec::<String>::new()
        );
        let near = [write(0, 0..1), write(1, 2..3)];
        assert_eq!(
            check_history(&near, &shown("w0"), timing),
            Vec::<String>::new()
        );
    }
}
