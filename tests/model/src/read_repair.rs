//! Read repair. Its message may arrive after the target has lost what it showed to the read.

use crate::replica::{Account, Peers};
use crate::rules::{Defect, Rules};
use crate::world::{REPLICAS, World};

impl World {
    /// A read hears these replicas, and sends a repair to `target`, which is one of them. The
    /// repair is the merge of the other replicas' whole records. It leaves out the target's own
    /// tombstones, because the target may lose the only copy of the value that came with them.
    ///
    /// Returns whether the read sends a repair. It does so only if the replicas are intact and show
    /// different values, and if the target lacks something.
    #[must_use]
    pub fn read(&mut self, target: usize, heard: Peers, rules: Rules) -> bool {
        let theirs = self.replicas[target].record;
        let (mut others, mut differs) = (Account::default(), false);
        for at in (0..REPLICAS).filter(|r| heard & 1 << r != 0) {
            let replica = &self.replicas[at];
            if !replica.intact() {
                return false;
            }
            if at != target {
                differs |= replica.record.live != theirs.live;
                others = others.merged(replica.record, rules);
            }
        }
        let merged = others.merged(theirs, rules);
        let missing = Account::new(
            merged.live & !theirs.live,
            merged.tombstones & !theirs.tombstones,
        );
        if !differs || missing == Account::default() {
            return false;
        }
        let repair = if rules.has(Defect::RepairSendsDifference) {
            missing
        } else if rules.has(Defect::RepairEchoesTombstones) {
            merged
        } else {
            others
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
