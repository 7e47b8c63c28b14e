//! Read repair. Its message may arrive after the target has lost what it showed to the read.

use crate::replica::{DotRecord, Peers};
use crate::rules::{Defect, Rules};
use crate::world::{REPLICAS, World};

impl World {
    /// A read hears these replicas, and sends a repair to `target`, which is one of them. The
    /// repair has the values and tombstones that the target lacks. A value of a self-contained
    /// reply comes with all tombstones of that reply. This is `Record::read_repair_for` in the
    /// product.
    ///
    /// Returns whether the read sends a repair. It does so only if the replicas are intact and show
    /// different values, and if the target lacks something.
    #[must_use]
    pub fn read(&mut self, target: usize, heard: Peers, rules: Rules) -> bool {
        let mut replies = Vec::with_capacity(REPLICAS);
        for at in (0..REPLICAS).filter(|r| heard & 1 << r != 0) {
            if !self.replicas[at].intact() {
                return false;
            }
            // A replica replies only when the record is on its disk.
            if !rules.has(Defect::RepliesBeforeSync) {
                self.sync(at);
            }
            replies.push(self.replicas[at].record);
        }
        let stale = self.replicas[target].record;
        let merge = |all: DotRecord, reply: &DotRecord| all.merged(*reply, rules);
        let merged = replies.iter().fold(DotRecord::default(), merge);
        let missing = DotRecord::new(
            merged.live & !stale.live,
            merged.tombstones & !stale.tombstones,
        );
        if replies.iter().all(|reply| reply.live == stale.live) || missing == DotRecord::default() {
            return false;
        }
        let repair = if rules.has(Defect::RepairSendsDifference) {
            missing
        } else if rules.has(Defect::RepairEchoesTombstones) {
            DotRecord::new(missing.live, merged.tombstones)
        } else {
            let is_needed = |r: &&DotRecord| r.is_self_contained && r.live & missing.live != 0;
            replies.iter().filter(is_needed).fold(missing, merge)
        };
        self.repair = Some((target as u8, repair));
        self.repairs += 1;
        true
    }

    /// The read repair arrives.
    pub fn deliver_repair(&mut self, rules: Rules) {
        if let Some((target, repair)) = self.repair.take() {
            self.take(usize::from(target), repair, rules);
        }
    }
}
