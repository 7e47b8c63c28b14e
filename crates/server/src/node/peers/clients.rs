//! The limits of QUIC clients: connections, buffers, requests and rates.
//!
//! They use the same [`ResourcePool`] and [`Quotas`] as HTTP and Redis clients. A connection is
//! charged to the name in its certificate. Connections between nodes have none of these limits.
//!
//! - Flow-control credit cannot be taken back, so a connection starts with a small window.
//! - A large frame without capacity is discarded and rejected. If it waited, its bytes could fill
//!   the window and deadlock the frames that hold the memory.
//! - Each connection has a small allowance outside the pool, so that a stalled one cannot silence
//!   the others of its credential.
//! - Requests beyond a rate are rejected. If the node stopped reading instead, it could execute a
//!   write long after its timeout.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_access::has_all_roles;
use quorate_gateway::{Limits, Quotas, ResourcePermit, ResourcePool};
use quorate_protocol::{Message, Rejection, Response, request_bytes_max};
use quorate_transport::{Budget, BufferKind, INLINE_MAX, Receiver, Sender};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::clients::access::CredentialCache;
use crate::config::ValidatedConfig;
use crate::node::event::{ConnectionId, Event, EventSender};

/// The minimum receive window of a connection, in bytes.
pub(crate) const WINDOW_MIN: usize = 64 << 10;

/// The response memory that every connection has outside the shared pool.
const ALLOWANCE_BYTES: usize = 64 << 10;

/// If the pool is full, small responses of at most [`REJECTION_COST_MAX`] bytes, such as
/// rejections, may use this larger allowance.
const REJECTION_ALLOWANCE_BYTES: usize = 192 << 10;
const REJECTION_COST_MAX: usize = 320;

/// The total connection limit for certificates that the access table rejects. Such connections are
/// admitted because the table may be stale, and so that the client can learn the reason.
const UNVERIFIED_CONNECTIONS: usize = 32;

/// The number of administrative requests allowed beyond the limit on pending requests. See
/// [`RequestLimits::administrative`].
const ADMINISTRATIVE_REQUESTS: usize = 256;

/// A response must leave this multiple of its size free in the pool, up to [`SPARE_BYTES_MAX`], so
/// that small responses such as rejections still fit when large ones do not.
const SPARE_FACTOR: usize = 256;
const SPARE_BYTES_MAX: usize = 2 << 20;

/// The per-credential limit on the bytes of small frames in the driver's queue. Each frame is
/// charged an extra [`FRAME_OVERHEAD`], which bounds how long other clients' frames wait behind
/// them.
const QUEUED_BYTES_MAX: usize = 1 << 20;
const FRAME_OVERHEAD: usize = 256;

/// The number of extra connections that operator certificates get beyond their limit. A new one
/// evicts the oldest, so CLI commands work even if an application uses the same certificate.
const OPERATOR_CONNECTIONS: usize = 16;

const TOO_MANY: &str = "too many client connections; reuse clients or raise quic_connections_max";

/// The limits on requests, which the driver applies.
pub(crate) struct RequestLimits {
    pub(crate) rates: Arc<Quotas>,
    /// The bytes of the pending requests.
    pub(crate) pending: Arc<ResourcePool>,
    /// A separate limit on the number of administrative requests that do not fit into `pending`.
    pub(crate) administrative: Arc<ResourcePool>,
    /// The minimum charge per request, so that `pending` also limits the number of requests.
    pub(crate) bytes_min: usize,
}

impl RequestLimits {
    pub(crate) fn new(checked: &ValidatedConfig) -> RequestLimits {
        let limits = &checked.config.frontends.limits;
        let responses = limits.response_memory_max();
        let bytes = checked.sizes.requests.saturating_add(responses);
        let bytes_min = bytes / limits.requests_max;
        let largest = request_bytes_max(limits.value_bytes_max).max(bytes_min);
        RequestLimits {
            rates: Quotas::new(limits),
            pending: limits.new_pool("concurrent requests", bytes, largest),
            administrative: limits.new_pool("concurrent requests", ADMINISTRATIVE_REQUESTS, 1),
            bytes_min,
        }
    }
}

/// Admission control for QUIC client connections.
pub(crate) struct ClientLimits {
    limits: Limits,
    connections: Arc<ResourcePool>,
    windows: Arc<ResourcePool>,
    requests: Arc<ResourcePool>,
    responses: Arc<ResourcePool>,
    /// Each credential's remaining room in the driver's event queue. See [`QUEUED_BYTES_MAX`].
    queues: HashMap<Arc<str>, Weak<Semaphore>>,
    /// The extra operator connections (see [`OPERATOR_CONNECTIONS`]). Dropping an entry closes its
    /// connection.
    operators: VecDeque<oneshot::Sender<()>>,
    /// The slots for connections whose certificates the access table rejects. See
    /// [`UNVERIFIED_CONNECTIONS`].
    unverified: Arc<Semaphore>,
}

