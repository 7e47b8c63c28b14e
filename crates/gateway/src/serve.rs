//! Accepts connections, limits their number and duration, and closes them.

use std::convert::Infallible;
use std::future::Future;
use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use axum::http::header::{CONNECTION, CONTENT_LENGTH, HeaderValue};
use axum::http::{StatusCode, Version};
use axum::response::Response;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tower::ServiceExt as _;

use crate::min_rate::MinRateStream;
use crate::shares::{Client, Share};
use crate::tls::{self, Tls};
use crate::{Limits, Listener, http2};

/// How long current requests may continue after a shutdown begins. This is longer than the default
/// timeout of a request, so that ordinary requests can end. It is limited, because a client that
/// never finishes its body must not delay the shutdown.
pub const DRAIN_TIME_MAX: Duration = Duration::from_secs(10);

/// How long idle connections stay open after a shutdown begins. A client may be sending its next
/// request just then. If the connection were closed at once, the client could not know whether the
/// request was carried out. Instead, the response to that request says `Connection: close`.
const IDLE_TIME_MAX: Duration = Duration::from_millis(500);

/// The pause after `accept` has failed because no file descriptor is free. The connection stays in
/// the system's queue, so without a pause the next attempt would fail at once.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A port logs at most one refused connection in this time.
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// How long a client may take for the TLS handshake.
pub(crate) const HANDSHAKE_MAX: Duration = Duration::from_secs(10);

/// The response to a connection beyond the limit.
const TOO_MANY: &str = "HTTP/1.1 503 Service Unavailable\r\n\
    content-type: text/plain; charset=utf-8\r\n\
    content-length: 82\r\n\
    connection: close\r\n\
    retry-after: 1\r\n\
    \r\n\
    Too many connections to this node, or from this address: use those that are open.\n";

/// Statistics about the connections of a gateway, since its start.
#[derive(Debug, Default)]
pub struct ConnectionStats {
    open: AtomicUsize,
    accepted: AtomicU64,
    refused: AtomicU64,
    timed_out: AtomicU64,
    response_bytes: AtomicUsize,
}

impl ConnectionStats {
    /// The number of open connections.
    #[must_use]
    pub fn open(&self) -> usize {
        self.open.load(Ordering::Relaxed)
    }

    /// How many connections were accepted.
    #[must_use]
    pub fn accepted(&self) -> u64 {
        self.accepted.load(Ordering::Relaxed)
    }

    /// How many connections were refused because the limit was reached.
    #[must_use]
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// How many connections were closed because the client was idle, read a response too slowly, or
    /// took too long for the TLS handshake or the head of a request.
    #[must_use]
    pub fn timed_out(&self) -> u64 {
        self.timed_out.load(Ordering::Relaxed)
    }

    /// The memory of all responses that clients have not read yet, in bytes. Responses of up to
    /// 1 KiB are not counted.
    #[must_use]
    pub fn response_bytes(&self) -> usize {
        self.response_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn add_response_bytes(&self, count: usize) {
        self.response_bytes.fetch_add(count, Ordering::Relaxed);
    }

    pub(crate) fn remove_response_bytes(&self, count: usize) {
        self.response_bytes.fetch_sub(count, Ordering::Relaxed);
    }
}

/// The place of an open connection. A port has a limited number of them.
pub(crate) struct OpenConnection {
    _slot: Share,
    pub(crate) stats: Arc<ConnectionStats>,
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.stats.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Accepts connections until `shutdown` completes. `connect` serves each of them in a task of its
/// own.
///
/// A client gets the text `too_many` if the port, or the client, has too many connections. It is
/// `None` if clients expect TLS, because they could not read it. After an error of `accept` (too
/// many open files), it pauses and tries again.
pub(crate) async fn accept(
    listener: impl Into<Listener>,
    limits: &Limits,
    stats: &Arc<ConnectionStats>,
    too_many: Option<&str>,
    shutdown: impl Future<Output = ()>,
    mut connect: impl FnMut(TcpStream, Client, OpenConnection),
) {
    let mut listener = listener.into();
    let slots = limits.connections();
    let mut logged_at: Option<Instant> = None;
    let mut shutdown = pin!(shutdown);
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = &mut shutdown => return,
        };
        let (stream, address) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "a connection could not be accepted");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let client = Client::at(address.ip());
        let mut slot = slots.share(Some(client));
        if !slot.grow(1) {
            stats.refused.fetch_add(1, Ordering::Relaxed);
            if logged_at.is_none_or(|at| at.elapsed() >= REFUSAL_LOG_INTERVAL) {
                logged_at = Some(Instant::now());
                let is_full = !slots.share(None).grow(1);
                log_refusal(&listener, client, limits, is_full);
            }
            if let Some(text) = too_many {
                refuse(stream, text);
            }
            continue;
        }
        // A small answer would otherwise wait for the acknowledgement of the previous one.
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, "TCP_NODELAY could not be set");
        }
        stats.open.fetch_add(1, Ordering::Relaxed);
        stats.accepted.fetch_add(1, Ordering::Relaxed);
        let stats = Arc::clone(stats);
        connect(stream, client, OpenConnection { _slot: slot, stats });
    }
}

/// Logs a refused connection, with the setting that has caused it. `is_full` says whether the limit
/// of the whole port was reached, and not only that of the client.
fn log_refusal(listener: &Listener, client: Client, limits: &Limits, is_full: bool) {
    let why = match is_full {
        true => "the port has too many: see http_connections_max and the limit of open files",
        false => {
            "one address has too many: if it is a load balancer, set http_client_percent = 100"
        }
    };
    tracing::warn!(
        port = listener.local_addr().map_or(0, |address| address.port()),
        %client,
        connections_max = limits.connections_max,
        client_percent = limits.client_percent,
        "connections are refused, because {why} (logged once a minute)"
    );
}

