//! A cluster of nodes with in-memory disks, fully controlled by the test. Messages stay on the wire
//! until the test delivers them, disks sync on command, and the clock only advances when told to.
//! Every event is logged as one line of text.

mod log;
mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use quorate_causal::{ContextKey, DotSet, Reader, Record};
use quorate_node::{
    BucketDefaults, Caller, Config, HostStats, Input, LEVELS, Levels, Limits, Node, Output,
    OwnReplicaStep, SlowRequest, Time, newest_level,
};
use quorate_protocol::{
    Answer, BucketEntry, BucketId, Explanation, FoundValue, Header, KeyAnswer, KeyContent, Merge,
    Message, Read, Refusal, ReplicaReply, ReplicaRequest, Request, RequestId, VnodeId,
};
use quorate_ring::{ClusterId, Layout, LayoutSpec, NodeId, NodeSpec, ReplicaSet};
use quorate_storage::memory::MemoryDisk;
use quorate_storage::{Batch, CommitEvent, DurabilityLevel, Family, Storage as _};

use log::Names;

pub(crate) use requests::{
    With, absent, batch, changed, delete, foreign, found, found_typed, get, is_written, payload,
    put, r, record_with, w, write_key, written,
};

/// The bucket that contains every key in these tests.
pub(crate) const BUCKET: &str = "b";
const SECRET: [u8; 32] = [7; 32];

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
    /// The answers to the clients, with the nodes that sent them.
    pub(crate) answers: Vec<(usize, Caller, Answer)>,
    /// The request of each client, and the node that received it.
    pub(crate) asked: BTreeMap<Caller, (usize, Request)>,
    /// The log of all events.
    pub(crate) log: String,
    /// Whether the nodes synchronise their bucket tables.
    pub(crate) compares_tables: bool,
    /// What the nodes reported about requests, if they were configured to.
    pub(crate) own_replica: Vec<(usize, OwnReplicaStep)>,
    pub(crate) slow: Vec<(usize, SlowRequest)>,
    defaults: BucketDefaults,
    limits: Limits,
    maintenance: bool,
    starts: Vec<u8>,
    /// Which disks have failed and reported that.
    failed: Vec<bool>,
    /// The maximum number of bytes of stored values that a node has read while it handled one
    /// input.
    pub(crate) read_bytes_max: u64,
    /// The same for the bytes that it has committed.
    pub(crate) committed_bytes_max: u64,
    /// The same for its reads of cold rows, if its disk is slow.
    pub(crate) cold_reads_max: u64,
    /// The nodes whose disks warm no rows while the cluster settles.
    pub(crate) hanging: BTreeSet<usize>,
    /// The levels that each node knows, from its next start on.
    pub(crate) levels: Vec<Levels>,
    /// Nodes that are disconnected from all others. Messages from and to them are lost.
    pub(crate) disconnected: BTreeSet<usize>,
    names: Names,
}

/// A node's entry in a layout.
pub(crate) fn node_spec(i: usize, region: &str) -> NodeSpec {
    NodeSpec {
        id: NodeId(i as u64),
        name: format!("n{i}"),
        region: region.to_owned(),
        zone: format!("zone-{i}"),
        weight: 1,
        quic: format!("n{i}:1"),
        http: format!("n{i}:2"),
        machine: None,
    }
}

impl Cluster {
    /// Connected nodes in one region.
    pub(crate) fn of(nodes: usize) -> Self {
        Cluster::in_regions(&vec!["here"; nodes])
    }

    /// One node for each region in the list.
    pub(crate) fn in_regions(regions: &[&str]) -> Self {
        Cluster::with(regions, BucketDefaults::default(), Limits::default())
    }

    pub(crate) fn with(regions: &[&str], defaults: BucketDefaults, limits: Limits) -> Self {
        Cluster::build(
            (regions, regions.len()),
            (8, LEVELS),
            defaults,
            limits,
            false,
        )
    }

