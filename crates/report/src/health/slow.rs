//! The warning for a node that is a latency outlier in its region.

use quorate_protocol::NodeStatus;

use crate::nodes::NodeOverview;
use crate::warning::{Warning, WarningCode};

/// Warns if a node has found itself slow, unless it is reported as unhealthy anyway.
pub(crate) fn slow_node_warning(status: &NodeStatus, nodes: &[NodeOverview]) -> Option<Warning> {
    let slowness = status.slowness?;
    if status.unhealthy.iter().any(|(id, _)| *id == status.id) {
        return None;
    }
    let name = &status.name;
    let node = nodes.iter().find(|node| node.id.0 == status.id);
    let cause = node.and_then(|node| node.latency.as_ref()?.likely_cause());
    let hint = cause
        .as_deref()
        .unwrap_or("Check its disk, CPU and network.");
    let message = format!("{name} is slow: {slowness}. {hint}");
    Some(Warning::for_node(WarningCode::NodeSlow, name, message))
}
