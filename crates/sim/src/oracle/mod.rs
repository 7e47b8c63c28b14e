//! The history checker, in the style of Jepsen: verifies the requests and responses of all clients
//! against the consistency model.
//!
//! The oracle treats the nodes as a black box, and applies the rules below. *At rest* means after
//! the run, when all faults have ended and the replicas have converged.
//!
//! **Puts and deletes**
//!
//! - An acknowledged put is *live* or *superseded*. It is superseded if another put or delete whose
//!   context contained its value may have taken effect. A put without a context replaces the values
//!   on its coordinator, which reports them so that they count as its context. Any other value that
//!   disappears is lost. A delete without a context may have removed any existing value, so it
//!   supersedes every put that began before it ended, or any put if its outcome is unknown.
//! - A bucket drop affects every key. It supersedes every unacknowledged put, and every put that
//!   began before it ended, or any put if its outcome is unknown. It also supersedes a put whose
//!   `w` replicas need not overlap with the majority that knows of the drop. An acknowledged drop
//!   removes all values that were acknowledged before it began. A get whose quorum overlaps with
//!   that majority does not return these values.
//! - A failed operation had no effect. An operation with an unknown outcome may take effect at any
//!   time after it began, or never.
//! - The values in the context of an acknowledged put or delete are absent at rest.
//! - Values that are returned together are concurrent: none was in another's context. A put adds
//!   its value and removes those in its context in a single record, so no replica can return the
//!   new value without hiding the old ones.
//!
//! **Conditional writes**
//!
//! - A conditional write reads first and removes what it finds, so it is treated like a delete
//!   without a context. The exception is a condition that the key has no value, or only one named
//!   value. Such a write found no other live value, so it supersedes at most the named one. If any
//!   other value is gone, another operation must have removed it.
//! - A conditional write removes every value that its read must have found, even if the read found
//!   only a tombstone while other replicas still hold the value. Such a value is never returned
//!   together with the written one.
//! - The condition must have been true. Every acknowledged put that the write's read must have
//!   found must have been superseded, directly or transitively, by a delete or by the named value.
//!   A write that is rejected because the key has no value is checked like an empty get.
//!
//! **Gets**
//!
//! - If an acknowledged put ended before a get began and their quorums overlap (`r + w > n`), the
//!   get returns the put's value or one that superseded it, possibly through a chain of writes that
//!   all began before the get ended. This guarantee is *regular*, not atomic: while a put is in
//!   flight, one get may return it and a later one may not.
//! - Such a get does not return values that an acknowledged put or delete removed before it began.
//! - A value that any get has returned is never lost, regardless of the outcome of its put. At rest
//!   it is live or superseded, and the values in its put's context remain removed. Otherwise a
//!   reader that deletes the returned value would see the replaced values reappear.
//! - A get within a session returns the values that the session has written or read for this key,
//!   or those that superseded them. It does not return values that the session has removed or seen
//!   replaced. This holds for all quorums.
//!
//! **Expiry**
//!
//! - A value with a TTL may be gone from its expiry time minus the allowed clock skew, and then
//!   counts as superseded. After its expiry time plus the skew, no read returns it. A write that
//!   reads first need not have removed an expired value, because its read may no longer have found
//!   it. If a clock jumped, values with a TTL are not checked.
//!
//! **Listings**
//!
//! - A listing is like a get of every key, without the values. If its quorum overlaps with that of
//!   an acknowledged put that ended before it began, it includes the put's key, unless all of the
//!   key's values may have been deleted. It omits a key whose values were all removed earlier, and
//!   any key that no client wrote. At rest, it returns exactly the keys that have values (a final
//!   check).
//! - Without faults, a single-page listing observes each batch atomically: it never returns the
//!   value of one write together with a value that another write of the same batch has replaced.
//!
//! **Lost data**
//!
//! - A write that may have had only one replica may be lost with a disk ([`Operation::fragile`]),
//!   so the oracle infers nothing from it. A fragile drop may take effect again later, like a drop
//!   with an unknown outcome.
//! - If a disk lost one record, reads may miss writes to that key that began before the loss. Such
//!   reads prove nothing about these writes ([`Operation::copy_lost`]). All rules hold for later
//!   writes to the same key, even while the record is being repaired.
//!
//! **Fallbacks**
//!
//! - Sloppy quorums may not overlap even if `r + w > n`. Only primaries that are guaranteed to have
//!   participated count: the number that `pw` and `pr` require, or the number that was needed for
//!   lack of fallbacks. A delete or a conditional put has at least one. Quorum overlap in these
//!   rules refers to those numbers.
//!
//! **Regions**
//!
//! - Two local quorums overlap only if they are in the same region. A request belongs to the region
//!   of the node that received it, and a conditional write to the region of its owner.
//!
//! The oracle does not use dots. `world` checks all messages to ensure that no dot ever identifies
//! two values.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Condition, Kind, Operation, Outcome};

