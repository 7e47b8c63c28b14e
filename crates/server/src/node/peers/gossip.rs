//! Runs gossip among all nodes of the cluster, to discover nodes and their addresses.
//! Packets travel as datagrams on the existing connections between nodes.
//!
//! A connection shows the state of the peer more reliably than gossip, so the sans-I/O node learns
//! only from connections which nodes are up or down. A suspicion only starts a probe. Gossip covers
//! nodes without a connection to this one: nodes that are in no layout, and members whose address
//! this node does not know. Like the driver, this module contains no decisions; `quorate-gossip`
//! makes them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_gossip::{Gossip, Input, Member, Output, State};
use quorate_node::SmallMap;
use quorate_protocol::NonMember;
use quorate_ring::{NodeId, NodeSpec};
use quorate_transport::{DatagramReceiver, Endpoint, ExpectedPeer, Identity, Sender, resolve};
use tokio::sync::{mpsc, oneshot, watch};

use super::dialback::Dialback;
use crate::config::ValidatedConfig;
use crate::node::event::{ConnectionId, Event, EventSender};
use crate::observe::metrics::Metrics;

/// The capacity of the queue of received packets. Further packets are dropped, because only fresh
/// ones are useful.
const PACKETS_WAITING_MAX: usize = 256;

/// How often the seed nodes are dialled while this node has no connection.
const SEED_INTERVAL_ALONE: Duration = Duration::from_secs(1);
/// How often the seed nodes are dialled while this node has connections. Without these dials, two
/// parts of a cluster would never find each other if all their nodes changed addresses.
const SEED_INTERVAL: Duration = Duration::from_secs(30);
/// How long a connection to a seed is kept. In this time the node learns the addresses of the seed
/// and of all other nodes, and dials them.
const SEED_CONNECTION_TIME: Duration = Duration::from_secs(10);

/// The open connections to other nodes.
type RouteTable = SmallMap<NodeId, SmallMap<ConnectionId, Sender>>;

/// The connections that gossip uses. Cheap to clone.
#[derive(Clone)]
pub(crate) struct GossipTransport {
    routes: Arc<watch::Sender<RouteTable>>,
    packets: mpsc::Sender<(NodeId, Bytes)>,
}

/// Keeps a connection in the route table until this guard is dropped.
struct RouteGuard<'a>(&'a GossipTransport, NodeId, ConnectionId);

impl Drop for RouteGuard<'_> {
    fn drop(&mut self) {
        let RouteGuard(transport, node, id) = self;
        transport.routes.send_modify(|routes| {
            if let Some(connections) = routes.get_mut(node) {
                connections.remove(id);
                if connections.is_empty() {
                    routes.remove(node);
                }
            }
        });
    }
}

impl GossipTransport {
    pub(crate) fn new() -> (Self, mpsc::Receiver<(NodeId, Bytes)>) {
        let (packets, received) = mpsc::channel(PACKETS_WAITING_MAX);
        let routes = Arc::new(watch::Sender::new(RouteTable::new()));
        (GossipTransport { routes, packets }, received)
    }

    /// Carries gossip over a connection until the future is dropped. Only nodes take part;
    /// datagrams from clients are ignored.
    pub(crate) async fn exchange_gossip(
        &self,
        id: ConnectionId,
        sender: &Sender,
        datagrams: DatagramReceiver,
    ) {
        if let Identity::Node(peer) = sender.peer() {
            let peer = NodeId(*peer);
            let _route = RouteGuard(self, peer, id);
            self.routes.send_modify(|routes| {
                routes.entry(peer).or_default().insert(id, sender.clone());
            });
            while let Some(packet) = datagrams.recv().await {
                let _ = self.packets.try_send((peer, packet));
            }
        }
        std::future::pending().await
    }

    /// Whether there is a connection to this address.
    fn is_connected_to(&self, address: SocketAddr) -> bool {
        let routes = self.routes.borrow();
        let mut all = routes.values().flat_map(SmallMap::values);
        all.any(|sender| sender.remote_address() == address)
    }

    /// The address from which a node is connected, if it is.
    pub(crate) fn connected_address(&self, node: NodeId) -> Option<SocketAddr> {
        let routes = self.routes.borrow();
        let (_, latest) = routes.get(&node)?.last()?;
        Some(latest.remote_address())
    }

