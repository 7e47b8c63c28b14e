//! Keeps stale hints from resurrecting deleted values in a sloppy read (rule R9).
//!
//! Primaries purge tombstones without waiting for fallbacks, so a hint may hold a value that was
//! deleted long ago. If a primary lacks a hinted value, the read queries it again, for its record
//! and for whether it ever stored the value. If it did, and no primary has the value now, the read
//! ignores the value as probably deleted. If the primary lost it instead, hinted handoff restores
//! it.
//!
//! The primary's first record is discarded, because it may be older than the hint. *Example:* the
//! primary returns value 1, which is then replaced by value 2, and that by value 3. The fallback
//! has value 2 and the tombstone of value 1. Using the first record, the read would return none of
//! the three values.

use std::borrow::Cow;

use quorate_causal::{Dot, DotSet, Record};
use quorate_ring::NodeId;

use super::{ReadState, ReplicaQuery};
use crate::replica::session::live_dots;
use crate::time::Time;

impl ReadState {
    /// Returns the dots of all hints received so far.
    pub(super) fn hinted_dots(&self) -> DotSet {
        let mut hinted = DotSet::new();
        for (_, record) in self
            .records()
            .filter(|(node, _)| self.fallbacks.contains(*node))
        {
            hinted.join(&live_dots(record));
        }
        hinted
    }

    /// Queries again each primary that lacks a hinted value, and returns these queries.
    pub(super) fn requery_for_hints(&mut self, now: Time) -> Vec<ReplicaQuery> {
        let hinted = self.hinted_dots();
        if hinted.is_empty() {
            return Vec::new();
        }
        let lacks_a_value = |(node, record): &(NodeId, &Record)| {
            let mut lacking = hinted.clone();
            lacking.subtract(&live_dots(record));
            lacking.subtract(record.tombstones());
            if let Some(attempt) = self.slots.attempt(*node) {
                lacking.subtract(&attempt.hinted_dots);
            }
            !lacking.is_empty()
        };
        let nodes: Vec<NodeId> = self
            .primary_records()
            .filter(lacks_a_value)
            .map(|(node, _)| node)
            .collect();
        let queries = nodes.into_iter().map(|node| {
            let slot = self.slots.get_or_insert(node);
            slot.reply = None;
            if let Some(attempt) = &mut slot.attempt {
                attempt.repeats += 1;
            }
            self.query(now, node, false)
        });
        queries.collect()
    }

    /// Returns a replica's record without the values that come from stale hints.
    pub(super) fn without_stale_hints<'a>(
        &self,
        node: NodeId,
        record: &'a Record,
    ) -> Cow<'a, Record> {
        let is_ignored = |dot: Dot| self.fallbacks.contains(node) && self.is_stale_hint(dot);
        if !record.live().iter().any(|s| is_ignored(s.range.dot)) {
            return Cow::Borrowed(record);
        }
        let usable = record
            .live()
            .iter()
            .filter(|s| !is_ignored(s.range.dot))
            .cloned()
            .collect();
        Cow::Owned(Record::from_parts(usable, record.tombstones().clone()))
    }

    /// Whether some primary once stored this dot, and no primary has it now.
    fn is_stale_hint(&self, dot: Dot) -> bool {
        self.primary_records().any(|(node, _)| {
            self.slots
                .get(node)
                .is_some_and(|slot| slot.removed.contains(dot))
        }) && !self
            .primary_records()
            .any(|(_, record)| record.find(dot).is_some())
    }
}
