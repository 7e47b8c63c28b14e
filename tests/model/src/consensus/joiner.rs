//! When a node that starts empty may vote for a vnode that it is bootstrapping (L12). The node
//! cannot determine whether it is new or wiped, so its peers record its data directories.
//!
//! It may vote if a majority of the old layout has never seen another data directory of this node,
//! or if all other nodes responded to it before the change began.

use super::{Bounds, Defect, Nodes, Stage, is_subset};

/// The peers' record of the joining node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct PeerRecords {
    /// The peers that have responded to its current data directory.
    pub(super) current: Nodes,
    /// The peers that have responded to an earlier one.
    earlier: Nodes,
}

impl PeerRecords {
    pub(super) fn replace(&mut self) {
        self.earlier |= std::mem::take(&mut self.current);
    }

    /// Whether the responses show that the node has not forgotten a vote for the vnode. Its `stage`
    /// includes the latest layout of every peer that has responded.
    pub(super) fn exclude_amnesia(self, bounds: &Bounds, me: usize, stage: Stage) -> bool {
        let is_new = bounds.is_majority(self.current & !self.earlier, bounds.old);
        let is_recovered = is_subset(bounds.primaries(Stage::New) & !(1 << me), self.current);
        let precedes_change = stage == Stage::Old || bounds.has(Defect::RecoveryCoversChange);
        is_new || is_recovered && precedes_change || bounds.has(Defect::JoinerVotesAsNew)
    }
}