impl ClientLimits {
    pub(crate) fn new(checked: &ValidatedConfig) -> ClientLimits {
        let ValidatedConfig { config, sizes, .. } = checked;
        let limits = &config.frontends.limits;
        let connections = config
            .quic_connections_max
            .unwrap_or(sizes.quic_connections);
        let request_max = request_bytes_max(limits.value_bytes_max);
        let response_max = limits.response_max() + 2 * SPARE_BYTES_MAX;
        let requests = sizes.quic_buffers.max(limits.body_bytes_max);
        let responses = sizes.quic_buffers.max(limits.response_bytes_max);
        ClientLimits {
            connections: limits.new_pool("connections", connections, 1),
            windows: limits.new_pool("receive windows", sizes.quic_windows, 0),
            requests: limits.new_pool("request memory", requests, request_max),
            responses: limits.new_pool("response memory", responses, response_max),
            queues: HashMap::new(),
            operators: VecDeque::new(),
            unverified: Arc::new(Semaphore::new(UNVERIFIED_CONNECTIONS)),
            limits: limits.clone(),
        }
    }

    /// Applies the limits to a new connection. Closes it and returns `None` if there are too many.
    pub(crate) fn admit(
        &mut self,
        name: &str,
        sender: &Sender,
        access: &CredentialCache,
    ) -> Option<ClientConnection> {
        let mut unverified = None;
        if access.rejects_client(name) {
            unverified = Arc::clone(&self.unverified).try_acquire_owned().ok();
            if unverified.is_none() {
                sender.close("unknown or expired client certificate; see `quorate access list`");
                return None;
            }
        }
        let name = Arc::<str>::from(name);
        let mut slot = self.connections.permit_for_credential(&name);
        let mut evicted = None;
        if !slot.grow(1) {
            if !has_all_roles(&name) {
                sender.close(TOO_MANY);
                return None;
            }
            self.operators.retain(|open| !open.is_closed());
            self.operators.truncate(OPERATOR_CONNECTIONS - 1);
            let (open, closed) = oneshot::channel();
            self.operators.push_front(open);
            evicted = Some(closed);
        }
        let memory = Arc::new(ConnectionMemory {
            received: BufferAccount::new(self.requests.permit_for_credential(&name)),
            sent: BufferAccount::new(self.responses.permit_for_credential(&name)),
            response_max: self.responses.credential_max() - 2 * SPARE_BYTES_MAX,
            name: Arc::clone(&name),
            access: access.clone(),
            limits: self.limits.clone(),
        });
        self.queues.retain(|_, queue| queue.strong_count() > 0);
        let queue = self
            .queues
            .get(&name)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| Arc::new(Semaphore::new(QUEUED_BYTES_MAX)));
        self.queues
            .insert(Arc::clone(&name), Arc::downgrade(&queue));
        Some(ClientConnection {
            sender: sender.clone(),
            windows: Arc::clone(&self.windows),
            unverified,
            memory,
            queue,
            evicted,
            _slot: slot,
        })
    }
}

/// The memory accounting of one connection.
struct ConnectionMemory {
    received: Mutex<BufferAccount>,
    sent: Mutex<BufferAccount>,
    /// The maximum charge for one response, so that a record that outgrew its size limit during a
    /// partition can still be read.
    response_max: usize,
    name: Arc<str>,
    access: CredentialCache,
    limits: Limits,
}

/// The memory accounting for one direction of a connection.
struct BufferAccount {
    share: ResourcePermit,
    /// The bytes used of the connection's own allowance, [`ALLOWANCE_BYTES`].
    own_bytes: usize,
    /// The part of the used memory that is reserved for responses that do not exist yet, and so is
    /// not waiting on the client.
    reserved_bytes: usize,
    /// The buffered bytes that were already waiting at the last transfer rate check, and have not
    /// been released since.
    old_bytes: usize,
    /// The total bytes transferred as of the last transfer rate check.
    transferred: u64,
}

impl BufferAccount {
    fn new(share: ResourcePermit) -> Mutex<BufferAccount> {
        Mutex::new(BufferAccount {
            share,
            own_bytes: 0,
            reserved_bytes: 0,
            old_bytes: 0,
            transferred: 0,
        })
    }

