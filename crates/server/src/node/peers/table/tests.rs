//! Runs a [`PeerTable`] in virtual time, against a model of the network and of the sans-I/O node.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use quorate_protocol::{Header, Request};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const SEEDS: u64 = 20;
const STEPS: usize = 3_000;
const STEP: Duration = Duration::from_millis(10);

/// Nodes 0 to 2 are monitored, and the others are idle. Nodes 2 and 5 are behind a slow link.
const NODES: u64 = 6;
const ROUND_TRIPS_MS: [u64; 3] = [10, 50, 1_000];

/// Longer than any run, so that no request ends without its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3_600);

#[derive(Clone)]
struct Path {
    id: ConnectionId,
    packets: Rc<Cell<u64>>,
    rtt: Duration,
}

impl PathStats for Path {
    fn received_packets(&self) -> u64 {
        self.packets.get()
    }

    fn rtt(&self) -> Duration {
        self.rtt
    }
}

struct Connection {
    node: NodeId,
    path: Path,
    /// When the peer's next packets arrive, and which request each responds to.
    replies: VecDeque<(Time, Option<RequestId>)>,
    /// Whether the connection loses all packets.
    is_cut: bool,
    /// Whether a check has run since the cut, so that no earlier packet looks like a reply.
    is_settled: bool,
    /// When the table must have given the connection up.
    deadline: Option<Time>,
}

impl Connection {
    fn transmit(&mut self, now: Time, request: Option<RequestId>) {
        if !self.is_cut {
            self.replies.push_back((now.after(self.path.rtt), request));
        }
    }

    fn start_deadline(&mut self, now: Time) {
        let timeout = Timers::LAN.max_idle.max(3 * self.path.rtt);
        let deadline = now.after(timeout + Timers::LAN.keep_alive + STEP);
        self.deadline.get_or_insert(deadline);
    }

    /// The table has a reason to expect a packet.
    fn expect_packet(&mut self, now: Time) {
        if self.is_settled {
            self.start_deadline(now);
        }
    }
}

struct World {
    table: PeerTable<Path>,
    monitored: BTreeSet<NodeId>,
    now: Time,
    check_at: Time,
    connections: BTreeMap<ConnectionId, Connection>,
    /// The peers that the sans-I/O node considers up, with their connections.
    up: BTreeMap<NodeId, ConnectionId>,
    last_id: u64,
    pings: usize,
    timeouts: usize,
    replacements: usize,
}

impl World {
    fn new() -> World {
        World {
            table: PeerTable::new(),
            monitored: (0..NODES / 2).map(NodeId).collect(),
            now: Time::default(),
            check_at: Time::default(),
            connections: BTreeMap::new(),
            up: BTreeMap::new(),
            last_id: 0,
            pings: 0,
            timeouts: 0,
            replacements: 0,
        }
    }

    /// Opens a connection whose hello has not arrived yet.
    fn open(&mut self, direction: Direction) -> ConnectionId {
        self.last_id += 1;
        let id = ConnectionId(self.last_id);
        let node = direction.node().expect("the model has no clients");
        let path = Path {
            id,
            packets: Rc::new(Cell::new(1)),
            rtt: Duration::from_millis(ROUND_TRIPS_MS[node.0 as usize % 3]),
        };
        self.table.open(self.now, id, direction, path.clone());
        let connection = Connection {
            node,
            path,
            replies: VecDeque::new(),
            is_cut: false,
            is_settled: false,
            deadline: None,
        };
        self.connections.insert(id, connection);
        self.execute_actions();
        id
    }

    fn connect(&mut self, direction: Direction) -> ConnectionId {
        let id = self.open(direction);
        assert_eq!(self.table.on_hello(self.now, id, |_| true), Ok(()));
        self.execute_actions();
        id
    }

