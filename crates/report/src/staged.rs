//! Staged topology changes and their rebalance plan, like `riak-admin cluster plan`.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{ApplyLayout, ClusterStatus, NodeStatus};
use quorate_ring::{Layout, Load, NodeId, NodeSpec, Partition};
use serde::{Deserialize, Serialize};

/// The keys of staged changes in the [cluster's own bucket](quorate_protocol::CLUSTER_BUCKET) begin
/// with this. The name of the node follows.
pub const STAGED_PREFIX: &str = "staged/";

/// A staged change of one node.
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
        /// Whether the node is gone for good.
        dead: bool,
    },
    /// The node gets new settings. `None` leaves a setting as it is.
    Set {
        /// The new weight.
        weight: Option<u32>,
        /// The new region.
        region: Option<String>,
        /// The new zone.
        zone: Option<String>,
        /// The machine on which the node runs from now on.
        #[serde(default)]
        machine: Option<String>,
    },
}

impl StagedChange {
    /// Combines this change with the one that is staged for the same node. If both change settings,
    /// the result has the settings of both. Otherwise this change replaces the staged one.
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
            (change, _) => change,
        }
    }

    /// Whether this change already includes everything that another one does.
    #[must_use]
    pub fn includes(&self, other: &StagedChange) -> bool {
        other.clone().combine_with(Some(self)) == *self
            && self.clone().combine_with(Some(other)) == *self
    }

    /// Describes the change in a few words.
    #[must_use]
    pub fn describe(&self) -> String {
        match self {
            StagedChange::Join { node } => format!(
                "joins as node {} in region {}, zone {}, weight {}{}",
                node.id.0,
                node.region,
                node.zone,
                node.weight,
                match &node.machine {
                    Some(machine) => format!(", on machine {machine}"),
                    None => String::new(),
                }
            ),
            StagedChange::Leave { dead: false } => "leaves".to_owned(),
            StagedChange::Leave { dead: true } => "leaves, and is gone for good".to_owned(),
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
                format!("gets {}", all.collect::<Vec<_>>().join(", "))
            }
        }
    }
}

