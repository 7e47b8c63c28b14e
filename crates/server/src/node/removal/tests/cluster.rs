//! A model cluster around real [`Removal`] instances. It replaces the driver, the endpoint, the
//! disk and the layout protocol. Hints and requests are only counted.

use std::collections::VecDeque;

use quorate_protocol::{Header, MergeRequest, Message, ReplicaRequest, RequestId, VnodeId};
use quorate_ring::{KeyspaceId, Partition};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const NODES: u64 = 5;

/// This node never leaves or loses its disk, so some node always knows the whole layout history.
const ANCHOR: u64 = 1;

enum Frame {
    List(Revocations),
    ListRequest,
    Departure(Revocations),
}

/// The state that survives a restart.
#[derive(Default)]
struct Disk {
    /// The known layouts, as an index into [`Cluster::stages`].
    stage: usize,
    history: BTreeMap<u64, LayoutHistoryEntry>,
    list: Revocations,
    notices: Vec<RevocationNotice>,
    hints: u32,
    /// Whether the disk is new, and the node has not learned the layouts from a peer yet.
    is_waiting: bool,
}

#[derive(Default)]
struct Node {
    generation: u64,
    /// Whether this generation was declared dead.
    is_dead: bool,
    disk: Disk,
    removal: Removal,
    /// The endpoint's copy of the list.
    enforced: Revocations,
    running_save: Option<(Arc<Revocations>, Vec<RevocationNotice>)>,
    /// The contents of the revoke requests that have no response yet.
    unconfirmed: BTreeMap<Caller, Revocations>,
    requests: u32,
}

pub(super) struct Cluster {
    rng: StdRng,
    now: Instant,
    nodes: BTreeMap<u64, Node>,
    /// Every state that the live layouts have had, oldest first.
    stages: Vec<LiveLayouts>,
    /// The frames in flight, by sender and receiver. A connection has an entry per direction.
    links: BTreeMap<(u64, u64), VecDeque<Frame>>,
    /// The nodes on one side of the network partition.
    isolated: BTreeSet<u64>,
    last_caller: u64,
}

/// The schedule and the checks.
impl Cluster {
    pub(super) fn new(seed: u64) -> Self {
        let mut cluster = Cluster {
            rng: StdRng::seed_from_u64(seed),
            now: Instant::now(),
            nodes: (1..=NODES).map(|id| (id, Node::default())).collect(),
            stages: vec![first_layouts(NODES)],
            links: BTreeMap::new(),
            isolated: BTreeSet::new(),
            last_caller: 0,
        };
        for id in 1..=NODES {
            cluster.restart(id);
        }
        cluster
    }

    pub(super) fn step(&mut self) {
        let id = self.rng.random_range(1..=NODES);
        let peer = (id + self.rng.random_range(0..NODES - 1)) % NODES + 1;
        match self.rng.random_range(0..200) {
            0..35 => self.dial(id, peer),
            35..85 => self.deliver(id, peer),
            85..115 => self.learn_layouts(id, peer),
            115..130 => self.tick(id),
            130..145 => {
                let succeeds = self.rng.random_bool(0.8);
                self.finish_save(id, succeeds);
            }
            145..157 => self.offer_work(id),
            157..171 => self.finish_work(id, peer),
            171..183 => self.change_layouts(id),
            183..188 => self.revoke(id, peer),
            188..192 => self.forge_announcement(id, peer),
            192..196 => self.restart(id),
            196..197 => self.lose_disk(id),
            197..198 => self.isolate(id),
            _ => self.isolated.clear(),
        }
    }

    pub(super) fn check_safety(&self) {
        for (&id, node) in &self.nodes {
            if self.is_revoked_anywhere(id) {
                assert!(!self.is_member(id), "member {id} is revoked");
                let is_drained = node.disk.hints == 0 && node.requests == 0;
                assert!(
                    node.is_dead || is_drained,
                    "node {id} is revoked with undelivered writes"
                );
            }
            if matches!(node.removal.state(), DecommissionState::Removed(_)) {
                assert!(!self.is_member(id), "member {id} considers itself removed");
                let request = replica_message(ReplicaRequest::Status);
                assert!(node.removal.state().blocks_message(&request));
                assert!(node.removal.state().peer_rejection(&request).is_some());
            }
        }
    }

