//! Admission control for handshakes, against denial of service.
//!
//! A peer can start handshakes and never finish them. Each holds a slot until its timeout. When no
//! slot is free, a new peer therefore evicts another handshake: the oldest one from the address
//! that has the most in progress. An active handshake ends within a few round trips, so this mostly
//! ends stalled ones.
//!
//! An address that starts many handshakes cannot take a slot from an address with fewer, so a few
//! addresses cannot lock out all others. A node that this endpoint dials itself never loses its
//! slot to another peer, and is only rejected if all slots belong to such nodes or to authenticated
//! peers.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::task::AbortHandle;

/// The minimum time before a handshake may be evicted. A shorter time would abort long-distance
/// handshakes, and let unauthenticated peers use more CPU for signatures.
///
/// As an exception, a peer whose address has no handshake in progress may immediately evict one
/// from an address that has several.
const SLOT_TIME_MIN: Duration = Duration::from_millis(250);

/// Maximum number of remembered node addresses: twice the maximum number of nodes in a layout.
const KNOWN_PEERS_MAX: usize = 2048;

/// The admission decision for a new peer.
#[derive(Debug)]
pub(crate) enum Admission {
    /// The peer got a free slot.
    Admitted(HandshakeSlot),
    /// The peer got a slot by evicting a handshake from the given address.
    Replaced(SocketAddr, HandshakeSlot),
    /// No slot is available.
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
    /// Aborts the handshake. `None` before its task is spawned, and once the peer is authenticated.
    task: Option<AbortHandle>,
}

/// A slot in the handshake table, released on drop.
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

    /// Whether more than half of the slots are taken.
    pub(crate) fn is_over_half_full(&self) -> bool {
        let table = self.table();
        table.in_progress.len() > table.max / 2
    }

    /// Assigns a slot to the peer at this address, evicting another handshake if necessary and
    /// allowed.
    pub(crate) fn admit(&self, from: SocketAddr, is_node: bool, now: Instant) -> Admission {
        let mut table = self.table();
        let mut evicted = None;
        if table.in_progress.len() >= table.max {
            let Some(id) = table.eviction_candidate(from, is_node, now) else {
                return Admission::Full;
            };
            evicted = table.in_progress.remove(&id);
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
        match evicted {
            None => Admission::Admitted(slot),
            Some(evicted) => {
                if let Some(task) = evicted.task {
                    task.abort();
                }
                Admission::Replaced(evicted.from, slot)
            }
        }
    }

    /// Registers the task that runs this slot's handshake.
    pub(crate) fn set_task(&self, id: u64, task: AbortHandle) {
        if let Some(handshake) = self.table().in_progress.get_mut(&id) {
            handshake.task = Some(task);
        }
    }
}

impl HandshakeTable {
    /// Chooses the handshake to evict in favour of a new peer, if any is eligible.
    fn eviction_candidate(&self, new: SocketAddr, is_node: bool, now: Instant) -> Option<u64> {
        let mut per_network: BTreeMap<IpAddr, usize> = BTreeMap::new();
        for handshake in self.in_progress.values() {
            *per_network
                .entry(source_network(handshake.from))
                .or_default() += 1;
        }
        let own = per_network.get(&source_network(new)).copied().unwrap_or(0);
        let candidates = self.in_progress.iter().filter(|(_, handshake)| {
            let count = per_network[&source_network(handshake.from)];
            let is_old = now.saturating_duration_since(handshake.since) >= SLOT_TIME_MIN;
            let is_fair = count >= own && (is_old || (own == 0 && count > 1));
            !handshake.is_node && handshake.task.is_some() && (is_node || is_fair)
        });
        // Pick the smallest id within a network: ids are ascending, so that is its oldest
        // handshake.
        let (id, _) = candidates
            .max_by_key(|(id, h)| (per_network[&source_network(h.from)], u64::MAX - **id))?;
        Some(*id)
    }
}

/// The network that counts as one origin: an IPv4 address, or the /64 of an IPv6 address, because
/// each host can choose any address in its /64.
fn source_network(from: SocketAddr) -> IpAddr {
    match from.ip() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & !u128::from(u64::MAX)).into(),
        ip => ip,
    }
}

