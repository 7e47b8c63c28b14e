//! Admission control for handshakes, against denial of service.
//!
//! A peer can start handshakes and never finish them. Each holds a slot until its timeout. When no
//! slot is free, a new peer therefore evicts another handshake: the oldest one from the address
//! that has the most in progress. An active handshake ends within a few round trips, so this mostly
//! ends stalled ones.
//!
//! An address that starts many handshakes takes no slot from an address with fewer. So a few
//! addresses cannot keep out all others. A node that this endpoint dials itself never loses its
//! slot to another peer. It is rejected only if all slots belong to such nodes or to authenticated
//! peers.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::task::AbortHandle;

/// The minimum time that a handshake keeps its place. It may lose the place earlier only to an
/// address that has no handshake in progress, if its own address has several. A shorter time would
/// end handshakes over long distances. It also limits the CPU that unauthenticated peers can use,
/// because each handshake costs signatures.
const SLOT_TIME_MIN: Duration = Duration::from_millis(250);

/// Maximum number of remembered node addresses: twice as many as a layout can have nodes.
const KNOWN_PEERS_MAX: usize = 2048;

/// The decision on a new peer.
#[derive(Debug)]
pub(crate) enum Admission {
    /// The peer has a place.
    Admitted(HandshakeSlot),
    /// The peer has a place. The handshake of the peer at this address was ended for it.
    Replaced(SocketAddr, HandshakeSlot),
    /// No place is available now.
    Full,
}

/// The handshakes in progress at one acceptor. Cheap to clone. Clones share the same table.
#[derive(Clone, Debug)]
pub(crate) struct HandshakeLimiter(Arc<Mutex<HandshakeTable>>);

#[derive(Debug)]
struct HandshakeTable {
    max: usize,
    next: u64,
    in_progress: BTreeMap<u64, Handshake>,
}

#[derive(Debug)]
struct Handshake {
    from: SocketAddr,
    since: Instant,
    is_node: bool,
    /// Ends the handshake. `None` before its task runs, and once the peer is authenticated.
    task: Option<AbortHandle>,
}

/// A place among the handshakes. Dropping it frees the place.
#[derive(Debug)]
pub(crate) struct HandshakeSlot {
    all: HandshakeLimiter,
    id: u64,
}

impl HandshakeLimiter {
    pub(crate) fn new(max: usize) -> Self {
        HandshakeLimiter(Arc::new(Mutex::new(HandshakeTable {
            max,
            next: 0,
            in_progress: BTreeMap::new(),
        })))
    }

    fn table(&self) -> MutexGuard<'_, HandshakeTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether more than half of the places are taken.
    pub(crate) fn is_crowded(&self) -> bool {
        let table = self.table();
        table.in_progress.len() > table.max / 2
    }

    /// Gives a place to the peer at this address, if one is available.
    pub(crate) fn admit(&self, from: SocketAddr, is_node: bool, now: Instant) -> Admission {
        let mut table = self.table();
        let mut ended = None;
        if table.in_progress.len() >= table.max {
            let Some(id) = table.to_evict(from, is_node, now) else {
                return Admission::Full;
            };
            ended = table.in_progress.remove(&id);
        }
        let id = table.next;
        table.next += 1;
        let handshake = Handshake {
            from,
            since: now,
            is_node,
            task: None,
        };
        table.in_progress.insert(id, handshake);
        drop(table);
        let slot = HandshakeSlot {
            all: self.clone(),
            id,
        };
        match ended {
            None => Admission::Admitted(slot),
            Some(ended) => {
                if let Some(task) = ended.task {
                    task.abort();
                }
                Admission::Replaced(ended.from, slot)
            }
        }
    }

    /// Registers the task that executes the handshake of this place.
    pub(crate) fn set_task(&self, id: u64, task: AbortHandle) {
        if let Some(handshake) = self.table().in_progress.get_mut(&id) {
            handshake.task = Some(task);
        }
    }
}

