//! Adds a node to the layout without staging, for `quorate prepare`. The node starts afterwards.

use std::collections::BTreeMap;

use quorate_report::{StagedChange, apply_staged};
use quorate_ring::NodeSpec;

use super::outage::apply_layout;
use super::plan::missing_nodes;
use super::stage::check_is_new;
use crate::failure::Failure;
use crate::options::ClusterArgs;

/// Applies a layout that also contains this node. Changes that operators have staged stay staged.
/// Does nothing if the layout already contains the node.
///
/// # Errors
///
/// Nothing changes if a node does not respond, or if another change is in progress. If another
/// layout is applied at the same time, only one of the two is accepted. So the caller can repeat
/// this until it succeeds.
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
    let missing = missing_nodes(&known.live, &apply, &status);
    if !missing.is_empty() {
        let messages = Vec::from_iter(missing.into_iter().map(|warning| warning.message));
        return Err(Failure::new(messages.join(" ")));
    }
    apply_layout(&client, apply).await?;
    Ok(())
}
