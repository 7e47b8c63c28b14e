//! The health checks that a node runs on itself, to export their warnings as metrics.
//!
//! The node runs the checks of `quorate status` on a cluster status that contains only its own
//! report. A new warning is therefore exported unless [`is_local`] excludes it.
//!
//! The checks run once a second, and a scrape only reads their gauges. Collecting the cluster
//! status in each scrape would cost a request to every node, and fail when it is needed most.

use std::collections::BTreeSet;

use quorate_protocol::{
    ClusterStatus, LayoutHistoryEntry, LiveLayouts, NamedKeyspace, NodeLayoutStatus, NodeStatus,
    NonMember,
};
use quorate_ring::NodeId;

use crate::health::{self, redundancy};
use crate::latency::NodeLatency;
use crate::nodes::NodeOverview;
use crate::regions;
use crate::warning::{Severity, Warning, WarningCode};

/// Derives warnings from what one node knows, without contacting other nodes.
#[derive(Debug, Default)]
pub struct LocalChecks {
    /// The warnings that depend on the layout history. They are cached, because the history is
    /// large and on disk.
    history_warnings: Vec<Warning>,
    /// The layout version and the keyspaces for which `history_warnings` is valid.
    history_checked_for: Option<(u64, Vec<NamedKeyspace>)>,
}

impl LocalChecks {
    /// Returns all codes that [`LocalChecks::run`] can report.
    pub fn codes() -> impl Iterator<Item = WarningCode> {
        WarningCode::ALL
            .iter()
            .copied()
            .filter(|code| is_local(*code))
    }

    /// Returns the codes of a node's current warnings. A node that is in no live layout has none.
    ///
    /// `duplicates` lists the duplicate processes that the node has rejected. `read_history` is
    /// called at most once per change of the layout or the keyspaces. The remaining work is linear
    /// in the number of nodes, and independent of the number of partitions.
    pub fn run(
        &mut self,
        own: NodeStatus,
        duplicates: Vec<NonMember>,
        live: &LiveLayouts,
        list_keyspaces: impl FnOnce() -> Vec<NamedKeyspace>,
        read_history: impl FnOnce() -> Option<Vec<LayoutHistoryEntry>>,
    ) -> BTreeSet<WarningCode> {
        let Some(spec) = live.node(NodeId(own.id)) else {
            return BTreeSet::new();
        };
        let layout = live.newest();
        let inputs = redundancy::may_have_reduced_replicas(layout)
            .then(|| (layout.version(), list_keyspaces()));
        if inputs.is_none() {
            *self = LocalChecks::default();
        }
        if let Some(inputs) = inputs
            && self.history_checked_for.as_ref() != Some(&inputs)
        {
            // After a failed read, the next run tries again.
            if let Some(history) = read_history() {
                self.history_warnings = redundancy::reduced_replica_warnings(&NodeLayoutStatus {
                    node: own.name.clone(),
                    live: live.clone(),
                    history,
                    keyspaces: inputs.1.clone(),
                });
                self.history_checked_for = Some(inputs);
            }
        }

        let mut node = NodeOverview::new(spec, Some(&own));
        node.latency = NodeLatency::new(&own, &[], layout);
        let nodes = [node];
        let status = ClusterStatus {
            node: own.name.clone(),
            nodes: vec![own],
            non_members: duplicates,
            ..ClusterStatus::default()
        };
        let links = regions::links(&status);
        let regions = regions::overview(&nodes, &links, &spec.region);
        health::run_checks(&nodes, &regions, &links, &status, layout, 0)
            .iter()
            .chain(&self.history_warnings)
            .map(|warning| warning.code)
            .filter(|code| is_local(*code))
            .collect()
    }
}

/// Whether one node can decide if this warning applies. Notices are never exported.
fn is_local(code: WarningCode) -> bool {
    use WarningCode as Code;

    let needs_other_nodes = matches!(
        code,
        Code::QuorumUnavailable
            | Code::LayoutQuorumUnavailable
            | Code::HintsPending
            | Code::NodeDown
            | Code::MachineDown
            | Code::NodeFailed
            | Code::SettingsMismatch
            | Code::NodePartitioned
            | Code::PeerUnreachable
            | Code::RegionUnreachable
            | Code::RegionLinkDown
            | Code::ClockSkew
            | Code::RegionClockConflict
            | Code::SecretMismatch
            | Code::BackupFailing
            | Code::LayoutChangeBlocked
            | Code::LayoutOutdated
            | Code::UnsupportedVersion
    );
    let comes_from_the_cli = matches!(
        code,
        // Problems of the CLI's own query or files.
        Code::AvailabilityUnknown
            | Code::ClientCertificateExpiring
            // `quorate cluster progress`
            | Code::CleanupPending
            | Code::RepairPending
            // `quorate cluster plan`
            | Code::BootstrapPaused
            | Code::JoiningNodeUnreachable
            | Code::LoopbackAddress
            | Code::DeadNodeReachable
            | Code::InsufficientDiskSpace
            | Code::TooFewPartitions
            | Code::TooFewMachines
            | Code::FewerReplicas
            | Code::TooFewZones
            | Code::RegionUnused
            | Code::RegionRemoved
            | Code::ReplicationRegionAdded
            | Code::ReplicationRegionRemoved
            | Code::ReplicationReverted
            | Code::SingleReplica
            | Code::RegionRequired
            | Code::QuorumExceedsReplicas
            | Code::QuorumOverlapLost
            | Code::StaleLocalReads
            | Code::RegionalAtomicity
            | Code::BucketDataLoss
            | Code::PartitionDataLoss
            | Code::PossibleWriteLoss
            | Code::ForcedLayoutChange
    );
    code.severity() > Severity::Info && !needs_other_nodes && !comes_from_the_cli
}

#[cfg(test)]
mod tests;