    /// Makes the open connections with a node lose all packets. New ones work.
    fn cut(&mut self, node: NodeId) {
        for (id, connection) in &mut self.connections {
            if connection.node == node {
                connection.is_cut = true;
                connection.replies.clear();
                if self.monitored.contains(&node) && self.up.get(&node) == Some(id) {
                    connection.start_deadline(self.now);
                }
            }
        }
    }

    fn send_request(&mut self, node: NodeId) {
        self.last_id += 1;
        let request = RequestId(self.last_id);
        let message = Message::Request(request, Header::default(), Request::Describe);
        self.table
            .on_send(self.now, node, &message, &self.monitored, REQUEST_TIMEOUT);
        if let Some(id) = self.up.get(&node) {
            let connection = self.connections.get_mut(id).unwrap();
            connection.transmit(self.now, Some(request));
            connection.expect_packet(self.now);
        }
    }

    fn expect_packets(&mut self, node: NodeId) {
        for connection in self.connections.values_mut() {
            if connection.node == node {
                connection.expect_packet(self.now);
            }
        }
    }

    /// Pauses the thread. That time must not count against any peer.
    fn stall(&mut self, duration: Duration) {
        self.now = self.now.after(duration);
        for connection in self.connections.values_mut() {
            connection.deadline = connection.deadline.map(|at| at.after(duration));
        }
    }

    /// Advances the time. The check comes before the packets, the worse order after a stall.
    fn step(&mut self) {
        self.now = self.now.after(STEP);
        let now = self.now;
        if self.check_at <= now {
            let late = now.since(self.check_at);
            self.check_at = self.table.check(now, late, &self.monitored);
            assert!(self.check_at <= now.after(Timers::LAN.keep_alive));
            for connection in self.connections.values_mut() {
                connection.is_settled = connection.is_cut;
            }
            self.execute_actions();
        }
        for (id, connection) in &mut self.connections {
            assert!(
                connection.deadline.is_none_or(|at| now <= at),
                "silent connection {id:?} is still open"
            );
            while let Some((_, request)) = connection.replies.pop_front_if(|(at, _)| *at <= now) {
                connection.path.packets.update(|packets| packets + 1);
                if let Some(request) = request {
                    self.table.on_frames(now, *id);
                    self.table.on_response(*id, request);
                }
            }
        }
    }

    fn run_for(&mut self, duration: Duration) {
        let until = self.now.after(duration);
        while self.now < until {
            self.step();
        }
    }

    fn random_event(&mut self, rng: &mut StdRng) {
        let node = NodeId(rng.random_range(0..NODES));
        match rng.random_range(0..200) {
            0..4 => _ = self.connect(Direction::Dialled(node)),
            4..6 => _ = self.connect(inbound(node)),
            6..8 => self.cut(node),
            8..16 => self.send_request(node),
            16 => {
                self.table.probe(self.now, node);
                self.expect_packets(node);
            }
            // The transport reports the end of any connection, even of one that is removed.
            17..20 => {
                let id = ConnectionId(self.last_id.saturating_sub(rng.random_range(0..10)));
                self.table.remove(self.now, id, &CloseReason::Restarted);
            }
            20 => self.table.close_dialled(self.now, node, "address changed"),
            21 => self.stall(STEP * rng.random_range(40..400)),
            _ => {}
        }
        self.execute_actions();
    }

    fn execute_actions(&mut self) {
        for action in self.table.take_actions() {
            match action {
                Action::Ping(path) => {
                    self.pings += 1;
                    let connection = self.connections.get_mut(&path.id).unwrap();
                    connection.transmit(self.now, None);
                }
                Action::Close(path, reason) if reason == CloseReason::Silent.to_string() => {
                    self.timeouts += 1;
                    let is_cut = self.connections[&path.id].is_cut;
                    assert!(is_cut, "working connection {:?} timed out", path.id);
                }
                Action::Close(..) => {}
                Action::Up(node, path) => {
                    assert_eq!(self.up.insert(node, path.id), None, "{node} is already up");
                }
                Action::Down(node, _) => {
                    self.lose_outbound(node);
                    self.expect_packets(node);
                }
                Action::Replaced(node) => {
                    self.replacements += 1;
                    self.lose_outbound(node);
                }
                Action::InboundLost(id) => assert!(self.connections.remove(&id).is_some()),
                Action::ClientLost(_) => unreachable!("the model has no clients"),
            }
        }
        assert_eq!(self.up, self.table.all_dialled().collect());
    }

