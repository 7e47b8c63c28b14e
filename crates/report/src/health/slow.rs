//! The warning for a node that is a latency outlier in its region.

use quorate_protocol::NodeStatus;

use crate::warning::{Warning, WarningCode};

/// Warns if a node has found itself slow, unless it is reported as unhealthy anyway.
pub(crate) fn slow_node_warning(status: &NodeStatus) -> Option<Warning> {
    let slowness = status.slowness?;
    if status.unhealthy.iter().any(|(id, _)| *id == status.id) {
        return None;
    }
    let name = &status.name;
    let message = format!("{name} is slow: {slowness}. Check its disk, CPU and network.");
    Some(Warning::for_node(WarningCode::NodeSlow, name, message))
}
