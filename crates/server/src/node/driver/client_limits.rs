//! Per-client request limits: rates and pending requests for QUIC clients, and read memory for all
//! clients.

use std::collections::BTreeMap;

use quorate_access::{ACCESS_KEY, Credential};
use quorate_gateway::{ResourcePermit, pop_reply_bytes_max};
use quorate_protocol::{
    CLUSTER_BUCKET, Flow, RESERVED_PREFIX, Rejection, Request, ThrottledClient,
};
use quorate_transport::Reservation;

use super::Driver;
use super::connections::Link;
use crate::node::event::ConnectionId;

/// A flow (one client's requests in admission control) counts as light while its pending reads hold
/// fewer bytes than this.
const LIGHT_BYTES_MAX: usize = 4 << 20;

/// The minimum charge for a read that uses the memory reserve for light flows, because its value
/// may not have been loaded from disk yet.
pub(super) const RESERVE_READ_BYTES_MIN: usize = 256 << 10;

/// The size of a response apart from its Redis replies. The size limit of those replies already
/// covers the per-key framing.
const RESPONSE_OVERHEAD_BYTES: usize = 128;

/// The memory held by pending reads, per admission control flow. Flows that hold little memory may
/// exceed the response memory limit, up to the sans-I/O node's own limit.
#[derive(Default)]
pub(super) struct ReadMemoryUsage {
    bytes: BTreeMap<Flow, usize>,
    /// The flow most recently rejected for lack of memory, since the last status update.
    pub(super) rejected: Option<Flow>,
}

impl ReadMemoryUsage {
    pub(super) fn is_light(&self, flow: Flow) -> bool {
        self.bytes.get(&flow).is_none_or(|b| *b < LIGHT_BYTES_MAX)
    }

    pub(super) fn add(&mut self, flow: Flow, bytes: usize) {
        *self.bytes.entry(flow).or_default() += bytes;
    }

    pub(super) fn release(&mut self, flow: Flow, bytes: usize) {
        if let Some(held) = self.bytes.remove(&flow).filter(|held| *held > bytes) {
            self.bytes.insert(flow, held - bytes);
        }
    }
}

/// Reserves the response memory for a Redis pop, whose response has the only copy of the element.
/// Other requests reserve nothing.
pub(super) fn reserve_response(
    link: &Link,
    request: &Request,
) -> Result<Option<Reservation>, Rejection> {
    let Some(bytes) = pop_reply_bytes_max(request) else {
        return Ok(None);
    };
    let reserved = link.sender.reserve(bytes + RESPONSE_OVERHEAD_BYTES);
    reserved.map(Some).ok_or(Rejection::Overloaded)
}

impl Driver {
    /// Applies the rate and concurrency limits to a QUIC client's request of `bytes` bytes. The
    /// returned permit must be held while the request is pending.
    pub(super) fn charge_request(
        &self,
        id: ConnectionId,
        link: &Link,
        request: &Request,
        bytes: usize,
    ) -> Result<ResourcePermit, Rejection> {
        let name = link.credential.as_ref().expect("the peer is a client");
        let limits = &self.config.request_limits;
        let mut share = limits.pending.permit_for_credential(name);
        // `Describe` is exempt from rate limits, because a client needs it to connect.
        let is_describe = matches!(request, Request::Describe);
        let access = &self.config.access;
        // Credential reads are exempt too: a gateway must learn of revocations even if its clients
        // exhaust its rate limits.
        let reads_credentials = || {
            matches!(request, Request::Revocations)
                || request.target() == Some((CLUSTER_BUCKET, ACCESS_KEY))
        };
        if !is_describe
            && let Err(exceeded) = limits.rates.try_admit(name, bytes)
            && !reads_credentials()
            && !access.client_has_privilege(name, Credential::is_exempt_from_rates)
        {
            self.config
                .throttled_clients
                .record_limit_hit(name, exceeded.setting);
            return Err(Rejection::Overloaded);
        }
        // Long polls are exempt because they have their own limits. Administrative requests must
        // still work when the client is at its limit.
        let is_administrative = || {
            let mut buckets = request.buckets();
            buckets.all(|name| name.starts_with(RESERVED_PREFIX))
                && (is_describe || access.client_has_privilege(name, Credential::may_delegate))
        };
        let requests_max = self.config.frontends.limits.client_requests_max();
        let mut has_room = self.pending.count_for_connection(id) < requests_max
            && (matches!(request, Request::Notify(_))
                || share.try_grow(bytes.max(limits.bytes_min), 0));
        if !has_room && is_administrative() {
            share = limits.administrative.permit_for_credential(name);
            has_room = share.try_grow(1, 0);
        }
        if !has_room {
            share.report();
            return Err(Rejection::Overloaded);
        }
        Ok(share)
    }

    /// Returns the recently throttled clients, for the node status. Call this once a second.
    pub(super) fn recently_throttled(&mut self) -> Vec<ThrottledClient> {
        // Look up the rejected flow's name only here, because that is too expensive to do on every
        // rejection.
        let flow = self.pending.reads.rejected.take();
        if let Some(name) = flow.and_then(|flow| self.config.access.credential_name(flow)) {
            self.config
                .throttled_clients
                .record_limit_hit(&name, "response memory");
        }
        self.config.throttled_clients.recent()
    }
}