    /// Ends all faults, and runs until the cluster has settled.
    pub(super) fn heal(&mut self) {
        self.isolated.clear();
        for _ in 0..12 {
            self.now += GRACE_PERIOD;
            self.retire_layout();
            for id in 1..=NODES {
                self.tick(id);
                self.finish_save(id, true);
                for peer in (1..=NODES).filter(|peer| *peer != id) {
                    self.dial(id, peer);
                    self.learn_layouts(id, peer);
                    self.finish_work(id, peer);
                    while self
                        .links
                        .get(&(peer, id))
                        .is_some_and(|link| !link.is_empty())
                    {
                        self.deliver(id, peer);
                    }
                }
            }
            self.check_safety();
        }
    }

    pub(super) fn check_convergence(&self) {
        let list = &self.nodes[&ANCHOR].enforced;
        for (&id, node) in &self.nodes {
            let state = node.removal.state();
            assert!(node.unconfirmed.is_empty(), "node {id} has not responded");
            assert_eq!(node.enforced, *node.removal.revocations());
            assert_eq!(node.enforced, node.disk.list, "node {id} has not saved");
            if self.is_member(id) {
                assert_eq!(*state, DecommissionState::Enrolled, "member {id}");
                assert_eq!(node.enforced, *list, "member {id} has another list");
            } else {
                assert!(
                    matches!(state, DecommissionState::Removed(_)),
                    "node {id} is {state:?}"
                );
                assert!(
                    !node.is_dead || self.certificate(id).is_revoked(list),
                    "dead node {id}"
                );
            }
        }
    }

    /// The number of layout changes that have removed a node.
    pub(super) fn removals(&self) -> u64 {
        let shrinks =
            |stage: &&LiveLayouts| stage.newest().nodes().len() < stage.current.nodes().len();
        self.stages.iter().filter(shrinks).count() as u64
    }

    fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    fn certificate(&self, id: u64) -> PeerName {
        certificate(id, self.nodes[&id].generation)
    }

    fn latest(&self) -> &LiveLayouts {
        self.stages.last().unwrap()
    }

    fn is_member(&self, id: u64) -> bool {
        self.latest().node(NodeId(id)).is_some()
    }

    fn is_revoked_anywhere(&self, id: u64) -> bool {
        let certificate = self.certificate(id);
        self.nodes
            .values()
            .any(|node| certificate.is_revoked(&node.enforced))
    }

    /// Returns a node with the layouts that it knows.
    fn node_and_layouts(&mut self, id: u64) -> (&mut Node, &LiveLayouts) {
        let node = self.nodes.get_mut(&id).unwrap();
        let layouts = &self.stages[node.disk.stage];
        (node, layouts)
    }
}

/// The driver, the endpoint and the network.
impl Cluster {
    fn execute_actions(&mut self, id: u64) {
        for action in self.node(id).removal.take_actions() {
            match action {
                Action::Enforce(new) => {
                    self.node(id).enforced.merge(&new);
                    for peer in 1..=NODES {
                        if self.certificate(peer).is_revoked(&new) {
                            self.disconnect(id, peer);
                        }
                        self.send(id, peer, Frame::List(new.clone()));
                    }
                }
                Action::RequestList(peer) => self.send(id, peer.0, Frame::ListRequest),
                Action::RequestRevocation(own) => {
                    for peer in 1..=NODES {
                        self.send(id, peer, Frame::Departure(own.clone()));
                    }
                }
                Action::Respond(caller, result) => {
                    let node = self.node(id);
                    let requested = node.unconfirmed.remove(&caller).unwrap();
                    let is_saved = requested.without(&node.disk.list).is_empty();
                    assert!(
                        result.is_err() || is_saved,
                        "node {id} confirmed before saving"
                    );
                }
                Action::ReportState { reconnect: true } => self.disconnect_all(id),
                Action::ReportState { reconnect: false } => {}
            }
        }
        let node = self.node(id);
        if let Some(save) = node.removal.start_save() {
            assert!(
                node.running_save.replace(save).is_none(),
                "concurrent saves"
            );
        }
    }

    fn check_decommission(&mut self, id: u64, is_starting: bool) {
        let now = self.now;
        let (node, layouts) = self.node_and_layouts(id);
        let history = &node.disk.history;
        node.removal
            .on_layouts(layouts, || Some(history.values().cloned().collect()));
        let status = LocalStatus {
            is_starting,
            has_requests: node.requests > 0,
            has_hints: node.disk.hints > 0,
            ..idle(certificate(id, node.generation))
        };
        node.removal.advance(now, &status, layouts);
        self.execute_actions(id);
    }

    fn tick(&mut self, id: u64) {
        self.now += Duration::from_secs(2);
        self.node(id).removal.retry_failed_save();
        self.check_decommission(id, false);
    }

