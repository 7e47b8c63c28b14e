//! Network emulation for a cluster on one machine, like Linux's `netem`: delay, packet loss,
//! partitions, bandwidth limits, and byte counters.
//!
//! The shaper is a UDP relay in user space. It needs no privileges and affects no other process.
//! Each node listens on a private port. The shaper listens on the node's public port (the front).
//! For each ordered pair of nodes, the shaper has one more socket (a back). It forwards the first
//! node's packets from there to the second node's private port. So the shaper knows the sender and
//! the receiver of each packet:
//!
//! ```text
//!   node 1 --> [front of 2] ==> [back of 1 at 2] --> node 2
//!   node 1 <-- [front of 2] <== [back of 1 at 2] <-- node 2
//! ```
//!
//! Each direction is a separate [`Link`]. HTTP does not pass through the shaper.
//!
//! Packets of native clients pass through it too. The shaper places a client beside the node that
//! it contacts first. The client then shares that node's links to the other nodes.
//!
//! ```
//! use std::time::Duration;
//! use quorate_shaper::{Link, Network, Node};
//!
//! let node = |region: &str, public_address: &str, listen_address: &str| Node {
//!     region: region.into(),
//!     public_address: public_address.parse().unwrap(),
//!     listen_address: listen_address.parse().unwrap(),
//! };
//! let nodes = [
//!     node("eu", "127.0.0.1:0", "127.0.0.1:7411"),
//!     node("us", "127.0.0.1:0", "127.0.0.1:7412"),
//! ];
//! let network = Network::start(&nodes, 1)?;
//! let delay = Duration::from_millis(45);
//! network.set_regions("eu", "us", Link { delay, ..Link::default() });
//! assert_eq!(network.bytes_between("eu", "us"), 0);
//! # Ok::<(), std::io::Error>(())
//! ```

mod pipe;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use socket2::SockRef;

use pipe::Pipe;

/// How long a thread waits for a packet before it checks for shutdown.
const RECEIVE_TIMEOUT: Duration = Duration::from_millis(50);
/// The size of the shaper's socket buffers. It matches that of the nodes, so that the shaper drops
/// no burst that a node could absorb.
const SOCKET_BUFFER: usize = 4 << 20;
/// The maximum number of delayed packets per socket. Further packets are lost, as in a router whose
/// queue is full.
const DELAYED_PACKETS_MAX: usize = 20_000;
/// The idle timeout for a client's route to a node. A connected client sends packets more often.
const SILENT_MAX: Duration = Duration::from_secs(if cfg!(test) { 2 } else { 30 });

/// The network conditions from one node to another.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Link {
    /// Whether all packets are lost.
    pub cut: bool,
    /// The probability that a packet is lost, from 0 to 1.
    pub loss: f64,
    /// The minimum delay of each packet.
    pub delay: Duration,
    /// The maximum additional, random delay. Packets can overtake each other because of it.
    pub jitter: Duration,
    /// Whether packets arrive in the order in which they were sent, despite the jitter.
    pub in_order: bool,
    /// The rate limit for UDP payload, per connection. `None` sets no limit. Two nodes have two
    /// connections, because each dials the other.
    pub bytes_per_second: Option<u32>,
}

/// A typical one-way delay between two regions. `eu`, `us` and `ap` have the delays of real data
/// centres, and all other pairs have 50 ms.
#[must_use]
pub fn typical_delay(one: &str, other: &str) -> Duration {
    Duration::from_millis(match (one.min(other), one.max(other)) {
        ("eu", "us") => 45,
        ("ap", "us") => 75,
        ("ap", "eu") => 110,
        _ => 50,
    })
}

/// A node of the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Node {
    /// The node's region.
    pub region: String,
    /// Where other nodes and clients send their packets. The shaper listens there.
    pub public_address: SocketAddr,
    /// The node's private address, which it also sends from.
    pub listen_address: SocketAddr,
}

/// The node numbers of a link's sender and receiver, counted from 1.
type Pair = (u16, u16);

