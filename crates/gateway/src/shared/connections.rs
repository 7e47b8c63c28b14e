//! Accepts the connections of a frontend, and limits their number.
//!
//! The credential of a connection is unknown until its first request. So a few connections beyond
//! the limit are accepted *provisionally*. They may send probes and administrative requests, or
//! claim a slot from the reserve with a credential. A new one evicts an old one, so idle
//! connections cannot lock anybody out.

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
use super::resource_pool::{ClientAddress, ResourcePermit};
use super::run_queue::RunQueue;

/// How long current requests may continue after a shutdown begins. This is longer than the default
/// timeout of a request, so that ordinary requests can end. It is limited, because a client that
/// never finishes its body must not delay the shutdown.
pub const DRAIN_TIME_MAX: Duration = Duration::from_secs(10);

/// The pause after `accept` has failed because no file descriptor is free. The connection stays in
/// the system's queue, so without a pause the next attempt would fail at once.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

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

/// An open connection, with its slot unless it is provisional.
pub(crate) struct OpenConnection {
    client: ClientAddress,
    state: Mutex<State>,
    evicted: Notify,
    /// See [`accept`].
    too_many: Option<&'static str>,
    pub(crate) stats: Arc<ConnectionStats>,
}

struct State {
    /// Empty while the connection is provisional.
    slot: ResourcePermit,
    /// Whether it has sent a request that needs no slot.
    is_exempt: bool,
    is_evicted: bool,
}

impl OpenConnection {
    fn state(&self) -> MutexGuard<'_, State> {
        // Nothing panics under this lock.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the connection has no slot.
    pub(crate) fn is_provisional(&self) -> bool {
        self.state().slot.amount() == 0
    }

    /// Takes a slot if necessary, and charges it to the first credential that uses the connection.
    /// If this returns false, reject the request and close the connection.
    pub(crate) fn claim(&self, credential: Option<&Arc<str>>) -> bool {
        let mut state = self.state();
        let slot = &mut state.slot;
        if slot.credential().is_none() && credential.is_some_and(|name| !slot.assign(name)) {
            return false;
        }
        if slot.amount() == 0 && slot.try_grow(1, 0) {
            self.stats.open.fetch_add(1, Ordering::Relaxed);
            self.stats.accepted.fetch_add(1, Ordering::Relaxed);
        }
        slot.amount() > 0
    }

    /// Lifts the deadline of a provisional connection, for a probe or an administrative request.
    pub(crate) fn exempt(&self) {
        self.state().is_exempt = true;
    }

    /// Completes when a provisional connection has to be closed.
    async fn expired(&self) {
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
        let mut expired = pin!(self.expired());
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

/// The provisional connections of a frontend, the oldest first.
struct ProvisionalConnections {
    connections: Vec<Weak<OpenConnection>>,
    max: usize,
}

impl ProvisionalConnections {
    /// Adds a connection. If half of the places are taken, evicts the oldest connection of the
    /// address that has the most. Returns false if evicted connections still fill the other half.
    fn add(&mut self, new: &Arc<OpenConnection>) -> bool {
        self.connections
            .retain(|weak| weak.upgrade().is_some_and(|open| open.is_provisional()));
        if self.connections.len() >= self.max {
            return false;
        }
        let all = self.connections.iter().filter_map(Weak::upgrade);
        let waiting: Vec<_> = all.filter(|open| !open.state().is_evicted).collect();
        let mut counts = BTreeMap::<ClientAddress, usize>::new();
        for open in &waiting {
            *counts.entry(open.client).or_default() += 1;
        }
        // Among equal elements, `max_by_key` returns the last.
        let newest_first = waiting.iter().rev();
        let victim = newest_first.max_by_key(|c| (counts[&c.client], !c.state().is_exempt));
        if let Some(victim) = victim.filter(|_| waiting.len() >= self.max / 2) {
            victim.state().is_evicted = true;
            victim.evicted.notify_one();
        }
        self.connections.push(Arc::downgrade(new));
        true
    }
}

/// Accepts connections until `shutdown` completes. The future that `connect` returns serves a
/// connection through [`OpenConnection::serve`], in a task under the frontend's [`RunQueue`].
///
/// A client gets the text `too_many` if the frontend, or the client, has too many connections. It
/// is `None` if clients expect TLS, because they could not read it. After an error of `accept` (too
/// many open files), it pauses and tries again.
pub(crate) async fn accept<F: Future<Output = ()> + Send + 'static>(
    listener: impl Into<Listener>,
    limits: &Limits,
    stats: &Arc<ConnectionStats>,
    too_many: Option<&'static str>,
    shutdown: impl Future<Output = ()>,
    mut connect: impl FnMut(TcpStream, ClientAddress, Arc<OpenConnection>) -> F,
) {
    let run_queue = Arc::new(RunQueue::default());
    let mut listener = listener.into();
    let slots = limits.connections();
    let mut provisional = ProvisionalConnections {
        connections: Vec::new(),
        max: (limits.connections_max / 8).clamp(16, 128),
    };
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
                tracing::debug!(%error, "failed to accept connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let client = ClientAddress::at(address.ip());
        let open = Arc::new(OpenConnection {
            client,
            state: Mutex::new(State {
                slot: slots.share(Some(client)),
                is_exempt: false,
                is_evicted: false,
            }),
            evicted: Notify::new(),
            too_many,
            stats: Arc::clone(stats),
        });
        if !open.claim(None) {
            if logged_at.is_none_or(|at| at.elapsed() >= REJECTION_LOG_INTERVAL) {
                logged_at = Some(Instant::now());
                let is_full = !slots.share(None).grow(1);
                log_rejection(&listener, client, limits, is_full);
            }
            if provisional.connections.len() >= provisional.max / 4 * 3 {
                // Evicted connections close, and the others read their requests.
                tokio::task::yield_now().await;
            }
            if !provisional.add(&open) {
                reject(stream, too_many);
                continue;
            }
        }
        // A small response would otherwise wait for the acknowledgement of the previous one.
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, "failed to set TCP_NODELAY");
        }
        let serve = connect(stream, client, open);
        tokio::spawn(run_queue.schedule(Flow::of(&Some(client), false), serve));
    }
}

/// Logs a rejected connection, with the setting that has caused it. `is_full` says whether the
/// limit of the whole frontend was reached, and not only that of the client.
fn log_rejection(listener: &Listener, client: ClientAddress, limits: &Limits, is_full: bool) {
    let why = if is_full {
        "connection limit reached; check http_connections_max and the open file limit"
    } else {
        "per-address connection limit reached; behind a load balancer, set http_client_percent \
         = 100"
    };
    tracing::warn!(
        port = listener.local_addr().map_or(0, |address| address.port()),
        %client,
        connections_max = limits.connections_max,
        client_percent = limits.client_percent,
        "rejecting connections: {why} (logged once per minute)"
    );
}

/// Sends the reason, as far as this is possible without waiting, and closes the connection.
fn reject(stream: TcpStream, reason: Option<&str>) {
    let Some(reason) = reason else {
        return;
    };
    let say = || {
        let mut stream = stream.into_std()?;
        stream.write_all(reason.as_bytes())?;
        stream.shutdown(Shutdown::Write)?;
        // Closing a socket with unread bytes resets the connection, and the client might lose the
        // response.
        stream.read(&mut [0; 4096])
    };
    if let Err(error) = say() {
        tracing::trace!(%error, "failed to send connection limit error to client");
    }
}
