//! The resource limits of a frontend: connections, memory, rates and timeouts.

use std::sync::Arc;
use std::time::Duration;

use quorate_access::ThrottledClients;
use quorate_protocol::{SIBLINGS_BYTES_FACTOR, VALUE_BYTES_MAX};

use super::resource_pool::{self, ResourcePool};

/// The maximum percentage of watch memory per credential. It is capped because watches are
/// long-lived.
const WATCH_PERCENT_MAX: usize = 50;

/// The limits of a gateway.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The maximum value size, in bytes. A request that declares a larger size is rejected before
    /// its body is read.
    pub value_bytes_max: usize,
    /// The maximum total size of partially received request bodies, in bytes, across all
    /// connections. At this limit, the gateway rejects further bodies with 503 until one completes.
    /// Without it, a thousand slow uploads of the largest value would use gigabytes. A limit below
    /// `value_bytes_max` is raised to `value_bytes_max`. Each compressed body needs an extra half
    /// MiB. The buffers of unauthenticated connections and the headers of waiting requests also
    /// count against this limit.
    pub body_bytes_max: usize,
    /// The maximum total size of buffered responses, in bytes, across all connections. A response
    /// is buffered until its client has read it. At this limit, the gateway rejects requests with
    /// 503. A limit below the largest possible response is raised to that size.
    pub response_bytes_max: usize,
    /// The maximum number of open connections. Each takes a file descriptor.
    pub connections_max: usize,
    /// The maximum number of requests that the backend handles at the same time. Operations of a
    /// batch count as requests.
    pub requests_max: usize,
    /// The percentage of `connections_max`, `body_bytes_max`, `response_bytes_max` and
    /// `requests_max` that one client may use. A client is an IPv4 address or an IPv6 /64 network.
    /// At 100, one client can lock out all other clients that have no credential.
    pub client_percent: usize,
    /// The percentage of the same limits that one credential may use. Even at 100, other
    /// credentials get a [reserve](ResourcePool::with_reserve).
    pub credential_percent: usize,
    /// The timeout for receiving a request's headers. It starts when the connection opens or the
    /// last response was sent, so it is also the idle timeout.
    pub idle_max: Duration,
    /// The window over which `bytes_per_second_min` is enforced. If a transfer is slower on
    /// average, a request body is rejected with 408, and a response's connection is closed. A
    /// shorter window would disconnect clients on bad links; a longer one would let slow clients
    /// hold memory for longer.
    pub rate_window: Duration,
    /// The minimum rate at which a client must send a body or read a response.
    pub bytes_per_second_min: usize,
    /// The request rate limit per credential. Excess requests are rejected with 429. 0 means no
    /// limit.
    pub requests_per_second_max: usize,
    /// The bandwidth limit per credential, for request and response bodies combined. 0 means no
    /// limit.
    pub bytes_per_second_max: usize,
    /// Records the clients that reach these limits.
    pub throttled_clients: ThrottledClients,
}

impl Default for Limits {
    /// Values of up to [`VALUE_BYTES_MAX`] bytes, 256 MiB of unfinished bodies, 256 MiB of
    /// responses, 4096 connections, and 16,384 requests. One client may use half of each. A
    /// connection may be idle for 60 seconds. A client must transfer at least 4 KiB per second,
    /// checked every 30 seconds. Each credential may send 50,000 requests and transfer 1 GiB per
    /// second.
    fn default() -> Self {
        Limits {
            value_bytes_max: VALUE_BYTES_MAX,
            body_bytes_max: 256 << 20,
            response_bytes_max: 256 << 20,
            connections_max: 4096,
            requests_max: 16 * 1024,
            client_percent: 50,
            credential_percent: 100,
            idle_max: Duration::from_secs(60),
            rate_window: Duration::from_secs(30),
            bytes_per_second_min: 4 << 10,
            requests_per_second_max: 50_000,
            bytes_per_second_max: 1 << 30,
            throttled_clients: ThrottledClients::default(),
        }
    }
}

impl Limits {
    /// Creates a resource pool of size `max`, with per-client and per-credential limits of at least
    /// `min`.
    #[must_use]
    pub fn new_pool(&self, resource: &'static str, max: usize, min: usize) -> Arc<ResourcePool> {
        let [address_max, credential_max] = [self.client_percent, self.credential_percent]
            .map(|percent| resource_pool::percent_of(max, percent).max(min));
        let throttled_clients = Some((self.throttled_clients.clone(), resource));
        ResourcePool::new(max.max(min), address_max, credential_max, throttled_clients)
    }

    /// Creates the memory pool for watches and subscriptions.
    pub(crate) fn new_watch_pool(&self) -> Arc<ResourcePool> {
        let limits = Limits {
            credential_percent: self.watch_percent(),
            ..self.clone()
        };
        let max = self.response_memory_max();
        limits.new_pool("watch memory", max, self.response_max())
    }

    /// Creates the memory pool for the encoded events that watches share. A full cache causes no
    /// rejections.
    pub(crate) fn new_event_cache_pool(&self) -> Arc<ResourcePool> {
        let max = self.response_memory_max() / 4;
        let [address_max, credential_max] = [self.client_percent, self.watch_percent()]
            .map(|percent| resource_pool::percent_of(max, percent));
        ResourcePool::new(max, address_max, credential_max, None)
    }

    fn watch_percent(&self) -> usize {
        let percent = self.client_percent.min(self.credential_percent);
        percent.min(WATCH_PERCENT_MAX)
    }

    /// Creates the memory pool for partially received request bodies.
    pub(crate) fn new_body_pool(&self) -> Arc<ResourcePool> {
        let max = self.body_memory_max();
        self.new_pool("request memory", max, self.value_bytes_max)
    }

    /// Returns the size of the [request body pool](Self::new_body_pool).
    pub(crate) fn body_memory_max(&self) -> usize {
        self.body_bytes_max.max(self.value_bytes_max)
    }

    /// Creates the memory pool for responses.
    pub(crate) fn new_response_pool(&self) -> Arc<ResourcePool> {
        let max = self.response_memory_max();
        self.new_pool("response memory", max, self.response_max())
    }

    /// Returns the size of the response pool: `response_bytes_max`, or the largest response if that
    /// is larger.
    #[must_use]
    pub fn response_memory_max(&self) -> usize {
        self.response_bytes_max.max(self.response_max())
    }

    /// Returns the size of the largest response, which contains all siblings of a key in base64.
    #[must_use]
    pub fn response_max(&self) -> usize {
        self.value_bytes_max
            .saturating_mul(2 * SIBLINGS_BYTES_FACTOR)
    }

    /// Returns the maximum number of concurrent requests per client.
    #[must_use]
    pub fn client_requests_max(&self) -> usize {
        resource_pool::percent_of(self.requests_max, self.client_percent).max(1)
    }

    /// Creates the pool that limits concurrent requests.
    pub(crate) fn new_request_pool(&self) -> Arc<ResourcePool> {
        self.new_pool("concurrent requests", self.requests_max, 1)
    }

    /// Creates the pool of connection slots.
    pub(crate) fn new_connection_pool(&self) -> Arc<ResourcePool> {
        self.new_pool("connections", self.connections_max, 1)
    }
}
