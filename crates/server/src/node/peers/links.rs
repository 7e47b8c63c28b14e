//! Connections between nodes. A node dials every other node of the ring layouts in use, and keeps
//! that connection open. It also accepts connections from others.
//!
//! A node sends requests on the connections that it dialled, and the responses come back on the
//! same connection. Two nodes therefore have two connections, and need not agree on which of them
//! to keep. Each connection begins with a verification of the dialler's address (`dialback`).

use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_node::SmallMap;
use quorate_protocol::Backoff;
use quorate_ring::{NodeId, NodeSpec};
use quorate_transport::{
    Acceptor, Connection, DialError, DiscoveryError, Endpoint, ExpectedPeer, Identity,
};
use rand::RngExt;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::{AbortHandle, JoinSet};

use super::clients::ClientLimits;
use super::dialback::{ClaimError, Dialback, Refusal};
use super::gossip::GossipTransport;
use crate::clients::access::CredentialCache;
use crate::node::event::{ConnectionId, Direction, Event, EventSender, RefusedPeer};
use crate::observe::machine_log::MachineLog;

/// The exponential backoff between dial attempts. With a lower minimum, a dead node would cost its
/// peers a CPU core. With a higher maximum, they would take seconds to notice that it is back.
const BACKOFF: Backoff = Backoff::from_millis(50, 1_000);

/// The backoff after a peer has refused this process. It is longer, because each attempt of a copy
/// costs the original cluster two handshakes. A peer that finds this node again dials it, which
/// ends the pause.
const REFUSED_BACKOFF: Backoff = Backoff::from_millis(50, 5_000);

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

/// What the tasks of all connections share.
#[derive(Clone)]
pub(crate) struct LinkContext {
    pub(crate) endpoint: Endpoint,
    pub(crate) events: EventSender,
    pub(crate) redials: ReconnectPolicy,
    pub(crate) transport: GossipTransport,
    pub(crate) dialback: Dialback,
    pub(crate) log: MachineLog,
}

