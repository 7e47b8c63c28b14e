//! The UDP socket of an endpoint.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Once;

use socket2::{Domain, Protocol, Socket, Type};

/// Binds a non-blocking UDP socket with send and receive buffers of `buffer` bytes, if the kernel
/// allows it.
pub(crate) fn bind(addr: SocketAddr, buffer: usize) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP))?;
    if addr.is_ipv6() {
        // Let `[::]` serve IPv4 too. Ignore errors, because the socket still serves IPv6.
        let _ = socket.set_only_v6(false);
    }
    // Ignore errors. A smaller buffer only reduces throughput, because QUIC retransmits lost
    // packets.
    let _ = socket.set_recv_buffer_size(buffer);
    let _ = socket.set_send_buffer_size(buffer);
    let receive = socket.recv_buffer_size()?;
    let send = socket.send_buffer_size()?;
    if receive.min(send) < buffer {
        static CLAMPED: Once = Once::new();
        CLAMPED.call_once(|| {
            tracing::debug!(
                wanted = buffer,
                receive,
                send,
                "UDP buffer size limited by the kernel; increase net.core.rmem_max and \
                 net.core.wmem_max"
            );
        });
    }
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    Ok(socket.into())
}
