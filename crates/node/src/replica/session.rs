//! The causal history of a client's session, for session guarantees.
//!
//! A session token must remain small, although its client may remove any number of values. The
//! history is therefore exact only for the latest removals, and approximates the others:
//!
//! - Per actor, a single interval summarizes all older removals. A value in this interval that the
//!   session has not seen is *ambiguous*: it may have been removed, or be new to the session.
//! - If that is not enough, the session is *truncated*, and has no information about any value.
//!
//! A read that finds an ambiguous value, or whose session is truncated, must query all replicas,
//! because each write that the session has seen is on at least one of them.
//!
//! A session neither tracks nor hides the items that store operation ids. Clients do not see them,
//! and a replica that has a counter total also has its ids.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};
use quorate_causal::{
    Context, DecodeError, Dot, DotRange, DotSet, ExpiryTime, Reader, Record, Sibling,
    put_expiry_time, put_varint,
};
use quorate_crdt::{CausalContext, Timestamp, ValueSemantics, operation_ids};
use quorate_protocol::Rejection;
use quorate_ring::NodeId;

/// The first byte of an encoded session. Contexts are authenticated in the same way, but none
/// begins with this byte.
pub(crate) const FORMAT: u8 = 0x51;

/// The exact dots of a record's live values, without their dot ranges.
pub(crate) fn live_dots(record: &Record) -> DotSet {
    let mut dots = DotSet::new();
    for sibling in record.live() {
        dots.insert(sibling.range.dot);
    }
    dots
}

fn is_id_chunk(item: &Sibling) -> bool {
    operation_ids(&item.payload) > 0
}

/// The live values that a session tracks.
fn tracked_values(record: &Record) -> impl Iterator<Item = &Sibling> {
    record.live().iter().filter(|value| !is_id_chunk(value))
}

/// The exact dots of the live values that a session tracks.
pub(crate) fn tracked_dots(record: &Record) -> DotSet {
    tracked_values(record)
        .map(|value| value.range.dot)
        .collect()
}

/// The tombstones of a record, extended over adjacent operation ids. Those would otherwise split
/// the tombstones of a busy counter into hundreds of intervals.
fn coalesced_tombstones(record: &Record) -> DotSet {
    let mut ids = DotSet::new();
    for item in record.live() {
        if is_id_chunk(item) {
            ids.insert_range(item.range);
        }
    }
    let mut extended = record.tombstones().clone();
    extended.join(&ids);
    let mut coalesced = DotSet::new();
    for (actor, intervals) in extended.iter() {
        for (first, last) in intervals.iter() {
            if !ids.covers_interval(actor, first, last) {
                coalesced.insert_interval(actor, first, last);
            }
        }
    }
    coalesced
}

/// The maximum number of intervals of removed dots that a session tracks exactly, per actor.
const INTERVALS_MAX: usize = 64;

/// The maximum number of actors whose removed dots a session tracks. Each node restart adds an
/// actor.
const ACTORS_MAX: usize = 64;

/// A session's history of one key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Session {
    /// The dots of the values that the session has read or written, and has not seen removed. This
    /// includes expired values and last-write-wins delete markers.
    pub(crate) shown: DotSet,
    /// The dots in `shown` that ever had an expiry time, grouped by the greatest one seen.
    expiry_times: BTreeMap<ExpiryTime, DotSet>,
    /// The dots of values that the session must not see any more. They are never sent to a replica,
    /// because the session only assumes that some of them were removed. The intervals may span live
    /// id chunks, which a session never hides.
    removed: DotSet,
    /// Per actor, one interval that covers all dots that did not fit in `removed`.
    removed_summary: DotSet,
    /// Whether the session has seen more than the other fields record.
    is_truncated: bool,
    /// Whether reads need a response from a primary. Set once the session has forgotten removals
    /// that all primaries have, because a fallback's hint may still lack them.
    needs_primary: bool,
    /// The fallbacks whose hints may be the only copies of writes that the session has seen.
    hint_holders: BTreeSet<NodeId>,
    /// For a multi-value key: the values that the session's next put replaces, each with its dot
    /// range.
    replaces: Vec<DotRange>,
    /// The latest timestamp that the session has seen, in milliseconds since the Unix epoch. 0 if
    /// there is none.
    latest_ms: u64,
    /// Whether the session has received any response for the key, including "not found".
    knows_key: bool,
}

