//! The components that all connections of the Redis frontend share.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use super::info::KeyCounts;
use crate::redis::execution::batch::Executor;
use crate::redis::execution::scan::ScanCache;
use crate::redis::execution::scripts::ScriptEngine;
use crate::redis::pubsub::channels::ChannelRegistry;
use crate::redis::store::context::StoreContext;
use crate::shared::backend::Backend;
use crate::shared::notify::new_cluster_client;
use crate::shared::resource_pool::ResourcePool;

/// State shared by a frontend's connections.
pub(super) struct Frontend {
    pub(super) backend: Arc<dyn Backend>,
    pub(super) context: Arc<StoreContext>,
    pub(super) channels: Arc<ChannelRegistry>,
    pub(super) executor: Arc<Executor>,
    pub(super) scans: ScanCache,
    pub(super) key_counts: KeyCounts,
    /// The memory pool for received commands that have not completed.
    pub(super) received: Arc<ResourcePool>,
    /// The memory pool for replies.
    pub(super) replies: Arc<ResourcePool>,
    next_id: AtomicI64,
}

impl Frontend {
    pub(super) fn new(backend: Arc<dyn Backend>, context: StoreContext) -> Frontend {
        let scripts = ScriptEngine::new(quorate_script::Settings::default());
        Frontend {
            channels: Arc::new(ChannelRegistry::new(
                new_cluster_client(&backend),
                &context.limits,
            )),
            executor: Arc::new(Executor::new(scripts)),
            scans: ScanCache::default(),
            key_counts: KeyCounts::default(),
            received: context.limits.new_body_pool(),
            replies: context.limits.new_response_pool(),
            backend,
            context: Arc::new(context),
            next_id: AtomicI64::new(1),
        }
    }

    /// Returns a unique id for a connection or a subscriber.
    pub(super) fn new_id(&self) -> i64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }
}