    fn finish_save(&mut self, id: u64, succeeds: bool) {
        let node = self.node(id);
        let Some((list, notices)) = node.running_save.take() else {
            return;
        };
        if succeeds {
            node.disk.list = Revocations::clone(&list);
            node.disk.notices = notices;
            node.removal.on_saved(&Ok(()));
        } else {
            node.removal.on_saved(&Err("disk full".to_owned()));
        }
        self.execute_actions(id);
    }

    fn dial(&mut self, id: u64, peer: u64) {
        let is_cut = self.isolated.contains(&id) != self.isolated.contains(&peer);
        if is_cut
            || self.links.contains_key(&(id, peer))
            || self.certificate(peer).is_revoked(&self.nodes[&id].enforced)
        {
            return;
        }
        if self.certificate(id).is_revoked(&self.nodes[&peer].enforced) {
            let notice = RevocationNotice {
                sender: peer,
                sender_generation: self.nodes[&peer].generation,
                own_generation: self.nodes[&id].generation,
            };
            self.node(id).removal.on_notices(&[notice]);
            return self.check_decommission(id, false);
        }
        for (from, to) in [(id, peer), (peer, id)] {
            self.links.insert((from, to), VecDeque::new());
            self.send_list(from, to);
        }
    }

    fn send(&mut self, from: u64, to: u64, frame: Frame) {
        if let Some(link) = self.links.get_mut(&(from, to)) {
            link.push_back(frame);
        }
    }

    fn send_list(&mut self, from: u64, to: u64) {
        let list = self.nodes[&from].removal.revocations().clone();
        self.send(from, to, Frame::List(list));
    }

    fn deliver(&mut self, id: u64, from: u64) {
        let Some(frame) = self
            .links
            .get_mut(&(from, id))
            .and_then(VecDeque::pop_front)
        else {
            return;
        };
        let (node, layouts) = self.node_and_layouts(id);
        match frame {
            Frame::List(list) => node.removal.on_announcement(NodeId(from), &list, layouts),
            Frame::ListRequest => self.send_list(id, from),
            Frame::Departure(own) => {
                let layouts = (!node.disk.is_waiting).then_some(layouts);
                node.removal
                    .on_departure_request(NodeId(from), &own, layouts);
            }
        }
        self.execute_actions(id);
    }

    fn disconnect(&mut self, id: u64, peer: u64) {
        self.links.remove(&(id, peer));
        self.links.remove(&(peer, id));
    }

    fn disconnect_all(&mut self, id: u64) {
        self.links.retain(|(from, to), _| *from != id && *to != id);
    }
}

/// Workloads and faults.
impl Cluster {
    /// Offers a client request, and a write to store as a hint.
    fn offer_work(&mut self, id: u64) {
        let vnode = VnodeId {
            partition: Partition(0),
            keyspace: KeyspaceId(0),
        };
        let merge = ReplicaRequest::Merge(MergeRequest::from_changes(vnode, Vec::new()));
        let is_from_client = self.rng.random_bool(0.5);
        let node = self.node(id);
        let state = node.removal.state();
        if is_from_client {
            node.requests += u32::from(state.rejection(&Request::Buckets).is_none());
        } else {
            node.disk.hints += u32::from(state.peer_rejection(&replica_message(merge)).is_none());
        }
    }

    /// Completes a request, which leaves a hint, or else delivers the hints.
    fn finish_work(&mut self, id: u64, peer: u64) {
        let is_connected = self.links.contains_key(&(id, peer));
        let node = self.node(id);
        if node.requests > 0 {
            node.requests -= 1;
            node.disk.hints += 1;
        } else if is_connected {
            node.disk.hints = 0;
        }
    }

    /// Retires the previous layout, or else removes or re-enrolls a node.
    fn change_layouts(&mut self, id: u64) {
        if self.latest().change().is_some() {
            return self.retire_layout();
        }
        if id == ANCHOR {
            return;
        }
        let mut dead = BTreeSet::new();
        if !self.is_member(id) {
            let generation = self.nodes[&ANCHOR].enforced.node(NodeId(id));
            if generation <= self.nodes[&id].generation {
                return;
            }
            self.node(id).generation = generation;
            self.node(id).is_dead = false;
            self.restart(id);
        } else if self.rng.random_bool(0.3) {
            self.node(id).is_dead = true;
            dead.insert(NodeId(id));
        }
        self.stages.push(begin_change(self.latest(), id, dead));
        self.set_stage(ANCHOR, self.stages.len() - 1);
    }

