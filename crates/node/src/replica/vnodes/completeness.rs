//! Whether each vnode has all its data, and what it may therefore do.

use quorate_protocol::{Rejection, VnodeId};
use quorate_storage::{Batch, DurabilityLevel};

use crate::permissions::{MemberState, Permission, VnodeState};
use crate::replica::disk::Disk;
use crate::replica::rows::meta;
use crate::replica::vnodes::Vnodes;
use crate::replica::vnodes::vnode::Vnode;

impl Vnodes {
    /// The state and role of this node.
    pub(crate) fn member_state(&self) -> MemberState {
        self.member_state
    }

    /// Sets the state and role of this node. Only `context::lifecycle` calls this.
    pub(crate) fn set_member_state(&mut self, member_state: MemberState) {
        self.member_state = member_state;
    }

    /// The state of a vnode. It is never `Bootstrapping`, because that depends on the layouts. The
    /// difference matters only for Paxos votes.
    fn vnode_lifecycle_state(&self, vnode: VnodeId) -> VnodeState {
        if self.is_complete(vnode) {
            VnodeState::Complete
        } else {
            VnodeState::Recovering
        }
    }

    /// Whether a vnode has a permission.
    pub(crate) fn may(&self, permission: Permission, vnode: VnodeId) -> bool {
        self.member_state
            .allows_for(permission, self.vnode_lifecycle_state(vnode))
    }

    /// Like [`Vnodes::may`], but returns the reason for a denial.
    pub(crate) fn check(&self, permission: Permission, vnode: VnodeId) -> Result<(), Rejection> {
        self.member_state
            .check_for(permission, self.vnode_lifecycle_state(vnode))
    }

    /// Whether the vnode has all the data that it should have (see `context::completeness`), and
    /// its clock can be read.
    pub(crate) fn is_complete(&self, vnode: VnodeId) -> bool {
        self.by_id.get(&vnode).is_none_or(Vnode::is_complete)
    }

    /// Whether the vnode may lack data.
    pub(crate) fn is_incomplete(&self, vnode: VnodeId) -> bool {
        let vnode = self.by_id.get(&vnode);
        vnode.is_some_and(|vnode| vnode.is_incomplete)
    }

    /// The vnodes that may lack data.
    pub(crate) fn incomplete_vnodes(&self) -> Vec<VnodeId> {
        let incomplete = self.by_id.iter().filter(|(_, vnode)| vnode.is_incomplete);
        incomplete.map(|(id, _)| *id).collect()
    }

    /// Persistently marks these vnodes as possibly missing data.
    pub(in crate::replica) fn mark_incomplete<W>(
        &mut self,
        disk: &mut Disk<W>,
        vnodes: &[VnodeId],
    ) {
        let mut batch = Batch::new();
        for id in vnodes {
            let vnode = self.state(*id);
            vnode.is_incomplete = true;
            vnode.is_filled = false;
            vnode.residual.reset_comparison();
            meta::put_incomplete(*id, &mut batch);
        }
        if !batch.is_empty() {
            // Commit even if the disk has failed. The next commit records why the vnodes are
            // incomplete, and a failed disk may still persist both commits.
            disk.commit_unchecked(batch, DurabilityLevel::Written);
        }
    }

    /// Persistently marks a vnode as having all its data.
    pub(in crate::replica) fn mark_complete<W>(
        &mut self,
        disk: &mut Disk<W>,
        vnode: VnodeId,
    ) -> Result<(), Rejection> {
        let mut batch = Batch::new();
        meta::delete_incomplete(vnode, &mut batch);
        disk.commit(batch)?;
        self.state(vnode).is_incomplete = false;
        Ok(())
    }

    /// Whether the vnode is incomplete, and has neither finished nor skipped its stream.
    pub(crate) fn needs_stream(&self, id: VnodeId) -> bool {
        let vnode = self.by_id.get(&id);
        vnode.is_some_and(|vnode| vnode.is_incomplete && !vnode.is_filled)
    }

    /// Records that the vnode needs no stream, or has finished one.
    pub(crate) fn mark_stream_done(&mut self, id: VnodeId) {
        self.state(id).is_filled = true;
    }
}
