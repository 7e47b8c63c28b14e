//! Prefetches rows, so that the event loop does not block on a slow disk. `rows::prefetch` computes
//! which rows each kind of work needs.

use quorate_storage::{PrefetchTarget, PrefetchTicket, Priority};

use crate::replica::disk::Disk;

impl<W> Disk<W> {
    /// Whether cache misses are currently slow enough that reads should be prefetched.
    pub(crate) fn has_slow_reads(&self) -> bool {
        self.storage.is_slow()
    }

    /// Starts loading rows into the cache. Returns `None` if they are all cached already.
    #[must_use = "dropping the ticket cancels the reads"]
    pub(crate) fn prefetch(
        &self,
        targets: Vec<PrefetchTarget>,
        priority: Priority,
    ) -> Option<PrefetchTicket> {
        self.storage.prefetch(targets, priority)
    }
}

/// Pauses incremental work until the rows for its next step are cached. `K` identifies the step, in
/// case a different one is next when the prefetch completes.
#[derive(Debug)]
pub(crate) struct Prefetch<K = ()>(Option<(K, PrefetchTicket)>);

impl<K> Default for Prefetch<K> {
    fn default() -> Self {
        Prefetch(None)
    }
}

impl<K: PartialEq> Prefetch<K> {
    /// Whether a prefetch was started for a step that has not run yet. It may be complete.
    pub(crate) fn has_started(&self) -> bool {
        self.0.is_some()
    }

    /// Whether a prefetch is in flight. If so, the caller must not schedule a wakeup.
    pub(crate) fn is_waiting(&self) -> bool {
        self.0.as_ref().is_some_and(|(_, ticket)| !ticket.is_done())
    }

    /// Whether rows were prefetched for a step that has not run yet.
    pub(crate) fn is_done(&self) -> bool {
        self.0.as_ref().is_some_and(|(_, ticket)| ticket.is_done())
    }

    /// Whether a step of background work may run now. If not, starts prefetching its rows, and the
    /// caller should retry after [`Input::Prefetched`](crate::Input::Prefetched). `targets` is
    /// called only if the disk is slow.
    pub(crate) fn may_run<W>(
        &mut self,
        disk: &Disk<W>,
        step: K,
        targets: impl FnOnce() -> Vec<PrefetchTarget>,
    ) -> bool {
        self.may_run_with_priority(Priority::Background, disk, step, targets)
    }

    /// Like [`Prefetch::may_run`], with an explicit priority.
    pub(crate) fn may_run_with_priority<W>(
        &mut self,
        priority: Priority,
        disk: &Disk<W>,
        step: K,
        targets: impl FnOnce() -> Vec<PrefetchTarget>,
    ) -> bool {
        if self.is_waiting() {
            return false;
        }
        // A step waits only once, even if its rows have been evicted again.
        if self
            .0
            .take()
            .is_some_and(|(prefetched, _)| prefetched == step)
            || !disk.has_slow_reads()
        {
            return true;
        }
        let ticket = disk.prefetch(targets(), priority);
        self.0 = ticket.map(|ticket| (step, ticket));
        self.0.is_none()
    }
}
