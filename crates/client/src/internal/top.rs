//! Samples the requests of all nodes, for `quorate top`.

use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::{Header, Request, Response, TopRequest, TopSample};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::client::Client;
use crate::link::{Link, NodeConnection, Transport};
use crate::requests::unexpected_response;

/// How long a node may take to accept a connection, and to respond after its sample has ended.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a failed dial is repeated. An overloaded node may miss the short dial timeout, and its
/// sample matters most.
const REDIALS_MAX: usize = 2;

/// The result of sampling one node.
#[derive(Clone, Debug)]
pub struct NodeSample {
    /// The node's name.
    pub node: String,
    /// The sample, or why the node was not sampled.
    pub result: Result<TopSample, String>,
}

#[doc(hidden)]
impl Client {
    /// Samples all nodes of the layout concurrently. Returns within six seconds after `duration`,
    /// even if nodes hang.
    pub async fn sample_requests(&self, duration: Duration) -> Vec<NodeSample> {
        let mut tasks = JoinSet::new();
        for link in self.view().links.values() {
            let link = Arc::clone(link);
            let transport = self.shared.transport.clone();
            tasks.spawn(async move {
                NodeSample {
                    result: sample_node(&link, &transport, duration).await,
                    node: link.name.clone(),
                }
            });
        }
        tasks.join_all().await
    }
}

async fn sample_node(
    link: &Arc<Link>,
    transport: &Transport,
    duration: Duration,
) -> Result<TopSample, String> {
    let no_response = |_| format!("no response within {RESPONSE_TIMEOUT:?}");
    let connection = timeout(RESPONSE_TIMEOUT, connect(link, transport))
        .await
        .map_err(no_response)??;
    let request = Request::Top(TopRequest {
        duration_ms: u32::try_from(duration.as_millis()).unwrap_or(u32::MAX),
    });
    let response = timeout(duration + RESPONSE_TIMEOUT, call(&connection, request))
        .await
        .map_err(no_response)??;
    match response {
        Response::Top(sample) => Ok(*sample),
        other => Err(unexpected_response(&other, false).to_string()),
    }
}

/// Returns a connection to a node, also to one that is slow to accept it.
pub(super) async fn dial(
    link: &Arc<Link>,
    transport: &Transport,
) -> Result<Arc<NodeConnection>, String> {
    let mut dialled = link.connect(transport).await;
    for _ in 0..REDIALS_MAX {
        if dialled.is_err() {
            dialled = link.connect(transport).await;
        }
    }
    dialled.map_err(|error| format!("unreachable: {}", error.reason))
}

/// Returns a connection to a node that has confirmed, on this connection, that it can sample.
async fn connect(link: &Arc<Link>, transport: &Transport) -> Result<Arc<NodeConnection>, String> {
    let connection = dial(link, transport).await?;
    match call(&connection, Request::Describe).await? {
        Response::Described(node) if node.can_sample == Some(true) => Ok(connection),
        Response::Described(_) => Err("version 0.2 does not support sampling".to_owned()),
        other => Err(unexpected_response(&other, false).to_string()),
    }
}

pub(super) async fn call(
    connection: &NodeConnection,
    request: Request,
) -> Result<Response, String> {
    let mut pending = connection
        .send(Header::default(), request)
        .map_err(|error| error.reason)?;
    match pending.response().await {
        Ok(Response::Rejected(rejection)) => Err(rejection.to_string()),
        Ok(response) => Ok(response),
        Err(reason) => Err(format!("connection lost: {reason}")),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use quorate_protocol::DescribeResponse;
    use quorate_ring::{ClusterId, Layout, LayoutSpec, NodeId, NodeSpec};
    use tokio::sync::oneshot;

    use super::*;
    use crate::link::InProcessTransport;

    /// Node 1 is healthy, node 2 runs version 0.2, node 3 hangs, and node 4 hangs while it samples.
    #[derive(Debug, Default)]
    struct MixedCluster {
        unanswered: Mutex<Vec<oneshot::Sender<Response>>>,
    }

    impl InProcessTransport for MixedCluster {
        fn layout(&self) -> Layout {
            let node = |id: u64| NodeSpec {
                id: NodeId(id),
                name: format!("node-{id}"),
                region: "eu".into(),
                zone: format!("z{id}"),
                weight: 1,
                quic: format!("10.0.0.{id}:7400"),
                http: format!("10.0.0.{id}:8080"),
                machine: None,
            };
            let spec = LayoutSpec::new(1, (1..=4).map(node).collect());
            Layout::first(ClusterId(7), spec).unwrap()
        }

        fn is_running(&self, _: NodeId) -> bool {
            true
        }

        fn submit(
            &self,
            node: NodeId,
            _: Header,
            request: Request,
            response_to: oneshot::Sender<Response>,
        ) -> Result<(), String> {
            let response = match (node.0, request) {
                (1 | 2 | 4, Request::Describe) => Response::Described(DescribeResponse {
                    node: String::new(),
                    not_ready: None,
                    layout: "{}".into(),
                    can_sample: (node.0 != 2).then_some(true),
                    time_ms: None,
                }),
                (1, Request::Top(_)) => Response::Top(Box::default()),
                (2, request) => panic!("version 0.2 received {request:?}"),
                _ => {
                    self.unanswered.lock().unwrap().push(response_to);
                    return Ok(());
                }
            };
            let _ = response_to.send(response);
            Ok(())
        }
    }

    #[tokio::test]
    async fn old_and_hung_nodes_are_not_sampled() {
        let client = Client::in_process(Arc::new(MixedCluster::default()));
        let mut samples = client.sample_requests(Duration::ZERO).await;
        samples.sort_by(|a, b| a.node.cmp(&b.node));
        let errors: Vec<_> = samples.iter().map(|s| s.result.clone().err()).collect();
        let expected = [
            None,
            Some("version 0.2 does not support sampling"),
            Some("no response within 3s"),
            Some("no response within 3s"),
        ];
        assert_eq!(errors, expected.map(|error| error.map(String::from)));
    }
}
