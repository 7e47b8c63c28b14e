//! Requests to one node, without routing, retries or failover.

use std::sync::Arc;

use quorate_protocol::{Header, NodeLayoutStatus, PendingHints, Request, Response};
use quorate_ring::NodeId;

use crate::config::ClientConfig;
use crate::connect::open_transport;
use crate::dial::dial_endpoint;
use crate::error::Error;
use crate::link::{NodeConnection, Transport};

/// A connection to one node, which need not be in any layout. Its methods have no timeout.
pub struct SingleNodeClient {
    id: NodeId,
    connection: Arc<NodeConnection>,
    _transport: Transport,
}

impl std::fmt::Debug for SingleNodeClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("SingleNodeClient").field(&self.id).finish()
    }
}

impl SingleNodeClient {
    /// Connects to the node at a QUIC address, with the credentials in `config`.
    ///
    /// # Errors
    ///
    /// Those of [`Client::connect`](crate::Client::connect).
    pub async fn connect(config: &ClientConfig, address: &str) -> Result<SingleNodeClient, Error> {
        let transport = open_transport(config)?;
        let dialled = dial_endpoint(transport.clone(), address.to_owned()).await;
        let (id, connection, _) = dialled.map_err(|error| Error::unreachable(vec![error]))?;
        Ok(SingleNodeClient {
            id,
            connection,
            _transport: transport,
        })
    }

    /// Returns the node id from the node's certificate.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// Fetches the node's layout status. Returns `None` if the request fails.
    pub async fn layouts(&self) -> Option<NodeLayoutStatus> {
        match self.call(Request::Layouts).await? {
            Response::Layouts(status) => Some(*status),
            _ => None,
        }
    }

    /// Fetches the node's pending hints for other nodes. Returns `None` if the request fails.
    pub async fn hints(&self) -> Option<Vec<PendingHints>> {
        let Response::Status(status) = self.call(Request::Status).await? else {
            return None;
        };
        status
            .nodes
            .into_iter()
            .find(|node| node.id == self.id.0)
            .map(|node| node.hints)
    }

    async fn call(&self, request: Request) -> Option<Response> {
        let mut pending = self.connection.send(Header::default(), request).ok()?;
        pending.response().await.ok()
    }
}
