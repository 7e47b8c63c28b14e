//! The listening TCP sockets of one frontend.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::task::Poll;

use tokio::net::{TcpListener, TcpStream};

/// One or several listening sockets that serve one frontend, with the same limits.
#[derive(Debug)]
pub struct Listener {
    /// At least one.
    sockets: Vec<TcpListener>,
    /// The socket that is asked first for the next connection, so that none of them starves.
    next: usize,
}

impl From<TcpListener> for Listener {
    fn from(socket: TcpListener) -> Self {
        Listener {
            sockets: vec![socket],
            next: 0,
        }
    }
}

impl Listener {
    /// Also accepts the connections of this socket.
    pub fn add(&mut self, socket: TcpListener) {
        self.sockets.push(socket);
    }

    /// The address of the first socket.
    ///
    /// # Errors
    /// If the operating system does not report it.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.sockets[0].local_addr()
    }

    /// Waits for a connection. Cancelling this future loses none.
    pub(crate) async fn accept(&mut self) -> io::Result<(TcpStream, SocketAddr)> {
        poll_fn(|context| {
            for _ in 0..self.sockets.len() {
                let accepted = self.sockets[self.next].poll_accept(context);
                self.next = (self.next + 1) % self.sockets.len();
                if accepted.is_ready() {
                    return accepted;
                }
            }
            Poll::Pending
        })
        .await
    }
}
