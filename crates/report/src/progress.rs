//! The progress of a rebalance, for the command line and the gateway.

use std::collections::BTreeSet;

use quorate_protocol::{ClusterStatus, LayoutChange, NodeLayoutStatus, format_seconds};
use quorate_ring::NodeId;
use serde::{Deserialize, Serialize};

use crate::keyspace_purge::KeyspacePurge;
use crate::machines::MachineMap;
use crate::stalls::diagnose_stall;
use crate::warning::Warning;

/// The maximum number of nodes listed in a description.
const NAMED_MAX: usize = 3;
/// The minimum age of a change, in seconds, before its remaining time is estimated. Few partitions
/// complete in the first seconds, so an earlier estimate can be far too high.
const ESTIMATE_AFTER_S: u64 = 30;

/// The stage of a layout change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum LayoutStage {
    /// Bootstrap: nodes are streaming their new partitions from the previous owners.
    Bootstrapping,
    /// All nodes have finished bootstrap. The previous layout retires once all nodes know that.
    Retiring,
    /// Cleanup: nodes are deleting data that they no longer own.
    Dropping,
    /// No change is in progress.
    Done,
}

/// The role of a node in a layout change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum LayoutRole {
    /// In both the latest and a previous layout.
    Normal,
    /// Only in the latest layout.
    Joining,
    /// Not in the latest layout.
    Leaving,
    /// Declared dead. The change does not wait for this node.
    Dead,
}

impl LayoutRole {
    /// Returns the role's display name.
    #[must_use]
    pub fn display_name(self) -> &'static str {
        match self {
            LayoutRole::Normal => "normal",
            LayoutRole::Joining => "joining",
            LayoutRole::Leaving => "leaving",
            LayoutRole::Dead => "dead",
        }
    }
}

/// The progress of the latest layout change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LayoutProgress {
    /// Latest layout version.
    pub version: u64,
    /// Current stage.
    pub stage: LayoutStage,
    /// Whether bootstrap is paused.
    pub paused: bool,
    /// Per-node bootstrap rate limit in bytes per second, if set.
    pub bytes_per_second: Option<u64>,
    /// Total number of partitions to bootstrap across all nodes during the change.
    pub bootstrap_partitions: u64,
    /// Number of partitions fully transferred from all previous owners.
    pub bootstrap_partitions_done: u64,
    /// Number of partitions pending cleanup.
    pub pending_cleanup: u64,
    /// The estimated number of seconds until bootstrap is complete, at the average speed so far.
    /// Absent in the first 30 s, if no partition is complete, or if bootstrap is paused or done.
    pub remaining_seconds: Option<u64>,
    /// The nodes of all live layouts.
    pub nodes: Vec<NodeProgress>,
    /// Purge status of the regions that were removed from a keyspace. Empty until the previous
    /// layouts have retired.
    pub keyspace_purges: Vec<KeyspacePurge>,
}

/// The progress of one node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeProgress {
    /// Node id (16 hex digits).
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub id: NodeId,
    /// Node name.
    pub name: String,
    /// Machine name.
    pub machine: String,
    /// Role in this change.
    pub role: LayoutRole,
    /// Number of partitions to bootstrap. Absent if the node is unreachable.
    pub bootstrap_partitions: Option<u64>,
    /// Number of bootstrapped partitions. Absent if the node is unreachable.
    pub bootstrap_partitions_done: Option<u64>,
    /// Number of partitions pending cleanup. Absent if the node is unreachable.
    pub pending_cleanup: Option<u64>,
    /// Number of pending hints, which a leaving node hands off first. Absent if the node is
    /// unreachable.
    pub hints: Option<u64>,
    /// Whether the node has finished bootstrap.
    pub bootstrapped: bool,
    /// Whether the node has completed the final sync of its outgoing partitions, which starts after
    /// all nodes finish bootstrap.
    pub final_sync_done: bool,
    /// Why the node is blocking the change. Absent if no fault is known.
    pub stall: Option<Warning>,
}

