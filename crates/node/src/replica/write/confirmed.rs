//! Hides stale values from the writes that a recovering or bootstrapping vnode coordinates.
//!
//! After a rollback, a record may contain values that were deleted long ago. Conditions and replies
//! therefore use only its *confirmed* values: those returned by the preceding quorum read, and
//! those that the vnode has written since startup.

use std::borrow::Cow;
use std::sync::Arc;

use quorate_causal::{DotSet, Record, Sibling};
use quorate_crdt::{Action, Change, Operation};
use quorate_protocol::{Rejection, VnodeId};

use crate::permissions::Permission;
use crate::replica::Replica;
use crate::replica::write::{KeyMutation, WriteResult};

impl KeyMutation {
    /// Whether the change is computed from confirmed values, because its result reaches the client.
    /// All other changes use the whole record, so that they also replace unconfirmed values.
    pub(super) fn uses_only_confirmed_values(&self) -> bool {
        match &self.write.action {
            Action::Expire(_) => true,
            Action::Change(change) => !change.operations.iter().all(Operation::is_blind),
            Action::Put(_) | Action::Delete => false,
        }
    }

    /// Whether an unconfirmed value could change the outcome of the write. A delete, or a TTL
    /// change on whole values, affects only the values that its read returned.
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
    /// Fails if the write depends on an unconfirmed value, which may either have been deleted, or
    /// be an acknowledged write that a sloppy read missed.
    pub(super) fn confirmed_for_write<'a>(
        &mut self,
        vnode: VnodeId,
        plan: &KeyMutation,
        local: &'a Record,
    ) -> Result<Cow<'a, Record>, Rejection> {
        let confirmed =
            self.confirmed_part(vnode, plan.read.as_ref().unwrap_or(&Record::new()), local);
        let is_in_doubt = plan.read.is_none() || confirmed.live().len() < local.live().len();
        if is_in_doubt && plan.needs_primary && plan.depends_on_all_values() {
            let reason = "local state may be incomplete; awaiting confirmation from other replicas";
            return Err(Rejection::Recovering(reason.to_owned()));
        }
        Ok(confirmed)
    }

    /// Builds the result of a write, including the record that its response may return. `local` is
    /// the record after the write.
    pub(super) fn build_write_result(
        &mut self,
        vnode: VnodeId,
        plan: &KeyMutation,
        change: Change,
        local: Arc<Record>,
    ) -> WriteResult {
        if self.vnodes.may(Permission::ServeQuorumReads, vnode) {
            return WriteResult::new(plan, change, local);
        }
        let Some(read) = &plan.read else {
            return WriteResult {
                may_show: false,
                ..WriteResult::new(plan, change, local)
            };
        };
        let mut visible = self.confirmed_part(vnode, read, &local).into_owned();
        visible.merge(read);
        visible.merge(&change.record);
        WriteResult::new(plan, change, Arc::new(visible))
    }

    fn confirmed_part<'a>(
        &mut self,
        vnode: VnodeId,
        read: &Record,
        local: &'a Record,
    ) -> Cow<'a, Record> {
        let generator = self.vnodes.generator(vnode);
        let is_confirmed = |value: &Sibling| {
            let dot = value.range.dot;
            generator.has_created(dot)
                || read.find(dot).is_some()
                || read.tombstones().contains(dot)
        };
        if local.live().iter().all(is_confirmed) {
            return Cow::Borrowed(local);
        }
        // Omit the tombstones of values that an unconfirmed value may have replaced. Otherwise the
        // response or another replica would have neither the old nor the new value. Keep a
        // tombstone if its value is in `read` and was written by this vnode since startup, because
        // the replacing value is then confirmed.
        let found = read.live().iter().map(|value| value.range.dot);
        let created: DotSet = found.filter(|dot| generator.has_created(*dot)).collect();
        let tombstones = local.tombstones().intersection(&created);
        let live = local.live().iter().filter(|value| is_confirmed(value));
        Cow::Owned(Record::from_parts(live.cloned().collect(), tombstones))
    }
}
