//! Recognizes recoveries from node loss, which are exempt from the replication risk checks.

use std::collections::BTreeSet;

use quorate_protocol::ApplyLayoutRequest;
use quorate_ring::NodeSpec;

/// Returns whether `apply` is a recovery: it removes dead nodes, changes no keyspace's replication,
/// and adds regions only to replace those lost with the dead nodes.
pub(super) fn is_recovery(current: &[NodeSpec], apply: &ApplyLayoutRequest) -> bool {
    let before = region_names(current);
    let after = region_names(&apply.nodes);
    let failed = region_names(current.iter().filter(|node| apply.dead.contains(&node.id)));
    let added = after.difference(&before).count();
    let lost = failed.difference(&after).count();
    !apply.dead.is_empty() && apply.alterations.is_empty() && added <= lost
}

fn region_names<'a>(nodes: impl IntoIterator<Item = &'a NodeSpec>) -> BTreeSet<&'a str> {
    nodes.into_iter().map(|node| node.region.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use quorate_ring::NodeId;

    use super::*;
    use crate::commands::cluster::keyspace_plan::tests::nodes;

    #[test]
    fn a_recovery_adds_a_region_only_to_replace_a_lost_one() {
        // Nodes 4 to 6 are in `us`.
        let current = ["eu", "us"];
        let recovers = |dead: &[u64], joining: &[&str]| {
            let mut next = nodes(&[current.as_slice(), joining].concat());
            next.retain(|node| !dead.contains(&node.id.0));
            let apply = ApplyLayoutRequest {
                version: 2,
                nodes: next,
                dead: dead.iter().copied().map(NodeId).collect(),
                accept_loss: false,
                override_buckets: false,
                feature_level: None,
                alterations: Vec::new(),
            };
            is_recovery(&nodes(&current), &apply)
        };
        assert!(recovers(&[4], &[]));
        assert!(recovers(&[4], &["us"]));
        assert!(recovers(&[4, 5, 6], &["asia"]));
        assert!(!recovers(&[], &["us"]));
        assert!(!recovers(&[4], &["asia"]));
        assert!(!recovers(&[4, 5, 6], &["us", "asia"]));
    }
}
