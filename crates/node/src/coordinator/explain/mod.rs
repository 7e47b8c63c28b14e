//! Query tracing, like Cassandra's `TRACING ON`: the *explanation* lists the steps of one request.
//!
//! A request has an [`ExplainLog`] only if its client requested an explanation. State machines such
//! as `ReadState` are unaware of the log: the coordinator feeds each event to both.

mod hooks;

use std::time::Duration;

use quorate_causal::{Digest, Dot, DotSet, Record};
use quorate_protocol::{
    Explanation, ReplicaReply, ReplicaTrace, Request, StepKind, TraceStep, format_timestamp,
};
use quorate_ring::NodeId;

use crate::cluster::layouts::LayoutView;
use crate::cluster::target::KeyTarget;
use crate::context::NodeContext;
use crate::coordinator::read::state::ReplicaQuery;
use crate::coordinator::requirements::QuorumRequirements;
use crate::time::Time;

/// The maximum number of dots listed per trace step, and of siblings per explanation. Merges can
/// create more siblings than the limit for puts allows.
const DOTS_MAX: usize = 256;

/// The events of one request so far.
#[derive(Clone, Debug)]
pub(crate) struct ExplainLog {
    began: Time,
    explanation: Explanation,
    /// The node and reply of each replica in `explanation`, in the same order.
    observations: Vec<ReplicaObservation>,
}

#[derive(Clone, Debug)]
struct ReplicaObservation {
    node: NodeId,
    record: Option<Record>,
    digest: Option<Digest>,
}

impl ExplainLog {
    /// Starts the explanation of a new request.
    pub(crate) fn for_request(
        cx: &NodeContext,
        began: Time,
        target: &KeyTarget,
        request: &Request,
    ) -> ExplainLog {
        let partition = target.vnode.partition;
        let replicas = target.policy.placement.primaries(partition);
        let name = |node: NodeId| cx.layouts.node(node).map_or("", |n| n.name.as_str());
        let region = |node: NodeId| cx.layouts.node(node).map_or("", |n| n.region.as_str());
        let options = request.options().copied().unwrap_or_default();
        let requirements = QuorumRequirements::new(target, &options, None);
        let nodes: Vec<NodeId> = replicas.iter().map(|s| s.node).collect();
        let has_several_regions = replicas.iter().any(|r| r.region != replicas[0].region);
        let keyspace = target.policy.placement.keyspace();
        let home = cx.layouts.read_layout().replication(keyspace).home;
        let explanation = Explanation {
            coordinator: name(cx.config.me).to_owned(),
            layout_version: cx.layouts.version(),
            partition: target.vnode.partition.0,
            generation: request
                .target()
                .map_or(0, |(bucket, _)| cx.buckets.entry(bucket).generation),
            needed: requirements.describe(!request.is_write(), request.is_write()),
            replicas: nodes
                .iter()
                .map(|&node| empty_trace(name(node), region(node)))
                .collect(),
            keyspace: cx.buckets.keyspace_name(keyspace),
            home: if has_several_regions { home } else { None },
            ..Explanation::default()
        };
        ExplainLog::new(began, explanation, &nodes)
    }

    /// Starts the log of a new request. `explanation` holds the facts known up front, and its
    /// replicas correspond to `nodes`.
    pub(crate) fn new(began: Time, explanation: Explanation, nodes: &[NodeId]) -> Self {
        assert_eq!(explanation.replicas.len(), nodes.len());
        let observations = nodes.iter().map(|&node| ReplicaObservation {
            node,
            record: None,
            digest: None,
        });
        ExplainLog {
            began,
            explanation,
            observations: observations.collect(),
        }
    }

    /// Records the queries sent to replicas.
    pub(crate) fn record_queries(&mut self, now: Time, queries: &[ReplicaQuery]) {
        for query in queries {
            let description = match (query.in_place_of, query.digest_only) {
                _ if query.repeats > 0 => "read retried: digest mismatch on fallback",
                (Some(_), _) => "hint requested",
                (None, true) => "digest requested",
                (None, false) => "record requested",
            };
            self.add_step(now, query.node, StepKind::ReadSent, description);
        }
    }