pub(crate) fn invalid_session_rejection(error: DecodeError) -> Rejection {
    Rejection::BadContext(format!("cannot decode the session: {error}"))
}

impl Session {
    /// The session of a client that has seen this record at the time `now_ms`, and nothing else.
    fn from_record(rules: &'static dyn ValueSemantics, record: &Record, now_ms: u64) -> Self {
        let (replaces, latest) = if rules.properties().has_siblings {
            // A put must not replace an expired value, because another region may have extended it.
            let mut visible = record.clone();
            rules.hide_expired(&mut visible, now_ms);
            (visible.context().ranges().to_vec(), Timestamp::default())
        } else {
            // If the record is malformed, the client does not see any of it either.
            let context = rules.context(record).unwrap_or_default();
            (Vec::new(), context.latest())
        };
        let mut expiry_times: BTreeMap<ExpiryTime, DotSet> = BTreeMap::new();
        for value in tracked_values(record) {
            let time = value.expiry.time();
            if time != ExpiryTime::default() {
                expiry_times
                    .entry(time)
                    .or_default()
                    .insert(value.range.dot);
            }
        }
        Session {
            shown: tracked_dots(record),
            expiry_times,
            removed: coalesced_tombstones(record),
            replaces,
            latest_ms: latest.ms,
            knows_key: true,
            ..Session::default()
        }
    }

    /// Encodes the session. Most sessions end after the values that their next put replaces.
    pub(crate) fn encode(&self) -> Bytes {
        let mut without_expiry = self.shown.clone();
        for dots in self.expiry_times.values() {
            without_expiry.subtract(dots);
        }
        let mut out = BytesMut::new();
        out.put_u8(FORMAT);
        out.put_slice(&without_expiry.encode());
        out.put_slice(&self.removed.encode());
        put_varint(&mut out, self.latest_ms);
        put_varint(&mut out, self.replaces.len() as u64);
        for range in &self.replaces {
            out.put_u128(range.dot.actor.0);
            put_varint(&mut out, range.dot.counter);
            put_varint(&mut out, range.after);
        }
        let is_exact = !self.is_truncated && !self.needs_primary && self.removed_summary.is_empty();
        if is_exact && self.expiry_times.is_empty() && self.hint_holders.is_empty() {
            return out.freeze();
        }
        out.put_u8(self.is_truncated.into());
        out.put_u8(self.needs_primary.into());
        out.put_u8(self.knows_key.into());
        out.put_slice(&self.removed_summary.encode());
        put_varint(&mut out, self.expiry_times.len() as u64);
        for (time, dots) in &self.expiry_times {
            put_expiry_time(&mut out, *time);
            out.put_slice(&dots.encode());
        }
        put_varint(&mut out, self.hint_holders.len() as u64);
        for node in &self.hint_holders {
            put_varint(&mut out, node.0);
        }
        out.freeze()
    }

