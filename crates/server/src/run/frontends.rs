//! Serves HTTP and Redis clients.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use quorate_gateway::{AccessRules, Backend, Limits, Listener, RouteScope, ServerTls};
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

use super::start_error::StartError;
use crate::config::FrontendConfig;
use crate::host::addresses::with_ipv4_fallback;
use crate::observe::metrics::FrontendStats;

/// How often the node checks whether the files of its HTTPS certificate were replaced.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The connection limit of the admin listener. It is separate from the client limit, so that
/// clients cannot lock out an administrator.
const ADMIN_CONNECTIONS_MAX: usize = 64;

/// The sockets on which a node listens for HTTP and for Redis clients.
#[derive(Debug)]
pub(crate) struct Listeners {
    clients: Listener,
    /// `None` if `clients` also serves the admin API.
    admin: Option<Listener>,
    /// For Redis clients, if they are served.
    redis: Option<Listener>,
}

impl Listeners {
    pub(crate) fn bind(config: &FrontendConfig) -> Result<Listeners, StartError> {
        let listen_if_set = |address: Option<SocketAddr>| {
            address.map(|address| listen(address, config)).transpose()
        };
        Ok(Listeners {
            clients: listen(config.listen, config)?,
            admin: listen_if_set(config.admin_listen)?,
            redis: listen_if_set(config.redis_listen)?,
        })
    }

    /// The address for clients.
    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        self.clients.local_addr()
    }

    /// The address for Redis clients, if they are served.
    pub(crate) fn redis_addr(&self) -> io::Result<Option<SocketAddr>> {
        self.redis.as_ref().map(Listener::local_addr).transpose()
    }
}

/// Opens a listening socket with a large backlog. With the default of 128, the kernel drops
/// handshakes during a burst, and the affected clients retry only after a second.
fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(4096)
}

fn listen(address: SocketAddr, config: &FrontendConfig) -> Result<Listener, StartError> {
    let address = with_ipv4_fallback(address);
    let bound = bind(address);
    let mut listener = Listener::from(bound.map_err(|source| StartError::Tcp { address, source })?);
    if config.adds_ipv6_loopback
        && let Ok(bound) = listener.local_addr()
    {
        let address = SocketAddr::from((Ipv6Addr::LOCALHOST, bound.port()));
        match bind(address) {
            Ok(socket) => listener.add(socket),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => tracing::warn!(
                %address,
                "IPv6 loopback address already in use; connect to 127.0.0.1 instead of localhost"
            ),
            Err(error) => tracing::debug!(%address, %error, "IPv6 not available"),
        }
    }
    Ok(listener)
}

/// Spawns a task that serves HTTP and Redis clients until `shutdown` becomes true.
pub(crate) fn spawn(
    listeners: Listeners,
    config: &FrontendConfig,
    tls: Option<Arc<ServerTls>>,
    backend: Arc<dyn Backend>,
    stats: &FrontendStats,
    shutdown: watch::Receiver<bool>,
) -> JoinHandle<()> {
    let Listeners {
        clients,
        admin,
        redis,
    } = listeners;
    // Serve plain text on loopback addresses, because a certificate is rarely valid for them.
    let tls_at = |address: Option<SocketAddr>| {
        let is_local = address.is_some_and(|address| address.ip().is_loopback());
        if is_local { None } else { tls.clone() }
    };
    let redis = redis.map(|listener| {
        let mut shutdown = shutdown.clone();
        quorate_gateway::serve_redis(
            listener,
            tls_at(config.redis_listen),
            Arc::clone(&backend),
            config.limits.clone(),
            config.access.clone(),
            Arc::clone(&stats.redis),
            async move {
                let _ = shutdown.wait_for(|shutdown| *shutdown).await;
            },
        )
    });
    let serve = |listener: Listener, tls, limits: &Limits, routes| {
        let access = AccessRules {
            routes,
            ..config.access.clone()
        };
        let mut shutdown = shutdown.clone();
        let closed = async move {
            // An error means that the node has exited.
            let _ = shutdown.wait_for(|shutdown| *shutdown).await;
        };
        let router = quorate_gateway::router(Arc::clone(&backend), limits.clone(), access);
        let stats = Arc::clone(&stats.http);
        quorate_gateway::serve(listener, tls, router, limits.clone(), stats, closed)
    };
    let routes = match admin {
        Some(_) => RouteScope::Clients,
        None => RouteScope::All,
    };
    let clients = serve(clients, tls.clone(), &config.limits, routes);
    let admin = admin.map(|listener| {
        let limits = Limits {
            connections_max: ADMIN_CONNECTIONS_MAX,
            client_percent: 100,
            ..config.limits.clone()
        };
        let tls = tls_at(config.admin_listen);
        serve(listener, tls, &limits, RouteScope::Administrators)
    });
    tokio::spawn(async move {
        let admin = async {
            if let Some(admin) = admin {
                admin.await;
            }
        };
        let redis = async {
            if let Some(redis) = redis {
                redis.await;
            }
        };
        tokio::join!(clients, admin, redis);
    })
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