    /// Sends a packet over the latest open connection to a node, if there is one.
    fn send(&self, node: NodeId, packet: &Bytes) {
        let routes = self.routes.borrow();
        let connections = routes.get(&node).into_iter().flatten();
        let open = connections.rev().find(|(_, sender)| !sender.is_closed());
        if let Some((_, sender)) = open
            && let Err(error) = sender.send_datagram(packet.clone())
        {
            tracing::debug!(%node, %error, "failed to send gossip packet");
        }
    }
}

/// Information that the driver passes to gossip.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct LocalGossipState {
    /// The version of the latest layout that this node knows.
    pub(crate) layout: u64,
    /// The address that this node announces.
    pub(crate) quic: String,
}

/// The state and channels of the gossip task.
pub(crate) struct GossipTask {
    pub(crate) core: Gossip,
    pub(crate) transport: GossipTransport,
    pub(crate) events: EventSender,
    pub(crate) metrics: Arc<Metrics>,
}

/// Creates the gossip state machine, with the identity that this node advertises.
pub(crate) fn new_core(checked: &ValidatedConfig, generation: u64) -> Gossip {
    let ValidatedConfig { config, own, .. } = checked;
    let identity = quorate_gossip::Identity {
        node: own.id,
        generation,
        name: own.name.clone(),
        quic: config.advertise.as_ref().unwrap_or(&own.quic).clone(),
        http: own.http.clone(),
    };
    Gossip::new(identity, rand::random())
}

/// Runs gossip until `leave` is signalled, and then announces that this node leaves.
pub(crate) async fn run(
    task: GossipTask,
    mut packets: mpsc::Receiver<(NodeId, Bytes)>,
    mut local_info: watch::Receiver<LocalGossipState>,
    mut leave: oneshot::Receiver<()>,
) {
    let GossipTask {
        mut core,
        transport,
        events,
        metrics,
    } = task;
    let origin = Instant::now();
    let mut routes = transport.routes.subscribe();
    routes.mark_changed();
    let mut out = Vec::new();
    let mut is_leaving = false;
    while !is_leaving {
        let wake_at = core
            .wake_at()
            .map(|offset| origin + offset)
            .unwrap_or_else(|| Instant::now() + SEED_INTERVAL);
        let packet;
        let input = tokio::select! {
            Some((from, bytes)) = packets.recv() => {
                packet = bytes;
                Input::Packet(from, &packet)
            }
            Ok(()) = routes.changed() => {
                Input::Contacts(routes.borrow_and_update().keys().copied().collect())
            }
            Ok(()) = local_info.changed() => {
                let LocalGossipState { layout, quic } = local_info.borrow_and_update().clone();
                core.handle(origin.elapsed(), Input::Moved(quic), &mut out);
                Input::Layout(layout)
            }
            _ = &mut leave => {
                is_leaving = true;
                Input::Leave
            }
            () = tokio::time::sleep_until(wake_at.into()) => Input::Wake,
        };
        let is_wake = matches!(input, Input::Wake);
        core.handle(origin.elapsed(), input, &mut out);
        for output in out.drain(..) {
            match output {
                Output::Send(node, packet) => transport.send(node, &packet),
                Output::Changed => {
                    events.push(Event::Members(core.members().collect()));
                }
                Output::Suspected(node) => {
                    events.push(Event::Suspected(node));
                }
                Output::RequestLayout(node) => {
                    events.push(Event::NewerLayout(node));
                }
            }
        }
        // Updating the metrics a few times per second is enough.
        if is_wake {
            metrics.update_gossip(&core);
        }
    }
}

/// Dials the seeds periodically. Any reachable seed supplies all peer addresses. A node that
/// ignores such addresses dials no seeds: in a copied cluster, they may lead to the original.
pub(crate) async fn dial_seeds(
    endpoint: Endpoint,
    dialback: Dialback,
    seeds: Vec<String>,
    transport: GossipTransport,
    events: EventSender,
) {
    // Remember which seed is this node itself, since all nodes usually share one seed list.
    let mut own = None;
    loop {
        let is_alone = transport.routes.borrow().is_empty();
        for seed in &seeds {
            if dialback.book().is_authoritative() {
                break;
            }
            if let Err(reason) =
                exchange_with_seed(&endpoint, &dialback, seed, &mut own, &transport, &events).await
            {
                tracing::debug!(seed, reason, "failed to connect to seed");
            }
        }
        let pause = if is_alone {
            SEED_INTERVAL_ALONE
        } else {
            SEED_INTERVAL
        };
        tokio::time::sleep(pause).await;
    }
}