    /// Decodes what [`Session::encode`] wrote. The caller has checked that a node of this cluster
    /// sealed it.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        match reader.byte()? {
            FORMAT => {}
            format => return Err(DecodeError::Format(format)),
        }
        let mut session = Session {
            shown: reader.dots()?,
            removed: reader.dots()?,
            latest_ms: reader.varint()?,
            knows_key: true,
            ..Session::default()
        };
        for _ in 0..reader.count(18)? {
            let actor = reader.actor()?;
            let counter = reader.varint()?;
            let dot = Dot { actor, counter };
            let after = reader.varint()?;
            if after >= counter {
                return Err(DecodeError::NotCanonical("empty dot range"));
            }
            session.replaces.push(DotRange { dot, after });
        }
        if reader.is_empty() {
            return Ok(session);
        }
        session.is_truncated = reader.byte()? != 0;
        session.needs_primary = reader.byte()? != 0;
        session.knows_key = reader.byte()? != 0;
        session.removed_summary = reader.dots()?;
        for _ in 0..reader.count(3)? {
            let time = reader.expiry_time()?;
            let dots = reader.dots()?;
            session.shown.join(&dots);
            session.expiry_times.insert(time, dots);
        }
        for _ in 0..reader.count(1)? {
            session.hint_holders.insert(NodeId(reader.varint()?));
        }
        Ok(session)
    }

    /// Merges in the state that another request of the same session has produced.
    pub(crate) fn join(&mut self, other: Session) {
        // Truncate the session if one request has seen a value that may be among the other
        // request's summarized removals.
        self.is_truncated |= other.is_truncated
            || !self.ambiguous_dots(&other.shown).is_empty()
            || !other.ambiguous_dots(&self.shown).is_empty();
        self.removed.join(&other.removed);
        self.shown.join(&other.shown);
        self.shown.subtract(&self.removed);
        for (time, dots) in other.expiry_times {
            self.expiry_times.entry(time).or_default().join(&dots);
        }
        let mut unassigned = self.shown.clone();
        for dots in self.expiry_times.values_mut().rev() {
            *dots = dots.intersection(&unassigned);
            unassigned.subtract(dots);
        }
        self.expiry_times.retain(|_, dots| !dots.is_empty());
        self.replaces.extend(other.replaces);
        // Keep each dot once, with its longest known range. Two requests of a session have mostly
        // seen the same values.
        self.replaces
            .sort_unstable_by_key(|range| (range.dot, range.after));
        self.replaces.dedup_by_key(|range| range.dot);
        // Keep or drop each range as a whole, because a partial range would end in a counter that
        // belongs to another key.
        self.replaces
            .retain(|range| !self.removed.contains(range.dot));
        self.latest_ms = self.latest_ms.max(other.latest_ms);
        self.needs_primary |= other.needs_primary;
        self.knows_key |= other.knows_key;
        self.hint_holders.extend(other.hint_holders);
        self.removed_summary.join(&other.removed_summary);
        self.summarize_old_removals();
    }

    /// Keeps only the latest removals exactly, so that a session that only writes stays small.
    fn summarize_old_removals(&mut self) {
        let mut older = DotSet::new();
        for (actor, intervals) in self.removed.iter() {
            let excess = intervals.len().saturating_sub(INTERVALS_MAX);
            for (first, last) in intervals.iter().take(excess) {
                older.insert_interval(actor, first, last);
            }
        }
        // Truncate the session if it summarizes removals while it depends on hints. A read resolves
        // an ambiguous value by querying only primaries, so it would miss the hints.
        self.is_truncated |= !older.is_empty() && !self.hint_holders.is_empty();
        self.removed.subtract(&older);
        older.join(&self.removed_summary);
        for (actor, intervals) in older.iter() {
            if let (Some((first, _)), Some(last)) = (intervals.iter().next(), intervals.max()) {
                self.removed_summary.insert_interval(actor, first, last);
            }
        }
        if self.removed.actors() > ACTORS_MAX {
            self.removed = DotSet::default();
            self.removed_summary = DotSet::default();
            self.is_truncated = true;
        }
    }

    /// Returns a copy without any dots, for a client that has no room for them.
    pub(crate) fn truncated(&self) -> Session {
        Session {
            is_truncated: true,
            hint_holders: self.hint_holders.clone(),
            latest_ms: self.latest_ms,
            ..Session::default()
        }
    }

    /// Whether each read of the session needs all replicas.
    pub(crate) fn is_truncated(&self) -> bool {
        self.is_truncated
    }

    /// Whether the session's reads need a response from a primary, and not only from fallbacks.
    pub(crate) fn needs_primary(&self) -> bool {
        self.needs_primary
    }

    /// The fallbacks whose hints may be the only copies of writes that the session has seen.
    pub(crate) fn hint_holders(&self) -> &BTreeSet<NodeId> {
        &self.hint_holders
    }

    /// Returns the subset of `dots` that may be among the session's summarized removals.
    fn ambiguous_dots(&self, dots: &DotSet) -> DotSet {
        let mut ambiguous = self.removed_summary.intersection(dots);
        ambiguous.subtract(&self.shown);
        ambiguous.subtract(&self.removed);
        ambiguous
    }

    /// Whether the session is unsure if it has seen any of these values removed. `live` returns the
    /// values' [`tracked_dots`].
    pub(crate) fn is_ambiguous_about(&self, live: impl FnOnce() -> DotSet) -> bool {
        self.is_truncated
            || (!self.removed_summary.is_empty() && !self.ambiguous_dots(&live()).is_empty())
    }

    /// Returns the live values of a record whose expiry time is older than the one that the session
    /// has seen.
    pub(crate) fn values_with_stale_expiry(&self, record: &Record) -> DotSet {
        record
            .live()
            .iter()
            .filter(|value| self.has_seen_later_expiry(value.range.dot, value.expiry.time()))
            .map(|value| value.range.dot)
            .collect()
    }

    fn has_seen_later_expiry(&self, dot: Dot, time: ExpiryTime) -> bool {
        match self
            .expiry_times
            .iter()
            .find(|(_, dots)| dots.contains(dot))
        {
            Some((seen, _)) => time < *seen,
            // The session may have seen the value without an expiry time.
            None => time < ExpiryTime::default() && self.shown.contains(dot),
        }
    }

    /// Returns the implicit context for a write that supplies none. `None` if the session has not
    /// had a response for the key yet, or if concurrent values do not become siblings.
    pub(crate) fn context(&self, rules: &'static dyn ValueSemantics) -> Option<CausalContext> {
        if !self.knows_key || !rules.properties().has_siblings {
            return None;
        }
        Some(Context::new(self.replaces.iter().copied()).removed().into())
    }

    /// The minimum timestamp that orders a write after everything that this session has seen.
    /// Returns 0 if the session's latest timestamp is far ahead of `now_ms`, which means that some
    /// clock was wrong.
    pub(crate) fn not_before_ms(&self, now_ms: u64) -> u64 {
        let latest = Timestamp {
            ms: self.latest_ms,
            tick: 0,
        };
        if latest.is_ahead(now_ms) {
            0
        } else {
            self.latest_ms + 1
        }
    }

    /// Returns the part of a record that the session may see. Replicas may still hold values whose
    /// removal the session has seen.
    pub(crate) fn without_removed(&self, record: &Record) -> Record {
        let visible = record
            .live()
            .iter()
            .filter(|value| !self.removed.contains(value.range.dot) || is_id_chunk(value));
        Record::from_parts(visible.cloned().collect(), record.tombstones().clone())
    }

    /// The session after a read that returned `record` at the time `now_ms`. Everything else that
    /// the session had seen counts as removed.
    pub(crate) fn read(
        &self,
        rules: &'static dyn ValueSemantics,
        record: &Record,
        now_ms: u64,
    ) -> Session {
        let mut session = Session {
            removed_summary: self.removed_summary.clone(),
            is_truncated: self.is_truncated,
            needs_primary: self.needs_primary,
            hint_holders: self.hint_holders.clone(),
            ..Session::from_record(rules, record, now_ms)
        };
        let mut absent = self.shown.clone();
        absent.subtract(&session.shown);
        session.removed.join(&absent);
        session.removed.join(&self.removed);
        session.latest_ms = session.latest_ms.max(self.latest_ms);
        session.summarize_old_removals();
        session
    }

    /// Like [`Session::read`], for when all primaries have exactly this record. None of them can
    /// return a removed value any more, so the session drops its removals.
    pub(crate) fn after_converged_read(
        &self,
        rules: &'static dyn ValueSemantics,
        record: &Record,
        now_ms: u64,
    ) -> Session {
        let session = Session::from_record(rules, record, now_ms);
        Session {
            removed: DotSet::new(),
            needs_primary: true,
            latest_ms: session.latest_ms.max(self.latest_ms),
            ..session
        }
    }

    /// Returns the session after a write with the delta `record`, or after a response that
    /// contained `record`. The record may be incomplete, so missing values do not count as removed.
    pub(crate) fn after_observing(
        &self,
        rules: &'static dyn ValueSemantics,
        record: &Record,
    ) -> Session {
        let mut session = self.clone();
        session.join(Session::from_record(rules, record, 0));
        session
    }

    /// Call this before the session sees writes that only these fallbacks may have.
    pub(crate) fn add_hint_holders(&mut self, fallbacks: impl IntoIterator<Item = NodeId>) {
        self.hint_holders.extend(fallbacks);
    }
}