#[derive(Debug, Default)]
struct Shared {
    /// The configured link conditions. Any other link has no delay, loss or rate limit.
    links: Mutex<BTreeMap<Pair, Link>>,
    /// For each client: the node whose links it shares, and its number of routes.
    clients: Mutex<BTreeMap<SocketAddr, (u16, usize)>>,
    /// The node whose links new clients share. 0 means the node that a client contacts first.
    place_of_clients: AtomicU16,
    /// The threads that relay responses to clients.
    client_threads: Mutex<Vec<JoinHandle<()>>>,
    ended: AtomicBool,
    forwarded: AtomicU64,
    lost: AtomicU64,
    /// The number of bytes that each link has carried.
    carried: Mutex<BTreeMap<Pair, u64>>,
}

impl Shared {
    fn link(&self, pair: Pair) -> Link {
        let links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        links.get(&pair).copied().unwrap_or_default()
    }

    fn carried(&self) -> MutexGuard<'_, BTreeMap<Pair, u64>> {
        self.carried.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn clients(&self) -> MutexGuard<'_, BTreeMap<SocketAddr, (u16, usize)>> {
        self.clients.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a new route for a client, and returns the node whose links the client shares.
    fn register_route(&self, client: SocketAddr, contacted: u16) -> u16 {
        let place = match self.place_of_clients.load(Ordering::Relaxed) {
            0 => contacted,
            place => place,
        };
        let mut clients = self.clients();
        let (place, routes) = clients.entry(client).or_insert((place, 0));
        *routes += 1;
        *place
    }

    /// Removes a route of a client. A client without routes is forgotten, because another client
    /// may get its port.
    fn remove_route(&self, client: SocketAddr) {
        let mut clients = self.clients();
        if let Some((_, routes)) = clients.get_mut(&client) {
            *routes -= 1;
            if *routes == 0 {
                clients.remove(&client);
            }
        }
    }

    fn client_threads(&self) -> MutexGuard<'_, Vec<JoinHandle<()>>> {
        let threads = self.client_threads.lock();
        threads.unwrap_or_else(PoisonError::into_inner)
    }
}

/// The running shaper. Dropping it ends all traffic between the nodes.
#[derive(Debug)]
pub struct Network {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    regions: Vec<String>,
}

impl Network {
    /// Starts the shaper for these nodes, initially without delay or loss. `seed` determines which
    /// packets are dropped.
    ///
    /// # Errors
    /// If a socket cannot be opened, for example because a node already listens on the shaper's
    /// port.
    pub fn start(nodes: &[Node], seed: u64) -> io::Result<Network> {
        let shared = Arc::new(Shared::default());
        let mut entries = Vec::new();
        for (to, node) in (1..).zip(nodes) {
            let front = socket(node.public_address)?;
            let mut routes = BTreeMap::new();
            for (from, sender) in (1..).zip(nodes).filter(|(from, _)| *from != to) {
                let back = socket(ANY_PORT)?;
                let outbound = Route {
                    pair: (from, to),
                    exit: Arc::clone(&back),
                    to: node.listen_address,
                };
                let inbound = Route {
                    pair: (to, from),
                    exit: Arc::clone(&front),
                    to: sender.listen_address,
                };
                routes.insert(sender.listen_address, outbound);
                entries.push((back, BTreeMap::from([(node.listen_address, inbound)]), None));
            }
            entries.push((front, routes, Some((to, node.listen_address))));
        }
        let entries = entries.into_iter().enumerate();
        let threads = entries.map(|(index, (entry, routes, node))| {
            let shared = Arc::clone(&shared);
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            rng.set_stream(index as u64);
            thread::spawn(move || forward(&shared, &entry, routes, node, &mut rng))
        });
        Ok(Network {
            threads: threads.collect(),
            shared,
            regions: nodes.iter().map(|node| node.region.clone()).collect(),
        })
    }

    /// Sets the link conditions from one node to another.
    pub fn set(&self, from: u16, to: u16, link: Link) {
        let mut links = self.links();
        links.insert((from, to), link);
    }

