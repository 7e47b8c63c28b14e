//! Charges the buffers of unauthenticated connections to the request memory pool.
//!
//! A client presents its token only at the end of its headers, so rejecting new connections at the
//! limit would also lock out valid tokens. Instead, the oldest charged connection of the busiest
//! address is closed. That is safe, because none of its requests has reached the store.
//!
//! A connection is charged after each poll, so a request that arrives in a single read is
//! authenticated before it is charged.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::task::{Poll, Waker};

use futures_util::future::BoxFuture;

use crate::shared::limits::Limits;
use crate::shared::resource_pool::{ClientAddress, ResourcePermit, ResourcePool};

/// The buffer memory that a connection may use without being charged. It covers a TLS handshake and
/// an ordinary request, so idle connections and health probes are never evicted.
const FREE_BYTES: usize = 16 << 10;

/// How many bytes all unauthenticated connections together may be charged without reserving from
/// the pool. This lets a new connection send large headers and present its token even while request
/// bodies fill the pool.
const FLOOR_BYTES: usize = 1 << 20;

/// The estimated buffer memory per received byte: hyper doubles its read buffer ahead of the input,
/// and TLS has another buffer.
const BUFFER_BYTES_PER_INPUT_BYTE: usize = 3;

/// The read buffers stop growing at this size.
const BUFFER_BYTES_MAX: usize = 512 << 10;

/// The largest decoded size of an HTTP/2 header block. With HPACK, 2 KiB of input can reach it.
const HEADER_BLOCK_BYTES: usize = 256 << 10;

/// The memory used by an HTTP/2 stream's task and state, excluding its headers.
const STREAM_BYTES: usize = 6 << 10;

/// Locks a mutex, ignoring poisoning. Only a connection's future can panic under these locks, and
/// it is then dropped.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The request memory of a listener.
pub(super) struct RequestMemory {
    pool: Arc<ResourcePool>,
    /// The memory limit for unauthenticated connections: half of the pool, so that request bodies
    /// still fit.
    unauthenticated_bytes_max: usize,
    charges: Mutex<Charges>,
}

/// The memory charged to unauthenticated connections that exceed their free allowance.
struct Charges {
    /// The sum of all charges.
    total_bytes: usize,
    /// The pool reservation for the part of `total_bytes` above [`FLOOR_BYTES`]. It is not charged
    /// to a client address, because legitimate clients may share an attacker's address.
    permit: ResourcePermit,
    /// The charges per client address, oldest first. No queue is empty.
    by_address: BTreeMap<ClientAddress, VecDeque<Charge>>,
}

struct Charge {
    connection: Weak<EvictableConnection>,
    waker: Waker,
    bytes: usize,
}

impl Charges {
    /// Changes the sum of all charges. Returns false if the pool has no room for an increase.
    fn try_set_total(&mut self, total_bytes: usize) -> bool {
        let fits = self.permit.set(total_bytes.saturating_sub(FLOOR_BYTES));
        if fits {
            self.total_bytes = total_bytes;
        }
        fits
    }

    fn remove(&mut self, client: ClientAddress, index: usize) -> Option<Charge> {
        let charges = self.by_address.get_mut(&client)?;
        let charge = charges.remove(index)?;
        if charges.is_empty() {
            self.by_address.remove(&client);
        }
        self.try_set_total(self.total_bytes - charge.bytes);
        Some(charge)
    }

    fn position(&self, connection: &EvictableConnection) -> Option<usize> {
        let charges = self.by_address.get(&connection.memory.client)?;
        charges
            .iter()
            .position(|charge| std::ptr::eq(charge.connection.as_ptr(), connection))
    }

    fn add(&mut self, connection: &Arc<EvictableConnection>, bytes: usize, waker: &Waker) {
        let position = self.position(connection);
        let charges = self.by_address.entry(connection.memory.client).or_default();
        match position {
            Some(index) => charges[index].bytes += bytes,
            None => charges.push_back(Charge {
                connection: Arc::downgrade(connection),
                waker: waker.clone(),
                bytes,
            }),
        }
    }

