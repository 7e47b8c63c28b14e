//! Members on a simulated network, in virtual time, determined by one seed.
//!
//! The network behaves as the server does. Packets go over connections. A node dials every address
//! that it knows. A node that is silent for 800 ms loses its connections. Once it is reachable
//! again, it is connected again a moment later.
#![allow(dead_code, unreachable_pub, missing_docs)]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_gossip::{Gossip, Identity, Input, Member, Output, PACKET_MAX, State};
use quorate_ring::NodeId;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// How often connections are checked.
const TICK: Duration = Duration::from_millis(200);
/// Connections are lost after this much silence.
const SILENCE_MAX: Duration = Duration::from_millis(800);

pub const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

pub const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub struct Host {
    /// `None` while the process does not run.
    pub gossip: Option<Gossip>,
    pub address: String,
    /// The addresses that it knows without gossip: from the layout, or from seeds.
    known_addresses: BTreeMap<NodeId, String>,
    generation: u64,
    stopped: Option<(Duration, Duration)>,
    /// Whether its process was ever paused.
    was_stopped: bool,
    inbox: Vec<(NodeId, Vec<u8>)>,
    contacts: BTreeSet<NodeId>,
    asked: BTreeSet<NodeId>,
    /// The addresses of other nodes that it knows by gossip.
    learned_addresses: BTreeMap<NodeId, String>,
    wake_at: Option<Duration>,
}

pub struct Network {
    pub now: Duration,
    /// Percentage of packets that are lost.
    pub loss_percent: u32,
    /// Latency in one direction, in milliseconds.
    pub delay_ms: std::ops::Range<u64>,
    pub hosts: BTreeMap<NodeId, Host>,
    cuts: BTreeSet<(NodeId, NodeId)>,
    packets: BTreeMap<(Duration, u64), (NodeId, NodeId, Vec<u8>)>,
    next_tick: Duration,
    count: u64,
    rng: SmallRng,
    /// Members that another member wrongly declared down: they ran, were reachable, and had never
    /// been paused. Each entry has the member, the one that declared it down, and the time.
    pub false_positives: Vec<(NodeId, NodeId, Duration)>,
    /// Each member that has reported a suspicion, with the suspect.
    pub suspected: BTreeSet<(u64, u64)>,
    reported_down: BTreeSet<(NodeId, NodeId, u64)>,
    /// A checksum of everything that was sent, to compare two runs.
    pub trace: u64,
}

impl Network {
    /// Members 1 to `count`. Each knows the addresses of all.
    pub fn new(count: u64, seed: u64) -> Network {
        let mut network = Network::empty(seed);
        let known_addresses: BTreeMap<NodeId, String> =
            (1..=count).map(|n| (NodeId(n), address(n, 0))).collect();
        for node in 1..=count {
            network.add(NodeId(node), address(node, 0), known_addresses.clone());
        }
        network
    }

    pub fn empty(seed: u64) -> Network {
        Network {
            now: Duration::ZERO,
            loss_percent: 0,
            delay_ms: 1..5,
            hosts: BTreeMap::new(),
            cuts: BTreeSet::new(),
            packets: BTreeMap::new(),
            next_tick: Duration::ZERO,
            count: 0,
            rng: SmallRng::seed_from_u64(seed),
            false_positives: Vec::new(),
            reported_down: BTreeSet::new(),
            suspected: BTreeSet::new(),
            trace: 0,
        }
    }

    /// Adds a member that knows these addresses.
    pub fn add(
        &mut self,
        node: NodeId,
        address: String,
        known_addresses: BTreeMap<NodeId, String>,
    ) {
        let host = Host {
            gossip: None,
            address: address.clone(),
            known_addresses,
            generation: 0,
            stopped: None,
            was_stopped: false,
            inbox: Vec::new(),
            contacts: BTreeSet::new(),
            asked: BTreeSet::new(),
            learned_addresses: BTreeMap::new(),
            wake_at: None,
        };
        self.hosts.insert(node, host);
        self.start(node, address, 1);
    }

    /// Starts the process of a node that does not run.
    pub fn start(&mut self, node: NodeId, address: String, generation: u64) {
        let seed = self.rng.random();
        let host = self.hosts.get_mut(&node).unwrap();
        assert!(host.gossip.is_none());
        let identity = Identity {
            node,
            generation,
            name: format!("node-{}", node.0),
            quic: address.clone(),
            http: address.clone(),
        };
        host.generation = generation;
        host.address = address;
        let gossip = Gossip::new(identity, seed);
        host.wake_at = gossip.wake_at();
        host.gossip = Some(gossip);
        host.learned_addresses.clear();
        host.contacts.clear();
        host.inbox.clear();
    }

