//! The connection to one node: request multiplexing, and reconnection with backoff.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_protocol::{
    Backoff, Header, Message, Rejection, Request, RequestId, Response, value_bytes_max,
};
use quorate_ring::{Layout, NodeId, NodeSpec};
use quorate_transport::{Connection, Endpoint, INLINE_MAX, Receiver, SendError, Sender};
use rand::RngExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::dispatch_error::DispatchError;
use crate::latency::{PeerStats, RpcKind};
use crate::liveness::{self, ActivityGuard, RequestActivity};
use crate::routing::LinkStatus;

/// How long the client prefers other nodes after a failed dial. The backoff doubles with each
/// further failure. With a lower cap, every request of a busy client would dial a dead node; with a
/// higher one, the client would be slow to notice a recovery.
const BACKOFF: Backoff = Backoff::from_millis(50, 1_000);

/// The limit on the total size of large requests in flight on one connection. A node reserves at
/// least 64 MiB for large requests, and rejects those that do not fit.
const LARGE_BYTES_MAX: usize = 48 << 20;

/// The response channels of in-flight requests, by request id. `None` once the connection is
/// closed.
type PendingResponses = Arc<Mutex<Option<HashMap<u64, oneshot::Sender<Response>>>>>;

/// Whether the node has announced its shutdown. The flag is set under the [`PendingResponses`]
/// lock, and no requests are added afterwards.
type IsStopping = Arc<AtomicBool>;

/// How the client reaches nodes.
#[derive(Clone, Debug)]
pub(crate) enum Transport {
    Quic(Endpoint),
    /// The nodes run in this process.
    InProcess(Arc<dyn InProcessTransport>),
}

/// The transport to an in-process cluster, implemented by `quorate-testing`.
pub trait InProcessTransport: std::fmt::Debug + Send + Sync {
    /// The initial layout for routing requests.
    fn layout(&self) -> Layout;

    /// Whether the node is running.
    fn is_running(&self, node: NodeId) -> bool;

    /// Submits a request to a node. If the node stops, it drops `response`, and the outcome is
    /// unknown. The client cancels a request by dropping the receiver.
    ///
    /// # Errors
    /// The reason why the node did not accept the request, which then has had no effect.
    fn submit(
        &self,
        node: NodeId,
        header: Header,
        request: Request,
        response: oneshot::Sender<Response>,
    ) -> Result<(), String>;
}

/// An open connection to a node, with its response times. Dropping it closes the connection.
#[derive(Debug)]
pub(crate) struct NodeConnection {
    channel: Channel,
    /// Limits the large requests in flight to [`LARGE_BYTES_MAX`] bytes.
    large_bytes: Arc<Semaphore>,
    stats: Arc<PeerStats>,
}

#[derive(Debug)]
enum Channel {
    Connection(QuicConnection),
    InProcess(Arc<dyn InProcessTransport>, NodeId),
}

#[derive(Debug)]
struct QuicConnection {
    sender: Sender,
    waiting: PendingResponses,
    is_stopping: IsStopping,
    next_id: AtomicU64,
    activity: Arc<RequestActivity>,
}

impl QuicConnection {
    /// Delivers a response to the waiting task, if there is one.
    fn complete(&self, id: u64, response: Response) {
        let mut waiting = self.waiting.lock().expect("mutex poisoned");
        if let Some(reply_to) = waiting.as_mut().and_then(|waiting| waiting.remove(&id)) {
            let _ = reply_to.send(response);
        }
    }
}

impl Drop for QuicConnection {
    fn drop(&mut self) {
        self.sender.close("connection closed by client");
    }
}

/// An in-flight request. Dropping it cancels the request on the node, but does not roll back writes
/// that replicas have applied.
#[derive(Debug)]
pub(crate) struct PendingRequest {
    response: oneshot::Receiver<Response>,
    /// Whether the connection closed before the response arrived.
    is_lost: bool,
    /// The connection that carries the request, and the request id. `None` for an in-process
    /// cluster.
    channel: Option<(Sender, PendingResponses, u64)>,
    /// The request kind and send time, for measuring latency. `None` once the latency is recorded.
    timed: Option<(RpcKind, Instant)>,
    activity: Option<ActivityGuard>,
    stats: Arc<PeerStats>,
}

