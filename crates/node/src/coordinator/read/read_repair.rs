//! Read repair, and its throttling.
//!
//! After an outage, many reads find stale records on the returning node. Repairing them all at once
//! would saturate its disk just when it has to catch up, so two limits apply:
//!
//! - The number of in-flight repairs per replica, which protects slow or unresponsive replicas.
//! - The rate at which this node sends repairs, in bytes per second.
//!
//! Repairs beyond either limit are dropped. No client waits for a repair, and a later read or
//! exchange finds the stale record again.
//!
//! In buckets with key groups, which allow atomic batches, repairs are delayed by one second. A
//! replica may look stale only because a batch is still in flight. A repair covers just the keys
//! that were read, so overtaking the batch would expose part of it to other reads.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_causal::Record;
use quorate_crdt::KeyGrouping;
use quorate_protocol::{Header, MergeRequest, Message, ReplicaRequest, RequestId, Trace, VnodeId};
use quorate_ring::NodeId;

use crate::api::Event;
use crate::cluster::target::KeyTarget;
use crate::config::Limits;
use crate::context::{LocalMessage, NodeContext};
use crate::coordinator::{Coordinator, RequestContext, Timer};
use crate::small_map::SmallMap;
use crate::time::Time;

/// How long an unanswered repair counts as in flight. After that, the reply was lost or the replica
/// is overloaded.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The burst allowance, expressed as a duration at the configured rate.
const BURST: Duration = Duration::from_secs(1);

/// The repair delay in buckets with key groups. Messages that take longer are usually lost.
const GROUP_DELAY: Duration = Duration::from_secs(1);

/// A read repair whose sending is delayed.
#[derive(Debug)]
struct PendingRepair {
    to: NodeId,
    merge: MergeRequest,
    trace: Option<Trace>,
}

impl PendingRepair {
    fn covers_same_keys(&self, other: &MergeRequest) -> bool {
        let keys = self.merge.changes.iter().map(|c| (c.bucket, &c.key));
        self.merge.vnode == other.vnode && keys.eq(other.changes.iter().map(|c| (c.bucket, &c.key)))
    }
}

/// Tracks and throttles the in-flight and delayed read repairs.
#[derive(Debug, Default)]
pub(crate) struct ReadRepairQueue {
    /// The repairs per replica in send order, each with its expiry time.
    sent: SmallMap<NodeId, BTreeMap<RequestId, Time>>,
    /// The latest repair per replica and vnode.
    latest: BTreeMap<(NodeId, VnodeId), RequestId>,
    /// The rate limiter's state: the time at which the configured rate catches up with the bytes
    /// sent so far.
    paid_at: Time,
    /// The repairs that are not sent yet. Each has a [`Timer::Repair`].
    waiting: BTreeMap<RequestId, PendingRepair>,
}

impl Coordinator {
    /// Repairs the stale replicas that a read has found. `repairs` holds each replica's missing
    /// data.
    pub(super) fn repair_replicas(
        &mut self,
        cx: &mut NodeContext,
        request_cx: &mut RequestContext,
        target: &KeyTarget,
        repairs: Vec<(NodeId, Record)>,
    ) {
        if !repairs.is_empty() {
            cx.emit(Event::DigestMismatch);
        }
        let is_grouped = target.policy.grouping != KeyGrouping::None;
        for (node, missing) in repairs {
            let key = target.key_bytes();
            let merge = MergeRequest::new(target.vnode, target.id, key, missing.encode());
            if self.send_read_repair(cx, node, merge, is_grouped, request_cx.trace) {
                request_cx.explain(|log| log.record_repair(cx.now, node, &missing));
            }
        }
    }

    /// Sends a stale replica its missing values and tombstones, without waiting for the reply.
    /// `is_grouped` is true if the bucket has key groups.
    ///
    /// Returns false and sends nothing if the replica is unreachable, a limit is reached, or a
    /// repair of the same keys is already pending. Skipping a repair is harmless, because the next
    /// read finds the same difference.
    pub(crate) fn send_read_repair(
        &mut self,
        cx: &mut NodeContext,
        to: NodeId,
        merge: MergeRequest,
        is_grouped: bool,
        trace: Option<Trace>,
    ) -> bool {
        if !cx.is_up(to) {
            return false;
        }
        let mut pending = self.repairs.waiting.values();
        if pending.any(|repair| repair.to == to && repair.covers_same_keys(&merge)) {
            return false;
        }
        let id = cx.fresh_id();
        let limits = &cx.config.limits;
        if !self
            .repairs
            .try_admit(cx.now, id, to, merge.bytes(), limits)
        {
            cx.emit(Event::RepairDropped);
            return false;
        }
        self.repairs.latest.insert((to, merge.vnode), id);
        let repair = PendingRepair { to, merge, trace };
        self.repairs.waiting.insert(id, repair);
        if is_grouped {
            let at = cx.now.after(GROUP_DELAY);
            self.timers.insert((at, id, Timer::Repair));
        } else {
            self.send_waiting_repair(cx, id);
        }
        cx.emit(Event::ReadRepair);
        true
    }

