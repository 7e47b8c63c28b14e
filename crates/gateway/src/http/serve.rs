//! The accept loop of the HTTP frontend, with connection timeouts and graceful shutdown.

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::Version;
use axum::response::Response as HttpResponse;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_util::io::InspectReader;

use super::connection::Connection;
use super::connection_memory::{ConnectionMemory, RequestMemory};
use super::dispatch::Dispatcher;
use super::gateway::Gateway;
use super::http2;
use super::node_set::NodeSet;
use super::router::Router;
use crate::shared::access::{AccessRules, RouteScope};
use crate::shared::backend::Backend;
use crate::shared::connections::{
    ConnectionPool, ConnectionStats, DRAIN_TIME_MAX, HANDSHAKE_MAX, OpenConnection, accept,
};
use crate::shared::limits::Limits;
use crate::shared::listener::Listener;
use crate::shared::min_rate::MinRateStream;
use crate::shared::resource_pool::ClientAddress;
use crate::shared::tls::{self, ServerTls};

/// How long idle connections stay open after shutdown begins. If a connection were closed
/// immediately, a client that is just sending a request could not tell whether it was executed.
/// Instead, that request gets a response with `Connection: close`.
const IDLE_TIME_MAX: Duration = Duration::from_millis(500);

/// The response to a connection beyond the limit.
const TOO_MANY: &str = "HTTP/1.1 503 Service Unavailable\r\n\
    content-type: text/plain; charset=utf-8\r\n\
    content-length: 84\r\n\
    connection: close\r\n\
    retry-after: 1\r\n\
    \r\n\
    too many connections to this node or from this address; reuse existing connections.\n";

/// An HTTP frontend. It may serve several addresses, which then share its limits and quotas.
pub struct HttpFrontend {
    backend: Arc<dyn Backend>,
    gateway: Gateway,
    access: AccessRules,
    connections: ConnectionPool,
    memory: Arc<RequestMemory>,
}

impl HttpFrontend {
    /// Creates a frontend that passes requests to `backend`, for the clients that `access` allows.
    #[must_use]
    pub fn new(
        backend: Arc<dyn Backend>,
        limits: Limits,
        access: AccessRules,
        stats: Arc<ConnectionStats>,
    ) -> HttpFrontend {
        HttpFrontend {
            connections: ConnectionPool::new(&limits, stats),
            memory: RequestMemory::new(&limits),
            gateway: Gateway::new(Arc::clone(&backend), limits),
            backend,
            access,
        }
    }

    /// Serves `routes` at one address until `shutdown` completes, then drains its connections:
    /// every further response announces that its connection will close, idle connections are closed
    /// after half a second, and in-flight requests get up to [`DRAIN_TIME_MAX`] to finish. Any
    /// remaining connections close after their current request, or with the runtime.
    ///
    /// With `tls`, serves HTTP/1.1 and HTTP/2 over TLS; otherwise, plain HTTP/1.1. The probes and
    /// the metrics describe `nodes`.
    ///
    /// Requires a tokio runtime with I/O and timer enabled.
    pub async fn serve(
        &self,
        listener: Listener,
        tls: Option<Arc<ServerTls>>,
        routes: RouteScope,
        nodes: Arc<dyn NodeSet>,
        shutdown: impl Future<Output = ()>,
    ) {
        let access = AccessRules {
            routes,
            ..self.access.clone()
        };
        let router = Router::new(Dispatcher {
            backend: Arc::clone(&self.backend),
            nodes,
            gateway: self.gateway.clone(),
            access,
        });
        let limits = &self.gateway.limits;
        let graceful = GracefulShutdown::new();
        // Each connection holds a receiver, through which it learns of the shutdown.
        let (shutdown_sender, closing) = watch::channel(false);
        let on_accept = |stream, client, slot| {
            let server = Server {
                router: &router,
                limits,
                tls: &tls,
                closing: &closing,
                memory: &self.memory,
            };
            serve_connection(stream, client, slot, server, graceful.watcher())
        };
        let too_many = tls.is_none().then_some(TOO_MANY);
        accept(
            listener,
            limits,
            &self.connections,
            too_many,
            shutdown,
            on_accept,
        )
        .await;
        drop(closing);
        shutdown_sender.send_replace(true);
        let _ = tokio::time::timeout(IDLE_TIME_MAX, shutdown_sender.closed()).await;
        if tokio::time::timeout(DRAIN_TIME_MAX, graceful.shutdown())
            .await
            .is_err()
        {
            tracing::warn!(
                "shutdown drain timed out after {DRAIN_TIME_MAX:?} with requests in flight"
            );
        }
    }
}

