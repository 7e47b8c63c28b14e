//! Per-client caps on a shared resource, such as memory, so that one client cannot exhaust it.
//!
//! Each limit has an additional reserve of 25 %, which is shared out by dynamic thresholds
//! (Choudhury and Hahne, 1998): a credential may hold four times the amount that remains free. A
//! single credential thus gets the whole limit, the next one four fifths of the reserve, and so on.
//!
//! A fixed share would take capacity from a cluster with one application, and evicting a client
//! would leave the outcome of its writes unknown. Several credentials that collude can exhaust the
//! reserve.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_access::ThrottledClients;

/// A client's address. For limits, addresses are equal if they are the same IPv4 address or in the
/// same IPv6 /64 network, because one machine commonly owns a whole /64.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientAddress(IpAddr);

impl ClientAddress {
    pub(crate) fn new(address: IpAddr) -> ClientAddress {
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

/// The extra reserve for credentials is a pool's limit divided by this number.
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

/// The usage per client. Clients with zero usage have no entry, and usage without a client (`None`)
/// is not tracked.
#[derive(Debug)]
struct Usage<K>(BTreeMap<K, usize>);

impl<K> Default for Usage<K> {
    fn default() -> Self {
        Usage(BTreeMap::new())
    }
}

impl<K: Ord + Clone> Usage<K> {
    fn used_by(&self, client: &K) -> usize {
        self.0.get(client).copied().unwrap_or(0)
    }

    fn add(&mut self, client: Option<&K>, amount: usize) {
        if amount > 0
            && let Some(client) = client
        {
            *self.0.entry(client.clone()).or_default() += amount;
        }
    }

    fn subtract(&mut self, client: Option<&K>, amount: usize) {
        if let Some(client) = client
            && let Some(used) = self.0.get_mut(client)
        {
            *used -= amount;
            if *used == 0 {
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

/// Returns `percent` percent of `max`, rounded down, without overflowing.
pub(crate) fn percent_of(max: usize, percent: usize) -> usize {
    max / 100 * percent + max % 100 * percent / 100
}

impl ResourcePool {
    /// Creates a pool with the total limit `max`, and with limits per address and per credential.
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

    /// Returns `max` plus its reserve: the most that all credentials together can hold.
    #[must_use]
    pub fn with_reserve(max: usize) -> usize {
        max.saturating_add(max / RESERVE_DIVISOR)
    }

    /// Returns the most that one credential can hold.
    #[must_use]
    pub fn credential_max(&self) -> usize {
        self.credential_max
    }

    /// Returns an empty permit for a client without a credential.
    pub(crate) fn permit_for_address(
        self: &Arc<Self>,
        address: Option<ClientAddress>,
    ) -> ResourcePermit {
        self.permit_for(address, None)
    }

    /// Returns an empty permit for a credential, regardless of its address.
    #[must_use]
    pub fn permit_for_credential(self: &Arc<Self>, credential: &Arc<str>) -> ResourcePermit {
        self.permit_for(None, Some(credential))
    }

    /// Returns an empty permit for a quota key.
    pub(crate) fn permit_for_quota_key(self: &Arc<Self>, quota_key: QuotaKey) -> ResourcePermit {
        match quota_key {
            QuotaKey::Local => self.permit_for_address(None),
            QuotaKey::Address(address) => self.permit_for_address(Some(address)),
            QuotaKey::Credential(name) => self.permit_for_credential(&name),
        }
    }

    /// Returns an empty permit that is charged to both an address and a credential.
    pub(crate) fn permit_for(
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

    /// Returns how much a client can acquire while keeping half of its limit available.
    pub(crate) fn headroom(
        &self,
        address: Option<ClientAddress>,
        credential: Option<&Arc<str>>,
    ) -> usize {
        let usage = self.lock();
        let own = address.map_or(0, |address| usage.by_address.used_by(&address));
        let free = self.max.saturating_sub(usage.all);
        let mut limit = self.address_max;
        let mut available = free.min(limit.saturating_sub(own));
        if let Some(name) = credential {
            limit = limit.min(self.credential_max);
            available = available.min(self.credential_max - usage.by_credential.used_by(name));
        }
        available.saturating_sub(limit / 2)
    }

    #[cfg(test)]
    pub(crate) fn taken(&self) -> usize {
        self.lock().all
    }

    fn report(&self, client: &str) {
        if let Some((throttled_clients, resource)) = &self.throttled_clients {
            throttled_clients.record_limit_hit(client, resource);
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

    /// Grows the permit. If that would exceed a limit, reports the client as throttled and returns
    /// false.
    pub fn grow(&mut self, amount: usize) -> bool {
        let has_grown = self.try_grow(amount, 0);
        if !has_grown {
            self.report();
        }
        has_grown
    }

    /// Grows the permit, provided that it could grow by another `spare` afterwards. A failure is
    /// not reported.
    pub fn try_grow(&mut self, amount: usize, spare: usize) -> bool {
        let address = self.address.as_ref();
        let credential = self.credential.as_ref();
        let needed = amount.saturating_add(spare);
        let mut usage = self.of.lock();
        let fits_all = || {
            let own =
                credential.map(|name| usage.by_credential.used_by(name).saturating_add(needed));
            let fits = |used: usize, max: usize| {
                let excess = used.saturating_add(needed).saturating_sub(max);
                // Only credentials get the reserve, because an attacker can have many addresses.
                excess <= own.map_or(0, |own| max.saturating_sub(own) / RESERVE_DIVISOR)
            };
            own.is_none_or(|own| own <= self.of.credential_max)
                && fits(usage.all, self.of.max)
                && address.is_none_or(|address| {
                    fits(usage.by_address.used_by(address), self.of.address_max)
                })
        };
        // Fast path: total usage is usually below every limit, so no per-client lookup is needed.
        let client_max = self.of.address_max.min(self.of.credential_max);
        let total = usage.all.saturating_add(needed);
        let has_room = total <= self.of.max.min(client_max) || fits_all();
        if has_room {
            usage.all += amount;
            usage.by_address.add(address, amount);
            usage.by_credential.add(credential, amount);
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

    /// Transfers the permit to this credential. If that would exceed the per-credential limit,
    /// reports the credential as throttled and returns false.
    pub(crate) fn assign_to_credential(&mut self, name: &Arc<str>) -> bool {
        let old = self.credential.as_ref();
        if old == Some(name) {
            return true;
        }
        let mut usage = self.of.lock();
        if usage.by_credential.used_by(name) + self.amount > self.of.credential_max {
            self.of.report(name);
            return false;
        }
        usage.by_credential.subtract(old, self.amount);
        usage.by_credential.add(Some(name), self.amount);
        self.credential = Some(Arc::clone(name));
        true
    }

    /// Resizes the permit. Returns false if it cannot [`grow`](Self::grow) to `amount`.
    pub(crate) fn set(&mut self, amount: usize) -> bool {
        if amount < self.amount {
            self.shrink(self.amount - amount);
        }
        amount == self.amount || self.grow(amount - self.amount)
    }

    /// Releases part of the permit.
    pub fn shrink(&mut self, amount: usize) {
        if amount == 0 {
            return;
        }
        let address = self.address.as_ref();
        let credential = self.credential.as_ref();
        let mut usage = self.of.lock();
        self.amount -= amount;
        usage.all -= amount;
        usage.by_address.subtract(address, amount);
        usage.by_credential.subtract(credential, amount);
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
        Some(ClientAddress::new(address.parse().unwrap()))
    }

    #[test]
    fn one_client_cannot_use_everything() {
        let pool = ResourcePool::new(10, 5, 10, None);
        let mut greedy = pool.permit_for_address(client("10.0.0.1"));
        assert!(greedy.grow(3) && greedy.grow(2));
        assert!(
            !pool.permit_for_address(client("::ffff:10.0.0.1")).grow(1),
            "the same address"
        );
        let mut other = pool.permit_for_address(client("10.0.0.2"));
        assert!(other.grow(5));
        assert!(
            !pool.permit_for_address(client("10.0.0.3")).grow(1),
            "nothing is left"
        );
        drop(greedy);
        assert_eq!(pool.taken(), 5);
        assert!(pool.permit_for_address(None).grow(5));
        drop(other);
        assert_eq!(pool.taken(), 0);
        assert!(pool.lock().by_address.0.is_empty());
    }

    #[test]
    fn one_credential_gets_the_whole_limit_and_others_get_the_reserve() {
        // First the total limit is the bottleneck, then the limit of the shared address.
        for (max, address_max) in [(100, 1_000), (1_000, 100)] {
            let throttled_clients = ThrottledClients::default();
            let pool = ResourcePool::new(
                max,
                address_max,
                max,
                Some((throttled_clients.clone(), "bytes")),
            );
            let held = ["a", "b", "c"].map(|name| {
                let mut share = pool.permit_for(client("10.0.0.1"), Some(&name.into()));
                while share.grow(1) {}
                share
            });
            assert_eq!(held.each_ref().map(ResourcePermit::amount), [100, 20, 4]);
            assert!(!pool.permit_for_address(client("10.0.0.1")).grow(1));
            assert_eq!(throttled_clients.recent()[0].client, "a");
            drop(held);
            assert!(pool.lock().by_credential.0.is_empty());
        }
    }

    #[test]
    fn the_limit_of_a_credential_covers_all_its_addresses() {
        let pool = ResourcePool::new(10, 10, 3, None);
        let name = Arc::<str>::from("a");
        let mut first = pool.permit_for(client("10.0.0.1"), Some(&name));
        assert!(first.grow(3) && !first.grow(1));
        let mut second = pool.permit_for_address(client("10.0.0.2"));
        assert!(second.grow(1) && !second.assign_to_credential(&name));
        first.shrink(1);
        assert!(second.assign_to_credential(&name) && !first.grow(1));
    }

    #[test]
    fn the_largest_limit_does_not_overflow() {
        let full = ResourcePool::new(usize::MAX, percent_of(usize::MAX, 100), 0, None);
        assert!(full.permit_for_address(client("10.0.0.1")).grow(usize::MAX));
    }

    #[test]
    fn addresses_of_one_ipv6_network_are_one_client() {
        assert_eq!(client("2001:db8::1"), client("2001:db8::ffff:1"));
        assert_ne!(client("2001:db8::1"), client("2001:db8:0:1::1"));
    }
}
