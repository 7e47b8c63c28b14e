//! Per-client caps on a shared resource, such as memory, so that one client cannot exhaust it.
//!
//! Each limit has a reserve of a quarter on top, which is divided by dynamic thresholds (Choudhury
//! and Hahne, 1998): a credential may hold four times as much as is still free. So a single
//! credential gets the whole limit, the next one four fifths of the reserve, and so on.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_access::ThrottledClients;

/// The unit that a limit applies to: an IPv4 address, or the /64 network of an IPv6 address,
/// because one machine commonly has all addresses of such a network.
/// Clients are equal if that unit is equal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientAddress(IpAddr);

impl ClientAddress {
    pub(crate) fn at(address: IpAddr) -> ClientAddress {
        ClientAddress(address.to_canonical())
    }

    /// The full address, for the audit log.
    pub(crate) fn address(self) -> IpAddr {
        self.0
    }

    fn network(self) -> IpAddr {
        match self.0 {
            IpAddr::V6(address) => IpAddr::V6((address.to_bits() >> 64 << 64).into()),
            v4 => v4,
        }
    }
}

impl PartialEq for ClientAddress {
    fn eq(&self, other: &Self) -> bool {
        self.network() == other.network()
    }
}

impl Eq for ClientAddress {}

impl PartialOrd for ClientAddress {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ClientAddress {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.network().cmp(&other.network())
    }
}

impl std::hash::Hash for ClientAddress {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.network().hash(state);
    }
}

impl fmt::Display for ClientAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.network().fmt(f)
    }
}

/// Who is charged for a resource. Watches and subscriptions are charged to their credential if they
/// have one, because all clients behind a proxy have the same address.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum QuotaKey {
    /// A request that did not come over a socket, as in tests. Only the total limit applies.
    Local,
    Address(ClientAddress),
    Credential(Arc<str>),
}

/// The reserve is this part of a limit.
const RESERVE_DIVISOR: usize = 4;

/// The limits of a resource, and how much of it each client uses.
#[derive(Debug)]
pub struct ResourcePool {
    max: usize,
    address_max: usize,
    credential_max: usize,
    /// Where rejections are reported, and the name of the resource.
    throttled_clients: Option<(ThrottledClients, &'static str)>,
    taken: Mutex<PoolUsage>,
}

#[derive(Debug, Default)]
struct PoolUsage {
    all: usize,
    by_address: Usage<ClientAddress>,
    by_credential: Usage<Arc<str>>,
}

/// The amounts of all clients that use anything. The client `None` is not counted.
#[derive(Debug)]
struct Usage<K>(BTreeMap<K, usize>);

impl<K> Default for Usage<K> {
    fn default() -> Self {
        Usage(BTreeMap::new())
    }
}

impl<K: Ord + Clone> Usage<K> {
    fn of(&self, client: &K) -> usize {
        self.0.get(client).copied().unwrap_or(0)
    }

    fn add(&mut self, client: Option<&K>, amount: usize) {
        if let Some(client) = client.filter(|_| amount > 0) {
            *self.0.entry(client.clone()).or_default() += amount;
        }
    }

