//! Serves HTTP and Redis clients.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use quorate_gateway::{
    Backend, HttpFrontend, Limits, Listener, RedisFrontend, RouteScope, ServerTls, SharedRedisState,
};
use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::{Notify, watch};

use super::start_error::StartError;
use crate::config::FrontendConfig;
use crate::host::addresses::with_ipv4_fallback;
use crate::observe::metrics::FrontendStats;

/// How often the node checks whether the files of its HTTPS certificate were replaced.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The connection limit of the admin listener. It is separate from the client limit, so that
/// clients cannot lock out an administrator.
const ADMIN_CONNECTIONS_MAX: usize = 64;

/// The addresses of a node, or those of its machine.
#[derive(Debug)]
pub(crate) struct Listeners {
    /// For HTTP clients. Only a machine can be without it.
    pub(crate) clients: Option<Listener>,
    /// `None` if `clients` also serves the admin API.
    pub(crate) admin: Option<Listener>,
    /// For Redis clients, if they are served.
    pub(crate) redis: Option<Listener>,
}

impl Listeners {
    pub(crate) fn bind(config: &FrontendConfig) -> Result<Listeners, StartError> {
        let listen_if_set = |address: Option<SocketAddr>| {
            address.map(|address| listen(address, config)).transpose()
        };
        Ok(Listeners {
            clients: Some(listen(config.listen, config)?),
            admin: listen_if_set(config.admin_listen)?,
            redis: listen_if_set(config.redis_listen)?,
        })
    }

    /// The address for clients.
    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        let clients = self.clients.as_ref().ok_or(io::ErrorKind::NotFound)?;
        clients.local_addr()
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
    if address.is_ipv6() {
        // Let `[::]` serve IPv4 too, whatever `net.ipv6.bindv6only` says. Ignore errors, because
        // the socket still serves IPv6.
        let _ = SockRef::from(&socket).set_only_v6(false);
    }
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(4096)
}

/// Opens a listening socket at a configured address.
pub(crate) fn listen_at(address: SocketAddr) -> Result<TcpListener, StartError> {
    let address = with_ipv4_fallback(address);
    bind(address).map_err(|source| StartError::Tcp { address, source })
}

fn listen(address: SocketAddr, config: &FrontendConfig) -> Result<Listener, StartError> {
    let socket = listen_at(address)?;
    let mut alias = None;
    if config.adds_ipv6_loopback
        && let Ok(bound) = socket.local_addr()
    {
        let address = SocketAddr::from((Ipv6Addr::LOCALHOST, bound.port()));
        match bind(address) {
            Ok(socket) => alias = Some(socket),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => tracing::warn!(
                %address,
                "IPv6 loopback address already in use; connect to 127.0.0.1 instead of localhost"
            ),
            Err(error) => tracing::debug!(%address, %error, "IPv6 not available"),
        }
    }
    Ok(Listener::with_alias(socket, alias))
}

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
    pub(crate) async fn serve(
        self: Arc<Self>,
        listeners: Listeners,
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
            if let Some(listener) = listeners.clients {
                let tls = self.tls.clone();
                self.clients
                    .serve(listener, tls, client_routes, closed())
                    .await;
            }
        };
        let admin = async {
            if let Some(listener) = listeners.admin {
                let tls = self.tls_unless_loopback(&listener);
                self.admin
                    .serve(listener, tls, RouteScope::Administrators, closed())
                    .await;
            }
        };
        let redis = async {
            if let Some(listener) = listeners.redis {
                let tls = self.tls_unless_loopback(&listener);
                self.redis.serve(listener, tls, closed()).await;
            }
        };
        tokio::join!(clients, admin, redis);
    }

    /// Loopback addresses serve plain text, because a certificate is rarely valid for them.
    fn tls_unless_loopback(&self, listener: &Listener) -> Option<Arc<ServerTls>> {
        let is_local = listener.local_addr().is_ok_and(|at| at.ip().is_loopback());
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
