//! Simulated links between the nodes of a cluster.

use std::fs;
use std::net::SocketAddr;

pub use quorate_shaper::{Link, Network, Node};
use serde_json::Value as Json;

use crate::cluster::Cluster;
use crate::ports::free_base_port;

/// Puts the traffic shaper between the nodes of a cluster. Call it after the cluster was created
/// and before its nodes start.
///
/// The shaper takes over the nodes' UDP ports, and the nodes' configurations receive other ports.
/// `seed` decides which packets are lost.
///
/// # Panics
/// If there are no free ports, or if the files differ from the ones that `quorate init` writes.
#[must_use]
pub fn between(cluster: &Cluster, nodes: u16, seed: u64) -> Network {
    let layout = fs::read(cluster.dir().join("cluster/layout.json")).expect("init wrote it");
    let layout: Json = serde_json::from_slice(&layout).expect("a layout is JSON");
    let specs = layout["nodes"].as_array().expect("a layout has nodes");
    let regions = specs
        .iter()
        .take(nodes.into())
        .map(|spec| spec["region"].as_str().expect("a node has a region"));
    between_regions(cluster, &regions.collect::<Vec<_>>(), seed)
}

/// Like [`between`], also for nodes that are in no layout yet. The first region belongs to node 1,
/// the second to node 2, and so on.
///
/// # Panics
/// As [`between`].
#[must_use]
pub fn between_regions(cluster: &Cluster, regions: &[&str], seed: u64) -> Network {
    let count = u16::try_from(regions.len()).expect("few nodes");
    let base_port = free_base_port(count);
    let node = |(number, region): (u16, &&str)| {
        let public_address = cluster.address(number);
        let listen_address = SocketAddr::from(([127, 0, 0, 1], base_port + number));
        let path = cluster.node_config(number);
        let config = fs::read_to_string(&path).expect("init wrote it");
        let listen = |address: &str| format!("quic_listen = \"{address}\"");
        let changed = config.replace(
            &listen(&public_address),
            &listen(&listen_address.to_string()),
        );
        assert_ne!(
            changed, config,
            "the configuration must contain the address"
        );
        fs::write(&path, changed).expect("the configuration can be written");
        Node {
            region: (*region).to_owned(),
            public_address: public_address.parse().expect("a node's address is numeric"),
            listen_address,
        }
    };
    let nodes: Vec<Node> = (1..=count).zip(regions).map(node).collect();
    Network::start(&nodes, seed).expect("the ports were free a moment ago")
}
