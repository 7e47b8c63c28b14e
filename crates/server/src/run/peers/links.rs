//! Connections between nodes. A node dials every other node of the ring layouts in use, and keeps
//! that connection open. It also accepts connections from others.
//!
//! A node sends requests on the connections that it dialled, and the responses come back on the
//! same connection. Two nodes therefore have two connections, and need not agree on which of them
//! to keep.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use quorate_node::SmallMap;
use quorate_protocol::Backoff;
use quorate_ring::{NodeId, NodeSpec};
use quorate_transport::{
    Acceptor, Connection, DialError, DiscoveryError, Endpoint, ExpectedPeer, Identity, Receiver,
    Sender,
};
use rand::RngExt;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::{AbortHandle, JoinSet};

use super::clients::ClientLimits;
use super::gossip::{GossipTransport, LocalGossipState};
use crate::observe::sibling_log::SiblingLog;
use crate::run::access::CredentialCache;
use crate::run::event::{ConnectionId, Direction, Event, EventSender};

/// The exponential backoff between dial attempts. With a lower minimum, a dead node would cost its
/// peers a CPU core. With a higher maximum, they would take seconds to notice that it is back.
const BACKOFF: Backoff = Backoff::from_millis(50, 1_000);

/// A node that is unreachable for this long is logged. Earlier warnings would be noise, because no
/// node is reachable when a cluster starts.
const WARN_AFTER: Duration = Duration::from_secs(2);

/// The maximum number of concurrent dial retries. It bounds the cost of dead nodes, and of
/// handshakes that time out when a whole cluster starts at once.
const RETRIES_MAX: usize = 8;

/// [`RETRIES_MAX`] does not apply to a peer for this long after its connection was lost.
const RECENT_LOSS: Duration = Duration::from_secs(5);

/// Decides when failed dials are retried.
#[derive(Clone)]
pub(crate) struct ReconnectPolicy {
    /// A signal per peer, raised when that peer dials this node. The peer is then known to be up,
    /// so it can be redialled immediately.
    running: Arc<Mutex<SmallMap<NodeId, Arc<Notify>>>>,
    /// The permits that limit concurrent dial retries to [`RETRIES_MAX`].
    permits: Arc<Semaphore>,
}

impl Default for ReconnectPolicy {
    fn default() -> Self {
        ReconnectPolicy {
            running: Arc::default(),
            permits: Arc::new(Semaphore::new(RETRIES_MAX)),
        }
    }
}

impl ReconnectPolicy {
    fn redial_signal(&self, node: NodeId) -> Arc<Notify> {
        let mut all = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        all.entry(node).or_default().clone()
    }

    fn notify(&self, node: NodeId) {
        let all = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(redial) = all.get(&node) {
            redial.notify_waiters();
        }
    }
}

/// The node addresses according to the live layouts.
#[derive(Clone)]
pub(crate) struct LayoutAddresses {
    pub(crate) me: NodeId,
    pub(crate) own: watch::Receiver<LocalGossipState>,
    pub(crate) others: watch::Receiver<Vec<NodeSpec>>,
}

impl LayoutAddresses {
    fn layout_address(&self, node: NodeId) -> Option<String> {
        if node == self.me {
            return self.own.borrow().quic.clone();
        }
        let others = self.others.borrow();
        let spec = others.iter().find(|spec| spec.id == node)?;
        Some(spec.quic.clone())
    }
}