    /// Like [`Cluster::in_regions`], with maintenance and this number of partitions.
    pub(crate) fn with_partitions(regions: &[&str], partitions: u16, limits: Limits) -> Self {
        let members = (regions, regions.len());
        Cluster::build(
            members,
            (partitions, LEVELS),
            BucketDefaults::default(),
            limits,
            true,
        )
    }

    /// Nodes in one region that also run maintenance.
    pub(crate) fn with_maintenance(nodes: usize, limits: Limits) -> Self {
        Cluster::with_spares(&vec!["here"; nodes], nodes, limits)
    }

    /// One node for each region in the list, with maintenance. Only the first `members` nodes are
    /// in the layout.
    pub(crate) fn with_spares(regions: &[&str], members: usize, limits: Limits) -> Self {
        Cluster::with_levels(LEVELS, regions, members, limits)
    }

    /// Like [`Cluster::with_spares`], for a version that knows these levels.
    pub(crate) fn with_levels(
        levels: Levels,
        regions: &[&str],
        members: usize,
        limits: Limits,
    ) -> Self {
        let defaults = BucketDefaults::default();
        Cluster::build((regions, members), (8, levels), defaults, limits, true)
    }

    /// Creates one node for each region in the list. Only the first `members` nodes are in the
    /// layout.
    fn build(
        (regions, members): (&[&str], usize),
        (partitions, levels): (u16, Levels),
        defaults: BucketDefaults,
        limits: Limits,
        maintenance: bool,
    ) -> Self {
        let spec = LayoutSpec {
            partitions,
            level: newest_level(levels),
            replicas: 3,
            ..LayoutSpec::new((0..members).map(|i| node_spec(i, regions[i])).collect())
        };
        let mut cluster = Cluster {
            layout: Layout::first(ClusterId(1), spec).expect("a sound layout"),
            nodes: Vec::new(),
            disks: regions.iter().map(|_| new_disk()).collect(),
            now: Time(1_000_000),
            wire: Vec::new(),
            answers: Vec::new(),
            asked: BTreeMap::new(),
            log: String::new(),
            compares_tables: false,
            own_replica: Vec::new(),
            slow: Vec::new(),
            defaults,
            limits,
            maintenance,
            starts: vec![0; regions.len()],
            failed: vec![false; regions.len()],
            read_bytes_max: 0,
            committed_bytes_max: 0,
            cold_reads_max: 0,
            hanging: BTreeSet::new(),
            levels: vec![levels; regions.len()],
            disconnected: BTreeSet::new(),
            names: Names::new(),
        };
        for i in 0..regions.len() {
            let node = cluster.open(i);
            cluster.nodes.push(node);
        }
        for a in 0..regions.len() {
            for b in (0..regions.len()).filter(|b| *b != a) {
                cluster.quietly(|c| c.up(a, b));
            }
        }
        cluster
    }

    /// Starts a node with the data on its disk.
    pub(crate) fn start(&mut self, at: usize) {
        self.failed[at] = false;
        self.nodes[at] = self.open(at);
    }

    /// A real node knows the levels of another one from the handshake.
    fn may_send(&self, from: usize, to: NodeId, message: &Message) -> bool {
        let levels = self.levels.get(to.0 as usize).unwrap_or(&LEVELS);
        self.nodes[from].may_send(message, newest_level(levels))
    }

    fn open(&mut self, i: usize) -> Node {
        self.open_as(i, false)
    }

    fn open_as(&mut self, i: usize, unclean: bool) -> Node {
        self.starts[i] += 1;
        let mut seed = [i as u8; 32];
        seed[1] = self.starts[i];
        self.node_on(&self.disks[i], i, seed, unclean)
    }

    /// A node's configuration.
    pub(crate) fn config(&self, i: usize, unclean: bool) -> Config {
        Config {
            me: NodeId(i as u64),
            levels: self.levels[i],
            secret: ContextKey::new(&SECRET),
            defaults: self.defaults.clone(),
            limits: self.limits.clone(),
            maintenance: self.maintenance,
            unclean,
        }
    }

