//! Audit logging for requests from QUIC clients.

use bytes::Bytes;
use quorate_access::ACCESS_KEY;
use quorate_access::audit::{Actor, Entry};
use quorate_protocol::{
    CLUSTER_BUCKET, Header, KeyContent, KeyResponse, Rejection, Request, Response,
};
use quorate_transport::Identity;

use super::Driver;
use crate::node::event::ConnectionId;

/// The versions (siblings) of the access table that this node last returned to a client.
///
/// A client changes a credential by reading and replacing the whole table. Its write is compared
/// with these versions, because the node's cache may lack the previous client's change.
#[derive(Default)]
pub(super) struct AccessTableSnapshot(Vec<Bytes>);

impl AccessTableSnapshot {
    pub(super) fn is_read_by(header: &Header, request: &Request) -> bool {
        header.is_admin && request.target() == Some((CLUSTER_BUCKET, ACCESS_KEY))
    }

    pub(super) fn update(&mut self, response: &Response) {
        match response.clone().into_key_response() {
            Ok(KeyResponse::Found(KeyContent::Values { siblings, .. })) => {
                self.0 = siblings.into_iter().map(|found| found.value.data).collect();
            }
            Ok(KeyResponse::Absent) => self.0.clear(),
            _ => {}
        }
    }
}

impl Driver {
    /// Begins the audit entry of an authorized request, if it is administrative.
    pub(super) fn begin_audit(
        &self,
        actor: Actor<'_>,
        header: &Header,
        request: &Request,
    ) -> Option<Entry> {
        let mut entry = actor.begin(request)?;
        entry.set_end_user(actor.credential.and_then(|name| header.end_user(name)));
        entry.add_credential_changes(request, &self.pending.last_access_table.0);
        Some(entry)
    }

    /// Logs the outcome of an administrative request, or a permission denial by the sans-I/O node.
    pub(super) fn finish_audit(&self, id: ConnectionId, entry: Option<Entry>, response: &Response) {
        if let Some(entry) = entry {
            entry.finish(response);
        } else if let Response::Rejected(Rejection::PermissionDenied(reason)) = response
            && let Some(link) = self.connections.get(id)
            && let Identity::Client(name) = link.sender.peer()
        {
            Actor::quic(name, link.sender.remote_address()).authorization_failed("request", reason);
        }
    }
}
