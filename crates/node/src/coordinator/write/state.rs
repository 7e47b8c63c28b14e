//! The state machine of one quorum write: its replicas, and their acknowledgements.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use quorate_causal::{DotSet, Record};
use quorate_crdt::{Action, CausalContext, Omission};
use quorate_protocol::{
    KeyChange, LockOutcome, MergeRequest, QuorumFailureCause, QuorumTimeout, Response, Route,
};
use quorate_ring::NodeId;

use crate::cluster::buckets::BucketCatalog;
use crate::cluster::fallbacks::FallbackAssignments;
use crate::cluster::quorum::{QuorumFailure, QuorumShortfall, QuorumState, ReplicaNode};
use crate::cluster::target::KeyTarget;
use crate::coordinator::requirements::WriteRequirements;
use crate::coordinator::write::plan::{KeyWritePlan, WritePlan};
use crate::coordinator::write::relay::RelayAssignments;
use crate::replica::WriteResult;
use crate::small_map::SmallMap;
use crate::time::Time;

/// A node's acknowledgement state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum AckState {
    /// The node has stored the write, but may not have synced it.
    Written,
    Synced,
    /// The node rejected the write or disconnected, so it will not acknowledge.
    Failed,
}

/// What a write knows about one primary or fallback.
#[derive(Clone, Copy, Debug, Default)]
struct WriteSlot {
    /// `None` until the node has reported.
    ack: Option<AckState>,
    /// How often the write was sent to the node as a replica.
    attempts: u32,
    /// Whether the node rejected the write because of a layout mismatch, or because it is
    /// bootstrapping for a new layout. It may still accept a retry.
    has_wrong_layout: bool,
    /// Whether the node sends no acknowledgement, because it counts towards no quorum.
    is_quiet: bool,
    /// How often the node became a replica during this write, after an earlier role as a fallback
    /// or former replica. See [`WriteState::mark_promoted_replicas`].
    promotions: u32,
    /// Whether the node has acknowledged the write in an earlier role. It has accepted the write's
    /// token, even if it no longer stores the write.
    has_confirmed: bool,
    /// Whether the node was contacted as a replica, and then stopped being one.
    has_left: bool,
}

impl WriteSlot {
    fn is_contacted(self) -> bool {
        self.attempts > 0
    }

    fn has_acknowledged(self) -> bool {
        matches!(self.ack, Some(AckState::Written | AckState::Synced))
    }
}

/// The sans-I/O quorum tally of one write.
#[derive(Debug)]
pub(crate) struct WriteState {
    /// The target of the first key. All keys have the same replicas.
    pub(crate) target: KeyTarget,
    pub(crate) requirements: WriteRequirements,
    pub(crate) keys: Vec<KeyState>,
    /// When the local replica applied the write, in Unix milliseconds. 0 until then.
    pub(crate) written_ms: u64,
    /// The name of the operation, for logs.
    pub(crate) operation: &'static str,
    /// Whether the write has a condition.
    pub(crate) is_conditional: bool,
    /// Whether fallbacks may acknowledge the write without any primary.
    pub(crate) has_only_plain_puts: bool,
    /// Whether fallbacks count only if the primaries cannot meet the quorum. Set for an exclusive
    /// write, and cleared if the primaries are too slow.
    pub(crate) prefers_primaries: bool,
    /// How many bytes of memory the request holds.
    pub(crate) bytes: usize,
    /// The fallbacks that store hints for primaries that did not accept the write.
    pub(crate) fallbacks: FallbackAssignments,
    /// The failed primaries whose hints are withheld, because the other primaries may suffice.
    pub(crate) withheld_hints: BTreeSet<NodeId>,
    /// Whether this node itself stores the write, as a replica or as a fallback.
    pub(crate) stores_copy: bool,
    /// Whether the write contains only reads and this node is a replica, so that nothing is
    /// replicated. Clients use such writes to read several keys atomically, or to check conditions
    /// on them.
    pub(crate) is_local_read: bool,
    /// The fencing token, if the bucket is linearizable.
    pub(crate) fencing_token: Option<u64>,
    /// The result for the client, if this write stores a lock.
    pub(crate) lock_outcome: Option<Box<LockOutcome>>,
    /// The cause of the replicas' rejections, if any.
    pub(crate) rejected_for: Option<QuorumFailureCause>,
    /// One slot per node that was contacted or has failed.
    slots: SmallMap<NodeId, WriteSlot>,
    pub(crate) relays: RelayAssignments,
    /// When to retry the replicas that rejected the write temporarily.
    pub(crate) resend_at: Option<Time>,
}

