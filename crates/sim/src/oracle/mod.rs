//! The history checker, in the style of Jepsen: verifies the requests and responses of all clients
//! against the consistency model.
//!
//! The oracle knows nothing about the inside of the nodes. Its rules follow. *At rest* means after
//! the run: all faults have ended, and the replicas have converged.
//!
//! **Puts and deletes**
//!
//! - An acknowledged put is *live* or *superseded*. It is superseded if another put or delete may
//!   have happened whose context contained its value. A put without a context replaces the values
//!   that its coordinator has. The coordinator reports them, and they count like those in a
//!   context. If any other value disappears, it is lost. A delete without a context may have
//!   removed any value that was there. So it supersedes every put that began before the delete
//!   ended. If the outcome of the delete is unknown, it supersedes any put.
//! - A drop of the bucket affects every key. It supersedes every put that was not acknowledged, and
//!   every put that began before the drop ended. If the outcome of the drop is unknown, it
//!   supersedes any put. It also supersedes a put whose `w` replicas need not overlap with the
//!   majority that knows of the drop. An acknowledged drop removes all values that were
//!   acknowledged before it began. A get whose quorum overlaps with that majority does not show
//!   these values.
//! - An operation that failed did nothing. An operation of unknown outcome may have happened at any
//!   time after it began, or never.
//! - If a put or delete with a context was acknowledged, the values in its context are never there
//!   at rest.
//! - Values that are shown together are concurrent: none was in the context of another. The reason
//!   is that a put writes its value and removes the values in its context in one record. So no
//!   replica can show the new value without hiding the old ones.
//!
//! **Conditional writes**
//!
//! - A conditional write reads first and removes what it finds. So it is treated like a delete
//!   without a context, with one exception: its condition may be that the key has no value, or only
//!   one named value. Then it found no other live value, and it supersedes only the named value. If
//!   any other value is gone, another operation has removed it.
//! - A conditional write has certainly removed every value that its read must have found. That
//!   holds even if the read found only a tombstone, and other replicas still hold the value. So
//!   such a value is never shown together with the written one.
//! - The condition must have been true. This is checked with all acknowledged puts that the write's
//!   read must have found. Each of them must lead to a delete, or to the named value if the
//!   condition names one. To lead to something means to be superseded by it, directly or in several
//!   steps. If a write is rejected because the key has no value, it is checked like a get that
//!   shows nothing.
//!
//! **Gets**
//!
//! - Suppose that the quorum of a get overlaps with that of an acknowledged put (`r + w > n`), and
//!   that the put ended before the get began. Then the get shows the put's value or something that
//!   superseded it. There may be several steps between the two, each of which began before the get
//!   ended. This guarantee is *regular*, not atomic: while a put is under way, one get may show it
//!   and a later one may not.
//! - Such a get does not show values that an acknowledged put or delete had removed before the get
//!   began.
//! - A value that any get has shown is never lost, regardless of the outcome of its put. At rest it
//!   is live or superseded, and the values in the context of its put stay removed. The reason is
//!   that the reader may have removed the shown value. It must not find the values that this value
//!   had replaced.
//! - A get within a session shows the values that the session had put or been shown for this key,
//!   or what superseded them. It does not show values that the session had removed or seen
//!   replaced. This holds for all quorums.
//!
//! **Expiry**
//!
//! - Two times matter for a value with a TTL: its expiry time minus the allowed clock skew, and its
//!   expiry time plus the allowed clock skew. From the first time on, the value may be gone. It
//!   then counts as superseded, although no operation superseded it. From the second time on,
//!   nothing shows it. A write that reads first need not have removed an expired value, because its
//!   read may not have found the value any more. If a clock jumped, nothing is checked about values
//!   with a TTL.
//!
//! **Listings**
//!
//! - A listing is like a get of every key that shows no values. If its quorum overlaps with that of
//!   an acknowledged put that ended before the listing began, it lists the put's key. The exception
//!   is a key whose values may all have been deleted. If everything that was ever put under a key
//!   had been removed before, the listing does not show the key. No listing shows a key that no
//!   client put. At rest, a listing shows exactly the keys that have values (a final check).
//!
//! - If a listing has one page and there are no faults, it shows all of a batch or nothing. So the
//!   page does not show the value of one write beside a value that another write of the same batch
//!   has replaced.
//!
//! **Lost data**
//!
//! - If a write may have had only one copy, it may be lost with a disk ([`Operation::fragile`]).
//!   Nothing follows from such a write. Such a drop may take effect again later, like a drop of
//!   unknown outcome.
//! - If a disk lost one record, reads may miss writes to that key that began before the loss. Such
//!   reads prove nothing about these writes ([`Operation::copy_lost`]). All rules hold for later
//!   writes to the same key, even while the record is repaired.
//!
//! **Fallbacks**
//!
//! - If fallbacks may replace primaries, quorums may not overlap even if `r + w > n`. Then only the
//!   primaries that certainly took part count. That is the number that `pw` and `pr` ask for, or
//!   the number that was needed because there were not enough fallbacks. When these rules say that
//!   quorums overlap, they mean these numbers.
//!
//! **Regions**
//!
//! - Two local quorums overlap only if they are in the same region. A request counts for the region
//!   of the node that got it. A conditional write counts for the region of its owner.
//!
//! The oracle does not use dots. `world` checks all messages to ensure that no dot ever names two
//! values.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Condition, Kind, Operation, Outcome};

