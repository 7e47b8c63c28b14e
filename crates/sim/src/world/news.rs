//! The rings of news beside each node. The simulator connects them as the driver of a node does.

use quorate_news::{NEWS_BYTES_DEFAULT, Rings};

use super::*;

/// The memory of rings that often drop changes, in bytes. It has room for three of them.
const FEW_BYTES: usize = 450;

/// The rings for one run of a node. Every third run has small ones.
pub(super) fn new_rings(node: usize, epoch: u64) -> Rings<u64> {
    match (node as u64 + epoch) % 3 {
        0 => Rings::new(epoch, FEW_BYTES),
        _ => Rings::new(epoch, NEWS_BYTES_DEFAULT),
    }
}

impl World {
    /// Sends the answers that a node's rings have, and tells the node which buckets have listeners.
    pub(super) fn answer_news(&mut self, i: usize) {
        let (now, slot) = (self.elapsed(), &mut self.slots[i]);
        let Some(node) = slot.node.as_mut().filter(|_| !slot.paused) else {
            return;
        };
        let version = node.described_layout().version();
        let answers = slot.rings.answers(now, version, |b| node.generation_of(b));
        if let Some(buckets) = slot.rings.take_listened() {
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
