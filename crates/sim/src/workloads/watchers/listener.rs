//! A listener with one watch. It runs the real [`Watcher`] and [`Cursor`]. It polls the nodes as
//! `quorate_notify::Feed` does, which cannot run here because it needs tokio.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_node::{Caller, Node};
use quorate_notify::{Cursor, Event as WatchEvent, RequestToken, WatchError, Watcher};
use quorate_protocol::{
    Header, LongPoll, Notification, NotifyAction, NotifyCursor, NotifyRequest, Rejection, Topic,
};
use quorate_ring::NodeId;
use rand::SeedableRng;

use super::*;
use crate::types::KINDS;
use crate::workloads::crdt;
use crate::workloads::crdt::may_hold_crdt;

/// How long the listener waits for a response, in microseconds.
const CLIENT_TIMEOUT_US: u64 = 4_000_000;
/// The delay after a failed long poll, and after one that returned changes, in microseconds.
const RETRY_US: u64 = 100_000;
const CHANGES_PAUSE_US: u64 = 8_000;

enum RequestKind {
    Watcher(RequestToken),
    LongPoll,
    Probe,
}

/// An in-flight request.
struct PendingRequest {
    purpose: RequestKind,
    node: usize,
    /// The epoch of the node. `None` if it was down.
    epoch: Option<u64>,
    until: u64,
}

/// The listener's view of one node's notifications.
#[derive(Default)]
struct Source {
    position: Option<NotifyCursor>,
    /// The layout and the generations in the last response. `None` after a failure.
    view: Option<(u64, u64)>,
    /// When to send the next poll. `u64::MAX` while one is in flight.
    poll_at: u64,
}

pub(super) struct Listener {
    rng: ChaCha12Rng,
    number: usize,
    bucket: String,
    /// The node whose region, network links and clock the listener shares. The listener survives
    /// that node's crashes.
    beside: usize,
    /// Whether the listener's latency is so low that its requests overtake messages between nodes.
    is_near: bool,
    /// Whether the listener polls notifications at all.
    pub(super) listens: bool,
    /// Whether each watch event is immediately followed by another change notification, which
    /// triggers a new read.
    has_echoes: bool,
    watcher: Watcher,
    cursor: Cursor,
    /// For each key with an event, whether the watcher has kept the key's session ever since.
    kept_sessions: BTreeMap<String, bool>,
    /// The nodes that the listener reads from and polls.
    sources: BTreeMap<usize, Source>,
    pending: BTreeMap<u64, PendingRequest>,
    next_caller: u64,
    /// The most recently scheduled wake-up time.
    wake_at: u64,
}

impl Listener {
    pub(super) fn new(
        world: &World,
        number: usize,
        bucket: &str,
        target: &Target,
        rng: &mut ChaCha12Rng,
    ) -> Listener {
        let mut watcher = Watcher::new(bucket.to_owned(), target.clone());
        let listens = rng.random_bool(0.8);
        Listener {
            rng: ChaCha12Rng::from_rng(rng),
            number,
            bucket: bucket.to_owned(),
            beside: rng.random_range(0..world.cluster.hosts.len()),
            is_near: rng.random_bool(0.7),
            listens,
            has_echoes: listens && rng.random_bool(0.5),
            cursor: Cursor::new(&mut watcher, world.elapsed()),
            watcher,
            kept_sessions: BTreeMap::new(),
            sources: BTreeMap::new(),
            pending: BTreeMap::new(),
            next_caller: CALLERS + ((number as u64) << PORT_SHIFT),
            wake_at: 0,
        }
    }

    /// Simulates a reconnect of a single-key client, which keeps only its session.
    pub(super) fn reconnect(&mut self, world: &mut World, target: &Target) {
        let now = world.elapsed();
        let new = Watcher::new(self.bucket.clone(), target.clone());
        let old = std::mem::replace(&mut self.watcher, new);
        for (key, session) in old.sessions() {
            self.watcher.resume(now, key, session.clone());
        }
        self.cursor = Cursor::new(&mut self.watcher, now);
        self.sources.clear();
        self.pending
            .retain(|_, p| matches!(p.purpose, RequestKind::Probe));
        world.count("watch: reconnect");
    }

