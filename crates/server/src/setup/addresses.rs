//! Chooses the addresses of new nodes and machines.
//!
//! Node ports count up from the cluster's base port, and machine ports count down from it. The two
//! ranges therefore never meet, however many nodes are enrolled later.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

use quorate_report::{host_of, is_loopback};
use quorate_ring::NodeSpec;
use quorate_transport::check_reachable;

use super::files::InitError;
use crate::config::read_settings;

/// The QUIC and HTTP addresses of a node that others reach at this host. The HTTP address is always
/// a loopback address, because HTTP is not encrypted.
pub(super) fn addresses(host: &str, port: u16) -> Result<(String, String), InitError> {
    let ip: Option<IpAddr> = host.parse().ok();
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
    if ip.is_none() && (host.is_empty() || !host.chars().all(is_allowed)) {
        return Err(InitError::Options(format!(
            "invalid host {host:?}: expected a host name or IP address without a port"
        )));
    }
    let quic = match ip {
        Some(ip) => SocketAddr::new(ip, port).to_string(),
        None => format!("{host}:{port}"),
    };
    check_reachable(&quic).map_err(|error| InitError::Options(error.to_string()))?;
    let local = ip.filter(IpAddr::is_loopback);
    let http = SocketAddr::new(local.unwrap_or(Ipv4Addr::LOCALHOST.into()), port);
    Ok((quic, http.to_string()))
}

pub(super) fn port_of(address: &str) -> Option<u16> {
    address.rsplit_once(':')?.1.parse().ok()
}

/// Returns the HTTP address in the layout for this listen address. A layout has no wildcards.
pub(super) fn layout_address(mut listen: SocketAddr) -> String {
    if listen.ip().is_unspecified() {
        listen.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    listen.to_string()
}

/// Gives all nodes of a new machine one HTTP address: the highest port up to `base_port` that is
/// not used by `others`, or by their files in `dir`. A single node keeps its own address.
pub(super) fn assign_machine_address(
    machine: &mut [NodeSpec],
    others: &[NodeSpec],
    dir: &Path,
    base_port: u16,
) -> Result<(), InitError> {
    let [first, _, ..] = &*machine else {
        return Ok(());
    };
    let mut used = BTreeSet::new();
    for node in others.iter().filter(|node| host(node) == host(first)) {
        let file = dir.join(format!("{}.toml", node.machine_name()));
        for (key, text) in read_settings(&file).into_iter().flatten().flatten() {
            if key.starts_with("machine_") {
                used.extend(port_of(&text));
            }
        }
        used.extend(port_of(&node.http));
    }
    let Some(port) = (1..=base_port).rev().find(|port| !used.contains(port)) else {
        return Err(InitError::Options(format!(
            "base port {base_port} too low: no port up to it is free for {}; use a higher one",
            first.machine_name()
        )));
    };
    let (_, http) = addresses(host_of(&first.quic), port)?;
    for node in machine {
        node.http.clone_from(&http);
    }
    Ok(())
}

/// Identifies the host of a node. Each loopback address counts as a host, whatever its name.
fn host(node: &NodeSpec) -> &str {
    if is_loopback(&node.quic) {
        host_of(&node.http)
    } else {
        host_of(&node.quic)
    }
}
