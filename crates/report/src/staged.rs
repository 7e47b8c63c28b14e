//! Staged topology changes and their rebalance plan, like `riak-admin cluster plan`.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{
    ApplyLayoutRequest, BootstrapRates, ClusterStatus, NodeLayoutStatus, shell_word,
};
use quorate_ring::{Layout, NodeId, NodeSpec, Partition};
use serde::{Deserialize, Serialize};

use crate::alteration::StagedKeyspaceChange;
use crate::moves::{KeyspaceDiff, ReplicaAssignments, assigned_partitions};

/// The key prefix of staged changes in the [system bucket](quorate_protocol::CLUSTER_BUCKET). It is
/// followed by a node name, or by
/// [`STAGED_KEYSPACE_PREFIX`](crate::STAGED_KEYSPACE_PREFIX) and a keyspace name.
pub const STAGED_PREFIX: &str = "staged/";

/// A staged change of one node or one keyspace.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "change", rename_all = "lowercase")]
pub enum StagedChange {
    /// The node joins.
    Join {
        /// The node's description.
        node: NodeSpec,
    },
    /// The node leaves.
    Leave {
        /// Whether the node is permanently lost.
        dead: bool,
    },
    /// The node's settings change. `None` keeps the current value.
    Set {
        /// The new weight.
        weight: Option<u32>,
        /// The new region.
        region: Option<String>,
        /// The new zone.
        zone: Option<String>,
        /// The new machine.
        #[serde(default)]
        machine: Option<String>,
    },
    /// The keyspace's replication settings change.
    Alter(StagedKeyspaceChange),
}

impl StagedChange {
    /// Merges this change with the one staged for the same node or keyspace. If both change
    /// settings, the result has the settings of both. Otherwise this one replaces the staged one.
    #[must_use]
    pub fn combine_with(self, before: Option<&StagedChange>) -> StagedChange {
        match (self, before) {
            (
                StagedChange::Set {
                    weight,
                    region,
                    zone,
                    machine,
                },
                Some(StagedChange::Set {
                    weight: old_weight,
                    region: old_region,
                    zone: old_zone,
                    machine: old_machine,
                }),
            ) => StagedChange::Set {
                weight: weight.or(*old_weight),
                region: region.or(old_region.clone()),
                zone: zone.or(old_zone.clone()),
                machine: machine.or(old_machine.clone()),
            },
            (StagedChange::Alter(new), Some(StagedChange::Alter(old))) if new.set == old.set => {
                StagedChange::Alter(new.combine_with(old))
            }
            (change, _) => change,
        }
    }

    /// Whether this change subsumes `other`.
    #[must_use]
    pub fn includes(&self, other: &StagedChange) -> bool {
        other.clone().combine_with(Some(self)) == *self
            && self.clone().combine_with(Some(other)) == *self
    }

    /// Describes the change. Equal changes to the nodes of one machine have equal descriptions.
    #[must_use]
    pub fn describe(&self) -> String {
        match self {
            StagedChange::Join { node } => format!(
                "joins in region {}, zone {}, weight {}{}",
                node.region,
                node.zone,
                node.weight,
                match &node.machine {
                    Some(machine) => format!(", on machine {machine}"),
                    None => String::new(),
                }
            ),
            StagedChange::Alter(alteration) => alteration.describe(),
            StagedChange::Leave { dead: false } => "leaves".to_owned(),
            StagedChange::Leave { dead: true } => "is removed as dead".to_owned(),
            StagedChange::Set {
                weight,
                region,
                zone,
                machine,
            } => {
                let weight = weight.map(|w| format!("weight {w}"));
                let region = region.as_ref().map(|r| format!("region {r}"));
                let zone = zone.as_ref().map(|z| format!("zone {z}"));
                let machine = machine.as_ref().map(|m| format!("machine {m}"));
                let all = [weight, region, zone, machine].into_iter().flatten();
                format!("changes to {}", all.collect::<Vec<_>>().join(", "))
            }
        }
    }
}