impl Drop for PendingRequest {
    fn drop(&mut self) {
        if let Some((sender, waiting, id)) = &self.channel
            && let Some(waiting) = &mut *waiting.lock().expect("mutex poisoned")
            && waiting.remove(id).is_some()
        {
            // If this message cannot be sent, the request times out on the node instead.
            let _ = sender.send(Message::Abandon(vec![RequestId(*id)]).encode());
        }
        if let Some((kind, _)) = self.timed {
            self.stats.record_abandoned(kind);
        }
    }
}

impl PendingRequest {
    /// Waits for the response, or returns why the connection closed. This method is cancel safe.
    pub(crate) async fn response(&mut self) -> Result<Response, String> {
        if !self.is_lost {
            if let Ok(response) = (&mut self.response).await {
                if let Some((kind, sent_at)) = self.timed.take() {
                    self.stats
                        .record_response(kind, sent_at, Instant::now(), &response);
                }
                return Ok(response);
            }
            self.is_lost = true;
        }
        match &self.channel {
            Some((sender, ..)) => Err(sender.closed().await.to_string()),
            None => Err("node stopped".to_owned()),
        }
    }

    /// Returns the time within which nearly all responses arrive, or `None` if this request's
    /// latency is unbounded.
    pub(crate) fn expected_latency(&self) -> Option<Duration> {
        let (kind, _) = self.timed?;
        Some(self.stats.expected_latency(kind))
    }
}

impl NodeConnection {
    pub(crate) fn new(connection: Connection, endpoint: &Endpoint) -> Arc<Self> {
        let (sender, receiver) = connection.split();
        let waiting: PendingResponses = Arc::new(Mutex::new(Some(HashMap::new())));
        let stats = Arc::new(PeerStats::new(sender.rtt()));
        let is_stopping = IsStopping::default();
        let reading = read_responses(
            receiver,
            sender.clone(),
            waiting.clone(),
            is_stopping.clone(),
            stats.clone(),
            endpoint.clone(),
        );
        tokio::spawn(reading);
        let activity = Arc::<RequestActivity>::default();
        tokio::spawn(liveness::monitor_connection(
            sender.clone(),
            activity.clone(),
        ));
        let channel = Channel::Connection(QuicConnection {
            sender,
            waiting,
            is_stopping,
            next_id: AtomicU64::new(1),
            activity,
        });
        Self::with_channel(channel, stats)
    }

    pub(crate) fn in_process(cluster: Arc<dyn InProcessTransport>, node: NodeId) -> Arc<Self> {
        let channel = Channel::InProcess(cluster, node);
        let stats = Arc::default();
        Self::with_channel(channel, stats)
    }

    fn with_channel(channel: Channel, stats: Arc<PeerStats>) -> Arc<Self> {
        Arc::new(NodeConnection {
            channel,
            large_bytes: Arc::new(Semaphore::new(LARGE_BYTES_MAX)),
            stats,
        })
    }

    /// Waits until a large request may be sent. Keep the permit until the response arrives.
    pub(crate) async fn reserve_bytes(&self, bytes: usize) -> OwnedSemaphorePermit {
        let bytes = bytes.clamp(INLINE_MAX, LARGE_BYTES_MAX) as u32;
        let permit = Arc::clone(&self.large_bytes).acquire_many_owned(bytes);
        permit.await.expect("this semaphore is never closed")
    }

    fn is_open(&self) -> bool {
        match &self.channel {
            Channel::Connection(quic) => {
                !quic.sender.is_closed() && !quic.is_stopping.load(Ordering::Relaxed)
            }
            Channel::InProcess(cluster, node) => cluster.is_running(*node),
        }
    }

    /// The round trip time to the node.
    pub(crate) fn round_trip(&self) -> Duration {
        match &self.channel {
            Channel::Connection(quic) => quic.sender.rtt(),
            Channel::InProcess(..) => Duration::ZERO,
        }
    }

