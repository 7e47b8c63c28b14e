//! The record of a key: a multi-value register, with concurrent values (siblings) and tombstones.
//!
//! It is a state-based CRDT: its merge is commutative, associative and idempotent.

use std::ops::Range;

use bytes::Bytes;

use crate::expiry::ExpiryTable;
use crate::{Actor, Context, Digest, Dot, DotRange, DotSet, DotView, Expiry, ExpiryTime};

/// Up to this many siblings or tombstone intervals are merged by binary search. Each such update
/// shifts part of the vector, so larger merges make a single pass over the record instead.
const POINT_UPDATES_MAX: usize = 4;

/// The payload of an expired value whose data was deleted. It compares less than any real payload,
/// so merging with a replica that still has the data restores it.
pub const NO_DATA: &[u8] = &[0];

/// One live value of a key, with the dot of the write that stored it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Sibling {
    /// The dot of the write, with its dot range.
    pub range: DotRange,
    /// The value, as the calling layer encoded it, in at least 2 bytes. If the payload is empty,
    /// this sibling stores the [expiry time](Sibling::is_expiry) of the whole record. If it is
    /// [`NO_DATA`], the value has expired, and only its dot is left.
    pub payload: Bytes,
    /// When the value expires (rule R16).
    pub expiry: Expiry,
}

impl Sibling {
    /// Whether this sibling stores only the expiry time of its record. A value that consists of
    /// many items, such as a set, has one expiry time for all of them.
    #[must_use]
    pub fn is_expiry(&self) -> bool {
        self.payload.is_empty()
    }

    /// Returns the incarnation id of the CRDT to which this sibling belongs. The id is the CRDT's
    /// first expiry time, and keeps a delayed item from becoming part of a newer value of the key.
    ///
    /// If the CRDT was created without an expiry time, its items get a new id when a client sets
    /// one. The new id is deterministic, because several nodes may choose it concurrently.
    #[must_use]
    pub fn value_name(&self) -> ExpiryTime {
        self.expiry.value_name(self.is_expiry())
    }

    /// Whether the value's data was deleted, which happens once all clocks have passed its expiry
    /// time.
    #[must_use]
    pub fn has_no_data(&self) -> bool {
        *self.payload == *NO_DATA
    }

    /// Whether the value has expired at time `at_ms`, in milliseconds since the Unix epoch. Pass 0
    /// if the time is unknown, so that no deadline has passed. For a CRDT item, use
    /// [`Record::expired`], which applies the expiry time of the whole record.
    #[must_use]
    pub fn is_expired(&self, at_ms: u64) -> bool {
        self.has_no_data() || self.expiry.is_expired(at_ms)
    }

    /// Merges another replica's version of this sibling. Returns whether this changed anything.
    fn merge(&mut self, other: &Sibling) -> bool {
        let mut changed = self.expiry.merge(&other.expiry);
        // Correct replicas have the same range for a dot. If the ranges differ, keep the longer
        // one.
        if other.range.after < self.range.after {
            self.range.after = other.range.after;
            changed = true;
        }
        if other.payload > self.payload {
            self.payload = other.payload.clone();
            changed = true;
        }
        changed
    }
}

/// Everything that a replica knows about one key: the live values, and the dots that are known to
/// be removed. These removed dots are the record's tombstones.
///
/// In theory, a record consists of two sets of dots: written ones and removed ones. A value is live
/// if its dot was written and not removed. A merge takes the union of each set, so it is
/// commutative, associative and idempotent. Only [`Record::purge`] and [`Record::drop_values`]
/// delete data, and only data that no replica needs any more. Data reaches a replica only through
/// [`Record::merge`], [`Record::admit`] and, for lost values, [`Record::restore`]. None of these
/// generates a dot.
///
/// The design follows dotted version vectors (Preguiça et al., 2010), but with *exact* contexts: a
/// put removes only the dots that its client had read.
///
/// A record may be [self-contained](Record::is_self_contained). A merged record is self-contained
/// only if it has the same dots as a self-contained input.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Record {
    /// The live values in ascending dot order, without duplicates. Invariant: no dot of a live
    /// value is in `tombstones`.
    live: Vec<Sibling>,
    tombstones: DotSet,
    /// See [`Record::is_self_contained`]. Invariant: set only if the record has both values and
    /// tombstones.
    is_self_contained: bool,
}

