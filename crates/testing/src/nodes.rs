//! The thread that runs all nodes of a cluster. Like `quorate-server`, it drives each node's state
//! machine, but over an in-memory queue instead of a network.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant, SystemTime};

use quorate_causal::ContextKey;
use quorate_node::{
    BucketDefaults, Caller, Config, FEATURE_LEVELS, HostStats, Input, Limits, Node, Output, Time,
};
use quorate_notify::{BACKLOG_BYTES_DEFAULT, BacklogTable};
use quorate_protocol::{Header, Request, Response};
use quorate_ring::{Layout, NodeId};
use quorate_storage::CommitEvent;
use quorate_storage::memory::MemoryDisk;
use rand::Rng;
use tokio::sync::oneshot;

/// How often each node receives host stats, which include the wall-clock time.
const HOST_STATS_INTERVAL: Duration = Duration::from_secs(1);

/// A command to the cluster's thread.
pub(crate) enum Command {
    Request(NodeId, Header, Box<Request>, oneshot::Sender<Response>),
    Stop(NodeId, SyncSender<()>),
    Start(NodeId, SyncSender<()>),
    Pause(NodeId, SyncSender<()>),
    Resume(NodeId, SyncSender<()>),
    Isolate(NodeId, SyncSender<()>),
    Reconnect(SyncSender<()>),
    End,
}

struct NodeSlot {
    disk: MemoryDisk,
    /// `None` while the node is stopped.
    node: Option<Node>,
    backlogs: BacklogTable<Caller>,
}

impl NodeSlot {
    /// Feeds the key changes in `outputs` to the notification backlogs, and appends the resulting
    /// responses.
    fn exchange_notifications(&mut self, now: Duration, outputs: &mut Vec<Output>) {
        let Some(node) = &mut self.node else {
            return;
        };
        for output in &*outputs {
            if let Output::Changed(bucket, key) = output {
                self.backlogs.record_change(now, bucket, key.clone());
            }
        }
        let version = node.described_layout().version();
        let responses = self
            .backlogs
            .take_responses(now, version, |b| node.generation_of(b));
        outputs.extend(
            responses
                .into_iter()
                .map(|(caller, response)| Output::Response(caller, response)),
        );
        if let Some(buckets) = self.backlogs.take_watched_buckets() {
            node.listen_to(buckets);
        }
    }
}

pub(crate) struct ClusterDriver {
    layout: Layout,
    slots: BTreeMap<NodeId, NodeSlot>,
    /// The inputs that nodes have not handled yet, in order.
    queue: VecDeque<(NodeId, Input)>,
    /// The clients that wait for responses.
    pending: BTreeMap<(NodeId, Caller), oneshot::Sender<Response>>,
    next_caller: u64,
    isolated: BTreeSet<NodeId>,
    /// The paused nodes, and the inputs that wait for them.
    paused: BTreeMap<NodeId, Vec<Input>>,
    origin: Instant,
    host_stats_at: Instant,
}

impl ClusterDriver {
    pub(crate) fn new(layout: &Layout) -> Self {
        let slots = layout
            .nodes()
            .iter()
            .map(|node| {
                let slot = NodeSlot {
                    disk: MemoryDisk::new(),
                    node: None,
                    backlogs: BacklogTable::new(0, 0),
                };
                (node.id, slot)
            })
            .collect();
        let mut nodes = ClusterDriver {
            layout: layout.clone(),
            slots,
            queue: VecDeque::new(),
            pending: BTreeMap::new(),
            next_caller: 0,
            isolated: BTreeSet::new(),
            paused: BTreeMap::new(),
            origin: Instant::now(),
            host_stats_at: Instant::now() + HOST_STATS_INTERVAL,
        };
        for id in nodes.ids() {
            nodes.start(id);
        }
        nodes
    }

