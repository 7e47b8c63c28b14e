//! The event queue of a node: all inputs reach the driver through it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use bytes::Bytes;
use quorate_gateway::{BackendRequest, RequestSource};
use quorate_gossip::Member;
use quorate_protocol::{Rejection, Response};
use quorate_ring::NodeId;
use quorate_storage::CommitEvent;
use quorate_transport::{CloseReason, Identity, Sender};
use tokio::sync::mpsc::error::SendError;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The maximum number of frontend requests in the queue. The driver empties the queue in each
/// iteration, so the queue is this long only if the driver is far behind. Further requests are
/// rejected at once.
const FRONTEND_WAITING_MAX: usize = 4096;

/// Identifies a connection within one run of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct ConnectionId(pub(crate) u64);

/// Which side dialled a connection, and the identity of the peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Direction {
    /// This node dialled the peer: requests go out, and responses come in.
    Dialled(NodeId),
    /// The peer dialled this node: requests come in, and responses go out.
    Accepted(Identity),
}

impl Direction {
    /// The peer, unless it is a client.
    pub(crate) fn node(&self) -> Option<NodeId> {
        match self {
            Direction::Dialled(node) => Some(*node),
            Direction::Accepted(Identity::Node(node)) => Some(NodeId(*node)),
            Direction::Accepted(Identity::Client(_)) => None,
        }
    }
}

/// A process whose connection was refused, because it is not at its node's address.
#[derive(Debug)]
pub(crate) struct RefusedPeer {
    pub(crate) node: NodeId,
    pub(crate) from: SocketAddr,
    /// Whether another process responded at the node's address.
    pub(crate) is_duplicate: bool,
    pub(crate) reason: String,
}

/// A measurement of the free disk space.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct HostSample {
    /// The disk space of the data directory, in bytes.
    pub(crate) used_bytes: u64,
    /// The free bytes on the file system that this process may use. `None` if unknown.
    pub(crate) free_bytes: Option<u64>,
    /// The minimum free space, in bytes.
    pub(crate) reserve_bytes: u64,
}

impl HostSample {
    /// Whether less than the reserve is free.
    pub(crate) fn is_nearly_full(&self) -> bool {
        self.free_bytes
            .is_some_and(|free| free < self.reserve_bytes)
    }
}

/// An input of the driver.
#[derive(Debug)]
pub(crate) enum Event {
    /// The storage's committer reports progress or a failure.
    Commit(CommitEvent),
    /// Storage has prefetched rows that the sans-I/O node is waiting for.
    Prefetched,
    /// Requests from an HTTP or Redis client, or an internal request from the node itself.
    Frontend(FrontendCall),
    /// A dialled node has rejected this node as revoked.
    RejectedAsRevoked,
    /// A process has failed the verification of its address.
    Refused(RefusedPeer),
    /// A connection was opened.
    Opened(ConnectionId, Direction, Sender),
    /// Frames arrived on a connection at the given time. Dropping the permit releases their share
    /// of the queue's byte limit.
    Frames(ConnectionId, Vec<Bytes>, Instant, OwnedSemaphorePermit),
    /// A connection was closed.
    Closed(ConnectionId, CloseReason),
    /// The complete list of members according to gossip. It replaces the previous list.
    Members(Vec<Member>),
    /// Gossip suspects that this node is down.
    Suspected(NodeId),
    /// Gossip found a newer layout. The given node has it.
    NewerLayout(NodeId),
    /// The periodic measurement of disk space and clock.
    HostSample(HostSample),
    /// The files of the node's certificate may have changed.
    Reload,
    /// The node must drain its pending requests and reopen its database.
    Reopen,
    /// The node must drain its pending requests and exit.
    Stop,
    /// The node's thread must run a test's code, which may block or panic.
    #[cfg(test)]
    Run(InjectedFault),
}

#[cfg(test)]
pub(crate) struct InjectedFault(pub(crate) Box<dyn FnOnce() + Send>);

#[cfg(test)]
impl std::fmt::Debug for InjectedFault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("InjectedFault")
    }
}

impl Event {
    /// Returns when a request or message arrived, or `None` for other events.
    pub(crate) fn arrival_time(&self) -> Option<Instant> {
        match self {
            Event::Frontend(call) => Some(call.since),
            Event::Frames(_, _, since, _) => Some(*since),
            _ => None,
        }
    }
}

