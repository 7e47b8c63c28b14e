//! Per-client limits on requests: the rates and pending requests of QUIC clients, and the memory
//! for reads of all clients.

use std::collections::BTreeMap;

use quorate_gateway::Share;
use quorate_protocol::{Flow, Header, Offender, RESERVED_PREFIX, Refusal, Request};

use super::Driver;
use super::connections::Link;
use crate::run::event::ConnectionId;

/// A flow is light while its pending reads hold fewer bytes than this.
const LIGHT_BYTES_MAX: usize = 4 << 20;

/// A read from the reserve counts at least this much, because its value may still be on disk.
pub(super) const RESERVE_READ_BYTES_MIN: usize = 256 << 10;

/// The values that pending reads hold, per flow. Light flows may read beyond the response memory,
/// up to the core's limit.
#[derive(Default)]
pub(super) struct ReadUsage {
    bytes: BTreeMap<Flow, usize>,
    /// The latest flow that had no room, since the last status.
    pub(super) rejected: Option<Flow>,
}

impl ReadUsage {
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

impl Driver {
    /// Charges a request of a QUIC client, with a frame of `bytes`. The share counts the request
    /// while it is pending.
    pub(super) fn charge_request(
        &self,
        id: ConnectionId,
        link: &Link,
        request: &Request,
        bytes: usize,
    ) -> Result<Share, Refusal> {
        let name = link.credential.as_ref().expect("the peer is a client");
        let limits = &self.config.request_limits;
        let mut share = limits.pending.share_for(name);
        // A client cannot connect without it.
        if matches!(request, Request::Describe) {
            return Ok(share);
        }
        // Operators have this permission. So do gateways, which limit the rate of each token.
        let is_trusted = || {
            let access = &self.config.access;
            let allowed = access.authorize_client(name, &mut Header::default(), &Request::Status);
            allowed.is_ok()
        };
        if let Err(exceeded) = limits.rates.try_admit(name, bytes)
            && !is_trusted()
        {
            self.config.offenders.report(name, exceeded.setting);
            return Err(Refusal::Overloaded);
        }
        // Long polls have their own limits, and administration must work at the limit.
        let is_administrative = || {
            let mut buckets = request.buckets();
            buckets.all(|name| name.starts_with(RESERVED_PREFIX)) && is_trusted()
        };
        let requests_max = self.config.frontends.limits.client_requests_max();
        let has_room = self.pending.of_connection(id) < requests_max
            && (matches!(request, Request::Notify(_))
                || share.try_grow(bytes.max(limits.bytes_min), 0)
                || is_administrative());
        if !has_room {
            share.report();
            return Err(Refusal::Overloaded);
        }
        Ok(share)
    }

    /// The offenders for the status. Call this once a second.
    pub(super) fn recent_offenders(&mut self) -> Vec<Offender> {
        // The name of a flow is too expensive to find for each rejection.
        let flow = self.pending.reads.rejected.take();
        if let Some(name) = flow.and_then(|flow| self.config.access.name_of(flow)) {
            self.config.offenders.report(&name, "response memory");
        }
        self.config.offenders.recent()
    }
}
