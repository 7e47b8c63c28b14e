//! Total limits and per-credential shares for a node's backlogs. Each topic has separate limits, so
//! that watches cannot block pub/sub.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use quorate_protocol::Topic;

/// One credential may use a quarter of each limit.
const SHARES: usize = 4;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Resource {
    Backlogs,
    /// Waiting long polls. A poll counts once per bucket.
    Polls,
    /// Registrations of a listener with a backlog. Each outlasts its long poll by a few seconds.
    Listeners,
}

impl Resource {
    fn limit(self) -> usize {
        match self {
            Resource::Backlogs => 4_096,
            Resource::Polls => 32_768,
            Resource::Listeners => 65_536,
        }
    }
}

/// Resource usage counters. Only one thread uses them; they are atomic so that the backlogs are
/// `Send`.
#[derive(Debug, Default)]
struct Usage {
    /// The reserved amounts, indexed by [`Topic`] and then by [`Resource`].
    counts: [[AtomicUsize; 3]; 2],
    bytes: AtomicUsize,
}

/// The usage of all credentials.
#[derive(Debug, Default)]
pub(crate) struct CredentialQuotas {
    total: Arc<Usage>,
    anonymous: Arc<Usage>,
    by_credential: BTreeMap<String, Arc<Usage>>,
}

/// Charges the resources of one request to a credential's quota and to the total limits.
pub(crate) struct Account {
    own: Arc<Usage>,
    total: Arc<Usage>,
    has_share: bool,
    /// Whether the last reservation was denied because the credential's share is exhausted.
    pub(crate) is_exhausted: bool,
}

/// A reserved amount of a resource, released on drop.
#[derive(Debug)]
pub(crate) struct Reservation {
    /// The usage of the credential, and the total.
    usages: [Arc<Usage>; 2],
    topic: Topic,
    resource: Resource,
    amount: usize,
}

impl Usage {
    fn count(&self, topic: Topic, resource: Resource) -> &AtomicUsize {
        &self.counts[topic as usize][resource as usize]
    }
}

impl CredentialQuotas {
    /// Returns a credential's account. If `credential` is `None`, only the total limits apply.
    pub(crate) fn account(&mut self, credential: Option<&str>) -> Account {
        let own = match credential {
            Some(name) => Arc::clone(self.by_credential.entry(name.to_owned()).or_default()),
            None => Arc::clone(&self.anonymous),
        };
        Account {
            own,
            total: Arc::clone(&self.total),
            has_share: credential.is_some(),
            is_exhausted: false,
        }
    }

    /// Removes the credentials that hold no reservations.
    pub(crate) fn sweep(&mut self) {
        self.by_credential
            .retain(|_, usage| Arc::strong_count(usage) > 1);
    }
}

impl Account {
    /// Reserves `amount`, unless that would exceed the credential's share or the total limit.
    pub(crate) fn reserve(
        &mut self,
        topic: Topic,
        resource: Resource,
        amount: usize,
    ) -> Option<Reservation> {
        let own = self.own.count(topic, resource);
        let total = self.total.count(topic, resource);
        self.is_exhausted =
            self.has_share && own.load(Relaxed) + amount > resource.limit() / SHARES;
        if self.is_exhausted || total.load(Relaxed) + amount > resource.limit() {
            return None;
        }
        own.fetch_add(amount, Relaxed);
        total.fetch_add(amount, Relaxed);
        Some(Reservation {
            usages: [Arc::clone(&self.own), Arc::clone(&self.total)],
            topic,
            resource,
            amount,
        })
    }
}

impl Reservation {
    /// The total size in bytes of the items in all backlogs of the reserving credential.
    pub(crate) fn owner_bytes(&self) -> &AtomicUsize {
        &self.usages[0].bytes
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        for usage in &self.usages {
            let count = usage.count(self.topic, self.resource);
            count.fetch_sub(self.amount, Relaxed);
        }
    }
}
