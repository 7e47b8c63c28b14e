//! Computes the deltas of a write in a linearizable bucket, and stores nothing (rule L6).

use quorate_causal::Record;
use quorate_crdt::{Action, CausalContext};
use quorate_protocol::{Condition, Rejection, VnodeId};

use crate::replica::Replica;
use crate::replica::dots::generator::{DotGenerator, Role};
use crate::replica::record_cache::LoadedRecord;
use crate::replica::rows::corrupt;
use crate::replica::write::change::KeyMutation;
use crate::replica::write::condition::key_changed;
use crate::replica::write::extensions::{ExpiryReadState, LocalWriteError};
use crate::replica::write::{VnodeWrite, WriteResult};

impl KeyMutation {
    /// Adapts the plan to a view that has all earlier writes of the key. A put or delete of a whole
    /// value then replaces the view, and its context is a condition.
    fn rely_on(&mut self, view: &Record, now_ms: u64) -> Result<(), Rejection> {
        self.expiry_read = ExpiryReadState::Tried;
        if self.rules.properties().has_items {
            return Ok(());
        }
        if matches!(&self.write.action, Action::Put(values) if values.len() > 1) {
            let why = "siblings are not supported in a linearizable bucket; write a single value";
            return Err(Rejection::Conflict(why.to_owned()));
        }
        self.read = Some(view.clone());
        let context = self.write.context.take();
        let is_compared = self.condition.take_if(|it| *it == Condition::Unchanged);
        let replaces = matches!(self.write.action, Action::Put(_) | Action::Delete);
        if is_compared.is_some() || (replaces && context.is_some()) {
            let context: CausalContext = context.unwrap_or_default();
            let shown = self.rules.shown_dots(view, now_ms).map_err(corrupt)?;
            let is_deleted = shown.is_empty() && !context.is_empty();
            if is_deleted || !shown.iter().all(|dot| context.has(*dot)) {
                return Err(key_changed());
            }
        }
        Ok(())
    }
}

impl<W> Replica<W> {
    /// Computes a write on the views of its keys. Each result has the view after the write.
    ///
    /// # Errors
    /// A rejection. Then no dot was created.
    pub(crate) fn compute_write(
        &mut self,
        mut write: VnodeWrite,
        views: Vec<Record>,
    ) -> Result<Vec<WriteResult>, Rejection> {
        self.load_vnode(write.vnode)?;
        let is_one = write.keys.len() == 1;
        for (plan, view) in write.keys.iter_mut().zip(&views) {
            let relied = plan.rely_on(view, self.wall_clock.now_ms);
            relied.map_err(|rejection| plan.rejection_of_key(rejection, is_one))?;
        }
        let mut views = Vec::from_iter(views.into_iter().map(LoadedRecord::from));
        let changes = match self.changes(&write, &mut views, Role::Replica) {
            Ok(changes) => changes,
            Err(LocalWriteError::Rejected(rejection)) => return Err(rejection),
            Err(LocalWriteError::NeedsQuorumRead(_)) => {
                unreachable!("the views have all expiry times")
            }
        };
        let all = write.keys.iter().zip(changes).zip(views);
        let written = all.map(|((plan, change), view)| {
            let mut view = view.into_record();
            view.merge(&change.record);
            WriteResult::new(plan, change, view.into())
        });
        Ok(written.collect())
    }

    /// Makes a vnode take a new actor id for its next dot.
    pub(crate) fn renew_actor(&mut self, vnode: VnodeId) {
        if let Some(dots) = self.dots_mut(vnode) {
            *dots.seen_and_generator().1 = DotGenerator::default();
        }
    }
}