    /// Whether frames have been waiting since the last call, while fewer than `min` bytes were
    /// transferred.
    fn is_too_slow(&mut self, transferred: u64, min: u64) -> bool {
        let is_too_slow = self.old_bytes > 0 && transferred - self.transferred < min;
        self.old_bytes = self.share.amount() + self.own_bytes - self.reserved_bytes;
        self.transferred = transferred;
        is_too_slow
    }

    /// Reserves memory for a response of at most `max` bytes, which is about the size of the pool.
    fn reserve_response(
        &mut self,
        bytes: usize,
        max: usize,
        may_use_pool: impl FnOnce() -> bool,
    ) -> bool {
        let own_bytes = self.own_bytes + bytes;
        if own_bytes > ALLOWANCE_BYTES {
            let mut spare = bytes.saturating_mul(SPARE_FACTOR).min(SPARE_BYTES_MAX);
            // A connection that hogs the pool must leave more spare room, so it runs out first and
            // is the one that gets closed.
            if self.share.amount() > max / 2 {
                spare += SPARE_BYTES_MAX / 2;
            }
            if may_use_pool() && self.share.try_grow(bytes, spare) {
                return true;
            }
            if bytes > REJECTION_COST_MAX || own_bytes > REJECTION_ALLOWANCE_BYTES {
                return false;
            }
        }
        self.own_bytes = own_bytes;
        true
    }

    fn release(&mut self, buffer: BufferKind, amount: usize) {
        let own = amount.min(self.own_bytes);
        self.own_bytes -= own;
        self.share.shrink(amount - own);
        if buffer == BufferKind::Reserved {
            self.reserved_bytes -= amount;
        } else {
            self.old_bytes = self.old_bytes.saturating_sub(amount);
        }
    }
}

impl ConnectionMemory {
    fn may_use_pools(&self) -> bool {
        !self.access.rejects_client(&self.name)
    }

    fn account(&self, buffer: BufferKind) -> MutexGuard<'_, BufferAccount> {
        let account = match buffer {
            BufferKind::Receive => &self.received,
            BufferKind::Send | BufferKind::Reserved => &self.sent,
        };
        account.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Budget for ConnectionMemory {
    fn reserve(&self, buffer: BufferKind, bytes: usize) -> Option<usize> {
        let mut account = self.account(buffer);
        let mut amount = bytes;
        let has_room = match buffer {
            BufferKind::Receive => self.may_use_pools() && account.share.try_grow(amount, 0),
            BufferKind::Send | BufferKind::Reserved => {
                amount = amount.min(self.response_max);
                account.reserve_response(amount, self.response_max, || self.may_use_pools())
            }
        };
        if !has_room {
            account.share.report();
            return None;
        }
        if buffer == BufferKind::Reserved {
            account.reserved_bytes += amount;
        }
        Some(amount)
    }

    fn release(&self, buffer: BufferKind, amount: usize) {
        self.account(buffer).release(buffer, amount);
    }

    fn commit(&self, amount: usize) {
        self.account(BufferKind::Reserved).reserved_bytes -= amount;
    }

    fn rejection(&self, head: &[u8]) -> Option<Bytes> {
        let id = Message::request_id(head)?;
        Some(Message::Response(id, Response::Rejected(Rejection::Overloaded)).encode())
    }

    fn min_rate(&self) -> (Duration, usize) {
        let window = self.limits.rate_window;
        let rate = self.limits.bytes_per_second_min;
        (window, rate.saturating_mul(window.as_secs() as usize))
    }

    fn report_too_slow(&self) -> &'static str {
        self.limits
            .throttled_clients
            .record_limit_hit(&self.name, "transfer time");
        "transfer rate below http_bytes_per_second_min"
    }
}

/// An admitted connection. Dropping it frees its slot.
pub(crate) struct ClientConnection {
    sender: Sender,
    windows: Arc<ResourcePool>,
    unverified: Option<OwnedSemaphorePermit>,
    memory: Arc<ConnectionMemory>,
    queue: Arc<Semaphore>,
    evicted: Option<oneshot::Receiver<()>>,
    _slot: ResourcePermit,
}

