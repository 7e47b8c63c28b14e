//! Computes the deltas of a write to a linearizable bucket, without storing them (rule L6).

use quorate_causal::Record;
use quorate_crdt::{Action, CausalContext};
use quorate_protocol::{Condition, Rejection};

use crate::replica::Replica;
use crate::replica::records::cache::LoadedRecord;
use crate::replica::rows::corrupt;
use crate::replica::write::condition::key_changed_rejection;
use crate::replica::write::extensions::{ExpiryReadState, LocalWriteError};
use crate::replica::write::{KeyMutation, Role, VnodeWrite, WriteResult};

impl KeyMutation {
    /// Adapts the mutation to a view that includes all earlier writes to the key. A put or delete
    /// of a whole value then replaces the view, and its context acts as a condition.
    fn adapt_to_view(&mut self, view: &Record, now_ms: u64) -> Result<(), Rejection> {
        self.expiry_read = ExpiryReadState::Tried;
        if self.rules.properties().has_items {
            return Ok(());
        }
        if matches!(&self.write.action, Action::Put(values) if values.len() > 1) {
            let reason =
                "siblings are not supported in a linearizable bucket; write a single value";
            return Err(Rejection::Conflict(reason.to_owned()));
        }
        self.read = Some(view.clone());
        let context = self.write.context.take();
        let unchanged_condition = self
            .condition
            .take_if(|condition| *condition == Condition::Unchanged);
        let replaces = matches!(self.write.action, Action::Put(_) | Action::Delete);
        if unchanged_condition.is_some() || (replaces && context.is_some()) {
            let context: CausalContext = context.unwrap_or_default();
            let visible = self.rules.visible_dots(view, now_ms).map_err(corrupt)?;
            let is_deleted = visible.is_empty() && !context.is_empty();
            if is_deleted || !visible.iter().all(|dot| context.has(*dot)) {
                return Err(key_changed_rejection());
            }
        }
        Ok(())
    }
}

impl<W> Replica<W> {
    /// Computes a write against the given views of its keys. Each result contains the updated view.
    ///
    /// # Errors
    /// Returns a rejection, in which case no dot was consumed.
    pub(crate) fn compute_write(
        &mut self,
        mut write: VnodeWrite,
        views: Vec<Record>,
    ) -> Result<Vec<WriteResult>, Rejection> {
        self.load_vnode(write.vnode)?;
        let is_single_key = write.keys.len() == 1;
        for (plan, view) in write.keys.iter_mut().zip(&views) {
            plan.adapt_to_view(view, self.wall_clock.now_ms)
                .map_err(|rejection| plan.add_key_to_rejection(rejection, is_single_key))?;
        }
        let mut views: Vec<_> = views.into_iter().map(LoadedRecord::from).collect();
        let changes = match self.compute_changes(&write, &mut views, Role::Replica) {
            Ok(changes) => changes,
            Err(LocalWriteError::Rejected(rejection)) => return Err(rejection),
            Err(LocalWriteError::NeedsQuorumRead(_)) => {
                unreachable!("the views have all expiry times")
            }
        };
        let per_key = write.keys.iter().zip(changes).zip(views);
        let written = per_key.map(|((plan, change), view)| {
            let mut view = view.into_record();
            view.merge(&change.record);
            WriteResult::new(plan, change, view.into())
        });
        Ok(written.collect())
    }
}
