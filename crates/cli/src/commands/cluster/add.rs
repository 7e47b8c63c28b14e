//! Adds a node to the layout without staging, for `quorate prepare`. The node starts afterwards.

use std::collections::BTreeMap;

use quorate_report::{StagedChange, apply_staged};
use quorate_ring::NodeSpec;

use super::outage::apply_layout;
use super::plan::reachability_warnings;
use super::stage::check_is_new;
use crate::failure::Failure;
use crate::options::ClusterArgs;

/// Applies a layout that adds this node, leaving any staged changes untouched. Does nothing if the
/// layout already contains the node.
///
/// # Errors
///
/// Fails without changing anything if a node is unreachable or another change is in progress. Of
/// two layouts applied concurrently, only one is accepted, so the caller can safely retry.
pub(crate) async fn add(cluster: &ClusterArgs, node: &NodeSpec) -> Result<(), Failure> {
    let client = cluster.connect().await?;
    let known = client.layouts().await.map_err(Failure::new)?;
    let newest = known.live.newest();
    if newest
        .node(node.id)
        .is_some_and(|member| member.name == node.name)
    {
        return Ok(());
    }
    check_is_new(&known, node)?;
    if !known.live.changes.is_empty() {
        return Err(Failure::new(format!(
            "layout change to version {} is in progress",
            newest.version()
        )));
    }
    let join = StagedChange::Join { node: node.clone() };
    let changes = BTreeMap::from([(node.name.clone(), join)]);
    let apply = apply_staged(&changes, newest).map_err(Failure::new)?;
    let status = client.status().await.map_err(Failure::new)?;
    let missing = reachability_warnings(&known.live, &apply, &status);
    if !missing.is_empty() {
        let messages: Vec<_> = missing.into_iter().map(|warning| warning.message).collect();
        return Err(Failure::new(messages.join(" ")));
    }
    apply_layout(&client, apply).await?;
    Ok(())
}
