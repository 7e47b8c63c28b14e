//! Hinted handoff (Dynamo, section 4.6): replays hints to their target nodes.
//!
//! While a target is reachable, its hints are sent to it as ordinary merges that must be synced, a
//! few at a time and within a bandwidth budget. Handoff runs only on timers, so that requests take
//! priority.
//!
//! A hint is deleted only when its target reports that the write is on disk, and only if the hint
//! has not changed since it was read. Otherwise it is sent again. Handoff progress is not
//! persisted: every stored hint still needs delivery, so handoff simply starts over after either
//! side restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::{Backoff, MergeRequest, Rejection, ReplicaReply, ReplicaRequest, RequestId};
use quorate_ring::NodeId;

use crate::api::{Event, WorkClass};
use crate::context::NodeContext;
use crate::context::scheduler::Worker;
use crate::logging::{Cause, key_hash, log_debug, log_failure};
use crate::replica::disk::prefetch::Prefetch;
use crate::replica::rows::hints::{Hint, HintKey, hint_prefetch_targets};
use crate::small_map::SmallMap;
use crate::time::Time;

/// The maximum number of hints that are sent per time slice.
const SLICE_COUNT: usize = 32;
/// The maximum size of the hints that are sent per time slice. Even with a large record, sending
/// them takes at most a few milliseconds.
const SLICE_BYTES: usize = 128 * 1024;
/// The maximum number of unacknowledged hints per target. This is enough to fill one of the
/// target's group commits, but too little to delay its requests. The limit is per target, so that a
/// slow target does not hold up the others.
const IN_FLIGHT_COUNT: usize = 128;
/// Like `IN_FLIGHT_COUNT`, for the total size of a target's unacknowledged hints.
const IN_FLIGHT_BYTES: usize = 1024 * 1024;
/// A hint is resent if it is not acknowledged within this time. The timeout is extended for a node
/// that has been slower before.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two passes over a target's remaining hints.
const PASS_EVERY: Duration = Duration::from_millis(200);
/// The pause after a target rejected a hint. It doubles with each rejection, up to the maximum.
const BACKOFF: Backoff = Backoff::from_millis(250, 4_000);

/// Handoff failures that a restart or layout change could explain are logged as warnings only once
/// they have lasted this long.
const STUCK_AFTER: Duration = Duration::from_secs(30);

/// A hint that was sent and is not acknowledged yet.
#[derive(Debug)]
struct InFlightHint {
    target: NodeId,
    /// The receiver: the target, or another replica (see [`Handoff::hint_receiver`]).
    to: NodeId,
    hint: Hint,
    until: Time,
}

/// The progress of handoff to one target.
#[derive(Debug, Default)]
struct HandoffProgress {
    /// The row from which to continue. `None` to start with the first row.
    from: Option<Vec<u8>>,
    not_before: Time,
    /// The number of pauses after rejections since the target's last success.
    retries: u32,
    /// Whether the target's hints may still need rerouting after this pass, which keeps the target
    /// in `moved`. Set if the pass found a misplaced hint, or if the layouts changed during the
    /// pass.
    stays_moved: bool,
}

/// The consecutive handoff failures of a target since its last acknowledged hint. A streak ends
/// after [`STUCK_AFTER`] without a failure, so the target's downtime does not count.
#[derive(Debug)]
struct FailureStreak {
    first_at: Time,
    last_at: Time,
}

/// The state of hinted handoff to all targets.
#[derive(Debug, Default)]
pub(crate) struct Handoff {
    sent: SmallMap<RequestId, InFlightHint>,
    /// The storage rows of the hints in `sent`.
    rows: BTreeMap<Bytes, RequestId>,
    /// The number and the size in bytes of the hints in `sent`, for each target.
    in_flight: SmallMap<NodeId, (usize, usize)>,
    targets: SmallMap<NodeId, HandoffProgress>,
    /// Targets whose hints may have to be rerouted after a layout change. Their hints are processed
    /// even if the target is unreachable. A target is removed after a full pass finds no
    /// *misplaced* hint: one that must go to a node other than its target, or that belongs to a
    /// keyspace that this node must no longer store.
    moved: BTreeSet<NodeId>,
    /// The target whose hints were sent most recently.
    last: Option<NodeId>,
    prefetch: Prefetch<NodeId>,
    /// The recent failures per target, used only for logging. Unlike `targets`, this map survives
    /// reconnects, because a link may flap.
    failures: BTreeMap<NodeId, FailureStreak>,
}

