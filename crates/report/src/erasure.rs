//! How far the regions that have left a replica set have erased its data.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{ClusterStatus, ErasureStage, KnownLayouts, PastLayout};
use quorate_ring::{Layout, NodeId, NodeSpec, ReplicaSet, ReplicaSetId};
use serde::{Deserialize, Serialize};

use crate::machines::Machines;
use crate::warning::{Warning, WarningCode};

/// A region that has left a replica set.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Erasure {
    /// The name of the replica set.
    pub replica_set: String,
    /// The region.
    pub region: String,
    /// Whether each node of the region has confirmed that its disk and its hints have none of the
    /// set's data.
    pub free: bool,
    /// The nodes that have not confirmed this, by name. Each has its stage: `unreachable`,
    /// `serving`, `cleanup`, `handoff` or `compaction`.
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, String>))]
    pub nodes: BTreeMap<String, ErasureState>,
}

/// The [`ErasureStage`] of a node, as far as it is known.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ErasureState {
    /// The node does not answer.
    Unreachable,
    /// The node does not know yet that the older layouts have retired.
    Serving,
    /// The node deletes its records.
    Cleanup,
    /// The node delivers its hints.
    Handoff,
    /// The node rewrites its files.
    Compaction,
}

impl ErasureState {
    /// The state of a node of the latest layout. `None` if the node has erased the set.
    fn of(node: NodeId, set: ReplicaSetId, layout: &Layout, all: &ClusterStatus) -> Option<Self> {
        let Some(told) = all.nodes.iter().find(|told| told.id == node.0) else {
            return Some(ErasureState::Unreachable);
        };
        // With another layout, the node may not know that its region has left the set.
        if told.layout_version != layout.version() {
            return Some(ErasureState::Serving);
        }
        let stage = told.sets.iter().find(|one| one.set == set)?.erasure?;
        Some(match stage {
            ErasureStage::Serving => ErasureState::Serving,
            ErasureStage::Cleanup => ErasureState::Cleanup,
            ErasureStage::Handoff => ErasureState::Handoff,
            ErasureStage::Compaction => ErasureState::Compaction,
        })
    }

    fn words(self) -> &'static str {
        match self {
            ErasureState::Unreachable => "Unreachable",
            ErasureState::Serving => "Outdated layout",
            ErasureState::Cleanup => "Deleting records",
            ErasureState::Handoff => "Delivering hints",
            ErasureState::Compaction => "Compacting",
        }
    }
}

impl Erasure {
    /// Each region with nodes that has left a replica set. Empty during a layout change.
    pub(crate) fn all(known: &KnownLayouts, status: &ClusterStatus) -> Vec<Erasure> {
        if !known.live.changes.is_empty() {
            return Vec::new();
        }
        let (layout, mut erasures) = (&known.live.current, Vec::new());
        for named in &known.sets {
            let id = named.set.id();
            let Some(present) = layout.altered_sets().get(&id) else {
                continue;
            };
            for region in layout.regions().filter(|region| !present.covers(region)) {
                if !may_have_had_copies(&named.set, region, &known.history) {
                    continue;
                }
                let state = |node: &NodeSpec| {
                    let state = ErasureState::of(node.id, id, layout, status)?;
                    Some((node.name.clone(), state))
                };
                let nodes = layout.nodes().iter().filter(|node| node.region == region);
                let nodes: BTreeMap<String, ErasureState> = nodes.filter_map(state).collect();
                erasures.push(Erasure {
                    replica_set: named.name.clone(),
                    region: region.to_owned(),
                    free: nodes.is_empty(),
                    nodes,
                });
            }
        }
        erasures
    }

    /// Whether a node that answers has not finished.
    pub(crate) fn is_under_way(&self) -> bool {
        let mut states = self.nodes.values();
        states.any(|state| *state != ErasureState::Unreachable)
    }

    /// The state in one line.
    pub(crate) fn describe(&self, machines: &Machines) -> String {
        let (set, region) = (&self.replica_set, &self.region);
        if self.free {
            return format!(
                "Region {region} has purged replica set {set}: no records remain in its \
                 database files or hints."
            );
        }
        let mut by_state: BTreeMap<ErasureState, Vec<&str>> = BTreeMap::new();
        for (name, state) in &self.nodes {
            by_state.entry(*state).or_default().push(name);
        }
        let mut sentences = vec![format!("Region {region} is purging replica set {set}.")];
        for (state, nodes) in by_state {
            let names = machines.names(&nodes).join(", ");
            sentences.push(format!("{}: {names}.", state.words()));
        }
        sentences.join(" ")
    }
}

