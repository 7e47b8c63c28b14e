//! The components that all connections of a Redis frontend share, and those that the frontends of a
//! machine share.
//!
//! A connection pool to one address reaches all nodes of a machine, so they share the script cache,
//! `SCAN` cursors and client ids. They share only data, because a node's tasks end when it
//! restarts, and its thread may hang. Each frontend keeps its own notification feed, because each
//! handover of a shared one could disconnect all subscribers of the machine.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use super::info::KeyCounts;
use crate::redis::execution::executor::Executor;
use crate::redis::execution::queues::TransactionQueues;
use crate::redis::execution::scan::{ScanCache, ScanCursors};
use crate::redis::execution::scripts::{ScriptCaches, ScriptEngine};
use crate::redis::pubsub::channels::ChannelRegistry;
use crate::redis::pubsub::receivers::MachineChannels;
use crate::redis::stats::RedisStats;
use crate::redis::store::context::StoreContext;
use crate::shared::backend::Backend;
use crate::shared::notify::new_cluster_client;
use crate::shared::resource_pool::ResourcePool;

/// The state that makes the Redis frontends of one machine behave like one server. Clones share it.
///
/// It owns no tasks, so it outlives the runtime of any frontend. All frontends that share it must
/// serve the same cluster. A standalone gateway uses a new default value.
#[derive(Clone, Default)]
pub struct SharedRedisState {
    scripts: Arc<ScriptCaches>,
    queues: Arc<TransactionQueues>,
    channels: Arc<MachineChannels>,
    cursors: Arc<ScanCursors>,
    key_counts: Arc<KeyCounts>,
    last_id: Arc<AtomicI64>,
}

impl SharedRedisState {
    /// Returns a positive id that is unique on this machine.
    fn new_id(&self) -> i64 {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }
}

impl fmt::Debug for SharedRedisState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedRedisState").finish_non_exhaustive()
    }
}

/// The address to which a client has connected.
pub(super) struct ServedAddress {
    pub(super) port: u16,
    /// The statistics of all frontends that serve the address.
    pub(super) stats: Vec<Arc<RedisStats>>,
}

/// State shared by a frontend's connections.
pub(super) struct Frontend {
    pub(super) backend: Arc<dyn Backend>,
    pub(super) context: Arc<StoreContext>,
    pub(super) channels: Arc<ChannelRegistry>,
    pub(super) executor: Arc<Executor>,
    pub(super) scans: ScanCache,
    pub(super) key_counts: Arc<KeyCounts>,
    /// The memory pool for received commands that have not completed.
    pub(super) received: Arc<ResourcePool>,
    /// The memory pool for replies.
    pub(super) replies: Arc<ResourcePool>,
    shared: SharedRedisState,
}

impl Frontend {
    pub(super) fn new(
        backend: Arc<dyn Backend>,
        context: StoreContext,
        shared: SharedRedisState,
    ) -> Frontend {
        let settings = quorate_script::Settings::default();
        let scripts = ScriptEngine::new(settings, Arc::clone(&shared.scripts));
        let executor = Executor::new(scripts, shared.new_id(), Arc::clone(&shared.queues));
        let cluster = new_cluster_client(&backend);
        Frontend {
            channels: ChannelRegistry::new(cluster, &context.limits, &shared.channels),
            executor: Arc::new(executor),
            scans: ScanCache::new(Arc::clone(&shared.cursors)),
            key_counts: Arc::clone(&shared.key_counts),
            received: context.limits.new_body_pool(),
            replies: context.limits.new_response_pool(),
            backend,
            context: Arc::new(context),
            shared,
        }
    }

    /// Returns a unique id for a connection or a subscriber.
    pub(super) fn new_id(&self) -> i64 {
        self.shared.new_id()
    }
}