/// Whether this node's region has left the keyspace of a hint (rule A11).
fn must_leave_region(cx: &NodeContext, key: &HintKey) -> bool {
    let placement = cx.buckets.placement(key.vnode.keyspace);
    placement.is_some_and(|placement| !placement.may_store())
}

impl Worker for Handoff {
    /// When the next hint can be sent, or the next in-flight hint times out.
    fn due_at(&self, cx: &NodeContext) -> Option<Time> {
        let expiry = self.sent.values().map(|sent| sent.until).min();
        if cx.replica.disk.disk_failure().is_some() || self.prefetch.is_waiting() {
            return expiry;
        }
        let targets = cx
            .replica
            .hints
            .usage()
            .keys()
            .filter(|target| self.may_hand_off_for(cx, **target));
        let next = targets.map(|target| {
            let progress = self.targets.get(target);
            progress
                .map_or(Time::default(), |p| p.not_before)
                .max(cx.scheduler.rate_limited_until(WorkClass::Handoff))
        });
        next.chain(expiry).min()
    }

    /// Expires timed-out hints, and sends one batch of hints to the next target.
    fn step(&mut self, cx: &mut NodeContext) {
        let now = cx.now;
        let timed_out: Vec<RequestId> = self
            .sent
            .iter()
            .filter(|(_, s)| s.until <= now)
            .map(|(id, _)| *id)
            .collect();
        for id in timed_out {
            if let Some(sent) = self.take_in_flight_hint(id) {
                self.log_failed_hint(cx, &sent, Cause::expected("request timed out"));
            }
        }
        if now < cx.scheduler.rate_limited_until(WorkClass::Handoff)
            || cx.replica.disk.disk_failure().is_some()
        {
            return;
        }
        let Some(target) = self.next_target(cx) else {
            return;
        };
        let from = self
            .targets
            .get(&target)
            .and_then(|progress| progress.from.as_deref());
        let may_run = self.prefetch.may_run(&cx.replica.disk, target, || {
            vec![hint_prefetch_targets(
                target,
                from,
                SLICE_COUNT,
                SLICE_BYTES,
            )]
        });
        if !may_run {
            return;
        }
        self.last = Some(target);
        if !self.targets.contains_key(&target) {
            log_debug!(
                cx,
                "handoff started",
                peer = cx.name_of(target),
                hints = cx
                    .replica
                    .hints
                    .usage()
                    .get(&target)
                    .map(|usage| usage.count)
            );
        }
        let mut progress = self.targets.remove(&target).unwrap_or_default();
        let from = progress.from.take();
        let hints = cx
            .replica
            .next_hint_page(target, from.as_deref(), SLICE_COUNT, SLICE_BYTES);
        let mut bytes = 0;
        match hints {
            Ok(page) => {
                if let Some(error) = &page.skipped {
                    log_failure!(
                        cx,
                        Cause::from(error),
                        "skipping corrupt hints",
                        peer = cx.name_of(target)
                    );
                }
                progress.from = page.next;
                if progress.from.is_none() {
                    progress.not_before = progress.not_before.max(now.after(PASS_EVERY));
                }
                for hint in page.hints {
                    // Hints that are in flight are not sent again, so do not count them.
                    if !self.rows.contains_key(&hint.row) {
                        bytes += hint.record.len();
                    }
                    progress.stays_moved |= self.hand_off(cx, target, hint);
                }
                if progress.from.is_none() && !std::mem::take(&mut progress.stays_moved) {
                    self.moved.remove(&target);
                }
            }
            Err(error) => {
                log_failure!(
                    cx,
                    Cause::from(&error),
                    "failed to read hints",
                    peer = cx.name_of(target)
                );
                progress.not_before = now.after(BACKOFF.max);
            }
        }
        self.targets.insert(target, progress);
        cx.charge_bytes(WorkClass::Handoff, bytes as u64);
    }
}

impl Handoff {
    fn take_in_flight_hint(&mut self, id: RequestId) -> Option<InFlightHint> {
        let sent = self.sent.remove(&id)?;
        self.rows.remove(&sent.hint.row);
        if let Some((count, bytes)) = self.in_flight.get_mut(&sent.target) {
            *count -= 1;
            *bytes -= sent.hint.record.len();
        }
        Some(sent)
    }

    /// Whether a target has reached its limit of unacknowledged hints.
    fn is_busy(&self, target: NodeId) -> bool {
        let in_flight = self.in_flight.get(&target);
        in_flight
            .is_some_and(|(count, bytes)| *count >= IN_FLIGHT_COUNT || *bytes >= IN_FLIGHT_BYTES)
    }

