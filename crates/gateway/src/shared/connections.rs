//! Accepts the connections of a frontend, and limits their number.
//!
//! A connection's credential is unknown until its first request, so a few connections beyond the
//! limit are accepted *provisionally*. They may send probes and administrative requests, or present
//! a credential to claim a slot from the reserve. New provisional connections evict old ones, so
//! idle connections cannot lock anybody out.

use std::collections::BTreeMap;
use std::future::Future;
use std::io::{Read as _, Write as _};
use std::net::Shutdown;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use quorate_protocol::Flow;
use tokio::net::TcpStream;
use tokio::sync::Notify;

use super::limits::Limits;
use super::listener::Listener;
use super::resource_pool::{ClientAddress, ResourcePermit, ResourcePool};
use super::run_queue::RunQueue;

/// The grace period for requests in flight at shutdown. It exceeds the default request timeout, so
/// that ordinary requests can complete, but is bounded so that a client that never finishes its
/// body cannot block the shutdown.
pub const DRAIN_TIME_MAX: Duration = Duration::from_secs(10);

/// The backoff after `accept` fails for lack of file descriptors. The connection remains in the
/// listen backlog, so an immediate retry would fail again.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A frontend logs at most one rejected connection in this time.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// How long a client may take for the TLS handshake.
pub(crate) const HANDSHAKE_MAX: Duration = Duration::from_secs(10);

/// How long a provisional connection may take for its first request.
const PROVISIONAL_TIME_MAX: Duration = Duration::from_secs(3);

/// Statistics about the connections of a gateway, since its start.
#[derive(Debug, Default)]
pub struct ConnectionStats {
    open: AtomicUsize,
    accepted: AtomicU64,
    rejected: AtomicU64,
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

    /// How many connections were rejected because the limit was reached.
    #[must_use]
    pub fn rejected(&self) -> u64 {
        self.rejected.load(Ordering::Relaxed)
    }

    /// How many connections were closed because the client was idle, read a response too slowly, or
    /// took too long for the TLS handshake or the request headers.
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

    /// How many watches have ended with an error.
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
pub(crate) struct WatchGuard(Arc<ConnectionStats>);

impl WatchGuard {
    pub(crate) fn new(connection: Option<&Arc<OpenConnection>>) -> WatchGuard {
        let stats = connection.map_or_else(Arc::default, |open| Arc::clone(&open.stats));
        stats.watches.fetch_add(1, Ordering::Relaxed);
        WatchGuard(stats)
    }

    pub(crate) fn count_failure(&self) {
        self.0.watches_failed.fetch_add(1, Ordering::Relaxed);
    }
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        self.0.watches.fetch_sub(1, Ordering::Relaxed);
    }
}

/// An open connection. It holds one of the frontend's connection slots unless it was accepted
/// provisionally, beyond the limit.
pub(crate) struct OpenConnection {
    client: ClientAddress,
    state: Mutex<State>,
    evicted: Notify,
    /// The text to send if the connection exceeds the limit. See [`accept`].
    too_many: Option<&'static str>,
    pub(crate) stats: Arc<ConnectionStats>,
}

struct State {
    /// The permit for one connection slot. Empty while the connection is provisional.
    slot: ResourcePermit,
    /// Whether the connection has sent a health probe or administrative request, which needs no
    /// slot.
    is_exempt: bool,
    is_evicted: bool,
}

impl OpenConnection {
    fn state(&self) -> MutexGuard<'_, State> {
        // Nothing panics under this lock.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the connection was accepted beyond the limit, and holds no connection slot.
    pub(crate) fn is_provisional(&self) -> bool {
        self.state().slot.amount() == 0
    }