impl HandshakeTable {
    /// The handshake that loses its place to a new peer, if there is one.
    fn to_evict(&self, new: SocketAddr, is_node: bool, now: Instant) -> Option<u64> {
        let mut of_network: BTreeMap<IpAddr, usize> = BTreeMap::new();
        for handshake in self.in_progress.values() {
            *of_network.entry(network(handshake.from)).or_default() += 1;
        }
        let own = of_network.get(&network(new)).copied().unwrap_or(0);
        let may_end = |h: &Handshake| {
            let count = of_network[&network(h.from)];
            let is_old = now.saturating_duration_since(h.since) >= SLOT_TIME_MIN;
            let is_fair = count >= own && (is_old || (own == 0 && count > 1));
            !h.is_node && h.task.is_some() && (is_node || is_fair)
        };
        let candidates = self.in_progress.iter().filter(|(_, h)| may_end(h));
        // Ids ascend, so the smallest id of a network is its oldest handshake.
        let (id, _) =
            candidates.max_by_key(|(id, h)| (of_network[&network(h.from)], u64::MAX - **id))?;
        Some(*id)
    }
}

/// The network that counts as one origin: an IPv4 address, or the /64 of an IPv6 address, because
/// each host can choose any address in its /64.
fn network(from: SocketAddr) -> IpAddr {
    match from.ip() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & !u128::from(u64::MAX)).into(),
        ip => ip,
    }
}

impl HandshakeSlot {
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Marks the peer as authenticated. Its place cannot be taken any more.
    pub(crate) fn keep(&self) {
        if let Some(handshake) = self.all.table().in_progress.get_mut(&self.id) {
            handshake.task = None;
        }
    }
}

impl Drop for HandshakeSlot {
    fn drop(&mut self) {
        self.all.table().in_progress.remove(&self.id);
    }
}

/// The addresses that this endpoint has dialled. They are nodes, which also dial this endpoint from
/// there.
#[derive(Debug, Default)]
pub(crate) struct KnownPeers(Mutex<DialHistory>);

#[derive(Debug, Default)]
struct DialHistory {
    count: u64,
    /// For each address, the number of its latest dial.
    last: BTreeMap<SocketAddr, u64>,
}

impl KnownPeers {
    pub(crate) fn dialled(&self, address: SocketAddr) {
        let mut dialled = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        dialled.count += 1;
        let count = dialled.count;
        dialled.last.insert(address, count);
        if dialled.last.len() > KNOWN_PEERS_MAX {
            let oldest = dialled.last.iter().min_by_key(|(_, at)| **at);
            if let Some(address) = oldest.map(|(address, _)| *address) {
                dialled.last.remove(&address);
            }
        }
    }