    /// Removes the oldest charge of the address that is charged the most bytes.
    fn pop_victim(&mut self) -> Option<Charge> {
        let (client, _) = self
            .by_address
            .iter()
            .max_by_key(|(_, charges)| charges.iter().map(|charge| charge.bytes).sum::<usize>())?;
        self.remove(*client, 0)
    }
}

impl RequestMemory {
    pub(super) fn new(limits: &Limits) -> Arc<RequestMemory> {
        let pool = limits.new_body_pool();
        Arc::new(RequestMemory {
            unauthenticated_bytes_max: limits.body_memory_max() / 2,
            charges: Mutex::new(Charges {
                total_bytes: 0,
                permit: pool.permit_for_address(None),
                by_address: BTreeMap::new(),
            }),
            pool,
        })
    }

    /// Adds `bytes` to a connection's charge, evicting connections until the total fits. Returns
    /// false if this connection must close.
    fn try_charge(
        &self,
        connection: &Arc<EvictableConnection>,
        bytes: usize,
        waker: &Waker,
    ) -> bool {
        if bytes > self.unauthenticated_bytes_max {
            return false;
        }
        loop {
            let mut charges = lock(&self.charges);
            let total_bytes = charges.total_bytes.saturating_add(bytes);
            if total_bytes <= self.unauthenticated_bytes_max && charges.try_set_total(total_bytes) {
                charges.add(connection, bytes, waker);
                return true;
            }
            let Some(charge) = charges.pop_victim() else {
                return false;
            };
            drop(charges);
            if let Some(victim) = charge.connection.upgrade() {
                victim.evict();
                if Arc::ptr_eq(&victim, connection) {
                    return false;
                }
                charge.waker.wake();
            }
        }
    }
}

/// Holds a connection's future until it is authenticated. Eviction drops the future directly,
/// because the connection's own task would wait in the run queue behind the attacker's traffic, and
/// keep the buffers allocated meanwhile.
struct EvictableConnection {
    future: Mutex<Option<BoxFuture<'static, ()>>>,
    memory: Arc<ConnectionMemory>,
}

impl EvictableConnection {
    fn evict(&self) {
        let mut future = lock(&self.future);
        if !self.memory.is_authenticated() {
            *future = None;
            self.memory
                .pool()
                .permit_for_address(Some(self.memory.client))
                .report();
        }
    }
}

impl Drop for EvictableConnection {
    fn drop(&mut self) {
        let mut charges = lock(&self.memory.listener.charges);
        if let Some(index) = charges.position(self) {
            charges.remove(self.memory.client, index);
        }
    }
}

/// The peak buffer usage of an unauthenticated connection. Peaks matter because buffers keep their
/// capacity after use.
#[derive(Default)]
struct Usage {
    input_bytes_since_request: usize,
    input_bytes_peak: usize,
    head_bytes_peak: usize,
    streams_peak: usize,
    hidden_header_blocks: usize,
}

impl Usage {
    /// Estimates the memory beyond the free allowance.
    fn chargeable_bytes(&self) -> usize {
        let buffers = self
            .input_bytes_peak
            .saturating_mul(BUFFER_BYTES_PER_INPUT_BYTE)
            .min(BUFFER_BYTES_MAX);
        let streams = self.streams_peak * (STREAM_BYTES + self.head_bytes_peak);
        let header_blocks = self.hidden_header_blocks.saturating_mul(HEADER_BLOCK_BYTES);
        header_blocks
            .saturating_add(buffers + streams)
            .saturating_sub(FREE_BYTES)
    }
}

/// The memory account of one connection.
pub(super) struct ConnectionMemory {
    listener: Arc<RequestMemory>,
    client: ClientAddress,
    /// The connection's credential name, set by its first authenticated request. The inner value is
    /// `None` if the listener requires no token.
    credential: OnceLock<Option<Arc<str>>>,
    usage: Mutex<Usage>,
}

impl ConnectionMemory {
    pub(super) fn new(listener: &Arc<RequestMemory>, client: ClientAddress) -> Arc<Self> {
        Arc::new(ConnectionMemory {
            listener: Arc::clone(listener),
            client,
            credential: OnceLock::new(),
            usage: Mutex::default(),
        })
    }

