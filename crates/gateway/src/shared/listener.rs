//! The sources of a frontend's connections: its own TCP sockets, or a machine's acceptor.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

/// A connection that another thread has accepted, in non-blocking mode, and its peer's address.
pub type AcceptedConnection = (std::net::TcpStream, SocketAddr);

/// The connections that a machine's acceptor hands to one frontend. Clones share the queue, and
/// only one of them may be served at a time.
#[derive(Clone, Debug)]
pub struct ConnectionQueue {
    address: SocketAddr,
    receiver: Arc<Mutex<mpsc::Receiver<AcceptedConnection>>>,
}

impl ConnectionQueue {
    /// Creates a queue of the connections that were accepted at `address`.
    #[must_use]
    pub fn new(address: SocketAddr, receiver: mpsc::Receiver<AcceptedConnection>) -> Self {
        let receiver = Arc::new(Mutex::new(receiver));
        ConnectionQueue { address, receiver }
    }

    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<(TcpStream, SocketAddr)>> {
        let mut receiver = self.receiver.lock().unwrap_or_else(PoisonError::into_inner);
        match ready!(receiver.poll_recv(context)) {
            Some((stream, peer)) => Poll::Ready(TcpStream::from_std(stream).map(|s| (s, peer))),
            // The acceptor has stopped, so no further connection arrives.
            None => Poll::Pending,
        }
    }
}

/// One address of a frontend.
#[derive(Debug)]
pub struct Listener(Source);

#[derive(Debug)]
enum Source {
    Sockets {
        /// There is always at least one.
        sockets: Vec<TcpListener>,
        /// The index of the socket to poll first. It rotates so that no socket is starved.
        next: usize,
    },
    Machine(ConnectionQueue),
}

impl From<TcpListener> for Listener {
    fn from(socket: TcpListener) -> Self {
        Listener::with_alias(socket, None)
    }
}

impl From<ConnectionQueue> for Listener {
    fn from(queue: ConnectionQueue) -> Self {
        Listener(Source::Machine(queue))
    }
}

impl Listener {
    /// Creates a listener that also accepts the connections of `alias`, such as the same port at
    /// the IPv6 loopback address.
    #[must_use]
    pub fn with_alias(socket: TcpListener, alias: Option<TcpListener>) -> Self {
        let sockets = std::iter::once(socket).chain(alias).collect();
        Listener(Source::Sockets { sockets, next: 0 })
    }

    /// The address to which clients connect.
    ///
    /// # Errors
    /// If the operating system does not report it.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match &self.0 {
            Source::Sockets { sockets, .. } => sockets[0].local_addr(),
            Source::Machine(queue) => Ok(queue.address),
        }
    }

    /// Whether all nodes of the machine share this address.
    pub(crate) fn is_machine_address(&self) -> bool {
        matches!(self.0, Source::Machine(_))
    }

    /// Waits for a connection. This method is cancel safe.
    pub(crate) async fn accept(&mut self) -> io::Result<(TcpStream, SocketAddr)> {
        poll_fn(|context| match &mut self.0 {
            Source::Sockets { sockets, next } => {
                for _ in 0..sockets.len() {
                    let accepted = sockets[*next].poll_accept(context);
                    *next = (*next + 1) % sockets.len();
                    if accepted.is_ready() {
                        return accepted;
                    }
                }
                Poll::Pending
            }
            Source::Machine(queue) => queue.poll_accept(context),
        })
        .await
    }
}