    pub(crate) fn contains(&self, address: SocketAddr) -> bool {
        let dialled = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        dialled.last.contains_key(&address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(host: u8, port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], port))
    }

    /// Admits a peer whose handshake then stalls.
    fn stalls(all: &HandshakeLimiter, from: SocketAddr, now: Instant) -> Admission {
        let admission = all.admit(from, false, now);
        if let Admission::Admitted(slot) | Admission::Replaced(_, slot) = &admission {
            let task = tokio::spawn(std::future::pending::<()>());
            all.set_task(slot.id(), task.abort_handle());
        }
        admission
    }

    fn ended(admission: &Admission) -> Option<SocketAddr> {
        match admission {
            Admission::Replaced(from, _) => Some(*from),
            _ => None,
        }
    }

    #[tokio::test]
    async fn a_new_peer_replaces_the_oldest_handshake_of_the_busiest_address() {
        let all = HandshakeLimiter::new(4);
        let start = Instant::now();
        let late = start + SLOT_TIME_MIN;
        let mut held = vec![stalls(&all, peer(1, 1), start)];
        for port in 1..4 {
            held.push(stalls(&all, peer(2, port), start));
        }
        assert!(held.iter().all(|a| matches!(a, Admission::Admitted(_))));
        // All handshakes are too young to be ended for an address that has one already.
        let early = stalls(&all, peer(1, 2), late - Duration::from_millis(1));
        assert!(matches!(early, Admission::Full));
        // The oldest handshake of the address with the most is ended. It does not matter which
        // address the new peer has.
        let one = stalls(&all, peer(3, 1), late);
        assert_eq!(ended(&one), Some(peer(2, 1)));
        let two = stalls(&all, peer(2, 4), late);
        assert_eq!(ended(&two), Some(peer(2, 2)));
        // Dropped places are free again.
        drop(held);
        let three = stalls(&all, peer(4, 1), late);
        assert!(matches!(three, Admission::Admitted(_)));
    }

    #[tokio::test]
    async fn bursts_from_a_few_addresses_do_not_keep_out_others() {
        let all = HandshakeLimiter::new(64);
        let mut now = Instant::now();
        let mut held = Vec::new();
        for burst in 0..80 {
            for port in 0..10 {
                held.push(stalls(
                    &all,
                    peer(burst % 8, u16::from(burst) * 10 + port),
                    now,
                ));
            }
            let client = stalls(&all, peer(100 + burst, 1), now);
            assert!(!matches!(client, Admission::Full), "burst {burst}");
            // The bursts that follow do not take the place of a slow client.
            now += SLOT_TIME_MIN;
            for port in 0..100 {
                held.push(stalls(&all, peer(burst % 8, 10_000 + port), now));
            }
            let own = network(peer(100 + burst, 1));
            let table = all.table();
            let mut left = table.in_progress.values().map(|h| network(h.from));
            assert!(left.any(|network| network == own), "burst {burst}");
        }
    }

    #[tokio::test]
    async fn a_dialled_node_always_gets_a_place_and_keeps_it() {
        let all = HandshakeLimiter::new(2);
        let start = Instant::now();
        let _strangers = [
            stalls(&all, peer(1, 1), start),
            stalls(&all, peer(1, 2), start),
        ];
        let node = all.admit(peer(2, 1), true, start);
        assert_eq!(ended(&node), Some(peer(1, 1)));
        let other = all.admit(peer(2, 2), true, start);
        assert_eq!(ended(&other), Some(peer(1, 2)));
        let late = start + SLOT_TIME_MIN * 2;
        assert!(matches!(
            all.admit(peer(1, 3), false, late),
            Admission::Full
        ));
    }

    #[tokio::test]
    async fn an_authenticated_peer_keeps_its_place() {
        let all = HandshakeLimiter::new(1);
        let start = Instant::now();
        let Admission::Admitted(slot) = stalls(&all, peer(1, 1), start) else {
            panic!("there is a place");
        };
        slot.keep();
        let late = start + SLOT_TIME_MIN * 2;
        assert!(matches!(
            all.admit(peer(1, 2), false, late),
            Admission::Full
        ));
    }

    #[test]
    fn the_nodes_dialled_last_are_remembered() {
        let nodes = KnownPeers::default();
        let all: Vec<SocketAddr> = (0..=KNOWN_PEERS_MAX as u16)
            .map(|port| peer(1, port))
            .collect();
        for address in &all {
            nodes.dialled(*address);
        }
        assert!(!nodes.contains(all[0]) && all[1..].iter().all(|node| nodes.contains(*node)));
    }

    #[test]
    fn an_ipv6_network_counts_as_one_address() {
        let of = |text: &str| network(text.parse().unwrap());
        assert_eq!(of("[2001:db8::1]:7"), of("[2001:db8::ffff:2]:8"));
        assert_ne!(of("[2001:db8::1]:7"), of("[2001:db8:0:1::1]:7"));
        assert_ne!(of("10.0.0.1:7"), of("10.0.0.2:7"));
    }
}