    /// The listener's pool, which request bodies also use.
    pub(super) fn pool(&self) -> &Arc<ResourcePool> {
        &self.listener.pool
    }

    pub(super) fn is_authenticated(&self) -> bool {
        self.credential.get().is_some()
    }

    /// Stops charging the connection, and protects it from eviction.
    pub(super) fn mark_authenticated(&self, credential: Option<&Arc<str>>) {
        self.credential.get_or_init(|| credential.cloned());
    }

    /// Reserves memory for a waiting request. Returns `None` if the client is at its limit.
    pub(super) fn reserve(&self, bytes: usize) -> Option<ResourcePermit> {
        let credential = self.credential.get().and_then(Option::as_ref);
        let mut permit = self.pool().permit_for(Some(self.client), credential);
        permit.grow(bytes).then_some(permit)
    }

    fn update_usage(&self, update: impl FnOnce(&mut Usage)) {
        if !self.is_authenticated() {
            update(&mut lock(&self.usage));
        }
    }

    /// Records a read from the socket.
    pub(super) fn record_input(&self, bytes: usize) {
        self.update_usage(|usage| {
            usage.input_bytes_since_request = usage.input_bytes_since_request.saturating_add(bytes);
            usage.input_bytes_peak = usage.input_bytes_peak.max(usage.input_bytes_since_request);
        });
    }

    /// Records that a new request has begun and that earlier requests hold no buffered input.
    pub(super) fn record_input_consumed(&self) {
        self.update_usage(|usage| usage.input_bytes_since_request = 0);
    }

    /// Records the decoded size of an HTTP/2 request's headers.
    pub(super) fn record_header_bytes(&self, bytes: usize) {
        self.update_usage(|usage| usage.head_bytes_peak = usage.head_bytes_peak.max(bytes));
    }

    /// Records the number of waiting HTTP/2 streams.
    pub(super) fn record_streams(&self, count: usize) {
        self.update_usage(|usage| usage.streams_peak = usage.streams_peak.max(count));
    }

    /// Records HTTP/2 header blocks whose decoded size is unknown.
    pub(super) fn record_hidden_header_blocks(&self, count: usize) {
        self.update_usage(|usage| usage.hidden_header_blocks += count);
    }

    /// Runs the connection until it ends or is evicted.
    pub(super) async fn run(self: Arc<Self>, future: BoxFuture<'static, ()>) {
        let connection = Arc::new(EvictableConnection {
            future: Mutex::new(Some(future)),
            memory: Arc::clone(&self),
        });
        let mut charged = 0;
        let authenticated = poll_fn(|cx| {
            let mut slot = lock(&connection.future);
            let Some(future) = slot.as_mut() else {
                return Poll::Ready(None);
            };
            if future.as_mut().poll(cx).is_ready() {
                return Poll::Ready(None);
            }
            if self.is_authenticated() {
                return Poll::Ready(slot.take());
            }
            drop(slot);
            let added = lock(&self.usage).chargeable_bytes() - charged;
            if added > 0 && !self.listener.try_charge(&connection, added, cx.waker()) {
                return Poll::Ready(None);
            }
            charged += added;
            Poll::Pending
        })
        .await;
        drop(connection);
        if let Some(future) = authenticated {
            future.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn large_headers_fit_up_to_the_floor_while_bodies_fill_the_pool() {
        let limits = Limits::default();
        let listener = RequestMemory::new(&limits);
        let mut bodies = listener.pool.permit_for_address(None);
        assert!(bodies.grow(limits.body_memory_max()));

        let mut connections = Vec::new();
        for _ in 0..20 {
            let client = ClientAddress::new([10, 0, 0, 1].into());
            let memory = ConnectionMemory::new(&listener, client);
            memory.record_input(60_000);
            let mut connection = Box::pin(memory.run(std::future::pending().boxed()));
            assert!(connection.as_mut().now_or_never().is_none(), "closed");
            connections.push(connection);
        }
        assert!(connections[0].as_mut().now_or_never().is_some(), "open");
        assert!(lock(&listener.charges).total_bytes <= FLOOR_BYTES);
    }
}
