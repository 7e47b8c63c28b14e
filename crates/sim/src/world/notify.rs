//! The backlogs of notifications beside each node. The simulator connects them as the driver of a
//! node does.

use quorate_notify::{BACKLOG_BYTES_DEFAULT, Backlogs};

use super::*;

/// The memory of backlogs that often drop changes, in bytes. It has room for three of them.
const FEW_BYTES: usize = 450;

/// The backlogs for one run of a node. Every third run has small ones.
pub(super) fn new_backlogs(node: usize, epoch: u64) -> Backlogs<u64> {
    match (node as u64 + epoch) % 3 {
        0 => Backlogs::new(epoch, FEW_BYTES),
        _ => Backlogs::new(epoch, BACKLOG_BYTES_DEFAULT),
    }
}

impl World {
    /// Sends the answers that a node's backlogs have, and tells the node which buckets have
    /// listeners.
    pub(super) fn answer_notify_requests(&mut self, i: usize) {
        let (now, host) = (self.elapsed(), &mut self.hosts[i]);
        let Some(node) = host.node.as_mut().filter(|_| !host.paused) else {
            return;
        };
        let version = node.described_layout().version();
        let answers = host
            .backlogs
            .answers(now, version, |b| node.generation_of(b));
        if let Some(buckets) = host.backlogs.take_listened() {
            node.listen_to(buckets);
        }
        for (caller, answer) in answers {
            let answered = NodeAnswer {
                node: i,
                caller,
                answer,
                written_at: None,
            };
            self.with_workload(caller, |of, world| of.on_answer(world, answered));
        }
    }
}
