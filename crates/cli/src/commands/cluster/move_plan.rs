//! Turns the arguments of `quorate cluster move` into the new address of each node.

use std::collections::BTreeMap;

use quorate_protocol::{AddressChange, ApplyLayoutRequest, LiveLayouts, NodeLayoutStatus};
use quorate_report::host_of;
use quorate_ring::{NodeId, NodeSpec};
use quorate_server::check_reachable;

use super::machines::{current_nodes_named, live_nodes};
use crate::failure::Failure;

/// An argument of the form `NAME=HOST:PORT`.
#[derive(Clone, Debug)]
pub(super) struct Destination {
    name: String,
    pub(super) address: String,
}

impl Destination {
    pub(super) fn parse(text: &str) -> Result<Destination, String> {
        let (name, address) = text
            .rsplit_once('=')
            .ok_or("expected NAME=HOST:PORT, such as node-2=10.0.1.2:7402")?;
        check_reachable(address).map_err(|error| error.to_string())?;
        Ok(Destination {
            name: name.to_owned(),
            address: address.to_owned(),
        })
    }

    /// Returns the new addresses of these nodes. The one with the lowest port gets the given
    /// port, and the others keep their distance from it.
    fn addresses_for(&self, nodes: &[&NodeSpec]) -> Option<Vec<(NodeId, String)>> {
        if let [node] = nodes {
            return Some(vec![(node.id, self.address.clone())]);
        }
        let (host, first_port) = split(&self.address)?;
        let mut ports = Vec::new();
        for node in nodes {
            ports.push((node.id, split(&node.quic)?.1));
        }
        let lowest = ports.iter().map(|(_, port)| *port).min()?;
        ports
            .into_iter()
            .map(|(node, port)| {
                let port = first_port.checked_add(port - lowest)?;
                Some((node, format!("{host}:{port}")))
            })
            .collect()
    }
}

/// Splits an address into its host, with any brackets, and its port.
fn split(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host, port.parse().ok()?))
}

/// A member, and its address after the move.
pub(super) struct PlannedNode {
    pub(super) spec: NodeSpec,
    pub(super) address: String,
    /// Whether the operator has named the node. It may already have the address.
    pub(super) is_named: bool,
}

impl PlannedNode {
    pub(super) fn moves(&self) -> bool {
        self.address != self.spec.quic
    }

    /// The node's description after the move. An HTTP address on the same host moves along.
    fn moved_spec(&self) -> NodeSpec {
        let mut spec = self.spec.clone();
        if spec.http == spec.quic {
            spec.http.clone_from(&self.address);
        } else if host_of(&spec.http) == host_of(&spec.quic)
            && let (Some((host, _)), Some((_, port))) = (split(&self.address), split(&spec.http))
        {
            spec.http = format!("{host}:{port}");
        }
        spec.quic.clone_from(&self.address);
        spec
    }
}

/// The addresses of all members after a move.
pub(super) struct MovePlan {
    live: LiveLayouts,
    /// The nodes of the live layouts, except dead ones.
    pub(super) nodes: Vec<PlannedNode>,
}

impl MovePlan {
    pub(super) fn new(
        known: &NodeLayoutStatus,
        destinations: &[Destination],
    ) -> Result<MovePlan, Failure> {
        let mut members = live_nodes(&known.live);
        members.retain(|node| !known.live.is_dead(node.id));
        let mut named = BTreeMap::new();
        for destination in destinations {
            let name = &destination.name;
            let nodes = current_nodes_named(known, &members, name);
            if nodes.is_empty() {
                return Err(Failure::new(format!(
                    "node or machine '{name}' not found in the layout; see `quorate status`"
                )));
            }
            let addresses = destination.addresses_for(&nodes).ok_or_else(|| {
                Failure::new(format!(
                    "ports of machine '{name}' would exceed 65535; use a lower port"
                ))
            })?;
            for (node, address) in addresses {
                if named.insert(node, address).is_some() {
                    return Err(Failure::Usage(format!(
                        "'{name}' selects a node that another argument also moves"
                    )));
                }
            }
        }
        let nodes = members.into_iter().map(|spec| PlannedNode {
            is_named: named.contains_key(&spec.id),
            address: named.get(&spec.id).unwrap_or(&spec.quic).clone(),
            spec,
        });
        Ok(MovePlan {
            live: known.live.clone(),
            nodes: nodes.collect(),
        })
    }

