//! Checks the replies to requests for incremental streams. An exchange follows each stream and
//! repairs whatever it has missed, so the final values would not show these defects.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_causal::{DotSet, Record};
use quorate_protocol::{
    MaintenanceReply, MaintenanceRequest, Message, ReplicaReply, ReplicaRequest, RequestId,
    StreamPage, StreamRequest,
};

use crate::world::World;
use crate::world::actors::{Checker, Observation};
use crate::world::mutants::{keys_in_vnode, seen_dots, stored_record};

/// Pairs stream requests with their replies. The run must not duplicate messages, disconnect nodes
/// or damage disks.
#[derive(Default)]
pub(crate) struct StreamChecker {
    /// The requests with dots that await their replies, by requester, sender and id.
    pending: BTreeMap<(usize, usize, RequestId), PendingPage>,
}

struct PendingPage {
    request: StreamRequest,
    seen: DotSet,
    /// The sender's records that had an unseen value when the request was sent.
    unseen: Vec<(String, Record)>,
}

impl Checker for StreamChecker {
    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        let Observation::Sent { from, to, message } = observation else {
            return;
        };
        match message {
            Message::Replica(id, _, ReplicaRequest::Maintenance(request)) => {
                if let MaintenanceRequest::Stream(request) = &**request
                    && let Some(page) = PendingPage::new(world, to, request)
                {
                    self.pending.insert((from, to, *id), page);
                }
            }
            Message::Reply(id, reply) => {
                let Some(pending) = self.pending.remove(&(to, from, *id)) else {
                    return;
                };
                let ReplicaReply::Maintenance(reply) = reply else {
                    return world.count("stream rejected");
                };
                let result = match &**reply {
                    MaintenanceReply::Stream(Some(page)) => pending.check_page(world, from, page),
                    _ => pending.check_decline(world, from),
                };
                if let Err(defect) = result {
                    world.violations.push(format!("node {from} {defect}"));
                }
            }
            _ => {}
        }
    }
}

impl PendingPage {
    fn new(world: &World, sender: usize, request: &StreamRequest) -> Option<Self> {
        let seen = DotSet::decode(request.seen.as_ref()?).expect("a node has encoded it");
        let unseen = keys_in_vnode(world, sender, request)
            .into_iter()
            .filter_map(|key| Some((key.clone(), stored_record(world, sender, key.as_bytes())?)))
            .filter(|(_, record)| has_unseen_value(record, &seen))
            .collect();
        Some(PendingPage {
            request: request.clone(),
            seen,
            unseen,
        })
    }

    fn check_page(&self, world: &World, sender: usize, page: &StreamPage) -> Result<(), &str> {
        let is_needed = |encoded: &Bytes| {
            Record::decode(encoded).is_ok_and(|record| has_unseen_value(&record, &self.seen))
        };
        if !page.records.iter().all(|entry| is_needed(&entry.record)) {
            return Err("streamed a record whose values the requester had seen");
        }
        if self.request.keys_min == 0 {
            return Ok(());
        }
        let missed_min = world.cluster.config(sender).limits.stream_missed_keys_min;
        let local = seen_dots(world, sender, &self.request);
        if local.is_some_and(|local| count_missing(&local, &self.seen) < missed_min) {
            return Err("started a scan for a few missed writes");
        }
        let is_whole_vnode = self.request.from.is_empty() && page.next.is_none();
        let is_omitted = |(key, record): &(String, Record)| {
            stored_record(world, sender, key.as_bytes()).as_ref() == Some(record)
                && !page.records.iter().any(|entry| entry.key == key)
        };
        if is_whole_vnode && self.unseen.iter().any(is_omitted) {
            return Err("omitted a value that the requester had not seen");
        }
        Ok(())
    }

    /// Checks that the sender does not let the requester push many keys one by one.
    fn check_decline(&self, world: &World, sender: usize) -> Result<(), &str> {
        let missed_min = world.cluster.config(sender).limits.stream_missed_keys_min;
        let local = seen_dots(world, sender, &self.request);
        if local.is_some_and(|local| count_missing(&self.seen, &local) >= missed_min) {
            return Err("declined a stream instead of catching up by its own");
        }
        Ok(())
    }
}

fn has_unseen_value(record: &Record, seen: &DotSet) -> bool {
    let mut values = record.live().iter();
    values.any(|value| !seen.contains(value.range.dot))
}

fn count_missing(dots: &DotSet, seen: &DotSet) -> usize {
    let mut missing = dots.clone();
    missing.subtract(seen);
    let intervals = missing.iter().flat_map(|(_, intervals)| intervals.iter());
    intervals.flat_map(|(first, last)| first..=last).count()
}