    /// Completes the layout change, once it is known to all its nodes that are not dead.
    fn retire_layout(&mut self) {
        let stage = self.stages.len() - 1;
        let is_awaited = |(id, node): (&u64, &Node)| {
            self.is_member(*id) && !node.is_dead && node.disk.stage < stage
        };
        if self.latest().change().is_none() || self.nodes.iter().any(is_awaited) {
            return;
        }
        let mut retired = self.latest().clone();
        retired.current = retired.newest().clone();
        retired.changes.clear();
        self.stages.push(retired);
        self.set_stage(ANCHOR, stage + 1);
    }

    fn learn_layouts(&mut self, id: u64, peer: u64) {
        let source = &self.nodes[&peer].disk;
        let is_news = source.stage >= self.nodes[&id].disk.stage && !source.is_waiting;
        if is_news && self.links.contains_key(&(peer, id)) {
            self.set_stage(id, source.stage);
        }
    }

    /// A node that skips stages gets a gap in its history.
    fn set_stage(&mut self, id: u64, stage: usize) {
        self.node(id).disk.stage = stage;
        self.node(id).disk.is_waiting = false;
        self.record_history(id);
        self.check_decommission(id, false);
    }

    fn record_history(&mut self, id: u64) {
        let (node, layouts) = self.node_and_layouts(id);
        for layout in layouts.all() {
            node.disk
                .history
                .entry(layout.version())
                .or_insert_with(|| {
                    let change = layouts
                        .change()
                        .filter(|change| change.chosen.layout == *layout);
                    history_entry(
                        layout,
                        change
                            .map(|change| change.chosen.dead.clone())
                            .unwrap_or_default(),
                    )
                });
        }
    }

    /// An operator revokes a client, or tries to revoke a member or a future generation.
    fn revoke(&mut self, id: u64, target: u64) {
        self.last_caller += 1;
        let caller = Caller(self.last_caller);
        let mut request = Revocations::default();
        // Requests repeat, as they do after a timeout.
        request.revoke_client("app", self.last_caller / 8 + 1);
        let (node, layouts) = self.node_and_layouts(id);
        let below = match layouts.node(NodeId(target)) {
            Some(_) => 1,
            None => Revocations::first_generation_for_layout(layouts.newest().version() + 1),
        };
        let layouts = (!node.disk.is_waiting).then_some(layouts);
        let invalid = node
            .removal
            .revoke(&node_revocation(target, below), layouts);
        assert!(
            !invalid.is_ok_and(|new| !new.is_empty()),
            "node {id} revoked {target}"
        );
        let result = node.removal.revoke(&request, layouts);
        assert!(result.is_ok());
        node.unconfirmed.insert(caller, request);
        node.removal.respond_when_saved(caller, result);
        self.execute_actions(id);
    }

    /// A compromised node tries to revoke the anchor. A live member could succeed with a past
    /// generation, so it tries a future one.
    fn forge_announcement(&mut self, id: u64, from: u64) {
        let (node, layouts) = self.node_and_layouts(id);
        let is_live = layouts.node(NodeId(from)).is_some() && !layouts.is_dead(NodeId(from));
        let future = Revocations::first_generation_for_layout(layouts.newest().version() + 1);
        let forged = node_revocation(ANCHOR, if is_live { future } else { 1 });
        node.removal.on_announcement(NodeId(from), &forged, layouts);
        self.execute_actions(id);
    }

    fn restart(&mut self, id: u64) {
        self.disconnect_all(id);
        self.record_history(id);
        let certificate = self.certificate(id);
        let node = self.node(id);
        let is_saved = !node.removal.is_saving() && !node.removal.has_save_failed();
        let stays_removed = is_saved && node.removal.is_removed(&certificate);
        node.removal = Removal::new(&node.disk.list, &node.disk.notices);
        node.enforced = node.disk.list.clone();
        node.running_save = None;
        node.unconfirmed.clear();
        node.requests = 0;
        self.check_decommission(id, true);
        let is_removed = matches!(self.node(id).removal.state(), DecommissionState::Removed(_));
        assert!(is_removed || !stays_removed, "node {id} forgot its removal");
    }

    /// Only members lose disks. A former member would forget its removal.
    fn lose_disk(&mut self, id: u64) {
        if id == ANCHOR || !self.is_member(id) {
            return;
        }
        let node = self.node(id);
        node.disk = Disk {
            is_waiting: true,
            ..Disk::default()
        };
        node.removal = Removal::default();
        self.restart(id);
    }

    fn isolate(&mut self, id: u64) {
        self.isolated.insert(id);
        self.disconnect_all(id);
    }
}

fn replica_message(request: ReplicaRequest) -> Message {
    Message::Replica(RequestId(1), Header::default(), request)
}
