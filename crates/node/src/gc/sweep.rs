//! Active expiry: the *sweep* scans the expiry index, and passes expired values on to garbage
//! collection. It starts whenever the driver reports the time, which happens once a second.

use std::collections::BTreeSet;

use crate::context::NodeContext;
use crate::context::scheduler::Worker;
use crate::replica::deletion::expiry::SLICE_EVERY_US;
use crate::replica::prefetch::Prefetch;
use crate::time::Time;

/// The sweep runs shortly after its prefetch, so the prefetch also covers rows that expire within
/// this time.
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
        if self.prefetch.is_waiting() {
            return None;
        }
        self.next
    }

    fn step(&mut self, cx: &mut NodeContext) {
        let limits = &cx.config.limits;
        let replica = &cx.replica;
        let buckets: BTreeSet<_> = cx.buckets.buckets_confirming_expiry().collect();
        let kept_ms = (limits.ttl_skew_max + 2 * limits.tombstone_gc_interval).as_millis() as u64;
        let prefetch_targets = || {
            let mut targets =
                vec![replica.sweep_prefetch_targets(limits.slice_units, PREFETCH_AHEAD_MS)];
            if !buckets.is_empty() {
                targets.push(replica.measure_prefetch_targets(
                    kept_ms,
                    PREFETCH_AHEAD_MS,
                    buckets.clone(),
                ));
            }
            targets
        };
        if !self.prefetch.may_run(replica, (), prefetch_targets) {
            self.next = Some(cx.now);
            return;
        }
        let mut has_more = cx.replica.sweep_expired_values(limits.slice_units);
        if !buckets.is_empty() {
            has_more |= cx.replica.measure_expired(kept_ms, &buckets);
        }
        self.next = has_more.then_some(Time(cx.now.0 + SLICE_EVERY_US));
    }
}
