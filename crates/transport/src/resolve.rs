//! Resolves `host:port` to socket addresses.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// Why an address could not be used.
#[derive(Debug, thiserror::Error)]
pub enum ResolveError {
    /// The address is not of the form `host:port`.
    #[error(
        "invalid address \"{0}\": expected host:port, such as 10.0.0.1:7401, [::1]:7401 or \
         db1.example.org:7401"
    )]
    Malformed(String),
    /// Other machines cannot dial the address.
    #[error(
        "cannot advertise \"{address}\": {why}; use an IP address or host name reachable from \
         other machines"
    )]
    Unspecified {
        /// The address.
        address: String,
        /// Why the address cannot be advertised.
        why: &'static str,
    },
    /// The system's resolver failed, or does not know the name.
    #[error("failed to resolve \"{address}\": {reason}")]
    Unknown {
        /// The address to resolve.
        address: String,
        /// The message of the resolver.
        reason: String,
    },
}

/// Splits an address into host and port, without resolving the name. It also accepts plain socket
/// addresses.
///
/// # Errors
///
/// [`ResolveError::Malformed`].
pub fn split_address(address: &str) -> Result<(&str, u16), ResolveError> {
    let malformed = || ResolveError::Malformed(address.to_owned());
    let (host, port) = address.rsplit_once(':').ok_or_else(malformed)?;
    let port: u16 = port.parse().map_err(|_| malformed())?;
    if address.parse::<SocketAddr>().is_ok() {
        return Ok((host, port));
    }
    // A remaining bracket or colon means a malformed IPv6 address.
    if host.is_empty() || host.contains(['[', ']', ':', '/', ' ']) {
        return Err(malformed());
    }
    Ok((host, port))
}

/// Checks that an address can identify one machine to others. Does not resolve names.
///
/// # Errors
///
/// [`ResolveError::Malformed`] and [`ResolveError::Unspecified`].
pub fn check_reachable(address: &str) -> Result<(), ResolveError> {
    let (host, port) = split_address(address)?;
    let ip = match address.parse::<SocketAddr>() {
        Ok(address) => Some(address.ip().to_canonical()),
        Err(_) => None,
    };
    let why = match ip {
        _ if port == 0 => "port must not be 0",
        Some(ip) if ip.is_unspecified() => "wildcard address",
        Some(ip) if ip.is_multicast() || ip == IpAddr::V4(Ipv4Addr::BROADCAST) => {
            "multicast or broadcast address"
        }
        // Reject other numeric hosts, such as `0` and `127.1`, because resolvers would treat them
        // as IP addresses.
        None if host.chars().all(|c| c.is_ascii_digit() || c == '.') => {
            "not a valid IPv4 address or host name"
        }
        _ => return Ok(()),
    };
    Err(ResolveError::Unspecified {
        address: address.to_owned(),
        why,
    })
}

/// Resolves `host:port` to all its addresses, at least one, in the resolver's order and without
/// duplicates. The host is a name, an IPv4 address, or an IPv6 address in brackets. An IP address
/// is returned without a DNS lookup.
///
/// # Errors
///
/// See [`ResolveError`].
pub async fn resolve(address: &str) -> Result<Vec<SocketAddr>, ResolveError> {
    if let Ok(plain) = address.parse() {
        return Ok(vec![plain]);
    }
    let (host, port) = split_address(address)?;
    let unknown = |reason: String| ResolveError::Unknown {
        address: address.to_owned(),
        reason,
    };
    let found = tokio::net::lookup_host((host, port))
        .await
        .map_err(|error: io::Error| unknown(error.to_string()))?;
    let mut addresses: Vec<SocketAddr> = Vec::new();
    for address in found {
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    if addresses.is_empty() {
        return Err(unknown("no addresses found".into()));
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_must_identify_one_machine() {
        for good in [
            "10.0.0.1:7401",
            "127.0.0.1:1",
            "[::1]:7401",
            "[fe80::1%3]:7401",
            "db1.example.org:7401",
            "db-1:7401",
            "1st.example.org:7401",
        ] {
            assert!(check_reachable(good).is_ok(), "{good}");
        }
        for nowhere in [
            "0.0.0.0:7401",
            "[::]:7401",
            "[::ffff:0.0.0.0]:7401",
            "224.0.0.1:7401",
            "[ff02::1]:7401",
            "255.255.255.255:7401",
            "10.0.0.1:0",
            "db1.example.org:0",
            "0:7401",
            "127.1:7401",
        ] {
            let error = check_reachable(nowhere).unwrap_err();
            assert!(
                matches!(error, ResolveError::Unspecified { .. }),
                "{nowhere}: {error}"
            );
        }
        assert!(matches!(
            check_reachable("db1"),
            Err(ResolveError::Malformed(_))
        ));
    }
}
