//! The resource limits of a frontend: connections, memory, rates and timeouts.

use std::sync::Arc;
use std::time::Duration;

use quorate_access::ThrottledClients;
use quorate_protocol::{SIBLINGS_BYTES_FACTOR, VALUE_BYTES_MAX};

use super::resource_pool::{self, ResourcePool};

/// A credential gets at most this share of the memory for watches, because they last.
const WATCH_PERCENT_MAX: usize = 50;

/// The limits of a gateway.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The largest value, in bytes. If a request announces more, it is rejected before its body is
    /// read.
    pub value_bytes_max: usize,
    /// The maximum size of all unfinished bodies in memory, in bytes, over all connections. When
    /// they reach this size, the gateway rejects further bodies with 503 until one is finished. A
    /// limit below `value_bytes_max` is raised to `value_bytes_max`. Each compressed body needs
    /// half a MiB more. Without a limit, a thousand slow uploads of the largest value would use
    /// gigabytes. The buffers of unauthenticated connections and the headers of waiting requests
    /// also count against this limit.
    pub body_bytes_max: usize,
    /// The maximum size of all responses in memory, in bytes, over all connections. A response is
    /// in memory until its client has read it. When they reach this size, the gateway responds to
    /// requests with 503. A limit below the largest possible response is raised.
    pub response_bytes_max: usize,
    /// The maximum number of open connections. Each takes a file descriptor.
    pub connections_max: usize,
    /// The maximum number of requests that the backend handles at the same time. Operations of a
    /// batch count as requests.
    pub requests_max: usize,
    /// How many percent of `connections_max`, `body_bytes_max`, `response_bytes_max` and
    /// `requests_max` one client may use. A client is an IPv4 address, or the /64 network of an
    /// IPv6 address. With 100, one client can shut out all others without a credential.
    pub client_percent: usize,
    /// How many percent of the same limits one credential may use. Even with 100, other credentials
    /// get a [reserve](Shares::with_reserve).
    pub credential_percent: usize,
    /// How long a connection may take to send the complete head of a request. The time starts when
    /// the connection opens or when the last response was sent, so this also limits how long a
    /// connection may be idle.
    pub idle_max: Duration,
    /// The time in which a body or a response must make progress. If it has transferred at least
    /// `bytes_per_second_min` on average, it gets another window. Otherwise a body is rejected with
    /// 408, and the connection of a response is closed. A shorter window would disconnect clients
    /// on bad links. With a longer one, slow clients would occupy memory for longer.
    pub rate_window: Duration,
    /// The minimum rate at which a client must send a body or read a response.
    pub bytes_per_second_min: usize,
    /// The maximum rate of requests for each credential. More are rejected with 429. 0 means no
    /// limit.
    pub requests_per_second_max: usize,
    /// The maximum rate of the bodies of each credential's requests and responses together. 0 means
    /// no limit.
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
    /// Divides `max` of a resource among the clients. The limit of a client is at least `min`.
    #[must_use]
    pub fn shares(&self, resource: &'static str, max: usize, min: usize) -> Arc<ResourcePool> {
        let [address_max, credential_max] = [self.client_percent, self.credential_percent]
            .map(|percent| resource_pool::part(max, percent).max(min));
        let throttled_clients = Some((self.throttled_clients.clone(), resource));
        ResourcePool::new(max.max(min), address_max, credential_max, throttled_clients)
    }

    /// The memory for watches and subscriptions.
    pub(crate) fn watches(&self) -> Arc<ResourcePool> {
        let limits = Limits {
            credential_percent: self.watch_percent(),
            ..self.clone()
        };
        let max = self.response_memory_max();
        limits.shares("watch memory", max, self.response_max())
    }

    /// The memory for the encoded events that watches share. A full cache rejects no request.
    pub(crate) fn event_cache(&self) -> Arc<ResourcePool> {
        let max = self.response_memory_max() / 4;
        let [address_max, credential_max] = [self.client_percent, self.watch_percent()]
            .map(|percent| resource_pool::part(max, percent));
        ResourcePool::new(max, address_max, credential_max, None)
    }

    fn watch_percent(&self) -> usize {
        let percent = self.client_percent.min(self.credential_percent);
        percent.min(WATCH_PERCENT_MAX)
    }

    /// The memory for unfinished bodies, shared by all clients.
    pub(crate) fn bodies(&self) -> Arc<ResourcePool> {
        let max = self.body_memory_max();
        self.shares("request memory", max, self.value_bytes_max)
    }

    /// The size of [`bodies`](Self::bodies).
    pub(crate) fn body_memory_max(&self) -> usize {
        self.body_bytes_max.max(self.value_bytes_max)
    }

    /// The memory for responses, shared by all clients.
    pub(crate) fn responses(&self) -> Arc<ResourcePool> {
        let max = self.response_memory_max();
        self.shares("response memory", max, self.response_max())
    }

    /// The memory for responses: `response_bytes_max`, or the largest response if that is more.
    #[must_use]
    pub fn response_memory_max(&self) -> usize {
        self.response_bytes_max.max(self.response_max())
    }

    /// The largest response has all siblings of a key, in base64.
    #[must_use]
    pub fn response_max(&self) -> usize {
        self.value_bytes_max
            .saturating_mul(2 * SIBLINGS_BYTES_FACTOR)
    }

    /// How many requests the backend handles for one client at the same time.
    #[must_use]
    pub fn client_requests_max(&self) -> usize {
        resource_pool::part(self.requests_max, self.client_percent).max(1)
    }

    /// The requests that the backend handles at the same time, shared by all clients.
    pub(crate) fn requests(&self) -> Arc<ResourcePool> {
        self.shares("concurrent requests", self.requests_max, 1)
    }

    /// The connections, shared by all clients.
    pub(crate) fn connections(&self) -> Arc<ResourcePool> {
        self.shares("connections", self.connections_max, 1)
    }
}
