//! Reports for operators, like those of `nodetool` and `riak-admin`. The command line prints them,
//! and the HTTP gateway returns them as JSON.
//!
//! Each report is a pure function of the status and layouts that the nodes return.
//!
//! - [`Overview`]: node and region status, health [`Warning`]s and current [`Availability`].
//! - [`LocalChecks`]: the warnings that one node can derive by itself, for its metrics.
//! - [`LayoutPlan`]: how much data the [staged changes](StagedChange) would move.
//! - [`LayoutProgress`]: rebalance progress, the nodes that stall it, and the [`KeyspacePurge`]
//!   status of removed regions.

mod addresses;
mod alteration;
mod availability;
#[cfg(test)]
mod fixtures;
mod health;
mod keyspace_purge;
mod latency;
mod local;
mod machines;
mod moves;
mod nodes;
mod overview;
mod progress;
mod regions;
mod staged;
mod stalls;
mod warning;

pub use addresses::{host_of, is_loopback, is_same_host};
pub use alteration::{STAGED_KEYSPACE_PREFIX, StagedKeyspaceChange};
pub use availability::{Availability, Outage};
pub use health::availability::down_nodes_hint;
pub use health::hosts::HostMap;
pub use health::redundancy::{growing_region_notice, required_machine_warning};
pub use keyspace_purge::{KeyspacePurge, KeyspacePurgeState};
pub use latency::{LatencyFigure, NodeLatency};
pub use local::LocalChecks;
pub use machines::{MachineMap, group_in_order};
pub use moves::KeyspaceDiff;
pub use nodes::{NodeOverview, NodeState, ReportedStatus};
pub use overview::Overview;
pub use progress::{LayoutProgress, LayoutRole, LayoutStage, NodeProgress};
pub use regions::{RegionOverview, RegionState};
pub use staged::{LayoutPlan, NodePlan, STAGED_PREFIX, StagedChange, apply_staged};
pub use warning::{Severity, Warning, WarningCode};
