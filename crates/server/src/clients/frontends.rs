//! Serves HTTP and Redis clients.

use std::sync::Arc;
use std::time::Duration;

use quorate_gateway::{
    Backend, HttpFrontend, Limits, Listener, NodeSet, RedisFrontend, RedisStats, RouteScope,
    ServerTls, SharedRedisState,
};
use tokio::sync::{Notify, watch};

use crate::config::{ClientAddresses, FrontendConfig};
use crate::observe::metrics::FrontendStats;

/// How often the node checks whether the files of its HTTPS certificate were replaced.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The connection limit of the admin listener. It is separate from the client limit, so that
/// clients cannot lock out an administrator.
const ADMIN_CONNECTIONS_MAX: usize = 64;

/// The frontends of a node or a standalone gateway. Each has one set of limits and quotas for all
/// its addresses.
pub(crate) struct Frontends {
    clients: HttpFrontend,
    admin: HttpFrontend,
    redis: RedisFrontend,
    tls: Option<Arc<ServerTls>>,
}

impl Frontends {
    /// Creates the frontends. Needs a tokio runtime.
    pub(crate) fn new(
        config: &FrontendConfig,
        tls: Option<Arc<ServerTls>>,
        backend: Arc<dyn Backend>,
        stats: &FrontendStats,
        shared: SharedRedisState,
    ) -> Arc<Frontends> {
        let FrontendConfig { limits, access, .. } = config;
        let http = |limits| {
            let stats = Arc::clone(&stats.http);
            HttpFrontend::new(Arc::clone(&backend), limits, access.clone(), stats)
        };
        let clients = http(limits.clone());
        let admin = http(Limits {
            connections_max: ADMIN_CONNECTIONS_MAX,
            client_percent: 100,
            ..limits.clone()
        });
        let stats = Arc::clone(&stats.redis);
        let redis = RedisFrontend::new(backend, limits.clone(), access.clone(), stats, shared);
        Arc::new(Frontends {
            clients,
            admin,
            redis,
            tls,
        })
    }

    /// Serves the clients of `listeners` until `shutdown` becomes true, and then drains them.
    /// `nodes` are all nodes that serve these addresses, and `redis_stats` their statistics.
    pub(crate) async fn serve(
        self: Arc<Self>,
        listeners: ClientAddresses<Listener>,
        nodes: Arc<dyn NodeSet>,
        redis_stats: Vec<Arc<RedisStats>>,
        shutdown: watch::Receiver<bool>,
    ) {
        let closed = || {
            let mut shutdown = shutdown.clone();
            // An error means that the node has exited.
            async move { drop(shutdown.wait_for(|shutdown| *shutdown).await) }
        };
        let client_routes = match listeners.admin {
            Some(_) => RouteScope::Clients,
            None => RouteScope::All,
        };
        let clients = async {
            if let Some(listener) = listeners.http {
                let tls = self.tls.clone();
                self.clients
                    .serve(listener, tls, client_routes, Arc::clone(&nodes), closed())
                    .await;
            }
        };
        let admin = async {
            if let Some(listener) = listeners.admin {
                let tls = self.tls_unless_loopback(&listener);
                self.admin
                    .serve(
                        listener,
                        tls,
                        RouteScope::Administrators,
                        Arc::clone(&nodes),
                        closed(),
                    )
                    .await;
            }
        };
        let redis = async {
            if let Some(listener) = listeners.redis {
                let tls = self.tls_unless_loopback(&listener);
                self.redis.serve(listener, tls, redis_stats, closed()).await;
            }
        };
        tokio::join!(clients, admin, redis);
    }

    /// Loopback addresses serve plain text, because a certificate is rarely valid for them.
    fn tls_unless_loopback(&self, listener: &Listener) -> Option<Arc<ServerTls>> {
        let is_local = listener.local_addr().ip().is_loopback();
        if is_local { None } else { self.tls.clone() }
    }
}

/// Reloads the HTTPS certificate every minute, and when notified. Never returns.
pub(crate) async fn keep_certificate_current(
    node: String,
    tls: Option<Arc<ServerTls>>,
    check: Arc<Notify>,
) {
    let Some(tls) = tls else {
        return std::future::pending().await;
    };
    let mut last_error = None;
    loop {
        let _ = tokio::time::timeout(CHECK_INTERVAL, check.notified()).await;
        let reloading = Arc::clone(&tls);
        // Reload on another thread, because the disk may be slow and this thread serves the whole
        // node.
        let reloaded = tokio::task::spawn_blocking(move || reloading.reload())
            .await
            .unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
        if let Ok(true) = reloaded {
            tracing::info!(node, "reloaded HTTPS certificate");
        }
        let error = reloaded.err();
        if let Some(why) = &error
            && error != last_error
        {
            tracing::warn!(
                node,
                why,
                "failed to reload HTTPS certificate; keeping the previous one"
            );
        }
        last_error = error;
    }
}
