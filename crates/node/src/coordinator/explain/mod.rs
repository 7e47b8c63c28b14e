//! Query tracing, like Cassandra's `TRACING ON`: the *explanation* lists the steps of one request.
//!
//! A request has an [`ExplainLog`] only if its client requested an explanation. State machines such
//! as `ReadState` are unaware of the log: the coordinator feeds each event to both.

mod hooks;

use std::time::Duration;

use quorate_causal::{Digest, Dot, DotSet, Record};
use quorate_protocol::{
    Explanation, ReplicaReply, ReplicaTrace, Request, StepKind, TraceStep, timestamp_text,
};
use quorate_ring::NodeId;

use crate::cluster::layouts::LayoutView;
use crate::cluster::target::KeyTarget;
use crate::context::NodeContext;
use crate::coordinator::read::state::ReplicaQuery;
use crate::coordinator::requirements::QuorumRequirements;
use crate::time::Time;

/// The maximum number of dots in one step, and of siblings in an explanation. Merges may leave more
/// siblings than a put may.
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
    pub(crate) fn of_request(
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
        let home = cx.layouts.reading().replication(keyspace).home;
        let replicas = nodes.iter();
        let explanation = Explanation {
            coordinator: name(cx.config.me).to_owned(),
            layout_version: cx.layouts.version(),
            partition: target.vnode.partition.0,
            generation: request
                .target()
                .map_or(0, |(bucket, _)| cx.buckets.entry(bucket).generation),
            needed: requirements.describe(!request.is_write(), request.is_write()),
            replicas: replicas
                .map(|&node| replica(name(node), region(node)))
                .collect(),
            keyspace: cx.buckets.keyspace_name(keyspace),
            home: home.filter(|_| has_several_regions),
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
    pub(crate) fn queried(&mut self, now: Time, queries: &[ReplicaQuery]) {
        for query in queries {
            let what = match (query.in_place_of, query.digest_only) {
                _ if query.repeats > 0 => "read retried: digest mismatch on fallback",
                (Some(_), _) => "hint requested",
                (None, true) => "digest requested",
                (None, false) => "record requested",
            };
            self.note(now, query.node, StepKind::ReadSent, what);
        }
    }

    /// Records a replica's reply.
    pub(crate) fn replied(&mut self, now: Time, from: NodeId, reply: &ReplicaReply) {
        match reply {
            ReplicaReply::Merged { synced: true } => {
                self.note(now, from, StepKind::Acknowledged, "stored and synced")
            }
            ReplicaReply::Merged { synced: false } => {
                self.note(now, from, StepKind::Acknowledged, "stored")
            }
            ReplicaReply::Digest(digest) => {
                self.note(now, from, StepKind::Digest, "digest");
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
                    return self.note(
                        now,
                        from,
                        StepKind::Rejected,
                        "rejected: failed to decode record",
                    );
                };
                self.note_record(now, from, StepKind::Record, "record", &record);
                if let Some(observed) = self.observation(from) {
                    observed.record = Some(record);
                }
            }
            ReplicaReply::Rejected(rejection) => {
                self.note(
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
    pub(crate) fn waited_for_disk(&mut self, now: Time, me: NodeId, waited: Duration) {
        let ms = waited.as_secs_f64() * 1e3;
        self.note(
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
                ..replica(name(node), region)
            });
            self.observations.push(ReplicaObservation {
                node,
                record: None,
                digest: None,
            });
        }
    }

    /// Records a hint sent to a fallback.
    pub(crate) fn sent_hint(&mut self, now: Time, to: NodeId) {
        self.note(now, to, StepKind::WriteSent, "hint sent");
    }

    /// Records a write sent to a replica or applied locally.
    pub(crate) fn sent(&mut self, now: Time, to: NodeId, delta: &Record) {
        self.note_record(now, to, StepKind::WriteSent, "write sent", delta);
    }

    /// Records a write sent through a relay.
    pub(crate) fn sent_through(&mut self, now: Time, to: NodeId, relay: NodeId, delta: &Record) {
        let relay = self.observations.iter().position(|s| s.node == relay);
        let relay = relay.map_or("a relay", |at| &self.explanation.replicas[at].node);
        let what = format!("write sent via {relay}");
        self.note_record(now, to, StepKind::WriteSent, &what, delta);
    }

    /// Records that the request was forwarded to another coordinator.
    pub(crate) fn forwarded(&mut self, now: Time, to: NodeId) {
        self.note(now, to, StepKind::Forwarded, "forwarded");
    }

    /// Records a disconnect, if the node has a response outstanding.
    pub(crate) fn lost(&mut self, now: Time, node: NodeId) {
        let at = self.observations.iter().position(|s| s.node == node);
        let replica = at.map(|at| &self.explanation.replicas[at]);
        let last = replica.and_then(|r| r.steps.last());
        if last.is_some_and(|step| step.kind.awaits_response()) {
            self.note(now, node, StepKind::Unreachable, "unreachable");
        }
    }

    /// Records that the write skipped an unreachable node.
    pub(crate) fn unreachable(&mut self, now: Time, node: NodeId) {
        self.note(now, node, StepKind::Unreachable, "unreachable");
    }

    /// Records a read repair.
    pub(crate) fn repaired(&mut self, now: Time, to: NodeId, missing: &Record) {
        self.note_record(now, to, StepKind::ReadRepair, "read repair sent", missing);
    }

    /// Explains the merged result of a read: why there are several values, and which values are
    /// hidden because they have expired.
    pub(crate) fn read_siblings(&mut self, record: &Record, now_ms: u64) {
        let mut shown = record.clone();
        shown.hide_expired(now_ms);
        self.explanation.siblings = match shown.live().len() {
            0 | 1 => Vec::new(),
            _ => self.sibling_reasons(&shown, record.digest()),
        };
        let hidden = record.live().iter().filter(|s| s.is_expired(now_ms));
        for sibling in hidden.take(DOTS_MAX) {
            let end = timestamp_text(sibling.expiry.at_ms().unwrap_or_default());
            let dot = sibling.range.dot;
            self.explanation.siblings.push(format!(
                "version {dot} expired at {end}; purge pending (requires a 1 h grace period and \
                 all replicas)"
            ));
        }
    }

    /// Explains why each value is live. `digest` is the digest of everything that the read found.
    fn sibling_reasons(&self, record: &Record, digest: Digest) -> Vec<String> {
        let showing: Vec<(&str, Option<&Record>)> = self
            .observations
            .iter()
            .zip(&self.explanation.replicas)
            .filter_map(|(observed, replica)| match &observed.record {
                Some(shown) => Some((replica.node.as_str(), Some(shown))),
                // A replica with an equal digest has all the values.
                None if observed.digest == Some(digest) => Some((replica.node.as_str(), None)),
                None => None,
            })
            .collect();
        read_sibling_reasons(record, &showing)
    }

    /// Explains why a put's value has siblings. `record` is what the replica has after the put, and
    /// `delta` is the change that the put made.
    pub(crate) fn put_siblings(&mut self, record: &Record, delta: &Record) {
        self.explanation.siblings = match record.live().len() {
            0 | 1 => Vec::new(),
            _ => put_sibling_reasons(record, delta),
        };
    }

    /// Finishes the log and returns the explanation.
    pub(crate) fn finish(mut self, now: Time, up: impl Fn(NodeId) -> bool) -> Explanation {
        for (observed, replica) in self.observations.iter().zip(&mut self.explanation.replicas) {
            replica.up = up(observed.node);
        }
        self.explanation.elapsed_us = self.micros(now);
        self.explanation
    }

    fn micros(&self, now: Time) -> u64 {
        now.since(self.began).as_micros() as u64
    }

    fn observation(&mut self, node: NodeId) -> Option<&mut ReplicaObservation> {
        self.observations.iter_mut().find(|s| s.node == node)
    }

    /// Records a Paxos vote.
    pub(crate) fn voted(&mut self, now: Time, node: NodeId, what: &str) {
        self.note(now, node, StepKind::Voted, what);
    }

    /// Adds a step without a record.
    fn note(&mut self, now: Time, node: NodeId, kind: StepKind, what: &str) {
        self.step(now, node, kind, what, Vec::new(), 0);
    }

    fn note_record(
        &mut self,
        now: Time,
        node: NodeId,
        kind: StepKind,
        what: &str,
        record: &Record,
    ) {
        self.step(
            now,
            node,
            kind,
            what,
            dots_of(record),
            intervals(record.tombstones()),
        );
    }

    fn step(
        &mut self,
        now: Time,
        node: NodeId,
        kind: StepKind,
        what: &str,
        dots: Vec<String>,
        tombstone_intervals: u32,
    ) {
        let at_us = self.micros(now);
        if let Some(at) = self.observations.iter().position(|s| s.node == node) {
            let step = TraceStep {
                at_us,
                kind,
                description: what.to_owned(),
                dots,
                tombstone_intervals,
            };
            self.explanation.replicas[at].steps.push(step);
        }
    }
}

/// A replica that has not been contacted yet.
pub(crate) fn replica(node: &str, region: &str) -> ReplicaTrace {
    ReplicaTrace {
        node: node.to_owned(),
        region: region.to_owned(),
        ..ReplicaTrace::default()
    }
}

fn dots_of(record: &Record) -> Vec<String> {
    let live = record.live().iter().take(DOTS_MAX);
    live.map(|s| s.range.dot.to_string()).collect()
}

fn intervals(tombstones: &DotSet) -> u32 {
    tombstones
        .iter()
        .map(|(_, intervals)| intervals.len() as u32)
        .sum()
}

/// For each live value that a read found: why it is live, which replicas returned it, and which
/// other writes of its actor are removed. `showing` has the record of each replica, or `None` if
/// the replica has all the values.
fn read_sibling_reasons(record: &Record, showing: &[(&str, Option<&Record>)]) -> Vec<String> {
    let live = || record.live().iter().take(DOTS_MAX).map(|s| s.range.dot);
    let sentence = |dot: Dot| {
        let (with, without): (Vec<_>, Vec<_>) = showing.iter().partition(|(_, shown)| {
            shown.is_none_or(|shown| shown.live().iter().any(|s| s.range.dot == dot))
        });
        let name = |(name, _): &(&str, Option<&Record>)| (*name).to_owned();
        let mut text = format!(
            "version {dot} is a sibling (concurrent with {}); returned by {}",
            list(live().filter(|other| *other != dot).map(|d| d.to_string())),
            list(with.into_iter().map(name)),
        );
        if !without.is_empty() {
            text.push_str(&format!(
                ", missing on {}",
                list(without.into_iter().map(name))
            ));
        }
        if let Some(intervals) = record.tombstones().intervals(dot.actor) {
            let intervals = intervals.iter().map(|(first, last)| interval(first, last));
            text.push_str(&format!("; tombstones for this actor: {}", list(intervals)));
        }
        text
    };
    live().map(sentence).collect()
}

/// For each value that is live after a put: why it is live.
fn put_sibling_reasons(record: &Record, delta: &Record) -> Vec<String> {
    let own = delta.live().first().map(|s| s.range.dot);
    // A context that comes from a read names at least one dot, so the put removes something.
    let blind = delta.tombstones().is_empty();
    let sentence = |dot: Dot| match (Some(dot) == own, blind) {
        (true, true) => {
            format!("wrote version {dot}: empty causal context, nothing superseded")
        }
        (true, false) => {
            let removed = delta.tombstones().iter().flat_map(|(actor, intervals)| {
                intervals
                    .iter()
                    .map(move |(first, last)| format!("{actor}:{}", interval(first, last)))
            });
            let what = if delta.is_self_contained() {
                "includes local tombstones"
            } else {
                "supersedes"
            };
            format!("wrote version {dot}: {what} {}", list(removed))
        }
        (false, _) => format!("version {dot} remains a sibling: not covered by the causal context"),
    };
    let live = record.live().iter().take(DOTS_MAX).map(|s| s.range.dot);
    live.map(sentence).collect()
}

fn interval(first: u64, last: u64) -> String {
    if first == last {
        first.to_string()
    } else {
        format!("{first}-{last}")
    }
}

/// Formats `a`, `a and b`, or `a, b and c`. Long lists are truncated, with a count of the rest.
fn list(items: impl Iterator<Item = String>) -> String {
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
        let of = |n: u32| list((0..n).map(|i| i.to_string()));
        assert_eq!(of(0), "nothing");
        assert_eq!(of(1), "0");
        assert_eq!(of(2), "0 and 1");
        assert_eq!(of(3), "0, 1 and 2");
        assert_eq!(of(10), "0, 1, 2, 3, 4, 5, 6, 7 and 2 more");
    }
}
