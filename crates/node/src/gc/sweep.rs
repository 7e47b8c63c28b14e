//! Active expiry: the *sweep* scans the expiry index, and passes expired values on to garbage
//! collection. It begins when the driver reports the time, which is once a second.

use std::collections::BTreeSet;

use crate::context::NodeContext;
use crate::context::scheduler::Worker;
use crate::replica::deletion::expiry::SLICE_EVERY_US;
use crate::replica::prefetch::Prefetch;
use crate::time::Time;

/// The sweep prefetches the rows that will be due within this time, because it runs a little later.
const PREFETCH_AHEAD_MS: u64 = 1_000;

#[derive(Debug, Default)]
pub(crate) struct Sweeper {
    /// When to continue, if there are more expired values.
    next: Option<Time>,
    prefetch: Prefetch,
}

impl Sweeper {
    pub(crate) fn is_idle(&self) -> bool {
        self.next.is_none()
    }
}

impl Worker for Sweeper {
    fn due_at(&self, _: &NodeContext) -> Option<Time> {
        self.next.filter(|_| !self.prefetch.is_waiting())
    }

    fn step(&mut self, cx: &mut NodeContext) {
        let (limits, replica) = (&cx.config.limits, &cx.replica);
        let buckets = BTreeSet::from_iter(cx.buckets.confirming_expiry());
        let kept_ms = (limits.ttl_skew_max + 2 * limits.tombstone_gc_interval).as_millis() as u64;
        let wanted = || {
            let mut wanted =
                vec![replica.sweep_prefetch_targets(limits.slice_units, PREFETCH_AHEAD_MS)];
            if !buckets.is_empty() {
                wanted.push(replica.measure_prefetch_targets(
                    kept_ms,
                    PREFETCH_AHEAD_MS,
                    buckets.clone(),
                ));
            }
            wanted
        };
        if !self.prefetch.may_run(replica, (), wanted) {
            self.next = Some(cx.now);
            return;
        }
        let mut more = cx.replica.sweep(limits.slice_units);
        if !buckets.is_empty() {
            more |= cx.replica.measure_expired(kept_ms, &buckets);
        }
        self.next = more.then_some(Time(cx.now.0 + SLICE_EVERY_US));
    }
}
