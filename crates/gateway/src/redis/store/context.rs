//! Shared state of the store client: backend, limits, rate limiters and metadata cache.

use std::sync::Arc;

use tokio::sync::Semaphore;

use super::databases::DatabaseCache;
use crate::redis::stats::RedisStats;
use crate::shared::access::{AccessRules, RestrictedBackend};
use crate::shared::backend::Backend;
use crate::shared::limits::Limits;
use crate::shared::quotas::Quotas;

/// The maximum number of store requests in flight per frontend. With more, the store would reject
/// some as overloaded.
const REQUESTS_MAX: usize = 1_024;

/// State shared by the store requests of all connections.
pub(crate) struct StoreContext {
    pub(super) restricted: RestrictedBackend,
    pub(crate) rules: AccessRules,
    pub(crate) limits: Limits,
    pub(crate) quotas: Arc<Quotas>,
    /// One permit per store request in flight. Clients wait if none is available.
    pub(super) permits: Arc<Semaphore>,
    pub(super) databases: DatabaseCache,
    pub(crate) stats: Arc<RedisStats>,
}

impl StoreContext {
    pub(crate) fn new(
        backend: &Arc<dyn Backend>,
        limits: Limits,
        rules: AccessRules,
        stats: Arc<RedisStats>,
    ) -> StoreContext {
        let permits = REQUESTS_MAX.min(limits.requests_max / 2).max(1);
        StoreContext {
            restricted: RestrictedBackend::new(Arc::clone(backend), limits.new_request_pool())
                .for_redis(),
            rules,
            quotas: Quotas::new(&limits),
            permits: Arc::new(Semaphore::new(permits)),
            limits,
            databases: DatabaseCache::default(),
            stats,
        }
    }
}