impl ClientConnection {
    /// Queues the client's frames until the connection ends, and then reports the reason.
    pub(crate) async fn read(
        mut self,
        events: &EventSender,
        id: ConnectionId,
        mut receiver: Receiver,
    ) {
        if self.memory.may_use_pools() {
            drop(self.unverified.take());
        }
        self.sender.set_budget(self.memory.clone(), WINDOW_MIN);
        let evicted = self.evicted.take();
        let datagrams = receiver.datagrams();
        let evicted = async {
            match evicted {
                Some(evicted) => evicted.await,
                None => std::future::pending().await,
            }
        };
        // Discard datagrams, which would otherwise accumulate in memory. Clients send only pings.
        let discard = async {
            while datagrams.recv().await.is_some() {}
            std::future::pending::<()>().await;
        };
        let frames = async {
            let mut window = self.windows.permit_for_credential(&self.memory.name);
            let mut received = 0;
            while let Some(frames) = receiver.recv().await {
                if window.amount() == 0 {
                    received += frames.iter().map(Bytes::len).sum::<usize>();
                    if received >= WINDOW_MIN / 2 {
                        received = 0;
                        self.grow_window(&mut window);
                    }
                }
                if !self.push(events, id, frames).await {
                    return false;
                }
            }
            true
        };
        tokio::select! {
            is_queued = frames => if !is_queued {
                return;
            },
            () = self.wait_until_too_slow() => self.sender.close(self.memory.report_too_slow()),
            _ = evicted => self.sender.close(TOO_MANY),
            () = discard => {}
        }
        events.push(Event::Closed(id, self.sender.closed().await));
    }

    /// Grows the connection's receive window. A window cannot shrink again, so it gets at most an
    /// eighth of the remaining pool, and at most 16 MiB.
    fn grow_window(&self, window: &mut ResourcePermit) {
        let mut sizes = (0..=8_u32).map(|doublings| WINDOW_MIN << doublings);
        if self.memory.may_use_pools()
            && let Some(extra) = sizes.rfind(|&size| window.try_grow(size, 7 * size))
        {
            self.sender
                .set_budget(self.memory.clone(), WINDOW_MIN + extra);
        }
    }

    /// Waits for room in the driver's queue, then queues the frames. Large frames are not charged
    /// here, because they have already reserved their memory.
    async fn push(&self, events: &EventSender, id: ConnectionId, frames: Vec<Bytes>) -> bool {
        let since = Instant::now();
        let bytes = queued_bytes(&frames).min(QUEUED_BYTES_MAX) as u32;
        let room = Arc::clone(&self.queue)
            .acquire_many_owned(bytes)
            .await
            .expect("this semaphore is never closed");
        events.push(Event::Frames(id, frames, since, room))
    }

    /// Completes if the client reads a response below the minimum rate.
    async fn wait_until_too_slow(&self) {
        let (window, min) = self.memory.min_rate();
        loop {
            tokio::time::sleep(window).await;
            let sent = self.sender.sent_bytes();
            if self
                .memory
                .account(BufferKind::Send)
                .is_too_slow(sent, min as u64)
            {
                return;
            }
        }
    }
}

fn queued_bytes(frames: &[Bytes]) -> usize {
    let small = frames.iter().filter(|frame| frame.len() <= INLINE_MAX);
    small.map(|frame| frame.len() + FRAME_OVERHEAD).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_connection_leaves_room_for_the_others_of_its_credential() {
        const POOL: usize = 16 << 20;
        let shares = Limits::default().new_pool("bytes", POOL, 0);
        let [mut stalled, mut second, mut third] = [(); 3].map(|()| {
            let account = BufferAccount::new(shares.permit_for_credential(&Arc::from("a")));
            account.into_inner().unwrap()
        });
        let fill = |account: &mut BufferAccount, bytes: usize| {
            (0..POOL)
                .take_while(|_| account.reserve_response(bytes, POOL, || true))
                .count()
        };
        fill(&mut stalled, 150);
        assert!(fill(&mut second, 150) > 5_000);
        assert_eq!(fill(&mut third, 1_024), 64, "the pool is full");
        assert!(fill(&mut third, 150) > 800, "rejections still fit");
        stalled.release(BufferKind::Send, stalled.own_bytes + stalled.share.amount());
        assert!(!third.reserve_response(1 << 20, POOL, || false));
        assert!(third.reserve_response(1 << 20, POOL, || true));
    }

    #[test]
    fn only_frames_that_wait_a_whole_window_need_the_minimum_rate() {
        let shares = Limits::default().new_pool("bytes", 10_000, 0);
        let mut account = BufferAccount::new(shares.permit_for_credential(&Arc::from("a")))
            .into_inner()
            .unwrap();
        assert!(account.share.grow(10));
        assert!(!account.is_too_slow(0, 100), "the frame is new");
        assert!(account.share.grow(500));
        account.release(BufferKind::Send, 10);
        assert!(!account.is_too_slow(10, 100), "the old frame is done");
        assert!(!account.is_too_slow(110, 100));
        assert!(account.share.grow(500));
        account.reserved_bytes = 500;
        account.release(BufferKind::Reserved, 500);
        assert!(
            account.is_too_slow(209, 100),
            "an unused reservation is no progress"
        );
    }
}
