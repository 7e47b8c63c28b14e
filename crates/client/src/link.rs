//! The connection to one node. It carries many requests, and it is redialled with a backoff.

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

/// For this long after a failed dial, the client prefers other nodes. The pause doubles with each
/// further failure up to the maximum. With a shorter maximum, every request of a busy client would
/// dial a dead node. With a longer one, the client would notice too late that a node is back.
const BACKOFF: Backoff = Backoff::from_millis(50, 1_000);

/// The bytes of the large requests that may be in flight on one connection. A node has at least
/// 64 MiB for them, and rejects what does not fit.
const LARGE_BYTES_MAX: usize = 48 << 20;

/// The requests that wait for a response, by id. `None` once the connection is closed.
type PendingResponses = Arc<Mutex<Option<HashMap<u64, oneshot::Sender<Response>>>>>;

/// Whether the node has said that it is about to stop. It is set under the lock of
/// [`PendingResponses`], and no request is added from then on.
type IsStopping = Arc<AtomicBool>;

/// How the client reaches nodes.
#[derive(Clone, Debug)]
pub(crate) enum Transport {
    Quic(Endpoint),
    /// The nodes run in this process.
    InProcess(Arc<dyn InProcessTransport>),
}

/// A cluster in this process, as a client uses it. `quorate-testing` implements one.
pub trait InProcessTransport: std::fmt::Debug + Send + Sync {
    /// The initial layout for routing requests.
    fn layout(&self) -> Layout;

    /// Whether the node is running.
    fn is_running(&self, node: NodeId) -> bool;

    /// Passes a request to a node. If the node stops, it drops `response`, and the request may have
    /// been carried out. If the client no longer needs the response, it drops the receiver.
    ///
    /// # Errors
    /// The reason why the node did not take the request. It has done nothing then.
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
    /// See [`LARGE_BYTES_MAX`].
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
    /// Passes the response to the task that waits for it, if there is one.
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
    /// Whether the response can no longer come.
    is_lost: bool,
    /// The connection that carries the request, and the request's id. `None` for a cluster in this
    /// process.
    channel: Option<(Sender, PendingResponses, u64)>,
    /// When the request was sent, for measuring the response time. `None` once that is recorded.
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
            // If it cannot be sent, the node ends the request at its deadline.
            let _ = sender.send(Message::Abandon(vec![RequestId(*id)]).encode());
        }
        if let Some((kind, _)) = self.timed {
            self.stats.abandoned(kind);
        }
    }
}