/// The requests of one [call](quorate_gateway::Call) from a frontend.
#[derive(Debug)]
pub(crate) struct FrontendCall {
    /// When the call arrived.
    pub(crate) since: Instant,
    pub(crate) requests: Vec<BackendRequest>,
    /// `None` if the node itself sends a request, to read the credentials. The metrics do not count
    /// such requests. They are accepted even if the queue is full, because an overloaded node must
    /// still learn which credentials were revoked.
    pub(crate) origin: Option<RequestSource>,
    pub(crate) _slots: FrontendSlots,
}

impl FrontendCall {
    /// Responds that the node is not running, and that the requests had no effect.
    pub(crate) fn reject_as_draining(self) {
        for request in self.requests {
            request.respond(Response::Rejected(Rejection::Draining));
        }
    }
}

/// Counts the requests of a call as waiting, until it is dropped.
#[derive(Debug)]
pub(crate) struct FrontendSlots {
    waiting: Arc<AtomicUsize>,
    count: usize,
}

impl Drop for FrontendSlots {
    fn drop(&mut self) {
        self.waiting.fetch_sub(self.count, Ordering::Relaxed);
    }
}

/// The sending side of the queue. It is cheap to clone and usable from any thread. The queue itself
/// is unbounded, so that the committer never blocks. Sources that could flood it have limits of
/// their own.
#[derive(Clone, Debug)]
pub(crate) struct EventSender {
    queue: UnboundedSender<Event>,
    /// Limits the bytes of received but unhandled frames of all other nodes. At the limit the node
    /// stops reading, and QUIC slows the senders down.
    room: Arc<Semaphore>,
    room_max: u32,
    frontend_waiting: Arc<AtomicUsize>,
    connections: Arc<AtomicU64>,
}

impl EventSender {
    /// Creates a queue with room for two of the largest frames. With less, one connection could
    /// block all others.
    pub(crate) fn new(frame_max: usize) -> (Self, UnboundedReceiver<Event>) {
        let (queue, events) = unbounded_channel();
        let room_max = u32::try_from(2 * frame_max).unwrap_or(u32::MAX);
        let sender = EventSender {
            queue,
            room: Arc::new(Semaphore::new(room_max as usize)),
            room_max,
            frontend_waiting: Arc::default(),
            connections: Arc::default(),
        };
        (sender, events)
    }

    /// Adds an event. Returns false if the driver has ended.
    pub(crate) fn push(&self, event: Event) -> bool {
        self.queue.send(event).is_ok()
    }

    /// Adds a call, or rejects it if the driver has ended.
    pub(crate) fn push_call(&self, call: FrontendCall) {
        if let Err(SendError(Event::Frontend(call))) = self.queue.send(Event::Frontend(call)) {
            call.reject_as_draining();
        }
    }

    /// Returns an identifier for a new connection.
    pub(crate) fn next_connection_id(&self) -> ConnectionId {
        ConnectionId(self.connections.fetch_add(1, Ordering::Relaxed))
    }

    /// Waits until there is room for these frames, then queues them.
    pub(crate) async fn push_frames(&self, id: ConnectionId, frames: Vec<Bytes>) -> bool {
        let since = Instant::now();
        let bytes: usize = frames.iter().map(Bytes::len).sum();
        let share = bytes.clamp(1, self.room_max as usize) as u32;
        let room = self
            .room
            .clone()
            .acquire_many_owned(share)
            .await
            .expect("this semaphore is never closed");
        self.push(Event::Frames(id, frames, since, room))
    }

    /// Reserves queue slots for the requests of a call, or returns `None` if too many are waiting.
    /// An exempt call always gets its slots.
    pub(crate) fn reserve_frontend_slots(
        &self,
        count: usize,
        is_exempt: bool,
    ) -> Option<FrontendSlots> {
        let waiting = Arc::clone(&self.frontend_waiting);
        let before = waiting.fetch_add(count, Ordering::Relaxed);
        let slots = FrontendSlots { waiting, count };
        (is_exempt || before < FRONTEND_WAITING_MAX).then_some(slots)
    }
}
