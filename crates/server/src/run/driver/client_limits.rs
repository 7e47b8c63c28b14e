//! Per-client limits on requests: the rates and pending requests of QUIC clients, and the memory
//! for reads of all clients.

use std::collections::BTreeMap;

use quorate_access::{ACCESS_KEY, Credential};
use quorate_gateway::{ResourcePermit, pop_reply_bytes_max};
use quorate_protocol::{
    CLUSTER_BUCKET, Flow, RESERVED_PREFIX, Rejection, Request, ThrottledClient,
};
use quorate_transport::Reservation;

use super::Driver;
use super::connections::Link;
use crate::run::event::ConnectionId;

/// A flow is light while its pending reads hold fewer bytes than this.
const LIGHT_BYTES_MAX: usize = 4 << 20;

/// A read from the reserve counts at least this much, because its value may still be on disk.
pub(super) const RESERVE_READ_BYTES_MIN: usize = 256 << 10;

/// The response size without its Redis replies, whose limit covers the per-key framing.
const RESPONSE_OVERHEAD_BYTES: usize = 128;

/// The values that pending reads hold, per flow. Light flows may read beyond the response memory,
/// up to the core's limit.
#[derive(Default)]
pub(super) struct ReadMemoryUsage {
    bytes: BTreeMap<Flow, usize>,
    /// The latest flow that had no room, since the last status.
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
    /// Charges a request of a QUIC client, with a frame of `bytes`. The share counts the request
    /// while it is pending.
    pub(super) fn charge_request(
        &self,
        id: ConnectionId,
        link: &Link,
        request: &Request,
        bytes: usize,
    ) -> Result<ResourcePermit, Rejection> {
        let name = link.credential.as_ref().expect("the peer is a client");
        let limits = &self.config.request_limits;
        let mut share = limits.pending.share_for(name);
        // A client cannot connect without it.
        let is_describe = matches!(request, Request::Describe);
        let access = &self.config.access;
        // A gateway must learn of revocations even if its clients use up its rates.
        let reads_credentials = || {
            matches!(request, Request::Revocations)
                || request.target() == Some((CLUSTER_BUCKET, ACCESS_KEY))
        };
        if !is_describe
            && let Err(exceeded) = limits.rates.try_admit(name, bytes)
            && !reads_credentials()
            && !access.client_has(name, Credential::is_exempt_from_rates)
        {
            self.config.throttled_clients.report(name, exceeded.setting);
            return Err(Rejection::Overloaded);
        }
        // Long polls have their own limits, and administration must work at the limit.
        let is_administrative = || {
            let mut buckets = request.buckets();
            buckets.all(|name| name.starts_with(RESERVED_PREFIX))
                && (is_describe || access.client_has(name, Credential::may_delegate))
        };
        let requests_max = self.config.frontends.limits.client_requests_max();
        let mut has_room = self.pending.of_connection(id) < requests_max
            && (matches!(request, Request::Notify(_))
                || share.try_grow(bytes.max(limits.bytes_min), 0));
        if !has_room && is_administrative() {
            share = limits.administrative.share_for(name);
            has_room = share.try_grow(1, 0);
        }
        if !has_room {
            share.report();
            return Err(Rejection::Overloaded);
        }
        Ok(share)
    }

    /// The offenders for the status. Call this once a second.
    pub(super) fn recently_throttled(&mut self) -> Vec<ThrottledClient> {
        // The name of a flow is too expensive to find for each rejection.
        let flow = self.pending.reads.rejected.take();
        if let Some(name) = flow.and_then(|flow| self.config.access.name_of(flow)) {
            self.config
                .throttled_clients
                .report(&name, "response memory");
        }
        self.config.throttled_clients.recent()
    }
}
