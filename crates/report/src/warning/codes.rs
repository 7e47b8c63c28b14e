//! The table of warning codes. A test compares it with `docs/reference/warnings.md`.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The severity of a warning.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// A notice, which does not fail a health check.
    Info,
    /// The condition needs attention.
    Warning,
    /// Requests fail, or data is at risk.
    Critical,
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

macro_rules! warning_codes {
    ($($(#[$doc:meta])* $code:ident: $severity:ident,)*) => {
        /// The stable identifier of a condition. New versions may add codes.
        /// `docs/reference/warnings.md` describes them.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
        #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
        #[serde(rename_all = "snake_case")]
        pub enum WarningCode {
            $($(#[$doc])* $code,)*
        }

        impl WarningCode {
            pub(crate) const ALL: &[WarningCode] = &[$(WarningCode::$code),*];

            /// Returns the severity of all warnings with this code.
            #[must_use]
            pub fn severity(self) -> Severity {
                match self {
                    $(WarningCode::$code => Severity::$severity,)*
                }
            }
        }
    };
}

warning_codes! {
    // Availability
    /// Reads or writes fail with the default quorums of their buckets.
    QuorumUnavailable: Critical,
    /// No majority of the nodes can vote on a layout change.
    LayoutQuorumUnavailable: Critical,
    /// The layouts could not be read, so availability was not checked.
    AvailabilityUnknown: Warning,
    /// The cluster has no node in the regions of a bucket.
    BucketWithoutReplicas: Critical,

    // Redundancy
    /// Nodes were removed, and a region no longer tolerates the loss of one.
    UnderReplicated: Warning,
    /// Nodes on one host are declared as different machines.
    SharedHost: Warning,
    /// The loss of one machine would block layout changes.
    MachineRequired: Warning,
    /// Replicas are fetching the writes that they missed.
    NodeCatchingUp: Warning,
    /// Nodes hold hints for a node that is up.
    HintsPending: Warning,
    /// The hints on a node have reached 75% of their size limit.
    HintsFull: Warning,

    // Nodes
    /// A node does not respond.
    NodeDown: Warning,
    /// No node of a multi-node machine responds.
    MachineDown: Warning,
    /// A node failed to run, while other nodes in its process are up.
    NodeFailed: Warning,
    /// A node responds, but cannot serve all requests.
    NodeNotReady: Warning,
    /// A node is very slow or flapping, or its disk hangs.
    NodeUnhealthy: Warning,
    /// A node syncs or responds much more slowly than its peers.
    NodeSlow: Warning,
    /// A node reaches too few peers to become active.
    NodeInactive: Warning,
    /// A node is recovering lost data from other replicas.
    NodeRecovering: Warning,
    /// A node is queueing or shedding requests.
    NodeOverloaded: Warning,
    /// An overloaded node can no longer defer background work.
    MaintenanceOverdue: Warning,
    /// A second process uses the identity of a node.
    DuplicateNode: Warning,
    /// A setting that must match differs between nodes.
    SettingsMismatch: Warning,
    /// A running node is not in any layout yet.
    NodeNotJoined: Info,
    /// A node has left the cluster, but is still running.
    NodeRemoved: Info,
    /// A busy machine could run at least twice as many nodes.
    UnusedCores: Info,

    // Network and regions
    /// The queried node cannot reach a node that other nodes or the CLI reach.
    NodePartitioned: Warning,
    /// A node cannot reach some running peers.
    PeerUnreachable: Warning,
    /// Most links of a node within its region lose at least 3% of their packets.
    PacketLoss: Warning,
    /// No node of a region responds.
    RegionUnreachable: Critical,
    /// Two running regions cannot reach each other.
    RegionLinkDown: Warning,
    /// The replication backlog between two regions is not shrinking.
    RegionLinkSaturated: Warning,
    /// The replication backlog between two regions is shrinking.
    RegionCatchingUp: Info,

    // Storage
    /// Free space is below the disk reserve, so a node stores no new values.
    DiskFull: Critical,
    /// Free space is below 10% of a node's data size plus free space.
    DiskSpaceLow: Warning,
    /// The disk write backlog of a node is near its limit.
    DiskSlow: Warning,
    /// A node has corrupt records that are not repaired yet.
    CorruptRecords: Warning,
    /// A database file of a node has a corrupt block.
    CorruptBlock: Critical,
    /// A partition has at least 1 GiB and four times the average size.
    LargePartition: Warning,
    /// Redis keys without a TTL are filling a disk.
    KeysWithoutTtl: Warning,
    /// Expired Redis values use disk space during their grace period.
    ExpiredDataRetained: Info,
    /// An unreachable node blocks the purge of expired Redis values.
    ExpiredDataBlocked: Info,
    /// Writes that raced with a bucket's creation are kept under another name.
    BucketSuperseded: Info,
    /// The counter totals of some keys have reached 75% of their size limit.
    LargeCounters: Info,

    // Clocks and security
    /// Clocks differ by more than 5 seconds.
    ClockSkew: Warning,
    /// A node rejects time-dependent writes because of its clock.
    ClockFault: Critical,
    /// The clocks of regions disagree, and neither side has a majority.
    RegionClockConflict: Critical,
    /// A node certificate is due for renewal.
    CertificateExpiring: Warning,
    /// A node certificate or its CA has expired, or expires within 10 minutes.
    CertificateExpired: Critical,
    /// The certificate that the CLI uses is due for renewal.
    ClientCertificateExpiring: Warning,
    /// The CA that issued a node's certificate expires within 60 days.
    CaExpiring: Warning,
    /// Nodes have different `secret` files and reject each other's contexts.
    SecretMismatch: Critical,

    // Backups and clients
    /// Scheduled backups fail on all nodes.
    BackupFailing: Critical,
    /// The latest scheduled backup is too old.
    BackupOverdue: Warning,
    /// Backups run, but report a problem such as missing buckets.
    BackupDegraded: Warning,
    /// The age of the latest scheduled backup.
    BackupStatus: Info,
    /// A client has reached a resource limit.
    ClientLimitReached: Info,
    /// Redis commands were rejected in the last hour.
    RedisCommandsRejected: Info,

    // Layout changes and upgrades
    /// A layout change is in progress.
    LayoutChangeInProgress: Info,
    /// Nodes that take part in a layout change are unreachable.
    LayoutChangeBlocked: Warning,
    /// A node has not stored the latest layout.
    LayoutOutdated: Warning,
    /// A layout change removes the last region of some buckets.
    LastRegionLeaving: Critical,
    /// A node is still deleting data after an earlier layout change.
    CleanupPending: Warning,
    /// A node is checking whether missing values were deleted or lost.
    RepairPending: Warning,
    /// A region is purging a keyspace that it has left.
    RegionCleanup: Info,
    /// Only some nodes support the latest feature level.
    UpgradeInProgress: Info,
    /// All nodes support a feature level that is not enabled yet.
    UpgradeReady: Info,
    /// A node runs a version that is too old for a rolling upgrade to this one.
    UnsupportedVersion: Warning,

    // Layout plans
    /// Rebalancing is paused, so the change would wait.
    BootstrapPaused: Warning,
    /// A joining node does not respond.
    JoiningNodeUnreachable: Warning,
    /// A joining node has an address that other machines cannot reach.
    LoopbackAddress: Warning,
    /// A node is staged as dead, but responds.
    DeadNodeReachable: Warning,
    /// A node moves to another region.
    NodeChangesRegion: Info,
    /// The data that a node must copy exceeds its usable free space.
    InsufficientDiskSpace: Warning,
    /// A node would own too few partitions for an even distribution.
    TooFewPartitions: Warning,
    /// A region would have fewer machines than the replication factor.
    TooFewMachines: Warning,
    /// A keyspace would lose replicas, because too few machines remain in a region.
    FewerReplicas: Warning,
    /// A region would have fewer zones than the replication factor.
    TooFewZones: Warning,
    /// No keyspace would store data in a region.
    RegionUnused: Warning,
    /// A region would have no nodes.
    RegionRemoved: Warning,
    /// The data of a keyspace would be copied to another region.
    ReplicationRegionAdded: Warning,
    /// A region would purge its replicas of a keyspace.
    ReplicationRegionRemoved: Warning,
    /// A keyspace returns to its old regions, because the new ones are dead.
    ReplicationReverted: Warning,
    /// The home region of a keyspace changes.
    HomeRegionChanged: Info,
    /// A keyspace would have only one replica.
    SingleReplica: Warning,
    /// A linearizable keyspace would not survive the loss of some region.
    RegionRequired: Warning,
    /// A numeric quorum of a bucket would exceed its replica count.
    QuorumExceedsReplicas: Critical,
    /// The read and write quorums of a bucket would no longer overlap.
    QuorumOverlapLost: Warning,
    /// Writes need quorums in the old and new regions during the change.
    JointQuorums: Info,
    /// A majority quorum would span regions.
    CrossRegionQuorum: Info,
    /// A `local_quorum` read could miss writes from another region.
    StaleLocalReads: Warning,
    /// Redis locks and counters would be atomic only within a region.
    RegionalAtomicity: Warning,
    /// A bucket would lose all its data with the dead nodes.
    BucketDataLoss: Critical,
    /// Partitions would lose all replicas with the dead nodes.
    PartitionDataLoss: Critical,
    /// Partitions would lose a majority of their replicas with the dead nodes.
    PossibleWriteLoss: Critical,
    /// The change requires `--accept-loss`.
    ForcedLayoutChange: Critical,
}

impl WarningCode {
    /// Whether a rolling restart must wait for this condition to end, because stopping a node could
    /// break a quorum. Every code above severity `info` blocks, unless it is listed as harmless.
    /// [`growing_region_notice`](crate::growing_region_notice) blocks too, although it is `info`.
    #[must_use]
    pub fn blocks_restart(self) -> bool {
        let is_harmless = matches!(
            self,
            // These follow from the layout, so waiting does not help.
            Self::BucketWithoutReplicas
                | Self::UnderReplicated
                | Self::SharedHost
                | Self::MachineRequired
                | Self::LastRegionLeaving
                // The remedy may be a restart.
                | Self::SettingsMismatch
                | Self::SecretMismatch
                // Another code blocks once a replica is affected.
                | Self::HintsPending
                | Self::HintsFull
                | Self::NodeOverloaded
                | Self::DiskSpaceLow
                | Self::KeysWithoutTtl
                | Self::ClockSkew
                | Self::CertificateExpiring
                | Self::CaExpiring
                // All replicas serve requests.
                | Self::NodeSlow
                | Self::PacketLoss
                | Self::MaintenanceOverdue
                | Self::LargePartition
                | Self::ClientCertificateExpiring
                | Self::BackupFailing
                | Self::BackupOverdue
                | Self::BackupDegraded
                | Self::CleanupPending
                | Self::RepairPending
        );
        self.severity() != Severity::Info && !is_harmless
    }
}

impl fmt::Display for WarningCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reference_lists_exactly_these_codes_and_severities() {
        let page = include_str!("../../../../docs/reference/warnings.md");
        let (_, tables) = page.split_once("\n## ").unwrap();
        let mut rows = tables.lines().filter(|line| line.starts_with("| `"));
        for code in WarningCode::ALL {
            let expected = format!("| `{code}` | {} |", code.severity());
            let row = rows.next().unwrap_or_default();
            assert!(row.starts_with(&expected), "expected {expected}: {row}");
        }
        assert_eq!(rows.next(), None, "unknown code");
    }

    #[test]
    fn the_reference_lists_exactly_the_codes_that_are_harmless_for_restarts() {
        let page = include_str!("../../../../docs/reference/warnings.md");
        let (_, section) = page.split_once("\n## Rolling restarts\n").unwrap();
        let list: Vec<&str> = section
            .lines()
            .skip_while(|line| !line.starts_with("- "))
            .take_while(|line| !line.is_empty())
            .collect();
        for code in WarningCode::ALL {
            let is_listed = list.iter().any(|line| line.contains(&format!("`{code}`")));
            let is_harmless = is_listed || code.severity() == Severity::Info;
            assert_eq!(is_harmless, !code.blocks_restart(), "{code}");
        }
    }
}