/// Keeps a connection open to each node in the roster. Never returns, but propagates panics.
pub(crate) async fn maintain_connections(
    endpoint: Endpoint,
    events: EventSender,
    redials: ReconnectPolicy,
    transport: GossipTransport,
    mut roster: watch::Receiver<Vec<NodeSpec>>,
    addresses: LayoutAddresses,
    log: SiblingLog,
) {
    let mut dials = JoinSet::new();
    let mut running: SmallMap<NodeId, (NodeSpec, AbortHandle)> = SmallMap::new();
    loop {
        let wanted = roster.borrow_and_update().clone();
        running.retain(|id, (spec, task)| {
            // Only a changed address requires a new dial.
            let is_unchanged = wanted.iter().any(|w| w.id == *id && w.quic == spec.quic);
            if !is_unchanged {
                task.abort();
            }
            is_unchanged
        });
        for spec in wanted {
            running.entry(spec.id).or_insert_with(|| {
                let dial = maintain_connection(
                    endpoint.clone(),
                    events.clone(),
                    spec.clone(),
                    addresses.clone(),
                    redials.clone(),
                    transport.clone(),
                    log.clone(),
                );
                (spec, dials.spawn(dial))
            });
        }
        loop {
            tokio::select! {
                changed = roster.changed() => match changed {
                    Ok(()) => break,
                    // The driver has ended, and this task will be aborted.
                    Err(_) => std::future::pending().await,
                },
                Some(ended) = dials.join_next() => {
                    if let Err(error) = ended
                        && error.is_panic()
                    {
                        std::panic::resume_unwind(error.into_panic());
                    }
                }
            }
        }
    }
}

/// Keeps a connection to one node open until the task is aborted.
async fn maintain_connection(
    endpoint: Endpoint,
    events: EventSender,
    peer: NodeSpec,
    addresses: LayoutAddresses,
    redials: ReconnectPolicy,
    transport: GossipTransport,
    log: SiblingLog,
) {
    let redial = &*redials.redial_signal(peer.id);
    let mut retries = 0;
    let mut disconnected_since = Instant::now();
    let mut logged = None;
    // A dial is restarted at most once. Otherwise two distant nodes could interrupt each other's
    // dials for minutes.
    let mut may_restart = true;
    let mut permit = None;
    let mut was_connected = false;
    loop {
        let attempt = tokio::select! {
            attempt = dial(&endpoint, &peer, &addresses, &transport) => attempt,
            // Restart the dial, because the peer has just dialled this node and is therefore up.
            // The current dial may have lost its first packets, and be a second away from
            // retransmitting.
            () = wait_for_inbound_dial(redial), if may_restart => {
                may_restart = false;
                continue;
            }
        };
        may_restart = true;
        drop(permit);
        match attempt {
            Ok(connection) => {
                let began = Instant::now();
                logged = None;
                was_connected = true;
                let id = events.next_connection_id();
                let (sender, receiver) = connection.split();
                events.push(Event::Opened(
                    id,
                    Direction::Dialled(peer.id),
                    sender.clone(),
                ));
                read(&events, &transport, id, sender, receiver).await;
                disconnected_since = Instant::now();
                // A connection that breaks immediately must not reset the backoff.
                if began.elapsed() > BACKOFF.max {
                    retries = 0;
                }
            }
            Err(reason) => {
                if let ConnectError::Find(DiscoveryError::Dial(DialError::Revoked { .. })) = reason
                {
                    events.push(Event::RejectedAsRevoked);
                }
                let reason = reason.to_string();
                tracing::debug!(peer = peer.name, reason, "dial failed");
                if disconnected_since.elapsed() > WARN_AFTER
                    && logged.as_ref() != Some(&reason)
                    && log.claim_dial_error(peer.id, &reason)
                {
                    tracing::warn!(
                        node = log.name(),
                        peer = peer.name,
                        reason,
                        "failed to connect to peer; retrying"
                    );
                    logged = Some(reason);
                }
            }
        }
        // Add jitter, so that nodes that lost each other at the same moment do not dial in
        // lockstep.
        let jitter = rand::rng().random_range(0.5..=1.0);
        let pause = async {
            tokio::time::sleep(BACKOFF.next(&mut retries).mul_f64(jitter)).await;
            // A peer that is probably up needs no retry permit, so it does not queue behind dead
            // peers.
            let is_recent = was_connected && disconnected_since.elapsed() < RECENT_LOSS;
            if is_recent || transport.connected_address(peer.id).is_some() {
                None
            } else {
                redials.permits.acquire().await.ok()
            }
        };
        permit = tokio::select! {
            permit = pause => permit,
            () = redial.notified() => None,
        };
    }
}

/// Waits until the peer dials this node. Inbound dials shortly after this node began its own dial
/// are ignored, because simultaneous dials usually both succeed within that time.
async fn wait_for_inbound_dial(redial: &Notify) {
    tokio::time::sleep(BACKOFF.min * 2).await;
    redial.notified().await;
}

