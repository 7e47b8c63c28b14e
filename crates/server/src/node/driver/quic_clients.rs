//! Authorizes, limits and audits the requests of QUIC clients.

use bytes::Bytes;
use quorate_access::audit::{Actor, Entry};
use quorate_access::{ACCESS_KEY, Credential};
use quorate_gateway::{ResourcePermit, pop_reply_bytes_max};
use quorate_protocol::{
    CLUSTER_BUCKET, Header, KeyContent, KeyResponse, NotifyAction, NotifyRequest, POLL_BUCKETS_MAX,
    RESERVED_PREFIX, Rejection, Request, Response,
};
use quorate_transport::{Identity, Reservation, Sender};

use crate::node::environment::Environment;
use crate::node::event::ConnectionId;
use crate::node::peers::clients::RequestLimits;
use crate::node::peers::table::{Link, PeerTable};

/// The size of a response apart from its Redis replies. The size limit of those replies already
/// covers the per-key framing.
const RESPONSE_OVERHEAD_BYTES: usize = 128;

/// Authorizes a request of the named client, and counts it for `quorate top`.
pub(super) fn authorize(
    env: &Environment<'_>,
    name: &str,
    sender: &Sender,
    header: &mut Header,
    request: &mut Request,
) -> Result<(), Rejection> {
    let access = &env.handle.access;
    // Remove the buckets that the client may not read from a long poll. If it may read none of
    // them, the poll is left unchanged and rejected.
    if let Request::Notify(NotifyRequest { action, .. }) = request
        && let NotifyAction::LongPoll(poll) = action
        && poll.buckets.len() <= POLL_BUCKETS_MAX
    {
        let may_read = |bucket: &String| access.client_may_read(name, bucket);
        if poll.buckets.iter().any(may_read) {
            poll.buckets.retain(may_read);
        }
    }
    access.authorize_enrolled(name, sender.peer_name().generation, header, request)?;
    let sampler = &env.handle.sampler;
    if sampler.is_running() {
        sampler.record(Some(name), header.end_user(name), request);
    }
    Ok(())
}

/// Checks that the named client is an operator. Otherwise logs that `action` was denied.
pub(super) fn check_operator(
    env: &Environment<'_>,
    name: &str,
    sender: &Sender,
    action: &'static str,
) -> Result<(), Rejection> {
    let checked = env
        .handle
        .access
        .check_operator(name, sender.peer_name().generation);
    checked.inspect_err(|rejection| {
        Actor::quic(name, sender.remote_address()).authorization_failed(action, rejection);
    })
}

/// Logs the outcome of an administrative request, or a permission denial by the sans-I/O node. Then
/// removes the keys that the client may not read from a status.
pub(super) fn audit_and_redact(
    env: &Environment<'_>,
    peers: &PeerTable,
    id: ConnectionId,
    entry: Option<Entry>,
    response: &mut Response,
) {
    if let Some(entry) = entry {
        entry.finish(response);
    } else if let Response::Rejected(Rejection::PermissionDenied(reason)) = response
        && let Some(link) = peers.get(id)
        && let Identity::Client(name) = link.sender.peer()
    {
        Actor::quic(name, link.sender.remote_address()).authorization_failed("request", &*reason);
    }
    if let Response::Status(status) = response
        && let Some(name) = peers.get(id).and_then(|link| link.credential.as_ref())
    {
        status.redact_keys(|bucket| env.handle.access.client_may_read(name, bucket));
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

pub(super) struct QuicClients {
    limits: RequestLimits,
    /// The versions (siblings) of the access table that this node last returned to a client.
    ///
    /// A client changes a credential by reading and replacing the whole table. Its write is
    /// compared with these versions, because the node's cache may lack the previous client's
    /// change.
    access_table: Vec<Bytes>,
}

impl QuicClients {
    pub(super) fn new(env: &Environment<'_>) -> Self {
        QuicClients {
            limits: RequestLimits::new(env.checked),
            access_table: Vec::new(),
        }
    }

    /// Applies the rate and concurrency limits to a request of `bytes` bytes, on a connection that
    /// has `pending` others. The returned permit must be held while the request is pending.
    pub(super) fn charge_request(
        &self,
        env: &Environment<'_>,
        link: &Link,
        pending: usize,
        request: &Request,
        bytes: usize,
    ) -> Result<ResourcePermit, Rejection> {
        let name = link.credential.as_ref().expect("the peer is a client");
        let limits = &self.limits;
        let mut share = limits.pending.permit_for_credential(name);
        // `Describe` is exempt from rate limits, because a client needs it to connect.
        let is_describe = matches!(request, Request::Describe);
        let access = &env.handle.access;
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
            env.record_limit_hit(name, exceeded.setting);
            return Err(Rejection::Overloaded);
        }
        // Long polls are exempt because they have their own limits. Administrative requests must
        // still work when the client is at its limit.
        let is_administrative = || {
            let mut buckets = request.buckets();
            buckets.all(|name| name.starts_with(RESERVED_PREFIX))
                && (is_describe || access.client_has_privilege(name, Credential::may_delegate))
        };
        let requests_max = env.config.frontends.limits.client_requests_max();
        let mut has_room = pending < requests_max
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

    /// Charges a response of `bytes` bytes to the rate of the credential that holds `share`.
    pub(super) fn charge_response(&self, share: Option<&ResourcePermit>, bytes: usize) {
        if let Some(name) = share.and_then(ResourcePermit::credential) {
            self.limits.rates.charge_bytes(name, bytes);
        }
    }

    /// Begins the audit entry of an authorized request, if it is administrative.
    pub(super) fn begin_audit(
        &self,
        actor: Actor<'_>,
        header: &Header,
        request: &Request,
    ) -> Option<Entry> {
        let mut entry = actor.begin(request)?;
        entry.set_end_user(actor.credential.and_then(|name| header.end_user(name)));
        entry.add_credential_changes(request, &self.access_table);
        Some(entry)
    }

    /// Records the response to a request for the access table.
    pub(super) fn on_access_table(&mut self, response: &Response) {
        match response.clone().into_key_response() {
            Ok(KeyResponse::Found(KeyContent::Values { siblings, .. })) => {
                self.access_table = siblings.into_iter().map(|found| found.value.data).collect();
            }
            Ok(KeyResponse::Absent) => self.access_table.clear(),
            _ => {}
        }
    }
}
