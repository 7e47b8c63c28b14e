//! Node discovery and request routing for long polls, and failover for published messages.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_protocol::{
    Header, Notification, NotifyAction, NotifyRequest, QuorumTimeout, Rejection, Request, Response,
};
use quorate_ring::{Layout, NodeId};
use tokio::time::{Instant, timeout};

/// The time for a request for notifications. It includes the wait of a long poll.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// How long the list of nodes is used. The shorter time applies if a node has a newer layout.
const NODES_AGE_MAX: Duration = Duration::from_secs(10);
const NODES_AGE_MIN: Duration = Duration::from_millis(200);

type ResponseFuture = Pin<Box<dyn Future<Output = Response> + Send>>;

/// The nodes of a layout.
#[derive(Debug)]
pub(crate) struct Topology {
    version: u64,
    /// The region of the listener.
    pub(crate) region: String,
    /// The nodes, the nearest first. The flag says whether a node is in the region of the listener.
    pub(crate) all: Vec<(NodeId, bool)>,
}

/// Sends the requests of a listener.
pub struct ClusterClient {
    send_request: Box<dyn Fn(Header, Request) -> ResponseFuture + Send + Sync>,
    nodes: tokio::sync::Mutex<Option<(Arc<Topology>, Instant)>>,
    /// The latest version of the layout that a node has reported.
    pub(crate) layout_version: AtomicU64,
}

impl fmt::Debug for ClusterClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").finish_non_exhaustive()
    }
}

impl ClusterClient {
    /// `send_request` sends a request. It must pass a [`Request::Notify`] to the node that the
    /// request names, and all other requests to a near node.
    pub fn new<F>(
        send_request: impl Fn(Header, Request) -> F + Send + Sync + 'static,
    ) -> Arc<ClusterClient>
    where
        F: Future<Output = Response> + Send + 'static,
    {
        Arc::new(ClusterClient {
            send_request: Box::new(move |header, request| Box::pin(send_request(header, request))),
            nodes: tokio::sync::Mutex::default(),
            layout_version: AtomicU64::new(0),
        })
    }

    pub(crate) fn send_request(&self, header: Header, request: Request) -> ResponseFuture {
        (self.send_request)(header, request)
    }

    /// Asks one node for notifications, or gives it an item. This takes at most four seconds.
    pub async fn call_node(&self, node: NodeId, action: NotifyAction) -> Response {
        self.call_node_with(Header::default(), node, action).await
    }

    pub(crate) async fn call_node_with(
        &self,
        header: Header,
        node: NodeId,
        action: NotifyAction,
    ) -> Response {
        let request = Request::Notify(NotifyRequest { node, action });
        let unknown = Response::QuorumTimeout(QuorumTimeout::no_response(true, request.is_write()));
        let asking = self.send_request(header, request);
        timeout(REQUEST_TIMEOUT, asking).await.unwrap_or(unknown)
    }

    /// Publishes a message at the nearest node that takes it. `node` is where the publisher's last
    /// message went. Messages keep their order, because they go to the same node while it works.
    ///
    /// # Errors
    /// A rejection if the message was not published, or a timeout if that is unknown.
    pub async fn publish(
        &self,
        node: &mut Option<NodeId>,
        bucket: &str,
        message: &Notification,
    ) -> Result<(), Response> {
        let append = || NotifyAction::Append(bucket.to_owned(), message.clone());
        if let Some(last) = *node {
            match self.call_node(last, append()).await {
                Response::Appended(_) => return Ok(()),
                Response::Rejected(Rejection::Draining | Rejection::Unavailable { .. }) => {}
                response => return Err(response),
            }
        }
        let mut rejection = Rejection::NO_NODE;
        let (nodes, tried) = (self.nodes().await, *node);
        let all = nodes.iter().flat_map(|nodes| &nodes.all);
        for (candidate, _) in all.filter(|(candidate, _)| Some(*candidate) != tried) {
            rejection = match self.call_node(*candidate, append()).await {
                Response::Appended(_) => {
                    *node = Some(*candidate);
                    return Ok(());
                }
                // This node keeps no notifications, but another one may.
                Response::Rejected(why @ Rejection::InvalidArgument(_)) => why,
                Response::Rejected(why) if why.may_succeed_elsewhere() => why,
                response => return Err(response),
            };
        }
        Err(Response::Rejected(rejection))
    }

    /// The nodes. `None` if no node has ever described them.
    pub(crate) async fn nodes(&self) -> Option<Arc<Topology>> {
        let mut known = self.nodes.lock().await;
        let is_recent = known.as_ref().is_some_and(|(nodes, at)| {
            if nodes.version < self.layout_version.load(Ordering::Relaxed) {
                at.elapsed() < NODES_AGE_MIN
            } else {
                at.elapsed() < NODES_AGE_MAX
            }
        });
        if !is_recent {
            let before = known.as_ref().map(|(nodes, _)| Arc::clone(nodes));
            let nodes = self.describe().await.map(Arc::new).or(before);
            *known = nodes.map(|nodes| (nodes, Instant::now()));
        }
        known.as_ref().map(|(nodes, _)| Arc::clone(nodes))
    }

    async fn describe(&self) -> Option<Topology> {
        let Response::Described(described) = self
            .send_request(Header::default(), Request::Describe)
            .await
        else {
            return None;
        };
        let layout: Layout = serde_json::from_slice(&described.layout).ok()?;
        let mut all: Vec<_> = layout.nodes().iter().collect();
        all.sort_by_key(|node| node.name != described.node);
        let region = all.first()?.region.clone();
        all.sort_by_key(|node| node.region != region);
        Some(Topology {
            version: layout.version(),
            all: all.iter().map(|n| (n.id, n.region == region)).collect(),
            region,
        })
    }
}
