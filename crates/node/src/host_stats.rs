//! Host statistics. The driver supplies them, because the sans-I/O node reads no clock and no file
//! system.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_protocol::{
    BackupStatus, CertificateValidity, HostCapacity, LatencyStats, TrafficStats,
};
use quorate_ring::NodeId;

/// The state of the machine and the process. The driver sends it as
/// [`Input::HostStats`](crate::Input::HostStats), about once a second.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct HostStats {
    /// The running Quorate release.
    pub release: String,
    /// Seconds since the process started.
    pub uptime_s: u64,
    /// The storage engine's estimate of the number of records. The status shows it until the node
    /// has counted its keys.
    pub records: u64,
    /// The size of the node's data on disk, in bytes.
    pub disk_bytes: u64,
    /// Free bytes on the file system of the node's directory. `None` if unknown.
    pub disk_free_bytes: Option<u64>,
    /// The number of bytes to keep free. Below it, the node rejects writes that add a value. 0
    /// disables the check.
    pub disk_reserve_bytes: u64,
    /// Whether disk reads are taking seconds.
    pub reads_hang: bool,
    /// The first few database files that have or may have a corrupt block.
    pub corrupt_files: Vec<String>,
    /// Whether the node's thread was hardly ever idle since the last report.
    pub is_saturated: bool,
    /// The node's wall clock, in milliseconds since the Unix epoch. 0 if unknown. The expiry times
    /// and timestamps of values are based on it. Between two reports, the node adds the monotonic
    /// time that has passed since the last one.
    pub clock_ms: u64,
    /// The validity of the node's certificate.
    pub certificate: CertificateValidity,
    /// The connections to other nodes. Disconnected nodes are omitted.
    pub links: BTreeMap<NodeId, PeerLink>,
    /// Client traffic statistics.
    pub traffic: TrafficStats,
    /// Recent disk, event loop and network measurements, for the status.
    pub latency: Option<LatencyStats>,
    /// The resources of the host, for the status.
    pub capacity: Option<HostCapacity>,
    /// The status of the node's scheduled backups.
    pub backup: Option<BackupStatus>,
    /// The nodes in the same process that have failed, by name, with the reason.
    pub failed_colocated_nodes: BTreeMap<String, String>,
    /// The revoked nodes that have recently tried to connect, by name, with their addresses.
    pub revoked_peers: BTreeMap<String, String>,
}

/// The state of the connections to another node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PeerLink {
    /// The round-trip time of a packet and its acknowledgement.
    pub round_trip: Duration,
    /// The lowest measured round-trip time. Unlike `round_trip`, it does not grow with the load.
    pub round_trip_min: Duration,
    /// Bytes sent per second, averaged over the last few seconds.
    pub bytes_per_second: u64,
    /// The bytes of writes and requests in the send queue, excluding anti-entropy.
    pub queued_bytes: u64,
    /// Whether a full send queue has dropped a replicated write since the last measurement.
    pub has_dropped: bool,
}

impl PeerLink {
    /// Estimates the one-way latency as half the round-trip time.
    pub(crate) fn one_way(&self) -> Duration {
        self.round_trip / 2
    }
}

/// The free and required space, in bytes, of a disk that is too full for new values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LowDiskSpace {
    pub(crate) free: u64,
    pub(crate) needed: u64,
}

impl HostStats {
    /// Whether less than twice the reserve is free, so that the disk may soon be full.
    pub(crate) fn is_low_on_space(&self) -> bool {
        let free = self.disk_free_bytes;
        free.is_some_and(|free| free / 2 < self.disk_reserve_bytes)
    }

    /// Returns the free and required space if the disk is too full to accept values.
    pub(crate) fn low_disk_space(&self) -> Option<LowDiskSpace> {
        let free = self.disk_free_bytes?;
        (free < self.disk_reserve_bytes).then_some(LowDiskSpace {
            free,
            needed: self.disk_reserve_bytes,
        })
    }
}