/// Accepts connections and serves them until `shutdown` completes. Then it accepts no more, and
/// announces in each response that the connection ends. It closes idle connections half a second
/// later, and waits up to [`DRAIN_TIME_MAX`] for current requests. Connections that are still open
/// after that end with the runtime.
///
/// With `tls` it serves HTTPS, as HTTP/1.1 or HTTP/2, and otherwise HTTP/1.1.
///
/// Pass the same `limits` as to the router. It needs a tokio runtime with I/O and timer enabled.
pub async fn serve<F>(
    listener: impl Into<Listener>,
    tls: Option<Arc<Tls>>,
    router: Router,
    limits: Limits,
    stats: Arc<ConnectionStats>,
    shutdown: F,
) where
    F: Future<Output = ()> + Send + 'static,
{
    let open = GracefulShutdown::new();
    // Each connection has a receiver.
    let (closes, closing) = watch::channel(false);
    let connect = |stream, client, place| {
        let server = (&router, &limits, &tls, &closing);
        connect(stream, client, place, server, open.watcher());
    };
    let too_many = tls.is_none().then_some(TOO_MANY);
    accept(listener, &limits, &stats, too_many, shutdown, connect).await;
    drop(closing);
    closes.send_replace(true);
    let _ = tokio::time::timeout(IDLE_TIME_MAX, closes.closed()).await;
    if tokio::time::timeout(DRAIN_TIME_MAX, open.shutdown())
        .await
        .is_err()
    {
        tracing::warn!("requests were still under way {DRAIN_TIME_MAX:?} after the shutdown began");
    }
}

/// Serves a connection in its own task.
fn connect(
    stream: TcpStream,
    client: Client,
    place: OpenConnection,
    (router, limits, tls, closing): (&Router, &Limits, &Option<Arc<Tls>>, &watch::Receiver<bool>),
    watcher: Watcher,
) {
    let stream = MinRateStream::new(stream, limits.rate_window, limits.bytes_per_second_min);
    let (router, idle_max, tls) = (router.clone(), limits.idle_max, tls.clone());
    let (stats, closing) = (Arc::clone(&place.stats), closing.clone());
    tokio::spawn(async move {
        let respond = move |request: hyper::Request<Incoming>| {
            let mut request = request.map(Body::new);
            request.extensions_mut().insert(client);
            request.extensions_mut().insert(Arc::clone(&stats));
            let (router, closing) = (router.clone(), closing.clone());
            let version = request.version();
            async move {
                let mut response = router.oneshot(request).await?;
                // HTTP/2 has another way to say this.
                if *closing.borrow() && version < Version::HTTP_2 {
                    let close = HeaderValue::from_static("close");
                    response.headers_mut().insert(CONNECTION, close);
                }
                // For an empty body, the router announces a length of 0, which is wrong here (RFC
                // 9110, section 8.6).
                if matches!(
                    response.status(),
                    StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED
                ) {
                    response.headers_mut().remove(CONTENT_LENGTH);
                }
                Ok(response)
            }
        };
        let served = match tls {
            None => serve_http1(stream, respond, idle_max, watcher).await,
            Some(tls) => match tokio::time::timeout(HANDSHAKE_MAX, tls.accept(stream)).await {
                Ok(Ok(stream)) if tls::is_http2(&stream) => {
                    http2::serve(stream, respond, idle_max, watcher).await
                }
                Ok(Ok(stream)) => serve_http1(stream, respond, idle_max, watcher).await,
                Ok(Err(error)) => {
                    return tracing::trace!(%error, "a client did not complete the TLS handshake");
                }
                Err(_) => Ok(false),
            },
        };
        let is_timeout = match served {
            Ok(is_done) => !is_done,
            Err(error) => {
                tracing::trace!(%error, "a connection failed");
                is_timeout(&error)
            }
        };
        if is_timeout {
            place.stats.timed_out.fetch_add(1, Ordering::Relaxed);
        }
    });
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
    F: Future<Output = Result<Response, Infallible>>,
{
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        // hyper also applies this timeout while it waits for the next request.
        .header_read_timeout(idle_max)
        .serve_connection(TokioIo::new(stream), service_fn(respond));
    watcher.watch(connection).await.map(|()| true)
}

fn is_timeout(error: &hyper::Error) -> bool {
    let cause = std::error::Error::source(error);
    let cause = cause.and_then(|cause| cause.downcast_ref::<io::Error>());
    error.is_timeout() || cause.is_some_and(|cause| cause.kind() == io::ErrorKind::TimedOut)
}

/// Sends the reason, as far as this is possible without waiting, and closes the connection.
fn refuse(stream: TcpStream, reason: &str) {
    let say = || {
        let mut stream = stream.into_std()?;
        stream.write_all(reason.as_bytes())?;
        stream.shutdown(Shutdown::Write)?;
        // Closing a socket with unread bytes resets the connection, and the client might lose the
        // answer.
        stream.read(&mut [0; 4096])
    };
    if let Err(error) = say() {
        tracing::trace!(%error, "a client could not be told why its connection was refused");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_refusal_of_a_connection_has_the_right_length() {
        let (head, body) = TOO_MANY.split_once("\r\n\r\n").unwrap();
        assert!(
            head.contains(&format!("content-length: {}\r\n", body.len())),
            "{}",
            body.len()
        );
    }
}
