//! Finds the nodes that do not run at their layout addresses, which feature level 2 would refuse.

use std::collections::BTreeMap;

use quorate_client::ClientConfig;
use quorate_protocol::shell_word;
use quorate_ring::Layout;

use super::sessions::Sessions;
use crate::failure::Failure;

/// Fails with the command that moves the misplaced nodes, if there are any.
pub(super) async fn check_addresses(config: &ClientConfig, layout: &Layout) -> Result<(), Failure> {
    let mut sessions = Sessions::new(config)?;
    let in_layout = layout.nodes().iter().map(|node| &node.quic);
    sessions.open(in_layout).await;
    let mut missing = Vec::new();
    for node in layout.nodes() {
        if sessions.node_at(node.id, &node.quic).is_err() {
            missing.push(node.id);
        }
    }
    if !missing.is_empty() {
        // If all nodes have moved, only the endpoints know where they are.
        sessions.open(&config.endpoints).await;
    }

    let mut advertised = BTreeMap::new();
    let mut seen = BTreeMap::new();
    for session in sessions.all() {
        let status = session.status().await.map_err(Failure::new)?;
        advertised.extend(status.advertised.map(|address| (session.node(), address)));
        seen.extend(status.peers);
        seen.entry(session.node())
            .or_insert_with(|| session.remote_address().to_string());
    }
    let mut names = Vec::new();
    let mut arguments = Vec::new();
    for node in layout.nodes() {
        let address = match advertised.get(&node.id) {
            Some(address) if *address != node.quic => address,
            _ if missing.contains(&node.id) => {
                seen.get(&node.id).map_or("HOST:PORT", String::as_str)
            }
            _ => continue,
        };
        names.push(format!("{} ({})", node.name, node.quic));
        arguments.push(shell_word(&format!("{}={address}", node.name)).into_owned());
    }
    if names.is_empty() {
        return Ok(());
    }
    Err(Failure::new(format!(
        "nodes not found at their layout address: {}\nThe new feature level would refuse them. If \
         this host cannot reach those addresses, run the command on a node's machine. Otherwise \
         record the new addresses, and retry:\nquorate cluster move {}",
        names.join(", "),
        arguments.join(" ")
    )))
}
