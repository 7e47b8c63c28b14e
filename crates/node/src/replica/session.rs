//! The causal history of a client's session, for session guarantees.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_causal::{Context, DecodeError, Dot, DotRange, DotSet, Reader, Record, put_varint};
use quorate_crdt::{CausalContext, Rules, Timestamp};
use quorate_protocol::Refusal;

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

/// How many intervals of removed dots a session remembers for each actor. No replica has shown a
/// value with an older dot for a long time.
pub(crate) const INTERVALS_KEPT: usize = 64;

/// The last [`INTERVALS_KEPT`] intervals of each actor.
pub(crate) fn latest_intervals(dots: &DotSet) -> DotSet {
    let mut latest = DotSet::new();
    for (actor, intervals) in dots.iter() {
        for (first, last) in intervals
            .iter()
            .skip(intervals.len().saturating_sub(INTERVALS_KEPT))
        {
            latest.insert_interval(actor, first, last);
        }
    }
    latest
}

/// What a session has seen of one key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Session {
    /// The dots of the values that the session was shown or wrote, and has not seen removed.
    pub(crate) shown: DotSet,
    /// The dots of values that the session must not see any more. They are never sent to a replica,
    /// because the session only assumes that some of them were removed.
    removed: DotSet,
    /// For a register: the values that the session's next put replaces, each with its dot range.
    replaces: Vec<DotRange>,
    /// The latest timestamp that the session has seen, in milliseconds since the Unix epoch. 0 if
    /// there is none.
    latest_ms: u64,
    /// Whether the session has had any answer for the key, even that it has no value.
    knows_key: bool,
}

pub(crate) fn bad(error: DecodeError) -> Refusal {
    Refusal::BadContext(format!("cannot decode the session: {error}"))
}

impl Session {
    /// The session of a client that has seen this record and nothing else.
    fn of(rules: &'static dyn Rules, record: &Record) -> Self {
        let (replaces, latest) = match rules.properties().has_siblings {
            true => (record.context().ranges().to_vec(), Timestamp::default()),
            // If the record is malformed, the client is not shown anything from it either.
            false => (
                Vec::new(),
                rules.context(record).unwrap_or_default().latest(),
            ),
        };
        Session {
            shown: live_dots(record),
            removed: record.tombstones().clone(),
            replaces,
            latest_ms: latest.ms,
            knows_key: true,
        }
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(FORMAT);
        out.put_slice(&self.shown.encode());
        out.put_slice(&self.removed.encode());
        put_varint(&mut out, self.latest_ms);
        put_varint(&mut out, self.replaces.len() as u64);
        for range in &self.replaces {
            out.put_u128(range.dot.actor.0);
            put_varint(&mut out, range.dot.counter);
            put_varint(&mut out, range.after);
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
        let (shown, removed, latest_ms) = (reader.dots()?, reader.dots()?, reader.varint()?);
        let mut replaces = Vec::new();
        for _ in 0..reader.count(18)? {
            let (actor, counter) = (reader.actor()?, reader.varint()?);
            let dot = Dot { actor, counter };
            let after = reader.varint()?;
            replaces.push(DotRange { dot, after });
        }
        Ok(Session {
            shown,
            removed,
            replaces,
            latest_ms,
            knows_key: true,
        })
    }

    /// Adds what the same session has seen in another request. Of the removed dots, this keeps only
    /// the latest ones, so that a session that only writes stays small.
    pub(crate) fn join(&mut self, other: Session) {
        self.removed.join(&other.removed);
        self.shown.join(&other.shown);
        self.shown.subtract(&self.removed);
        self.replaces.extend(other.replaces);
        // Keep each dot once, with its longest known range. Two requests of a session have mostly
        // seen the same values.
        self.replaces
            .sort_unstable_by_key(|range| (range.dot, range.after));
        self.replaces.dedup_by_key(|range| range.dot);
        // Keep or drop each range as a whole. The rest of a range would end in a counter that
        // belongs to another key.
        self.replaces
            .retain(|range| !self.removed.contains(range.dot));
        self.latest_ms = self.latest_ms.max(other.latest_ms);
        self.removed = latest_intervals(&self.removed);
        self.knows_key |= other.knows_key;
    }

    /// The context of a write in this session that has none itself. `None` if the session has had
    /// no answer for the key yet, or if concurrent values do not become siblings.
    pub(crate) fn context(&self, rules: &'static dyn Rules) -> Option<CausalContext> {
        let replaces = || Context::new(self.replaces.iter().copied()).removed();
        (self.knows_key && rules.properties().has_siblings).then(|| replaces().into())
    }

    /// The minimum timestamp for a write of this session, so that it is later than everything the
    /// session has seen. 0 if the latest timestamp that it has seen is far ahead of `now_ms`,
    /// because then some clock was wrong.
    pub(crate) fn not_before_ms(&self, now_ms: u64) -> u64 {
        let latest = Timestamp {
            ms: self.latest_ms,
            tick: 0,
        };
        match latest.is_ahead(now_ms) {
            true => 0,
            false => self.latest_ms + 1,
        }
    }

    /// The part of a record that the session may see. Replicas may still show values that the
    /// session has seen removed.
    pub(crate) fn without_removed(&self, record: &Record) -> Record {
        let live = record.live().iter();
        let shown = live.filter(|s| !self.removed.contains(s.range.dot));
        Record::from_parts(shown.cloned().collect(), record.tombstones().clone())
    }

    /// The session after a read that returned `record` at the time `now_ms`. Everything else that
    /// the session had seen counts as removed.
    pub(crate) fn read(&self, rules: &'static dyn Rules, record: &Record, now_ms: u64) -> Session {
        let mut record = record.clone();
        // An expired value does not count as removed, because another region may have extended it.
        let mut gone = self.shown.clone();
        gone.subtract(&live_dots(&record));
        rules.hide_expired(&mut record, now_ms);
        let mut session = Session::of(rules, &record);
        session.removed.join(&gone);
        session.removed.join(&self.removed);
        session.removed = latest_intervals(&session.removed);
        session.latest_ms = session.latest_ms.max(self.latest_ms);
        session
    }

    /// The session after a write that made the change `record`, or after an answer that showed
    /// `record`. The record may be incomplete, so nothing that it lacks counts as removed.
    pub(crate) fn learnt(&self, rules: &'static dyn Rules, record: &Record) -> Session {
        let mut session = self.clone();
        session.join(Session::of(rules, record));
        session
    }
}

#[cfg(test)]
mod tests {
    use quorate_causal::{Actor, Sibling};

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
        let register = quorate_crdt::ValueKind::Register.rules();
        let begun = Session::default().learnt(register, &record(&[range(8, 5), range(9, 8)], &[]));
        // Another request found the first value gone, without a tombstone.
        let gone = begun.read(register, &record(&[range(9, 8)], &[]), 0);
        let mut both = begun.clone();
        both.join(gone);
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
    fn a_session_that_only_writes_stays_small() {
        // Each put replaces the one before. The actor writes to other keys in between.
        let (register, mut session) = (
            quorate_crdt::ValueKind::Register.rules(),
            Session::default(),
        );
        let mut sizes = Vec::new();
        for i in 1..2_000 {
            let (last, next) = (range(3 * i, 3 * i - 1), range(3 * i + 3, 3 * i + 2));
            session = session.learnt(register, &record(&[next], &[last]));
            assert_eq!(session.shown, live_dots(&record(&[next], &[])));
            sizes.push(session.encode().len());
        }
        assert!(sizes[1_998] <= sizes[200] + 8, "{} bytes", sizes[1_998]);
    }
}