/// One key of a write.
#[derive(Debug)]
pub(crate) struct KeyState {
    pub(crate) target: KeyTarget,
    pub(crate) key: Bytes,
    pub(crate) is_delete: bool,
    /// Whether the write only changes the expiry time of the value.
    pub(crate) is_expire: bool,
    /// The local replica's result. `None` until the write is applied.
    pub(crate) applied: Option<AppliedChange>,
}

/// The change that the local replica applied to one key.
#[derive(Debug)]
pub(crate) struct AppliedChange {
    /// The encoded change, for nodes that are contacted later.
    pub(crate) delta: Bytes,
    /// The CRDT items that were omitted from `delta` to keep it small.
    omission: Omission,
    /// The context that covers exactly the values stored by a put (rule R8).
    pub(crate) stored: CausalContext,
    /// The record after the write, if the response depends on it.
    pub(crate) record: Option<Record>,
    /// The encoded replies to the Redis commands of the write. Empty if it has none.
    pub(crate) replies: Bytes,
}

impl KeyState {
    fn new(planned: &KeyWritePlan) -> Self {
        let action = &planned.plan.write.action;
        KeyState {
            target: planned.target.clone(),
            key: planned.plan.key.clone(),
            is_delete: *action == Action::Delete,
            is_expire: matches!(action, Action::Expire(_)),
            applied: None,
        }
    }
}

impl WriteState {
    /// Creates the state of a write that has not been applied yet.
    pub(crate) fn new(write_plan: &WritePlan, requirements: WriteRequirements) -> Self {
        WriteState {
            target: write_plan.target().clone(),
            requirements,
            operation: write_plan.operation,
            is_conditional: write_plan
                .keys
                .iter()
                .any(|key| key.plan.condition.is_some()),
            has_only_plain_puts: write_plan.has_only_plain_puts,
            prefers_primaries: false,
            bytes: write_plan.bytes,
            keys: write_plan.keys.iter().map(KeyState::new).collect(),
            written_ms: 0,
            fallbacks: FallbackAssignments::default(),
            withheld_hints: BTreeSet::new(),
            stores_copy: true,
            is_local_read: false,
            fencing_token: None,
            lock_outcome: None,
            rejected_for: None,
            slots: SmallMap::new(),
            relays: RelayAssignments::default(),
            resend_at: None,
        }
    }

    /// Returns a node's slot, which is blank if the write has not involved the node.
    fn slot(&self, node: NodeId) -> WriteSlot {
        self.slots.get(&node).copied().unwrap_or_default()
    }

    fn slot_mut(&mut self, node: NodeId) -> &mut WriteSlot {
        self.slots.entry(node).or_default()
    }

    fn ack(&self, node: NodeId) -> Option<AckState> {
        self.slots.get(&node)?.ack
    }

    /// The first N nodes of the preference list, in all live layouts.
    pub(crate) fn primaries(&self) -> &[ReplicaNode] {
        let placement = &self.target.policy.placement;
        placement.primaries(self.target.vnode.partition)
    }

    /// Records that the write is sent to a replica, which will acknowledge it.
    pub(crate) fn mark_sent(&mut self, node: NodeId) {
        let slot = self.slot_mut(node);
        slot.attempts += 1;
        slot.has_wrong_layout = false;
        slot.is_quiet = false;
    }