    pub fn kill(&mut self, node: NodeId) {
        self.hosts.get_mut(&node).unwrap().gossip = None;
    }

    /// Pauses the node's process for this time.
    pub fn stop(&mut self, node: NodeId, time: Duration) {
        let host = self.hosts.get_mut(&node).unwrap();
        host.stopped = Some((self.now, self.now + time));
        host.was_stopped = true;
    }

    /// Cuts every connection between these nodes and all others.
    pub fn isolate(&mut self, some: &[u64]) {
        let is_some = |node: &NodeId| some.contains(&node.0);
        for a in self.hosts.keys().filter(|n| is_some(n)) {
            for b in self.hosts.keys().filter(|n| !is_some(n)) {
                self.cuts.extend([(*a, *b), (*b, *a)]);
            }
        }
    }

    pub fn cut(&mut self, a: u64, b: u64) {
        let a = NodeId(a);
        let b = NodeId(b);
        self.cuts.extend([(a, b), (b, a)]);
    }

    pub fn heal(&mut self) {
        self.cuts.clear();
    }

    pub fn gossip(&self, node: u64) -> &Gossip {
        self.hosts[&NodeId(node)].gossip.as_ref().expect("it runs")
    }

    pub fn input(&mut self, node: u64, input: Input<'_>) {
        self.handle(NodeId(node), input);
    }

    /// One member's view of another. `None` if it does not know the other.
    pub fn belief(&self, node: u64, of: u64) -> Option<State> {
        let mut members = self.gossip(node).members();
        let found = members.find(|member| member.identity.node == NodeId(of));
        found.map(|member| member.state)
    }

    /// Whether every running member believes that all other running members are alive, and that all
    /// others are down or unknown.
    pub fn agrees(&self) -> bool {
        let running = self.hosts.iter().filter(|(_, host)| host.gossip.is_some());
        running.map(|(node, _)| node.0).all(|node| {
            self.hosts.iter().all(|(other, host)| {
                let belief = (other.0 != node).then(|| self.belief(node, other.0));
                match (belief, host.gossip.is_some()) {
                    (None, _) => true,
                    (Some(belief), true) => belief == Some(State::Alive),
                    (Some(belief), false) => matches!(belief, Some(State::Down) | None),
                }
            })
        })
    }

    /// Runs until the condition holds and returns the time that took. Returns `None` if the
    /// condition does not hold within `bound`.
    pub fn until(&mut self, bound: Duration, is: impl Fn(&Network) -> bool) -> Option<Duration> {
        let began = self.now;
        while !is(self) {
            if self.now >= began + bound {
                return None;
            }
            self.run(millis(50));
        }
        Some(self.now - began)
    }