/// Applies these changes to a layout. Returns the request for the resulting layout.
///
/// # Errors
///
/// Which change is impossible, and how to remove it.
pub fn apply_staged(
    changes: &BTreeMap<String, StagedChange>,
    current: &Layout,
) -> Result<ApplyLayout, String> {
    let mut nodes: BTreeMap<NodeId, NodeSpec> = BTreeMap::new();
    for spec in current.nodes() {
        nodes.insert(spec.id, spec.clone());
    }
    let mut dead = BTreeSet::new();
    for (name, change) in changes {
        let known = current.node_by_name(name).map(|spec| spec.id);
        match (change, known) {
            // The node has already left. An earlier `apply` could not remove this change from
            // the staged ones, so ignore it.
            (StagedChange::Leave { .. }, None) => {}
            (StagedChange::Join { node }, _) => match nodes.insert(node.id, node.clone()) {
                Some(other) if other != *node => {
                    let what = format!("id {} belongs to {} in the layout", node.id.0, other.name);
                    return Err(invalid_change(name, &what));
                }
                _ => {}
            },
            (_, None) => {
                return Err(invalid_change(name, "the layout has no node of this name"));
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
    Ok(ApplyLayout {
        version: current.version() + 1,
        nodes: nodes.into_values().collect(),
        dead,
        accept_loss: false,
        level: None,
    })
}

fn invalid_change(name: &str, what: &str) -> String {
    format!(
        "cannot apply the staged change of {name}: {what}. Remove the change with `quorate cluster \
         revert {name}`"
    )
}

/// The staged changes, and how much data they would move.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LayoutPlan {
    /// The version of the next layout.
    pub version: u64,
    /// The staged changes in words, by the names of the nodes. Empty if nothing is staged.
    pub changes: BTreeMap<String, String>,
    /// The effect on each node of the current and the next layout.
    pub nodes: Vec<PlannedNode>,
    /// The number of partition copies that move to another node.
    pub partitions_moved: u32,
    /// Their approximate size in bytes.
    pub bytes_moved: u64,
    /// The approximate minimum duration in seconds, from the rate limits of the nodes.
    pub seconds: u64,
}

/// What a layout change does to one node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlannedNode {
    /// Its name.
    pub name: String,
    /// The machine on which it runs.
    pub machine: String,
    /// Its region.
    pub region: String,
    /// Its zone.
    pub zone: String,
    /// Its weight in the next layout. 0 if it leaves.
    pub weight: u32,
    /// The number of partitions that it holds now.
    pub partitions: u32,
    /// The number of partitions that it will hold.
    pub partitions_then: u32,
    /// How many partitions it has to copy.
    pub gains: u32,
    /// How many partitions it will no longer hold.
    pub loses: u32,
    /// The approximate size of what it has to copy, in bytes.
    pub bytes_gained: u64,
}

impl LayoutPlan {
    /// Compares the current layout with the next one, which results from the staged changes.
    #[must_use]
    pub fn new(
        current: &Layout,
        next: &Layout,
        staged: &BTreeMap<String, StagedChange>,
        status: &ClusterStatus,
    ) -> LayoutPlan {
        let (before, after) = (current.load(), next.load());
        // Estimates the size of one copy of a partition from the disk usage of the nodes that
        // answered.
        let bytes: u64 = status.nodes.iter().map(|told| told.disk_bytes).sum();
        let told = status.nodes.iter().map(|told| NodeId(told.id));
        let replicas: u64 = told
            .filter_map(|id| before.get(&id))
            .map(|load| u64::from(load.replicas))
            .sum();
        let each = bytes / replicas.max(1);
        let (mut nodes, mut seconds) = (Vec::new(), 0);
        let ids: BTreeSet<NodeId> = before.keys().chain(after.keys()).copied().collect();
        for id in ids {
            let holds = |layout: &Layout, partition: Partition| {
                let mut regions = layout.regions();
                regions.any(|region| layout.replicas_of(partition, region).any(|n| n == id))
            };
            let (mut gains, mut loses) = (0, 0);
            for partition in (0..current.partitions()).map(Partition) {
                match (holds(current, partition), holds(next, partition)) {
                    (false, true) => gains += 1,
                    (true, false) => loses += 1,
                    _ => {}
                }
            }
            let spec = next.node(id).or(current.node(id)).expect("one has it");
            let replicas =
                |load: &BTreeMap<NodeId, Load>| load.get(&id).map_or(0, |load| load.replicas);
            let bytes_gained = u64::from(gains) * each;
            if let Some(rate) = bootstrap_rate(spec, current, status) {
                seconds = bytes_gained.div_ceil(rate.max(1)).max(seconds);
            }
            nodes.push(PlannedNode {
                name: spec.name.clone(),
                machine: spec.machine_name().to_owned(),
                region: spec.region.clone(),
                zone: spec.zone.clone(),
                weight: next.node(id).map_or(0, |spec| spec.weight),
                partitions: replicas(&before),
                partitions_then: replicas(&after),
                gains,
                loses,
                bytes_gained,
            });
        }
        LayoutPlan {
            version: next.version(),
            changes: staged
                .iter()
                .map(|(name, change)| (name.clone(), change.describe()))
                .collect(),
            partitions_moved: nodes.iter().map(|node| node.gains).sum(),
            bytes_moved: nodes.iter().map(|node| node.bytes_gained).sum(),
            seconds,
            nodes,
        }
    }
}

/// The rate at which a node of the next layout copies its data, in bytes per second. A node that
/// joins has no status yet, so it gets the highest rate of the others. `None` if no node has
/// reported a rate.
fn bootstrap_rate(node: &NodeSpec, current: &Layout, status: &ClusterStatus) -> Option<u64> {
    let is_new_region = current.regions().all(|region| region != node.region);
    let rate = |told: &NodeStatus| {
        let rates = told.bootstrap_rates?;
        Some(if is_new_region {
            rates.between_regions
        } else {
            rates.within_region
        })
    };
    let own = status.nodes.iter().find(|told| told.id == node.id.0);
    own.and_then(rate)
        .or_else(|| status.nodes.iter().filter_map(rate).max())
}

#[cfg(test)]
mod tests {
    use quorate_protocol::BootstrapRates;
    use quorate_ring::{ClusterId, LayoutSpec};

    use super::*;

    fn node(id: u64, region: &str) -> NodeSpec {
        NodeSpec {
            id: NodeId(id),
            name: format!("node-{id}"),
            region: region.to_owned(),
            zone: format!("zone-{id}"),
            weight: 1,
            quic: format!("node-{id}:1"),
            http: format!("node-{id}:2"),
            machine: None,
        }
    }

    #[test]
    fn the_duration_follows_from_the_rates_that_the_nodes_report() {
        let spec = LayoutSpec::new(1, vec![node(1, "eu")]);
        let current = Layout::first(ClusterId(1), spec).expect("a sound layout");
        let status = ClusterStatus {
            node: "node-1".to_owned(),
            nodes: vec![NodeStatus {
                id: 1,
                disk_bytes: 600 << 20,
                bootstrap_rates: Some(BootstrapRates {
                    within_region: 300 << 20,
                    between_regions: 6 << 20,
                }),
                ..NodeStatus::default()
            }],
            silent: Vec::new(),
            non_members: Vec::new(),
        };
        for (region, seconds) in [("eu", 2), ("us", 100)] {
            let next = current.next(vec![node(1, "eu"), node(2, region)]);
            let next = next.expect("a sound layout");
            let plan = LayoutPlan::new(&current, &next, &BTreeMap::new(), &status);
            assert_eq!((plan.bytes_moved, plan.seconds), (600 << 20, seconds));
        }
    }
}