impl PendingRequest {
    /// Waits for the response, or returns why the connection ended. If the future is dropped before
    /// it is ready, the method can be called again.
    pub(crate) async fn response(&mut self) -> Result<Response, String> {
        if !self.is_lost {
            if let Ok(response) = (&mut self.response).await {
                if let Some((kind, at)) = self.timed.take() {
                    self.stats.responded(kind, at, Instant::now(), &response);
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

    /// The time within which nearly all responses arrive. `None` for requests that may take any
    /// time.
    pub(crate) fn expected(&self) -> Option<Duration> {
        let (kind, _) = self.timed?;
        Some(self.stats.expected(kind))
    }
}

impl NodeConnection {
    pub(crate) fn new(connection: Connection, endpoint: &Endpoint) -> Arc<Self> {
        let (sender, receiver) = connection.split();
        let waiting: PendingResponses = Arc::new(Mutex::new(Some(HashMap::new())));
        let stats = Arc::new(PeerStats::new(sender.rtt()));
        let is_stopping = IsStopping::default();
        let reading = read(
            receiver,
            sender.clone(),
            waiting.clone(),
            is_stopping.clone(),
            stats.clone(),
            endpoint.clone(),
        );
        tokio::spawn(reading);
        let activity = Arc::<RequestActivity>::default();
        tokio::spawn(liveness::monitor(sender.clone(), activity.clone()));
        let channel = Channel::Connection(QuicConnection {
            sender,
            waiting,
            is_stopping,
            next_id: AtomicU64::new(1),
            activity,
        });
        Self::over(channel, stats)
    }

    pub(crate) fn in_process(cluster: Arc<dyn InProcessTransport>, node: NodeId) -> Arc<Self> {
        let (channel, stats) = (Channel::InProcess(cluster, node), Arc::default());
        Self::over(channel, stats)
    }

    fn over(channel: Channel, stats: Arc<PeerStats>) -> Arc<Self> {
        Arc::new(NodeConnection {
            channel,
            large_bytes: Arc::new(Semaphore::new(LARGE_BYTES_MAX)),
            stats,
        })
    }

    /// Waits until a large request may be sent. Keep the permit until the response arrives.
    pub(crate) async fn reserve(&self, bytes: usize) -> OwnedSemaphorePermit {
        let bytes = bytes.clamp(INLINE_MAX, LARGE_BYTES_MAX) as u32;
        let permit = Arc::clone(&self.large_bytes).acquire_many_owned(bytes);
        permit.await.expect("this semaphore is never closed")
    }

    fn is_open(&self) -> bool {
        match &self.channel {
            Channel::Connection(connected) => {
                !connected.sender.is_closed() && !connected.is_stopping.load(Ordering::Relaxed)
            }
            Channel::InProcess(cluster, node) => cluster.is_running(*node),
        }
    }

    /// The round trip time to the node.
    pub(crate) fn round_trip(&self) -> Duration {
        match &self.channel {
            Channel::Connection(connected) => connected.sender.rtt(),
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
        let mut sent = PendingRequest {
            response,
            is_lost: false,
            channel: None,
            timed: None,
            activity: None,
            stats: self.stats.clone(),
        };
        let kind = RpcKind::of(&request);
        match &self.channel {
            Channel::InProcess(cluster, node) => cluster
                .submit(*node, header, request, reply_to)
                .map_err(DispatchError::retryable)?,
            Channel::Connection(connected) => {
                let id = connected.next_id.fetch_add(1, Ordering::Relaxed);
                match &mut *connected.waiting.lock().expect("mutex poisoned") {
                    Some(_) if connected.is_stopping.load(Ordering::Relaxed) => {
                        return Err(DispatchError::retryable("node is shutting down"));
                    }
                    Some(waiting) => waiting.insert(id, reply_to),
                    None => return Err(SendError::Closed.into()),
                };
                // From here on, dropping `sent` removes the entry from the table again.
                let (sender, waiting) = (connected.sender.clone(), connected.waiting.clone());
                sent.channel = Some((sender, waiting, id));
                sent.activity = connected.activity.record(&request);
                let frame = Message::Request(RequestId(id), header, request).encode();
                if let Err(why) = Message::check_request(&frame) {
                    // A node would close the connection.
                    let rejection = Rejection::InvalidArgument(format!("{why}; split the request"));
                    connected.complete(id, Response::Rejected(rejection));
                    return Ok(sent);
                }
                match connected.sender.send(frame) {
                    Ok(()) => {}
                    // The request is too large for every node, so this rejection is the response.
                    // Another node would not help.
                    Err(SendError::TooLarge { length, max }) => {
                        let rejection = Rejection::TooLarge {
                            size: length as u64,
                            limit: value_bytes_max(max) as u64,
                        };
                        connected.complete(id, Response::Rejected(rejection));
                    }
                    Err(error) => return Err(error.into()),
                }
            }
        }
        let now = Instant::now();
        sent.timed = kind.map(|kind| (kind, now));
        if let Some(kind) = kind {
            self.stats.asked(kind, now);
        }
        Ok(sent)
    }
}

/// Dispatches responses to waiting tasks until the connection closes. If the node is shutting down,
/// closes the connection after the last response. The node waits for this.
async fn read(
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
            let message = Message::decode(&frame);
            let message = message.or_else(|error| Message::failure(&frame, &error).ok_or(error));
            let says_stopping = matches!(&message, Ok(message) if *message == Message::STOPPING);
            let Ok(Message::Response(RequestId(id), response)) = message else {
                sender.close("unexpected message: expected a response");
                break;
            };
            if let (0, Response::Revocations(revoked)) = (id, &response) {
                endpoint.revoke(&revoked.of_nodes());
            }
            let mut waiting = waiting.lock().expect("mutex poisoned");
            let reply_to = waiting.as_mut().and_then(|waiting| waiting.remove(&id));
            if says_stopping {
                is_stopping.store(true, Ordering::Relaxed);
            }
            let is_idle = waiting.as_ref().is_some_and(HashMap::is_empty);
            drop(waiting);
            if is_idle && is_stopping.load(Ordering::Relaxed) {
                sender.close("node is shutting down");
            }
            if let Some(reply_to) = reply_to {
                // The task may have stopped waiting just now.
                let _ = reply_to.send(response);
            }
        }
    }
    // This drops the senders, so that the remaining tasks learn that no response will come.
    *waiting.lock().expect("mutex poisoned") = None;
}

#[derive(Debug, Default)]
struct State {
    open: Option<Arc<NodeConnection>>,
    failures: u32,
    /// The last failure: its time, the end of the backoff, and the reason.
    failed: Option<(Instant, Instant, DispatchError)>,
}

/// The connection to one node, open or not.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) name: String,
    id: u64,
    address: String,
    /// The newest layout with this node. It has the addresses at which the node may be instead.
    layout: Mutex<Arc<Layout>>,
    state: Mutex<State>,
    /// Locked while a task dials, so that many requests open one connection.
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

    /// Stores a connection. If another one is already open, that one stays, because requests may be
    /// using it. Returns the one that is stored.
    pub(crate) fn opened(&self, open: Arc<NodeConnection>) -> Arc<NodeConnection> {
        let mut state = self.state();
        if let Some(open) = state.open.as_ref().filter(|open| open.is_open()) {
            return open.clone();
        }
        *state = State {
            open: Some(open.clone()),
            ..State::default()
        };
        open
    }

    /// The open connection, if there is one.
    pub(crate) fn current(&self) -> Option<Arc<NodeConnection>> {
        self.state().open.clone().filter(|open| open.is_open())
    }

    pub(crate) fn status(&self) -> LinkStatus {
        let state = self.state();
        if let Some(open) = state.open.as_ref().filter(|open| open.is_open()) {
            return if open.stats.is_unhealthy(Instant::now()) {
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

    /// The open connection, if there is one and the node is responsive.
    pub(crate) fn healthy(&self) -> Option<Arc<NodeConnection>> {
        self.current()
            .filter(|open| !open.stats.is_unhealthy(Instant::now()))
    }

    pub(crate) fn is_being_dialled(&self) -> bool {
        self.dialling.try_lock().is_err()
    }

    /// Returns the open connection, and dials if there is none. Dialling continues if the caller
    /// stops waiting, so that the next request can use the result.
    ///
    /// # Errors
    /// The reason why there is no connection.
    pub(crate) async fn connect(
        self: &Arc<Self>,
        transport: &Transport,
    ) -> Result<Arc<NodeConnection>, DispatchError> {
        if let Some(open) = self.current() {
            return Ok(open);
        }
        let (link, transport) = (self.clone(), transport.clone());
        let dialling = tokio::spawn(async move { link.dial_once(&transport).await });
        dialling
            .await
            .unwrap_or_else(|error| Err(DispatchError::retryable(error.to_string())))
    }

    async fn dial_once(&self, transport: &Transport) -> Result<Arc<NodeConnection>, DispatchError> {
        let requested_at = Instant::now();
        let _guard = self.dialling.lock().await;
        if let Some(open) = self.current() {
            return Ok(open);
        }
        // Another task has dialled in the meantime. Its failure counts for this one, too.
        if let Some((at, _, reason)) = &self.state().failed
            && *at >= requested_at
        {
            return Err(reason.clone());
        }
        match self.dial(transport).await {
            Ok(open) => Ok(self.opened(open)),
            Err(reason) => {
                let now = Instant::now();
                let mut state = self.state();
                let pause = BACKOFF.next(&mut state.failures);
                let pause = pause.mul_f64(rand::rng().random_range(0.5..=1.0));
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
                let is_running = cluster.is_running(node);
                let open = || NodeConnection::in_process(cluster.clone(), node);
                return is_running
                    .then(open)
                    .ok_or_else(|| DispatchError::retryable("node is stopped"));
            }
        };
        let layout = Arc::clone(&self.layout.lock().expect("mutex poisoned"));
        let address_of = |id| Some(layout.node(NodeId(id))?.quic.clone());
        let connection = endpoint.find(self.id, &self.address, address_of).await?;
        Ok(NodeConnection::new(connection, endpoint))
    }
}