impl LayoutProgress {
    /// Computes the progress from one node's layouts and the status of all nodes.
    #[must_use]
    pub fn new(known: &NodeLayoutStatus, status: &ClusterStatus) -> LayoutProgress {
        let live = &known.live;
        let next = live.change();
        let newest = live.newest();
        let mut ids: Vec<NodeId> = newest.nodes().iter().map(|n| n.id).collect();
        let all_ids: BTreeSet<NodeId> = live.all().flat_map(|l| l.nodes()).map(|n| n.id).collect();
        ids.extend(all_ids.into_iter().filter(|id| newest.node(*id).is_none()));
        let nodes: Vec<NodeProgress> = ids
            .into_iter()
            .map(|id| {
                let spec = live.node(id);
                let report = status.nodes.iter().find(|report| report.id == id.0);
                let before = live.all().take(live.changes.len().max(1));
                let is_old = before.into_iter().any(|layout| layout.node(id).is_some());
                NodeProgress {
                    id,
                    name: spec.map_or_else(String::new, |spec| spec.name.clone()),
                    machine: spec.map_or("", |spec| spec.machine_name()).to_owned(),
                    role: if live.is_dead(id) {
                        LayoutRole::Dead
                    } else if newest.node(id).is_none() {
                        LayoutRole::Leaving
                    } else if is_old {
                        LayoutRole::Normal
                    } else {
                        LayoutRole::Joining
                    },
                    bootstrap_partitions: report
                        .map(|report| report.maintenance.bootstrap_partitions),
                    bootstrap_partitions_done: report
                        .map(|report| report.maintenance.bootstrap_partitions_done),
                    pending_cleanup: report.map(|report| report.maintenance.pending_cleanup),
                    hints: report.map(|report| report.hints.iter().map(|h| h.count).sum()),
                    bootstrapped: next.is_none_or(|c| c.bootstrapped.contains(&id)),
                    final_sync_done: next.is_none_or(|c| c.final_sync_done.contains(&id)),
                    stall: diagnose_stall(id, known, status),
                }
            })
            .collect();
        let sum =
            |field: fn(&NodeProgress) -> Option<u64>| nodes.iter().filter_map(field).sum::<u64>();
        let pending_cleanup = sum(|n| n.pending_cleanup);
        let done = sum(|n| n.bootstrap_partitions_done);
        let partitions = sum(|n| n.bootstrap_partitions);
        let is_complete = next.is_some_and(LayoutChange::is_complete);
        let is_bootstrapping = next.is_some() && !is_complete && !live.throttle.is_paused();
        let elapsed_s = if is_bootstrapping && done > 0 {
            seconds_since_latest_layout(known, status)
                .filter(|seconds| *seconds >= ESTIMATE_AFTER_S)
        } else {
            None
        };
        let keyspace_purges = KeyspacePurge::for_removed_regions(known, status);
        let is_purging = keyspace_purges.iter().any(KeyspacePurge::is_in_progress);
        LayoutProgress {
            version: newest.version(),
            stage: match (next, is_complete, pending_cleanup) {
                (None, _, 0) if !is_purging => LayoutStage::Done,
                (None, ..) => LayoutStage::Dropping,
                (Some(_), true, _) => LayoutStage::Retiring,
                (Some(_), false, _) => LayoutStage::Bootstrapping,
            },
            paused: live.throttle.is_paused(),
            bytes_per_second: live.throttle.bytes_per_second.filter(|bytes| *bytes > 0),
            bootstrap_partitions: partitions,
            bootstrap_partitions_done: done,
            pending_cleanup,
            remaining_seconds: elapsed_s
                .map(|elapsed_s| elapsed_s * partitions.saturating_sub(done) / done),
            nodes,
            keyspace_purges,
        }
    }

    /// Returns one line per entry of [`keyspace_purges`](LayoutProgress::keyspace_purges).
    #[must_use]
    pub fn describe_keyspace_purges(&self) -> Vec<String> {
        let machines = self.machines();
        self.keyspace_purges
            .iter()
            .map(|purge| purge.describe(&machines))
            .collect()
    }

    /// Returns the names of the unresponsive nodes that the change is waiting for.
    #[must_use]
    pub fn unresponsive_blockers(&self) -> Vec<&str> {
        let is_in_progress = matches!(
            self.stage,
            LayoutStage::Bootstrapping | LayoutStage::Retiring
        );
        let silent = self.nodes.iter().filter(|n| {
            is_in_progress && n.bootstrap_partitions.is_none() && n.role != LayoutRole::Dead
        });
        silent.map(|n| n.name.as_str()).collect()
    }

