//! Discards the data of a key whose dots may have been used twice (rule R20).

use quorate_causal::{Dot, DotRange, Record};
use quorate_protocol::{Rejection, VnodeId};
use quorate_storage::DurabilityLevel;

use crate::replica::Replica;
use crate::replica::rows::{KeyRef, OwnedKey, hints};
use crate::replica::txn::RecordTxn;

impl<W> Replica<W> {
    /// The latest dot that a vnode has created with its current actor id.
    pub(crate) fn last_created_dot(&self, vnode: VnodeId) -> Option<Dot> {
        self.vnodes.dots(vnode)?.last_created()
    }

    /// Deletes the hints of a key. If this node is a replica, also deletes its record and marks it
    /// as lost, so that it is repaired from the other replicas (rule R18).
    ///
    /// The dots that the write has `created` leave the dot clock. Otherwise, the values that had
    /// them before the revert would count as removed.
    ///
    /// # Errors
    /// Fails if the disk has failed or cannot be read.
    pub(crate) fn discard_key(
        &mut self,
        at: &OwnedKey,
        created: Option<DotRange>,
        is_replica: bool,
    ) -> Result<(), Rejection> {
        let (vnode, bucket, key) = at;
        let key_ref = KeyRef::new(*vnode, *bucket, key);
        for target in self.hints.targets(*vnode) {
            self.drop_hint(&hints::storage_key(target, key_ref), None)?;
        }
        if !is_replica {
            return Ok(());
        }
        self.disk.check_disk()?;
        let known = self.load_record(*vnode, *bucket, key)?;
        let is_marked = self.is_corrupt(*vnode, *bucket, key)?;
        let mut txn = RecordTxn::new(*vnode);
        txn.replace_damaged(&mut self.txn_context(), key_ref, &known, &Record::new())?;
        if let Some(created) = created {
            self.vnode(*vnode)?.forget(created);
        }
        if !is_marked {
            self.damage.mark_for_repair(key_ref, txn.batch());
        }
        txn.commit(&mut self.txn_context(), DurabilityLevel::Written);
        Ok(())
    }
}
