//! Purge progress in regions that were removed from a keyspace.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{ClusterStatus, KeyspacePurgeStage, LayoutHistoryEntry, NodeLayoutStatus};
use quorate_ring::{Keyspace, KeyspaceId, Layout, NodeId};
use serde::{Deserialize, Serialize};

use crate::machines::MachineMap;
use crate::warning::{Warning, WarningCode};

/// Purge status of a region that was removed from a keyspace.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeyspacePurge {
    /// Keyspace name.
    pub keyspace: String,
    /// The region.
    pub region: String,
    /// Whether every node in the region has confirmed that no keyspace data remains on disk or in
    /// hints.
    pub free: bool,
    /// Purge stage of each unconfirmed node, by name: `unreachable`, `serving`, `cleanup`,
    /// `handoff` or `compaction`.
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, String>))]
    pub nodes: BTreeMap<String, KeyspacePurgeState>,
}

/// A node's [`KeyspacePurgeStage`], or `Unreachable` if it reported none.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KeyspacePurgeState {
    /// The node does not respond.
    Unreachable,
    /// The node does not know yet that the older layouts have retired.
    Serving,
    /// The node is deleting records.
    Cleanup,
    /// The node is delivering hints.
    Handoff,
    /// The node is compacting its files.
    Compaction,
}

impl KeyspacePurgeState {
    /// Returns the state of a node in the latest layout, or `None` if it has purged the keyspace.
    fn for_node(
        node: NodeId,
        keyspace: KeyspaceId,
        layout: &Layout,
        cluster: &ClusterStatus,
    ) -> Option<Self> {
        let Some(report) = cluster.nodes.iter().find(|report| report.id == node.0) else {
            return Some(KeyspacePurgeState::Unreachable);
        };
        // Count a node with a different layout version as still serving, because it may not know
        // that its region left the keyspace.
        if report.layout_version != layout.version() {
            return Some(KeyspacePurgeState::Serving);
        }
        let stage = report
            .keyspaces
            .iter()
            .find(|status| status.keyspace == keyspace)?
            .keyspace_purge?;
        Some(match stage {
            KeyspacePurgeStage::Serving => KeyspacePurgeState::Serving,
            KeyspacePurgeStage::Cleanup => KeyspacePurgeState::Cleanup,
            KeyspacePurgeStage::Handoff => KeyspacePurgeState::Handoff,
            KeyspacePurgeStage::Compaction => KeyspacePurgeState::Compaction,
        })
    }

    fn label(self) -> &'static str {
        match self {
            KeyspacePurgeState::Unreachable => "Unreachable",
            KeyspacePurgeState::Serving => "Outdated layout",
            KeyspacePurgeState::Cleanup => "Deleting records",
            KeyspacePurgeState::Handoff => "Delivering hints",
            KeyspacePurgeState::Compaction => "Compacting",
        }
    }
}

impl KeyspacePurge {
    /// Returns an entry for each region that still has nodes after leaving a keyspace. Empty during
    /// a layout change.
    pub(crate) fn for_removed_regions(
        known: &NodeLayoutStatus,
        status: &ClusterStatus,
    ) -> Vec<KeyspacePurge> {
        if !known.live.changes.is_empty() {
            return Vec::new();
        }
        let layout = &known.live.current;
        let mut keyspace_purges = Vec::new();
        for named in &known.keyspaces {
            let id = named.keyspace.id();
            let Some(present) = layout.altered_keyspaces().get(&id) else {
                continue;
            };
            for region in layout.regions().filter(|region| !present.covers(region)) {
                if !may_have_had_replicas(&named.keyspace, region, &known.history) {
                    continue;
                }
                let nodes: BTreeMap<String, KeyspacePurgeState> = layout
                    .nodes()
                    .iter()
                    .filter(|node| node.region == region)
                    .filter_map(|node| {
                        let state = KeyspacePurgeState::for_node(node.id, id, layout, status)?;
                        Some((node.name.clone(), state))
                    })
                    .collect();
                keyspace_purges.push(KeyspacePurge {
                    keyspace: named.name.clone(),
                    region: region.to_owned(),
                    free: nodes.is_empty(),
                    nodes,
                });
            }
        }
        keyspace_purges
    }

    /// Whether a reachable node is still purging.
    pub(crate) fn is_in_progress(&self) -> bool {
        self.nodes
            .values()
            .any(|state| *state != KeyspacePurgeState::Unreachable)
    }

