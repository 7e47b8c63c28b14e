//! Detects local IP addresses.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// Replaces the wildcard address `[::]` with `0.0.0.0` if the machine has no IPv6.
pub(crate) fn with_ipv4_fallback(address: SocketAddr) -> SocketAddr {
    let any = Ipv6Addr::UNSPECIFIED;
    if address.ip() == any && UdpSocket::bind((any, 0)).is_err() {
        SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), address.port())
    } else {
        address
    }
}