    fn node_on(&self, disk: &MemoryDisk, i: usize, seed: [u8; 32], unclean: bool) -> Node {
        let config = self.config(i, unclean);
        Node::new(config, self.layout.clone(), Box::new(disk.open()), seed).expect("a sound node")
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

    // ---- Events ----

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
                Output::Answer(caller, answer) => {
                    let key = self.key_asked(caller);
                    let line = self.answer(&key, &answer);
                    self.note(format!("    n{at} -> client {}: {line}", caller.0));
                    self.answers.push((at, caller, answer));
                }
                Output::Event(event) => self.note(format!("    n{at} counts {event:?}")),
                Output::OwnReplica(step) => self.own_replica.push((at, step)),
                Output::SlowRequest(slow) => self.slow.push((at, *slow)),
                // No test asks for these.
                Output::Overwrite(_) => {}
            }
        }
    }

    pub(crate) fn up(&mut self, at: usize, who: usize) {
        self.note(format!("n{at} reaches n{who}"));
        self.input(at, Input::Up(NodeId(who as u64)));
    }

    pub(crate) fn down(&mut self, at: usize, who: usize) {
        self.note(format!("n{at} no longer reaches n{who}"));
        self.input(at, Input::Down(NodeId(who as u64)));
    }

    /// Sets the free space on a node's disk. The reserve is 100 bytes.
    pub(crate) fn free_bytes(&mut self, at: usize, free: u64) {
        self.note(format!(
            "n{at}'s disk has {free} bytes free, of which 100 are reserved"
        ));
        let host_stats = HostStats {
            disk_free_bytes: Some(free),
            disk_reserve_bytes: 100,
            ..HostStats::default()
        };
        self.input(at, Input::HostStats(Box::new(host_stats)));
    }

    /// A client sends a request with the default timeout.
    pub(crate) fn ask(&mut self, at: usize, request: Request) -> Caller {
        self.ask_within(at, 0, request)
    }

    pub(crate) fn ask_within(&mut self, at: usize, timeout_ms: u32, request: Request) -> Caller {
        let header = Header {
            timeout_ms,
            ..Header::default()
        };
        self.ask_as(at, header, request)
    }

    /// A client sends a request with this header.
    pub(crate) fn ask_as(&mut self, at: usize, header: Header, request: Request) -> Caller {
        let caller = Caller(self.asked.len() as u64 + 1);
        let line = self.request(&request);
        self.note(format!("client {} -> n{at}: {line}", caller.0));
        self.asked.insert(caller, (at, request.clone()));
        self.input(at, Input::Request(caller, header, request));
        caller
    }

    /// Delivers the oldest message from one node to another.
    pub(crate) fn deliver(&mut self, from: usize, to: usize) {
        let at = self
            .wire
            .iter()
            .position(|e| e.from == from && e.to == to)
            .unwrap_or_else(|| panic!("nothing is on its way from n{from} to n{to}"));
        self.deliver_nth(at);
    }

    pub(crate) fn deliver_nth(&mut self, at: usize) {
        let envelope = self.wire.remove(at);
        self.arrive(envelope);
    }

    /// Delivers a message after encoding and decoding it.
    pub(crate) fn arrive(&mut self, envelope: Envelope) {
        let Envelope { from, to, message } = envelope;
        let line = self.message(from, &message);
        self.note(format!("n{to} <- n{from}: {line}"));
        let message = Message::decode(&message.encode()).expect("what was sent can be read");
        self.input(to, Input::Message(NodeId(from as u64), message));
    }

    /// Loses all messages in flight from one node to another.
    pub(crate) fn lose(&mut self, from: usize, to: usize) {
        self.note(format!("lost: n{from} -> n{to}"));
        self.wire.retain(|e| e.from != from || e.to != to);
    }

    /// Loses all bucket tables in flight.
    pub(crate) fn lose_bucket_tables(&mut self) {
        let is_table = |m: &Message| matches!(m, Message::Reply(_, ReplicaReply::Buckets(_)));
        self.wire.retain(|envelope| !is_table(&envelope.message));
    }

    /// The disk writes all commits and reports that.
    pub(crate) fn write(&mut self, at: usize) {
        let disk = self.disks[at].clone();
        let event = disk.write_up_to(disk.pending().last);
        self.on_disk_event(at, "written", event);
    }

    /// The disk syncs all commits and reports that.
    pub(crate) fn sync(&mut self, at: usize) {
        let disk = self.disks[at].clone();
        let event = disk.sync_up_to(disk.pending().last);
        self.on_disk_event(at, "synced", event);
    }

    fn on_disk_event(&mut self, at: usize, how: &str, event: CommitEvent) {
        match event {
            CommitEvent::Durable(durable_up_to) => {
                self.note(format!("n{at}'s disk: {how}"));
                self.input(at, Input::Durable(durable_up_to));
            }
            CommitEvent::DiskFailed(reason) => {
                self.note(format!("n{at}'s disk: {reason}"));
                self.failed[at] = true;
                self.input(at, Input::DiskFailed(reason));
            }
        }
    }

    /// Delivers messages in the order in which they were sent, and syncs disks, until nothing is
    /// left to do.
    pub(crate) fn settle(&mut self) {
        loop {
            if !self.wire.is_empty() {
                self.deliver_nth(0);
                continue;
            }
            if !self.sync_one() && !self.warm_all() {
                return;
            }
        }
    }

    /// Syncs the first disk that has unsynced commits. Returns whether there was one.
    pub(crate) fn sync_one(&mut self) -> bool {
        let behind = |i: &usize| {
            let pending = self.disks[*i].pending();
            !self.failed[*i] && pending.durable_up_to.synced < pending.last
        };
        let next = (0..self.nodes.len()).find(behind);
        next.inspect(|at| self.sync(*at)).is_some()
    }

    /// Advances the clock, and wakes all nodes whose wake-up time has come.
    pub(crate) fn pass(&mut self, time: Duration) {
        self.note(format!("{} ms pass", time.as_millis()));
        self.now = self.now.after(time);
        for at in 0..self.nodes.len() {
            if self.nodes[at].wake_at().is_some_and(|t| t <= self.now) {
                self.input(at, Input::Wake);
            }
        }
    }

    /// A node loses power and restarts without connections. `keep` of its unsynced commits survive.
    pub(crate) fn restart(&mut self, at: usize, keep: usize) {
        self.note(format!("n{at} loses power, and starts again"));
        self.disks[at].crash(keep);
        self.start(at);
    }

    /// Like [`Cluster::restart`]. The node is also told that it may have lost acknowledged commits.
    pub(crate) fn restart_unclean(&mut self, at: usize) {
        self.note(format!("n{at} loses power, and starts again after a loss"));
        self.disks[at].crash(0);
        self.failed[at] = false;
        self.nodes[at] = self.open_as(at, true);
    }

    /// A node stops as planned, and starts again without connections.
    pub(crate) fn stop_and_start(&mut self, at: usize) {
        self.note(format!("n{at} stops, and starts again"));
        let storage = self.nodes.remove(at).into_storage();
        storage.close_with(&mut || ()).expect("the disk works");
        let node = self.open(at);
        self.nodes.insert(at, node);
    }

    /// A node starts on an empty disk, without connections.
    pub(crate) fn replace_disk(&mut self, at: usize) {
        self.note(format!("n{at} starts on an empty disk"));
        self.disks[at] = new_disk();
        self.start(at);
    }

    // ---- State ----

    /// The answer that a client received. Panics if there is more than one.
    pub(crate) fn answer_to(&self, caller: Caller) -> Option<&Answer> {
        let mut of = self.answers.iter().filter(|(_, c, _)| *c == caller);
        let first = of.next().map(|(_, _, answer)| answer);
        assert!(of.next().is_none(), "client {} got two answers", caller.0);
        first
    }

    /// Whether the client was told that its write of one key has succeeded.
    pub(crate) fn is_written(&self, caller: Caller) -> bool {
        self.answer_to(caller).is_some_and(is_written)
    }

    /// The answer about the only key of a request.
    #[track_caller]
    fn key_answer(&self, caller: Caller) -> KeyAnswer {
        match self.answer_to(caller).cloned().map(Answer::of_key) {
            Some(Ok(answer)) => answer,
            other => panic!("client {} was told {other:?}", caller.0),
        }
    }

    /// The values in an answer.
    #[track_caller]
    pub(crate) fn siblings(&self, caller: Caller) -> Vec<FoundValue> {
        match self.key_answer(caller) {
            KeyAnswer::Found(KeyContent::Values { siblings, .. }) => siblings,
            KeyAnswer::Absent => Vec::new(),
            other => panic!("client {} was told {other:?}", caller.0),
        }
    }

    /// The values in an answer, as text.
    #[track_caller]
    pub(crate) fn shown(&self, caller: Caller) -> Vec<String> {
        let siblings = self.siblings(caller);
        let text = |s: &FoundValue| String::from_utf8_lossy(&s.value.data).into_owned();
        siblings.iter().map(text).collect()
    }

    /// The dots of the values in an answer.
    #[track_caller]
    pub(crate) fn dots(&self, caller: Caller) -> Vec<String> {
        let siblings = self.siblings(caller);
        siblings.into_iter().map(|s| s.dot).collect()
    }

    /// An answer together with its explanation.
    pub(crate) fn explained(&self, caller: Caller) -> (Answer, Explanation) {
        match self.answer_to(caller) {
            Some(Answer::Explained(explained)) => {
                explained.clone().open().expect("it can be opened")
            }
            other => panic!("client {} was told {other:?}", caller.0),
        }
    }

    /// The context in an answer.
    #[track_caller]
    pub(crate) fn context_of(&self, caller: Caller) -> Bytes {
        let context = self.key_answer(caller).context().clone();
        assert!(!context.is_empty(), "client {} got no context", caller.0);
        context
    }

    pub(crate) fn vnode(&self, key: &str) -> VnodeId {
        VnodeId {
            partition: self.layout.partition_of(BUCKET, key.as_bytes()),
            set: ReplicaSet::new(3, None).expect("a sound replica set").id(),
        }
    }

    /// The replicas of a key.
    pub(crate) fn replicas(&self, key: &str) -> Vec<usize> {
        let set = ReplicaSet::new(3, None).expect("a sound replica set");
        let preference = self.layout.preference(self.vnode(key).partition, &set);
        preference.primaries.iter().map(|n| n.0 as usize).collect()
    }

    /// A key that has no replica on this node.
    pub(crate) fn key_not_on(&self, node: usize) -> String {
        (0..)
            .map(|i| format!("key-{i}"))
            .find(|key| !self.replicas(key).contains(&node))
            .expect("there are more nodes than replicas")
    }

    pub(crate) fn record(&self, at: usize, key: &str) -> Record {
        record_of(&self.nodes[at], key)
    }

    /// The record that would survive if the node lost power now.
    pub(crate) fn on_disk(&self, at: usize, key: &str) -> Record {
        let node = self.node_on(&self.disks[at].copy(), at, [0; 32], false);
        record_of(&node, key)
    }

    /// The record that a node holds as a hint for other nodes.
    pub(crate) fn hinted(&self, at: usize, key: &str) -> Record {
        let hinted = self.nodes[at].hinted_in(BUCKET, 0, key);
        hinted.map_or_else(Record::new, |b| {
            Record::decode(&b).expect("a kept record can be read")
        })
    }

    /// The number of hints that a node holds, for all other nodes.
    pub(crate) fn hints(&self, at: usize) -> u64 {
        let pending = self.nodes[at].pending_hints();
        pending.iter().map(|hints| hints.count).sum()
    }

    /// The dots in a context of this key, with their ranges.
    pub(crate) fn opened(&self, key: &str, context: &Bytes) -> DotSet {
        dots_in(key, context).expect("a context that was given out for this key")
    }

    /// The message with which a peer asks to merge a record.
    pub(crate) fn merge(&self, id: u64, key: &str, record: &Record) -> Message {
        self.merge_bytes(id, key, record.encode())
    }

    pub(crate) fn merge_bytes(&self, id: u64, key: &str, record: Bytes) -> Message {
        let key_bytes = Bytes::copy_from_slice(key.as_bytes());
        let merge = Merge::new(self.vnode(key), BucketId::new(BUCKET, 0), key_bytes, record);
        Message::Replica(RequestId(id), self.header(), ReplicaRequest::Merge(merge))
    }

    pub(crate) fn read(&self, id: u64, key: &str, digest_only: bool) -> Message {
        let read = Read {
            vnode: self.vnode(key),
            bucket: BucketId::new(BUCKET, 0),
            key: Bytes::copy_from_slice(key.as_bytes()),
            digest_only,
            strict: false,
            hinted: false,
            known_dots: Bytes::new(),
        };
        Message::Replica(RequestId(id), self.header(), ReplicaRequest::Read(read))
    }

    /// The header of requests between nodes that know this layout.
    pub(crate) fn header(&self) -> Header {
        Header {
            layout_version: self.layout.version(),
            ..Header::default()
        }
    }

    /// Merges a record on a replica and syncs its disk, as if a peer had sent the record earlier.
    pub(crate) fn store_record(&mut self, at: usize, key: &str, record: &Record) {
        let mut buckets = self.nodes[at].buckets().into_iter();
        let entry = buckets.find(|entry| entry.name == BUCKET);
        let bucket = BucketId::new(BUCKET, entry.map_or(0, |entry| entry.generation));
        let key_bytes = Bytes::copy_from_slice(key.as_bytes());
        let merge = Merge::new(self.vnode(key), bucket, key_bytes, record.encode());
        let merge = ReplicaRequest::Merge(merge);
        let message = Message::Replica(RequestId(u64::MAX), self.header(), merge);
        let from = NodeId(((at + 1) % self.nodes.len()) as u64);
        let sent = self.wire.len();
        self.quietly(|c| {
            c.input(at, Input::Message(from, message));
            c.sync(at);
        });
        self.wire.truncate(sent);
    }
}

