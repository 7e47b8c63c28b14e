//! The accept loop of the Redis frontend, with TLS handshakes and graceful shutdown.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

use super::dispatch::Connection;
use super::frontend::Frontend;
use crate::redis::stats::RedisStats;
use crate::redis::store::context::StoreContext;
use crate::shared::access::AccessRules;
use crate::shared::backend::Backend;
use crate::shared::connections::{DRAIN_TIME_MAX, HANDSHAKE_MAX, OpenConnection, accept};
use crate::shared::limits::Limits;
use crate::shared::listener::Listener;
use crate::shared::min_rate::MinRateStream;
use crate::shared::resource_pool::ClientAddress;
use crate::shared::tls::ServerTls;

/// How long a connection may be silent before the system checks whether the client still exists.
/// Clients keep idle connections open, so they are not closed.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(300);

/// The reply to a connection beyond the limit.
const TOO_MANY: &str = "-ERR max number of clients reached\r\n";

/// Serves Redis clients until `shutdown` completes, and then waits for their current commands.
///
/// The other parameters are those of [`serve`](crate::serve) and [`router`](crate::router). It
/// needs a tokio runtime with I/O and timer enabled.
pub async fn serve_redis<F>(
    listener: impl Into<Listener>,
    tls: Option<Arc<ServerTls>>,
    backend: Arc<dyn Backend>,
    limits: Limits,
    rules: AccessRules,
    stats: Arc<RedisStats>,
    shutdown: F,
) where
    F: Future<Output = ()> + Send + 'static,
{
    let listener = listener.into();
    let tcp_port = listener.local_addr().map_or(0, |address| address.port());
    let context = StoreContext::new(&backend, limits, rules, stats);
    let frontend = Arc::new(Frontend::new(backend, context, tcp_port));
    let (closes, closing) = tokio::sync::watch::channel(false);
    let connect = |stream, client, place: Arc<OpenConnection>| {
        let (frontend, tls, closing) = (Arc::clone(&frontend), tls.clone(), closing.clone());
        Arc::clone(&place).serve(stream, move |stream| {
            serve_one(frontend, stream, tls, client, place, closing)
        })
    };
    let too_many = tls.is_none().then_some(TOO_MANY);
    accept(
        listener,
        &frontend.context.limits,
        frontend.context.stats.connections(),
        too_many,
        shutdown,
        connect,
    )
    .await;
    drop(closing);
    closes.send_replace(true);
    // Each connection has a receiver.
    if tokio::time::timeout(DRAIN_TIME_MAX, closes.closed())
        .await
        .is_err()
    {
        tracing::warn!("shutdown drain timed out after {DRAIN_TIME_MAX:?} with commands in flight");
    }
}

async fn serve_one(
    frontend: Arc<Frontend>,
    stream: TcpStream,
    tls: Option<Arc<ServerTls>>,
    client: ClientAddress,
    place: Arc<OpenConnection>,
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
    let connection = Connection::new(frontend, client, address, place);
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