    /// Takes a connection slot if the connection has none, and charges the slot to the first
    /// credential that uses the connection. If this returns false, the caller must reject the
    /// request and close the connection.
    pub(crate) fn claim_slot(&self, credential: Option<&Arc<str>>) -> bool {
        let mut state = self.state();
        let slot = &mut state.slot;
        if slot.credential().is_none()
            && credential.is_some_and(|name| !slot.assign_to_credential(name))
        {
            return false;
        }
        if slot.amount() == 0 && slot.try_grow(1, 0) {
            self.stats.open.fetch_add(1, Ordering::Relaxed);
            self.stats.accepted.fetch_add(1, Ordering::Relaxed);
        }
        slot.amount() > 0
    }

    /// Exempts a provisional connection from its deadline, after a probe or an administrative
    /// request.
    pub(crate) fn exempt_from_deadline(&self) {
        self.state().is_exempt = true;
    }

    /// Completes when a provisional connection has to be closed.
    async fn wait_until_expired(&self) {
        if self.is_provisional() {
            let evicted = tokio::time::timeout(PROVISIONAL_TIME_MAX, self.evicted.notified()).await;
            let is_exempt = self.state().is_exempt;
            if evicted.is_err() && is_exempt {
                self.evicted.notified().await;
            }
        }
        if !self.is_provisional() {
            std::future::pending::<()>().await;
        }
    }

    /// Runs `serve` until it ends, or until the connection expires.
    pub(crate) async fn serve<F: Future<Output = ()>>(
        self: Arc<Self>,
        stream: TcpStream,
        serve: impl FnOnce(TcpStream) -> F,
    ) {
        let mut expired = pin!(self.wait_until_expired());
        let mut first = [0];
        let is_silent = self.is_provisional()
            && tokio::select! {
                biased;
                _ = stream.peek(&mut first) => false,
                () = &mut expired => true,
            };
        if is_silent {
            return reject(stream, self.too_many);
        }
        tokio::select! {
            biased;
            () = Box::pin(serve(stream)) => {}
            () = expired => {}
        }
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        let state = self.state();
        if state.slot.amount() > 0 {
            self.stats.open.fetch_sub(1, Ordering::Relaxed);
        } else if !state.is_exempt {
            self.stats.rejected.fetch_add(1, Ordering::Relaxed);
            state.slot.report();
        }
    }
}

/// The provisional connections of a frontend, oldest first.
struct ProvisionalConnections {
    connections: Vec<Weak<OpenConnection>>,
    max: usize,
}

impl ProvisionalConnections {
    /// Adds a connection. If the list is half full, evicts the oldest connection of the client
    /// address with the most connections. Returns false if the list is full because evicted
    /// connections are still closing.
    fn try_add(&mut self, new: &Arc<OpenConnection>) -> bool {
        self.connections
            .retain(|weak| weak.upgrade().is_some_and(|open| open.is_provisional()));
        if self.connections.len() >= self.max {
            return false;
        }
        let waiting: Vec<_> = self
            .connections
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|open| !open.state().is_evicted)
            .collect();
        let mut counts = BTreeMap::<ClientAddress, usize>::new();
        for open in &waiting {
            *counts.entry(open.client).or_default() += 1;
        }
        // Iterate in reverse to find the oldest connection: among equal elements, `max_by_key`
        // returns the last.
        let newest_first = waiting.iter().rev();
        let victim = newest_first.max_by_key(|c| (counts[&c.client], !c.state().is_exempt));
        if waiting.len() >= self.max / 2
            && let Some(victim) = victim
        {
            victim.state().is_evicted = true;
            victim.evicted.notify_one();
        }
        self.connections.push(Arc::downgrade(new));
        true
    }
}

/// The connection limit and the scheduler that all addresses of a frontend share.
pub(crate) struct ConnectionPool {
    slots: Arc<ResourcePool>,
    run_queue: Arc<RunQueue>,
    stats: Arc<ConnectionStats>,
}

impl ConnectionPool {
    pub(crate) fn new(limits: &Limits, stats: Arc<ConnectionStats>) -> ConnectionPool {
        ConnectionPool {
            slots: limits.new_connection_pool(),
            run_queue: Arc::default(),
            stats,
        }
    }
}

