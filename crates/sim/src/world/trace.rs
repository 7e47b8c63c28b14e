//! The trace of a run: a hash of the faults, and of what the nodes send, commit, respond and count.
//!
//! Equal traces show that a run is deterministic, and that a refactoring has changed no behavior.
//! `scripts/compare-traces` compares two builds.

use quorate_protocol::{Message, RequestId, Response};
use quorate_storage::{DurabilityLevel, OpKind};

use super::World;

impl World {
    /// Hashes an event into the trace, with the current time.
    pub(crate) fn record_trace_event(&mut self, label: &[u8], index: usize, number: u64) {
        self.stats.trace.update(label);
        self.stats.trace.update(&self.now.to_be_bytes());
        self.stats.trace.update(&(index as u64).to_be_bytes());
        self.stats.trace.update(&number.to_be_bytes());
    }

    /// Hashes a field of the last event into the trace.
    pub(super) fn record_trace_bytes(&mut self, bytes: &[u8]) {
        self.stats.trace.update(&(bytes.len() as u64).to_be_bytes());
        self.stats.trace.update(bytes);
    }

    /// Hashes a response into the trace, as its client would receive it.
    pub(super) fn record_trace_response(&mut self, node: usize, caller: u64, response: &Response) {
        self.record_trace_event(b"response", node, caller);
        self.record_trace_bytes(&Message::Response(RequestId(0), response.clone()).encode());
    }

    /// Hashes the batches that a node has committed since the last call into the trace.
    pub(super) fn record_trace_commits(&mut self, node: usize) {
        for (batch, level) in self.cluster.hosts[node].disk.take_commits() {
            let is_synced = level == DurabilityLevel::Synced;
            self.record_trace_event(b"commit", node, u64::from(is_synced));
            // The order of operations matters only within a column family.
            let mut ops: Vec<_> = batch.ops().collect();
            ops.sort_by_key(|op| op.family as u8);
            for op in ops {
                let (kind, operand) = match &op.kind {
                    OpKind::Put(value) => (0, &value[..]),
                    OpKind::Delete => (1, &[][..]),
                    OpKind::DeleteRange(to) => (2, &to[..]),
                };
                self.stats.trace.update(&[op.family as u8, kind]);
                self.record_trace_bytes(&op.key);
                self.record_trace_bytes(operand);
            }
        }
    }
}