    /// Sends a request.
    ///
    /// # Errors
    /// The reason why nothing was sent.
    pub(crate) fn send(
        &self,
        header: Header,
        request: Request,
    ) -> Result<PendingRequest, DispatchError> {
        let (reply_to, response) = oneshot::channel();
        let mut pending = PendingRequest {
            response,
            is_lost: false,
            channel: None,
            timed: None,
            activity: None,
            stats: self.stats.clone(),
        };
        let kind = RpcKind::for_request(&request);
        match &self.channel {
            Channel::InProcess(cluster, node) => cluster
                .submit(*node, header, request, reply_to)
                .map_err(DispatchError::retryable)?,
            Channel::Connection(quic) => {
                let id = quic.next_id.fetch_add(1, Ordering::Relaxed);
                match &mut *quic.waiting.lock().expect("mutex poisoned") {
                    Some(_) if quic.is_stopping.load(Ordering::Relaxed) => {
                        return Err(DispatchError::retryable("node is shutting down"));
                    }
                    Some(waiting) => waiting.insert(id, reply_to),
                    None => return Err(SendError::Closed.into()),
                };
                // From here on, dropping `pending` removes this entry from the table.
                let sender = quic.sender.clone();
                let waiting = quic.waiting.clone();
                pending.channel = Some((sender, waiting, id));
                pending.activity = quic.activity.record(&request);
                let frame = Message::Request(RequestId(id), header, request).encode();
                if let Err(error) = Message::check_request(&frame) {
                    // Reject the invalid request locally, because a node would close the connection
                    // on receiving it.
                    let rejection =
                        Rejection::InvalidArgument(format!("{error}; split the request"));
                    quic.complete(id, Response::Rejected(rejection));
                    return Ok(pending);
                }
                match quic.sender.send(frame) {
                    Ok(()) => {}
                    // The request is too large for any node, so reject it instead of failing over.
                    Err(SendError::TooLarge { length, max }) => {
                        let rejection = Rejection::TooLarge {
                            size: length as u64,
                            limit: value_bytes_max(max) as u64,
                        };
                        quic.complete(id, Response::Rejected(rejection));
                    }
                    Err(error) => return Err(error.into()),
                }
            }
        }
        let now = Instant::now();
        pending.timed = kind.map(|kind| (kind, now));
        if let Some(kind) = kind {
            self.stats.record_request(kind, now);
        }
        Ok(pending)
    }
}

/// Dispatches responses to waiting tasks until the connection closes. If the node is shutting down,
/// closes the connection after the last response, because the node waits for that close.
async fn read_responses(
    mut receiver: Receiver,
    sender: Sender,
    waiting: PendingResponses,
    is_stopping: IsStopping,
    stats: Arc<PeerStats>,
    endpoint: Endpoint,
) {
    while let Some(frames) = receiver.recv().await {
        stats.record_activity(Instant::now());
        for frame in frames {
            let message = Message::decode(&frame)
                .or_else(|error| Message::failure(&frame, &error).ok_or(error));
            let announces_shutdown =
                matches!(&message, Ok(message) if *message == Message::STOPPING);
            let Ok(Message::Response(RequestId(id), response)) = message else {
                sender.close("unexpected message: expected a response");
                break;
            };
            if let (0, Response::Revocations(revoked)) = (id, &response) {
                endpoint.revoke(&revoked.node_revocations());
            }
            let mut waiting = waiting.lock().expect("mutex poisoned");
            let reply_to = waiting.as_mut().and_then(|waiting| waiting.remove(&id));
            if announces_shutdown {
                is_stopping.store(true, Ordering::Relaxed);
            }
            let is_idle = waiting.as_ref().is_some_and(HashMap::is_empty);
            drop(waiting);
            if is_idle && is_stopping.load(Ordering::Relaxed) {
                sender.close("node is shutting down");
            }
            if let Some(reply_to) = reply_to {
                // Ignore a send error, because the caller may have just cancelled the request.
                let _ = reply_to.send(response);
            }
        }
    }
    // Dropping the senders notifies the remaining tasks that no response will arrive.
    *waiting.lock().expect("mutex poisoned") = None;
}

#[derive(Debug, Default)]
struct State {
    open: Option<Arc<NodeConnection>>,
    failures: u32,
    /// The last failure: its time, the end of the backoff, and the reason.
    failed: Option<(Instant, Instant, DispatchError)>,
}

/// Manages the connection to one node, and redials it on demand.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) name: String,
    id: u64,
    address: String,
    /// The newest layout that contains this node, used to look up alternative addresses for it.
    layout: Mutex<Arc<Layout>>,
    state: Mutex<State>,
    /// Held while dialling, so that concurrent requests share one connection attempt.
    dialling: tokio::sync::Mutex<()>,
}