    /// Returns the client's next event. With `has_echoes`, a notification follows immediately, so
    /// the next read may overtake the write that the previous read found.
    pub(super) fn next_event(&mut self, now: Duration) -> Option<WatchEvent> {
        let event = self.cursor.next(&self.watcher)?;
        if let WatchEvent::Key(key, _) = &event {
            self.kept_sessions.entry(key.to_string()).or_insert(true);
            if self.has_echoes {
                self.watcher.notify(now, key);
            }
        }
        Some(event)
    }

    /// Whether all reads of a key since its first event were in one session.
    pub(super) fn has_kept_session(&self, key: &str) -> bool {
        self.kept_sessions.get(key) == Some(&true)
    }

    /// Fails requests that are overdue or whose node has stopped, and updates the sources from the
    /// latest layout.
    pub(super) fn tick(&mut self, world: &mut World) {
        for (caller, pending) in &self.pending {
            if world.now >= pending.until
                || world.cluster.running_epoch(pending.node) != pending.epoch
            {
                world.schedule(0, Event::Return(*caller, None));
            }
        }
        let nodes = world.cluster.running_nodes();
        let layouts = nodes.map(Node::described_layout);
        let layout = layouts.max_by_key(|layout| layout.version());
        // The listener polls other regions only if its own has no replicas.
        let is_restricted = KINDS
            .iter()
            .any(|kind| crdt::bucket_name(*kind) == self.bucket);
        let is_elsewhere = is_restricted && !may_hold_crdt(world, self.beside);
        let members = layout
            .unwrap_or(&world.cluster.settled_layout)
            .nodes()
            .iter()
            .map(|node| node.id.0 as usize);
        let wanted = members
            .filter(|node| is_elsewhere || !world.cluster.is_cross_region(self.beside, *node));
        self.sources = wanted
            .map(|node| (node, self.sources.remove(&node).unwrap_or_default()))
            .collect();
    }

    /// Sends all requests that are due, and schedules the next wake-up.
    pub(super) fn send_due(&mut self, world: &mut World) {
        while let Some((ticket, mut header, request)) = self.watcher.next_request(world.elapsed()) {
            if let (Some(sessions), Request::Get(get)) = (&header.session, &request)
                && let Some(kept) = self.kept_sessions.get_mut(&get.key)
            {
                *kept &= !sessions.is_empty();
            }
            if world.profile.mutant == Some(Mutant::WatchWithoutSession) {
                header.session = header.session.map(|_| Vec::new());
            }
            let node = self.draw_node();
            self.send(world, node, RequestKind::Watcher(ticket), header, request);
        }
        let mut next_at = self
            .watcher
            .wake_at()
            .map_or(u64::MAX, |at| at.as_micros() as u64);
        let mut due = Vec::new();
        if self.listens {
            for (node, source) in &mut self.sources {
                if source.poll_at <= world.now {
                    source.poll_at = u64::MAX;
                    due.push((*node, source.position));
                }
                next_at = next_at.min(source.poll_at);
            }
        }
        for (node, position) in due {
            let request = Request::Notify(NotifyRequest {
                node: NodeId(node as u64),
                action: NotifyAction::LongPoll(LongPoll {
                    listener: self.number as u64,
                    topic: Topic::Changes,
                    buckets: vec![self.bucket.clone()],
                    position,
                    age_ms: 0,
                    wait_ms: 1_000,
                }),
            });
            self.send(
                world,
                node,
                RequestKind::LongPoll,
                Header::default(),
                request,
            );
        }
        // Schedule only wake-ups that are due before the next tick. That tick schedules later ones.
        let is_planned = (world.now + 1..=next_at).contains(&self.wake_at);
        if !is_planned && next_at < world.now + TICK_US {
            self.wake_at = next_at;
            world.schedule(next_at - world.now, Event::Begin(CALLERS, self.number));
        }
    }