/// Applies these changes to a layout. Returns the request for the resulting layout.
///
/// # Errors
///
/// Returns a message that names the invalid change and explains how to revert it.
pub fn apply_staged(
    changes: &BTreeMap<String, StagedChange>,
    current: &Layout,
) -> Result<ApplyLayoutRequest, String> {
    let mut nodes: BTreeMap<NodeId, NodeSpec> = BTreeMap::new();
    for spec in current.nodes() {
        nodes.insert(spec.id, spec.clone());
    }
    let mut dead = BTreeSet::new();
    let mut alterations = Vec::new();
    for (name, change) in changes {
        let known = current.node_by_name(name).map(|spec| spec.id);
        match (change, known) {
            (StagedChange::Alter(staged), _) => {
                alterations.push(staged.to_replication_change(current))
            }
            // The node has already left, but an earlier `apply` failed to unstage the change.
            (StagedChange::Leave { .. }, None) => {}
            (StagedChange::Join { node }, _) => match nodes.insert(node.id, node.clone()) {
                Some(other) if other != *node => {
                    let reason = format!("node id {} is already used by {}", node.id.0, other.name);
                    return Err(invalid_change(name, &reason));
                }
                _ => {}
            },
            (_, None) => {
                return Err(invalid_change(name, "node not found in the layout"));
            }
            (StagedChange::Leave { dead: is_dead }, Some(id)) => {
                nodes.remove(&id);
                if *is_dead {
                    dead.insert(id);
                }
            }
            (
                StagedChange::Set {
                    weight,
                    region,
                    zone,
                    machine,
                },
                Some(id),
            ) => {
                if let Some(spec) = nodes.get_mut(&id) {
                    spec.weight = weight.unwrap_or(spec.weight);
                    spec.region = region.clone().unwrap_or(spec.region.clone());
                    spec.zone = zone.clone().unwrap_or(spec.zone.clone());
                    spec.machine = machine.clone().or(spec.machine.take());
                }
            }
        }
    }
    Ok(ApplyLayoutRequest {
        version: current.version() + 1,
        nodes: nodes.into_values().collect(),
        dead,
        accept_loss: false,
        override_buckets: false,
        feature_level: None,
        alterations,
    })
}

fn invalid_change(name: &str, reason: &str) -> String {
    let word = shell_word(name);
    format!("invalid staged change for {name}: {reason}; run `quorate cluster revert {word}`")
}

/// The staged changes, and how much data they would move.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LayoutPlan {
    /// Next layout version.
    pub version: u64,
    /// Descriptions of the staged changes, keyed by node name or `keyspace NAME`. Empty if nothing
    /// is staged.
    pub changes: BTreeMap<String, String>,
    /// The effect on each node of the current and the next layout.
    pub nodes: Vec<NodePlan>,
    /// Number of partition replicas to move.
    pub partitions_moved: u32,
    /// Estimated bytes to move.
    pub bytes_moved: u64,
    /// Estimated minimum duration in seconds, based on node rate limits.
    pub seconds: u64,
}

/// The effect of a layout change on one node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodePlan {
    /// Node name.
    pub name: String,
    /// Machine name.
    pub machine: String,
    /// Region name.
    pub region: String,
    /// Zone name.
    pub zone: String,
    /// Weight in the next layout. 0 if the node is leaving.
    pub weight: u32,
    /// Number of partitions before the change.
    pub partitions: u32,
    /// Number of partitions after the change.
    pub partitions_after: u32,
    /// Number of partitions gained: not currently held for any keyspace.
    pub partitions_added: u32,
    /// Number of partitions released: no longer held for any keyspace.
    pub partitions_removed: u32,
    /// Estimated bytes to transfer to this node.
    pub bytes_gained: u64,
}

impl LayoutPlan {
    /// Compares the latest layout with the next one, which results from the staged changes.
    #[must_use]
    pub fn new(
        known: &NodeLayoutStatus,
        next: &Layout,
        staged: &BTreeMap<String, StagedChange>,
        status: &ClusterStatus,
    ) -> LayoutPlan {
        let current = known.live.newest();
        // Skip the system bucket, which is tiny and replicated to every region.
        let keyspaces: Vec<_> = known
            .keyspaces
            .iter()
            .map(|named| &named.keyspace)
            .filter(|keyspace| !keyspace.is_system_keyspace())
            .collect();
        let moves: Vec<_> = keyspaces
            .iter()
            .map(|keyspace| KeyspaceDiff::new(keyspace, &known.live, next, status))
            .collect();
        let mut nodes = Vec::new();
        let mut seconds = 0;
        let mut partitions_moved = 0;
        let count =
            |partitions: &BTreeSet<Partition>| u32::try_from(partitions.len()).unwrap_or(u32::MAX);
        let all = current.nodes().iter().chain(next.nodes());
        let specs: BTreeMap<NodeId, &NodeSpec> = all.map(|spec| (spec.id, spec)).collect();
        for (id, spec) in specs {
            // A partition counts once, even if the node holds it for several keyspaces.
            let partitions_in =
                |select: fn(&KeyspaceDiff) -> &ReplicaAssignments| -> BTreeSet<Partition> {
                    let partitions = moves
                        .iter()
                        .flat_map(|diff| assigned_partitions(select(diff), id));
                    partitions.collect()
                };
            let before = partitions_in(|diff| &diff.before);
            let after = partitions_in(|diff| &diff.after);
            partitions_moved += count(&partitions_in(|diff| &diff.gained));
            // Count the bytes copied within and between regions separately, because the rates
            // differ. A keyspace that has no replicas in the node's region is copied from other
            // regions.
            let mut bytes_within = 0;
            let mut bytes_between = 0;
            for (keyspace, diff) in keyspaces.iter().zip(&moves) {
                let region = &spec.region;
                if current.machines(region) > 0 && current.replication(keyspace).covers(region) {
                    bytes_within += diff.bytes_gained_by(id);
                } else {
                    bytes_between += diff.bytes_gained_by(id);
                }
            }
            if let Some(rates) = bootstrap_rates(id, status) {
                let within = u64::div_ceil(bytes_within, rates.within_region.max(1));
                let between = u64::div_ceil(bytes_between, rates.between_regions.max(1));
                seconds = u64::max(seconds, within + between);
            }
            nodes.push(NodePlan {
                name: spec.name.clone(),
                machine: spec.machine_name().to_owned(),
                region: spec.region.clone(),
                zone: spec.zone.clone(),
                weight: next.node(id).map_or(0, |spec| spec.weight),
                partitions: count(&before),
                partitions_after: count(&after),
                partitions_added: count(&(&after - &before)),
                partitions_removed: count(&(&before - &after)),
                bytes_gained: bytes_within + bytes_between,
            });
        }
        LayoutPlan {
            version: next.version(),
            changes: staged
                .iter()
                .map(|(name, change)| (name.clone(), change.describe()))
                .collect(),
            partitions_moved,
            bytes_moved: nodes.iter().map(|node| node.bytes_gained).sum(),
            seconds,
            nodes,
        }
    }
}

