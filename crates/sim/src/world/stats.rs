//! The counters and the trace hash of a run.

use std::collections::BTreeMap;

use quorate_node::Event as NodeEvent;

/// The maximum number of bytes that a node may read from disk per input. Inputs take no virtual
/// time, so only this limit catches records that grow without bound.
const READ_BYTES_MAX: u64 = 64 * 1024;

#[derive(Default)]
pub(crate) struct Stats {
    pub(crate) events: BTreeMap<NodeEvent, u64>,
    pub(crate) counts: BTreeMap<&'static str, u64>,
    pub(crate) trace: blake3::Hasher,
    pub(crate) steps: u64,
    /// The number of messages that nodes have sent, including those to themselves.
    pub(crate) messages: u64,
    /// The number of syncs of all disks.
    pub(crate) syncs: u64,
    /// The highest number of bytes that any node has read for one input, with the node and the
    /// time.
    pub(crate) most_read: (u64, usize, u64),
}

impl Stats {
    pub(crate) fn count(&mut self, name: &'static str) {
        *self.counts.entry(name).or_default() += 1;
    }

    /// Whether some input has made a node read too much from its disk.
    pub(crate) fn exceeds_read_limit(&self) -> bool {
        self.most_read.0 > READ_BYTES_MAX
    }
}