    /// Records a replica's reply.
    pub(crate) fn record_reply(&mut self, now: Time, from: NodeId, reply: &ReplicaReply) {
        match reply {
            ReplicaReply::Merged { synced: true } => {
                self.add_step(now, from, StepKind::Acknowledged, "stored and synced")
            }
            ReplicaReply::Merged { synced: false } => {
                self.add_step(now, from, StepKind::Acknowledged, "stored")
            }
            ReplicaReply::Digest(digest) => {
                self.add_step(now, from, StepKind::Digest, "digest");
                if let Some(observed) = self.observation(from) {
                    observed.digest = Some(Digest(*digest));
                }
            }
            ReplicaReply::Record(bytes) | ReplicaReply::Incomplete { record: bytes, .. } => {
                let record = if bytes.is_empty() {
                    Some(Record::new())
                } else {
                    Record::decode(bytes).ok()
                };
                let Some(record) = record else {
                    return self.add_step(
                        now,
                        from,
                        StepKind::Rejected,
                        "rejected: failed to decode record",
                    );
                };
                self.add_step_with_record(now, from, StepKind::Record, "record", &record);
                if let Some(observed) = self.observation(from) {
                    observed.record = Some(record);
                }
            }
            ReplicaReply::Rejected(rejection) => {
                self.add_step(
                    now,
                    from,
                    StepKind::Rejected,
                    &format!("rejected: {rejection}"),
                );
            }
            _ => {}
        }
    }

    /// Records the time spent waiting for uncached rows.
    pub(crate) fn record_disk_wait(&mut self, now: Time, me: NodeId, waited: Duration) {
        let ms = waited.as_secs_f64() * 1e3;
        self.add_step(
            now,
            me,
            StepKind::DiskWait,
            &format!("disk wait: {ms:.1} ms"),
        );
    }

    /// Registers `node` as a fallback for `primary`.
    pub(crate) fn add_fallback(&mut self, layouts: &LayoutView, node: NodeId, primary: NodeId) {
        let name = |node: NodeId| layouts.node(node).map_or("", |n| n.name.as_str());
        let region = layouts.node(node).map_or("", |n| n.region.as_str());
        if self.observation(node).is_none() {
            self.explanation.replicas.push(ReplicaTrace {
                fallback_for: Some(name(primary).to_owned()),
                ..empty_trace(name(node), region)
            });
            self.observations.push(ReplicaObservation {
                node,
                record: None,
                digest: None,
            });
        }
    }

    /// Records a hint sent to a fallback.
    pub(crate) fn record_hint_sent(&mut self, now: Time, to: NodeId) {
        self.add_step(now, to, StepKind::WriteSent, "hint sent");
    }

    /// Records a write sent to a replica or applied locally.
    pub(crate) fn record_write_sent(&mut self, now: Time, to: NodeId, delta: &Record) {
        self.add_step_with_record(now, to, StepKind::WriteSent, "write sent", delta);
    }

    /// Records a write sent through a relay.
    pub(crate) fn record_relayed_write(
        &mut self,
        now: Time,
        to: NodeId,
        relay: NodeId,
        delta: &Record,
    ) {
        let relay_index = self.observations.iter().position(|s| s.node == relay);
        let relay_name =
            relay_index.map_or("a relay", |index| &self.explanation.replicas[index].node);
        let description = format!("write sent via {relay_name}");
        self.add_step_with_record(now, to, StepKind::WriteSent, &description, delta);
    }

    /// Records that the request was forwarded to another coordinator.
    pub(crate) fn record_forward(&mut self, now: Time, to: NodeId) {
        self.add_step(now, to, StepKind::Forwarded, "forwarded");
    }

    /// Records a disconnect, if the node has a response outstanding.
    pub(crate) fn record_disconnect(&mut self, now: Time, node: NodeId) {
        let index = self.observations.iter().position(|s| s.node == node);
        let replica = index.map(|index| &self.explanation.replicas[index]);
        let last = replica.and_then(|r| r.steps.last());
        if last.is_some_and(|step| step.kind.awaits_response()) {
            self.add_step(now, node, StepKind::Unreachable, "unreachable");
        }
    }

    /// Records that the write skipped an unreachable node.
    pub(crate) fn record_unreachable(&mut self, now: Time, node: NodeId) {
        self.add_step(now, node, StepKind::Unreachable, "unreachable");
    }