    /// Adds a primary to the fan-out, and returns its delivery options. A replica that counts
    /// towards no quorum receives the write asynchronously, and acknowledges it only if it is a lag
    /// probe.
    pub(crate) fn add_recipient(&mut self, node: NodeId, is_lag_probe: bool) -> Route {
        let forward_to: Vec<_> = self.relays.relayed_by(node).collect();
        // Request an acknowledgement if this node or any replica that it relays to counts towards a
        // quorum, because relayed replicas acknowledge only if their relay does.
        let needs_ack = |node: &NodeId| self.requirements.needs_ack_from(*node);
        let is_awaited = needs_ack(&node) || forward_to.iter().any(needs_ack);
        self.mark_sent(node);
        if !is_awaited {
            self.slot_mut(node).is_quiet = true;
        }
        Route {
            may_wait: !is_awaited,
            quiet: !is_awaited && !is_lag_probe,
            forward_to,
            coordinator: None,
        }
    }

    /// The replicas from which an acknowledgement was requested.
    pub(crate) fn contacted(&self) -> Vec<NodeId> {
        self.slots
            .iter()
            .filter(|(_, slot)| slot.is_contacted() && !slot.is_quiet)
            .map(|(node, _)| *node)
            .collect()
    }

    /// Returns the relays that have not replied, and that serve a replica whose acknowledgement is
    /// required and still pending.
    pub(crate) fn awaited_relays(&self) -> BTreeSet<NodeId> {
        let is_pending = |node: &NodeId| self.ack(*node).is_none();
        let is_awaited = |node| is_pending(&node) && self.requirements.needs_ack_from(node);
        self.relays
            .relays_for(is_awaited)
            .filter(is_pending)
            .collect()
    }

    /// Detaches a replica from its relay. Returns whether it may still be missing the write.
    pub(crate) fn detach_from_relay(&mut self, node: NodeId) -> bool {
        self.relays.remove(node) && self.ack(node).is_none()
    }

    /// Whether a replica was contacted and needs no retry. A retry is needed after a layout
    /// mismatch, or if the write was sent asynchronously and now requires the replica's
    /// acknowledgement.
    pub(crate) fn was_sent_to(&self, node: NodeId) -> bool {
        let slot = self.slot(node);
        let is_silent = slot.is_quiet && self.requirements.needs_ack_from(node);
        slot.is_contacted() && !slot.has_wrong_layout && !is_silent
    }

    /// Records a layout-mismatch rejection. The replica may accept the write once layouts converge.
    pub(crate) fn on_wrong_layout(&mut self, node: NodeId) {
        if let Some(slot) = self.slots.get_mut(&node)
            && slot.is_contacted()
            && slot.ack.is_none()
        {
            slot.has_wrong_layout = true;
        }
    }

    /// Whether the replica awaits a retry after a layout mismatch.
    pub(crate) fn had_wrong_layout(&self, node: NodeId) -> bool {
        self.slot(node).has_wrong_layout
    }

    /// Whether a replica has exhausted its attempts.
    pub(crate) fn has_exhausted_attempts(&self, node: NodeId, attempts_max: u32) -> bool {
        self.slot(node).attempts >= attempts_max
    }

    /// Updates the state after a layout change, given the current `replicas`.
    ///
    /// A fallback that has become a replica must receive the write again, because a hint is not
    /// part of its own data. Its replies for the hint no longer count, so the write is sent under
    /// another message id.
    ///
    /// The same applies to a node that stopped being a replica and became one again, because it has
    /// deleted the write in the meantime.
    pub(crate) fn mark_promoted_replicas(&mut self, replicas: &[NodeId]) {
        for (node, slot) in self.slots.iter_mut() {
            slot.has_left |=
                slot.is_contacted() && !replicas.contains(node) && !self.fallbacks.contains(*node);
        }
        for &node in replicas {
            let was_fallback = self.fallbacks.remove(node);
            if was_fallback || self.slot(node).has_left {
                let slot = self.slot_mut(node);
                slot.has_left = false;
                slot.has_confirmed |= slot.has_acknowledged();
                slot.promotions += 1;
                slot.ack = None;
                slot.attempts = 0;
            }
        }
    }

    /// How often a node has been promoted. This number identifies its current role.
    pub(crate) fn promotions(&self, node: NodeId) -> u32 {
        self.slot(node).promotions
    }

    /// Records an acknowledgement that a node has sent before its promotion.
    pub(crate) fn mark_acknowledged_earlier(&mut self, node: NodeId) {
        self.slot_mut(node).has_confirmed = true;
    }

