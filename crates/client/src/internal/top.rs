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
    let connection = timeout(RESPONSE_TIMEOUT, dial(link, transport))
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

    use quorate_ring::{ClusterId, Layout, LayoutSpec, NodeId, NodeSpec};
    use tokio::sync::oneshot;

    use super::*;
    use crate::link::InProcessTransport;

    /// Three nodes, of which node 3 hangs.
    #[derive(Debug, Default)]
    struct ClusterWithHungNode {
        unanswered: Mutex<Vec<oneshot::Sender<Response>>>,
    }

    impl InProcessTransport for ClusterWithHungNode {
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
            let spec = LayoutSpec::new(1, (1..=3).map(node).collect());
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
            assert!(matches!(request, Request::Top(_)), "{request:?}");
            if node == NodeId(3) {
                self.unanswered.lock().unwrap().push(response_to);
            } else {
                let _ = response_to.send(Response::Top(Box::default()));
            }
            Ok(())
        }
    }

    #[tokio::test]
    async fn a_hung_node_is_not_sampled() {
        let client = Client::in_process(Arc::new(ClusterWithHungNode::default()));
        let mut samples = client.sample_requests(Duration::ZERO).await;
        samples.sort_by(|a, b| a.node.cmp(&b.node));
        let errors: Vec<_> = samples.iter().map(|s| s.result.clone().err()).collect();
        let expected = [None, None, Some("no response within 3s")];
        assert_eq!(errors, expected.map(|error| error.map(String::from)));
    }
}
