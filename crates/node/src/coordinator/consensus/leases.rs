//! In-memory ages of lock leases, measured by the owner's monotonic clock.
//!
//! *Invariant:* an age is a lower bound, so a failover or eviction may extend a lease but never
//! shortens it.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::target::KeyTarget;
use crate::time::Time;

/// The maximum number of holders and waiters that a node tracks. Each takes about 100 bytes.
const LEASES_MAX: usize = 65_536;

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

/// When this node last renewed each lease.
#[derive(Debug, Default)]
pub(super) struct LeaseTable {
    renewed_at: BTreeMap<LeaseId, Time>,
    by_age: BTreeSet<(Time, LeaseId)>,
    /// The last renewal of the lease that was evicted last.
    evicted_up_to: Time,
}

impl LeaseTable {
    pub(super) fn renew(&mut self, id: LeaseId, now: Time) {
        self.remove(id);
        self.renewed_at.insert(id, now);
        self.by_age.insert((now, id));
        if self.by_age.len() > LEASES_MAX
            && let Some((at, oldest)) = self.by_age.pop_first()
        {
            self.renewed_at.remove(&oldest);
            self.evicted_up_to = at;
        }
    }

    /// Forgets a lease that has expired or was released.
    pub(super) fn remove(&mut self, id: LeaseId) {
        if let Some(at) = self.renewed_at.remove(&id) {
            self.by_age.remove(&(at, id));
        }
    }

    /// The latest time at which this node may have renewed a lease.
    pub(super) fn last_renewal(&self, id: LeaseId) -> Time {
        *self.renewed_at.get(&id).unwrap_or(&self.evicted_up_to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_bounded_and_an_eviction_shortens_no_lease() {
        let id = |number: u64| LeaseId(u128::from(number).to_be_bytes());
        let (mut leases, count) = (LeaseTable::default(), LEASES_MAX as u64 + 10);
        (0..count).for_each(|number| leases.renew(id(number), Time(number)));
        assert_eq!(
            [leases.renewed_at.len(), leases.by_age.len()],
            [LEASES_MAX; 2]
        );
        for number in 0..20 {
            assert_eq!(leases.last_renewal(id(number)), Time(number.max(9)));
        }
    }
}