    /// Records a read repair.
    pub(crate) fn record_repair(&mut self, now: Time, to: NodeId, missing: &Record) {
        self.add_step_with_record(now, to, StepKind::ReadRepair, "read repair sent", missing);
    }

    /// Explains the merged result of a read: why there are several values, and which values are
    /// hidden because they have expired.
    pub(crate) fn explain_read_siblings(&mut self, record: &Record, now_ms: u64) {
        let mut visible = record.clone();
        visible.hide_expired(now_ms);
        self.explanation.siblings = match visible.live().len() {
            0 | 1 => Vec::new(),
            _ => self.sibling_reasons(&visible, record.digest()),
        };
        let hidden = record.live().iter().filter(|s| s.is_expired(now_ms));
        for sibling in hidden.take(DOTS_MAX) {
            let expiry = format_timestamp(sibling.expiry.at_ms().unwrap_or_default());
            let dot = sibling.range.dot;
            self.explanation.siblings.push(format!(
                "version {dot} expired at {expiry}; purge pending (requires a 1 h grace period \
                 and all replicas)"
            ));
        }
    }

    /// Explains why each value is live. `digest` is the digest of the read's merged result.
    fn sibling_reasons(&self, record: &Record, digest: Digest) -> Vec<String> {
        let replica_records: Vec<(&str, Option<&Record>)> = self
            .observations
            .iter()
            .zip(&self.explanation.replicas)
            .filter_map(|(observed, replica)| match &observed.record {
                Some(returned) => Some((replica.node.as_str(), Some(returned))),
                // A replica with an equal digest has all the values.
                None if observed.digest == Some(digest) => Some((replica.node.as_str(), None)),
                None => None,
            })
            .collect();
        read_sibling_reasons(record, &replica_records)
    }

    /// Explains why a put's value has siblings. `record` is the replica's record after the put, and
    /// `delta` is the put's change.
    pub(crate) fn explain_put_siblings(&mut self, record: &Record, delta: &Record) {
        self.explanation.siblings = match record.live().len() {
            0 | 1 => Vec::new(),
            _ => put_sibling_reasons(record, delta),
        };
    }

    /// Finishes the log and returns the explanation.
    pub(crate) fn finish(mut self, now: Time, is_up: impl Fn(NodeId) -> bool) -> Explanation {
        for (observed, replica) in self.observations.iter().zip(&mut self.explanation.replicas) {
            replica.up = is_up(observed.node);
        }
        self.explanation.elapsed_us = self.elapsed_micros(now);
        self.explanation
    }

    fn elapsed_micros(&self, now: Time) -> u64 {
        now.since(self.began).as_micros() as u64
    }

    fn observation(&mut self, node: NodeId) -> Option<&mut ReplicaObservation> {
        self.observations.iter_mut().find(|s| s.node == node)
    }

    /// Records a Paxos vote.
    pub(crate) fn record_vote(&mut self, now: Time, node: NodeId, description: &str) {
        self.add_step(now, node, StepKind::Voted, description);
    }

    /// Adds a trace step that has no record attached.
    fn add_step(&mut self, now: Time, node: NodeId, kind: StepKind, description: &str) {
        self.push_step(now, node, kind, description, Vec::new(), 0);
    }

    fn add_step_with_record(
        &mut self,
        now: Time,
        node: NodeId,
        kind: StepKind,
        description: &str,
        record: &Record,
    ) {
        self.push_step(
            now,
            node,
            kind,
            description,
            format_live_dots(record),
            interval_count(record.tombstones()),
        );
    }

    fn push_step(
        &mut self,
        now: Time,
        node: NodeId,
        kind: StepKind,
        description: &str,
        dots: Vec<String>,
        tombstone_intervals: u32,
    ) {
        let at_us = self.elapsed_micros(now);
        if let Some(index) = self.observations.iter().position(|s| s.node == node) {
            let step = TraceStep {
                at_us,
                kind,
                description: description.to_owned(),
                dots,
                tombstone_intervals,
            };
            self.explanation.replicas[index].steps.push(step);
        }
    }
}

/// Returns an empty trace for a replica that has not been contacted yet.
pub(crate) fn empty_trace(node: &str, region: &str) -> ReplicaTrace {
    ReplicaTrace {
        node: node.to_owned(),
        region: region.to_owned(),
        ..ReplicaTrace::default()
    }
}

