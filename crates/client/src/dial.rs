//! Bootstrap of a client: dials addresses until a node responds with the layout.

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
    /// Why the node cannot serve requests. `None` if it can.
    pub not_ready: Option<String>,
}

impl NodeDescription {
    pub(crate) fn parse(description: DescribeResponse) -> Result<NodeDescription, Error> {
        let DescribeResponse {
            node,
            not_ready,
            layout,
        } = description;
        match serde_json::from_slice(&layout) {
            Ok(layout) => Ok(NodeDescription {
                node,
                layout: Arc::new(layout),
                not_ready,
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
    let mut waiting = addresses.iter();
    let mut dials = JoinSet::new();
    let mut tried = Vec::new();
    loop {
        if let Some(address) = waiting.next() {
            dials.spawn(dial_endpoint(transport.clone(), address.clone()));
        }
        let next_dial = match waiting.len() {
            0 => deadline,
            _ => deadline.min(Instant::now() + CONNECTION_ATTEMPT_DELAY),
        };
        match timeout_at(next_dial, dials.join_next()).await {
            Ok(Some(Ok(Ok(found)))) => return Ok(found),
            Ok(Some(Ok(Err(why)))) => tried.push(why),
            Ok(Some(Err(panic))) => std::panic::resume_unwind(panic.into_panic()),
            Ok(None) if waiting.len() == 0 => return Err(Error::unreachable(tried)),
            Ok(None) => {}
            Err(_) if Instant::now() >= deadline => {
                tried.push(DispatchError::retryable("remaining endpoints timed out"));
                return Err(Error::unreachable(tried));
            }
            Err(_) => {}
        }
    }
}

/// Dials one endpoint and asks it for the layout.
pub(crate) async fn dial_endpoint(
    transport: Transport,
    name: String,
) -> Result<(NodeId, Arc<NodeConnection>, NodeDescription), DispatchError> {
    let endpoint = match &transport {
        Transport::Quic(endpoint) => endpoint,
        Transport::InProcess(cluster) => {
            let layout = cluster.layout();
            let node = layout.nodes().iter().find(|node| node.quic == name);
            let node =
                node.ok_or_else(|| DispatchError::permanent(format!("no node found at {name}")))?;
            let node = node.id;
            let open = NodeConnection::in_process(cluster.clone(), node);
            let described = describe(&name, &open).await?;
            return Ok((node, open, described));
        }
    };
    let mut last = DispatchError::permanent(format!("no addresses found for {name}"));
    for address in resolve(&name).await? {
        let connection = match endpoint.dial(address, ExpectedPeer::AnyNode).await {
            Ok(connection) => connection,
            Err(error) => {
                last = error.into();
                continue;
            }
        };
        let Identity::Node(id) = *connection.peer() else {
            return Err(DispatchError::permanent(format!(
                "peer {address} is not a cluster node"
            )));
        };
        let open = NodeConnection::new(connection, endpoint);
        let described = describe(&address.to_string(), &open).await?;
        return Ok((NodeId(id), open, described));
    }
    Err(last)
}

async fn describe(address: &str, open: &NodeConnection) -> Result<NodeDescription, DispatchError> {
    let mut sent = open.send(Header::default(), Request::Describe)?;
    let described = match sent.response().await.map_err(DispatchError::retryable)? {
        Response::Described(description) => description,
        Response::Rejected(rejection) => {
            return Err(DispatchError::retryable(rejection.to_string()).at(address));
        }
        _ => {
            let what = format!("unexpected response from {address}: expected a layout");
            return Err(DispatchError::permanent(what));
        }
    };
    NodeDescription::parse(described).map_err(|error| DispatchError::permanent(error.to_string()))
}