    fn subtract(&mut self, client: Option<&K>, amount: usize) {
        if let Some(client) = client
            && let Some(own) = self.0.get_mut(client)
        {
            *own -= amount;
            if *own == 0 {
                self.0.remove(client);
            }
        }
    }
}

/// The amount that one request or connection uses. Dropping it releases the amount.
#[derive(Debug)]
pub struct ResourcePermit {
    of: Arc<ResourcePool>,
    address: Option<ClientAddress>,
    credential: Option<Arc<str>>,
    amount: usize,
}

/// So many percent of `max`, rounded down.
pub(crate) fn part(max: usize, percent: usize) -> usize {
    max / 100 * percent + max % 100 * percent / 100
}

impl ResourcePool {
    /// Allows `max` in total, and the other amounts per address and per credential.
    pub(crate) fn new(
        max: usize,
        address_max: usize,
        credential_max: usize,
        throttled_clients: Option<(ThrottledClients, &'static str)>,
    ) -> Arc<ResourcePool> {
        Arc::new(ResourcePool {
            max,
            address_max,
            credential_max,
            throttled_clients,
            taken: Mutex::default(),
        })
    }

    /// The most that all credentials together can take under this limit.
    #[must_use]
    pub fn with_reserve(max: usize) -> usize {
        max.saturating_add(max / RESERVE_DIVISOR)
    }

    /// The most that one credential can take.
    #[must_use]
    pub fn credential_max(&self) -> usize {
        self.credential_max
    }

    /// An empty share for a client without a credential.
    pub(crate) fn share(self: &Arc<Self>, address: Option<ClientAddress>) -> ResourcePermit {
        self.share_at(address, None)
    }

    /// An empty share for a credential, regardless of its address.
    #[must_use]
    pub fn share_for(self: &Arc<Self>, credential: &Arc<str>) -> ResourcePermit {
        self.share_at(None, Some(credential))
    }

    /// An empty permit for a quota key.
    pub(crate) fn share_of(self: &Arc<Self>, quota_key: QuotaKey) -> ResourcePermit {
        match quota_key {
            QuotaKey::Local => self.share(None),
            QuotaKey::Address(address) => self.share(Some(address)),
            QuotaKey::Credential(name) => self.share_for(&name),
        }
    }

    /// An empty share that counts for both an address and a credential.
    pub(crate) fn share_at(
        self: &Arc<Self>,
        address: Option<ClientAddress>,
        credential: Option<&Arc<str>>,
    ) -> ResourcePermit {
        ResourcePermit {
            of: Arc::clone(self),
            address,
            credential: credential.cloned(),
            amount: 0,
        }
    }

    /// How much a client can take, so that half of its limit is still available to it afterwards.
    pub(crate) fn headroom(
        &self,
        address: Option<ClientAddress>,
        credential: Option<&Arc<str>>,
    ) -> usize {
        let taken = self.lock();
        let own = address.map_or(0, |address| taken.by_address.of(&address));
        let free = self.max.saturating_sub(taken.all);
        let mut limit = self.address_max;
        let mut available = free.min(limit.saturating_sub(own));
        if let Some(name) = credential {
            limit = limit.min(self.credential_max);
            available = available.min(self.credential_max - taken.by_credential.of(name));
        }
        available.saturating_sub(limit / 2)
    }

    #[cfg(test)]
    pub(crate) fn taken(&self) -> usize {
        self.lock().all
    }

    fn report(&self, client: &str) {
        if let Some((throttled_clients, resource)) = &self.throttled_clients {
            throttled_clients.report(client, resource);
        }
    }

    fn lock(&self) -> MutexGuard<'_, PoolUsage> {
        // Nothing panics under this lock.
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ResourcePermit {
    /// The current size.
    #[must_use]
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// The credential that is charged.
    #[must_use]
    pub fn credential(&self) -> Option<&str> {
        self.credential.as_deref()
    }

    /// Enlarges the share. If this exceeds a limit, reports the client and returns false instead.
    pub fn grow(&mut self, amount: usize) -> bool {
        let has_grown = self.try_grow(amount, 0);
        if !has_grown {
            self.report();
        }
        has_grown
    }

    /// Enlarges the share if it could still grow by `spare` afterwards. Reports nothing.
    pub fn try_grow(&mut self, amount: usize, spare: usize) -> bool {
        let (address, credential) = (self.address.as_ref(), self.credential.as_ref());
        let needed = amount.saturating_add(spare);
        let mut taken = self.of.lock();
        let fits_all = || {
            let own = credential.map(|name| taken.by_credential.of(name).saturating_add(needed));
            let fits = |used: usize, max: usize| {
                let excess = used.saturating_add(needed).saturating_sub(max);
                // Only credentials get the reserve, because an attacker can have many addresses.
                excess <= own.map_or(0, |own| max.saturating_sub(own) / RESERVE_DIVISOR)
            };
            own.is_none_or(|own| own <= self.of.credential_max)
                && fits(taken.all, self.of.max)
                && address.is_none_or(|at| fits(taken.by_address.of(at), self.of.address_max))
        };
        // Usually all clients together are below every limit, which needs no lookups.
        let client_max = self.of.address_max.min(self.of.credential_max);
        let total = taken.all.saturating_add(needed);
        let has_room = total <= self.of.max.min(client_max) || fits_all();
        if has_room {
            taken.all += amount;
            taken.by_address.add(address, amount);
            taken.by_credential.add(credential, amount);
            self.amount += amount;
        }
        has_room
    }

    /// Reports that the client has reached its limit.
    pub fn report(&self) {
        match (&self.credential, self.address) {
            (Some(name), _) => self.of.report(name),
            (None, Some(address)) => self.of.report(&address.to_string()),
            (None, None) => {}
        }
    }

    /// Charges the share to this credential from now on. If that exceeds the limit per credential,
    /// reports it and returns false instead.
    pub(crate) fn assign(&mut self, name: &Arc<str>) -> bool {
        let old = self.credential.as_ref();
        if old == Some(name) {
            return true;
        }
        let mut taken = self.of.lock();
        if taken.by_credential.of(name) + self.amount > self.of.credential_max {
            self.of.report(name);
            return false;
        }
        taken.by_credential.subtract(old, self.amount);
        taken.by_credential.add(Some(name), self.amount);
        self.credential = Some(Arc::clone(name));
        true
    }

    /// Sets the size of the share. Returns false if it cannot [`grow`](Share::grow) so far.
    pub(crate) fn set(&mut self, amount: usize) -> bool {
        if amount < self.amount {
            self.shrink(self.amount - amount);
        }
        amount == self.amount || self.grow(amount - self.amount)
    }

    /// Releases a part of the share.
    pub fn shrink(&mut self, amount: usize) {
        if amount == 0 {
            return;
        }
        let (address, credential) = (self.address.as_ref(), self.credential.as_ref());
        let mut taken = self.of.lock();
        self.amount -= amount;
        taken.all -= amount;
        taken.by_address.subtract(address, amount);
        taken.by_credential.subtract(credential, amount);
    }
}

impl Drop for ResourcePermit {
    fn drop(&mut self) {
        self.shrink(self.amount);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(address: &str) -> Option<ClientAddress> {
        Some(ClientAddress::at(address.parse().unwrap()))
    }

    #[test]
    fn one_client_cannot_use_everything() {
        let shares = ResourcePool::new(10, 5, 10, None);
        let mut greedy = shares.share(client("10.0.0.1"));
        assert!(greedy.grow(3) && greedy.grow(2));
        assert!(
            !shares.share(client("::ffff:10.0.0.1")).grow(1),
            "the same address"
        );
        let mut other = shares.share(client("10.0.0.2"));
        assert!(other.grow(5));
        assert!(!shares.share(client("10.0.0.3")).grow(1), "nothing is left");
        drop(greedy);
        assert_eq!(shares.taken(), 5);
        assert!(shares.share(None).grow(5));
        drop(other);
        assert_eq!(shares.taken(), 0);
        assert!(shares.lock().by_address.0.is_empty());
    }

    #[test]
    fn one_credential_gets_the_whole_limit_and_others_get_the_reserve() {
        // The total limit, and then the limit of a shared address.
        for (max, address_max) in [(100, 1_000), (1_000, 100)] {
            let throttled_clients = ThrottledClients::default();
            let shares = ResourcePool::new(
                max,
                address_max,
                max,
                Some((throttled_clients.clone(), "bytes")),
            );
            let held = ["a", "b", "c"].map(|name| {
                let mut share = shares.share_at(client("10.0.0.1"), Some(&name.into()));
                while share.grow(1) {}
                share
            });
            assert_eq!(held.each_ref().map(ResourcePermit::amount), [100, 20, 4]);
            assert!(!shares.share(client("10.0.0.1")).grow(1));
            assert_eq!(throttled_clients.recent()[0].client, "a");
            drop(held);
            assert!(shares.lock().by_credential.0.is_empty());
        }
    }

    #[test]
    fn the_limit_of_a_credential_covers_all_its_addresses() {
        let (shares, name) = (ResourcePool::new(10, 10, 3, None), Arc::<str>::from("a"));
        let mut first = shares.share_at(client("10.0.0.1"), Some(&name));
        assert!(first.grow(3) && !first.grow(1));
        let mut second = shares.share(client("10.0.0.2"));
        assert!(second.grow(1) && !second.assign(&name));
        first.shrink(1);
        assert!(second.assign(&name) && !first.grow(1));
    }

    #[test]
    fn the_largest_limit_does_not_overflow() {
        let full = ResourcePool::new(usize::MAX, part(usize::MAX, 100), 0, None);
        assert!(full.share(client("10.0.0.1")).grow(usize::MAX));
    }

    #[test]
    fn addresses_of_one_ipv6_network_are_one_client() {
        assert_eq!(client("2001:db8::1"), client("2001:db8::ffff:1"));
        assert_ne!(client("2001:db8::1"), client("2001:db8:0:1::1"));
    }
}