    /// All pairs of nodes of two regions, in both directions.
    fn pairs(&self, one: &str, other: &str) -> impl Iterator<Item = Pair> {
        let nodes_in = |region: &str| -> Vec<u16> {
            let nodes = (1..).zip(&self.regions).filter(|(_, name)| *name == region);
            nodes.map(|(number, _)| number).collect()
        };
        let ones = nodes_in(one);
        let others = nodes_in(other);
        let pairs = ones.into_iter().flat_map(move |one| {
            others
                .clone()
                .into_iter()
                .flat_map(move |other| [(one, other), (other, one)])
        });
        pairs.filter(|(from, to)| from != to)
    }

    /// Sets the link conditions between two different regions, in both directions.
    pub fn set_regions(&self, one: &str, other: &str, link: Link) {
        let mut links = self.links();
        links.extend(self.pairs(one, other).map(|pair| (pair, link)));
    }

    /// Places new clients at the network location of node `beside`, so that their traffic has that
    /// node's link conditions. By default, a client is located at the first node it contacts.
    pub fn place_clients(&self, beside: u16) {
        let place = &self.shared.place_of_clients;
        place.store(beside, Ordering::Relaxed);
    }

    /// Removes all delay, loss, cuts and rate limits. Packets that are already delayed still
    /// arrive.
    pub fn heal(&self) {
        self.links().clear();
    }

    /// Returns the number of packets forwarded, and the number deliberately dropped.
    #[must_use]
    pub fn counts(&self) -> (u64, u64) {
        let forwarded = self.shared.forwarded.load(Ordering::Relaxed);
        let lost = self.shared.lost.load(Ordering::Relaxed);
        (forwarded, lost)
    }

    /// The bytes of UDP payload forwarded between two different regions, in both directions.
    #[must_use]
    pub fn bytes_between(&self, one: &str, other: &str) -> u64 {
        let carried = self.shared.carried();
        let pairs = self.pairs(one, other);
        pairs.filter_map(|pair| carried.get(&pair)).sum()
    }

    fn links(&self) -> MutexGuard<'_, BTreeMap<Pair, Link>> {
        let links = self.shared.links.lock();
        links.unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.shared.ended.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            // Ignore a panic of the thread, because its message has been printed.
            let _ = thread.join();
        }
        // Join these threads last. No new ones can start now, because the threads that start them
        // have ended.
        for thread in self.shared.client_threads().drain(..) {
            let _ = thread.join();
        }
    }
}

const ANY_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

fn socket(address: SocketAddr) -> io::Result<Arc<UdpSocket>> {
    let socket = UdpSocket::bind(address)?;
    // Best effort: the operating system may cap the buffer sizes.
    let _ = SockRef::from(&socket).set_recv_buffer_size(SOCKET_BUFFER);
    let _ = SockRef::from(&socket).set_send_buffer_size(SOCKET_BUFFER);
    Ok(Arc::new(socket))
}

/// The route for the packets of one sender.
#[derive(Debug)]
struct Route {
    pair: Pair,
    exit: Arc<UdpSocket>,
    to: SocketAddr,
}

/// A delayed packet: its due time, its sequence number, its sender, and its bytes.
type DelayedPacket = (Instant, u64, SocketAddr, Vec<u8>);

/// Creates the routes between a client and a node, in both directions, after the client's first
/// packet has arrived at the node's public port.
fn add_client(
    shared: &Arc<Shared>,
    client: SocketAddr,
    node: u16,
    address: SocketAddr,
    front: &Arc<UdpSocket>,
    rng: &mut ChaCha8Rng,
) -> io::Result<Route> {
    let place = shared.register_route(client, node);
    let back = socket(ANY_PORT)?;
    let inbound = Route {
        pair: (node, place),
        exit: Arc::clone(front),
        to: client,
    };
    let mut rng = ChaCha8Rng::from_rng(rng);
    let entry = Arc::clone(&back);
    let thread_shared = Arc::clone(shared);
    let routes = BTreeMap::from([(address, inbound)]);
    let thread = thread::Builder::new()
        .spawn(move || forward(&thread_shared, &entry, routes, None, &mut rng))?;
    let mut threads = shared.client_threads();
    threads.retain(|thread| !thread.is_finished());
    threads.push(thread);
    Ok(Route {
        pair: (place, node),
        exit: back,
        to: address,
    })
}