/// Returns the bootstrap rates of a node in the next layout, or `None` if no node reported any. A
/// joining node has no status yet, so it is assumed to match the highest rates of the others.
fn bootstrap_rates(node: NodeId, status: &ClusterStatus) -> Option<BootstrapRates> {
    let own = status.nodes.iter().find(|report| report.id == node.0);
    let all = status
        .nodes
        .iter()
        .filter_map(|report| report.bootstrap_rates);
    let highest = all.reduce(|one, other| BootstrapRates {
        within_region: one.within_region.max(other.within_region),
        between_regions: one.between_regions.max(other.between_regions),
    });
    own.and_then(|report| report.bootstrap_rates).or(highest)
}

#[cfg(test)]
mod tests {
    use quorate_protocol::KeyspaceStatus;

    use super::*;
    use crate::fixtures::{
        alteration, default_keyspace, first_layout, layout_status, nodes, status,
    };

    /// Returns the plan for a cluster in which each node stores 600 MiB of the keyspace `default`.
    fn plan(current: &Layout, next: &Layout) -> LayoutPlan {
        let mut status = status(current);
        for report in &mut status.nodes {
            report.keyspaces = vec![KeyspaceStatus {
                keyspace: default_keyspace().id(),
                bytes: 600 << 20,
                keyspace_purge: None,
                recovering: Vec::new(),
                non_voting: Vec::new(),
            }];
            report.bootstrap_rates = Some(BootstrapRates {
                within_region: 300 << 20,
                between_regions: 6 << 20,
            });
        }
        LayoutPlan::new(&layout_status(&[current]), next, &BTreeMap::new(), &status)
    }

    #[test]
    fn the_duration_follows_from_the_rates_that_the_nodes_report() {
        let current = first_layout(&["eu"]);
        for (region, seconds) in [("eu", 2), ("us", 100)] {
            let plan = plan(&current, &current.next(nodes(&["eu", region])).unwrap());
            assert_eq!((plan.bytes_moved, plan.seconds), (600 << 20, seconds));
        }
    }

    #[test]
    fn a_region_without_replicas_gets_no_data() {
        let current = first_layout(&["eu"]);
        let next = current.next_altered(nodes(&["eu", "us"]), &[alteration(3, "eu")]);
        let plan = plan(&current, &next.unwrap());
        assert_eq!((plan.partitions_moved, plan.bytes_moved), (0, 0));
        assert_eq!(plan.nodes[1].partitions_after, 0);
    }

    #[test]
    fn a_change_of_n_alone_moves_data() {
        let three = first_layout(&["eu"; 5]);
        let alter = |layout: &Layout, n| {
            let next = layout.next_altered(nodes(&["eu"; 5]), &[alteration(n, "eu")]);
            next.unwrap()
        };
        let partitions = u32::from(three.partitions());
        let more = plan(&three, &alter(&three, 5));
        assert_eq!(more.partitions_moved, 2 * partitions);
        // Three replicas total 3000 MiB, and each node's estimate is rounded down.
        assert!(more.bytes_moved.abs_diff(2000 << 20) < 5);
        // Lowering n does not shorten the layout's preference lists.
        let fewer = plan(&three, &alter(&three, 1));
        let lost: u32 = fewer.nodes.iter().map(|node| node.partitions_removed).sum();
        assert_eq!((fewer.partitions_moved, lost), (0, 2 * partitions));
    }
}
