//! In-memory ages of lock leases, measured by the owner's monotonic clock.
//!
//! *Invariant:* the age of an unexpired lease is a lower bound, so a failover or eviction may
//! extend a lease but never shortens it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::cluster::target::KeyTarget;
use crate::time::Time;

/// A hash of the bucket, the key and the client id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct LeaseId([u8; 16]);

impl LeaseId {
    pub(super) fn new(target: &KeyTarget, client_id: &str) -> Self {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&target.id.0);
        hasher.update(&target.key.len().to_be_bytes());
        hasher.update(target.key.as_bytes());
        hasher.update(client_id.as_bytes());
        LeaseId(
            *hasher
                .finalize()
                .as_bytes()
                .first_chunk()
                .expect("32 bytes"),
        )
    }
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    renewed_at: Time,
    expires_at: Time,
    /// When the lease was last renewed or looked up.
    used_at: Time,
}

/// When this node last renewed each lease. A full table evicts expired leases first, and then the
/// least recently used ones.
#[derive(Debug, Default)]
pub(super) struct LeaseTable {
    leases: BTreeMap<LeaseId, Lease>,
    by_use: BTreeSet<(Time, LeaseId)>,
    /// The leases in order of expiry, for eviction. A lease that was looked up since its renewal is
    /// omitted, because a competing client is waiting for it and must still find it once it has
    /// expired.
    by_expiry: BTreeSet<(Time, LeaseId)>,
    /// The latest renewal time of any lease that was evicted before it expired.
    evicted_up_to: Time,
}

impl LeaseTable {
    /// Restarts a lease. `duration` is the longest time for which the client may rely on it.
    pub(super) fn renew(&mut self, id: LeaseId, duration: Duration, now: Time) {
        self.insert(id, now, duration, now);
        self.by_expiry.insert((now.after(duration), id));
    }

    /// Returns the time from which a lease's age is measured. An unknown lease may have been
    /// evicted, so its first lookup records a start time for it. Later evictions then do not extend
    /// the lease.
    pub(super) fn look_up(&mut self, id: LeaseId, duration: Duration, now: Time) -> Time {
        let known = self.leases.get(&id);
        let renewed_at = known.map_or(self.evicted_up_to, |lease| lease.renewed_at);
        self.insert(id, renewed_at, duration, now);
        renewed_at
    }

    /// Forgets a lease that has expired or was released.
    pub(super) fn remove(&mut self, id: LeaseId) {
        if let Some(lease) = self.leases.remove(&id) {
            self.by_use.remove(&(lease.used_at, id));
            self.by_expiry.remove(&(lease.expires_at, id));
        }
    }

    /// Evicts leases until at most `capacity` remain.
    pub(super) fn shrink_to(&mut self, capacity: usize, now: Time) {
        while self.leases.len() > capacity {
            let expired = self.by_expiry.first().filter(|(at, _)| *at <= now);
            let &(_, id) = expired
                .or(self.by_use.first())
                .expect("each lease is indexed");
            let lease = self.leases[&id];
            if lease.expires_at > now {
                self.evicted_up_to = self.evicted_up_to.max(lease.renewed_at);
            }
            self.remove(id);
        }
    }

    fn insert(&mut self, id: LeaseId, renewed_at: Time, duration: Duration, now: Time) {
        self.remove(id);
        let lease = Lease {
            renewed_at,
            expires_at: renewed_at.after(duration),
            used_at: now,
        };
        self.leases.insert(id, lease);
        self.by_use.insert((now, id));
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha12Rng;

    use super::*;

    #[test]
    fn memory_is_bounded_and_an_eviction_shortens_no_lease() {
        const CAPACITY: usize = 8;
        let mut rng = ChaCha12Rng::seed_from_u64(1);
        let mut table = LeaseTable::default();
        let mut renewals = BTreeMap::new();
        for now in (0..10_000).map(Time) {
            let number = rng.random_range(1..30_u8);
            let id = LeaseId([number; 16]);
            let duration = Duration::from_micros(2 * u64::from(number));
            if rng.random_bool(0.5) {
                table.renew(id, duration, now);
                renewals.insert(id, now);
            } else if let Some(renewed_at) = renewals.get(&id) {
                let assumed = table.look_up(id, duration, now);
                assert!(assumed >= *renewed_at || renewed_at.after(duration) <= now);
            }
            table.shrink_to(CAPACITY, now);
            assert!(table.leases.len() <= CAPACITY);
            assert_eq!(table.by_use.len(), table.leases.len());
            assert!(table.by_expiry.len() <= table.leases.len());
        }
    }
}