    pub fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(next) = self.next().filter(|next| *next <= end) {
            self.now = next.max(self.now);
            self.step();
        }
        self.now = end;
    }

    fn is_stopped(&self, node: NodeId) -> bool {
        let stopped = self.hosts[&node].stopped;
        stopped.is_some_and(|(_, until)| self.now < until)
    }

    fn next(&self) -> Option<Duration> {
        let wakes = self.hosts.values().filter_map(|host| {
            let at = host.gossip.is_some().then_some(host.wake_at?)?;
            Some(host.stopped.map_or(at, |(_, until)| at.max(until)))
        });
        let packet = self.packets.keys().next().map(|(at, _)| *at);
        wakes.chain(packet).chain([self.next_tick]).min()
    }

    fn step(&mut self) {
        if self.next_tick <= self.now {
            self.next_tick = self.now + TICK;
            self.connect();
        }
        while let Some(first) = self.packets.first_entry()
            && first.key().0 <= self.now
        {
            let (from, to, packet) = first.remove();
            if self.is_stopped(to) {
                self.hosts.get_mut(&to).unwrap().inbox.push((from, packet));
            } else if self.hosts[&to].gossip.is_some() {
                self.handle(to, Input::Packet(from, &packet));
            }
        }
        for node in self.hosts.keys().copied().collect::<Vec<_>>() {
            if self.is_stopped(node) {
                continue;
            }
            // Fire timers before the packets that wait in the socket are read, because that is the
            // worse order.
            if self.hosts[&node].wake_at.is_some_and(|at| at <= self.now) {
                self.handle(node, Input::Wake);
            }
            if self.hosts[&node].inbox.is_empty() {
                continue;
            }
            let inbox = std::mem::take(&mut self.hosts.get_mut(&node).unwrap().inbox);
            for (from, packet) in inbox {
                self.handle(node, Input::Packet(from, &packet));
            }
        }
    }

    fn handle(&mut self, node: NodeId, input: Input<'_>) {
        let host = self.hosts.get_mut(&node).unwrap();
        let Some(gossip) = &mut host.gossip else {
            return;
        };
        let mut out = Vec::new();
        gossip.handle(self.now, input, &mut out);
        host.wake_at = gossip.wake_at();
        assert!(host.wake_at.is_none_or(|at| at > self.now));
        for output in out {
            match output {
                Output::Send(to, packet) => {
                    assert!(packet.len() <= PACKET_MAX, "{} bytes", packet.len());
                    for byte in packet.iter() {
                        let mixed = self.trace.rotate_left(5) ^ u64::from(*byte);
                        self.trace = mixed.wrapping_mul(0x517c_c1b7_2722_0a95);
                    }
                    let is_lost = self.rng.random_range(0..100) < self.loss_percent;
                    if is_lost || !self.hosts[&node].contacts.contains(&to) {
                        continue;
                    }
                    self.count += 1;
                    let delay = millis(self.rng.random_range(self.delay_ms.clone()));
                    let at = (self.now + delay, self.count);
                    self.packets.insert(at, (node, to, packet.to_vec()));
                }
                Output::Suspected(other) => _ = self.suspected.insert((node.0, other.0)),
                Output::Changed => self.check_reports(node),
                Output::RequestLayout(other) => {
                    self.hosts.get_mut(&node).unwrap().asked.insert(other);
                }
            }
        }
    }

    /// The nodes from which this member requested layouts.
    pub fn asked(&self, node: u64) -> &BTreeSet<NodeId> {
        &self.hosts[&NodeId(node)].asked
    }

    fn check_reports(&mut self, by: NodeId) {
        let gossip = self.hosts[&by].gossip.as_ref().unwrap();
        let members: Vec<Member> = gossip.members().collect();
        let learned_addresses = members
            .iter()
            .filter(|m| !m.identity.quic.is_empty())
            .map(|m| (m.identity.node, m.identity.quic.clone()));
        self.hosts.get_mut(&by).unwrap().learned_addresses = learned_addresses.collect();
        for member in members.iter().filter(|m| m.state == State::Down) {
            let node = member.identity.node;
            let host = &self.hosts[&node];
            let is_wrong = host.gossip.is_some()
                && !host.was_stopped
                && self.cuts.is_empty()
                && host.generation <= member.identity.generation;
            let belief = (by, node, member.identity.generation);
            if self.reported_down.insert(belief) && is_wrong {
                self.false_positives.push((node, by, self.now));
            }
        }
    }

    /// Updates which nodes are connected.
    fn connect(&mut self) {
        let nodes: Vec<NodeId> = self.hosts.keys().copied().collect();
        let is_silent = |node: &NodeId| {
            let stopped = self.hosts[node].stopped;
            stopped.is_some_and(|(since, until)| {
                self.now >= since + SILENCE_MAX && self.now < until + TICK
            })
        };
        let silent: BTreeSet<NodeId> = nodes.iter().copied().filter(is_silent).collect();
        for a in &nodes {
            if self.hosts[a].gossip.is_none() || self.is_stopped(*a) {
                continue;
            }
            let is_near = |b: &NodeId| {
                b != a
                    && self.hosts[b].gossip.is_some()
                    && !self.cuts.contains(&(*a, *b))
                    && !silent.contains(a)
                    && !silent.contains(b)
                    && (self.finds(*a, *b) || self.finds(*b, *a))
            };
            let contacts: BTreeSet<NodeId> = nodes.iter().copied().filter(is_near).collect();
            if contacts != self.hosts[a].contacts {
                self.hosts.get_mut(a).unwrap().contacts = contacts.clone();
                self.handle(*a, Input::Contacts(contacts));
            }
        }
    }

    /// Whether node `a` knows the present address of node `b`.
    fn finds(&self, a: NodeId, b: NodeId) -> bool {
        let a = &self.hosts[&a];
        a.learned_addresses.get(&b).or(a.known_addresses.get(&b)) == Some(&self.hosts[&b].address)
    }
}

pub fn address(node: u64, generation: u64) -> String {
    format!("10.0.{generation}.{node}:7400")
}
