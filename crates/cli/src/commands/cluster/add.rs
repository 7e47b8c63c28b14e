//! Adds nodes to the layout without staging, for `quorate prepare`. The nodes start afterwards.

use std::collections::BTreeMap;

use quorate_report::{StagedChange, apply_staged};
use quorate_ring::NodeSpec;

use super::outage::apply_layout;
use super::plan::reachability_warnings;
use super::stage::check_is_new;
use crate::failure::Failure;
use crate::options::ClusterArgs;

/// Applies a layout that adds the nodes of one machine, leaving any staged changes untouched. Skips
/// the nodes that the layout already contains.
///
/// # Errors
///
/// Fails without changing anything if a node is unreachable or another change is in progress. Of
/// two layouts applied concurrently, only one is accepted, so the caller can safely retry.
pub(crate) async fn add(cluster: &ClusterArgs, nodes: &[NodeSpec]) -> Result<(), Failure> {
    let client = cluster.connect().await?;
    let known = client.layouts().await.map_err(Failure::new)?;
    let newest = known.live.newest();
    let member = |node: &NodeSpec| newest.node(node.id).filter(|found| found.name == node.name);
    let colocated = nodes.iter().find_map(member);
    let mut changes = BTreeMap::new();
    for node in nodes.iter().filter(|node| member(node).is_none()) {
        check_is_new(&known, node)?;
        let mut node = node.clone();
        // The machine may have been relocated, and all its nodes must be in the same place.
        if let Some(colocated) = colocated {
            node.region.clone_from(&colocated.region);
            node.zone.clone_from(&colocated.zone);
        }
        changes.insert(node.name.clone(), StagedChange::Join { node });
    }
    if changes.is_empty() {
        return Ok(());
    }
    if !known.live.changes.is_empty() {
        return Err(Failure::new(format!(
            "layout change to version {} is in progress",
            newest.version()
        )));
    }
    let apply = apply_staged(&changes, newest).map_err(Failure::new)?;
    let status = client.status().await.map_err(Failure::new)?;
    let mut missing = reachability_warnings(&known.live, &apply, &status);
    // Colocated nodes that are already members start only after this command, so do not wait for
    // them.
    missing.retain(|warning| !nodes.iter().any(|node| warning.nodes.contains(&node.name)));
    if !missing.is_empty() {
        let messages: Vec<_> = missing.into_iter().map(|warning| warning.message).collect();
        return Err(Failure::new(messages.join(" ")));
    }
    apply_layout(&client, apply).await?;
    Ok(())
}