    /// Sends a probe request. [`Listener::on_return`] returns its response to the caller.
    pub(super) fn send_probe(&mut self, world: &mut World, request: Request) {
        let node = self.draw_node();
        self.send(world, node, RequestKind::Probe, Header::default(), request);
    }

    fn draw_node(&mut self) -> usize {
        let nodes: Vec<_> = self.sources.keys().copied().collect();
        nodes.choose(&mut self.rng).copied().unwrap_or(self.beside)
    }

    fn send(
        &mut self,
        world: &mut World,
        node: usize,
        purpose: RequestKind,
        header: Header,
        request: Request,
    ) {
        let caller = self.next_caller;
        let epoch = world.cluster.running_epoch(node);
        self.next_caller += 1;
        let until = world.now + CLIENT_TIMEOUT_US;
        self.pending.insert(
            caller,
            PendingRequest {
                purpose,
                node,
                epoch,
                until,
            },
        );
        if epoch.is_none() {
            world.schedule(100, Event::Return(caller, None));
        } else if let Some(delay) = self.draw_delay(world, self.beside, node) {
            world.send_request(delay, node, Caller(caller), header, request);
        }
    }

    /// Schedules the delivery of a node's response to the listener, unless the network drops it.
    pub(super) fn deliver_response(&mut self, world: &mut World, responded: NodeResponse) {
        if let Some(delay) = self.draw_delay(world, responded.node, self.beside) {
            world.schedule(
                delay,
                Event::Return(responded.caller, Some(responded.response)),
            );
        }
    }

    /// Draws a message's latency in microseconds. Returns `None` if the message is lost.
    fn draw_delay(&mut self, world: &mut World, from: usize, to: usize) -> Option<u64> {
        if !world.network.is_link_up(from, to) || self.rng.random_bool(world.faults.loss) {
            return None;
        }
        Some(
            world.region_latency_us(from, to)
                + if self.is_near {
                    100
                } else {
                    world.draw_latency_us()
                },
        )
    }

    /// Handles a response, or a failed request if `response` is `None`. Returns the response if it
    /// belongs to a probe.
    pub(super) fn on_return(
        &mut self,
        world: &World,
        caller: u64,
        response: Option<Response>,
    ) -> Result<Option<Response>, WatchError> {
        let Some(PendingRequest { purpose, node, .. }) = self.pending.remove(&caller) else {
            return Ok(None);
        };
        let response = response.unwrap_or(Response::Rejected(Rejection::NO_NODE));
        match purpose {
            RequestKind::Probe => return Ok(Some(response)),
            RequestKind::LongPoll => self.on_poll_response(world, node, response),
            RequestKind::Watcher(ticket) => {
                let now = world.elapsed();
                let clock_ms = world.clock_ms(self.beside);
                self.watcher.on_response(now, clock_ms, ticket, response)?;
            }
        }
        Ok(None)
    }

    fn on_poll_response(&mut self, world: &World, node: usize, response: Response) {
        let Some(source) = self.sources.get_mut(&node) else {
            return;
        };
        let now = world.elapsed();
        let before = source.view.take();
        source.poll_at = world.now + RETRY_US;
        if let Response::Notifications(notifications) = response {
            let position = source.position.replace(notifications.position);
            if !notifications.position.is_end || !position.is_some_and(|position| position.is_end) {
                source.view = Some((notifications.layout_version, notifications.generations));
                source.poll_at =
                    world.now + CHANGES_PAUSE_US * u64::from(!notifications.items.is_empty());
            }
            if !notifications.gaps.is_empty() {
                self.watcher.on_gap(now);
            }
            for item in notifications.items.into_iter().flat_map(|(_, items)| items) {
                if let Notification::Changed(key) = item {
                    self.watcher.notify(now, &key);
                }
            }
        }
        if before.is_some() && source.view != before {
            self.watcher.check_soon(now);
        }
    }
}
