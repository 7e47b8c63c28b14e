//! Helpers for `host:port` addresses.

use std::net::IpAddr;

/// Returns the host part of a `host:port` address, without IPv6 brackets.
#[must_use]
pub fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Whether an address is a loopback address, which only this machine can reach.
#[must_use]
pub fn is_loopback(address: &str) -> bool {
    let host = host_of(address);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Whether two addresses name the same host. Aliases of a host are not detected.
#[must_use]
pub fn is_same_host(a: &str, b: &str) -> bool {
    host_of(a) == host_of(b) || (is_loopback(a) && is_loopback(b))
}
