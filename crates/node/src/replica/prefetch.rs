//! Prefetches rows, so that the event loop does not block on a slow disk. `rows::prefetch` computes
//! which rows each kind of work needs.

use quorate_storage::{PrefetchSkipRule, PrefetchTarget, PrefetchTicket, Priority, Row};

use crate::replica::Replica;

impl<W> Replica<W> {
    /// Whether cache misses are currently slow enough that reads should be prefetched.
    pub(crate) fn has_slow_reads(&self) -> bool {
        self.storage.is_slow()
    }

    /// The targets for the rows of a request. A record in the record cache needs only its head.
    pub(crate) fn request_targets(
        &self,
        rows: &[Row],
        shortcut: Option<PrefetchSkipRule>,
    ) -> Vec<PrefetchTarget> {
        let is_cached = |row: &Row| self.record_cache.peek(&row.1).is_some();
        if let Some(shortcut) = shortcut
            && !rows.iter().any(is_cached)
        {
            return vec![PrefetchTarget::Either(shortcut, rows.to_vec())];
        }
        let target = |row: Row| {
            if is_cached(&row) {
                PrefetchTarget::Either(PrefetchSkipRule::if_present(row), Vec::new())
            } else {
                PrefetchTarget::Row(row)
            }
        };
        rows.iter().cloned().map(target).collect()
    }

    /// Starts loading rows into the cache. Returns `None` if they are all cached already.
    #[must_use = "dropping the ticket cancels the reads"]
    pub(crate) fn prefetch(
        &self,
        wanted: Vec<PrefetchTarget>,
        priority: Priority,
    ) -> Option<PrefetchTicket> {
        self.storage.prefetch(wanted, priority)
    }
}

/// Lets work that runs in steps wait until the rows of its next step are cached. `K` tells the
/// steps apart, if another one may be the next by then.
#[derive(Debug)]
pub(crate) struct Prefetch<K = ()>(Option<(K, PrefetchTicket)>);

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
    pub(crate) fn may_run<W>(
        &mut self,
        replica: &Replica<W>,
        step: K,
        wanted: impl FnOnce() -> Vec<PrefetchTarget>,
    ) -> bool {
        self.may_run_for(Priority::Background, replica, step, wanted)
    }

    /// Like [`Prefetch::may_run`], with this priority.
    pub(crate) fn may_run_for<W>(
        &mut self,
        priority: Priority,
        replica: &Replica<W>,
        step: K,
        wanted: impl FnOnce() -> Vec<PrefetchTarget>,
    ) -> bool {
        if self.is_waiting() {
            return false;
        }
        // A step waits only once, even if its rows have been evicted again.
        if self
            .0
            .take()
            .is_some_and(|(prefetched, _)| prefetched == step)
            || !replica.has_slow_reads()
        {
            return true;
        }
        let ticket = replica.prefetch(wanted(), priority);
        self.0 = ticket.map(|ticket| (step, ticket));
        self.0.is_none()
    }
}
