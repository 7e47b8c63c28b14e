//! An index of all values that nodes have replicated.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_causal::{Dot, Record};
use quorate_protocol::{KeyChange, Message, ReplicaRequest};

#[derive(Default)]
pub(crate) struct SentValueTracker {
    /// The key, the payload and the expiry time with which each dot was first sent.
    dots: BTreeMap<Dot, (Bytes, Bytes, Option<u64>)>,
}

impl SentValueTracker {
    /// Each dot with its key, payload and expiry time.
    pub(crate) fn dots(&self) -> &BTreeMap<Dot, (Bytes, Bytes, Option<u64>)> {
        &self.dots
    }

    /// Records the values in a message, and checks that no dot identifies two values or two keys.
    pub(crate) fn record(&mut self, message: &Message, violations: &mut Vec<String>) {
        let changes: Vec<&KeyChange> = match message {
            Message::Replica(_, _, ReplicaRequest::Merge(merge)) => merge.changes.iter().collect(),
            Message::Replica(_, _, ReplicaRequest::Consensus(request)) => {
                request.changes().collect()
            }
            _ => return,
        };
        let siblings = changes.into_iter().map(|change| {
            let record = Record::decode(&change.record).ok()?;
            let live = record.live().to_vec().into_iter();
            Some(live.map(|sibling| (change.key.clone(), sibling)))
        });
        let Some(siblings) = siblings.collect::<Option<Vec<_>>>() else {
            violations.push("a node sent an invalid record".to_owned());
            return;
        };
        for (key, sibling) in siblings.into_iter().flatten() {
            let sent = (key, sibling.payload.clone(), sibling.expiry.at_ms());
            let known = self
                .dots
                .entry(sibling.range.dot)
                .or_insert_with(|| sent.clone());
            // Clients may change the expiry time, and an expired value may have been stripped of
            // its data.
            let is_stripped = |stripped: &Bytes, full: &Bytes| {
                stripped.len() == 1
                    || quorate_crdt::redis::has_no_data(stripped)
                    || quorate_crdt::without_data(full).as_ref() == Some(stripped)
            };
            let is_same = known.1 == sent.1
                || is_stripped(&known.1, &sent.1)
                || is_stripped(&sent.1, &known.1);
            if known.0 != sent.0 || !is_same {
                let dot = sibling.range.dot;
                violations.push(format!(
                    "dot {dot} names two writes, so it was generated twice"
                ));
            }
        }
    }
}