/// Checks all operations on one key. `n` is its number of replicas. `at_rest` has the values that a
/// read of all replicas showed at rest. Returns the violations.
#[must_use]
pub fn check_key(key: &str, n: usize, history: &[Operation], at_rest: &[u64]) -> Vec<String> {
    let checker = KeyChecker::new(key, n, history);
    let mut found = Vec::new();
    checker.acknowledged_puts_survive(at_rest, &mut found);
    checker.removed_stays_removed(at_rest, &mut found);
    checker.strict_gets_are_regular(&mut found);
    checker.conditions_were_kept(&mut found);
    checker.sessions_hold(&mut found);
    for op in &checker.operations {
        if let Kind::Get(shown) = &op.kind {
            checker.siblings_are_concurrent(&format!("get {}", op.id), shown, &mut found);
        }
    }
    checker.siblings_are_concurrent("the read at rest", at_rest, &mut found);
    found
}

/// The latest time at which a write may have read the key and taken effect. A write of unknown
/// outcome may take effect at any later time. So may an acknowledged drop, if most of the nodes
/// that knew of it are lost.
fn latest(op: &Operation) -> u64 {
    match op.outcome {
        Outcome::Ok if op.fragile && op.kind == Kind::Drop => u64::MAX,
        Outcome::Unknown => u64::MAX,
        Outcome::Ok | Outcome::Fail => op.end,
    }
}

/// Checks whether listings were right about one key. `n` is its number of replicas. Returns the
/// violations.
#[must_use]
pub fn check_listings(key: &str, n: usize, history: &[Operation]) -> Vec<String> {
    let checker = KeyChecker::new(key, n, history);
    let mut found = Vec::new();
    checker.pages_show_whole_batches(history, &mut found);
    for list in history.iter().filter(|op| op.outcome == Outcome::Ok) {
        let Kind::List(keys) = &list.kind else {
            continue;
        };
        if !keys.is_sorted_by(|a, b| a < b) {
            found.push(format!("listing {} is out of order: {keys:?}", list.id));
        }
        let r = list.strict.1;
        if keys.iter().any(|k| k == key) {
            let mut begun = checker
                .puts
                .values()
                .filter(|put| put.start <= list.end && put.outcome != Outcome::Fail);
            let gone = |put: &Operation| {
                if has_ended(put, list.start) {
                    return true;
                }
                let mut removers = checker.removers(put);
                removers.any(|op| {
                    op.acknowledged() && op.end < list.start && op.is_met_by(list, list.end, n)
                })
            };
            if begun.all(|put| gone(put)) {
                found.push(format!(
                    "key {key}: listing {} (r={r}) shows it, but nothing was there any more when \
                     it began",
                    list.id
                ));
            }
            continue;
        }
        for put in checker.puts.values() {
            let must_be_seen = !put.fragile
                && put.acknowledged()
                && put.end < list.start
                && put.is_met_by(list, list.end, n);
            if must_be_seen && !checker.accounted_for(put.id, &[], list.end) {
                found.push(format!(
                    "key {key}: listing {} (r={r}) lacks it, but put {} (w={}) was acknowledged \
                     before it began",
                    list.id, put.id, put.strict.0
                ));
            }
        }
    }
    found
}

