//! Prefetches rows, so that the event loop does not block on a slow disk. `rows::prefetch` computes
//! which rows each kind of work needs.

use quorate_storage::{Priority, Storage, Ticket, Wanted};

/// Lets work that runs in steps wait until the rows of its next step are cached. `K` tells the
/// steps apart, if another one may be the next by then.
#[derive(Debug)]
pub(crate) struct Prefetch<K = ()>(Option<(K, Ticket)>);

impl<K> Default for Prefetch<K> {
    fn default() -> Self {
        Prefetch(None)
    }
}

impl<K: PartialEq> Prefetch<K> {
    /// Whether the work waits for the disk. It must not ask to be woken then.
    pub(crate) fn is_waiting(&self) -> bool {
        self.0.as_ref().is_some_and(|(_, ticket)| !ticket.is_done())
    }

    /// Whether rows were prefetched for a step that has not run yet.
    pub(crate) fn is_done(&self) -> bool {
        self.0.as_ref().is_some_and(|(_, ticket)| ticket.is_done())
    }

    /// Whether a step of background work may run now. If not, this begins to prefetch its rows. Ask
    /// again after [`Input::Prefetched`](crate::Input::Prefetched). `wanted` is called only if the
    /// disk is slow.
    pub(crate) fn may_run(
        &mut self,
        storage: &dyn Storage,
        step: K,
        wanted: impl FnOnce() -> Vec<Wanted>,
    ) -> bool {
        self.may_run_for(Priority::Background, storage, step, wanted)
    }

    /// Like [`Prefetch::may_run`], with this priority.
    pub(crate) fn may_run_for(
        &mut self,
        priority: Priority,
        storage: &dyn Storage,
        step: K,
        wanted: impl FnOnce() -> Vec<Wanted>,
    ) -> bool {
        if self.is_waiting() {
            return false;
        }
        // A step waits only once, even if its rows have been evicted again.
        if self
            .0
            .take()
            .is_some_and(|(prefetched, _)| prefetched == step)
            || !storage.is_slow()
        {
            return true;
        }
        let ticket = storage.prefetch(wanted(), priority);
        self.0 = ticket.map(|ticket| (step, ticket));
        self.0.is_none()
    }
}
