//! Tests a client that reaches only one node of a large cluster.

use std::sync::Arc;

use quorate_client::Client;
use quorate_client::internal::InProcess;
use quorate_protocol::{Answer, Description, Header, KeyAnswer, Request};
use quorate_ring::{ClusterId, Layout, LayoutSpec, NodeId, NodeSpec};
use tokio::sync::oneshot;

/// The only reachable node of 40.
#[derive(Debug)]
struct Only(NodeId);

impl InProcess for Only {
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
        Layout::first(
            ClusterId(7),
            LayoutSpec::new(1, (1..=40).map(node).collect()),
        )
        .unwrap()
    }

    fn is_running(&self, node: NodeId) -> bool {
        node == self.0
    }

    fn ask(
        &self,
        node: NodeId,
        _: Header,
        request: Request,
        answer: oneshot::Sender<Answer>,
    ) -> Result<(), String> {
        if !self.is_running(node) {
            return Err("the node is stopped".into());
        }
        let _ = answer.send(match request {
            Request::Describe => Answer::Described(Description {
                node: format!("node-{}", node.0),
                not_ready: None,
                layout: serde_json::to_vec(&self.layout()).unwrap().into(),
            }),
            _ => KeyAnswer::Absent.into(),
        });
        Ok(())
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_request_is_retried_through_the_node_that_a_refresh_finds() {
    // For most keys, node 30 is no candidate of a new client.
    for key in 0..8 {
        let bucket = Client::in_process(Arc::new(Only(NodeId(30)))).bucket("b");
        assert_eq!(bucket.get(key.to_string()).await.unwrap(), None);
    }
}