    /// Restarts a target's handoff from its first hint, because the hints in flight may be lost.
    /// Call this when the target becomes unreachable, and when it becomes reachable again.
    pub(crate) fn restart_for_target(&mut self, cx: &mut NodeContext, target: NodeId) {
        let lost: Vec<RequestId> = self
            .sent
            .iter()
            .filter(|(_, sent)| sent.target == target || sent.to == target)
            .map(|(id, _)| *id)
            .collect();
        for id in lost {
            if let Some(sent) = self.take_in_flight_hint(id) {
                self.log_failed_hint(cx, &sent, Cause::expected("connection lost"));
            }
        }
        self.targets.remove(&target);
        self.prefetch = Prefetch::default();
    }

    /// Returns the next target that is ready for hints, in round-robin order.
    fn next_target(&self, cx: &NodeContext) -> Option<NodeId> {
        let mut ready = cx.replica.hints.usage().keys().copied().filter(|target| {
            let progress = self.targets.get(target);
            self.may_hand_off_for(cx, *target) && progress.is_none_or(|p| p.not_before <= cx.now)
        });
        let after_last = ready
            .clone()
            .find(|target| self.last.is_none_or(|last| *target > last));
        after_last.or_else(|| ready.next())
    }

    /// Whether to process a target's hints now. Either the target must be reachable, or its hints
    /// may need rerouting.
    fn may_hand_off_for(&self, cx: &NodeContext, target: NodeId) -> bool {
        !self.is_busy(target)
            && (cx.is_up(target)
                || self.moved.contains(&target)
                || (target != cx.config.me && !cx.peers.contains_key(&target)))
    }

    /// Marks all hints for rerouting after a layout change.
    pub(crate) fn reroute_hints(&mut self, cx: &mut NodeContext) {
        self.moved = cx.replica.hints.usage().keys().copied().collect();
        for (_, progress) in &mut self.targets {
            progress.stays_moved |= progress.from.is_some();
        }
    }

    /// Whether misplaced hints may remain. A hint counts until it is deleted.
    pub(crate) fn may_have_misplaced_hints(&self, cx: &NodeContext) -> bool {
        let held = cx.replica.hints.usage();
        self.moved.iter().any(|target| held.contains_key(target))
    }

    /// Returns the node to which a hint should be sent, or `None` while no suitable node is
    /// reachable.
    ///
    /// This is the target, if it holds the key in the latest layout. Otherwise it is another
    /// replica of the latest layout, preferably one that already serves reads, because all others
    /// copy from it. A departing target does not get the hint, because the nodes that replace it
    /// may have copied its data before the hint arrives. A hint that must leave this node's region
    /// does not wait for an unreachable target.
    fn hint_receiver(&self, cx: &NodeContext, key: &HintKey) -> Option<NodeId> {
        if self.is_target_in_latest_layout(cx, key)
            && (cx.is_up(key.target) || !must_leave_region(cx, key))
        {
            return Some(key.target).filter(|n| cx.is_up(*n));
        }
        let placement = cx.buckets.placement(key.vnode.keyspace)?;
        let partition = key.vnode.partition;
        let newest = placement.newest(partition);
        placement
            .readers(partition)
            .iter()
            .chain(newest)
            .map(|replica| replica.node)
            .filter(|node| newest.iter().any(|replica| replica.node == *node))
            .find(|node| cx.is_up(*node))
    }

    /// Whether a hint's target holds the key in the latest layout.
    fn is_target_in_latest_layout(&self, cx: &NodeContext, key: &HintKey) -> bool {
        let placement = cx.buckets.placement(key.vnode.keyspace);
        let newest = placement.map(|p| p.newest(key.vnode.partition));
        newest.is_some_and(|replicas| replicas.iter().any(|replica| replica.node == key.target))
    }

