//! Chooses the HTTP address that the nodes of a new machine share.
//!
//! Node ports count up from the cluster's base port, and machine ports count down from it. The two
//! ranges therefore never meet, however many nodes are enrolled later.

use std::net::SocketAddr;

use quorate_report::{host_of, is_loopback};
use quorate_ring::NodeSpec;

use super::files::InitError;

/// The TCP ports that are in use on the hosts of a cluster.
#[derive(Default)]
pub(crate) struct UsedPorts(Vec<(String, u16)>);

impl UsedPorts {
    /// The HTTP ports of these nodes.
    pub(crate) fn of_nodes<'a>(nodes: impl IntoIterator<Item = &'a NodeSpec>) -> UsedPorts {
        let mut used = UsedPorts::default();
        for node in nodes {
            if let Ok(address) = node.http.parse::<SocketAddr>() {
                used.insert(node, address.port());
            }
        }
        used
    }

    /// Marks a port on the host of `node` as used.
    pub(crate) fn insert(&mut self, node: &NodeSpec, port: u16) {
        self.0.push((host(node), port));
    }

    /// Reserves the address of the machine that runs `nodes`: the highest free port of its host up
    /// to `base_port`. A machine with one node uses that node's address, and gets `None`.
    pub(crate) fn reserve(
        &mut self,
        nodes: &[&NodeSpec],
        base_port: u16,
    ) -> Result<Option<SocketAddr>, InitError> {
        let [first, _, ..] = nodes else {
            return Ok(None);
        };
        let Ok(mut address) = first.http.parse::<SocketAddr>() else {
            return Ok(None);
        };
        let port = (1..=base_port)
            .rev()
            .find(|port| !self.0.contains(&(host(first), *port)))
            .ok_or_else(|| {
                InitError::Options(format!(
                    "base port {base_port} too low: no port up to it is free for {}; use a higher \
                     base port",
                    first.machine_name()
                ))
            })?;
        self.insert(first, port);
        address.set_port(port);
        Ok(Some(address))
    }
}

/// Identifies the host of a node. Each loopback address counts as a host, whatever its name.
fn host(node: &NodeSpec) -> String {
    let address = if is_loopback(&node.quic) {
        &node.http
    } else {
        &node.quic
    };
    host_of(address).to_owned()
}