#[cfg(test)]
mod tests {
    use quorate_causal::Actor;

    use super::*;

    fn range(counter: u64, after: u64) -> DotRange {
        let actor = Actor(7);
        let dot = Dot { actor, counter };
        DotRange { dot, after }
    }

    fn record(live: &[DotRange], removed: &[DotRange]) -> Record {
        let live = live.iter().map(|range| Sibling {
            range: *range,
            payload: Bytes::new(),
            expiry: quorate_causal::Expiry::default(),
        });
        let mut tombstones = DotSet::new();
        for range in removed {
            tombstones.insert_range(*range);
        }
        Record::from_parts(live.collect(), tombstones)
    }

    /// A dot range ends in a dot of its own key. If it were cut, it would end in a dot of another
    /// key, and the value of that dot would count as removed.
    #[test]
    fn a_dot_range_is_replaced_whole_or_not_at_all() {
        let register = quorate_crdt::ValueKind::MultiValue.rules();
        let initial =
            Session::default().after_observing(register, &record(&[range(8, 5), range(9, 8)], &[]));
        // Another request found the first value gone, without a tombstone.
        let after_removal = initial.read(register, &record(&[range(9, 8)], &[]), 0);
        let mut both = initial.clone();
        both.join(after_removal);
        let mut last = DotSet::new();
        last.insert(range(9, 8).dot);
        let context = both.context(register);
        assert_eq!((context, &both.shown), (Some(last.clone().into()), &last));
        assert_eq!(
            both.without_removed(&record(&[range(8, 5)], &[])),
            Record::new()
        );
        assert_eq!(Session::decode(&both.encode()), Ok(both.clone()));
        // Joining adds only what is new, however many requests run at the same time.
        let before = both.clone();
        both.join(before.clone());
        assert_eq!(both, before);
    }