/// Forwards the packets that arrive at one socket, until the shaper stops or no other thread uses
/// the socket. `node` is set if the socket is a node's public port, which also accepts clients.
fn forward(
    shared: &Arc<Shared>,
    entry: &Arc<UdpSocket>,
    mut routes: BTreeMap<SocketAddr, Route>,
    node: Option<(u16, SocketAddr)>,
    rng: &mut ChaCha8Rng,
) {
    // The time of each client's last packet, to find clients that have gone silent.
    let mut last_packet: BTreeMap<SocketAddr, Instant> = BTreeMap::new();
    let mut next_check = Instant::now() + SILENT_MAX;
    let mut buffer = vec![0; 1 << 16];
    // A min-heap by due time. Ties are broken by arrival order.
    let mut delayed: BinaryHeap<Reverse<DelayedPacket>> = BinaryHeap::new();
    let mut pipes: BTreeMap<SocketAddr, Pipe> = BTreeMap::new();
    let mut count = 0;
    while !shared.ended.load(Ordering::Relaxed) {
        let now = Instant::now();
        while let Some(Reverse((due, _, _, _))) = delayed.peek()
            && *due <= now
        {
            let Reverse((_, _, from, packet)) = delayed.pop().expect("there is one");
            if let Some(route) = routes.get(&from) {
                send(route, &packet);
            }
        }
        if node.is_none() && Arc::strong_count(entry) == 1 {
            return;
        }
        if next_check <= now {
            next_check = now + SILENT_MAX / 10;
            last_packet.retain(|client, last| {
                let is_silent = now - *last > SILENT_MAX;
                if is_silent {
                    // Removing the route also stops the thread that relays responses to this
                    // client.
                    routes.remove(client);
                    pipes.remove(client);
                    shared.remove_route(*client);
                }
                !is_silent
            });
        }
        let timeout = delayed
            .peek()
            .map_or(RECEIVE_TIMEOUT, |Reverse((due, ..))| {
                // Wait at least 1 ms, because sockets reject a timeout of zero.
                (*due - now).clamp(Duration::from_millis(1), RECEIVE_TIMEOUT)
            });
        entry
            .set_read_timeout(Some(timeout))
            .expect("a timeout above zero");
        // Ignore errors. They mean a timeout, or that an earlier packet went to a stopped node.
        let Ok((length, from)) = entry.recv_from(&mut buffer) else {
            continue;
        };
        if let Some((node, address)) = node
            && !routes.contains_key(&from)
        {
            // Drop the packet if no socket or thread is available for the new client.
            let Ok(route) = add_client(shared, from, node, address, entry, rng) else {
                shared.remove_route(from);
                continue;
            };
            routes.insert(from, route);
            last_packet.insert(from, now);
        }
        if let Some(last) = last_packet.get_mut(&from) {
            *last = Instant::now();
        }
        let Some(route) = routes.get(&from) else {
            continue;
        };
        let link = shared.link(route.pair);
        if link.cut || rng.random_bool(link.loss) || delayed.len() >= DELAYED_PACKETS_MAX {
            shared.lost.fetch_add(1, Ordering::Relaxed);
            continue;
        }
        let delay = link.delay + link.jitter.mul_f64(rng.random());
        let now = Instant::now();
        let pipe = pipes.entry(from).or_insert_with(|| Pipe::new(now));
        let Some(due) = pipe.enqueue(now, &link, delay, length) else {
            shared.lost.fetch_add(1, Ordering::Relaxed);
            continue;
        };
        shared.forwarded.fetch_add(1, Ordering::Relaxed);
        *shared.carried().entry(route.pair).or_default() += length as u64;
        if due <= now {
            send(route, &buffer[..length]);
        } else {
            count += 1;
            delayed.push(Reverse((due, count, from, buffer[..length].to_vec())));
        }
    }
}