    /// Whether a node may serve as a fallback. A node contacted as a replica may not, because its
    /// acknowledgements for the write and for the hint would be indistinguishable.
    pub(crate) fn may_be_fallback(&self, node: NodeId) -> bool {
        let slot = self.slot(node);
        !self.fallbacks.contains(node) && !slot.is_contacted() && slot.promotions == 0
    }

    /// Assigns a fallback to a primary, and waits for its acknowledgement.
    pub(crate) fn add_fallback(&mut self, fallback: ReplicaNode, primary: ReplicaNode) {
        self.fallbacks.add(fallback, primary);
        // A node that has reconnected during this write counts as failed until it is contacted.
        self.slot_mut(fallback.node).ack = None;
    }

    /// Records the local replica's results, applied at `now_ms`.
    pub(crate) fn mark_written(&mut self, written: Vec<WriteResult>, now_ms: u64) {
        self.written_ms = now_ms;
        for (key, written) in self.keys.iter_mut().zip(written) {
            let needs_record = (self.requirements.return_body || key.is_expire) && written.may_show;
            key.applied = Some(AppliedChange {
                delta: written.delta,
                omission: written.omission,
                stored: written.stored,
                record: needs_record.then(|| Arc::unwrap_or_clone(written.record)),
                replies: written.replies,
            });
        }
    }

    /// Records a layout change. While a layout in which an exclusive write began is still the
    /// `current` one, no new replica has finished copying from this node.
    pub(crate) fn note_current_layout(&mut self, current: u64) {
        let keys = self.keys.iter_mut().map(|key| &mut key.target);
        for target in keys.chain([&mut self.target]) {
            if let Some(permissions) = &mut target.permissions
                && permissions.layouts.contains(&current)
            {
                Arc::make_mut(permissions).is_copied = true;
            }
        }
    }

    /// Whether the local replica has applied the write.
    pub(crate) fn is_written(&self) -> bool {
        self.keys.iter().all(|key| key.applied.is_some())
    }

    fn omissions(&self) -> impl Iterator<Item = &Omission> {
        self.keys
            .iter()
            .filter_map(|key| Some(&key.applied.as_ref()?.omission))
    }

    /// The number of items that were trimmed from the deltas.
    pub(crate) fn omitted_items(&self) -> usize {
        self.omissions().map(|omission| omission.items.len()).sum()
    }

    /// Whether a retry has sent this replica the CRDT items that the original deltas omitted.
    pub(crate) fn has_resent_chunks(&self, node: NodeId) -> bool {
        self.omitted_items() > 0 && self.slot(node).attempts > 1
    }

    /// The message that replicates the trimmed deltas of all keys.
    ///
    /// # Panics
    /// If the local replica has not applied the write yet.
    pub(crate) fn to_merge(&self, route: Route) -> MergeRequest {
        let changes = self.keys.iter().map(|key| {
            let applied = key.applied.as_ref().expect("the write was applied");
            KeyChange {
                bucket: key.target.id,
                key: key.key.clone(),
                record: applied.delta.clone(),
            }
        });
        let mut dependencies = DotSet::new();
        for omission in self.omissions() {
            dependencies.join(&omission.dependencies);
        }
        MergeRequest {
            vnode: self.target.vnode,
            changes: changes.collect(),
            durable: self.requirements.durable,
            hint_for: None,
            route,
            dependencies: (!dependencies.is_empty()).then(|| dependencies.encode()),
        }
    }

    /// Like [`WriteState::to_merge`], without dependencies. The deltas include each trimmed item,
    /// unless the receiver has reported it as `present`.
    pub(crate) fn to_untrimmed_merge(&self, route: Route, present: &DotSet) -> MergeRequest {
        let mut merge = self.to_merge(route);
        if merge.dependencies.take().is_some() {
            for (change, omission) in merge.changes.iter_mut().zip(self.omissions()) {
                let mut delta = Record::decode(&change.record).expect("this node has encoded it");
                omission.restore(&mut delta, present);
                change.record = delta.encode();
            }
        }
        merge
    }

