//! Opens the TCP sockets for clients.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::task::Poll;

use quorate_gateway::Listener;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket};

use crate::host::addresses::with_ipv4_fallback;
use crate::start_error::StartError;

/// Listens at a configured address. With `adds_ipv6_loopback`, also tries the same port at `::1`.
pub(crate) fn listen(
    address: SocketAddr,
    adds_ipv6_loopback: bool,
) -> Result<Listener, StartError> {
    let address = with_ipv4_fallback(address);
    let failed = |source| StartError::Tcp { address, source };
    let socket = bind(address).map_err(failed)?;
    let bound = socket.local_addr().map_err(failed)?;
    let mut sockets = vec![socket];
    if adds_ipv6_loopback {
        sockets.extend(bind_ipv6_loopback(bound.port()));
    }
    Ok(Listener::new(bound, move |context| {
        // Take turns, so that no socket is starved.
        sockets.rotate_left(1);
        sockets
            .iter()
            .map(|socket| socket.poll_accept(context))
            .find(Poll::is_ready)
            .unwrap_or(Poll::Pending)
    }))
}

fn bind_ipv6_loopback(port: u16) -> Option<TcpListener> {
    let address = SocketAddr::from((Ipv6Addr::LOCALHOST, port));
    match bind(address) {
        Ok(socket) => return Some(socket),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => tracing::warn!(
            %address,
            "IPv6 loopback address already in use; connect to 127.0.0.1 instead of localhost"
        ),
        Err(error) => tracing::debug!(%address, %error, "IPv6 not available"),
    }
    None
}

/// Opens a listening socket with a large backlog. With the default of 128, the kernel drops
/// handshakes during a burst, and the affected clients retry only after a second.
fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if address.is_ipv6() {
        // Let `[::]` serve IPv4 too, whatever `net.ipv6.bindv6only` says. Ignore errors, because
        // the socket still serves IPv6.
        let _ = SockRef::from(&socket).set_only_v6(false);
    }
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(4096)
}