/// Whether a put's value has expired at this time according to every clock, so that nothing may
/// show it.
fn has_ended(put: &Operation, at: u64) -> bool {
    put.ends.is_some_and(|(_, hidden)| hidden < at)
}

/// A session's observations up to some operation.
#[derive(Default)]
struct Session {
    /// The values that the session had put or been shown.
    seen: BTreeSet<u64>,
    /// The values that the session had removed or seen replaced.
    removed: BTreeSet<u64>,
}

struct KeyChecker<'a> {
    key: &'a str,
    n: usize,
    /// The operations on this key and the bucket drops, in the order of their numbers.
    operations: Vec<&'a Operation>,
    puts: BTreeMap<u64, &'a Operation>,
    /// For each value, the writes that may have removed it.
    superseders: BTreeMap<u64, Vec<&'a Operation>>,
    /// All values that any get showed.
    shown: BTreeSet<u64>,
}

impl<'a> KeyChecker<'a> {
    fn new(key: &'a str, n: usize, history: &'a [Operation]) -> Self {
        let concerns = |op: &&Operation| op.key == key || op.kind == Kind::Drop;
        let operations: Vec<&Operation> = history.iter().filter(concerns).collect();
        let puts: BTreeMap<u64, &Operation> = operations
            .iter()
            .filter(|op| op.kind == Kind::Put)
            .map(|op| (op.id, *op))
            .collect();
        let mut superseders: BTreeMap<u64, Vec<&Operation>> = BTreeMap::new();
        for op in operations.iter().filter(|op| op.may_have_written()) {
            // The live values that the write may have found, in addition to the values that its
            // client had seen.
            let found: Vec<u64> = match &op.condition {
                Some(Condition::Absent) => Vec::new(),
                Some(Condition::One(values)) => values.clone(),
                Some(Condition::Present) | None if op.reads_first() => {
                    let puts = puts.values().filter(|put| put.start < latest(op));
                    puts.map(|put| put.id).filter(|id| *id != op.id).collect()
                }
                None if op.kind == Kind::Drop => {
                    // Suppose that a put's replicas need not overlap with the replicas that know of
                    // the drop. Then replicas that do not know of the drop may have stored the put
                    // in the old generation. It is lost with that generation, although it began
                    // later. The same holds for a put that was never acknowledged, because it is on
                    // even fewer replicas.
                    let may_miss_drop =
                        |put: &Operation| !put.acknowledged() || put.strict.0 + op.strict.0 <= n;
                    let puts = puts.values();
                    puts.filter(|put| put.start < latest(op) || may_miss_drop(put))
                        .map(|put| put.id)
                        .collect()
                }
                _ => Vec::new(),
            };
            let seen = op.seen.iter().flatten().copied();
            let may_remove: BTreeSet<u64> = seen.chain(found).collect();
            for value in may_remove {
                superseders.entry(value).or_default().push(op);
            }
        }
        let shown = operations
            .iter()
            .filter_map(|op| match &op.kind {
                Kind::Get(shown) => Some(shown),
                _ => None,
            })
            .flatten()
            .copied()
            .collect();
        KeyChecker {
            key,
            n,
            operations,
            puts,
            superseders,
            shown,
        }
    }

