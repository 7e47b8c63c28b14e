//! Tests a client of a cluster with two regions, whose own nodes stall, reject or stop.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_client::internal::InProcessTransport;
use quorate_client::{Client, Error};
use quorate_protocol::{
    DescribeResponse, Header, KeyResponse, RegionReplicas, Rejection, Request, Response,
};
use quorate_ring::{ClusterId, Layout, LayoutSpec, NodeId, NodeSpec};
use tokio::sync::oneshot;

/// The longest time that any condition may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The behaviour of the nodes in `eu`.
#[derive(Clone, Debug, Default)]
enum State {
    #[default]
    Healthy,
    /// They respond when the state changes.
    Stalled,
    Stopped,
    RejectingWrites(Rejection),
}

/// Nodes 1 to 3 are in `eu`, 4 to 6 in `us`. They store nothing.
#[derive(Debug, Default)]
struct MockCluster {
    eu: Mutex<State>,
    /// The nodes that got a request for a key, in order.
    asked: Mutex<Vec<u64>>,
    /// The responses that stalled nodes owe.
    owed: Mutex<Vec<(oneshot::Sender<Response>, Response)>>,
}

impl InProcessTransport for MockCluster {
    fn layout(&self) -> Layout {
        let node = |id: u64| NodeSpec {
            id: NodeId(id),
            name: format!("node-{id}"),
            region: if id <= 3 { "eu" } else { "us" }.into(),
            zone: format!("z{id}"),
            weight: 1,
            quic: format!("10.0.0.{id}:7400"),
            http: format!("10.0.0.{id}:8080"),
            machine: None,
        };
        Layout::first(
            ClusterId(7),
            LayoutSpec::new(1, (1..=6).map(node).collect()),
        )
        .unwrap()
    }

    fn is_running(&self, node: NodeId) -> bool {
        !matches!(self.state(node), State::Stopped)
    }

    fn submit(
        &self,
        node: NodeId,
        _: Header,
        request: Request,
        reply_to: oneshot::Sender<Response>,
    ) -> Result<(), String> {
        if request.target().is_some() {
            self.asked.lock().unwrap().push(node.0);
        }
        let response = match &request {
            Request::Get(_) => KeyResponse::Absent.into(),
            Request::Write(_) => KeyResponse::Written { context: "".into() }.into(),
            _ => Response::Described(DescribeResponse {
                node: format!("node-{}", node.0),
                not_ready: None,
                layout: serde_json::to_vec(&self.layout()).unwrap().into(),
                can_sample: None,
                time_ms: None,
            }),
        };
        // The client drops the receiver if another node has responded to the read first.
        match self.state(node) {
            State::Stalled => self.owed.lock().unwrap().push((reply_to, response)),
            State::RejectingWrites(why) if request.is_write() => {
                _ = reply_to.send(Response::Rejected(why));
            }
            _ => _ = reply_to.send(response),
        }
        Ok(())
    }
}

impl MockCluster {
    fn state(&self, node: NodeId) -> State {
        match node.0 {
            ..=3 => self.eu.lock().unwrap().clone(),
            _ => State::Healthy,
        }
    }

    fn set_eu(&self, state: State) {
        *self.eu.lock().unwrap() = state;
        for (reply_to, response) in self.owed.lock().unwrap().drain(..) {
            let _ = reply_to.send(response);
        }
    }

    /// The regions that got a request for a key since the last call.
    fn asked_regions(&self) -> Vec<&'static str> {
        let asked = std::mem::take(&mut *self.asked.lock().unwrap());
        let regions: BTreeSet<_> = asked
            .into_iter()
            .map(|node| if node <= 3 { "eu" } else { "us" })
            .collect();
        regions.into_iter().collect()
    }

    /// Writes and reads until the client asks only this region.
    async fn await_region(&self, client: &Client, region: &str) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            self.asked_regions();
            put(client).await.unwrap();
            get(client).await;
            if self.asked_regions() == [region] {
                return;
            }
            assert!(Instant::now() < deadline, "the client avoids {region}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

/// Returns a client that has connections to all nodes of `eu`, and knows their response times.
async fn start() -> (Arc<MockCluster>, Client) {
    let nodes = Arc::new(MockCluster::default());
    let client = Client::in_process(nodes.clone());
    for key in 0..100 {
        client.bucket("b").get(key.to_string()).await.unwrap();
        tokio::task::yield_now().await;
    }
    (nodes, client)
}

async fn get(client: &Client) {
    let get = client.bucket("b").get("k").timeout(TIMEOUT);
    assert_eq!(get.await.unwrap(), None);
}

async fn put(client: &Client) -> Result<(), Error> {
    let put = client.bucket("b").put("k", "v").timeout(TIMEOUT);
    put.await.map(drop)
}

/// The rejection of a request that needs more replicas than are reachable in this region.
fn quorum_unavailable(region: &str, responded: u32) -> Rejection {
    Rejection::Unavailable {
        needed: responded + 1,
        responded,
        regions: vec![RegionReplicas {
            region: region.to_owned(),
            replicas: 3,
            responded,
            home_of: None,
        }],
    }
}

#[tokio::test]
async fn reads_wait_for_their_region_during_a_hiccup() {
    let (nodes, client) = start().await;
    nodes.set_eu(State::Stalled);
    let resume = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        nodes.set_eu(State::Healthy);
    };
    let later = async {
        tokio::time::sleep(Duration::from_millis(150)).await;
        get(&client).await;
    };
    tokio::join!(get(&client), later, resume);
    assert_eq!(nodes.asked_regions(), ["eu"]);
}

#[tokio::test]
async fn overload_and_a_lack_elsewhere_are_no_reasons_to_move() {
    let (nodes, client) = start().await;
    let r_all = quorum_unavailable("eu", 2);
    let each_quorum = quorum_unavailable("us", 0);
    for rejection in [Rejection::Overloaded, r_all, each_quorum] {
        nodes.set_eu(State::RejectingWrites(rejection));
        assert!(put(&client).await.unwrap_err().is_retryable());
        assert_eq!(nodes.asked_regions(), ["eu"]);
    }
}

#[tokio::test]
async fn a_cross_region_retry_is_counted() {
    let (nodes, client) = start().await;
    nodes.set_eu(State::RejectingWrites(quorum_unavailable("eu", 1)));
    put(&client).await.unwrap();
    assert_eq!(client.failover_stats().cross_region_retries, 1);
}

#[tokio::test]
async fn a_request_moves_with_its_client_which_returns_when_its_region_is_up() {
    let (nodes, client) = start().await;
    let outages = [
        State::Stalled,
        State::Stopped,
        State::RejectingWrites(quorum_unavailable("eu", 1)),
        State::RejectingWrites(Rejection::DiskFull { free: 0, needed: 1 }),
        State::RejectingWrites(Rejection::ClockSkew("it is ahead".to_owned())),
    ];
    for outage in outages {
        nodes.set_eu(outage.clone());
        let began = Instant::now();
        get(&client).await;
        put(&client).await.unwrap();
        let has_waited = began.elapsed() >= Duration::from_secs(1);
        assert!(has_waited || matches!(outage, State::Stopped), "{outage:?}");
        nodes.await_region(&client, "us").await;
        nodes.set_eu(State::Healthy);
        nodes.await_region(&client, "eu").await;
    }
}