    fn lose_outbound(&mut self, node: NodeId) {
        let id = self.up.remove(&node).expect("only an up peer goes down");
        self.connections.remove(&id);
    }

    /// A peer with inbound connections gets its responses on one of them.
    fn check_responses(&self) {
        for node in (0..NODES).map(NodeId) {
            let open: Vec<ConnectionId> = self
                .connections
                .iter()
                .filter(|(id, it)| it.node == node && self.up.get(&node) != Some(id))
                .map(|(id, _)| *id)
                .collect();
            match self.table.accepted(node) {
                Some(id) => assert!(open.contains(&id)),
                None => assert_eq!(open, []),
            }
        }
    }
}

fn inbound(node: NodeId) -> Direction {
    Direction::Accepted(Identity::Node(node.0))
}

#[test]
fn only_silent_peers_time_out_and_up_alternates_with_down() {
    let mut timeouts = 0;
    let mut replacements = 0;
    for seed in 0..SEEDS {
        // The test harness shows this only after a failure.
        eprintln!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut world = World::new();
        for _ in 0..STEPS {
            world.step();
            world.random_event(&mut rng);
            world.check_responses();
        }
        timeouts += world.timeouts;
        replacements += world.replacements;
    }
    assert!(timeouts > 100, "only {timeouts} timeouts");
    assert!(replacements > 100, "only {replacements} replacements");
}

#[test]
fn an_idle_connection_carries_no_packets_and_survives_a_cut() {
    let idle = NodeId(3);
    let mut world = World::new();
    world.connect(Direction::Dialled(idle));
    world.send_request(idle);
    world.run_for(Duration::from_secs(1));
    world.pings = 0;
    world.cut(idle);
    world.run_for(Duration::from_secs(10));
    assert_eq!(world.pings, 0);
    assert!(world.table.is_up(idle));

    world.send_request(idle);
    world.run_for(Timers::LAN.max_idle - STEP);
    assert!(world.table.is_up(idle));
    world.step();
    assert!(!world.table.is_up(idle));
}

#[test]
fn both_connections_of_a_silent_peer_time_out_together() {
    let peer = NodeId(0);
    let mut world = World::new();
    world.connect(Direction::Dialled(peer));
    world.connect(inbound(peer));
    world.run_for(Duration::from_secs(1));
    world.cut(peer);
    while world.table.is_up(peer) {
        assert!(world.table.accepted(peer).is_some());
        world.step();
    }
    assert_eq!(world.table.accepted(peer), None);
}

#[test]
fn a_peer_is_up_only_after_its_first_hello_and_if_it_is_in_the_roster() {
    let peer = NodeId(0);
    let mut world = World::new();
    let id = world.open(Direction::Dialled(peer));
    assert!(!world.table.is_up(peer));
    assert_eq!(world.table.on_hello(world.now, id, |_| false), Ok(()));
    assert!(matches!(
        world.table.take_actions()[..],
        [Action::Close(..)]
    ));

    let id = world.connect(Direction::Dialled(peer));
    assert!(world.table.is_up(peer));
    assert!(world.table.on_hello(world.now, id, |_| true).is_err());
}

#[test]
fn a_process_stall_closes_only_the_connections_to_monitored_peers() {
    let [monitored, idle] = [NodeId(0), NodeId(3)];
    let mut world = World::new();
    world.connect(Direction::Dialled(monitored));
    world.connect(Direction::Dialled(idle));
    world.table.on_process_stall(world.now, &world.monitored);
    world.execute_actions();
    assert_eq!(world.up.keys().collect::<Vec<_>>(), [&idle]);
}
