//! The accept loop of the Redis frontend, with TLS handshakes and graceful shutdown.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

use super::dispatch::Connection;
use super::frontend::{Frontend, ServedAddress, SharedRedisState};
use crate::redis::stats::RedisStats;
use crate::redis::store::context::StoreContext;
use crate::shared::access::AccessRules;
use crate::shared::backend::Backend;
use crate::shared::connections::{
    ConnectionPool, DRAIN_TIME_MAX, HANDSHAKE_MAX, OpenConnection, accept,
};
use crate::shared::limits::Limits;
use crate::shared::listener::Listener;
use crate::shared::min_rate::MinRateStream;
use crate::shared::resource_pool::ClientAddress;
use crate::shared::tls::ServerTls;

/// The idle time before TCP keepalive probes start. Idle connections are not closed, because Redis
/// clients keep them open on purpose.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(300);

/// The reply to a connection that exceeds the connection limit.
const TOO_MANY: &str = "-ERR max number of clients reached\r\n";

/// A Redis frontend. It may serve several addresses, which then share its limits and quotas.
pub struct RedisFrontend {
    frontend: Arc<Frontend>,
    connections: ConnectionPool,
}

impl RedisFrontend {
    /// Creates a frontend that passes requests to `backend`, for the clients that `rules` allow.
    /// Requires a tokio runtime.
    #[must_use]
    pub fn new(
        backend: Arc<dyn Backend>,
        limits: Limits,
        rules: AccessRules,
        stats: Arc<RedisStats>,
        shared: SharedRedisState,
    ) -> RedisFrontend {
        let connections = ConnectionPool::new(&limits, Arc::clone(stats.connections()));
        let context = StoreContext::new(&backend, limits, rules, stats);
        RedisFrontend {
            frontend: Arc::new(Frontend::new(backend, context, shared)),
            connections,
        }
    }

    /// Serves one address until `shutdown` completes, then closes its connections, and waits for
    /// their commands in flight. `INFO` adds up `stats`, the statistics of all frontends that serve
    /// the address. Requires a tokio runtime with I/O and timers enabled.
    pub async fn serve(
        &self,
        listener: Listener,
        tls: Option<Arc<ServerTls>>,
        stats: Vec<Arc<RedisStats>>,
        shutdown: impl Future<Output = ()>,
    ) {
        let (closing_sender, closing) = tokio::sync::watch::channel(false);
        let port = listener.local_addr().port();
        let local = Arc::new(ServedAddress { port, stats });
        let connect = |stream, client, slot: Arc<OpenConnection>| {
            let frontend = Arc::clone(&self.frontend);
            let tls = tls.clone();
            let local = Arc::clone(&local);
            let closing = closing.clone();
            Arc::clone(&slot).serve(stream, move |stream| {
                serve_connection(frontend, stream, tls, client, local, slot, closing)
            })
        };
        let too_many = tls.is_none().then_some(TOO_MANY);
        let limits = &self.frontend.context.limits;
        accept(
            listener,
            limits,
            &self.connections,
            too_many,
            shutdown,
            connect,
        )
        .await;
        drop(closing);
        closing_sender.send_replace(true);
        // Each connection holds a receiver, so `closed` completes when the last connection ends.
        if tokio::time::timeout(DRAIN_TIME_MAX, closing_sender.closed())
            .await
            .is_err()
        {
            tracing::warn!(
                "shutdown drain timed out after {DRAIN_TIME_MAX:?} with commands in flight"
            );
        }
    }
}

async fn serve_connection(
    frontend: Arc<Frontend>,
    stream: TcpStream,
    tls: Option<Arc<ServerTls>>,
    client: ClientAddress,
    local: Arc<ServedAddress>,
    slot: Arc<OpenConnection>,
    closing: tokio::sync::watch::Receiver<bool>,
) {
    let Ok(address) = stream.peer_addr() else {
        // The client has reset the connection.
        return;
    };
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_AFTER);
    if let Err(error) = SockRef::from(&stream).set_tcp_keepalive(&keepalive) {
        tracing::debug!(%error, "failed to enable TCP keepalive");
    }
    let limits = &frontend.context.limits;
    let stream = MinRateStream::new(stream, limits.rate_window, limits.bytes_per_second_min);
    let connection = Connection::new(frontend, client, address, local, slot);
    let served = match tls {
        None => connection.serve(stream, closing).await,
        Some(tls) => match tokio::time::timeout(HANDSHAKE_MAX, tls.accept(stream)).await {
            Ok(Ok(stream)) => connection.serve(stream, closing).await,
            Ok(Err(error)) => Err(error),
            Err(_) => return,
        },
    };
    if let Err(error) = served {
        tracing::trace!(%error, "Redis client connection failed");
    }
}