    /// The version of the latest layout before the move.
    pub(super) fn version(&self) -> u64 {
        self.live.newest().version()
    }

    /// The message that gives the addresses to a node.
    pub(super) fn change(&self) -> AddressChange {
        let nodes = self.nodes.iter();
        AddressChange {
            layout_version: self.version(),
            addresses: nodes
                .map(|node| (node.spec.id, node.address.clone()))
                .collect(),
        }
    }

    /// The request for the layout with the new addresses, or `None` if the latest one has them.
    pub(super) fn request(&self) -> Option<ApplyLayoutRequest> {
        let newest = self.live.newest();
        let staying: Vec<&PlannedNode> = self
            .nodes
            .iter()
            .filter(|node| newest.node(node.spec.id).is_some())
            .collect();
        if !staying.iter().any(|node| node.moves()) {
            return None;
        }
        Some(ApplyLayoutRequest {
            version: self.version() + 1,
            nodes: staying.iter().map(|node| node.moved_spec()).collect(),
            dead: Default::default(),
            accept_loss: false,
            override_buckets: false,
            feature_level: None,
            alterations: Vec::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::BootstrapThrottle;
    use quorate_ring::{ClusterId, Layout, LayoutSpec};

    use super::*;

    /// Plans a move in a cluster with nodes 1 and 2 on machine `a`, and node 3 on `b`.
    fn plan(arguments: &[&str]) -> Result<MovePlan, Failure> {
        let nodes = [
            (1, "a", "a:7401", "a:7401"),
            (2, "a", "a:7403", "a:8000"),
            (3, "b", "b:7401", "127.0.0.1:7401"),
        ];
        let nodes = nodes.map(|(id, machine, quic, http)| NodeSpec {
            id: NodeId(id),
            name: format!("node-{id}"),
            region: "eu".to_owned(),
            zone: machine.to_owned(),
            weight: 1,
            quic: quic.to_owned(),
            http: http.to_owned(),
            machine: Some(machine.to_owned()),
        });
        let spec = LayoutSpec {
            partitions: 8,
            ..LayoutSpec::new(2, nodes.to_vec())
        };
        let known = NodeLayoutStatus {
            node: "node-1".to_owned(),
            live: LiveLayouts {
                current: Layout::first(ClusterId(1), spec).unwrap(),
                changes: Vec::new(),
                throttle: BootstrapThrottle::default(),
            },
            history: Vec::new(),
            keyspaces: Vec::new(),
        };
        let destinations: Vec<Destination> = arguments
            .iter()
            .map(|text| Destination::parse(text).unwrap())
            .collect();
        MovePlan::new(&known, &destinations)
    }

    #[test]
    fn a_machine_keeps_the_distances_of_its_ports_and_http_follows_the_host() {
        let plan = plan(&["a=[::1]:9001", "node-3=c:7401"]).unwrap();
        let request = plan.request().unwrap();
        let addresses: Vec<_> = request
            .nodes
            .iter()
            .map(|node| (&*node.quic, &*node.http))
            .collect();
        let expected = [
            ("[::1]:9001", "[::1]:9001"),
            ("[::1]:9003", "[::1]:8000"),
            ("c:7401", "127.0.0.1:7401"),
        ];
        assert_eq!((request.version, &addresses[..]), (2, &expected[..]));
    }

    #[test]
    fn a_repeated_move_needs_no_layout() {
        let plan = plan(&["node-3=b:7401"]).unwrap();
        assert!(plan.request().is_none());
        assert_eq!(plan.change().addresses.len(), 3);
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        for text in ["node-1", "node-1=host", "node-1=0.0.0.0:7401"] {
            assert!(Destination::parse(text).is_err(), "{text}");
        }
        for (arguments, words) in [
            (&["node-9=c:1"][..], "not found"),
            (&["a=c:1", "node-2=c:9"], "another argument"),
            (&["a=c:65535"], "65535"),
        ] {
            let error = plan(arguments).err().unwrap().to_string();
            assert!(error.contains(words), "{error}");
        }
    }
}
