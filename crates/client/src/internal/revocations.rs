//! Reads and extends the nodes' certificate revocation lists. No quorum is required.

use std::time::Duration;

use quorate_protocol::{Header, Request, Response, Revocations};
use quorate_ring::NodeSpec;
use quorate_transport::{DialError, DiscoveryError, Endpoint};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::client::Client;
use crate::error::Error;
use crate::link::{NodeConnection, Transport};
use crate::requests::unexpected_response;

/// The timeout per node, including the handshake.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether a node has confirmed a revocation.
#[derive(Clone, Debug)]
pub struct RevokeOutcome {
    /// The node's name.
    pub node: String,
    /// Why the node did not confirm the revocation, or `None` if it did.
    pub failure: Option<String>,
}

/// Why a node did not return its revocation list.
enum RevocationFetchError {
    /// The node rejected this client's certificate as revoked.
    Revoked(String),
    /// The connection closed before the response arrived.
    Closed(String),
    Other(String),
}

#[doc(hidden)]
impl Client {
    /// Fetches the revocation list from one node.
    ///
    /// # Errors
    ///
    /// Any request error.
    pub async fn revocations(&self) -> Result<Revocations, Error> {
        match self.call(Request::Revocations, None).await? {
            Response::Revocations(all) => Ok(*all),
            other => Err(unexpected_response(&other, false)),
        }
    }

    /// Fetches and merges the revocation lists of all reachable nodes.
    ///
    /// # Errors
    ///
    /// Those of [`Client::revocations`].
    pub async fn latest_revocations(&self) -> Result<Revocations, Error> {
        let mut merged = self.revocations().await?;
        let layout = self.layout();
        let responses = self.query_each(layout.nodes(), Request::Revocations).await;
        for list in responses.into_iter().filter_map(|(_, list)| list.ok()) {
            merged.merge(&list);
        }
        Ok(merged)
    }

    /// Sends revocations to each of these nodes. Returns the outcomes, sorted by node name.
    pub async fn revoke(&self, nodes: &[NodeSpec], revoked: &Revocations) -> Vec<RevokeOutcome> {
        let revokes_itself = self
            .quic_endpoint()
            .is_some_and(|endpoint| endpoint.credentials().name().is_revoked(revoked));
        let request = Request::Revoke(Box::new(revoked.clone()));
        let mut outcomes = Vec::new();
        for (node, response) in self.query_each(nodes, request).await {
            let failure = match response {
                Ok(_) => None,
                Err(RevocationFetchError::Revoked(_)) if revokes_itself => None,
                Err(
                    RevocationFetchError::Revoked(reason)
                    | RevocationFetchError::Closed(reason)
                    | RevocationFetchError::Other(reason),
                ) => Some(reason),
            };
            outcomes.push(RevokeOutcome { node, failure });
        }
        outcomes.sort_by(|a, b| a.node.cmp(&b.node));
        outcomes
    }

    /// Returns the user-facing revocation message if this client's certificate has been revoked.
    pub(crate) fn own_revocation(&self) -> Option<String> {
        self.quic_endpoint()?.own_revocation()
    }

    pub(super) fn quic_endpoint(&self) -> Option<&Endpoint> {
        match &self.shared.transport {
            Transport::Quic(endpoint) => Some(endpoint),
            Transport::InProcess(_) => None,
        }
    }

    /// Sends a request to all `nodes` concurrently. Returns each node's name and response.
    async fn query_each(
        &self,
        nodes: &[NodeSpec],
        request: Request,
    ) -> Vec<(String, Result<Revocations, RevocationFetchError>)> {
        let Some(endpoint) = self.quic_endpoint() else {
            return Vec::new();
        };
        let mut tasks = JoinSet::new();
        for node in nodes {
            let endpoint = endpoint.clone();
            let node = node.clone();
            let request = request.clone();
            tasks.spawn(async move {
                let mut response = query(&endpoint, &node, &request).await;
                // Retry once if the connection closed, which happens when a client revokes its own
                // certificate.
                if matches!(response, Err(RevocationFetchError::Closed(_))) {
                    response = query(&endpoint, &node, &request).await;
                }
                (node.name, response)
            });
        }
        tasks.join_all().await
    }
}

/// Sends a request on a new connection.
async fn query(
    endpoint: &Endpoint,
    node: &NodeSpec,
    request: &Request,
) -> Result<Revocations, RevocationFetchError> {
    let exchange = Box::pin(async {
        let found = endpoint.find(node.id.0, &node.quic, |_| None).await;
        let connection = found.map_err(|error| match error {
            DiscoveryError::Dial(DialError::Revoked { reason, .. }) => {
                RevocationFetchError::Revoked(reason)
            }
            DiscoveryError::Dial(DialError::Handshake { reason, .. }) => {
                RevocationFetchError::Closed(reason)
            }
            other => RevocationFetchError::Other(other.to_string()),
        })?;
        let connection = NodeConnection::new(connection, endpoint);
        let mut pending = connection
            .send(Header::default(), request.clone())
            .map_err(|error| RevocationFetchError::Closed(error.reason))?;
        match pending
            .response()
            .await
            .map_err(RevocationFetchError::Closed)?
        {
            Response::Revocations(all) => Ok(*all),
            Response::Rejected(rejection) => {
                Err(RevocationFetchError::Other(rejection.to_string()))
            }
            other => Err(RevocationFetchError::Other(
                unexpected_response(&other, false).to_string(),
            )),
        }
    });
    timeout(RESPONSE_TIMEOUT, exchange).await.map_err(|_| {
        RevocationFetchError::Other(format!("no response within {RESPONSE_TIMEOUT:?}"))
    })?
}
