//! Active expiry: the *sweep* scans the expiry index, and passes expired values on to garbage
//! collection. It starts whenever the driver reports the time, which happens once a second.

use std::collections::BTreeSet;

use quorate_protocol::BucketId;

use crate::cluster::wall_clock::WallClock;
use crate::context::NodeContext;
use crate::context::scheduler::Worker;
use crate::replica::deletion::expiry::SLICE_EVERY_US;
use crate::replica::disk::prefetch::Prefetch;
use crate::time::Time;

#[derive(Debug, Default)]
pub(crate) struct Sweeper {
    /// When to continue, if there are more expired values.
    next: Option<Time>,
    prefetch: Prefetch,
    /// The wall clock before the step's prefetch. Values that expire later are not prefetched, so
    /// they wait for the next step.
    clock: WallClock,
    /// The buckets whose expired values the step measures, also as of its prefetch.
    buckets: BTreeSet<BucketId>,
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
        let kept_ms = (limits.ttl_skew_max + 2 * limits.tombstone_gc_interval).as_millis() as u64;
        if !self.prefetch.has_started() {
            self.clock = replica.wall_clock();
            self.buckets = cx.buckets.buckets_confirming_expiry().collect();
        }
        let buckets = &self.buckets;
        let WallClock {
            now_ms,
            expired_up_to_ms,
            ..
        } = self.clock;
        let targets = || {
            let mut targets = vec![
                replica
                    .records
                    .sweep_prefetch_targets(expired_up_to_ms, limits.slice_units),
            ];
            if !buckets.is_empty() {
                targets.push(replica.records.measure_prefetch_targets(
                    now_ms,
                    kept_ms,
                    buckets.clone(),
                ));
            }
            targets
        };
        if !self.prefetch.may_run(&replica.disk, (), targets) {
            self.next = Some(cx.now);
            return;
        }
        let mut has_more = cx
            .replica
            .sweep_expired_values(expired_up_to_ms, limits.slice_units);
        if !buckets.is_empty() {
            has_more |= cx.replica.measure_expired(now_ms, kept_ms, buckets);
        }
        self.next = has_more.then_some(Time(cx.now.0 + SLICE_EVERY_US));
    }
}
