//! The state of a cluster, and the one function through which its nodes get their inputs.

use std::collections::{BTreeMap, BTreeSet};

use quorate_node::{
    BucketDefaults, Caller, FEATURE_LEVELS, FeatureLevels, HostStats, Input, Limits,
    LocalReplicaEvent, Node, Output, SlowRequest, Time, max_feature_level,
};
use quorate_protocol::{Message, ReplicaRequest, Request, Response};
use quorate_ring::{Layout, NodeId};
use quorate_storage::memory::MemoryDisk;

use super::log::IdAliases;

/// A failing test prints this many lines from the end of its log.
const LINES_SHOWN: usize = 1_000;

/// A message that was sent and has not arrived.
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
    /// The clients that have a response. None of them may get a second one.
    pub(super) responded: BTreeSet<Caller>,
    /// The request of each client, and the node that received it.
    pub(crate) asked: BTreeMap<Caller, (usize, Request)>,
    /// The log of all events.
    pub(crate) log: String,
    /// Whether the nodes synchronise their bucket tables.
    pub(crate) compares_tables: bool,
    /// What the nodes reported about requests, if they were configured to.
    pub(crate) own_replica: Vec<(usize, LocalReplicaEvent)>,
    pub(crate) slow: Vec<(usize, SlowRequest)>,
    pub(crate) defaults: BucketDefaults,
    pub(super) limits: Limits,
    pub(super) maintenance: bool,
    pub(super) starts: Vec<u8>,
    /// Which disks have failed and reported that.
    pub(super) failed: Vec<bool>,
    /// The maximum number of bytes of stored values that a node has read while it handled one
    /// input.
    pub(crate) read_bytes_max: u64,
    /// The same for the bytes that it has committed.
    pub(crate) committed_bytes_max: u64,
    /// The same for its reads of cold rows, if its disk is slow.
    pub(crate) cold_reads_max: u64,
    /// The nodes whose disks prefetch no rows while the cluster settles.
    pub(crate) hanging: BTreeSet<usize>,
    /// The levels that each node knows, from its next start on.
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
                Output::Send(to, message) if !self.may_send(at, to, &message) => {}
                Output::Send(to, message) => {
                    let line = self.message(at, &message);
                    self.note(format!("    n{at} -> n{}: {line}", to.0));
                    let (from, to) = (at, to.0 as usize);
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
                // No test asks for these.
                Output::Overwrite(_) | Output::Changed(..) | Output::LimitReached(..) => {}
            }
        }
    }

    /// A real node knows the levels of another one from the handshake.
    fn may_send(&self, from: usize, to: NodeId, message: &Message) -> bool {
        let levels = self
            .feature_levels
            .get(to.0 as usize)
            .unwrap_or(&FEATURE_LEVELS);
        self.nodes[from].may_send(message, max_feature_level(levels))
    }

    /// Runs `what` without logging.
    pub(crate) fn quietly<T>(&mut self, what: impl FnOnce(&mut Self) -> T) -> T {
        let log = std::mem::take(&mut self.log);
        let result = what(self);
        self.log = log;
        result
    }

    pub(crate) fn note(&mut self, line: impl AsRef<str>) {
        self.log.push_str(line.as_ref());
        self.log.push('\n');
    }

    /// How often a node has counted an event.
    pub(crate) fn counted(&self, at: usize, event: &str) -> usize {
        let line = format!("    n{at} counts {event}");
        self.log.lines().filter(|l| **l == line).count()
    }

    /// How often all nodes together have counted an event.
    pub(crate) fn total(&self, event: &str) -> usize {
        let nodes = 0..self.nodes.len();
        nodes.map(|at| self.counted(at, event)).sum()
    }

    /// The driver of a node reports the state of its machine.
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
