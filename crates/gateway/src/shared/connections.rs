//! Accepts the connections of a frontend, and limits their number.

use std::future::Future;
use std::io::{Read as _, Write as _};
use std::net::Shutdown;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use quorate_protocol::Flow;
use tokio::net::TcpStream;

use super::limits::Limits;
use super::listener::Listener;
use super::run_queue::RunQueue;
use super::shares::{Client, Share};

/// How long current requests may continue after a shutdown begins. This is longer than the default
/// timeout of a request, so that ordinary requests can end. It is limited, because a client that
/// never finishes its body must not delay the shutdown.
pub const DRAIN_TIME_MAX: Duration = Duration::from_secs(10);

/// The pause after `accept` has failed because no file descriptor is free. The connection stays in
/// the system's queue, so without a pause the next attempt would fail at once.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A frontend logs at most one refused connection in this time.
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// How long a client may take for the TLS handshake.
pub(crate) const HANDSHAKE_MAX: Duration = Duration::from_secs(10);

/// Statistics about the connections of a gateway, since its start.
#[derive(Debug, Default)]
pub struct ConnectionStats {
    open: AtomicUsize,
    accepted: AtomicU64,
    refused: AtomicU64,
    timed_out: AtomicU64,
    response_bytes: AtomicUsize,
    watches: AtomicUsize,
    watches_failed: AtomicU64,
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

    /// The number of open watches.
    #[must_use]
    pub fn watches(&self) -> usize {
        self.watches.load(Ordering::Relaxed)
    }

    /// How many watches have ended with a problem.
    #[must_use]
    pub fn watches_failed(&self) -> u64 {
        self.watches_failed.load(Ordering::Relaxed)
    }

    pub(crate) fn count_timeout(&self) {
        self.timed_out.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn add_response_bytes(&self, count: usize) {
        self.response_bytes.fetch_add(count, Ordering::Relaxed);
    }

    pub(crate) fn remove_response_bytes(&self, count: usize) {
        self.response_bytes.fetch_sub(count, Ordering::Relaxed);
    }
}

/// Counts a watch until it is dropped.
pub(crate) struct OpenWatch(Arc<ConnectionStats>);

impl OpenWatch {
    pub(crate) fn new(stats: Arc<ConnectionStats>) -> OpenWatch {
        stats.watches.fetch_add(1, Ordering::Relaxed);
        OpenWatch(stats)
    }

    pub(crate) fn count_failure(&self) {
        self.0.watches_failed.fetch_add(1, Ordering::Relaxed);
    }
}

impl Drop for OpenWatch {
    fn drop(&mut self) {
        self.0.watches.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The place of an open connection. A frontend has a limited number of them.
pub(crate) struct OpenConnection {
    _slot: Share,
    pub(crate) stats: Arc<ConnectionStats>,
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.stats.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Accepts connections until `shutdown` completes. The future that `connect` returns serves a
/// connection. It runs in a task of its own, under the frontend's [`RunQueue`].
///
/// A client gets the text `too_many` if the frontend, or the client, has too many connections. It
/// is `None` if clients expect TLS, because they could not read it. After an error of `accept` (too
/// many open files), it pauses and tries again.
pub(crate) async fn accept<F: Future<Output = ()> + Send + 'static>(
    listener: impl Into<Listener>,
    limits: &Limits,
    stats: &Arc<ConnectionStats>,
    too_many: Option<&str>,
    shutdown: impl Future<Output = ()>,
    mut connect: impl FnMut(TcpStream, Client, OpenConnection) -> F,
) {
    let run_queue = Arc::new(RunQueue::default());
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
        let serve = connect(stream, client, OpenConnection { _slot: slot, stats });
        tokio::spawn(run_queue.schedule(Flow::of(&Some(client), false), serve));
    }
}

/// Logs a refused connection, with the setting that has caused it. `is_full` says whether the limit
/// of the whole frontend was reached, and not only that of the client.
fn log_refusal(listener: &Listener, client: Client, limits: &Limits, is_full: bool) {
    let why = if is_full {
        "the port has too many: see http_connections_max and the limit of open files"
    } else {
        "one address has too many: if it is a load balancer, set http_client_percent = 100"
    };
    tracing::warn!(
        port = listener.local_addr().map_or(0, |address| address.port()),
        %client,
        connections_max = limits.connections_max,
        client_percent = limits.client_percent,
        "connections are refused, because {why} (logged once a minute)"
    );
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