fn send(route: &Route, packet: &[u8]) {
    // UDP may lose packets, so a packet that cannot be sent is simply lost.
    let _ = route.exit.send_to(packet, route.to);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a packet up to ten times. Returns the sender address that the receiver saw, if the
    /// packet arrived.
    fn try_deliver(
        from: &UdpSocket,
        to: SocketAddr,
        receiver: &UdpSocket,
        text: &str,
    ) -> Option<SocketAddr> {
        receiver
            .set_read_timeout(Some(Duration::from_millis(200)))
            .unwrap();
        let mut buffer = [0; 64];
        (0..10).find_map(|_| {
            from.send_to(text.as_bytes(), to).unwrap();
            let (length, sender) = receiver.recv_from(&mut buffer).ok()?;
            (&buffer[..length] == text.as_bytes()).then_some(sender)
        })
    }

    fn node(region: &str, listener: &UdpSocket) -> Node {
        Node {
            region: region.into(),
            // The socket is closed at once, so that the shaper can bind its port. The system
            // chooses ports at random, so another socket is unlikely to get this one first.
            public_address: socket(ANY_PORT).unwrap().local_addr().unwrap(),
            listen_address: listener.local_addr().unwrap(),
        }
    }

    #[test]
    #[ignore = "asserts latency"]
    fn each_direction_is_a_separate_link() {
        let [one, two, client] = [(); 3].map(|()| socket(ANY_PORT).unwrap());
        let nodes = [node("eu", &one), node("us", &two)];
        let [at_one, at_two] = [nodes[0].public_address, nodes[1].public_address];
        let network = Network::start(&nodes, 1).unwrap();
        let back = try_deliver(&one, at_two, &two, "there").expect("a perfect link");
        assert_eq!(try_deliver(&two, back, &one, "back"), Some(at_two));
        assert_eq!(network.bytes_between("us", "eu"), 9);

        let cut = Link {
            cut: true,
            ..Link::default()
        };
        network.set(1, 2, cut);
        assert_eq!(try_deliver(&one, at_two, &two, "cut"), None);
        assert_eq!(try_deliver(&two, back, &one, "back again"), Some(at_two));
        let slow = Link {
            delay: Duration::from_millis(20),
            jitter: Duration::from_millis(20),
            ..Link::default()
        };
        network.set(1, 2, slow);
        assert_eq!(try_deliver(&one, at_two, &two, "slow"), Some(back));

        // A client is placed beside the node that it contacts first.
        network.set_regions("eu", "us", cut);
        assert!(try_deliver(&client, at_one, &one, "a client").is_some());
        assert_eq!(try_deliver(&client, at_two, &two, "from eu"), None);
        network.heal();
        assert!(try_deliver(&client, at_two, &two, "healed").is_some());
        assert!(network.counts().1 >= 20, "{:?}", network.counts());
    }

    #[test]
    fn a_silent_client_is_forgotten() {
        let [one, two, client] = [(); 3].map(|()| socket(ANY_PORT).unwrap());
        let nodes = [node("eu", &one), node("us", &two)];
        let network = Network::start(&nodes, 1).unwrap();
        let cut = Link {
            cut: true,
            ..Link::default()
        };
        network.set_regions("eu", "us", cut);
        assert!(try_deliver(&client, nodes[0].public_address, &one, "from eu").is_some());
        let is_gone = || {
            let threads = network.shared.client_threads();
            network.shared.clients().is_empty() && threads.iter().all(JoinHandle::is_finished)
        };
        assert!(!is_gone());
        let until = Instant::now() + 10 * SILENT_MAX;
        while !is_gone() {
            assert!(Instant::now() < until, "{network:?}");
            thread::sleep(RECEIVE_TIMEOUT);
        }
        // The next client with the same port is placed again, beside the node that it contacts
        // first.
        assert!(try_deliver(&client, nodes[1].public_address, &two, "from us").is_some());
    }
}