fn format_live_dots(record: &Record) -> Vec<String> {
    let live = record.live().iter().take(DOTS_MAX);
    live.map(|s| s.range.dot.to_string()).collect()
}

fn interval_count(tombstones: &DotSet) -> u32 {
    tombstones
        .iter()
        .map(|(_, intervals)| intervals.len() as u32)
        .sum()
}

/// Describes each live value that a read found: why it is live, which replicas returned it, and
/// which other writes of its actor have been removed. `replica_records` holds each replica's
/// record, or `None` if the replica has all the values.
fn read_sibling_reasons(
    record: &Record,
    replica_records: &[(&str, Option<&Record>)],
) -> Vec<String> {
    let live_dots = record.live().iter().take(DOTS_MAX).map(|s| s.range.dot);
    let mut reasons = Vec::new();
    for dot in live_dots.clone() {
        let mut returned_by = Vec::new();
        let mut missing_on = Vec::new();
        for (name, returned) in replica_records {
            if returned.is_none_or(|returned| returned.live().iter().any(|s| s.range.dot == dot)) {
                returned_by.push((*name).to_owned());
            } else {
                missing_on.push((*name).to_owned());
            }
        }
        let concurrent = live_dots.clone().filter(|other| *other != dot);
        let mut text = format!(
            "version {dot} is a sibling (concurrent with {}); returned by {}",
            format_list(concurrent.map(|other| other.to_string())),
            format_list(returned_by.into_iter()),
        );
        if !missing_on.is_empty() {
            text.push_str(&format!(
                ", missing on {}",
                format_list(missing_on.into_iter())
            ));
        }
        if let Some(intervals) = record.tombstones().intervals(dot.actor) {
            let intervals = intervals
                .iter()
                .map(|(first, last)| format_interval(first, last));
            text.push_str(&format!(
                "; tombstones for this actor: {}",
                format_list(intervals)
            ));
        }
        reasons.push(text);
    }
    reasons
}

/// Describes why each value is live after a put.
fn put_sibling_reasons(record: &Record, delta: &Record) -> Vec<String> {
    let written_dot = delta.live().first().map(|s| s.range.dot);
    // A context from a read contains at least one dot, so only a blind put has no tombstones.
    let is_blind = delta.tombstones().is_empty();
    let describe = |dot: Dot| match (Some(dot) == written_dot, is_blind) {
        (true, true) => {
            format!("wrote version {dot}: empty causal context, nothing superseded")
        }
        (true, false) => {
            let removed = delta.tombstones().iter().flat_map(|(actor, intervals)| {
                intervals
                    .iter()
                    .map(move |(first, last)| format!("{actor}:{}", format_interval(first, last)))
            });
            let relation = if delta.is_self_contained() {
                "includes local tombstones"
            } else {
                "supersedes"
            };
            format!("wrote version {dot}: {relation} {}", format_list(removed))
        }
        (false, _) => format!("version {dot} remains a sibling: not covered by the causal context"),
    };
    let live = record.live().iter().take(DOTS_MAX).map(|s| s.range.dot);
    live.map(describe).collect()
}

fn format_interval(first: u64, last: u64) -> String {
    if first == last {
        first.to_string()
    } else {
        format!("{first}-{last}")
    }
}

/// Formats `a`, `a and b`, or `a, b and c`. Long lists are truncated, with a count of the rest.
fn format_list(items: impl Iterator<Item = String>) -> String {
    const NAMED_MAX: usize = 8;
    let mut named: Vec<String> = Vec::new();
    let mut more = 0;
    for item in items {
        if named.len() < NAMED_MAX {
            named.push(item);
        } else {
            more += 1;
        }
    }
    if more > 0 {
        named.push(format!("{more} more"));
    }
    match named.pop() {
        None => "nothing".to_owned(),
        Some(only) if named.is_empty() => only,
        Some(last) => format!("{} and {last}", named.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lists_are_shortened() {
        let numbers = |n: u32| format_list((0..n).map(|i| i.to_string()));
        assert_eq!(numbers(0), "nothing");
        assert_eq!(numbers(1), "0");
        assert_eq!(numbers(2), "0 and 1");
        assert_eq!(numbers(3), "0, 1 and 2");
        assert_eq!(numbers(10), "0, 1, 2, 3, 4, 5, 6, 7 and 2 more");
    }
}
