//! Reads and extends the revocation lists of nodes. None of this needs a quorum.

use std::time::Duration;

use quorate_protocol::{Header, Request, Response, Revocations};
use quorate_ring::NodeSpec;
use quorate_transport::{DialError, DiscoveryError, Endpoint};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::client::Client;
use crate::error::Error;
use crate::link::{NodeConnection, Transport};
use crate::requests::unexpected;

/// How long one node may take, including the handshake.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether a node has confirmed a revocation.
#[derive(Clone, Debug)]
pub struct RevokeOutcome {
    /// The node's name.
    pub node: String,
    /// Why it has not confirmed. `None` if it has.
    pub failure: Option<String>,
}

/// Why a node has not returned revocations.
enum RevocationFetchError {
    /// The node has rejected this client as revoked.
    Revoked(String),
    /// The connection has ended before the response.
    Closed(String),
    Other(String),
}

#[doc(hidden)]
impl Client {
    /// The revocation list of one node.
    ///
    /// # Errors
    ///
    /// The errors of any request.
    pub async fn revocations(&self) -> Result<Revocations, Error> {
        match self.call(Request::Revocations, None).await? {
            Response::Revocations(all) => Ok(*all),
            other => Err(unexpected(&other, false)),
        }
    }

    /// The merged revocation lists of all reachable nodes.
    ///
    /// # Errors
    ///
    /// As [`Client::revocations`].
    pub async fn latest_revocations(&self) -> Result<Revocations, Error> {
        let mut all = self.revocations().await?;
        let layout = self.layout();
        let responses = self.query_each(layout.nodes(), Request::Revocations).await;
        for list in responses.into_iter().filter_map(|(_, list)| list.ok()) {
            all.merge(&list);
        }
        Ok(all)
    }

    /// Sends revocations to each of these nodes. The outcomes are sorted by name.
    pub async fn revoke(&self, nodes: &[NodeSpec], revoked: &Revocations) -> Vec<RevokeOutcome> {
        let revokes_itself = self
            .quic()
            .is_some_and(|endpoint| endpoint.credentials().name().is_revoked(revoked));
        let request = Request::Revoke(Box::new(revoked.clone()));
        let mut outcomes = Vec::new();
        for (node, response) in self.query_each(nodes, request).await {
            let failure = match response {
                Ok(_) => None,
                Err(RevocationFetchError::Revoked(_)) if revokes_itself => None,
                Err(
                    RevocationFetchError::Revoked(why)
                    | RevocationFetchError::Closed(why)
                    | RevocationFetchError::Other(why),
                ) => Some(why),
            };
            outcomes.push(RevokeOutcome { node, failure });
        }
        outcomes.sort_by(|a, b| a.node.cmp(&b.node));
        outcomes
    }

    /// The message for users, if this client's certificate is revoked.
    pub(crate) fn own_revocation(&self) -> Option<String> {
        self.quic()?.own_revocation()
    }

    pub(super) fn quic(&self) -> Option<&Endpoint> {
        match &self.shared.transport {
            Transport::Quic(endpoint) => Some(endpoint),
            Transport::InProcess(_) => None,
        }
    }

    /// Returns the name and the response of each node.
    async fn query_each(
        &self,
        nodes: &[NodeSpec],
        request: Request,
    ) -> Vec<(String, Result<Revocations, RevocationFetchError>)> {
        let Some(endpoint) = self.quic() else {
            return Vec::new();
        };
        let mut tasks = JoinSet::new();
        for node in nodes {
            let (endpoint, node, request) = (endpoint.clone(), node.clone(), request.clone());
            tasks.spawn(async move {
                let mut response = query(&endpoint, &node, &request).await;
                // A client that revokes itself loses its connection.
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
        let sent = connection.send(Header::default(), request.clone());
        let mut sent = sent.map_err(|why| RevocationFetchError::Closed(why.reason))?;
        match sent
            .response()
            .await
            .map_err(RevocationFetchError::Closed)?
        {
            Response::Revocations(all) => Ok(*all),
            Response::Rejected(rejection) => {
                Err(RevocationFetchError::Other(rejection.to_string()))
            }
            other => Err(RevocationFetchError::Other(
                unexpected(&other, false).to_string(),
            )),
        }
    });
    let late = |_| RevocationFetchError::Other(format!("no response within {RESPONSE_TIMEOUT:?}"));
    timeout(RESPONSE_TIMEOUT, exchange).await.map_err(late)?
}