    /// Records that a node has acknowledged the write.
    pub(crate) fn mark_acknowledged(&mut self, node: NodeId, synced: bool) {
        let ack = self.slot_mut(node).ack.get_or_insert(AckState::Written);
        if synced {
            *ack = AckState::Synced;
        } else if *ack == AckState::Failed {
            *ack = AckState::Written;
        }
    }

    /// Records that a node rejected the write or disconnected. An earlier acknowledgement still
    /// counts.
    pub(crate) fn mark_failed(&mut self, node: NodeId) {
        self.slot_mut(node).ack.get_or_insert(AckState::Failed);
    }

    /// Marks the dead replicas as failed, because they are not contacted.
    pub(crate) fn mark_dead_as_failed(&mut self) {
        let placement = &self.target.policy.placement;
        for node in placement.dead_replicas(self.target.vnode.partition) {
            let slot = self.slots.entry(node).or_default();
            slot.ack.get_or_insert(AckState::Failed);
        }
    }

    /// Whether the write has enough acknowledgements for all its quorums. `me` is this node.
    pub(crate) fn quorum_state(&self, me: NodeId) -> QuorumState {
        if self.is_local_read && self.has_acknowledged(me) {
            return QuorumState::Reached;
        }
        let has_acked = |n: NodeId| self.has_acknowledged(n);
        let has_failed = |n: NodeId| self.has_failed(n);
        let w = self
            .fallbacks
            .quorum_state(&self.requirements.w, has_acked, has_failed);
        // The next owner will read from primaries, so fallbacks count for an exclusive write only
        // if the primaries cannot meet its quorum.
        let awaits_primaries = self.prefers_primaries
            && self.requirements.w.quorum_state(has_acked, has_failed) == QuorumState::Pending;
        let w = if awaits_primaries {
            QuorumState::Pending
        } else {
            w
        };
        let pw = self.requirements.pw.quorum_state(has_acked, has_failed);
        let fence = self.requirements.fence.quorum_state(
            |n| self.has_accepted_token(n),
            |n| has_failed(n) && self.promotions(n) == 0,
        );
        // An unsynced acknowledgement counts as a failure for `dw`, because the replica will not
        // report its sync later.
        let dw = self.fallbacks.quorum_state(
            &self.requirements.dw,
            |n| self.ack(n) == Some(AckState::Synced),
            |n| matches!(self.ack(n), Some(AckState::Written | AckState::Failed)),
        );
        w.and(pw).and(fence).and(dw).and(self.first_primary_state())
    }

    fn has_accepted_token(&self, node: NodeId) -> bool {
        let slot = self.slot(node);
        slot.has_acknowledged() || slot.has_confirmed
    }

    /// Whether a primary has acknowledged the write, if it needs one (rule R9). The coordinator is
    /// a primary, but its disk may be slower than the fallbacks, or fail.
    fn first_primary_state(&self) -> QuorumState {
        if self.has_only_plain_puts || self.fallbacks.nodes().next().is_none() {
            return QuorumState::Reached;
        }
        let mut primaries = self.contacted();
        primaries.retain(|node| !self.fallbacks.contains(*node));
        let has_write = |node: &NodeId| match self.ack(*node) {
            Some(AckState::Synced) => true,
            Some(AckState::Written) => !self.requirements.durable,
            Some(AckState::Failed) | None => false,
        };
        if primaries.iter().any(has_write) {
            QuorumState::Reached
        } else if primaries.iter().all(|node| self.ack(*node).is_some()) {
            QuorumState::Unreachable
        } else {
            QuorumState::Pending
        }
    }

    /// Whether the write has fallbacks whose acknowledgements do not count yet.
    pub(crate) fn defers_fallbacks(&self) -> bool {
        self.prefers_primaries && self.fallbacks.nodes().next().is_some()
    }

    /// Whether the response includes the stored values, which is impossible if the local write has
    /// failed.
    pub(crate) fn returns_values(&self, me: NodeId) -> bool {
        self.requirements.return_body && !self.has_failed(me)
    }

    /// Whether the response must wait for the local replica. A response with values requires the
    /// local acknowledgement, because this node could otherwise lose a value that the client has
    /// seen.
    pub(crate) fn awaits_local_copy(&self, me: NodeId) -> bool {
        !self.is_written()
            || (self.returns_values(me) && self.stores_copy && !self.has_acknowledged(me))
    }

