//! Accepts the connections to an address, and hands each to one of the nodes that serve it.
//!
//! The acceptor has its own thread, so that it depends on no node. It does not use `SO_REUSEPORT`,
//! which would let a second cluster bind the same port, and would reset the connections that are
//! queued for a stopping node.
//!
//! *Invariant:* the socket is open only while a node serves it. Otherwise the system refuses
//! connections, which tells clients that nothing was executed, and that they may fail over.

use std::future::pending;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, OnceLock};
use std::task::{Poll, ready};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures_util::future::select_all;
use quorate_gateway::{ACCEPT_PAUSE, ConnectionStats, Listener};
use tokio::runtime::Handle;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Notify, mpsc, oneshot};

use super::slots::{self, NodeSlot};
use crate::clients::sockets;
use crate::start_error::StartError;

/// The connections that may wait for one frontend. They hold file descriptors outside its
/// connection limit, so further ones stay in the kernel's backlog.
const INBOX_CONNECTIONS_MAX: usize = 16;

/// After a start, connections wait this long for all nodes to be ready. Otherwise the first ready
/// node would get all clients that are reconnecting, and keep them.
const START_WAIT_MAX: Duration = Duration::from_secs(3);

/// How often the acceptor checks the nodes during a start.
const START_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How often the acceptor retries while the inboxes are full.
const INBOX_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A connection in non-blocking mode that belongs to no runtime, and its peer's address.
type Connection = (TcpStream, SocketAddr);

/// The thread that listens on all client addresses. Dropping it closes them.
#[derive(Debug)]
pub(super) struct Acceptor {
    runtime: Handle,
    stop: Arc<Notify>,
    thread: Option<JoinHandle<()>>,
}

impl Acceptor {
    pub(super) fn start() -> io::Result<Acceptor> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let handle = runtime.handle().clone();
        let stop = Arc::new(Notify::new());
        let stopped = Arc::clone(&stop);
        let thread = std::thread::Builder::new()
            .name("acceptor".to_owned())
            .spawn(move || runtime.block_on(stopped.notified()))?;
        Ok(Acceptor {
            runtime: handle,
            stop,
            thread: Some(thread),
        })
    }

    /// Closes all addresses, also those of a node that hangs. Open connections are not affected.
    pub(super) fn request_stop(&self) {
        self.stop.notify_one();
    }

    /// Adds an address that `nodes` will serve.
    pub(super) fn add(
        &self,
        configured: SocketAddr,
        adds_ipv6_loopback: bool,
        nodes: &[Arc<NodeSlot>],
    ) -> Address {
        let (joins, requests) = mpsc::unbounded_channel();
        let task = AddressTask {
            address: configured,
            adds_ipv6_loopback,
            nodes: nodes.to_vec(),
            inboxes: Vec::new(),
            socket: None,
        };
        self.runtime.spawn(task.run(requests));
        Address {
            configured,
            bound: OnceLock::new(),
            joins,
        }
    }
}