/// Keeps a connection open to each node in the roster. Never returns, but propagates panics.
pub(crate) async fn maintain_connections(
    cx: LinkContext,
    mut roster: watch::Receiver<Vec<NodeSpec>>,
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
                let dial = maintain_connection(cx.clone(), spec.clone());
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
async fn maintain_connection(cx: LinkContext, peer: NodeSpec) {
    let LinkContext {
        endpoint,
        events,
        redials,
        transport,
        dialback,
        log,
    } = cx;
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
            attempt = dial(&endpoint, &peer, &dialback, &transport) => attempt,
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
        let attempt = match attempt {
            Ok(connection) => dialback.claim(connection).await,
            Err(error) => {
                if let ConnectError::Find(DiscoveryError::Dial(DialError::Revoked { .. })) = error {
                    events.push(Event::RejectedAsRevoked);
                }
                Err(ClaimError::Connection(error.to_string()))
            }
        };
        dialback.record_dial(peer.id, attempt.as_ref().err());
        let backoff = match attempt {
            Err(ClaimError::Refused(_)) => REFUSED_BACKOFF,
            _ => BACKOFF,
        };
        match attempt {
            Ok(accepted) => {
                let began = Instant::now();
                logged = None;
                was_connected = true;
                let id = events.next_connection_id();
                let sender = accepted.connection.sender();
                events.push(Event::Opened(id, Direction::Dialled(peer.id), sender));
                read(
                    &events,
                    &transport,
                    id,
                    accepted.connection,
                    accepted.frames,
                )
                .await;
                drop(accepted.token);
                disconnected_since = Instant::now();
                // A connection that breaks immediately must not reset the backoff.
                if began.elapsed() > BACKOFF.max {
                    retries = 0;
                }
            }
            Err(reason) => {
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
            tokio::time::sleep(backoff.next(&mut retries).mul_f64(jitter)).await;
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
    #[error("{source} (observed address {seen} also unreachable); run `quorate cluster move`")]
    WrongAddress {
        seen: SocketAddr,
        source: DiscoveryError,
    },
}

/// Dials a node at the address in the roster, and then at the one in the layout if gossip has
/// reported another.
///
/// At feature level 1, it finally tries the address from which the node is connected to this one.
/// This works even if the port was changed in the node's configuration, because a node dials from
/// the port on which it listens.
async fn dial(
    endpoint: &Endpoint,
    peer: &NodeSpec,
    dialback: &Dialback,
    transport: &GossipTransport,
) -> Result<Connection, ConnectError> {
    let mut found = dialback.find(peer.id, &peer.quic).await;
    let in_layout = dialback.book().address_of(peer.id).map(str::to_owned);
    if found.is_err()
        && let Some(address) = in_layout
        && address != peer.quic
    {
        found = dialback.find(peer.id, &address).await;
    }
    if dialback.book().is_enforced() {
        return Ok(found?);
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
                "peer address unreachable, using observed address; run `quorate cluster move` to \
                 allow client connections"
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
    cx: LinkContext,
    access: CredentialCache,
    mut clients: ClientLimits,
    readers: UnboundedSender<ReaderTask>,
) {
    while let Some(connection) = acceptor.accept().await {
        let cx = cx.clone();
        let reader: ReaderTask = match connection.peer().clone() {
            Identity::Node(_) => Box::pin(read_from_node(cx, connection)),
            Identity::Client(name) => {
                let (sender, receiver) = connection.split();
                let Some(client) = clients.admit(&name, &sender, &access) else {
                    continue;
                };
                let id = cx.events.next_connection_id();
                let generation = sender.peer_name().generation;
                let direction = Direction::Accepted(sender.peer().clone());
                cx.events.push(Event::Opened(id, direction, sender));
                let access = access.clone();
                Box::pin(async move {
                    access.refresh_for_client(&name, generation).await;
                    cx.dialback.wait_for_first_dials().await;
                    client.read(&cx.events, id, receiver).await;
                })
            }
        };
        if readers.send(reader).is_err() {
            return;
        }
    }
}

/// Verifies the address of a node that has dialled this one, and then reads its connection.
async fn read_from_node(cx: LinkContext, mut connection: Connection) {
    let Some(mut check) = cx.dialback.read_opening(&mut connection).await else {
        return;
    };
    let events = &cx.events;
    let node = check.node();
    let from = connection.remote_address();
    let report = |refusal: Refusal| {
        events.push(Event::Refused(RefusedPeer {
            node,
            from,
            is_duplicate: matches!(refusal, Refusal::Duplicate(_)),
            reason: refusal.to_string(),
        }));
    };
    cx.redials.notify(node);
    if let Err(refusal) = check.admit(&connection).await {
        return report(refusal);
    }
    let id = events.next_connection_id();
    let sender = connection.sender();
    let direction = Direction::Accepted(sender.peer().clone());
    events.push(Event::Opened(id, direction, sender.clone()));
    let mut reading = pin!(read(events, &cx.transport, id, connection, Vec::new()));
    tokio::select! {
        () = &mut reading => {}
        refusal = check.wait_for_refusal() => {
            sender.close(&refusal.to_string());
            report(refusal);
            reading.await;
        }
    }
}

/// Queues `first` and the further frames of a connection until it ends, and then reports the
/// reason. Also carries gossip over the connection.
async fn read(
    events: &EventSender,
    transport: &GossipTransport,
    id: ConnectionId,
    connection: Connection,
    first: Vec<Bytes>,
) {
    let (sender, mut receiver) = connection.split();
    let verified_address = sender.remote_address();
    let gossip = transport.exchange_gossip(id, &sender, receiver.datagrams());
    let frames = async {
        if !first.is_empty() && !events.push_frames(id, first).await {
            return false;
        }
        while let Some(frames) = receiver.recv().await {
            // QUIC lets a connection migrate, so a copy with memory could continue one.
            if sender.remote_address() != verified_address {
                sender.close("peer address changed");
                break;
            }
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
