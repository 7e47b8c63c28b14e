//! Keeps stale hints from resurrecting deleted values in a sloppy read (rule R9).
//!
//! Primaries purge tombstones without waiting for fallbacks, so a hint may hold a value that was
//! deleted long ago. If a primary lacks a hinted value, the read queries it again, for its record
//! and for whether it ever stored the value. If it did, and no primary has the value now, the read
//! ignores the value as probably deleted. If the primary lost it instead, hinted handoff restores
//! it.
//!
//! The first record of this primary no longer counts. It may be older than the hint. *Example:* the
//! primary sends value 1. Then value 2 replaces value 1 there, and value 3 replaces value 2. The
//! fallback has value 2 and the tombstone of value 1. With the first record, the read would return
//! none of the three values.

use std::borrow::Cow;

use quorate_causal::{Dot, DotSet, Record};
use quorate_ring::NodeId;

use super::{ReadState, ReplicaQuery};
use crate::replica::session::live_dots;
use crate::time::Time;

impl ReadState {
    /// The values of the hints that have arrived.
    pub(super) fn hinted_dots(&self) -> DotSet {
        let mut hinted = DotSet::new();
        for (_, record) in self.records().filter(|(node, _)| self.fallbacks.has(*node)) {
            hinted.join(&live_dots(record));
        }
        hinted
    }

    /// Returns which primaries to query again because of the hints that have arrived.
    pub(super) fn query_about_hints(&mut self, now: Time) -> Vec<ReplicaQuery> {
        let hinted = self.hinted_dots();
        if hinted.is_empty() {
            return Vec::new();
        }
        let lacks_a_value = |(node, record): &(NodeId, &Record)| {
            let mut lacking = hinted.clone();
            lacking.subtract(&live_dots(record));
            lacking.subtract(record.tombstones());
            if let Some(attempt) = self.attempts.get(node) {
                lacking.subtract(&attempt.hinted_dots);
            }
            !lacking.is_empty()
        };
        let again = self.primary_records().filter(lacks_a_value);
        let again: Vec<NodeId> = again.map(|(node, _)| node).collect();
        let queries = again.into_iter().map(|node| {
            self.replies.remove(&node);
            if let Some(attempt) = self.attempts.get_mut(&node) {
                attempt.repeats += 1;
            }
            self.query(now, node, false)
        });
        queries.collect()
    }

    /// The part of a replica's record that the read uses. This leaves out the values that the read
    /// must ignore.
    pub(super) fn used_part<'a>(&self, node: NodeId, record: &'a Record) -> Cow<'a, Record> {
        let is_ignored = |dot: Dot| self.fallbacks.has(node) && self.is_stale_hint(dot);
        if !record.live().iter().any(|s| is_ignored(s.range.dot)) {
            return Cow::Borrowed(record);
        }
        let used = record.live().iter().filter(|s| !is_ignored(s.range.dot));
        let used = used.cloned().collect();
        Cow::Owned(Record::from_parts(used, record.tombstones().clone()))
    }

    /// Whether a primary once had a value and lacks it now, and no primary shows it.
    fn is_stale_hint(&self, dot: Dot) -> bool {
        let had = |node: NodeId| {
            self.removed
                .get(&node)
                .is_some_and(|dots| dots.contains(dot))
        };
        self.primary_records().any(|(node, _)| had(node))
            && !self
                .primary_records()
                .any(|(_, record)| record.find(dot).is_some())
    }
}
