//! The cluster state, and the single function that passes inputs to its nodes.

use std::collections::{BTreeMap, BTreeSet};

use quorate_node::{
    BucketDefaults, Caller, FEATURE_LEVELS, FeatureLevels, HostStats, Input, Limits,
    LocalReplicaEvent, Node, Output, SlowRequest, Time, max_feature_level,
};
use quorate_protocol::{Message, ReplicaRequest, Request, Response};
use quorate_ring::{Layout, NodeId};
use quorate_storage::memory::MemoryDisk;

use super::log::IdAliases;
use super::messages::is_exchange_message;

/// A failing test prints this many lines from the end of its log.
const LINES_SHOWN: usize = 1_000;

/// A message in flight.
#[derive(Clone, Debug)]
pub(crate) struct Envelope {
    pub(crate) from: usize,
    pub(crate) to: usize,
    pub(crate) message: Message,
}

pub(crate) struct Cluster {
    pub(crate) layout: Layout,
    pub(crate) nodes: Vec<Node>,
    pub(crate) disks: Vec<MemoryDisk>,
    pub(crate) now: Time,
    /// The messages in flight, in the order in which they were sent.
    pub(crate) wire: Vec<Envelope>,
    /// The responses to the clients, with the nodes that sent them.
    pub(crate) responses: Vec<(usize, Caller, Response)>,
    /// The clients that have received a response, used to detect duplicate responses.
    pub(super) responded: BTreeSet<Caller>,
    /// The request of each client, and the node that received it.
    pub(crate) requests: BTreeMap<Caller, (usize, Request)>,
    /// The log of all events.
    pub(crate) log: String,
    /// Whether the nodes synchronise their bucket tables.
    pub(crate) compares_tables: bool,
    /// Whether the network drops all anti-entropy messages.
    pub(super) drops_exchanges: bool,
    /// Per-request reports, which nodes emit only if configured to.
    pub(crate) own_replica: Vec<(usize, LocalReplicaEvent)>,
    pub(crate) slow: Vec<(usize, SlowRequest)>,
    pub(crate) defaults: BucketDefaults,
    pub(super) limits: Limits,
    pub(super) starts: Vec<u8>,
    /// Which disks have failed and reported that.
    pub(super) failed: Vec<bool>,
    /// The most bytes of stored values that any node has read while handling a single input.
    pub(crate) read_bytes_max: u64,
    /// The most bytes that any node has committed while handling a single input.
    pub(crate) committed_bytes_max: u64,
    /// The most cold rows that any node has read from a slow disk while handling a single input.
    pub(crate) cold_reads_max: u64,
    /// The nodes whose disks prefetch no rows while the cluster settles.
    pub(crate) hanging: BTreeSet<usize>,
    /// The feature levels that each node supports. Changes take effect at its next start.
    pub(crate) feature_levels: Vec<FeatureLevels>,
    /// Nodes that are disconnected from all others. Messages from and to them are lost.
    pub(crate) disconnected: BTreeSet<usize>,
    pub(super) names: IdAliases,
}

impl Cluster {
    pub(crate) fn input(&mut self, at: usize, input: Input) {
        let mut out = Vec::new();
        let now = self.now;
        let before = self.disks[at].read_bytes();
        let committed_before = self.disks[at].committed_bytes();
        let cold_before = self.disks[at].cold_reads();
        self.nodes[at].handle(now, input, &mut out);
        let cold_reads = self.disks[at].cold_reads() - cold_before;
        self.cold_reads_max = self.cold_reads_max.max(cold_reads);
        let read_bytes = self.disks[at].read_bytes() - before;
        self.read_bytes_max = self.read_bytes_max.max(read_bytes);
        let committed_bytes = self.disks[at].committed_bytes() - committed_before;
        self.committed_bytes_max = self.committed_bytes_max.max(committed_bytes);
        for output in out {
            match output {
                // Nodes synchronise their bucket tables whenever they connect. Few tests need that.
                Output::Send(_, Message::Replica(_, _, ReplicaRequest::Buckets(_)))
                    if !self.compares_tables => {}
                Output::Send(_, message)
                    if self.drops_exchanges && is_exchange_message(&message) => {}
                Output::Send(to, message) if !self.may_send(at, to, &message) => {}
                Output::Send(to, message) => {
                    let line = self.message(at, &message);
                    self.note(format!("    n{at} -> n{}: {line}", to.0));
                    let from = at;
                    let to = to.0 as usize;
                    if !self.disconnected.contains(&from) && !self.disconnected.contains(&to) {
                        self.wire.push(Envelope { from, to, message });
                    }
                }
                Output::Response(caller, response) => {
                    let key = self.requested_key(caller);
                    let line = self.response_text(&key, &response);
                    self.note(format!("    n{at} -> client {}: {line}", caller.0));
                    assert!(
                        self.responded.insert(caller),
                        "{caller:?} got two responses"
                    );
                    self.responses.push((at, caller, response));
                }
                Output::Event(event) => self.note(format!("    n{at} counts {event:?}")),
                Output::LocalReplica(step) => self.own_replica.push((at, step)),
                Output::SlowRequest(slow) => self.slow.push((at, *slow)),
                // No test enables these outputs.
                Output::Overwrite(_) | Output::Changed(..) | Output::LimitReached(..) => {}
            }
        }
    }

    /// Checks a message against the recipient's feature levels, which a real node learns from the
    /// handshake.
    fn may_send(&self, from: usize, to: NodeId, message: &Message) -> bool {
        let levels = self
            .feature_levels
            .get(to.0 as usize)
            .unwrap_or(&FEATURE_LEVELS);
        self.nodes[from].may_send(message, max_feature_level(levels))
    }

    /// Runs `action` without logging.
    pub(crate) fn quietly<T>(&mut self, action: impl FnOnce(&mut Self) -> T) -> T {
        let log = std::mem::take(&mut self.log);
        let result = action(self);
        self.log = log;
        result
    }

    pub(crate) fn note(&mut self, line: impl AsRef<str>) {
        self.log.push_str(line.as_ref());
        self.log.push('\n');
    }

    /// Returns how many times a node has emitted an event.
    pub(crate) fn event_count(&self, at: usize, event: &str) -> usize {
        let line = format!("    n{at} counts {event}");
        self.log.lines().filter(|l| **l == line).count()
    }

    /// Returns how many times an event was emitted across all nodes.
    pub(crate) fn total(&self, event: &str) -> usize {
        (0..self.nodes.len())
            .map(|at| self.event_count(at, event))
            .sum()
    }

    /// Reports host statistics to a node, as its driver would.
    pub(crate) fn report(&mut self, at: usize, host_stats: HostStats) {
        self.input(at, Input::HostStats(Box::new(host_stats)));
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let lines: Vec<&str> = self.log.lines().collect();
            let first = lines.len().saturating_sub(LINES_SHOWN);
            eprintln!("--- the log of the cluster:\n{}", lines[first..].join("\n"));
        }
    }
}