/// Whether a region had copies of a set in a past layout. It may have had them in a layout that
/// the answering node does not remember.
fn may_have_had_copies(set: &ReplicaSet, region: &str, history: &[PastLayout]) -> bool {
    let id = set.id();
    let had_copies = |past: &PastLayout| {
        let row = past.altered_sets.get(&id);
        let regions = row.map_or(&set.regions, |row| &row.regions).as_ref();
        regions.is_none_or(|names| names.iter().any(|name| name == region))
            && past.nodes.iter().any(|node| node.region == region)
    };
    let is_complete = history.last().map(|last| last.version) == Some(history.len() as u64);
    !is_complete || history.iter().any(had_copies)
}

/// A note for `quorate status` about each region whose nodes erase a replica set.
pub(crate) fn notes(status: &ClusterStatus, layout: &Layout) -> Vec<Warning> {
    let erasing = status.nodes.iter().filter(|told| {
        let mut stages = told.sets.iter().filter_map(|one| one.erasure);
        stages.any(|stage| stage != ErasureStage::Serving)
    });
    let erasing = erasing.filter_map(|told| layout.node(NodeId(told.id)));
    let regions: BTreeSet<&String> = erasing.map(|node| &node.region).collect();
    let note = |region: &String| {
        Warning::new(
            WarningCode::RegionCleanup,
            format!(
                "Region {region} is purging a replica set that it no longer replicates. Run \
                 `quorate cluster progress` for details."
            ),
        )
    };
    regions.into_iter().map(note).collect()
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{LayoutChange, ProposedLayout, SetStatus};

    use super::*;
    use crate::fixtures::{alteration, default_set, first, known, nodes, status};
    use crate::{LayoutProgress, LayoutStage};

    const REGIONS: [&str; 4] = ["eu", "us", "us", "us"];

    fn only_in_eu(before: &Layout) -> Layout {
        let next = before.next_altered(nodes(&REGIONS), &[alteration(3, "eu")]);
        next.unwrap()
    }

    #[test]
    fn a_region_is_free_only_when_each_of_its_nodes_has_confirmed_it() {
        let before = first(&REGIONS);
        let after = only_in_eu(&before);
        let known = known(&[&before, &after]);
        let mut told = status(&after);
        told.nodes[1].sets = vec![SetStatus {
            set: default_set().id(),
            bytes: 0,
            erasure: Some(ErasureStage::Compaction),
            recovering: Vec::new(),
            non_voting: Vec::new(),
        }];
        told.nodes[2].layout_version = 1;
        told.nodes.truncate(3);
        let progress = LayoutProgress::new(&known, &told);
        assert_eq!(progress.stage, LayoutStage::Dropping);
        assert_eq!(
            progress.describe_erasures(),
            [
                "Region us is purging replica set default. Unreachable: node-4. Outdated layout: \
                 node-3. Compacting: node-2."
            ]
        );
        assert_eq!(notes(&told, &after).len(), 1);

        let progress = LayoutProgress::new(&known, &status(&after));
        assert_eq!(progress.stage, LayoutStage::Done);
        assert!(progress.describe_erasures()[0].starts_with("Region us has purged"));
    }

    #[test]
    fn no_region_is_free_while_the_old_layout_is_live() {
        let before = first(&REGIONS);
        let after = only_in_eu(&before);
        let mut known = known(&[&before]);
        known.live.changes.push(LayoutChange::new(ProposedLayout {
            layout: after.clone(),
            dead: BTreeSet::new(),
        }));
        assert!(Erasure::all(&known, &status(&after)).is_empty());
    }

    #[test]
    fn a_region_that_never_had_copies_is_left_out_if_the_history_shows_that() {
        let before = first(&["eu"]);
        let after = only_in_eu(&before);
        let count = |history: &[&Layout]| Erasure::all(&known(history), &status(&after)).len();
        assert_eq!((count(&[&before, &after]), count(&[&after])), (0, 1));
    }
}
