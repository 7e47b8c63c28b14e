//! Client bootstrap: dials seed addresses until a node responds with the layout.

use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::{DescribeResponse, Header, Request, Response};
use quorate_ring::{Layout, NodeId};
use quorate_transport::{ExpectedPeer, Identity, resolve};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::dispatch_error::DispatchError;
use crate::error::Error;
use crate::link::{NodeConnection, Transport};

/// The delay before also dialling the next endpoint. A reachable node responds in a fraction of
/// this time. Without the second dial, a dead node would delay every command by nearly a second.
pub(crate) const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(150);

/// A node's self-description.
#[derive(Clone, Debug)]
pub struct NodeDescription {
    /// The responding node's name.
    pub node: String,
    /// The cluster's layout.
    pub layout: Arc<Layout>,
    /// Why the node cannot serve requests, or `None` if it is ready.
    pub not_ready: Option<String>,
    /// The cluster's time in milliseconds since the Unix epoch, if the node is sure of it.
    pub time_ms: Option<u64>,
}

impl NodeDescription {
    pub(crate) fn parse(description: DescribeResponse) -> Result<NodeDescription, Error> {
        let DescribeResponse {
            node,
            not_ready,
            layout,
            time_ms,
            ..
        } = description;
        match serde_json::from_slice(&layout) {
            Ok(layout) => Ok(NodeDescription {
                node,
                layout: Arc::new(layout),
                not_ready,
                time_ms,
            }),
            Err(error) => Err(Error::UnexpectedResponse {
                node,
                what: format!("with an invalid layout ({error})"),
                write: false,
            }),
        }
    }
}

/// Dials the addresses and returns the first node that responds.
pub(crate) async fn find_node(
    transport: &Transport,
    addresses: &[String],
    deadline: Instant,
) -> Result<(NodeId, Arc<NodeConnection>, NodeDescription), Error> {
    let mut undialled = addresses.iter();
    let mut dials = JoinSet::new();
    let mut tried = Vec::new();
    loop {
        if let Some(address) = undialled.next() {
            dials.spawn(dial_endpoint(transport.clone(), address.clone()));
        }
        let next_dial = match undialled.len() {
            0 => deadline,
            _ => deadline.min(Instant::now() + CONNECTION_ATTEMPT_DELAY),
        };
        match timeout_at(next_dial, dials.join_next()).await {
            Ok(Some(Ok(Ok(found)))) => return Ok(found),
            Ok(Some(Ok(Err(error)))) => tried.push(error),
            Ok(Some(Err(panic))) => std::panic::resume_unwind(panic.into_panic()),
            Ok(None) if undialled.len() == 0 => return Err(Error::unreachable(tried)),
            Ok(None) => {}
            Err(_) if Instant::now() >= deadline => {
                tried.push(DispatchError::retryable("remaining endpoints timed out"));
                return Err(Error::unreachable(tried));
            }
            Err(_) => {}
        }
    }
}

/// Dials one endpoint and fetches the layout from it.
pub(crate) async fn dial_endpoint(
    transport: Transport,
    name: String,
) -> Result<(NodeId, Arc<NodeConnection>, NodeDescription), DispatchError> {
    let endpoint = match &transport {
        Transport::Quic(endpoint) => endpoint,
        Transport::InProcess(cluster) => {
            let layout = cluster.layout();
            let node = layout
                .nodes()
                .iter()
                .find(|node| node.quic == name)
                .ok_or_else(|| DispatchError::permanent(format!("no node found at {name}")))?
                .id;
            let connection = NodeConnection::in_process(cluster.clone(), node);
            let description = describe(&name, &connection).await?;
            return Ok((node, connection, description));
        }
    };
    let mut last_error = DispatchError::permanent(format!("no addresses found for {name}"));
    for address in resolve(&name).await? {
        let connection = match endpoint.dial(address, ExpectedPeer::AnyNode).await {
            Ok(connection) => connection,
            Err(error) => {
                last_error = error.into();
                continue;
            }
        };
        let Identity::Node(id) = *connection.peer() else {
            return Err(DispatchError::permanent(format!(
                "peer {address} is not a cluster node"
            )));
        };
        let connection = NodeConnection::new(connection, endpoint);
        let description = describe(&address.to_string(), &connection).await?;
        return Ok((NodeId(id), connection, description));
    }
    Err(last_error)
}

async fn describe(
    address: &str,
    connection: &NodeConnection,
) -> Result<NodeDescription, DispatchError> {
    let mut pending = connection.send(Header::default(), Request::Describe)?;
    let description = match pending.response().await.map_err(DispatchError::retryable)? {
        Response::Described(description) => description,
        Response::Rejected(rejection) => {
            return Err(DispatchError::retryable(rejection.to_string()).with_node(address));
        }
        _ => {
            let reason = format!("unexpected response from {address}: expected a layout");
            return Err(DispatchError::permanent(reason));
        }
    };
    NodeDescription::parse(description).map_err(|error| DispatchError::permanent(error.to_string()))
}