/// A disk on which the bucket is in use already. So the first write of a test is like all others.
fn new_disk() -> MemoryDisk {
    let entry = BucketEntry {
        version: 1,
        ..BucketEntry::implicit(BUCKET)
    };
    let mut batch = Batch::new();
    batch.put(
        Family::Meta,
        format!("bucket/{BUCKET}").into_bytes(),
        entry.encode(),
    );
    let disk = MemoryDisk::new();
    let mut storage = disk.open();
    storage.commit(batch, DurabilityLevel::Synced);
    storage.close().expect("the disk works");
    disk
}

/// The dots in a context. `None` if it is not valid for this key.
fn dots_in(key: &str, context: &Bytes) -> Option<DotSet> {
    let (secret, bucket) = (ContextKey::new(&SECRET), BucketId::new(BUCKET, 0));
    let body = secret.open(bucket.0, key.as_bytes(), context).ok()?;
    // The encoding begins with the format, and then has the dots.
    Reader::new(body.get(1..)?).dots().ok()
}

/// The record of a key on a node, merged with the node's hints for it.
fn record_of(node: &Node, key: &str) -> Record {
    let decode = |b: Bytes| Record::decode(&b).expect("a stored record can be read");
    let stored = node.stored(BUCKET, key).map(decode);
    let mut all = stored.unwrap_or_default();
    if let Some(hinted) = node.hinted_in(BUCKET, 0, key).map(decode) {
        all.merge(&hinted);
    }
    all
}

/// Whether the answer guarantees that the request has changed nothing and never will.
pub(crate) fn nothing_happened(answer: &Answer) -> bool {
    match answer {
        Answer::Refused(_) => true,
        Answer::QuorumTimeout(timeout) => !timeout.may_have_written,
        _ => false,
    }
}

pub(crate) fn refusal(answer: Option<&Answer>) -> &Refusal {
    match answer {
        Some(Answer::Refused(refusal)) => refusal,
        other => panic!("not refused, but {other:?}"),
    }
}