    /// Returns a one-line description.
    pub(crate) fn describe(&self, machines: &MachineMap) -> String {
        let keyspace = &self.keyspace;
        let region = &self.region;
        if self.free {
            return format!(
                "Region {region} has purged keyspace {keyspace}: no records remain in its \
                 database files or hints."
            );
        }
        let mut by_state: BTreeMap<KeyspacePurgeState, Vec<&str>> = BTreeMap::new();
        for (name, state) in &self.nodes {
            by_state.entry(*state).or_default().push(name);
        }
        let mut sentences = vec![format!("Region {region} is purging keyspace {keyspace}.")];
        for (state, nodes) in by_state {
            let names = machines.names(&nodes).join(", ");
            sentences.push(format!("{}: {names}.", state.label()));
        }
        sentences.join(" ")
    }
}

/// Whether a region replicated a keyspace in a past layout, possibly one that the queried node no
/// longer retains.
fn may_have_had_replicas(
    keyspace: &Keyspace,
    region: &str,
    history: &[LayoutHistoryEntry],
) -> bool {
    let id = keyspace.id();
    let had_replicas = |past: &LayoutHistoryEntry| {
        let row = past.altered_keyspaces.get(&id);
        let regions = row.map_or(&keyspace.regions, |row| &row.regions).as_ref();
        regions.is_none_or(|names| names.iter().any(|name| name == region))
            && past.nodes.iter().any(|node| node.region == region)
    };
    let is_complete = history.last().map(|last| last.version) == Some(history.len() as u64);
    !is_complete || history.iter().any(had_replicas)
}

/// A note for `quorate status` about each region whose nodes purge a keyspace.
pub(crate) fn notes(status: &ClusterStatus, layout: &Layout) -> Vec<Warning> {
    let purging = status
        .nodes
        .iter()
        .filter(|report| {
            let mut stages = report
                .keyspaces
                .iter()
                .filter_map(|keyspace| keyspace.keyspace_purge);
            stages.any(|stage| stage != KeyspacePurgeStage::Serving)
        })
        .filter_map(|report| layout.node(NodeId(report.id)));
    let regions: BTreeSet<&String> = purging.map(|node| &node.region).collect();
    regions.into_iter().map(|region| {
        Warning::new(
            WarningCode::RegionCleanup,
            format!(
                "Region {region} is purging a keyspace after a replication change. Run `quorate \
                 cluster progress` for details."
            ),
        )
    }).collect()
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{KeyspaceStatus, LayoutChange, ProposedLayout};

    use super::*;
    use crate::fixtures::{
        alteration, default_keyspace, first_layout, layout_status, nodes, status,
    };
    use crate::{LayoutProgress, LayoutStage};

    const REGIONS: [&str; 4] = ["eu", "us", "us", "us"];

    fn only_in_eu(before: &Layout) -> Layout {
        let next = before.next_altered(nodes(&REGIONS), &[alteration(3, "eu")]);
        next.unwrap()
    }

    #[test]
    fn a_region_is_free_only_when_each_of_its_nodes_has_confirmed_it() {
        let before = first_layout(&REGIONS);
        let after = only_in_eu(&before);
        let known = layout_status(&[&before, &after]);
        let mut report = status(&after);
        report.nodes[1].keyspaces = vec![KeyspaceStatus {
            keyspace: default_keyspace().id(),
            bytes: 0,
            keyspace_purge: Some(KeyspacePurgeStage::Compaction),
            recovering: Vec::new(),
            non_voting: Vec::new(),
        }];
        report.nodes[2].layout_version = 1;
        report.nodes.truncate(3);
        let progress = LayoutProgress::new(&known, &report);
        assert_eq!(progress.stage, LayoutStage::Dropping);
        assert_eq!(
            progress.describe_keyspace_purges(),
            [
                "Region us is purging keyspace default. Unreachable: node-4. Outdated layout: \
                 node-3. Compacting: node-2."
            ]
        );
        assert_eq!(notes(&report, &after).len(), 1);

        let progress = LayoutProgress::new(&known, &status(&after));
        assert_eq!(progress.stage, LayoutStage::Done);
        assert!(progress.describe_keyspace_purges()[0].starts_with("Region us has purged"));
    }

    #[test]
    fn no_region_is_free_while_the_old_layout_is_live() {
        let before = first_layout(&REGIONS);
        let after = only_in_eu(&before);
        let mut known = layout_status(&[&before]);
        known.live.changes.push(LayoutChange::new(ProposedLayout {
            layout: after.clone(),
            dead: BTreeSet::new(),
        }));
        assert!(KeyspacePurge::for_removed_regions(&known, &status(&after)).is_empty());
    }

    #[test]
    fn a_region_that_never_had_replicas_is_omitted_if_the_history_is_complete() {
        let before = first_layout(&["eu"]);
        let after = only_in_eu(&before);
        let count = |history: &[&Layout]| {
            KeyspacePurge::for_removed_regions(&layout_status(history), &status(&after)).len()
        };
        assert_eq!((count(&[&before, &after]), count(&[&after])), (0, 1));
    }
}