    fn acknowledged_puts_survive(&self, at_rest: &[u64], found: &mut Vec<String>) {
        for put in self.puts.values().filter(|put| !put.fragile) {
            let known = match (put.acknowledged(), self.shown.contains(&put.id)) {
                (true, _) => "acknowledged",
                (_, true) => "shown",
                _ => continue,
            };
            if !self.accounted_for(put.id, at_rest, u64::MAX) {
                found.push(format!(
                    "key {}: put {} was {known} and is lost: at rest there is {at_rest:?}, and \
                     nothing superseded it",
                    self.key, put.id
                ));
            }
        }
    }

    fn removed_stays_removed(&self, at_rest: &[u64], found: &mut Vec<String>) {
        for value in at_rest {
            let Some(put) = self.puts.get(value) else {
                found.push(format!(
                    "key {}: at rest there is value {value}, which nobody put there",
                    self.key
                ));
                continue;
            };
            if put.outcome == Outcome::Fail {
                found.push(format!(
                    "key {}: put {value} was rejected, but its value is there at rest",
                    self.key
                ));
            }
            if has_ended(put, u64::MAX) {
                found.push(format!(
                    "key {}: value {value} is there at rest, but it has expired",
                    self.key
                ));
            }
            for op in self.removers(put) {
                found.push(format!(
                    "key {}: value {value} is there at rest, though operation {} removed it",
                    self.key, op.id
                ));
            }
        }
    }

