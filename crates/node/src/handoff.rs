//! Hinted handoff (Dynamo, section 4.6): replays hints to their target nodes.
//!
//! While a target is reachable, its hints are sent to it as ordinary merges that must be synced.
//! They are sent a few at a time, and within a budget of bytes per second. Handoff runs only on
//! timers, so that requests go first.
//!
//! A hint is deleted only when its target reports that the write is on disk, and only if the hint
//! has not changed since it was read. Otherwise the hint is sent again. The progress of handoff is
//! not stored. Every hint that is still stored is still to be handed over, so a restart of either
//! side begins again with these hints.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::{Backoff, MergeRequest, Rejection, ReplicaReply, ReplicaRequest, RequestId};
use quorate_ring::NodeId;

use crate::api::{Event, WorkClass};
use crate::context::NodeContext;
use crate::context::scheduler::Worker;
use crate::logging::{Cause, key_hash, log_debug, log_failure};
use crate::replica::prefetch::Prefetch;
use crate::replica::rows::hints::{Hint, HintKey, hint_prefetch_targets};
use crate::small_map::SmallMap;
use crate::time::Time;

/// The most hints in one slice, and the most bytes. A slice keeps the thread busy for a few
/// milliseconds at most, if it contains a large record.
const SLICE_COUNT: usize = 32;
const SLICE_BYTES: usize = 128 * 1024;
/// The most hints that may wait for the disk of one target, and the most bytes. This is enough to
/// fill a batch of the target's committer, and too little to delay the target's requests. Each
/// target has its own limit, so that a slow one does not hold up the others.
const IN_FLIGHT_COUNT: usize = 128;
const IN_FLIGHT_BYTES: usize = 1024 * 1024;
/// After this time, a response counts as lost and the hint is sent again. The limit is higher for a
/// node that has needed longer before.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before all remaining hints of a target are tried once more.
const PASS_EVERY: Duration = Duration::from_millis(200);
/// The pause after a target rejected a hint. It doubles with each rejection, up to the maximum.
const BACKOFF: Backoff = Backoff::from_millis(250, 4_000);

/// Failures that a restart or a layout change also causes become warnings after this time.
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
    /// Whether the target stays in `moved` after this pass: a hint since the first row was
    /// misplaced, or the layouts have changed since that row.
    stays_moved: bool,
}

/// A target's failures since its last acknowledged hint. A gap of [`STUCK_AFTER`] ends a streak, so
/// the time for which a target was simply down does not count.
#[derive(Debug)]
struct FailureStreak {
    first_at: Time,
    last_at: Time,
}

/// The handoffs under way.
#[derive(Debug, Default)]
pub(crate) struct Handoff {
    sent: SmallMap<RequestId, InFlightHint>,
    /// The storage rows of the hints in `sent`.
    rows: BTreeMap<Bytes, RequestId>,
    /// The number and the size in bytes of the hints in `sent`, for each target.
    in_flight: SmallMap<NodeId, (usize, usize)>,
    targets: SmallMap<NodeId, HandoffProgress>,
    /// Targets whose hints may have to go to other nodes, because the layouts have changed. Their
    /// hints are tried even if the target is unreachable. A target is removed after a complete pass
    /// that has found no *misplaced* hint. Such a hint has to go to another node than its target,
    /// or belongs to a keyspace that this node must not store any more.
    moved: BTreeSet<NodeId>,
    /// The target of the last slice.
    last: Option<NodeId>,
    prefetch: Prefetch<NodeId>,
    /// Only logging uses this. Unlike `targets`, it survives reconnects, as a link may flap.
    failures: BTreeMap<NodeId, FailureStreak>,
}

/// Whether this node's region has left the keyspace of a hint (rule A11).
fn must_leave(cx: &NodeContext, key: &HintKey) -> bool {
    let placement = cx.buckets.placement(key.vnode.keyspace);
    placement.is_some_and(|placement| !placement.may_store())
}

