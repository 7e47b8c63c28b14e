//! Lets a node resume its actor ids after a clean restart, so that restarts add no counter totals
//! (rule R1).
//!
//! A stopping node stores its actor ids in a *seal*. The disk cannot prove that only one process
//! uses a seal, because it may have been copied or restored. So the seal names one peer, the
//! *grantor*. Every node remembers, in memory only, the last two runs of each peer. The new run
//! resumes the ids if the grantor confirms that it directly follows the sealed one.
//!
//! *Invariant:* at most one run resumes a seal, because only one can directly follow another.
//! That run has all its dots on disk, so it need not wait for the rollback check of rule R2.

use quorate_ring::NodeId;

use crate::context::NodeContext;
use crate::replica::rows::seal::Ticket;

impl NodeContext {
    /// Seals the actor ids as the node shuts down, if a peer can grant them to the next run.
    pub(crate) fn seal_actors(&mut self) {
        let may_seal = self.layouts.is_at_level_2() && !self.has_reverted();
        if may_seal && let Some(grantor) = self.choose_grantor() {
            let run = self.replica.disk.rollback().run_id();
            let own = self.own_vnodes();
            let replica = &mut self.replica;
            let ticket = Ticket { run, grantor };
            replica.vnodes.seal_actors(&mut replica.disk, &own, ticket);
        }
    }

    /// Returns the peer that knows this run, and is most likely to outlast the restart. In a
    /// rolling restart, the one that has restarted last has the longest wait for its turn.
    fn choose_grantor(&self) -> Option<NodeId> {
        let candidates = self.peers.iter().filter(|(node, peer)| {
            peer.up && peer.replied_at >= peer.up_since && !self.is_stopping(**node)
        });
        let best = candidates.max_by_key(|(node, peer)| {
            let is_elsewhere = self.is_on_another_machine(**node);
            (is_elsewhere, self.is_in_own_region(**node), peer.up_since)
        });
        best.map(|(node, _)| *node)
    }

    /// Loads the seal of the previous run, if there is one. The vnodes must be loaded.
    pub(crate) fn unseal_actors(&mut self) {
        self.ticket = self.replica.vnodes.unseal_actors(&mut self.replica.disk);
    }

    /// Handles a peer's answer to the question which run preceded this one.
    pub(crate) fn on_previous_run(&mut self, from: NodeId, previous_run: Option<u128>) {
        let ticket = self.ticket.take_if(|ticket| ticket.grantor == from);
        if ticket.is_some_and(|ticket| previous_run == Some(ticket.run)) {
            self.replica.vnodes.resume_actors();
        }
    }

    /// Whether writes wait for the grantor's answer, because they would take new actor ids.
    pub(crate) fn awaits_grant(&self) -> bool {
        self.ticket.is_some() && self.is_starting()
    }
}
