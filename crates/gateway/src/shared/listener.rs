//! The source of the connections to one address.

use std::fmt;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::task::{Context, Poll};

use tokio::net::{TcpListener, TcpStream};

/// A new connection, and its peer's address.
type Accepted = io::Result<(TcpStream, SocketAddr)>;

type PollAccept = dyn FnMut(&mut Context<'_>) -> Poll<Accepted> + Send;

/// One address of a frontend.
pub struct Listener {
    address: SocketAddr,
    poll_accept: Box<PollAccept>,
}

impl Listener {
    /// Creates a listener for the connections to `address`. `poll_accept` has the contract of
    /// [`TcpListener::poll_accept`].
    pub fn new(
        address: SocketAddr,
        poll_accept: impl FnMut(&mut Context<'_>) -> Poll<Accepted> + Send + 'static,
    ) -> Listener {
        let poll_accept = Box::new(poll_accept);
        Listener {
            address,
            poll_accept,
        }
    }

    /// The address to which clients connect.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Waits for a connection. This method is cancel safe.
    ///
    /// # Errors
    /// If the operating system cannot accept it, for example without a free file descriptor.
    pub async fn accept(&mut self) -> io::Result<(TcpStream, SocketAddr)> {
        poll_fn(&mut self.poll_accept).await
    }
}

impl From<TcpListener> for Listener {
    fn from(socket: TcpListener) -> Listener {
        let address = socket.local_addr().expect("a bound socket has an address");
        Listener::new(address, move |context| socket.poll_accept(context))
    }
}

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Listener").field(&self.address).finish()
    }
}