/// Checks all operations on one key, and returns the violations. `n` is the replication factor, and
/// `at_rest` holds the values from a final read of all replicas.
#[must_use]
pub fn check_key(key: &str, n: usize, history: &[Operation], at_rest: &[u64]) -> Vec<String> {
    let checker = KeyChecker::new(key, n, history);
    let mut violations = Vec::new();
    checker.check_acknowledged_puts_survive(at_rest, &mut violations);
    checker.check_no_resurrection(at_rest, &mut violations);
    checker.check_strict_gets_are_regular(&mut violations);
    checker.check_conditions(&mut violations);
    checker.check_session_guarantees(&mut violations);
    for op in &checker.operations {
        if let Kind::Get(returned) = &op.kind {
            checker.check_siblings_are_concurrent(
                &format!("get {}", op.id),
                returned,
                &mut violations,
            );
        }
    }
    checker.check_siblings_are_concurrent("the read at rest", at_rest, &mut violations);
    violations
}

/// Returns the latest time at which a write may have read the key and taken effect. There is no
/// bound if the write's outcome is unknown, or if it is a bucket drop and most nodes that knew of
/// the drop were lost.
fn latest_effect_time(op: &Operation) -> u64 {
    match op.outcome {
        Outcome::Ok if op.fragile && op.kind == Kind::Drop => u64::MAX,
        Outcome::Unknown => u64::MAX,
        Outcome::Ok | Outcome::Fail => op.end,
    }
}

