//! Reverts a keyspace move whose target regions have permanently failed.
//!
//! The operator often cannot stage the revert, because staging needs a majority of the nodes.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{ApplyLayoutRequest, NodeLayoutStatus};
use quorate_report::{Warning, WarningCode};
use quorate_ring::{NodeSpec, Replication, ReplicationChange};

use crate::commands::keyspace::description::regions_text;

/// Finds the keyspaces that have no nodes left once `apply` removes the dead nodes. Reverts each to
/// its latest live replication settings that still have nodes, and returns a warning for it. Skips
/// keyspaces whose replication `apply` changes explicitly.
pub(super) fn revert_stranded_keyspaces(
    known: &NodeLayoutStatus,
    apply: &mut ApplyLayoutRequest,
) -> Vec<Warning> {
    let mut warnings = Vec::new();
    if apply.dead.is_empty() {
        return warnings;
    }
    for named in &known.keyspaces {
        let has_nodes =
            |replication: &Replication| apply.nodes.iter().any(|n| replication.covers(&n.region));
        let present = known.live.newest().replication(&named.keyspace);
        if has_nodes(&present)
            || apply
                .alterations
                .iter()
                .any(|change| change.keyspace == named.keyspace)
        {
            continue;
        }
        let layouts = known.live.all().rev();
        let Some(earlier) = layouts
            .map(|l| l.replication(&named.keyspace))
            .find(has_nodes)
        else {
            continue;
        };
        let to = fit_replication_to_nodes(earlier, present.n, &apply.nodes);
        warnings.push(Warning::new(
            WarningCode::ReplicationReverted,
            format!(
                "Reverting keyspace {} to n={} and regions {}: no nodes remain in the target \
                 regions.",
                named.name,
                to.n,
                regions_text(to.regions.as_deref())
            ),
        ));
        let keyspace = named.keyspace.clone();
        apply.alterations.push(ReplicationChange { keyspace, to });
    }
    warnings
}

/// Adjusts earlier replication settings so that they are valid for these nodes. A replication
/// change cannot add a region without nodes, or raise `n` above a region's machine count.
fn fit_replication_to_nodes(
    earlier: Replication,
    present_n: u8,
    nodes: &[NodeSpec],
) -> Replication {
    let mut machines: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for node in nodes.iter().filter(|node| earlier.covers(&node.region)) {
        let in_region = machines.entry(node.region.as_str()).or_default();
        in_region.insert(node.machine_name());
    }
    let fewest = machines.values().map(BTreeSet::len).min().unwrap_or(0);
    let n_max = u8::try_from(fewest).unwrap_or(u8::MAX).max(present_n);
    let mut regions = earlier.regions;
    if let Some(names) = &mut regions {
        names.retain(|name| machines.contains_key(name.as_str()));
    }
    Replication {
        n: earlier.n.min(n_max),
        regions,
        home: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::cluster::keyspace_plan::tests::{nodes, replication_with};

    #[test]
    fn a_reverted_replication_fits_the_remaining_nodes() {
        let earlier = replication_with(5, &["asia", "eu"], "asia");
        for (present_n, n) in [(2, 3), (4, 4), (7, 5)] {
            let expected = Replication {
                home: None,
                ..replication_with(n, &["eu"], "eu")
            };
            let fitted = fit_replication_to_nodes(earlier.clone(), present_n, &nodes(&["eu"]));
            assert_eq!(fitted, expected);
        }
    }
}
