//! Per-client caps on a shared resource, such as memory, so that one client cannot exhaust it.

use std::collections::HashMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The unit that a limit applies to: an IPv4 address, or the /64 network of an IPv6 address,
/// because one machine commonly has all addresses of such a network.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct Client(IpAddr);

impl Client {
    pub(crate) fn at(address: IpAddr) -> Client {
        Client(match address.to_canonical() {
            IpAddr::V6(address) => {
                let network = address.to_bits() >> 64 << 64;
                IpAddr::V6(network.into())
            }
            v4 => v4,
        })
    }
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Who is charged for a resource. Watches and subscriptions are charged to their credential if they
/// have one, because all clients behind a proxy have the same address.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Payer {
    /// A request that did not come over a socket, as in tests. Only the total limit applies.
    Local,
    Address(Client),
    Credential(Arc<str>),
}

/// A credential gets at most this share, even if the address of a proxy may use everything.
const CREDENTIAL_PERCENT_MAX: usize = 50;

/// The limits of a resource, and how much of it each client uses.
#[derive(Debug)]
pub(crate) struct Shares {
    max: usize,
    /// The maximum for one client.
    client_max: usize,
    credential_max: usize,
    taken: Mutex<Taken>,
}

#[derive(Debug, Default)]
struct Taken {
    all: usize,
    by_client: HashMap<Payer, usize>,
}

/// The amount that one request or connection uses. Dropping it releases the amount.
#[derive(Debug)]
pub(crate) struct Share {
    of: Arc<Shares>,
    payer: Payer,
    amount: usize,
}

/// So many percent of `max`, rounded down.
pub(crate) fn part(max: usize, percent: usize) -> usize {
    max / 100 * percent + max % 100 * percent / 100
}

impl Shares {
    /// Allows `max` in total and `percent` of that for one client, but never less than
    /// `client_min`.
    pub(crate) fn new(max: usize, percent: usize, client_min: usize) -> Arc<Shares> {
        let client_max = part(max, percent).max(client_min);
        Arc::new(Shares {
            max,
            client_max,
            credential_max: part(max, percent.min(CREDENTIAL_PERCENT_MAX)).max(client_min),
            taken: Mutex::default(),
        })
    }

    /// A share of size 0, which may grow.
    pub(crate) fn share(self: &Arc<Self>, client: Option<Client>) -> Share {
        self.share_of(client.map_or(Payer::Local, Payer::Address))
    }

    /// The same for any payer.
    pub(crate) fn share_of(self: &Arc<Self>, payer: Payer) -> Share {
        Share {
            of: Arc::clone(self),
            payer,
            amount: 0,
        }
    }

    /// How much a client can take, so that half of its limit is still available to it afterwards.
    pub(crate) fn headroom(&self, client: Option<Client>) -> usize {
        let taken = self.lock();
        let payer = client.map_or(Payer::Local, Payer::Address);
        let own = taken.by_client.get(&payer).copied().unwrap_or(0);
        let available = (self.max - taken.all).min(self.client_max.saturating_sub(own));
        available.saturating_sub(self.client_max / 2)
    }

    #[cfg(test)]
    pub(crate) fn taken(&self) -> usize {
        self.lock().all
    }

    fn lock(&self) -> MutexGuard<'_, Taken> {
        // Nothing panics under this lock.
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Share {
    /// Enlarges the share. Returns false and changes nothing if this exceeds the total limit or the
    /// client's.
    pub(crate) fn grow(&mut self, amount: usize) -> bool {
        let mut taken = self.of.lock();
        let own = taken.by_client.get(&self.payer).copied().unwrap_or(0);
        let own_max = match self.payer {
            Payer::Local => usize::MAX,
            Payer::Address(_) => self.of.client_max,
            Payer::Credential(_) => self.of.credential_max,
        };
        let is_free = taken.all.saturating_add(amount) <= self.of.max;
        let is_fair = own.saturating_add(amount) <= own_max;
        if !is_free || !is_fair {
            return false;
        }
        taken.all += amount;
        taken.by_client.insert(self.payer.clone(), own + amount);
        self.amount += amount;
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
    pub(crate) fn shrink(&mut self, amount: usize) {
        let mut taken = self.of.lock();
        self.amount -= amount;
        taken.all -= amount;
        if let Some(own) = taken.by_client.get_mut(&self.payer) {
            *own -= amount;
            if *own == 0 {
                taken.by_client.remove(&self.payer);
            }
        }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.shrink(self.amount);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(address: &str) -> Option<Client> {
        Some(Client::at(address.parse().unwrap()))
    }

    #[test]
    fn one_client_cannot_use_everything() {
        let shares = Shares::new(10, 50, 0);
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
        assert!(shares.lock().by_client.is_empty());
    }

    #[test]
    fn a_client_may_always_use_the_minimum() {
        let shares = Shares::new(10, 50, 8);
        assert!(shares.share(client("10.0.0.1")).grow(8));
        let full = Shares::new(usize::MAX, 100, 0);
        assert!(full.share(client("10.0.0.1")).grow(usize::MAX));
    }

    #[test]
    fn addresses_of_one_ipv6_network_are_one_client() {
        assert_eq!(client("2001:db8::1"), client("2001:db8::ffff:1"));
        assert_ne!(client("2001:db8::1"), client("2001:db8:0:1::1"));
    }
}
