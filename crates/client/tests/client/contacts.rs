//! Tests which nodes of a large cluster a client uses.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock, Mutex};

use quorate_client::Client;
use quorate_client::internal::InProcessTransport;
use quorate_protocol::{DescribeResponse, Header, KeyResponse, Listing, Request, Response};
use quorate_ring::{ClusterId, Layout, LayoutSpec, NodeId, NodeSpec};
use tokio::sync::oneshot;

/// Computed once, because the assignment is too slow to repeat within the timeout of a request.
static LAYOUT: LazyLock<Layout> = LazyLock::new(|| {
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
    Layout::first(
        ClusterId(7),
        LayoutSpec::new(1, (1..=40).map(node).collect()),
    )
    .unwrap()
});

/// The only reachable node of 40.
#[derive(Debug)]
struct SingleReachableNode(NodeId);

impl InProcessTransport for SingleReachableNode {
    fn layout(&self) -> Layout {
        LAYOUT.clone()
    }

    fn is_running(&self, node: NodeId) -> bool {
        node == self.0
    }

    fn submit(
        &self,
        node: NodeId,
        _: Header,
        request: Request,
        response: oneshot::Sender<Response>,
    ) -> Result<(), String> {
        if !self.is_running(node) {
            return Err("the node is stopped".into());
        }
        let _ = response.send(match request {
            Request::Describe => Response::Described(DescribeResponse {
                node: format!("node-{}", node.0),
                not_ready: None,
                layout: serde_json::to_vec(&self.layout()).unwrap().into(),
                can_sample: None,
                time_ms: None,
            }),
            _ => KeyResponse::Absent.into(),
        });
        Ok(())
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_request_is_retried_through_the_node_that_a_refresh_finds() {
    // For most keys, node 30 is no candidate of a new client.
    for key in 0..8 {
        let bucket = Client::in_process(Arc::new(SingleReachableNode(NodeId(30)))).bucket("b");
        assert_eq!(bucket.get(key.to_string()).await.unwrap(), None);
    }
}

/// A cluster that records the node of its last request.
#[derive(Debug, Default)]
struct LastNode(Mutex<Option<NodeId>>);

impl InProcessTransport for LastNode {
    fn layout(&self) -> Layout {
        LAYOUT.clone()
    }

    fn is_running(&self, _: NodeId) -> bool {
        true
    }

    fn submit(
        &self,
        node: NodeId,
        _: Header,
        _: Request,
        response: oneshot::Sender<Response>,
    ) -> Result<(), String> {
        *self.0.lock().unwrap() = Some(node);
        let _ = response.send(Response::Listed(Listing::default()));
        Ok(())
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn the_listings_of_different_clients_go_to_different_nodes() {
    let cluster = Arc::new(LastNode::default());
    let mut nodes = BTreeSet::new();
    for _ in 0..20 {
        let bucket = Client::in_process(cluster.clone()).bucket("b");
        bucket.keys().await.unwrap();
        nodes.insert(cluster.0.lock().unwrap().take());
    }
    assert!(nodes.len() > 3, "{nodes:?}");
}