#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error(transparent)]
    Find(#[from] DiscoveryError),
    #[error("{source} (observed address {seen} also unreachable); set `advertise` on the peer")]
    WrongAddress {
        seen: SocketAddr,
        source: DiscoveryError,
    },
}

/// Dials a node. It tries the address in the roster first, then the address in the layout, because
/// gossip may be outdated or wrong. Finally it tries the address from which the node is connected
/// to this one. This works even if the port was changed in the node's configuration, because a node
/// dials from the port on which it listens.
async fn dial(
    endpoint: &Endpoint,
    peer: &NodeSpec,
    addresses: &LayoutAddresses,
    transport: &GossipTransport,
) -> Result<Connection, ConnectError> {
    let address_of = |node| addresses.layout_address(NodeId(node));
    let mut found = endpoint.find(peer.id.0, &peer.quic, address_of).await;
    if let (Err(_), Some(address)) = (
        &found,
        addresses
            .layout_address(peer.id)
            .filter(|a| *a != peer.quic),
    ) {
        found = endpoint.find(peer.id.0, &address, address_of).await;
    }
    let (failure, seen) = match (found, transport.connected_address(peer.id)) {
        (Err(failure), Some(seen)) => (failure, seen),
        (found, _) => return Ok(found?),
    };
    // Try the address from which the node is connected, unless that address just failed. Do so for
    // any kind of failure, because another process may have taken over the node's old address.
    if matches!(&failure, DiscoveryError::Dial(error) if error.address() == seen) {
        return Err(failure.into());
    }
    match endpoint.dial(seen, ExpectedPeer::Node(peer.id.0)).await {
        Ok(connection) => {
            tracing::warn!(
                peer = peer.name,
                configured = peer.quic,
                found = %seen,
                "advertised peer address unreachable, using observed address; set `advertise` \
                 on the peer to allow client connections"
            );
            Ok(connection)
        }
        Err(_) => Err(ConnectError::WrongAddress {
            seen,
            source: failure,
        }),
    }
}

/// The task that reads one accepted connection to its end.
pub(crate) type ReaderTask = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Accepts connections until the endpoint is closed. Each connection's reader is sent to another
/// task, because the readers must outlive this task.
pub(crate) async fn accept(
    mut acceptor: Acceptor,
    events: EventSender,
    redials: ReconnectPolicy,
    transport: GossipTransport,
    access: CredentialCache,
    mut clients: ClientLimits,
    readers: UnboundedSender<ReaderTask>,
) {
    while let Some(connection) = acceptor.accept().await {
        let id = events.next_connection_id();
        let (sender, receiver) = connection.split();
        let client = match sender.peer() {
            Identity::Node(peer) => {
                redials.notify(NodeId(*peer));
                None
            }
            Identity::Client(name) => match clients.admit(name, &sender, &access) {
                None => continue,
                admitted => admitted,
            },
        };
        let direction = Direction::Accepted(sender.peer().clone());
        events.push(Event::Opened(id, direction, sender.clone()));
        let events = events.clone();
        let transport = transport.clone();
        let access = access.clone();
        let reader = Box::pin(async move {
            if let Identity::Client(name) = sender.peer() {
                let generation = sender.peer_name().generation;
                access.refresh_for_client(name, generation).await;
            }
            match client {
                Some(client) => client.read(&events, id, receiver).await,
                None => read(&events, &transport, id, sender, receiver).await,
            }
        });
        if readers.send(reader).is_err() {
            return;
        }
    }
}

/// Queues the frames of a connection until it ends, and then reports the reason. Also carries
/// gossip over the connection.
async fn read(
    events: &EventSender,
    transport: &GossipTransport,
    id: ConnectionId,
    sender: Sender,
    mut receiver: Receiver,
) {
    let gossip = transport.exchange_gossip(id, &sender, receiver.datagrams());
    let frames = async {
        while let Some(frames) = receiver.recv().await {
            if !events.push_frames(id, frames).await {
                return false;
            }
        }
        true
    };
    let is_queued = tokio::select! {
        is_queued = frames => is_queued,
        () = gossip => unreachable!("runs until dropped"),
    };
    if !is_queued {
        return;
    }
    let reason = sender.closed().await;
    events.push(Event::Closed(id, reason));
}