/// Checks all listings with respect to one key, and returns the violations. `n` is the replication
/// factor.
#[must_use]
pub fn check_listings(key: &str, n: usize, history: &[Operation]) -> Vec<String> {
    let checker = KeyChecker::new(key, n, history);
    let mut violations = Vec::new();
    checker.check_batch_atomicity(history, &mut violations);
    for list in history.iter().filter(|op| op.outcome == Outcome::Ok) {
        let Kind::List(keys) = &list.kind else {
            continue;
        };
        if !keys.is_sorted_by(|a, b| a < b) {
            violations.push(format!("listing {} is out of order: {keys:?}", list.id));
        }
        let r = list.strict.1;
        if keys.iter().any(|k| k == key) {
            let mut begun = checker
                .puts
                .values()
                .filter(|put| put.start <= list.end && put.outcome != Outcome::Fail);
            let is_gone = |put: &Operation| {
                if has_expired(put, list.start) {
                    return true;
                }
                let mut removers = checker.removers(put);
                removers.any(|op| {
                    op.acknowledged() && op.end < list.start && op.is_visible_to(list, list.end, n)
                })
            };
            if begun.all(|put| is_gone(put)) {
                violations.push(format!(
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
                && put.is_visible_to(list, list.end, n);
            if must_be_seen && !checker.is_returned_or_superseded(put.id, &[], list.end) {
                violations.push(format!(
                    "key {key}: listing {} (r={r}) lacks it, but put {} (w={}) was acknowledged \
                     before it began",
                    list.id, put.id, put.strict.0
                ));
            }
        }
    }
    violations
}

/// Whether a put's value has expired at time `at` according to every clock, so that no read may
/// return it.
fn has_expired(put: &Operation, at: u64) -> bool {
    put.ends.is_some_and(|(_, hidden)| hidden < at)
}

/// A session's observations up to some operation.
#[derive(Default)]
struct Session {
    /// The values that the session has written or read.
    seen: BTreeSet<u64>,
    /// The values that the session has removed or seen replaced.
    removed: BTreeSet<u64>,
}

struct KeyChecker<'a> {
    key: &'a str,
    n: usize,
    /// The operations on this key and all bucket drops, ordered by id.
    operations: Vec<&'a Operation>,
    puts: BTreeMap<u64, &'a Operation>,
    /// For each value, the writes that may have removed it.
    superseders: BTreeMap<u64, Vec<&'a Operation>>,
    /// All values that any get returned.
    shown: BTreeSet<u64>,
}

impl<'a> KeyChecker<'a> {
    fn new(key: &'a str, n: usize, history: &'a [Operation]) -> Self {
        let operations: Vec<&Operation> = history
            .iter()
            .filter(|op| op.key == key || op.kind == Kind::Drop)
            .collect();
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
                    let puts = puts
                        .values()
                        .filter(|put| put.start < latest_effect_time(op));
                    puts.map(|put| put.id).filter(|id| *id != op.id).collect()
                }
                None if op.kind == Kind::Drop => {
                    // A put that began after the drop may still be lost if its quorum need not
                    // overlap with the drop's, or if it is unacknowledged. Replicas unaware of the
                    // drop may have stored such a put in the old generation.
                    let may_miss_drop =
                        |put: &Operation| !put.acknowledged() || put.strict.0 + op.strict.0 <= n;
                    puts.values()
                        .filter(|put| put.start < latest_effect_time(op) || may_miss_drop(put))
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
        let returned = operations
            .iter()
            .filter_map(|op| match &op.kind {
                Kind::Get(returned) => Some(returned),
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
            shown: returned,
        }
    }

    fn check_acknowledged_puts_survive(&self, at_rest: &[u64], violations: &mut Vec<String>) {
        for put in self.puts.values().filter(|put| !put.fragile) {
            let known = match (put.acknowledged(), self.shown.contains(&put.id)) {
                (true, _) => "acknowledged",
                (_, true) => "shown",
                _ => continue,
            };
            if !self.is_returned_or_superseded(put.id, at_rest, u64::MAX) {
                violations.push(format!(
                    "key {}: put {} was {known} and is lost: at rest there is {at_rest:?}, and \
                     nothing superseded it",
                    self.key, put.id
                ));
            }
        }
    }

    fn check_no_resurrection(&self, at_rest: &[u64], violations: &mut Vec<String>) {
        for value in at_rest {
            let Some(put) = self.puts.get(value) else {
                violations.push(format!(
                    "key {}: at rest there is value {value}, which nobody put there",
                    self.key
                ));
                continue;
            };
            if put.outcome == Outcome::Fail {
                violations.push(format!(
                    "key {}: put {value} was rejected, but its value is there at rest",
                    self.key
                ));
            }
            if has_expired(put, u64::MAX) {
                violations.push(format!(
                    "key {}: value {value} is there at rest, but it has expired",
                    self.key
                ));
            }
            for op in self.removers(put) {
                violations.push(format!(
                    "key {}: value {value} is there at rest, though operation {} removed it",
                    self.key, op.id
                ));
            }
        }
    }

    /// Returns the writes that are known to have removed a put's value. A write is known to have
    /// taken effect if it was acknowledged, or if a get returned its value.
    fn removers(&self, put: &Operation) -> impl Iterator<Item = &'a Operation> {
        let happened =
            |op: &Operation| !op.fragile && (op.acknowledged() || self.shown.contains(&op.id));
        self.operations
            .iter()
            .copied()
            .filter(move |op| happened(op) && self.definitely_removes(op, put))
    }

    /// Whether `op`, if it took effect, definitely removed the value of `put`. If its condition
    /// names several values, the oracle cannot know which one it found.
    fn definitely_removes(&self, op: &Operation, put: &Operation) -> bool {
        if !op.kind.is_write() || op.id == put.id {
            return false;
        }
        // After a clock jump, a replica may expire the value without a tombstone, so no write is
        // certain to have removed it.
        if put.ends.is_some_and(|(absent, _)| absent == 0) {
            return false;
        }
        let saw = op.seen.as_ref().is_some_and(|s| s.contains(&put.id));
        let named = op.condition == Some(Condition::One(vec![put.id]));
        // A drop also removes values that its client has not seen. The exception is a put whose
        // quorum need not overlap with the drop's. Such a put may belong to a generation that few
        // nodes know of, and this drop may start that same generation.
        let dropped = op.kind == Kind::Drop
            && put.acknowledged()
            && put.end < op.start
            && put.strict.0 + op.strict.0 > self.n;
        saw || named || dropped || self.must_have_found(op, put)
    }

    /// Whether the bucket may have been dropped between `put` and the later write `op`. In that
    /// case `op` may not have found and removed the put's value, and a replica unaware of the drop
    /// may still return it.
    fn may_have_drop_between(&self, op: &Operation, put: &Operation) -> bool {
        let saw = op.seen.as_ref().is_some_and(|s| s.contains(&put.id));
        let is_between = |drop: &&Operation| {
            drop.kind == Kind::Drop
                && drop.may_have_written()
                && drop.start < latest_effect_time(op)
                && latest_effect_time(drop) > put.start
        };
        op.kind != Kind::Drop && !saw && self.operations.iter().any(is_between)
    }

    /// Whether an operation reads first, and must have found a put's value or its tombstone.
    fn must_have_found(&self, op: &Operation, put: &Operation) -> bool {
        op.reads_first()
            && !put.fragile
            && put.acknowledged()
            && put.end < op.start
            && put.is_visible_to(op, latest_effect_time(op), self.n)
            && put
                .ends
                .is_none_or(|(absent, _)| latest_effect_time(op) < absent)
    }

    fn check_conditions(&self, violations: &mut Vec<String>) {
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
                let Some(named) = all_values else {
                    continue;
                };
                if self.must_have_found(op, put)
                    && !self.is_returned_or_superseded_ignoring(
                        put.id,
                        named,
                        latest_effect_time(op),
                        Some(op.id),
                    )
                {
                    violations.push(format!(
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
            let may_have_value = self.puts.values().any(|put| {
                put.may_have_written() && put.start < latest_effect_time(op) && put.id != op.id
            });
            if needs_a_value && !may_have_value {
                violations.push(format!(
                    "key {}: operation {} found a value where nobody had put any",
                    self.key, op.id
                ));
            }
        }
    }

    fn check_strict_gets_are_regular(&self, violations: &mut Vec<String>) {
        for get in self
            .operations
            .iter()
            .filter(|op| op.outcome == Outcome::Ok)
        {
            let Kind::Get(returned) = &get.kind else {
                continue;
            };
            for value in returned {
                let known = self.puts.get(value);
                if known.is_none_or(|put| put.start > get.end || put.outcome == Outcome::Fail) {
                    violations.push(format!(
                        "key {}: get {} showed value {value}, which was not written",
                        self.key, get.id
                    ));
                }
                if known.is_some_and(|put| has_expired(put, get.start)) {
                    violations.push(format!(
                        "key {}: get {} showed value {value}, which had expired before it began",
                        self.key, get.id
                    ));
                }
                let removers = known.into_iter().flat_map(|put| {
                    let removers = self.removers(put);
                    removers.filter(move |op| !self.may_have_drop_between(op, put))
                });
                for op in removers {
                    let overlaps = op.is_visible_to(get, get.end, self.n);
                    if overlaps && op.acknowledged() && op.end < get.start {
                        violations.push(format!(
                            "key {}: strict get {} (r={}) showed value {value}, but operation {} \
                             (w={}) had removed it before",
                            self.key, get.id, get.strict.1, op.id, op.strict.0
                        ));
                    }
                }
            }
            for put in self.puts.values() {
                let overlaps = put.is_visible_to(get, get.end, self.n) && !put.fragile;
                if !overlaps || !put.acknowledged() || put.end >= get.start {
                    continue;
                }
                if !self.is_returned_or_superseded(put.id, returned, get.end) {
                    violations.push(format!(
                        "key {}: strict get {} (r={}) showed {returned:?}, but put {} (w={}) was \
                         acknowledged before it began",
                        self.key, get.id, get.strict.1, put.id, put.strict.0
                    ));
                }
            }
        }
    }

    /// Checks that single-page listings observe batches atomically, by comparing this key's values
    /// with those of the other keys.
    fn check_batch_atomicity(&self, history: &[Operation], violations: &mut Vec<String>) {
        for get in &self.operations {
            let (Kind::Get(returned), Some(page)) = (&get.kind, get.together) else {
                continue;
            };
            let page_gets = history.iter().filter(|op| op.together == Some(page));
            let values: BTreeSet<u64> = page_gets
                .filter_map(|op| match &op.kind {
                    Kind::Get(values) => Some(values),
                    _ => None,
                })
                .flatten()
                .copied()
                .collect();
            let puts = history.iter().filter(|op| op.kind == Kind::Put);
            let batches: BTreeSet<u64> = puts
                .filter(|put| values.contains(&put.id))
                .filter_map(|put| put.together)
                .collect();
            for write in self.operations.iter().filter(|op| op.kind.is_write()) {
                if !write.together.is_some_and(|batch| batches.contains(&batch)) {
                    continue;
                }
                let is_older = |value: &&u64| {
                    let put = self.puts.get(value);
                    put.is_some_and(|put| self.definitely_removes(write, put))
                };
                if let Some(older) = returned.iter().find(is_older) {
                    violations.push(format!(
                        "key {}: listing {page} shows {older}, which operation {} has replaced, \
                         and the value of another write of the same batch",
                        self.key, write.id
                    ));
                }
            }
        }
    }

    fn check_session_guarantees(&self, violations: &mut Vec<String>) {
        let mut sessions: BTreeMap<(usize, usize), Session> = BTreeMap::new();
        for op in &self.operations {
            let (Some(number), Outcome::Ok) = (op.session, op.outcome) else {
                continue;
            };
            let session = sessions.entry((op.process, number)).or_default();
            if let Kind::Get(returned) = &op.kind {
                for value in &session.seen {
                    let may_be_lost = |put: &&Operation| {
                        put.fragile || put.copy_lost.is_some_and(|lost| lost <= op.end)
                    };
                    let is_excused = self.puts.get(value).is_some_and(may_be_lost);
                    if !is_excused && !self.is_returned_or_superseded(*value, returned, op.end) {
                        violations.push(format!(
                            "key {}: get {} showed {returned:?}, but its session had seen \
                             {value} before",
                            self.key, op.id
                        ));
                    }
                }
                // Exempt values with a TTL. An expired value may reappear if a client has extended
                // its TTL.
                let may_return =
                    |value: &u64| self.puts.get(value).is_some_and(|p| p.ends.is_some());
                let removed = |value: &&u64| session.removed.contains(value) && !may_return(value);
                for value in returned.iter().filter(removed) {
                    violations.push(format!(
                        "key {}: get {} showed {value}, but its session had seen it removed before",
                        self.key, op.id
                    ));
                }
                let gone = session
                    .seen
                    .iter()
                    .filter(|value| !returned.contains(value));
                session.removed.extend(gone);
                session.seen.extend(returned);
                for put in returned.iter().filter_map(|value| self.puts.get(value)) {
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

    /// Whether `value` is in `returned`, or was superseded by a delete or by a chain of puts that
    /// ends in `returned`. All these operations must have begun before `until`.
    fn is_returned_or_superseded(&self, value: u64, returned: &[u64], until: u64) -> bool {
        self.is_returned_or_superseded_ignoring(value, returned, until, None)
    }

    /// Like [`KeyChecker::is_returned_or_superseded`], but ignores the operation `ignored`.
    fn is_returned_or_superseded_ignoring(
        &self,
        value: u64,
        returned: &[u64],
        until: u64,
        ignored: Option<u64>,
    ) -> bool {
        let mut open = vec![value];
        let mut visited: BTreeSet<u64> = ignored.into_iter().collect();
        while let Some(value) = open.pop() {
            if returned.contains(&value) {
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
                // If this write may have been lost with a disk, so may the values that it replaced.
                if op.fragile || matches!(op.kind, Kind::Delete | Kind::Drop) {
                    return true;
                }
                open.push(op.id);
            }
        }
        false
    }

    fn check_siblings_are_concurrent(
        &self,
        reader: &str,
        returned: &[u64],
        violations: &mut Vec<String>,
    ) {
        for value in returned {
            let Some(put) = self.puts.get(value) else {
                continue;
            };
            for older in returned {
                let other = self.puts.get(older);
                if other.is_some_and(|older| self.definitely_removes(put, older)) {
                    violations.push(format!(
                        "key {}: {reader} showed {older} beside {value}, whose writer had \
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