impl Link {
    pub(crate) fn new(spec: &NodeSpec, layout: Arc<Layout>) -> Self {
        Link {
            name: spec.name.clone(),
            id: spec.id.0,
            address: spec.quic.clone(),
            layout: Mutex::new(layout),
            state: Mutex::default(),
            dialling: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) fn use_layout(&self, layout: Arc<Layout>) {
        *self.layout.lock().expect("mutex poisoned") = layout;
    }

    /// The node's address, `host:port`.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().expect("mutex poisoned")
    }

    /// Stores a new connection, and returns the one now in use. An existing open connection takes
    /// precedence, because requests may be in flight on it.
    pub(crate) fn store_connection(&self, connection: Arc<NodeConnection>) -> Arc<NodeConnection> {
        let mut state = self.state();
        if let Some(existing) = state.open.as_ref().filter(|existing| existing.is_open()) {
            return existing.clone();
        }
        *state = State {
            open: Some(connection.clone()),
            ..State::default()
        };
        connection
    }

    /// Returns the open connection, if there is one.
    pub(crate) fn current_connection(&self) -> Option<Arc<NodeConnection>> {
        self.state()
            .open
            .clone()
            .filter(|connection| connection.is_open())
    }

    pub(crate) fn status(&self) -> LinkStatus {
        let state = self.state();
        if let Some(connection) = state
            .open
            .as_ref()
            .filter(|connection| connection.is_open())
        {
            return if connection.stats.is_unhealthy(Instant::now()) {
                LinkStatus::Unresponsive
            } else {
                LinkStatus::Open
            };
        }
        match &state.failed {
            Some((_, until, _)) if *until > Instant::now() => LinkStatus::Failing,
            _ => LinkStatus::Untried,
        }
    }

    /// Returns the open connection, if there is one and the node is responsive.
    pub(crate) fn healthy_connection(&self) -> Option<Arc<NodeConnection>> {
        self.current_connection()
            .filter(|connection| !connection.stats.is_unhealthy(Instant::now()))
    }

    pub(crate) fn is_being_dialled(&self) -> bool {
        self.dialling.try_lock().is_err()
    }

    /// Returns the open connection, dialling first if there is none. The dial continues if the
    /// caller is cancelled, so that the next request can use its result.
    ///
    /// # Errors
    /// The reason why there is no connection.
    pub(crate) async fn connect(
        self: &Arc<Self>,
        transport: &Transport,
    ) -> Result<Arc<NodeConnection>, DispatchError> {
        if let Some(connection) = self.current_connection() {
            return Ok(connection);
        }
        let link = self.clone();
        let transport = transport.clone();
        let dialling = tokio::spawn(async move { link.dial_once(&transport).await });
        dialling
            .await
            .unwrap_or_else(|error| Err(DispatchError::retryable(error.to_string())))
    }

    async fn dial_once(&self, transport: &Transport) -> Result<Arc<NodeConnection>, DispatchError> {
        let requested_at = Instant::now();
        let _guard = self.dialling.lock().await;
        if let Some(connection) = self.current_connection() {
            return Ok(connection);
        }
        // If another task's dial failed while this one waited for the lock, share that failure.
        if let Some((failed_at, _, reason)) = &self.state().failed
            && *failed_at >= requested_at
        {
            return Err(reason.clone());
        }
        match self.dial(transport).await {
            Ok(connection) => Ok(self.store_connection(connection)),
            Err(reason) => {
                let now = Instant::now();
                let mut state = self.state();
                let pause = BACKOFF
                    .next(&mut state.failures)
                    .mul_f64(rand::rng().random_range(0.5..=1.0));
                state.failed = Some((now, now + pause, reason.clone()));
                Err(reason)
            }
        }
    }

    async fn dial(&self, transport: &Transport) -> Result<Arc<NodeConnection>, DispatchError> {
        let endpoint = match transport {
            Transport::Quic(endpoint) => endpoint,
            Transport::InProcess(cluster) => {
                let node = NodeId(self.id);
                if !cluster.is_running(node) {
                    return Err(DispatchError::retryable("node is stopped"));
                }
                return Ok(NodeConnection::in_process(cluster.clone(), node));
            }
        };
        let layout = Arc::clone(&self.layout.lock().expect("mutex poisoned"));
        let address_of = |id| Some(layout.node(NodeId(id))?.quic.clone());
        let connection = endpoint.find(self.id, &self.address, address_of).await?;
        Ok(NodeConnection::new(connection, endpoint))
    }
}