impl HandshakeSlot {
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Marks the peer as authenticated, which protects its slot from eviction.
    pub(crate) fn mark_authenticated(&self) {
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

/// The addresses that this endpoint has dialled. They belong to nodes, which dial this endpoint
/// from the same addresses.
#[derive(Debug, Default)]
pub(crate) struct KnownPeers(Mutex<DialHistory>);

#[derive(Debug, Default)]
struct DialHistory {
    count: u64,
    /// The sequence number of the latest dial, per address.
    last: BTreeMap<SocketAddr, u64>,
}

impl KnownPeers {
    pub(crate) fn record_dial(&self, address: SocketAddr) {
        let mut history = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        history.count += 1;
        let count = history.count;
        history.last.insert(address, count);
        if history.last.len() > KNOWN_PEERS_MAX {
            let oldest = history.last.iter().min_by_key(|(_, at)| **at);
            if let Some(address) = oldest.map(|(address, _)| *address) {
                history.last.remove(&address);
            }
        }
    }

    pub(crate) fn contains(&self, address: SocketAddr) -> bool {
        let history = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        history.last.contains_key(&address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(host: u8, port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], port))
    }

    /// Admits a peer whose handshake then stalls.
    fn admit_stalled(limiter: &HandshakeLimiter, from: SocketAddr, now: Instant) -> Admission {
        let admission = limiter.admit(from, false, now);
        if let Admission::Admitted(slot) | Admission::Replaced(_, slot) = &admission {
            let task = tokio::spawn(std::future::pending::<()>());
            limiter.set_task(slot.id(), task.abort_handle());
        }
        admission
    }

    fn evicted_address(admission: &Admission) -> Option<SocketAddr> {
        match admission {
            Admission::Replaced(from, _) => Some(*from),
            _ => None,
        }
    }

    #[tokio::test]
    async fn a_new_peer_replaces_the_oldest_handshake_of_the_busiest_address() {
        let limiter = HandshakeLimiter::new(4);
        let start = Instant::now();
        let late = start + SLOT_TIME_MIN;
        let mut held = vec![admit_stalled(&limiter, peer(1, 1), start)];
        for port in 1..4 {
            held.push(admit_stalled(&limiter, peer(2, port), start));
        }
        assert!(held.iter().all(|a| matches!(a, Admission::Admitted(_))));
        // All handshakes are too recent to be evicted for an address that already has one.
        let early = admit_stalled(&limiter, peer(1, 2), late - Duration::from_millis(1));
        assert!(matches!(early, Admission::Full));
        // The oldest handshake of the busiest address is evicted, whatever the new peer's address.
        let one = admit_stalled(&limiter, peer(3, 1), late);
        assert_eq!(evicted_address(&one), Some(peer(2, 1)));
        let two = admit_stalled(&limiter, peer(2, 4), late);
        assert_eq!(evicted_address(&two), Some(peer(2, 2)));
        // Dropped slots are free again.
        drop(held);
        let three = admit_stalled(&limiter, peer(4, 1), late);
        assert!(matches!(three, Admission::Admitted(_)));
    }

    #[tokio::test]
    async fn bursts_from_a_few_addresses_do_not_keep_out_others() {
        let limiter = HandshakeLimiter::new(64);
        let mut now = Instant::now();
        let mut held = Vec::new();
        for burst in 0..80 {
            for port in 0..10 {
                held.push(admit_stalled(
                    &limiter,
                    peer(burst % 8, u16::from(burst) * 10 + port),
                    now,
                ));
            }
            let client = admit_stalled(&limiter, peer(100 + burst, 1), now);
            assert!(!matches!(client, Admission::Full), "burst {burst}");
            // Later bursts do not evict a slow client.
            now += SLOT_TIME_MIN;
            for port in 0..100 {
                held.push(admit_stalled(&limiter, peer(burst % 8, 10_000 + port), now));
            }
            let own = source_network(peer(100 + burst, 1));
            let table = limiter.table();
            let mut remaining = table.in_progress.values().map(|h| source_network(h.from));
            assert!(remaining.any(|network| network == own), "burst {burst}");
        }
    }

    #[tokio::test]
    async fn dialled_node_always_gets_a_slot_and_keeps_it() {
        let limiter = HandshakeLimiter::new(2);
        let start = Instant::now();
        let _strangers = [
            admit_stalled(&limiter, peer(1, 1), start),
            admit_stalled(&limiter, peer(1, 2), start),
        ];
        let node = limiter.admit(peer(2, 1), true, start);
        assert_eq!(evicted_address(&node), Some(peer(1, 1)));
        let other = limiter.admit(peer(2, 2), true, start);
        assert_eq!(evicted_address(&other), Some(peer(1, 2)));
        let late = start + SLOT_TIME_MIN * 2;
        assert!(matches!(
            limiter.admit(peer(1, 3), false, late),
            Admission::Full
        ));
    }

    #[tokio::test]
    async fn authenticated_peer_keeps_its_slot() {
        let limiter = HandshakeLimiter::new(1);
        let start = Instant::now();
        let Admission::Admitted(slot) = admit_stalled(&limiter, peer(1, 1), start) else {
            panic!("there is a place");
        };
        slot.mark_authenticated();
        let late = start + SLOT_TIME_MIN * 2;
        assert!(matches!(
            limiter.admit(peer(1, 2), false, late),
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
            nodes.record_dial(*address);
        }
        assert!(!nodes.contains(all[0]) && all[1..].iter().all(|node| nodes.contains(*node)));
    }

    #[test]
    fn an_ipv6_network_counts_as_one_address() {
        let network_of = |text: &str| source_network(text.parse().unwrap());
        assert_eq!(
            network_of("[2001:db8::1]:7"),
            network_of("[2001:db8::ffff:2]:8")
        );
        assert_ne!(
            network_of("[2001:db8::1]:7"),
            network_of("[2001:db8:0:1::1]:7")
        );
        assert_ne!(network_of("10.0.0.1:7"), network_of("10.0.0.2:7"));
    }
}