/// State shared by a listener's connections.
struct Server<'a> {
    router: &'a Router,
    limits: &'a Limits,
    tls: &'a Option<Arc<ServerTls>>,
    closing: &'a watch::Receiver<bool>,
    memory: &'a Arc<RequestMemory>,
}

fn serve_connection(
    stream: TcpStream,
    client: ClientAddress,
    slot: Arc<OpenConnection>,
    server: Server<'_>,
    watcher: Watcher,
) -> impl Future<Output = ()> + use<> {
    let Server {
        router,
        limits,
        tls,
        closing,
        memory,
    } = server;
    let rate_window = limits.rate_window;
    let rate_min = limits.bytes_per_second_min;
    let router = router.clone();
    let idle_max = limits.idle_max;
    let tls = tls.clone();
    let stats = Arc::clone(&slot.stats);
    let memory = ConnectionMemory::new(memory, client);
    let connection = Arc::new(Connection {
        client,
        slot: Arc::clone(&slot),
        memory: Arc::clone(&memory),
        is_closing: closing.clone(),
    });
    let account = Arc::clone(&memory);
    let serve = move |stream| async move {
        let stream = MinRateStream::new(stream, rate_window, rate_min);
        let input_memory = Arc::clone(&memory);
        let stream = InspectReader::new(stream, move |input: &[u8]| {
            input_memory.record_input(input.len());
        });
        let respond = move |request: hyper::Request<Incoming>| {
            if request.version() < Version::HTTP_2 {
                connection.memory.record_input_consumed();
            }
            router.respond(Some(Arc::clone(&connection)), request.map(Body::new))
        };
        let served = match tls {
            None => serve_http1(stream, respond, idle_max, watcher).await,
            Some(tls) => match tokio::time::timeout(HANDSHAKE_MAX, tls.accept(stream)).await {
                Ok(Ok(stream)) if tls::is_http2(&stream) => {
                    http2::serve(stream, respond, memory, idle_max, watcher).await
                }
                Ok(Ok(stream)) => serve_http1(stream, respond, idle_max, watcher).await,
                Ok(Err(error)) => {
                    return tracing::trace!(%error, "client TLS handshake failed");
                }
                Err(_) => Ok(false),
            },
        };
        let is_timeout = match served {
            Ok(is_done) => !is_done,
            Err(error) => {
                tracing::trace!(%error, "HTTP connection failed");
                is_timeout(&error)
            }
        };
        if is_timeout {
            stats.count_timeout();
        }
    };
    slot.serve(stream, move |stream| account.run(Box::pin(serve(stream))))
}

async fn serve_http1<I, R, F>(
    stream: I,
    respond: R,
    idle_max: Duration,
    watcher: Watcher,
) -> Result<bool, hyper::Error>
where
    I: AsyncRead + AsyncWrite + Unpin + 'static,
    R: Fn(hyper::Request<Incoming>) -> F,
    F: Future<Output = Result<HttpResponse, Infallible>>,
{
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        // hyper also applies this timeout while it waits for the next request.
        .header_read_timeout(idle_max)
        // hyper's default limit for the number of headers equals `http2::HEADERS_MAX`.
        .max_header_size(http2::HEADER_BYTES_MAX as usize)
        .serve_connection(TokioIo::new(stream), service_fn(respond));
    watcher.watch(connection).await.map(|()| true)
}

fn is_timeout(error: &hyper::Error) -> bool {
    let cause =
        std::error::Error::source(error).and_then(|cause| cause.downcast_ref::<io::Error>());
    error.is_timeout() || cause.is_some_and(|cause| cause.kind() == io::ErrorKind::TimedOut)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_limit_response_has_the_correct_content_length() {
        let (head, body) = TOO_MANY.split_once("\r\n\r\n").unwrap();
        assert!(
            head.contains(&format!("content-length: {}\r\n", body.len())),
            "{}",
            body.len()
        );
    }
}
