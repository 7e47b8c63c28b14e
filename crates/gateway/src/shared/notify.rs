//! Connects watches and pub/sub to the backend, and accounts their memory and time to credentials.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use quorate_notify::{Budget, ClusterClient, Throttle};
use tokio::time::Instant;

use super::access::RestrictedBackend;
use super::backend::Backend;
use super::limits::Limits;
use super::quotas::Quotas;
use super::resource_pool::{QuotaKey, ResourcePermit, ResourcePool};

/// How often a stream checks that its token is still accepted, and that its node is ready.
pub(crate) const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A watch ends if its node is not ready for this long. Without the delay, each short stall would
/// make all clients reconnect.
const UNREADY_TIME_MAX: Duration = Duration::from_secs(3);

/// Wraps a backend in a client for the notification feeds. Its requests serve all of the frontend's
/// clients, so they carry no token. Instead, the frontend checks the token of each client that
/// receives notifications.
pub(crate) fn new_cluster_client(backend: &Arc<dyn Backend>) -> Arc<ClusterClient> {
    let backend = Arc::clone(backend);
    ClusterClient::new(move |header, request| {
        let backend = Arc::clone(&backend);
        async move { backend.call_one(header, request).await }
    })
}

/// Signals a watch to end when its node is not ready, so that the client fails over.
#[derive(Default)]
pub(crate) struct ReadinessCheck {
    unready_since: Option<Instant>,
}

impl ReadinessCheck {
    /// Returns the reason if the watch must end.
    pub(crate) fn check(&mut self, backend: &RestrictedBackend) -> Result<(), String> {
        let ready = backend.ready();
        let since = self.unready_since.unwrap_or_else(Instant::now);
        self.unready_since = ready.is_err().then_some(since);
        if since.elapsed() < UNREADY_TIME_MAX {
            Ok(())
        } else {
            ready
        }
    }
}

/// Accounts for the memory and CPU time of a frontend's watches and subscriptions. They have their
/// own memory pool, because they are long-lived and must not crowd out responses.
pub(crate) struct WatchUsageTracker {
    memory: Arc<ResourcePool>,
    cache_memory: Arc<ResourcePool>,
    throttles: Mutex<HashMap<QuotaKey, Weak<Throttle>>>,
}

/// State shared by all watches and subscriptions of one quota key.
#[derive(Clone)]
pub(crate) struct WatchAccount {
    pub(crate) quota_key: QuotaKey,
    pub(crate) throttle: Arc<Throttle>,
    memory: Arc<ResourcePool>,
    cache_memory: Arc<ResourcePool>,
}

impl WatchUsageTracker {
    pub(crate) fn new(limits: &Limits) -> WatchUsageTracker {
        WatchUsageTracker {
            memory: limits.new_watch_pool(),
            cache_memory: limits.new_event_cache_pool(),
            throttles: Mutex::default(),
        }
    }

    /// Returns the account for the quota key of `backend`.
    pub(crate) fn account_for(&self, backend: &RestrictedBackend) -> WatchAccount {
        // Nothing panics under this lock.
        let mut throttles = self
            .throttles
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if throttles.len() == throttles.capacity() {
            throttles.retain(|_, throttle| throttle.strong_count() > 0);
            let len = throttles.len();
            throttles.reserve(len);
        }
        let entry = throttles.entry(backend.quota_key()).or_default();
        let throttle = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&throttle);
        WatchAccount {
            quota_key: backend.quota_key(),
            throttle,
            memory: Arc::clone(&self.memory),
            cache_memory: Arc::clone(&self.cache_memory),
        }
    }
}

impl WatchAccount {
    /// A new permit for the account's memory.
    pub(crate) fn memory_permit(&self) -> ResourcePermit {
        self.memory.permit_for_quota_key(self.quota_key.clone())
    }

    /// A new permit for the account's encoded event cache. The cache has its own limit, so it never
    /// takes memory that a watch needs.
    pub(crate) fn cache_permit(&self) -> ResourcePermit {
        self.cache_memory
            .permit_for_quota_key(self.quota_key.clone())
    }

    /// Creates the memory and rate budget for one watch of the client that uses `backend`.
    pub(crate) fn budget(&self, backend: &RestrictedBackend, quotas: &Arc<Quotas>) -> WatchBudget {
        WatchBudget {
            memory: self.memory_permit(),
            throttle: Arc::clone(&self.throttle),
            quotas: Arc::clone(quotas),
            backend: backend.clone(),
        }
    }
}

/// The budget for a client's watch. Without a credential, rates are unlimited.
pub(crate) struct WatchBudget {
    memory: ResourcePermit,
    throttle: Arc<Throttle>,
    quotas: Arc<Quotas>,
    backend: RestrictedBackend,
}

impl fmt::Debug for WatchBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchBudget").finish_non_exhaustive()
    }
}

impl Budget for WatchBudget {
    fn resize(&mut self, bytes: usize) -> bool {
        self.memory.set(bytes)
    }

    fn admit(&self) -> bool {
        let QuotaKey::Credential(name) = self.backend.quota_key() else {
            return true;
        };
        self.backend.token_error().is_none() && self.quotas.admit(&name).is_ok()
    }

    fn charge(&self, bytes: usize) {
        if let QuotaKey::Credential(name) = self.backend.quota_key() {
            self.quotas.charge_bytes(&name, bytes);
        }
    }

    fn credential(&self) -> Option<Arc<str>> {
        match self.backend.quota_key() {
            QuotaKey::Credential(name) => Some(name),
            _ => None,
        }
    }

    fn throttle(&self) -> Option<&Arc<Throttle>> {
        Some(&self.throttle)
    }
}