impl Worker for Handoff {
    /// When the next hint can be sent, or the next response counts as lost.
    fn due_at(&self, cx: &NodeContext) -> Option<Time> {
        let expiry = self.sent.values().map(|sent| sent.until).min();
        if cx.replica.disk_failure().is_some() || self.prefetch.is_waiting() {
            return expiry;
        }
        let targets = cx.replica.held().keys();
        let targets = targets.filter(|o| self.may_hand_off_for(cx, **o));
        let next = targets.map(|target| {
            let progress = self.targets.get(target);
            progress
                .map_or(Time::default(), |p| p.not_before)
                .max(cx.scheduler.rate_limited_until(WorkClass::Handoff))
        });
        next.chain(expiry).min()
    }

    /// Sends some hints.
    fn step(&mut self, cx: &mut NodeContext) {
        let now = cx.now;
        let late = self.sent.iter().filter(|(_, s)| s.until <= now);
        let late: Vec<RequestId> = late.map(|(id, _)| *id).collect();
        for id in late {
            if let Some(sent) = self.take(id) {
                self.log_failed_hint(cx, &sent, Cause::expected("request timed out"));
            }
        }
        if now < cx.scheduler.rate_limited_until(WorkClass::Handoff)
            || cx.replica.disk_failure().is_some()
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
        let wanted = || {
            vec![hint_prefetch_targets(
                target,
                from,
                SLICE_COUNT,
                SLICE_BYTES,
            )]
        };
        if !self.prefetch.may_run(&cx.replica, target, wanted) {
            return;
        }
        self.last = Some(target);
        if !self.targets.contains_key(&target) {
            log_debug!(
                cx,
                "handoff started",
                peer = cx.name_of(target),
                hints = cx.replica.held().get(&target).map(|usage| usage.count)
            );
        }
        let mut progress = self.targets.remove(&target).unwrap_or_default();
        let from = progress.from.take();
        let hints = cx
            .replica
            .hints_for(target, from.as_deref(), SLICE_COUNT, SLICE_BYTES);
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
                    // Do not count hints under way: they are not sent again.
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
    fn take(&mut self, id: RequestId) -> Option<InFlightHint> {
        let sent = self.sent.remove(&id)?;
        self.rows.remove(&sent.hint.row);
        if let Some((count, bytes)) = self.in_flight.get_mut(&sent.target) {
            *count -= 1;
            *bytes -= sent.hint.record.len();
        }
        Some(sent)
    }

    /// Whether a target gets no more hints until it has acknowledged some.
    fn is_busy(&self, target: NodeId) -> bool {
        let in_flight = self.in_flight.get(&target);
        in_flight
            .is_some_and(|(count, bytes)| *count >= IN_FLIGHT_COUNT || *bytes >= IN_FLIGHT_BYTES)
    }

    /// Starts again with the first hint for a target. Call this when the target becomes
    /// unreachable, and when it is reachable again. The hints that were on their way to it may be
    /// lost.
    pub(crate) fn forget(&mut self, cx: &mut NodeContext, target: NodeId) {
        let lost = self.sent.iter();
        let lost = lost.filter(|(_, sent)| sent.target == target || sent.to == target);
        let lost: Vec<RequestId> = lost.map(|(id, _)| *id).collect();
        for id in lost {
            if let Some(sent) = self.take(id) {
                self.log_failed_hint(cx, &sent, Cause::expected("connection lost"));
            }
        }
        self.targets.remove(&target);
        self.prefetch = Prefetch::default();
    }
}

impl Handoff {
    /// The target whose turn it is.
    fn next_target(&self, cx: &NodeContext) -> Option<NodeId> {
        let now = cx.now;
        let ready = |target: &NodeId| {
            let progress = self.targets.get(target);
            self.may_hand_off_for(cx, *target) && progress.is_none_or(|p| p.not_before <= now)
        };
        let ready = || cx.replica.held().keys().copied().filter(ready);
        let after = ready().find(|target| self.last.is_none_or(|last| *target > last));
        after.or_else(|| ready().next())
    }