    /// Sends a hint to its receiver, unless that node is unreachable. Returns whether the hint is
    /// misplaced.
    fn hand_off(&mut self, cx: &mut NodeContext, target: NodeId, hint: Hint) -> bool {
        let now = cx.now;
        let Some(key) = HintKey::parse(&hint.row) else {
            return false;
        };
        if cx
            .buckets
            .is_generation_dropped(key.bucket, key.vnode.keyspace)
        {
            self.delete_obsolete(cx, &hint.row);
            return false;
        }
        let is_misplaced =
            !self.is_target_in_latest_layout(cx, &key) || must_leave_region(cx, &key);
        let Some(to) = self.hint_receiver(cx, &key) else {
            return is_misplaced;
        };
        if self.rows.contains_key(&hint.row) {
            return is_misplaced;
        }
        if to != target {
            cx.emit(Event::HintRerouted);
        }
        let merge = MergeRequest {
            durable: true,
            ..MergeRequest::new(key.vnode, key.bucket, key.key, hint.record.clone())
        };
        let id = cx.call(to, ReplicaRequest::Merge(merge));
        self.rows.insert(hint.row.clone(), id);
        let (count, bytes) = self.in_flight.entry(target).or_default();
        *count += 1;
        *bytes += hint.record.len();
        let until = cx.timeouts.start_request(now, id, to, RESPONSE_TIMEOUT);
        let sent = InFlightHint {
            target,
            to,
            hint,
            until,
        };
        self.sent.insert(id, sent);
        is_misplaced
    }

    /// Logs a hint that its receiver has not acknowledged.
    fn log_failed_hint(&mut self, cx: &mut NodeContext, sent: &InFlightHint, cause: Cause) {
        let now = cx.now;
        self.failures
            .retain(|_, streak| now.since(streak.last_at) < STUCK_AFTER);
        let streak = self.failures.entry(sent.target).or_insert(FailureStreak {
            first_at: now,
            last_at: now,
        });
        streak.last_at = now;
        let failing_for = now.since(streak.first_at);
        let Some(key) = HintKey::parse(&sent.hint.row) else {
            return;
        };
        log_failure!(
            cx,
            cause.abnormal_if(failing_for >= STUCK_AFTER),
            "handoff failed; retrying",
            vnode = cx.vnode_name(key.vnode),
            peer = cx.name_of(sent.to),
            bucket = cx.bucket_name(key.bucket),
            key_hash = key_hash(&key.key),
            failing_seconds = failing_for.as_secs()
        );
    }

    /// Deletes a hint of a dropped bucket.
    fn delete_obsolete(&mut self, cx: &mut NodeContext, row: &Bytes) {
        if let Ok(true) = cx.replica.drop_hint(row, None) {
            cx.emit(Event::HintDropped);
        }
    }

    /// Handles the reply to a hint. Returns false if the reply belongs to some other request.
    pub(crate) fn try_handle_handoff_reply(
        &mut self,
        cx: &mut NodeContext,
        from: NodeId,
        id: RequestId,
        reply: &ReplicaReply,
    ) -> bool {
        let now = cx.now;
        if self.sent.get(&id).is_none_or(|s| s.to != from) {
            return false;
        }
        let Some(sent) = self.take_in_flight_hint(id) else {
            return false;
        };
        let InFlightHint {
            target, ref hint, ..
        } = sent;
        match reply {
            ReplicaReply::Merged { synced: true } => {
                if let Some(progress) = self.targets.get_mut(&target) {
                    progress.retries = 0;
                }
                self.failures.remove(&target);
                match cx.replica.drop_hint(&hint.row, Some(&hint.record)) {
                    Ok(true) => {
                        cx.emit(Event::HandedOff);
                        if !cx.replica.hints.usage().contains_key(&target) {
                            log_debug!(cx, "handoff completed", peer = cx.name_of(target));
                        }
                    }
                    // More writes were merged into the hint while it was in flight.
                    Ok(false) => cx.emit(Event::HandoffRetried),
                    Err(rejection) => log_failure!(
                        cx,
                        Cause::from(rejection),
                        "failed to delete delivered hint",
                        peer = cx.name_of(target)
                    ),
                }
            }
            ReplicaReply::Rejected(Rejection::BucketChanged(_))
                if HintKey::parse(&hint.row).is_some_and(|key| {
                    cx.buckets
                        .is_generation_dropped(key.bucket, key.vnode.keyspace)
                }) =>
            {
                self.delete_obsolete(cx, &hint.row);
            }
            _ => {
                cx.emit(Event::HandoffRejected);
                let cause = match reply {
                    ReplicaReply::Rejected(rejection) => Cause::from(rejection),
                    _ => Cause::abnormal("unexpected reply"),
                };
                self.log_failed_hint(cx, &sent, cause);
                let progress = self.targets.entry(target).or_default();
                if progress.not_before <= now.after(PASS_EVERY) {
                    progress.not_before = now.after(BACKOFF.next(&mut progress.retries));
                }
            }
        }
        true
    }
}