/// Accepts connections until `shutdown` completes. The future that `connect` returns serves a
/// connection through [`OpenConnection::serve`], in a task under the frontend's [`RunQueue`].
///
/// The text `too_many` is sent to a client that exceeds the total or per-client connection limit.
/// It is `None` for TLS listeners, whose clients could not read plain text. If `accept` fails (too
/// many open files), the loop backs off and retries.
pub(crate) async fn accept<F: Future<Output = ()> + Send + 'static>(
    mut listener: Listener,
    limits: &Limits,
    pool: &ConnectionPool,
    too_many: Option<&'static str>,
    shutdown: impl Future<Output = ()>,
    mut connect: impl FnMut(TcpStream, ClientAddress, Arc<OpenConnection>) -> F,
) {
    let ConnectionPool {
        slots,
        run_queue,
        stats,
    } = pool;
    let mut provisional = ProvisionalConnections {
        connections: Vec::new(),
        max: (limits.connections_max / 8).clamp(16, 128),
    };
    let mut logged_at: Option<Instant> = None;
    let mut shutdown = pin!(shutdown);
    loop {
        let accepted = tokio::select! {
            biased;
            () = &mut shutdown => return,
            accepted = listener.accept() => accepted,
        };
        let (stream, address) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "failed to accept connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let client = ClientAddress::new(address.ip());
        let open = Arc::new(OpenConnection {
            client,
            state: Mutex::new(State {
                slot: slots.permit_for_address(Some(client)),
                is_exempt: false,
                is_evicted: false,
            }),
            evicted: Notify::new(),
            too_many,
            stats: Arc::clone(stats),
        });
        if !open.claim_slot(None) {
            if logged_at.is_none_or(|at| at.elapsed() >= REJECTION_LOG_INTERVAL) {
                logged_at = Some(Instant::now());
                let is_full = !slots.permit_for_address(None).grow(1);
                log_rejection(&listener, client, limits, is_full);
            }
            if provisional.connections.len() >= provisional.max / 4 * 3 {
                // Yield, so that evicted connections can close and the others can read their
                // requests.
                tokio::task::yield_now().await;
            }
            if !provisional.try_add(&open) {
                reject(stream, too_many);
                continue;
            }
        }
        // Disable Nagle's algorithm, which would delay a small response until the previous one is
        // acknowledged.
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, "failed to set TCP_NODELAY");
        }
        let serve = connect(stream, client, open);
        tokio::spawn(run_queue.schedule(Flow::for_client(&Some(client), false), serve));
    }
}

/// Logs a rejected connection and the setting that caused it. `is_full` is true if the frontend's
/// total limit was reached, rather than the per-client limit.
fn log_rejection(listener: &Listener, client: ClientAddress, limits: &Limits, is_full: bool) {
    let reason = if is_full {
        "connection limit reached; check http_connections_max and the open file limit"
    } else {
        "per-address connection limit reached; behind a load balancer, set http_client_percent \
         = 100"
    };
    tracing::warn!(
        port = listener.local_addr().port(),
        %client,
        connections_max = limits.connections_max,
        client_percent = limits.client_percent,
        "rejecting connections: {reason} (logged once per minute)"
    );
}

/// Sends the reason on a best-effort basis, without blocking, and closes the connection.
fn reject(stream: TcpStream, reason: Option<&str>) {
    let Some(reason) = reason else {
        return;
    };
    if let Err(error) = write_and_shut_down(stream, reason) {
        tracing::trace!(%error, "failed to send connection limit error to client");
    }
}

fn write_and_shut_down(stream: TcpStream, text: &str) -> std::io::Result<usize> {
    let mut stream = stream.into_std()?;
    stream.write_all(text.as_bytes())?;
    stream.shutdown(Shutdown::Write)?;
    // Read the pending input, because closing a socket with unread bytes resets the connection, and
    // the client might lose the response.
    stream.read(&mut [0; 4096])
}