    /// Whether a bucket of the write was dropped or recreated while the write was in flight.
    pub(crate) fn is_stale(&self, buckets: &BucketCatalog) -> bool {
        let mut targets = self.keys.iter().map(|key| &key.target);
        targets.any(|target| {
            buckets
                .stale_bucket_rejection(target.id, target.vnode.keyspace)
                .is_some()
        })
    }

    /// Describes how far the write falls short of `w`, `pw` or `dw`.
    pub(crate) fn shortfall(&self) -> Option<QuorumShortfall> {
        let has_acked = |n| self.has_acknowledged(n);
        let has_synced = |n: NodeId| self.ack(n) == Some(AckState::Synced);
        let WriteRequirements { w, pw, dw, .. } = &self.requirements;
        w.shortfall(|n, regional| {
            has_acked(n)
                || self
                    .fallbacks
                    .fallbacks_replacing(n, regional)
                    .any(has_acked)
        })
        .or_else(|| pw.shortfall(|n, _| has_acked(n)))
        .or_else(|| {
            self.requirements
                .fence
                .shortfall(|n, _| self.has_accepted_token(n))
        })
        .or_else(|| {
            dw.shortfall(|n, regional| {
                has_synced(n)
                    || self
                        .fallbacks
                        .fallbacks_replacing(n, regional)
                        .any(has_synced)
            })
        })
    }

    /// Whether a fallback for this primary has the write, or may still acknowledge it.
    pub(crate) fn has_fallback_for(&self, primary: NodeId) -> bool {
        self.fallbacks
            .fallbacks_replacing(primary, false)
            .any(|n| !self.has_failed(n))
    }

    /// The number of fallbacks with an outstanding hint acknowledgement.
    pub(crate) fn hints_outstanding(&self) -> usize {
        let contacted = self.fallbacks.nodes();
        contacted.filter(|n| self.ack(*n).is_none()).count()
    }

    /// Whether `node` has acknowledged the write.
    pub(crate) fn has_acknowledged(&self, node: NodeId) -> bool {
        self.slot(node).has_acknowledged()
    }

    /// Whether `node` will never acknowledge the write.
    pub(crate) fn has_failed(&self, node: NodeId) -> bool {
        self.ack(node) == Some(AckState::Failed)
    }

    /// Builds the response for a bucket that was dropped during the write. The outcome is unknown,
    /// because the nodes that stored the write delete it with the rest of the bucket.
    pub(crate) fn dropped_bucket_response(&self) -> Response {
        Response::QuorumTimeout(QuorumTimeout {
            needed: self.requirements.w.needed(),
            responded: 0,
            timed_out: false,
            may_have_written: true,
            regions: Vec::new(),
            rejected_for: Some(QuorumFailureCause::BucketDropped),
        })
    }

    /// Builds the response for an unmet quorum. The outcome is unknown, because some nodes may have
    /// stored the write. The reported counts refer to `w`, or if that was met, to `pw` or `dw`.
    pub(crate) fn quorum_failure(&self, failure: QuorumFailure) -> Response {
        let acks = self
            .slots
            .iter()
            .filter(|(_, slot)| slot.has_acknowledged());
        let stored = acks.clone().count() as u32;
        let primaries = acks
            .clone()
            .filter(|(n, _)| !self.fallbacks.contains(**n))
            .count() as u32;
        let synced = acks
            .filter(|(_, slot)| slot.ack == Some(AckState::Synced))
            .count() as u32;
        let w = self.requirements.w.needed();
        let pw = self
            .requirements
            .pw
            .needed()
            .max(self.requirements.fence.needed())
            .max(u32::from(!self.has_only_plain_puts));
        let (needed, responded) = if stored >= w && primaries < pw {
            (pw, primaries)
        } else if stored >= w && self.requirements.durable {
            (self.requirements.dw.needed(), synced)
        } else {
            (w, stored)
        };
        Response::QuorumTimeout(QuorumTimeout {
            needed,
            responded,
            timed_out: failure == QuorumFailure::TimedOut,
            may_have_written: true,
            regions: Vec::new(),
            rejected_for: self.rejected_for,
        })
    }
}
