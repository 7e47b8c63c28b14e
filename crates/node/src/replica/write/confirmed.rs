//! Hides stale values from the writes that a recovering or bootstrapping vnode coordinates
//! (decision 50).
//!
//! After a rollback, a record may have values that were deleted long ago. So conditions and replies
//! use only its *confirmed* values: those that the quorum read before the write has found, and
//! those that the vnode has written since its start.

use std::borrow::Cow;
use std::sync::Arc;

use quorate_causal::{DotSet, Record, Sibling};
use quorate_crdt::{Action, Change, Operation};
use quorate_protocol::{Rejection, VnodeId};

use crate::permissions::Permission;
use crate::replica::Replica;
use crate::replica::write::WriteResult;
use crate::replica::write::change::KeyMutation;

impl KeyMutation {
    /// Whether the change is computed from confirmed values, because its result reaches the client.
    /// All other changes use the whole record, so that they also replace unconfirmed values.
    pub(super) fn builds_on_confirmed(&self) -> bool {
        match &self.write.action {
            Action::Expire(_) => true,
            Action::Change(change) => !change.operations.iter().all(Operation::is_blind),
            Action::Put(_) | Action::Delete => false,
        }
    }

    /// Whether an unconfirmed value could change the outcome of the write. A delete, and a new
    /// expiry of whole values, concern only the values that their read has found.
    fn depends_on_all_values(&self) -> bool {
        self.condition.is_some()
            || match self.write.action {
                Action::Change(_) => true,
                Action::Expire(_) => self.rules.properties().has_items,
                Action::Put(_) | Action::Delete => false,
            }
    }
}

impl<W> Replica<W> {
    /// The confirmed part of a record, before a write. The vnode must be loaded.
    ///
    /// # Errors
    /// If the write depends on an unconfirmed value. That value may be deleted, or it may be an
    /// acknowledged write that a sloppy read has missed.
    pub(super) fn confirmed_for_write<'a>(
        &mut self,
        vnode: VnodeId,
        plan: &KeyMutation,
        own: &'a Record,
    ) -> Result<Cow<'a, Record>, Rejection> {
        let confirmed = self.confirmed(vnode, plan.read.as_ref().unwrap_or(&Record::new()), own);
        let is_in_doubt = plan.read.is_none() || confirmed.live().len() < own.live().len();
        if is_in_doubt && plan.needs_primary && plan.depends_on_all_values() {
            let why = "local state may be incomplete; awaiting confirmation from other replicas";
            return Err(Rejection::Recovering(why.to_owned()));
        }
        Ok(confirmed)
    }

    /// The result of a write, with what its response may show. `own` is the record after the write.
    pub(super) fn written(
        &mut self,
        vnode: VnodeId,
        plan: &KeyMutation,
        change: Change,
        own: Arc<Record>,
    ) -> WriteResult {
        if self.may(Permission::ServeQuorumReads, vnode) {
            return WriteResult::new(plan, change, own);
        }
        let Some(read) = &plan.read else {
            return WriteResult {
                may_show: false,
                ..WriteResult::new(plan, change, own)
            };
        };
        let mut shown = self.confirmed(vnode, read, &own).into_owned();
        shown.merge(read);
        shown.merge(&change.record);
        WriteResult::new(plan, change, Arc::new(shown))
    }

    fn confirmed<'a>(&mut self, vnode: VnodeId, read: &Record, own: &'a Record) -> Cow<'a, Record> {
        let generator = self.generator(vnode);
        let is_confirmed = |value: &Sibling| {
            let dot = value.range.dot;
            generator.has_created(dot)
                || read.find(dot).is_some()
                || read.tombstones().contains(dot)
        };
        if own.live().iter().all(is_confirmed) {
            return Cow::Borrowed(own);
        }
        // An unconfirmed value may have replaced others. Their tombstones are left out with it, or
        // the response or another replica would have neither value. Values of the read that this
        // vnode has written since its start keep theirs, because their successors are confirmed.
        let found = read.live().iter().map(|value| value.range.dot);
        let created: DotSet = found.filter(|dot| generator.has_created(*dot)).collect();
        let tombstones = own.tombstones().intersection(&created);
        let live = own.live().iter().filter(|value| is_confirmed(value));
        Cow::Owned(Record::from_parts(live.cloned().collect(), tombstones))
    }
}