    #[test]
    fn an_empty_dot_range_is_rejected() {
        for empty in [range(0, 0), range(5, 5), range(5, u64::MAX)] {
            let session = Session {
                replaces: vec![empty],
                ..Session::default()
            };
            assert!(Session::decode(&session.encode()).is_err(), "{empty:?}");
        }
    }

    #[test]
    fn a_session_that_only_writes_stays_small() {
        // Each put replaces the one before. The actor writes to other keys in between.
        let register = quorate_crdt::ValueKind::MultiValue.rules();
        let mut session = Session::default();
        let mut sizes = Vec::new();
        for i in 1..2_000 {
            let last = range(3 * i, 3 * i - 1);
            let next = range(3 * i + 3, 3 * i + 2);
            session = session.after_observing(register, &record(&[next], &[last]));
            assert_eq!(session.shown, live_dots(&record(&[next], &[])));
            sizes.push(session.encode().len());
        }
        assert!(sizes[1_998] <= sizes[200] + 8, "{} bytes", sizes[1_998]);
    }

    /// Each start of a node adds an actor.
    #[test]
    fn a_session_does_not_grow_with_the_number_of_actors() {
        let register = quorate_crdt::ValueKind::MultiValue.rules();
        let range_of_actor = |actor| {
            DotRange::single(Dot {
                actor: Actor(actor),
                counter: 1,
            })
        };
        let mut session = Session::default();
        for actor in 1..1_000 {
            session = session.after_observing(
                register,
                &record(&[range_of_actor(actor + 1)], &[range_of_actor(actor)]),
            );
            assert!(session.encode().len() < 32 * ACTORS_MAX);
            assert_eq!(session.is_truncated(), actor > ACTORS_MAX as u128);
        }
        assert_eq!(Session::decode(&session.encode()), Ok(session));
    }
}
