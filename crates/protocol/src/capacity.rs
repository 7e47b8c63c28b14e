//! The hardware that a node shares with the other nodes of its machine.

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

/// The resources that a node's process could use when it started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct HostCapacity {
    /// The number of cores, after CPU affinity and cgroup limits.
    pub cores: u32,
    /// The memory of the machine, or the cgroup limit if that is lower.
    pub memory_bytes: u64,
    /// The device number of the data directory's file system. It is comparable only between the
    /// nodes of one host. `None` if unknown.
    pub file_system: Option<u64>,
}