    /// Returns a sentence listing the nodes that have not finished this stage, or `None` if all
    /// have.
    #[must_use]
    pub fn describe_unfinished(&self) -> Option<String> {
        let (work, is_unfinished): (_, fn(&NodeProgress) -> bool) = match self.stage {
            LayoutStage::Bootstrapping => ("Bootstrap", |n| {
                !n.bootstrapped && n.role != LayoutRole::Leaving
            }),
            LayoutStage::Retiring => ("Final sync", |n| !n.final_sync_done),
            LayoutStage::Dropping | LayoutStage::Done => {
                ("Cleanup", |n| n.pending_cleanup > Some(0))
            }
        };
        let nodes = self
            .nodes
            .iter()
            .filter(|n| n.role != LayoutRole::Dead && is_unfinished(n));
        let names = format_abbreviated_list(nodes.map(|n| n.name.clone()).collect())?;
        Some(format!("{work} pending on {names}."))
    }

    /// The stalls of all nodes, grouped by machine. Unresponsive nodes come first, because they can
    /// cause the stalls of others.
    #[must_use]
    pub fn stalls(&self) -> Vec<Warning> {
        let mut nodes: Vec<_> = self.nodes.iter().collect();
        nodes.sort_by_key(|n| n.bootstrap_partitions.is_some());
        let stalls: Vec<_> = nodes.iter().filter_map(|n| n.stall.clone()).collect();
        Warning::group_by_machine(&stalls, &self.machines())
    }

    fn machines(&self) -> MachineMap {
        MachineMap::new(self.nodes.iter().map(|n| (&*n.name, &*n.machine)))
    }

    /// A one-line summary, which names the nodes that block the change.
    #[must_use]
    pub fn describe(&self) -> String {
        let waits =
            format_abbreviated_list(self.stalls().into_iter().flat_map(|s| s.nodes).collect())
                .map_or(String::new(), |nodes| format!("; waiting for {nodes}"));
        match self.stage {
            LayoutStage::Bootstrapping => {
                let activity = if self.paused {
                    "paused"
                } else {
                    "bootstrapping"
                };
                let remaining = match self.remaining_seconds {
                    Some(seconds) if waits.is_empty() && seconds > 1 => {
                        format!(", about {} left", format_seconds(seconds))
                    }
                    _ => String::new(),
                };
                format!(
                    "{activity}: {} of {} partitions{remaining}{waits}",
                    self.bootstrap_partitions_done, self.bootstrap_partitions
                )
            }
            LayoutStage::Retiring => {
                let all = self.nodes.iter().filter(|n| n.role != LayoutRole::Dead);
                let done = all.clone().filter(|n| n.final_sync_done).count();
                format!(
                    "retiring the previous layout: {done} of {} nodes ready{waits}",
                    all.count()
                )
            }
            LayoutStage::Dropping if self.pending_cleanup == 0 => {
                "cleanup: purging keyspaces from removed regions".to_owned()
            }
            LayoutStage::Dropping => format!(
                "cleanup: {} moved partitions pending deletion{waits}",
                self.pending_cleanup
            ),
            LayoutStage::Done => "no change in progress".to_owned(),
        }
    }
}

/// Joins the first [`NAMED_MAX`] items and appends a count of the rest. Returns `None` if empty.
fn format_abbreviated_list(mut items: Vec<String>) -> Option<String> {
    if items.len() > NAMED_MAX {
        let others = items.split_off(NAMED_MAX);
        items.push(format!("{} more", others.len()));
    }
    (!items.is_empty()).then(|| items.join(", "))
}

/// Seconds since the queried node received the latest layout, by its own clock.
fn seconds_since_latest_layout(known: &NodeLayoutStatus, status: &ClusterStatus) -> Option<u64> {
    let since = known
        .history
        .last()
        .map(|past| past.since_s)
        .filter(|s| *s > 0)?;
    let report = status
        .nodes
        .iter()
        .find(|report| report.name == known.node)?;
    report.clock_s.checked_sub(since)
}
