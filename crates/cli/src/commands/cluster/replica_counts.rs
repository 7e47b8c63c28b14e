//! Detects layout changes that leave too few machines for a keyspace's current replica count.

use quorate_protocol::{NamedKeyspace, NodeLayoutStatus};
use quorate_report::{Warning, WarningCode, group_in_order};
use quorate_ring::Layout;

use super::keyspace_plan::keyspaces_text;

/// The flag that accepts the warnings of [`fewer_replicas_warnings`].
pub(super) const ACCEPT_FEWER_REPLICAS: &str = "--accept-fewer-replicas";

/// Warns about each region of `next` in which keyspaces lose replicas for lack of machines.
/// Lowering a replication factor and removing a whole region have their own warnings.
pub(super) fn fewer_replicas_warnings(known: &NodeLayoutStatus, next: &Layout) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for region in next.regions() {
        let machines = next.machines(region);
        let mut affected = Vec::new();
        for named in &known.keyspaces {
            if named.keyspace.is_system_keyspace() {
                continue;
            }
            // Compare against the lower of the replica counts in the current and the newest layout.
            // Undoing an unfinished increase needs no warning, and the operator has already
            // accepted an unfinished reduction.
            let existing = replica_count(&known.live.current, named, region).min(replica_count(
                known.live.newest(),
                named,
                region,
            ));
            let replication = next.replication(&named.keyspace);
            if replication.covers(region) && machines < existing.min(usize::from(replication.n)) {
                affected.push((existing, named.name.clone()));
            }
        }
        for group in group_in_order(affected, |(existing, _)| *existing) {
            let existing = group[0].0;
            let names: Vec<String> = group.into_iter().map(|(_, name)| name).collect();
            warnings.push(Warning::new(
                WarningCode::FewerReplicas,
                format!(
                    "Fewer replicas in region {region}: only {machines} of the {existing} replicas \
                     of {} will remain. Add a node first, or lower the replication factor with \
                     `quorate keyspace alter`.",
                    keyspaces_text(&names)
                ),
            ));
        }
    }
    warnings
}

/// Returns a keyspace's effective replica count in a region.
fn replica_count(layout: &Layout, named: &NamedKeyspace, region: &str) -> usize {
    let replication = layout.replication(&named.keyspace);
    if !replication.covers(region) {
        return 0;
    }
    layout.machines(region).min(usize::from(replication.n))
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{BootstrapThrottle, LayoutChange, LiveLayouts, ProposedLayout};
    use quorate_ring::{ClusterId, Keyspace, LayoutSpec, NodeSpec, Replication, ReplicationChange};

    use super::*;
    use crate::commands::cluster::keyspace_plan::tests::nodes;

    /// Returns the nodes with these ids. Nodes 1 to 6 are in `eu`, and 7 to 9 in `us`.
    fn nodes_with_ids(ids: &[u64]) -> Vec<NodeSpec> {
        let mut selected = nodes(&["eu", "eu", "us"]);
        selected.retain(|node| ids.contains(&node.id.0));
        selected
    }

    fn keyspace() -> Keyspace {
        Keyspace::new(3, None).unwrap()
    }

    /// Returns the warnings for a change to the nodes `next`. `live` lists the node ids of the
    /// current layout, followed by those of each change in progress.
    fn warnings(
        live: &[&[u64]],
        next: Vec<NodeSpec>,
        alterations: &[ReplicationChange],
    ) -> Vec<Warning> {
        let mut layouts = LiveLayouts {
            current: Layout::first(ClusterId(1), LayoutSpec::new(1, nodes_with_ids(live[0])))
                .unwrap(),
            changes: Vec::new(),
            throttle: BootstrapThrottle::default(),
        };
        for ids in &live[1..] {
            let layout = layouts
                .newest()
                .next_altered(nodes_with_ids(ids), &[])
                .unwrap();
            let dead = [].into();
            let change = LayoutChange::new(ProposedLayout { layout, dead });
            layouts.changes.push(change);
        }
        let next = layouts.newest().next_altered(next, alterations).unwrap();
        let known = NodeLayoutStatus {
            node: "node-1".to_owned(),
            live: layouts,
            history: Vec::new(),
            keyspaces: vec![NamedKeyspace {
                name: "default".to_owned(),
                keyspace: keyspace(),
            }],
        };
        fewer_replicas_warnings(&known, &next)
    }

    fn warns(live: &[&[u64]], next: &[u64]) -> bool {
        !warnings(live, nodes_with_ids(next), &[]).is_empty()
    }

    #[test]
    fn only_a_drop_in_the_actual_replica_count_is_reported() {
        assert!(warns(&[&[1, 2, 3]], &[1, 2]));
        assert!(warns(&[&[1, 2]], &[1]));
        assert!(warns(&[&[1, 2, 3, 4, 7, 8, 9]], &[1, 2, 3, 4, 7, 8]));
        assert!(!warns(&[&[1, 2, 3, 4]], &[1, 2, 3]));
        assert!(!warns(&[&[1, 2, 3]], &[1, 2, 4]));
        assert!(!warns(&[&[1]], &[1, 2]));
        assert!(!warns(&[&[1, 2, 3]], &[1, 2, 3, 7]));
        assert!(!warns(&[&[1, 2, 3, 7, 8, 9]], &[1, 2, 3]));
    }

    #[test]
    fn a_change_in_progress_can_be_undone_or_continued() {
        assert!(!warns(&[&[1, 2], &[1, 2, 3]], &[1, 2]));
        assert!(!warns(&[&[1, 2, 3], &[1, 2]], &[1, 2]));
        assert!(warns(&[&[1, 2, 3], &[1, 2, 4]], &[1, 2]));
    }

    #[test]
    fn nodes_on_one_machine_hold_one_replica() {
        let mut next = nodes_with_ids(&[1, 2, 4]);
        next[2].machine = Some("node-1".to_owned());
        next[2].zone = next[0].zone.clone();
        let found = warnings(&[&[1, 2, 3]], next, &[]);
        assert!(found[0].message.contains("only 2 of the 3 replicas"));
    }

    #[test]
    fn a_lower_replication_factor_covers_only_the_requested_reduction() {
        let lowered = [ReplicationChange {
            keyspace: keyspace(),
            to: Replication {
                n: 2,
                regions: None,
                home: None,
            },
        }];
        assert!(warnings(&[&[1, 2, 3]], nodes_with_ids(&[1, 2]), &lowered).is_empty());
        assert_eq!(
            warnings(&[&[1, 2, 3]], nodes_with_ids(&[1]), &lowered).len(),
            1
        );
    }
}