/// Exchanges gossip with a seed for up to [`SEED_CONNECTION_TIME`]. `own` remembers the seed
/// address that turned out to be this node.
async fn exchange_with_seed(
    endpoint: &Endpoint,
    dialback: &Dialback,
    seed: &str,
    own: &mut Option<SocketAddr>,
    transport: &GossipTransport,
    events: &EventSender,
) -> Result<(), String> {
    let mut last_error = String::new();
    let addresses = resolve(seed).await.map_err(|e| e.to_string())?;
    if addresses
        .iter()
        .any(|address| *own == Some(*address) || transport.is_connected_to(*address))
    {
        return Ok(());
    }
    for address in addresses {
        let connection = match endpoint.dial(address, ExpectedPeer::AnyNode).await {
            Ok(connection) => connection,
            Err(error) => {
                last_error = error.to_string();
                continue;
            }
        };
        if connection.peer() == endpoint.identity() {
            *own = Some(address);
            return Ok(());
        }
        let is_known = match connection.peer() {
            Identity::Node(id) => transport.routes.borrow().contains_key(&NodeId(*id)),
            Identity::Client(_) => true,
        };
        if is_known {
            return Ok(());
        }
        let accepted = dialback
            .claim(connection)
            .await
            .map_err(|error| error.to_string())?;
        let (sender, receiver) = accepted.connection.split();
        let gossip =
            transport.exchange_gossip(events.next_connection_id(), &sender, receiver.datagrams());
        let _ = tokio::time::timeout(SEED_CONNECTION_TIME, async {
            tokio::select! {
                () = gossip => {}
                _ = sender.closed() => {}
            }
        })
        .await;
        return Ok(());
    }
    Err(last_error)
}

/// The maximum number of nodes outside all layouts that are dialled. Without a limit, anyone with a
/// valid certificate could announce any number of nodes.
const NON_MEMBERS_MAX: usize = 64;

/// Updates the addresses in a roster from gossip, and adds running nodes that are in no layout. A
/// connected node keeps the address at which it was reached, because that address is known to work.
/// With `keeps_addresses`, the nodes that are already in the roster stay unchanged.
pub(crate) fn update_roster(
    roster: &mut SmallMap<NodeId, NodeSpec>,
    members: &[Member],
    keeps_addresses: bool,
    connected: impl Fn(NodeId) -> Option<String>,
) {
    let mut non_members = SmallMap::new();
    for Member { identity, state } in members {
        let address = connected(identity.node).or_else(|| {
            let quic = identity.quic.clone();
            (!quic.is_empty()).then_some(quic)
        });
        let Some(quic) = address else {
            continue;
        };
        match roster.get_mut(&identity.node) {
            Some(_) if keeps_addresses => {}
            Some(spec) => spec.quic = quic,
            None if *state != State::Down => {
                let spec = NodeSpec {
                    id: identity.node,
                    name: identity.name.clone(),
                    region: String::new(),
                    zone: String::new(),
                    weight: 0,
                    quic,
                    http: identity.http.clone(),
                    machine: None,
                };
                non_members.insert(identity.node, spec);
            }
            None => {}
        }
    }
    // The map is sorted by node id. So the limit selects the same nodes each time, even if gossip
    // reports them in another order.
    roster.extend(non_members.into_iter().take(NON_MEMBERS_MAX));
}

/// The running members that no layout contains.
pub(crate) fn non_members(
    members: &[Member],
    is_member: impl Fn(NodeId) -> bool,
    has_left: impl Fn(NodeId) -> bool,
) -> Vec<NonMember> {
    members
        .iter()
        .filter(|member| member.state != State::Down)
        .map(|member| &member.identity)
        .filter(|identity| !is_member(identity.node))
        .map(|identity| NonMember {
            id: identity.node,
            name: identity.name.clone(),
            quic: identity.quic.clone(),
            http: identity.http.clone(),
            has_left: has_left(identity.node),
            is_duplicate: false,
        })
        .collect()
}