    /// The writes that certainly happened and removed a put's value. A write certainly happened if
    /// it was acknowledged, or if its value was shown.
    fn removers(&self, put: &Operation) -> impl Iterator<Item = &'a Operation> {
        let happened =
            |op: &Operation| !op.fragile && (op.acknowledged() || self.shown.contains(&op.id));
        self.operations
            .iter()
            .copied()
            .filter(move |op| happened(op) && self.surely_removes(op, put))
    }

    /// Whether a write, if it happened, certainly removed a put's value. If its condition names
    /// several values, it found one of them, but the oracle cannot know which.
    fn surely_removes(&self, op: &Operation, put: &Operation) -> bool {
        if !op.kind.is_write() || op.id == put.id {
            return false;
        }
        // If a clock jumped, a replica may drop the value at any time, without a tombstone.
        if put.ends.is_some_and(|(absent, _)| absent == 0) {
            return false;
        }
        let saw = op.seen.as_ref().is_some_and(|s| s.contains(&put.id));
        let named = op.condition == Some(Condition::One(vec![put.id]));
        // A drop removes values that its client has not seen. The exception is a put whose replicas
        // need not overlap with the replicas that know of the drop. That put may belong to a
        // generation that few nodes know of, and this drop may begin the same generation.
        let dropped = op.kind == Kind::Drop
            && put.acknowledged()
            && put.end < op.start
            && put.strict.0 + op.strict.0 > self.n;
        saw || named || dropped || self.must_have_found(op, put)
    }

    /// Whether the bucket was dropped between a put and a later write that removes what it finds.
    /// The write may then have found nothing of the put, so it removed nothing. But a replica that
    /// has not heard of the drop still shows the put's value.
    fn may_be_of_another_generation(&self, op: &Operation, put: &Operation) -> bool {
        let saw = op.seen.as_ref().is_some_and(|s| s.contains(&put.id));
        let is_between = |drop: &&Operation| {
            drop.kind == Kind::Drop
                && drop.may_have_written()
                && drop.start < latest(op)
                && latest(drop) > put.start
        };
        op.kind != Kind::Drop && !saw && self.operations.iter().any(is_between)
    }

    /// Whether an operation reads first, and must have found a put's value or its tombstone.
    fn must_have_found(&self, op: &Operation, put: &Operation) -> bool {
        op.reads_first()
            && !put.fragile
            && put.acknowledged()
            && put.end < op.start
            && put.is_met_by(op, latest(op), self.n)
            && put.ends.is_none_or(|(absent, _)| latest(op) < absent)
    }

    fn conditions_were_kept(&self, found: &mut Vec<String>) {
        for op in &self.operations {
            let Some(condition) = &op.condition else {
                continue;
            };
            let named: &[u64] = match condition {
                Condition::One(values) => values,
                Condition::Absent | Condition::Present => &[],
            };
            let happened = op.acknowledged() || self.shown.contains(&op.id);
            // The response implies that these were all the values of the key.
            let all_values = match (condition, happened, op.condition_failed) {
                (Condition::Absent | Condition::One(_), true, _) => Some(named),
                (Condition::Present, _, true) => Some(&[][..]),
                _ => None,
            };
            for put in self.puts.values() {
                let Some(named) = all_values.filter(|_| self.must_have_found(op, put)) else {
                    continue;
                };
                if !self.leads_to(put.id, named, latest(op), Some(op.id)) {
                    found.push(format!(
                        "key {}: by the condition of operation {} ({condition:?}), {named:?} is \
                         all there is, but put {} was acknowledged before it began",
                        self.key, op.id, put.id
                    ));
                }
            }
            let needs_a_value = match condition {
                Condition::Absent => op.condition_failed,
                Condition::Present | Condition::One(_) => happened,
            };
            let may_stand = |put: &&&Operation| {
                put.may_have_written() && put.start < latest(op) && put.id != op.id
            };
            if needs_a_value && self.puts.values().filter(may_stand).count() == 0 {
                found.push(format!(
                    "key {}: operation {} found a value where nobody had put any",
                    self.key, op.id
                ));
            }
        }
    }

    fn strict_gets_are_regular(&self, found: &mut Vec<String>) {
        for get in self
            .operations
            .iter()
            .filter(|op| op.outcome == Outcome::Ok)
        {
            let Kind::Get(shown) = &get.kind else {
                continue;
            };
            for value in shown {
                let known = self.puts.get(value);
                if known.is_none_or(|put| put.start > get.end || put.outcome == Outcome::Fail) {
                    found.push(format!(
                        "key {}: get {} showed value {value}, which was not written",
                        self.key, get.id
                    ));
                }
                if known.is_some_and(|put| has_ended(put, get.start)) {
                    found.push(format!(
                        "key {}: get {} showed value {value}, which had expired before it began",
                        self.key, get.id
                    ));
                }
                let removers = known.into_iter().flat_map(|put| {
                    let removers = self.removers(put);
                    removers.filter(move |op| !self.may_be_of_another_generation(op, put))
                });
                for op in removers {
                    let overlaps = op.is_met_by(get, get.end, self.n);
                    if overlaps && op.acknowledged() && op.end < get.start {
                        found.push(format!(
                            "key {}: strict get {} (r={}) showed value {value}, but operation {} \
                             (w={}) had removed it before",
                            self.key, get.id, get.strict.1, op.id, op.strict.0
                        ));
                    }
                }
            }
            for put in self.puts.values() {
                let overlaps = put.is_met_by(get, get.end, self.n) && !put.fragile;
                if !overlaps || !put.acknowledged() || put.end >= get.start {
                    continue;
                }
                if !self.accounted_for(put.id, shown, get.end) {
                    found.push(format!(
                        "key {}: strict get {} (r={}) showed {shown:?}, but put {} (w={}) was \
                         acknowledged before it began",
                        self.key, get.id, get.strict.1, put.id, put.strict.0
                    ));
                }
            }
        }
    }

    /// Compares what a page shows of this key with what it shows of other keys.
    fn pages_show_whole_batches(&self, history: &[Operation], found: &mut Vec<String>) {
        for get in &self.operations {
            let (Kind::Get(shown), Some(page)) = (&get.kind, get.together) else {
                continue;
            };
            let of_page = history.iter().filter(|op| op.together == Some(page));
            let values = of_page.filter_map(|op| match &op.kind {
                Kind::Get(values) => Some(values),
                _ => None,
            });
            let values: BTreeSet<u64> = values.flatten().copied().collect();
            let puts = history.iter().filter(|op| op.kind == Kind::Put);
            let batches = puts.filter(|put| values.contains(&put.id));
            let batches: BTreeSet<u64> = batches.filter_map(|put| put.together).collect();
            for write in self.operations.iter().filter(|op| op.kind.is_write()) {
                if !write.together.is_some_and(|batch| batches.contains(&batch)) {
                    continue;
                }
                let is_older = |value: &&u64| {
                    let put = self.puts.get(value);
                    put.is_some_and(|put| self.surely_removes(write, put))
                };
                if let Some(older) = shown.iter().find(is_older) {
                    found.push(format!(
                        "key {}: listing {page} shows {older}, which operation {} has replaced, \
                         and the value of another write of the same batch",
                        self.key, write.id
                    ));
                }
            }
        }
    }

    fn sessions_hold(&self, found: &mut Vec<String>) {
        let mut sessions: BTreeMap<(usize, usize), Session> = BTreeMap::new();
        for op in &self.operations {
            let Some(number) = op.session.filter(|_| op.outcome == Outcome::Ok) else {
                continue;
            };
            let session = sessions.entry((op.process, number)).or_default();
            if let Kind::Get(shown) = &op.kind {
                for value in &session.seen {
                    let may_be_lost = |put: &&Operation| {
                        put.fragile || put.copy_lost.is_some_and(|lost| lost <= op.end)
                    };
                    let is_excused = self.puts.get(value).is_some_and(may_be_lost);
                    if !is_excused && !self.accounted_for(*value, shown, op.end) {
                        found.push(format!(
                            "key {}: get {} showed {shown:?}, but its session had seen \
                             {value} before",
                            self.key, op.id
                        ));
                    }
                }
                // A value that had expired may be shown again, because a client has extended it.
                let may_return =
                    |value: &u64| self.puts.get(value).is_some_and(|p| p.ends.is_some());
                let removed = |value: &&u64| session.removed.contains(value) && !may_return(value);
                for value in shown.iter().filter(removed) {
                    found.push(format!(
                        "key {}: get {} showed {value}, but its session had seen it removed before",
                        self.key, op.id
                    ));
                }
                let gone = session.seen.iter().filter(|value| !shown.contains(value));
                session.removed.extend(gone);
                session.seen.extend(shown);
                for put in shown.iter().filter_map(|value| self.puts.get(value)) {
                    session.removed.extend(put.seen.iter().flatten());
                }
            } else {
                session.removed.extend(op.seen.iter().flatten());
                if op.kind == Kind::Put {
                    session.seen.insert(op.id);
                }
            }
        }
    }

    /// Whether `value` is among the shown values, or was superseded by a delete or by puts that
    /// lead to a shown value. All of these operations must have begun before `until`.
    fn accounted_for(&self, value: u64, shown: &[u64], until: u64) -> bool {
        self.leads_to(value, shown, until, None)
    }

    /// Like [`KeyChecker::accounted_for`], but ignores the operation `ignored`.
    fn leads_to(&self, value: u64, shown: &[u64], until: u64, ignored: Option<u64>) -> bool {
        let mut open = vec![value];
        let mut visited: BTreeSet<u64> = ignored.into_iter().collect();
        while let Some(value) = open.pop() {
            if shown.contains(&value) {
                return true;
            }
            if !visited.insert(value) {
                continue;
            }
            let ends = self.puts.get(&value).and_then(|put| put.ends);
            if ends.is_some_and(|(absent, _)| absent <= until) {
                return true;
            }
            for op in self.superseders.get(&value).into_iter().flatten() {
                if op.start > until || Some(op.id) == ignored {
                    continue;
                }
                // If this write may have been lost with a disk, the values that it replaced may be
                // lost too.
                if op.fragile || matches!(op.kind, Kind::Delete | Kind::Drop) {
                    return true;
                }
                open.push(op.id);
            }
        }
        false
    }

    fn siblings_are_concurrent(&self, whose: &str, shown: &[u64], found: &mut Vec<String>) {
        for value in shown {
            let Some(put) = self.puts.get(value) else {
                continue;
            };
            for older in shown {
                let other = self.puts.get(older);
                if other.is_some_and(|older| self.surely_removes(put, older)) {
                    found.push(format!(
                        "key {}: {whose} showed {older} beside {value}, whose writer had \
                         seen {older}",
                        self.key
                    ));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