    /// Whether to try to hand over a target's hints now. The target must be reachable, or its hints
    /// may have to go to other nodes.
    fn may_hand_off_for(&self, cx: &NodeContext, target: NodeId) -> bool {
        !self.is_busy(target)
            && (cx.is_up(target)
                || self.moved.contains(&target)
                || (target != cx.config.me && !cx.peers.contains_key(&target)))
    }

    /// Looks for new receivers of all hints, because the layouts have changed.
    pub(crate) fn reroute_hints(&mut self, cx: &mut NodeContext) {
        self.moved = cx.replica.held().keys().copied().collect();
        for (_, progress) in &mut self.targets {
            progress.stays_moved |= progress.from.is_some();
        }
    }

    /// Whether misplaced hints may be left. A hint counts until it is deleted.
    pub(crate) fn may_have_misplaced_hints(&self, cx: &NodeContext) -> bool {
        let held = cx.replica.held();
        self.moved.iter().any(|target| held.contains_key(target))
    }

    /// The node that gets a hint. `None` while no such node is reachable.
    ///
    /// This is the target, if the target holds the key in the latest layout. Otherwise it is
    /// another replica of the latest layout, if possible one that already responds to reads,
    /// because all others copy from it. A target that leaves does not get the hint, because the
    /// nodes that replace it may have copied its data before the hint arrives. A hint that must
    /// leave this node's region does not wait for an unreachable target.
    fn hint_receiver(&self, cx: &NodeContext, key: &HintKey) -> Option<NodeId> {
        if self.is_to_hold(cx, key) && (cx.is_up(key.target) || !must_leave(cx, key)) {
            return Some(key.target).filter(|n| cx.is_up(*n));
        }
        let placement = cx.buckets.placement(key.vnode.keyspace)?;
        let partition = key.vnode.partition;
        let newest = placement.newest(partition);
        let is_to_hold = |node: NodeId| newest.iter().any(|replica| replica.node == node);
        let replicas = placement.readers(partition).iter().chain(newest);
        let mut replicas = replicas.map(|s| s.node).filter(|n| is_to_hold(*n));
        replicas.find(|n| cx.is_up(*n))
    }

    /// Whether a hint's target holds the key in the latest layout.
    fn is_to_hold(&self, cx: &NodeContext, key: &HintKey) -> bool {
        let placement = cx.buckets.placement(key.vnode.keyspace);
        let newest = placement.map(|p| p.newest(key.vnode.partition));
        newest.is_some_and(|replicas| replicas.iter().any(|s| s.node == key.target))
    }

    /// Sends a hint to the node that is to have it, unless that node is unreachable. Returns
    /// whether the hint is misplaced.
    fn hand_off(&mut self, cx: &mut NodeContext, target: NodeId, hint: Hint) -> bool {
        let now = cx.now;
        let Some(key) = HintKey::parse(&hint.row) else {
            return false;
        };
        if cx.buckets.is_over(key.bucket, key.vnode.keyspace) {
            self.delete_obsolete(cx, &hint.row);
            return false;
        }
        let is_misplaced = !self.is_to_hold(cx, &key) || must_leave(cx, &key);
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
        let until = cx.timeouts.begin(now, id, to, RESPONSE_TIMEOUT);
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

    /// Handles the reply to a hint. Returns false if the reply is about something else.
    pub(crate) fn on_handoff_reply(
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
        let Some(sent) = self.take(id) else {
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
                        if !cx.replica.held().contains_key(&target) {
                            log_debug!(cx, "handoff completed", peer = cx.name_of(target));
                        }
                    }
                    // More was added to the hint in the meantime.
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
                if HintKey::parse(&hint.row)
                    .is_some_and(|key| cx.buckets.is_over(key.bucket, key.vnode.keyspace)) =>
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