    /// Sends a delayed repair that is due.
    pub(crate) fn send_waiting_repair(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(PendingRepair { to, merge, trace }) = self.repairs.waiting.remove(&id) else {
            return;
        };
        let merge = ReplicaRequest::Merge(merge);
        if to == cx.config.me {
            cx.enqueue(LocalMessage::Request(id, merge));
        } else if cx.is_up(to) {
            let header = Header {
                layout_version: cx.layouts.version(),
                trace,
                ..Header::default()
            };
            cx.send(to, Message::Replica(id, header, merge));
        }
    }
}

impl ReadRepairQueue {
    /// Returns whether a repair of this size may be sent now, and if so counts it as in flight.
    pub(crate) fn try_admit(
        &mut self,
        now: Time,
        id: RequestId,
        to: NodeId,
        bytes: usize,
        limits: &Limits,
    ) -> bool {
        let sent = self.sent.entry(to).or_default();
        while let Some(first) = sent.first_entry().filter(|sent| *sent.get() <= now) {
            first.remove();
        }
        if sent.len() >= limits.repairs_max || self.paid_at > now.after(BURST) {
            return false;
        }
        sent.insert(id, now.after(RESPONSE_TIMEOUT));
        let rate = limits.background_bytes_per_second.max(1);
        let send_time = Duration::from_micros(bytes as u64 * 1_000_000 / rate);
        self.paid_at = self.paid_at.max(now).after(send_time);
        true
    }

    /// Whether the latest repair of this vnode on `node` is still in flight.
    pub(crate) fn is_repairing(&self, now: Time, node: NodeId, vnode: VnodeId) -> bool {
        self.latest
            .get(&(node, vnode))
            .and_then(|id| self.sent.get(&node)?.get(id))
            .is_some_and(|expires_at| *expires_at > now)
    }

    /// Removes the in-flight repair that this reply answers. Returns whether there was one.
    pub(crate) fn remove_in_flight(&mut self, id: RequestId, from: NodeId) -> bool {
        let sent = self.sent.get_mut(&from);
        sent.is_some_and(|sent| sent.remove(&id).is_some())
    }

    /// Drops the in-flight repairs to an unreachable replica.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.sent.remove(&node);
        self.latest.retain(|(to, _), _| *to != node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(repairs_max: usize, background_bytes_per_second: u64) -> Limits {
        Limits {
            repairs_max,
            background_bytes_per_second,
            ..Limits::default()
        }
    }

    #[test]
    fn repairs_in_flight_are_limited_per_replica() {
        let mut repairs = ReadRepairQueue::default();
        let limits = limits(2, 1 << 30);
        let now = Time(0);
        let begin = |repairs: &mut ReadRepairQueue, now, id, to| {
            repairs.try_admit(now, RequestId(id), NodeId(to), 1, &limits)
        };
        assert!(begin(&mut repairs, now, 1, 1));
        assert!(begin(&mut repairs, now, 2, 1));
        assert!(!begin(&mut repairs, now, 3, 1));
        assert!(begin(&mut repairs, now, 4, 2), "another replica");
        assert!(
            !repairs.remove_in_flight(RequestId(1), NodeId(2)),
            "not its own"
        );
        assert!(repairs.remove_in_flight(RequestId(1), NodeId(1)));
        assert!(!repairs.remove_in_flight(RequestId(1), NodeId(1)));
        assert!(begin(&mut repairs, now, 5, 1));
        assert!(!begin(&mut repairs, now, 6, 1));
        // Unanswered repairs stop counting after a timeout, and repairs to a lost node immediately.
        let later = now.after(RESPONSE_TIMEOUT);
        assert!(begin(&mut repairs, later, 7, 1));
        assert!(begin(&mut repairs, later, 8, 1));
        assert!(!begin(&mut repairs, later, 9, 1));
        repairs.forget(NodeId(1));
        assert!(begin(&mut repairs, later, 10, 1));
    }

    #[test]
    fn all_repairs_share_a_limit_of_bytes_per_second() {
        let mut repairs = ReadRepairQueue::default();
        let limits = limits(usize::MAX, 1_000);
        let mut sent = 0;
        for ms in 0..10_000 {
            let id = RequestId(ms);
            if repairs.try_admit(Time(ms * 1_000), id, NodeId(ms % 3), 100, &limits) {
                sent += 100;
            }
        }
        // Ten seconds at the configured rate, plus the burst.
        assert!((10_000..=11_200).contains(&sent), "{sent}");
    }
}