/// The changes that a merge made to a record.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct MergeOutcome {
    /// Dots that are live now and were unknown before.
    pub added: Vec<Dot>,
    /// Dots that were live before and are removed now.
    pub removed: Vec<Dot>,
    /// Whether the record gained tombstones.
    pub gained_tombstones: bool,
    /// Whether the merge updated existing state in place: it changed a sibling's expiry time,
    /// restored a sibling's data, or made the record self-contained. Between correct replicas, a
    /// merge never changes a sibling's dot range.
    pub altered: bool,
    /// The dots of rejected incoming values, in ascending order. A value is rejected if this
    /// replica has seen its dot but no longer stores it, because it was removed or lost. Only
    /// [`Record::admit`] fills this list.
    pub already_seen: Vec<Dot>,
}

/// The exact difference that [`Record::admit_with_diff`] made to a record.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct RecordDiff {
    /// The previous versions of the siblings that were removed or altered.
    pub old: Vec<Sibling>,
    /// The accepted delta: the added and altered siblings, and the new tombstone intervals. Merging
    /// it into the previous record yields the current siblings and tombstones.
    pub delta: Record,
}

impl MergeOutcome {
    /// Whether the merge changed nothing.
    #[must_use]
    pub fn is_none(&self) -> bool {
        self.added.is_empty() && self.removed.is_empty() && !self.gained_tombstones && !self.altered
    }
}

impl Record {
    /// An empty record: as far as this replica knows, the key was never written.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Builds a record from its parts. Siblings that `tombstones` removes are dropped. If two
    /// siblings have the same dot, the one with the greater payload wins.
    #[must_use]
    pub fn from_parts(mut live: Vec<Sibling>, tombstones: DotSet) -> Self {
        live.retain(|s| !tombstones.contains(s.range.dot));
        sort_and_merge_duplicates(&mut live);
        Record::from_sorted(live, tombstones)
    }

    /// Builds a record from siblings that are sorted by dot and not covered by `tombstones`.
    pub(crate) fn from_sorted(live: Vec<Sibling>, tombstones: DotSet) -> Self {
        Record {
            live,
            tombstones,
            is_self_contained: false,
        }
    }

    /// Marks the record as [self-contained](Record::is_self_contained), if it has both values and
    /// tombstones. Call this only on the delta of a new write, before any replica has stored its
    /// values.
    #[must_use]
    pub fn into_self_contained(mut self) -> Self {
        self.is_self_contained = !self.live.is_empty() && !self.tombstones.is_empty();
        self
    }

    /// Whether the record's values and all its tombstones came from a single write. In that case,
    /// every replica that has the values also received the tombstones, so the tombstones need no
    /// garbage collection (rule R14).
    #[must_use]
    pub fn is_self_contained(&self) -> bool {
        self.is_self_contained
    }

    /// Whether garbage collection must propagate and purge this record's tombstones.
    #[must_use]
    pub fn needs_purge(&self) -> bool {
        !self.tombstones.is_empty() && !self.is_self_contained
    }

    /// Whether this record has a tombstone for each live value of `other`.
    #[must_use]
    pub fn replaces(&self, other: &Record) -> bool {
        let mut dots = other.live.iter().map(|s| s.range.dot);
        dots.all(|dot| self.tombstones.contains(dot))
    }

    /// Returns a copy of the record in which the payload of the value `dot` is truncated to `len`
    /// bytes.
    #[must_use]
    pub fn truncated(&self, dot: Dot, len: usize) -> Record {
        let mut copy = self.clone();
        for value in copy.live.iter_mut().filter(|s| s.range.dot == dot) {
            value.payload.truncate(len);
        }
        copy
    }