    /// Runs the nodes until [`Command::End`] arrives.
    pub(crate) fn run(mut self, commands: &Receiver<Command>, started: &SyncSender<()>) {
        self.handle_inputs();
        // Unblock the caller of `Cluster::start`.
        let _ = started.send(());
        loop {
            let wait = self
                .next_deadline()
                .saturating_duration_since(Instant::now());
            let first = match commands.recv_timeout(wait) {
                Ok(command) => Some(command),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return,
            };
            let mut done = Vec::new();
            for command in first.into_iter().chain(commands.try_iter()) {
                if !self.run_command(command, &mut done) {
                    return;
                }
            }
            self.fire_timers();
            self.handle_inputs();
            for done in done {
                // Ignore a send error, because the caller may have stopped waiting.
                let _ = done.send(());
            }
        }
    }

    fn ids(&self) -> Vec<NodeId> {
        self.slots.keys().copied().collect()
    }

    fn now(&self) -> Time {
        Time(self.origin.elapsed().as_micros() as u64)
    }

    /// When the next timer is due.
    fn next_deadline(&self) -> Instant {
        let awake = self
            .slots
            .iter()
            .filter(|(id, _)| !self.paused.contains_key(id));
        let nodes = awake.filter_map(|(_, slot)| slot.node.as_ref());
        let wakes = nodes
            .filter_map(Node::wake_at)
            .map(|Time(at)| self.origin + Duration::from_micros(at));
        wakes.fold(self.host_stats_at, Instant::min)
    }

    /// Executes a command. Returns false if the cluster must shut down.
    fn run_command(&mut self, command: Command, done: &mut Vec<SyncSender<()>>) -> bool {
        match command {
            Command::Request(node, header, request, response) => {
                let caller = Caller(self.next_caller);
                self.next_caller += 1;
                self.pending.insert((node, caller), response);
                let input = Input::Request(caller, header, *request);
                self.queue.push_back((node, input));
            }
            Command::Stop(node, done_sender) => {
                self.handle_inputs();
                self.stop(node);
                done.push(done_sender);
            }
            Command::Start(node, done_sender) => {
                self.start(node);
                done.push(done_sender);
            }
            Command::Pause(node, done_sender) => {
                if self
                    .slots
                    .get(&node)
                    .is_some_and(|slot| slot.node.is_some())
                {
                    self.paused.entry(node).or_default();
                }
                done.push(done_sender);
            }
            Command::Resume(node, done_sender) => {
                let waited = self.paused.remove(&node).unwrap_or_default();
                self.queue
                    .extend(waited.into_iter().map(|input| (node, input)));
                done.push(done_sender);
            }
            Command::Isolate(node, done_sender) => {
                if self.isolated.insert(node) {
                    self.disconnect(node);
                }
                done.push(done_sender);
            }
            Command::Reconnect(done_sender) => {
                for node in std::mem::take(&mut self.isolated) {
                    self.connect(node);
                }
                done.push(done_sender);
            }
            Command::End => return false,
        }
        true
    }

    fn start(&mut self, id: NodeId) {
        let config = Config {
            me: id,
            feature_levels: FEATURE_LEVELS,
            secret: ContextKey::new(&[7; 32]),
            defaults: BucketDefaults::default(),
            limits: Limits::default(),
            // Every node counts as a founder, because disks are never replaced here.
            is_founder: true,
            loss: None,
        };
        let mut seed = [0; 32];
        rand::rng().fill_bytes(&mut seed);
        let Some(slot) = self.slots.get_mut(&id).filter(|slot| slot.node.is_none()) else {
            return;
        };
        let node = Node::new(
            config,
            self.layout.clone(),
            Box::new(slot.disk.open()),
            seed,
        );
        slot.node = Some(node.expect("the layout and the disk are valid"));
        slot.backlogs = BacklogTable::new(rand::random(), BACKLOG_BYTES_DEFAULT);
        self.send_host_stats(id);
        if !self.isolated.contains(&id) {
            self.connect(id);
        }
    }

    fn stop(&mut self, id: NodeId) {
        let Some(slot) = self.slots.get_mut(&id).filter(|slot| slot.node.is_some()) else {
            return;
        };
        slot.node = None;
        slot.disk.kill();
        self.paused.remove(&id);
        self.pending.retain(|(node, _), _| *node != id);
        if !self.isolated.contains(&id) {
            self.disconnect(id);
        }
    }

