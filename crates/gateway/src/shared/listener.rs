//! The listening TCP sockets of one frontend.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::task::Poll;

use tokio::net::{TcpListener, TcpStream};

/// One or several listening sockets that serve one frontend, with the same limits.
#[derive(Debug)]
pub struct Listener {
    /// The listening sockets. There is always at least one.
    sockets: Vec<TcpListener>,
    /// The index of the socket to poll first. It rotates so that no socket is starved.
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
    /// Adds another socket to accept connections from.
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

    /// Waits for a connection. This method is cancel safe.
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