    /// The live values, in ascending order of their dots.
    #[must_use]
    pub fn live(&self) -> &[Sibling] {
        &self.live
    }

    /// The live value with this dot, if there is one.
    #[must_use]
    pub fn find(&self, dot: Dot) -> Option<&Sibling> {
        let index = self.live.binary_search_by_key(&dot, |s| s.range.dot);
        index.ok().map(|index| &self.live[index])
    }

    /// Pairs each sibling of `other` with this record's sibling of the same dot, if any. For
    /// similar records, this takes linear time.
    pub fn find_each<'a>(
        &'a self,
        other: &'a Record,
    ) -> impl Iterator<Item = (&'a Sibling, Option<&'a Sibling>)> {
        let mut next = 0;
        other.live.iter().map(move |sibling| {
            let index = seek(&self.live, sibling.range.dot, &mut next);
            (sibling, index.map(|index| &self.live[index]))
        })
    }

    /// Returns the tombstones: the dots of removed values, kept because some replica may not know
    /// about the removal yet.
    #[must_use]
    pub fn tombstones(&self) -> &DotSet {
        &self.tombstones
    }

    /// Whether the record has neither live values nor tombstones.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.live.is_empty() && self.tombstones.is_empty()
    }

    /// Returns the causal context for a response that contains all live values (rule R8).
    #[must_use]
    pub fn context(&self) -> Context {
        Context::new(self.live.iter().map(|s| s.range))
    }

    /// A digest of the live dots and their expiry times. Replicas that show the same values have
    /// the same digest. The values need not be hashed, because each dot identifies its value.
    /// Tombstones are left out, as they are in Merkle trees (rule R14).
    #[must_use]
    pub fn digest(&self) -> Digest {
        Digest::from_dots(self.live.iter().map(|s| (s.range.dot, &s.expiry)))
    }

    /// Returns the delta of a write: tombstones for the dots of `context` and, for a put, the new
    /// value. The coordinator merges the delta into its own record and sends it to the other
    /// replicas.
    #[must_use]
    pub fn from_write(context: &Context, put: Option<Sibling>) -> Record {
        Record::from_sorted(put.into_iter().collect(), context.removed())
    }

    /// Merges another replica's record into this one.
    ///
    /// Between correct nodes, the payloads of a dot differ only if a replica has deleted the data
    /// of an expired value (rule R1). The merge keeps the greater payload, which is the complete
    /// one.
    pub fn merge(&mut self, incoming: &Record) -> MergeOutcome {
        let mut change = MergeOutcome {
            gained_tombstones: self.tombstones.join(&incoming.tombstones),
            ..MergeOutcome::default()
        };
        if change.gained_tombstones {
            self.drop_removed(&incoming.tombstones, &mut change);
        }
        self.merge_siblings(incoming.live.iter().cloned(), &mut change);
        self.merge_self_contained(incoming, &mut change);
        change
    }

    /// Merges another replica's record into this one. `seen` contains all dots that this vnode has
    /// seen, on any key. Unlike [`Record::merge`], this function rejects:
    ///
    /// - A value whose dot was seen here but is no longer live. Either it was removed, and its
    ///   tombstone may have been garbage-collected since, or this replica has lost it, and only
    ///   [`Record::restore`] may bring it back (rule R3).
    /// - Tombstones of values that were stored here and are no longer live. They would otherwise
    ///   bounce between a replica that has purged them and one that has not (rule R14).
    ///
    /// `own` contains the dots whose values were stored here. `seen` may also contain dots that
    /// this replica has adopted from other replicas' clocks. Tombstones of values that were never
    /// stored here are kept, because nothing else would record their removal. A tombstone interval
    /// is rejected only if all its counters are in `own`, because it is unknown which of them
    /// belong to this key.
    pub fn admit(
        &mut self,
        incoming: &Record,
        own: &dyn DotView,
        seen: &dyn DotView,
    ) -> MergeOutcome {
        let mut change = MergeOutcome::default();
        let mut admitted = DotSet::new();
        for (actor, intervals) in incoming.tombstones.iter() {
            for (first, last) in intervals.iter() {
                if self.tombstones.covers_interval(actor, first, last) {
                    continue;
                }
                let removes = !self.positions(actor, first, last).is_empty();
                if removes || !own.covers_interval(actor, first, last) {
                    admitted.insert_interval(actor, first, last);
                }
            }
        }
        change.gained_tombstones = self.tombstones.join(&admitted);
        if change.gained_tombstones {
            self.drop_removed(&admitted, &mut change);
        }
        let already_seen: Vec<Dot> = self
            .find_each(incoming)
            .filter(|(_, local)| local.is_none())
            .map(|(sibling, _)| sibling.range.dot)
            .filter(|dot| seen.contains(*dot) && !self.tombstones.contains(*dot))
            .collect();
        let accepted = incoming
            .live
            .iter()
            .filter(|s| already_seen.binary_search(&s.range.dot).is_err());
        self.merge_siblings(accepted.cloned(), &mut change);
        self.merge_self_contained(incoming, &mut change);
        change.already_seen = already_seen;
        change
    }

    /// Like [`Record::admit`], but also returns the diff. Computing the diff takes time
    /// proportional to `incoming` and the siblings that it removes.
    pub fn admit_with_diff(
        &mut self,
        incoming: &Record,
        own: &dyn DotView,
        seen: &dyn DotView,
    ) -> (MergeOutcome, RecordDiff) {
        let mut old = Vec::new();
        let mut intervals = Vec::new();
        for (actor, counters) in incoming.tombstones.iter() {
            for (first, last) in counters.iter() {
                if !self.tombstones.covers_interval(actor, first, last) {
                    old.extend_from_slice(&self.live[self.positions(actor, first, last)]);
                    intervals.push((actor, first, last));
                }
            }
        }
        let differing = self
            .find_each(incoming)
            .filter_map(|(remote, local)| local.filter(|local| *local != remote));
        old.extend(differing.cloned());

        let outcome = self.admit(incoming, own, seen);

        old.retain(|sibling| self.find(sibling.range.dot) != Some(sibling));
        let dots = old
            .iter()
            .map(|sibling| &sibling.range.dot)
            .chain(&outcome.added);
        let live = dots.filter_map(|dot| self.find(*dot)).cloned().collect();
        let mut tombstones = DotSet::new();
        for (actor, first, last) in intervals {
            if self.tombstones.covers_interval(actor, first, last) {
                tombstones.insert_interval(actor, first, last);
            }
        }
        let delta = Record::from_parts(live, tombstones);
        (outcome, RecordDiff { old, delta })
    }

    /// Moves the payload of a live sibling to its own allocation, so that it no longer pins the
    /// buffer from which it was decoded.
    pub fn detach_payload(&mut self, dot: Dot) {
        if let Ok(index) = self.live.binary_search_by_key(&dot, |s| s.range.dot) {
            self.live[index].payload = Bytes::copy_from_slice(&self.live[index].payload);
        }
    }

    /// The approximate heap memory of the record without its payloads, in bytes.
    #[must_use]
    pub fn overhead_bytes(&self) -> usize {
        self.live.capacity() * size_of::<Sibling>()
            + self.tombstones.interval_count() * 2 * size_of::<(u64, u64)>()
    }

    /// The positions in `live` of an actor's dots with the counters `first..=last`.
    fn positions(&self, actor: Actor, first: u64, last: u64) -> Range<usize> {
        let [from, to] = [first, last].map(|counter| Dot { actor, counter });
        let start = self.live.partition_point(|s| s.range.dot < from);
        let within = self.live[start..].iter().take_while(|s| s.range.dot <= to);
        start..start + within.count()
    }

    /// Updates the self-contained flag after `incoming` was merged with the outcome `change`.
    fn merge_self_contained(&mut self, incoming: &Record, change: &mut MergeOutcome) {
        let dot = |s: &Sibling| s.range.dot;
        let has_same_dots = change.added.is_empty() && !change.gained_tombstones;
        let keeps_flag = self.is_self_contained && has_same_dots;
        let equals_incoming = incoming.is_self_contained
            && self.tombstones == incoming.tombstones
            && self.live.iter().map(dot).eq(incoming.live.iter().map(dot));
        change.altered |= has_same_dots && !keeps_flag && equals_incoming;
        self.is_self_contained = keeps_flag || equals_incoming;
    }

    /// Restores a lost value, which [`Record::admit`] would reject. Call this only for a value that
    /// was confirmed to be live (rule R3). Returns `false` if the record already contains the value
    /// or its tombstone.
    pub fn restore(&mut self, sibling: &Sibling) -> bool {
        let mut change = MergeOutcome::default();
        self.merge_siblings([sibling.clone()], &mut change);
        self.is_self_contained &= change.added.is_empty();
        !change.added.is_empty()
    }

    /// Purges tombstones that every replica has confirmed. Returns whether this record had any of
    /// them.
    ///
    /// A tombstone interval is trimmed only at its start, so that its last counter is preserved.
    /// Replicas add that counter to their dot clocks, because it is the only one that certainly
    /// belongs to this key. If an interval ended at another key's counter, a replica could later
    /// reject that key's value as already seen.
    pub fn purge(&mut self, confirmed: &DotSet) -> bool {
        let mut purged = DotSet::new();
        for (actor, intervals) in self.tombstones.iter() {
            let Some(confirmed_intervals) = confirmed.intervals(actor) else {
                continue;
            };
            for (first, last) in intervals.iter() {
                let confirmed_prefix = confirmed_intervals
                    .next_interval(first)
                    .filter(|(from, _)| *from == first);
                if let Some((_, until)) = confirmed_prefix {
                    purged.insert_interval(actor, first, until.min(last));
                }
            }
        }
        let had_any = self.tombstones.subtract(&purged);
        self.is_self_contained &= !had_any;
        had_any
    }

    /// Drops the live siblings that these new tombstones remove.
    fn drop_removed(&mut self, tombstones: &DotSet, change: &mut MergeOutcome) {
        if tombstones.interval_count() <= POINT_UPDATES_MAX {
            for (actor, counters) in tombstones.iter() {
                for (first, last) in counters.iter() {
                    let removed = self.live.drain(self.positions(actor, first, last));
                    change.removed.extend(removed.map(|s| s.range.dot));
                }
            }
            return;
        }
        self.live.retain(|s| {
            let removed = tombstones.contains(s.range.dot);
            if removed {
                change.removed.push(s.range.dot);
            }
            !removed
        });
    }

    /// Merges live siblings, and records in `change` what that changed. This takes one pass,
    /// however many siblings are new.
    fn merge_siblings(
        &mut self,
        siblings: impl IntoIterator<Item = Sibling>,
        change: &mut MergeOutcome,
    ) {
        let known = self.live.len();
        let mut next = 0;
        for sibling in siblings {
            let dot = sibling.range.dot;
            match seek(&self.live[..known], dot, &mut next) {
                Some(index) => change.altered |= self.live[index].merge(&sibling),
                None if self.tombstones.contains(dot) => {}
                None => {
                    self.live.push(sibling);
                    change.added.push(dot);
                }
            }
        }
        // Restore the dot order if appending the new siblings broke it.
        let is_sorted = |s: &[Sibling]| s.is_sorted_by(|a, b| a.range.dot < b.range.dot);
        if is_sorted(&self.live[known.saturating_sub(1)..]) {
            return;
        }
        if self.live.len() - known <= POINT_UPDATES_MAX && is_sorted(&self.live[known..]) {
            for end in known..self.live.len() {
                let dot = self.live[end].range.dot;
                let index = self.live[..end].partition_point(|s| s.range.dot < dot);
                self.live[index..=end].rotate_right(1);
            }
        } else {
            sort_and_merge_duplicates(&mut self.live);
        }
    }

    /// Returns the siblings that store an expiry time for the whole record (see
    /// [`Sibling::is_expiry`]). There are several if nodes have set the expiry time concurrently.
    pub fn expiries(&self) -> impl Iterator<Item = &Sibling> {
        self.live.iter().filter(|s| s.is_expiry())
    }

    /// Iterates over the live siblings with their deadlines, in milliseconds since the Unix epoch.
    /// `None` means that a sibling does not expire.
    pub fn live_with_deadlines(&self) -> impl Iterator<Item = (&Sibling, Option<u64>)> {
        let expiries = ExpiryTable::new(self.expiries().map(|s| &s.expiry));
        self.live
            .iter()
            .map(move |s| (s, expiries.deadline_ms(&s.expiry, s.is_expiry())))
    }

    /// The dots, with their ranges, of the values that have expired at time `at_ms`, in
    /// milliseconds since the Unix epoch.
    pub fn expired(&self, at_ms: u64) -> impl Iterator<Item = DotRange> + '_ {
        self.live_with_deadlines()
            .filter(move |(s, end)| s.has_no_data() || end.is_some_and(|end| end <= at_ms))
            .map(|(s, _)| s.range)
    }

    /// Removes the live values with these dots, without creating tombstones.
    pub fn drop_values(&mut self, dots: &DotSet) {
        let count = self.live.len();
        self.live.retain(|s| !dots.contains(s.range.dot));
        self.is_self_contained &= self.live.len() == count;
    }

    /// Removes the values that have expired at time `at_ms`, for a response to a client.
    pub fn hide_expired(&mut self, at_ms: u64) {
        let mut expired = DotSet::new();
        for range in self.expired(at_ms) {
            expired.insert(range.dot);
        }
        if !expired.is_empty() {
            self.drop_values(&expired);
        }
    }

    /// Returns the siblings and tombstones that `other` lacks. A sibling is also included if its
    /// copy in `other` has a different expiry time or no data.
    #[must_use]
    pub fn missing_in(&self, other: &Record) -> Record {
        let live = other
            .find_each(self)
            .filter(|(s, remote)| match remote {
                Some(remote) => remote.expiry != s.expiry || remote.payload < s.payload,
                None => !other.tombstones.contains(s.range.dot),
            })
            .map(|(s, _)| s.clone())
            .collect();
        Record::from_sorted(live, other.tombstones.uncovered(&self.tombstones))
    }

    /// Returns the read repair for the replica that replied with the record `stale`. `self` must be
    /// the merge of all `replies`.
    ///
    /// The repair contains everything that the replica [lacks](Record::missing_in). If it contains
    /// a value from a self-contained reply, it also contains all tombstones of that reply, because
    /// the replica may lose some of them before the repair arrives (rule R14).
    #[must_use]
    pub fn read_repair_for<'a>(
        &self,
        stale: &Record,
        replies: impl Iterator<Item = &'a Record>,
    ) -> Record {
        let mut repair = self.missing_in(stale);
        for reply in replies.filter(|reply| reply.is_self_contained) {
            if reply
                .live
                .iter()
                .any(|s| repair.find(s.range.dot).is_some())
            {
                repair.merge(reply);
            }
        }
        repair
    }
}

/// Sorts siblings by dot, and merges those with the same dot.
fn sort_and_merge_duplicates(live: &mut Vec<Sibling>) {
    live.sort_by_key(|s| s.range.dot);
    live.dedup_by(|later, first| {
        let is_same = later.range.dot == first.range.dot;
        if is_same {
            first.merge(later);
        }
        is_same
    });
}

/// Returns the index of a dot among sorted siblings. Checks the index `next` before falling back to
/// a binary search, and then advances `next` past the dot.
fn seek(live: &[Sibling], dot: Dot, next: &mut usize) -> Option<usize> {
    let found = match live.get(*next) {
        Some(sibling) if sibling.range.dot == dot => Ok(*next),
        _ => live.binary_search_by_key(&dot, |s| s.range.dot),
    };
    *next = found.map_or_else(|index| index, |index| index + 1);
    found.ok()
}