    /// Whether two nodes can reach each other.
    fn are_connected(&self, a: NodeId, b: NodeId) -> bool {
        let is_reachable = |id| self.slots[&id].node.is_some() && !self.isolated.contains(&id);
        a == b || (is_reachable(a) && is_reachable(b))
    }

    fn connect(&mut self, id: NodeId) {
        for other in self.ids() {
            if other != id && self.are_connected(id, other) {
                self.queue.push_back((id, Input::Up(other)));
                self.queue.push_back((other, Input::Up(id)));
            }
        }
    }

    fn disconnect(&mut self, id: NodeId) {
        for other in self.ids().into_iter().filter(|other| *other != id) {
            self.queue.push_back((id, Input::Down(other)));
            self.queue.push_back((other, Input::Down(id)));
        }
    }

    fn send_host_stats(&mut self, id: NodeId) {
        let clock = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let host_stats = HostStats {
            release: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_s: self.origin.elapsed().as_secs(),
            clock_ms: clock.map_or(0, |since| since.as_millis() as u64),
            ..HostStats::default()
        };
        self.queue
            .push_back((id, Input::HostStats(Box::new(host_stats))));
    }

    /// Queues an input for each timer that is due.
    fn fire_timers(&mut self) {
        let now = self.now();
        if self.host_stats_at <= Instant::now() {
            self.host_stats_at = Instant::now() + HOST_STATS_INTERVAL;
            for id in self.ids() {
                self.send_host_stats(id);
            }
        }
        let awake = self
            .slots
            .iter()
            .filter(|(id, _)| !self.paused.contains_key(id));
        for (id, slot) in awake {
            let wake_at = slot.node.as_ref().and_then(Node::wake_at);
            if wake_at.is_some_and(|at| at <= now) {
                self.queue.push_back((*id, Input::Wake));
            }
        }
    }

    /// Handles all waiting inputs, and everything that follows from them immediately.
    fn handle_inputs(&mut self) {
        let mut outputs = Vec::new();
        loop {
            while let Some((id, input)) = self.queue.pop_front() {
                if let Some(waiting) = self.paused.get_mut(&id) {
                    waiting.push(input);
                    continue;
                }
                let now = self.now();
                let slot = self.slots.get_mut(&id).expect("every node has a slot");
                let Some(node) = &mut slot.node else {
                    continue;
                };
                let uptime = self.origin.elapsed();
                match input {
                    Input::Request(caller, _, Request::Notify(notify)) => {
                        slot.backlogs.submit(uptime, caller, notify.action);
                    }
                    input => node.handle(now, input, &mut outputs),
                }
                slot.exchange_notifications(uptime, &mut outputs);
                for output in outputs.drain(..) {
                    match output {
                        Output::Send(to, message) if self.are_connected(id, to) => {
                            self.queue.push_back((to, Input::Message(id, message)));
                        }
                        Output::Response(caller, response) => {
                            if let Some(reply_to) = self.pending.remove(&(id, caller)) {
                                // Ignore a send error, because the client may have stopped waiting.
                                let _ = reply_to.send(response);
                            }
                        }
                        Output::Send(..)
                        | Output::Event(_)
                        | Output::LocalReplica(_)
                        | Output::SlowRequest(_)
                        | Output::LimitReached(..)
                        | Output::Overwrite(_)
                        | Output::Changed(..) => {}
                    }
                }
            }
            for (id, slot) in &self.slots {
                let pending = slot.disk.pending();
                if slot.node.is_some() && pending.durable_up_to.synced < pending.last {
                    let input = match slot.disk.sync_up_to(pending.last) {
                        CommitEvent::Durable(durable_up_to) => Input::Durable(durable_up_to),
                        CommitEvent::DiskFailed(reason) => Input::DiskFailed(reason),
                    };
                    self.queue.push_back((*id, input));
                }
            }
            if self.queue.is_empty() {
                return;
            }
        }
    }
}
