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

/// The timeout for notification requests, including the wait of a long poll.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// How long the node list is normally cached.
const NODES_AGE_MAX: Duration = Duration::from_secs(10);
/// How long the node list is cached once a node has reported a newer layout.
const NODES_AGE_MIN: Duration = Duration::from_millis(200);

type ResponseFuture = Pin<Box<dyn Future<Output = Response> + Send>>;

/// The nodes of a layout.
#[derive(Debug)]
pub(crate) struct Topology {
    version: u64,
    /// The listener's region.
    pub(crate) region: String,
    /// All nodes, nearest first, each with whether it is in the listener's region.
    pub(crate) all: Vec<(NodeId, bool)>,
}

/// Routes a listener's requests to the cluster.
pub struct ClusterClient {
    send_request: Box<dyn Fn(Header, Request) -> ResponseFuture + Send + Sync>,
    nodes: tokio::sync::Mutex<Option<(Arc<Topology>, Instant)>>,
    /// The highest layout version that any node has reported.
    pub(crate) layout_version: AtomicU64,
}

impl fmt::Debug for ClusterClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").finish_non_exhaustive()
    }
}

impl ClusterClient {
    /// Creates a client. `send_request` must route a [`Request::Notify`] to the node named in the
    /// request, and all other requests to a nearby node.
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

    /// Sends a long poll or an append to one node. Times out after four seconds.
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
        let timed_out =
            Response::QuorumTimeout(QuorumTimeout::no_response(true, request.is_write()));
        let response = self.send_request(header, request);
        timeout(REQUEST_TIMEOUT, response)
            .await
            .unwrap_or(timed_out)
    }

    /// Publishes a message on the nearest node that accepts it. `node` tracks where the publisher's
    /// last message went. Using the same node for as long as it works preserves message order.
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
        let nodes = self.nodes().await;
        let tried = *node;
        let all = nodes.iter().flat_map(|nodes| &nodes.all);
        for (candidate, _) in all.filter(|(candidate, _)| Some(*candidate) != tried) {
            rejection = match self.call_node(*candidate, append()).await {
                Response::Appended(_) => {
                    *node = Some(*candidate);
                    return Ok(());
                }
                // Notifications are disabled on this node, but another node may accept the message.
                Response::Rejected(reason @ Rejection::InvalidArgument(_)) => reason,
                Response::Rejected(reason) if reason.may_succeed_elsewhere() => reason,
                response => return Err(response),
            };
        }
        Err(Response::Rejected(rejection))
    }

    /// Returns the cached topology, refreshing it if stale. `None` if it has never been fetched.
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
            let nodes = self.fetch_topology().await.map(Arc::new).or(before);
            *known = nodes.map(|nodes| (nodes, Instant::now()));
        }
        known.as_ref().map(|(nodes, _)| Arc::clone(nodes))
    }

    async fn fetch_topology(&self) -> Option<Topology> {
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
