//! Backoff for duelling Paxos proposers, which keep preempting each other's ballots. See
//! `docs/design/linearizable.md` for the rules.

use quorate_protocol::{Backoff, Ballot, VnodeId};
use quorate_ring::NodeId;

use crate::small_map::SmallMap;
use crate::time::Time;

/// The minimum time for which a proposer forwards its requests to other nodes after a Paxos duel.
const DUEL_BACKOFF: Backoff = Backoff::from_millis(1_000, 60_000);

#[derive(Debug, Default)]
struct DuelBackoff {
    until: Time,
    duels: u32,
    /// The peers that were unreachable at the last Paxos duel. Their absence may have caused it.
    unreachable: Vec<NodeId>,
}

/// Tracks competing Paxos proposers, and this node's backoff, per linearizable vnode.
#[derive(Debug, Default)]
pub(crate) struct DuelTracker {
    /// The highest ballot that a peer has sent, and that peer.
    rivals: SmallMap<VnodeId, (Ballot, NodeId)>,
    backoffs: SmallMap<VnodeId, DuelBackoff>,
}

impl DuelTracker {
    pub(crate) fn record_ballot(&mut self, vnode: VnodeId, ballot: Ballot, from: NodeId) {
        if self.competing_proposer(vnode, ballot).is_none() {
            self.rivals.insert(vnode, (ballot, from));
        }
    }

    /// The proposer of this ballot or a higher one, if its messages have reached this node.
    pub(crate) fn competing_proposer(&self, vnode: VnodeId, ballot: Ballot) -> Option<NodeId> {
        let &(highest, node) = self.rivals.get(&vnode)?;
        (highest >= ballot).then_some(node)
    }

    pub(crate) fn back_off(&mut self, vnode: VnodeId, now: Time, unreachable: Vec<NodeId>) {
        let backoff = self.backoffs.entry(vnode).or_default();
        backoff.until = now.after(DUEL_BACKOFF.next(&mut backoff.duels));
        backoff.unreachable = unreachable;
    }

    /// Whether the vnode's minimum backoff period is still running.
    pub(crate) fn is_backing_off(&self, vnode: VnodeId, now: Time) -> bool {
        self.backoffs
            .get(&vnode)
            .is_some_and(|backoff| backoff.until > now)
    }

    /// Whether competing proposers have preempted each other again after a backoff for this vnode.
    pub(crate) fn has_recurring_duel(&self, vnode: VnodeId) -> bool {
        self.backoffs
            .get(&vnode)
            .is_some_and(|backoff| backoff.duels > 1)
    }

    /// Ends the backoffs for duels that may have been caused by this peer being unreachable.
    pub(crate) fn on_reconnect(&mut self, node: NodeId) {
        self.backoffs
            .retain(|_, backoff| !backoff.unreachable.contains(&node));
    }

    /// Ends all backoffs, because the peers and preference lists may have changed.
    pub(crate) fn on_layouts_changed(&mut self) {
        self.backoffs.clear();
    }
}