impl Drop for Acceptor {
    fn drop(&mut self) {
        self.request_stop();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// A client address of the process.
#[derive(Debug)]
pub(super) struct Address {
    configured: SocketAddr,
    bound: OnceLock<SocketAddr>,
    joins: mpsc::UnboundedSender<JoinRequest>,
}

/// A node's inbox, and the channel for the address at which the socket is then open.
type JoinRequest = (Inbox, oneshot::Sender<Result<SocketAddr, StartError>>);

impl Address {
    /// The address, with the port that the system has chosen for port 0 once a node has joined.
    pub(super) fn local_addr(&self) -> SocketAddr {
        *self.bound.get().unwrap_or(&self.configured)
    }

    /// Gives a node its share of the connections, until the listener is dropped. `stats` counts the
    /// open connections of the frontend that will serve them.
    pub(super) async fn join(
        &self,
        node: &Arc<NodeSlot>,
        stats: &Arc<ConnectionStats>,
    ) -> Result<Listener, StartError> {
        let (sender, mut connections) = mpsc::channel(INBOX_CONNECTIONS_MAX);
        let inbox = Inbox {
            node: Arc::clone(node),
            sender,
            stats: Arc::clone(stats),
        };
        let (report, opened) = oneshot::channel();
        // If the acceptor has stopped, the receiver reports it.
        let _ = self.joins.send((inbox, report));
        let address = opened.await.map_err(StartError::internal)??;
        self.bound.get_or_init(|| address);
        Ok(Listener::new(address, move |context| {
            let Some((stream, peer)) = ready!(connections.poll_recv(context)) else {
                return Poll::Pending;
            };
            Poll::Ready(tokio::net::TcpStream::from_std(stream).map(|stream| (stream, peer)))
        }))
    }
}

/// The acceptor's end of one frontend's queue.
#[derive(Debug)]
struct Inbox {
    node: Arc<NodeSlot>,
    sender: mpsc::Sender<Connection>,
    stats: Arc<ConnectionStats>,
}

impl Inbox {
    /// The inbox with the lowest rank gets the next connection: that of the ready node with the
    /// fewest connections. If no node is ready, another one gets it, so that probes, metrics and
    /// requests with small quorums still work. Members come first then, because a removed node
    /// rejects all requests.
    fn rank(&self) -> impl Ord + use<> {
        let handle = self.node.handle();
        let is_available = handle.as_ref().is_some_and(|node| node.is_available());
        let is_responsive = handle.is_some_and(|node| node.is_responsive());
        let queued = self.sender.max_capacity() - self.sender.capacity();
        (
            !is_available,
            !is_responsive,
            !is_available && !self.node.is_member(),
            queued == INBOX_CONNECTIONS_MAX,
            self.stats.open() + queued,
        )
    }
}

/// The state of one address on the acceptor's thread.
struct AddressTask {
    address: SocketAddr,
    adds_ipv6_loopback: bool,
    nodes: Vec<Arc<NodeSlot>>,
    inboxes: Vec<Inbox>,
    /// `None` while there are no inboxes.
    socket: Option<OpenSocket>,
}

struct OpenSocket {
    listener: Listener,
    /// Until this time, connections wait for all nodes to be ready.
    waits_until: Instant,
    /// An accepted connection for which no inbox had room.
    undelivered: Option<Connection>,
}

impl AddressTask {
    async fn run(mut self, mut joins: mpsc::UnboundedReceiver<JoinRequest>) {
        loop {
            tokio::select! {
                biased;
                request = joins.recv() => match request {
                    Some((inbox, report)) => _ = report.send(self.add(inbox)),
                    None => return,
                },
                () = wait_for_closed_inbox(&self.inboxes) => self.remove_closed_inboxes(),
                () = distribute(self.socket.as_mut(), &self.nodes, &self.inboxes) => {}
            }
        }
    }

    fn add(&mut self, inbox: Inbox) -> Result<SocketAddr, StartError> {
        if self.socket.is_none() {
            let listener = sockets::listen(self.address, self.adds_ipv6_loopback)?;
            // Keep the port that clients know, even if the system originally chose it.
            self.address = listener.local_addr();
            self.socket = Some(OpenSocket {
                listener,
                waits_until: Instant::now() + START_WAIT_MAX,
                undelivered: None,
            });
        }
        self.inboxes.push(inbox);
        Ok(self.address)
    }

    fn remove_closed_inboxes(&mut self) {
        self.inboxes.retain(|inbox| !inbox.sender.is_closed());
        if self.inboxes.is_empty() {
            self.socket = None;
        }
    }
}

async fn wait_for_closed_inbox(inboxes: &[Inbox]) {
    if inboxes.is_empty() {
        return pending().await;
    }
    select_all(inboxes.iter().map(|inbox| Box::pin(inbox.sender.closed()))).await;
}

/// Hands out the connections of a socket. It never returns, and is cancel safe.
async fn distribute(socket: Option<&mut OpenSocket>, nodes: &[Arc<NodeSlot>], inboxes: &[Inbox]) {
    let Some(socket) = socket else {
        return pending().await;
    };
    let has_choice = nodes.len() > 1;
    while has_choice && Instant::now() < socket.waits_until && slots::all_ready(nodes).is_err() {
        tokio::time::sleep(START_POLL_INTERVAL).await;
    }
    socket.waits_until = Instant::now();
    loop {
        let connection = match socket.undelivered.take() {
            Some(connection) => connection,
            None => next_connection(&mut socket.listener).await,
        };
        let inbox = inboxes.iter().min_by_key(|inbox| inbox.rank());
        let sent = inbox
            .expect("an open socket has an inbox")
            .sender
            .try_send(connection);
        socket.undelivered = sent.err().map(TrySendError::into_inner);
        if socket.undelivered.is_some() {
            tokio::time::sleep(INBOX_POLL_INTERVAL).await;
        }
    }
}

async fn next_connection(listener: &mut Listener) -> Connection {
    loop {
        let accepted = listener.accept().await;
        match accepted.and_then(|(stream, peer)| Ok((stream.into_std()?, peer))) {
            Ok(connection) => return connection,
            Err(error) => {
                tracing::debug!(%error, "failed to accept connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}
