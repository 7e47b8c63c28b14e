//! An anti-entropy exchange (repair session): two replicas of a vnode compare their Merkle trees
//! and merge the records that differ.
//!
//! This module contains the steps of one exchange. `anti_entropy` decides which replicas exchange,
//! and when.
//!
//! The initiator sends the same requests to its own replica and to the peer. It first compares the
//! root hashes, then descends into the ranges whose hashes differ, and finally merges the records
//! of the divergent keys in both directions.
//!
//! While the peer's records keep superseding the local ones, the initiator *withholds* its records
//! and only fetches the peer's. It accepts a fetched record only if the peer already has all of the
//! local one, so that sending it would not have changed the peer's record. Otherwise it sends the
//! key again, with its record.
//!
//! A recovering or bootstrapping replica also fetches the peer's tombstones. At the end, it
//! *adopts* the dots (write ids) that the peer had seen when the exchange began, and from then on
//! rejects delayed copies of their values. This is safe because it has merged every value that was
//! live on the peer.
//!
//! A complete replica adopts no dots (rule R3). If it did, and the peer had silently lost a value,
//! it would adopt that value's dot, and both replicas would reject every copy of the value.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use quorate_causal::DotSet;
use quorate_merkle::Range;
use quorate_protocol::{
    BucketId, KeyRecord, KeyTombstones, MAINTENANCE_KEYS_MAX, MaintenanceReply, MaintenanceRequest,
    RangeSummary, ReconcileRequest, Rejection, RepairSummary, TombstonesRequest, TreeRangesRequest,
    VnodeId,
};
use quorate_ring::NodeId;

use crate::anti_entropy::AntiEntropy;
use crate::api::Event;
use crate::context::NodeContext;
use crate::context::pending_requests::RequestPurpose;
use crate::logging::{Cause, log_debug, log_failure};
use crate::replica::disk::prefetch::Prefetch;
use crate::replica::encoded;
use crate::replica::merkle::trees::TreeDiff;
use crate::replica::rows::prefetch;
use crate::small_map::SmallMap;
use crate::time::Time;

/// The maximum number of ranges per request. The response has up to 256 hashes or 64 keys per
/// range, which totals about 80 KB of hashes, or 1 MB of maximum-length keys.
const BATCH_RANGES_MAX: usize = 16;
/// The maximum number of Merkle leaves that one request reads, as a multiple of
/// `Limits::slice_units`. The request's last range may exceed this. The limit keeps responses
/// within their timeout, however large the vnode is.
const PARTS_SLICES_MAX: usize = 4;
/// The maximum number of keys per page of tombstones. Each side reads their records in one step.
pub(crate) const TOMBSTONES_PER_PAGE: usize = 64;
/// The maximum size of the records in one message. A single record may be larger.
const BATCH_BYTES_MAX: usize = 256 * 1024;
/// An exchange is interrupted if this many keys of dropped buckets differ, which means that only
/// one replica has purged those buckets so far. Waiting for the other replica's purge costs much
/// less than listing the keys.
const DROPPED_KEYS_MAX: usize = 256;
/// If two replicas have not been in sync for this long, their exchange stops waiting for a purge
/// and lists the keys of dropped buckets. A purge that failed on corrupt data must not block
/// exchanges permanently.
const PURGE_AWAITED_MAX: Duration = Duration::from_secs(3600);

/// An exchange in progress. A node has at most one per vnode.
#[derive(Debug)]
pub(crate) struct Exchange {
    pub(crate) vnode: VnodeId,
    pub(crate) peer: NodeId,
    pub(crate) began: Time,
    pub(crate) step: ExchangePhase,
    pub(crate) permit: Permit,
    /// The replies to the current request, from the local replica and from the peer.
    responses: SmallMap<NodeId, MaintenanceReply>,
    /// Whether this node adopts the dots that the peer had seen, because the vnode is recovering or
    /// bootstrapping.
    pub(crate) adopts: bool,
    /// The dots that the peer had seen when the exchange began. Set only if this node will adopt
    /// these dots, or needs them to drop residual tombstones.
    pub(crate) seen: Option<DotSet>,
    /// Whether the vnode is linearizable, and the other replica was intact when the exchange began.
    is_peer_intact: bool,
    pub(crate) ranges: Vec<Range>,
    pub(crate) keys: BTreeSet<(BucketId, Bytes)>,
    /// The keys of the current batch whose local record was omitted from the request.
    pub(crate) withheld: BTreeSet<(BucketId, Bytes)>,
    /// The keys that were withheld, although the peer lacks part of their local record.
    pub(crate) must_send: BTreeSet<(BucketId, Bytes)>,
    /// The number of divergent keys that belong to dropped buckets.
    dropped_keys: usize,
    /// Whether the exchange has requested the peer's tombstones.
    tombstones_requested: bool,
    /// The cursor for the next page of the peer's tombstones, or `None` after the last page.
    tombstones_from: Option<Bytes>,
    /// The peer's tombstones that must wait until the full records of their keys have been merged.
    pub(crate) removed: BTreeMap<(BucketId, Bytes), DotSet>,
    /// Whether this node hands over the vnode, and ignores what the other replica returns.
    pub(crate) is_final_sync: bool,
    /// In a final sync, the cursor for the next page of local tombstones, if any remain.
    pub(crate) unsent_tombstones: Option<Vec<u8>>,
    /// Whether the exchange must be repeated because it leaves some records divergent. There are
    /// two causes: a record was unreadable, or the peer rejected values from this vnode after it
    /// lost state. Rejected values may have been deleted, and need a missing-value check first
    /// (rule R3).
    pub(crate) must_repeat: bool,
    /// Whether an on-demand repair is waiting for this exchange.
    pub(crate) demanded: bool,
    /// Whether an overloaded node may defer the exchange. See `routine`.
    pub(crate) is_routine: bool,
    /// The cost of the exchange so far.
    pub(crate) cost: RepairSummary,
    /// The byte budget reserved for the pending response, expressed as its refill time.
    pub(crate) reserved: Duration,
    /// Whether this node has received any new data in the exchange.
    pub(crate) learned: bool,
    /// The stream that the exchange waits for.
    pub(crate) stream: Option<StreamState>,
    /// Whether the exchange has requested a stream, which it does at most once.
    pub(crate) has_tried_stream: bool,
    /// The prefetch of the rows that the exchange reads next.
    pub(crate) prefetch: Prefetch,
}

#[derive(Debug)]
pub(crate) enum ExchangePhase {
    /// Both replicas send the root hashes of their trees.
    Root,
    /// Both replicas send the hashes or the keys in these ranges.
    Parts(Vec<Range>),
    /// Waiting for the byte budget before sending records. No request is in flight.
    AwaitsBudget,
    /// Waiting for a permit. No request is in flight.
    AwaitsPermit { since: Time },
    /// Waiting for a disk prefetch before the next step. No request is in flight.
    Prefetch,
    /// The other replica merges these local records, unless they are withheld, and returns its own.
    Reconcile(Vec<KeyRecord>),
    /// This replica merges the results. Each entry holds the local record at the time of the
    /// request, and the record that was returned.
    Merge(VecDeque<(KeyRecord, Bytes)>),
    /// Fetching the peer's tombstones that have yet to be garbage-collected. A replica that adopts
    /// the peer's dots must know these tombstones too.
    Tombstones,
    /// This replica compares a page of these tombstones with its records.
    CompareTombstones(Vec<KeyTombstones>),
    /// The other replica merges these tombstones, because this node hands over the vnode.
    SendTombstones(Vec<KeyTombstones>),
    /// The other replica sends the next page of a stream.
    Page,
    /// This replica merges the page.
    MergePage,
}

/// Whether an exchange may currently run a bulk transfer. See [`super::permits`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Permit {
    /// The exchange has not had a permit yet.
    NeverHeld,
    Held,
    /// The exchange has had a permit, and needs a new one for its next batch.
    Released,
}

/// The progress of a bulk stream, during which the exchange pauses. See [`super::stream`].
#[derive(Debug)]
pub(crate) struct StreamState {
    /// The cursor for the next page, or `None` after the last page.
    pub(super) next: Option<Bytes>,
    /// The minimum key count that the sender must have, or 0 once it has agreed.
    pub(super) keys_min: u64,
    /// The encoded dots that this vnode had seen before the stream, if it sends them.
    pub(super) seen: Option<Bytes>,
    /// Whether the sender has agreed only because of these dots, and has too few keys for a full
    /// stream.
    pub(super) is_incremental: bool,
    /// The sender's key count, once it has agreed.
    pub(super) sender_keys: u64,
    /// The records that have yet to be merged.
    pub(super) records: VecDeque<KeyRecord>,
}

impl Exchange {
    pub(crate) fn new(vnode: VnodeId, peer: NodeId, began: Time) -> Exchange {
        Exchange {
            vnode,
            peer,
            began,
            step: ExchangePhase::Root,
            permit: Permit::NeverHeld,
            responses: SmallMap::new(),
            adopts: false,
            seen: None,
            is_peer_intact: false,
            ranges: Vec::new(),
            keys: BTreeSet::new(),
            withheld: BTreeSet::new(),
            must_send: BTreeSet::new(),
            dropped_keys: 0,
            tombstones_requested: false,
            tombstones_from: None,
            removed: BTreeMap::new(),
            is_final_sync: false,
            unsent_tombstones: None,
            must_repeat: false,
            demanded: false,
            is_routine: false,
            cost: RepairSummary::default(),
            reserved: Duration::ZERO,
            learned: false,
            stream: None,
            has_tried_stream: false,
            prefetch: Prefetch::default(),
        }
    }

    /// Removes the ranges for the next request from the end of the list. Takes at least one.
    fn next_ranges(&mut self, cx: &NodeContext) -> Vec<Range> {
        let leaves_max = (PARTS_SLICES_MAX * cx.config.limits.slice_units) as u64;
        let mut leaves = 0;
        let last = self.ranges.iter().rev().take(BATCH_RANGES_MAX);
        let taken = last.take_while(|range| {
            let has_capacity = leaves <= leaves_max;
            leaves += cx.replica.vnodes.leaves_to_read(self.vnode, **range);
            has_capacity
        });
        let split_index = self.ranges.len() - taken.count();
        self.ranges.split_off(split_index)
    }

    /// Returns the request entry for a local record, which is empty if the record is withheld.
    fn outgoing(&self, local: &KeyRecord) -> KeyRecord {
        let mut outgoing = local.clone();
        if self.withheld.contains(&(local.bucket, local.key.clone())) {
            outgoing.record = Bytes::new();
        }
        outgoing
    }
}

impl AntiEntropy {
    /// Interrupts a vnode's exchange because a request to either side has failed.
    pub(crate) fn on_exchange_failure(
        &mut self,
        cx: &mut NodeContext,
        vnode: VnodeId,
        cause: Cause,
    ) {
        if let Some(mut exchange) = self.in_progress.remove(&vnode) {
            self.release_budget(&mut exchange);
            self.interrupt_exchange(cx, &exchange, cause);
        }
    }

    /// Handles the response of one side in the exchange of this vnode.
    pub(crate) fn on_exchange_reply(
        &mut self,
        cx: &mut NodeContext,
        vnode: VnodeId,
        from: NodeId,
        reply: MaintenanceReply,
    ) {
        let Some(mut exchange) = self.in_progress.remove(&vnode) else {
            return;
        };
        self.release_budget(&mut exchange);
        if from != cx.config.me {
            let bytes = reply.bytes();
            exchange.cost.bytes += bytes;
            self.charge_budget(cx, Some(&exchange), bytes);
        }
        exchange.responses.insert(from, reply);
        let needed = match exchange.step {
            ExchangePhase::Root | ExchangePhase::Parts(_) => 2,
            _ => 1,
        };
        if exchange.responses.len() < needed {
            self.store_exchange(exchange);
            return;
        }
        let mut responses = std::mem::take(&mut exchange.responses);
        let local = responses.remove(&cx.config.me);
        let remote = responses.remove(&exchange.peer);
        let step = std::mem::replace(&mut exchange.step, ExchangePhase::Root);
        let is_valid = match (step, local, remote) {
            (
                ExchangePhase::Root,
                Some(MaintenanceReply::Root(local, ..)),
                Some(MaintenanceReply::Root(remote, seen, acceptor)),
            ) => match seen.map(|seen| DotSet::decode(&seen)) {
                Some(Err(_)) => false,
                seen => {
                    if let Some(acceptor) = acceptor {
                        exchange.is_peer_intact = acceptor.is_intact;
                        let merged = cx.replica.merge_acceptor_row(vnode, &acceptor.row);
                        exchange.must_repeat |= merged.is_err();
                    }
                    exchange.seen = seen.and_then(Result::ok);
                    if exchange.adopts
                        && let Some(seen) = &exchange.seen
                    {
                        cx.replica.vnodes.set_peer_seen(vnode, Some(seen.clone()));
                    }
                    if local != remote {
                        exchange.ranges.push(Range::ALL);
                    }
                    if local != remote && exchange.adopts {
                        exchange.try_stream(cx);
                    }
                    if exchange.stream.is_none() {
                        cx.replica.vnodes.mark_stream_done(vnode);
                    }
                    true
                }
            },
            (
                ExchangePhase::Parts(ranges),
                Some(MaintenanceReply::Parts(local)),
                Some(MaintenanceReply::Parts(remote)),
            ) => {
                let is_valid = queue_differences(&mut exchange, &ranges, &local, &remote);
                if is_valid && !exchange.has_tried_stream && exchange.has_many_divergent_keys(cx) {
                    exchange.try_stream(cx);
                }
                is_valid
            }
            (ExchangePhase::Reconcile(sent), _, Some(MaintenanceReply::Records(records))) => {
                if records.len() <= sent.len() {
                    self.update_record_size_estimate(&sent, &records);
                    // Large records span several responses, so the remaining keys are sent again.
                    // An empty response means that the peer's record of the first key is corrupt.
                    // Skip that key until it is repaired.
                    exchange.must_repeat |= records.is_empty();
                    for unanswered in sent.iter().skip(records.len().max(1)) {
                        let key = (unanswered.bucket, unanswered.key.clone());
                        exchange.withheld.remove(&key);
                        exchange.keys.insert(key);
                    }
                    if exchange.is_final_sync {
                        exchange.cost.keys += records.len() as u64;
                        exchange.release_permit();
                        return self.take_next_step(cx, exchange);
                    }
                    let returned = sent.into_iter().zip(records).map(|(sent, record)| {
                        let record = record.unwrap_or_else(|| exchange.outgoing(&sent).record);
                        (sent, record)
                    });
                    let step = ExchangePhase::Merge(returned.collect());
                    return self.queue_merge_job(cx, exchange, step);
                }
                false
            }
            (
                ExchangePhase::Tombstones,
                _,
                Some(MaintenanceReply::Tombstones(tombstones, next)),
            ) => {
                exchange.tombstones_from = next;
                return if tombstones.is_empty() {
                    self.take_next_step(cx, exchange)
                } else {
                    self.queue_merge_job(cx, exchange, ExchangePhase::CompareTombstones(tombstones))
                };
            }
            (
                ExchangePhase::SendTombstones(sent),
                _,
                Some(MaintenanceReply::TombstonesConfirmed(confirmed)),
            ) => exchange.queue_unconfirmed_keys(&sent, &confirmed),
            (ExchangePhase::Page, _, Some(MaintenanceReply::Stream(page))) => {
                return self.on_page(cx, exchange, page);
            }
            _ => false,
        };
        if !is_valid {
            return self.interrupt_exchange(cx, &exchange, Cause::abnormal("invalid reply"));
        }
        self.take_next_step(cx, exchange);
    }

    /// Takes the next step of the exchange, or ends it.
    pub(crate) fn take_next_step(&mut self, cx: &mut NodeContext, mut exchange: Exchange) {
        let now = cx.now;
        let me = cx.config.me;
        let vnode = exchange.vnode;
        let peer = exchange.peer;
        if cx.is_paused(vnode) {
            return self.interrupt_exchange(cx, &exchange, Cause::expected("vnode is paused"));
        }
        exchange.is_routine =
            exchange.is_routine && self.routine.contains((vnode, peer)) && !cx.may_be_behind(vnode);
        if exchange.needs_permit(cx) {
            exchange.wait_for_permit(now);
            return self.store_exchange(exchange);
        }
        if let Some(stream) = exchange.stream.take() {
            return self.continue_stream(cx, exchange, stream);
        }
        let has_full_batch = exchange.keys.len() >= MAINTENANCE_KEYS_MAX;
        if !exchange.ranges.is_empty() && !has_full_batch {
            let ranges = exchange.next_ranges(cx);
            let request = TreeRangesRequest {
                vnode,
                ranges: ranges.iter().map(|r| (r.first(), r.depth())).collect(),
                is_routine: exchange.is_routine,
            };
            exchange.step = ExchangePhase::Parts(ranges);
            self.store_exchange(exchange);
            for node in [me, peer] {
                let request = MaintenanceRequest::Parts(request.clone());
                self.send_exchange_request(cx, vnode, node, request);
            }
            return;
        }
        if !exchange.keys.is_empty() && !self.has_budget(now, peer) {
            // Discard any prefetch: its rows could be evicted before the byte budget allows the
            // exchange to continue.
            exchange.step = ExchangePhase::AwaitsBudget;
            exchange.prefetch = Prefetch::default();
            return self.store_exchange(exchange);
        }
        let next = exchange.keys.iter().take(MAINTENANCE_KEYS_MAX);
        let next_rows = || {
            prefetch::prefetch_targets(
                cx.replica
                    .rows_for_keys(vnode, next.map(|(bucket, key)| (*bucket, &key[..]))),
            )
        };
        if !exchange.keys.is_empty() && !exchange.prefetch.may_run(&cx.replica.disk, (), next_rows)
        {
            exchange.step = ExchangePhase::Prefetch;
            return self.store_exchange(exchange);
        }
        // A final sync ignores the returned records, and a full disk interrupts their merge.
        // Neither would learn which records it must send.
        let may_withhold = self.peers_ahead.contains(&peer)
            && !exchange.is_final_sync
            && !cx.replica.disk.is_full();
        let mut records = Vec::new();
        let mut bytes = 0;
        while let Some((bucket, key)) = exchange.keys.pop_first() {
            if cx.buckets.is_unknown_generation(bucket) {
                // Request the peer's bucket table. The peer has data for a bucket generation that
                // is unknown here, so it must have the bucket's entry.
                cx.request_bucket_table(peer);
                return self.interrupt_exchange(
                    cx,
                    &exchange,
                    Cause::expected("bucket table is outdated"),
                );
            }
            if !cx.is_accessible(bucket, vnode.keyspace) {
                exchange.dropped_keys += 1;
                let equal_at = cx.freshness.last_equal_at(vnode, peer);
                let may_wait = now.since(equal_at.unwrap_or_default()) < PURGE_AWAITED_MAX;
                if exchange.dropped_keys >= DROPPED_KEYS_MAX && may_wait {
                    let cause = Cause::expected("waiting for the purge of a dropped bucket");
                    return self.interrupt_exchange(cx, &exchange, cause);
                }
                continue;
            }
            let Ok(record) = cx.replica.load_record(vnode, bucket, &key) else {
                // Skip the unreadable key and repeat the exchange later. If the record is corrupt,
                // `load_record` has marked it for repair.
                exchange.must_repeat = true;
                continue;
            };
            if exchange.is_final_sync && record.is_empty() {
                continue;
            }
            let bucket_key = (bucket, key.clone());
            if may_withhold
                && !record.live().is_empty()
                && !exchange.must_send.contains(&bucket_key)
            {
                exchange.withheld.insert(bucket_key);
            }
            let record = encoded(&record);
            bytes += record.len() + key.len();
            records.push(KeyRecord {
                bucket,
                key,
                record,
            });
            if records.len() >= MAINTENANCE_KEYS_MAX || bytes >= BATCH_BYTES_MAX {
                break;
            }
        }
        if !records.is_empty() {
            let request = MaintenanceRequest::Reconcile(ReconcileRequest {
                vnode,
                records: records.iter().map(|r| exchange.outgoing(r)).collect(),
                is_routine: exchange.is_routine,
            });
            // Reserve budget for the response, too.
            let returned = self.expected_bytes(&records);
            exchange.step = ExchangePhase::Reconcile(records);
            self.reserve_budget(cx, &mut exchange, returned);
            self.store_exchange(exchange);
            self.send_exchange_request(cx, vnode, peer, request);
            return;
        }
        exchange.release_permit();
        if !exchange.ranges.is_empty() {
            return self.take_next_step(cx, exchange);
        }
        if exchange.tombstones_requested {
            return match exchange.tombstones_from.take() {
                Some(from) => self.request_tombstones(cx, exchange, Some(from)),
                None => self.finish_exchange(cx, exchange),
            };
        }
        // Fetch the tombstones if this vnode adopts dots, or is bootstrapping for a new layout. In
        // the latter case the peer may leave the layout, and the remaining replicas must know its
        // deletes in order to vote for them.
        if !exchange.adopts && !cx.missing_sources(vnode).contains(&peer) {
            return self.finish_exchange(cx, exchange);
        }
        self.request_tombstones(cx, exchange, None);
    }

    fn request_tombstones(
        &mut self,
        cx: &mut NodeContext,
        mut exchange: Exchange,
        from: Option<Bytes>,
    ) {
        let vnode = exchange.vnode;
        let peer = exchange.peer;
        exchange.step = ExchangePhase::Tombstones;
        exchange.tombstones_requested = true;
        self.store_exchange(exchange);
        let request = MaintenanceRequest::Tombstones(TombstonesRequest { vnode, from });
        self.send_exchange_request(cx, vnode, peer, request);
    }

    /// Resumes the exchanges whose prefetch has finished.
    pub(crate) fn on_prefetched(&mut self, cx: &mut NodeContext) {
        let ready = self.in_progress.values().filter(|exchange| {
            matches!(exchange.step, ExchangePhase::Prefetch) && !exchange.prefetch.is_waiting()
        });
        for vnode in ready.map(|exchange| exchange.vnode).collect::<Vec<_>>() {
            let Some(mut exchange) = self.in_progress.remove(&vnode) else {
                continue;
            };
            exchange.step = ExchangePhase::Root;
            self.take_next_step(cx, exchange);
        }
    }

    /// Processes a page of the peer's tombstones. If a tombstone would change this replica's read
    /// results, the whole record is merged first, so that the replacing value arrives before the
    /// tombstone.
    pub(super) fn process_peer_tombstones(
        &mut self,
        cx: &mut NodeContext,
        exchange: &mut Exchange,
        tombstones: Vec<KeyTombstones>,
    ) -> Result<(), Cause> {
        let vnode = exchange.vnode;
        for entry in tombstones {
            let bucket = entry.bucket;
            let key = entry.key;
            let Ok(removed) = DotSet::decode(&entry.dots) else {
                return Err(Cause::abnormal("invalid tombstones in reply"));
            };
            let record = match cx.replica.load_record(vnode, bucket, &key) {
                Ok(record) => record,
                Err(Rejection::Corrupt(_)) => {
                    exchange.must_repeat = true;
                    continue;
                }
                Err(rejection) => return Err(rejection.into()),
            };
            let changes = cx
                .replica
                .would_change_read_results(vnode, bucket, &key, &record, &removed);
            match changes {
                Ok(false) => {}
                Ok(true) => {
                    exchange.keys.insert((bucket, key.clone()));
                    exchange.removed.insert((bucket, key), removed);
                }
                Err(rejection) => return Err(rejection.into()),
            }
        }
        Ok(())
    }

    /// Completes the exchange once all differences have been merged.
    pub(crate) fn complete_exchange(&mut self, cx: &mut NodeContext, exchange: Exchange) {
        let Exchange { vnode, peer, .. } = exchange;
        cx.replica.vnodes.set_peer_seen(vnode, None);
        if exchange.must_repeat {
            let cause = Cause::expected("records are unreadable or await a missing-value check");
            return self.interrupt_exchange(cx, &exchange, cause);
        }
        if exchange.is_final_sync {
            self.final_syncs.remove(&(vnode, peer));
            return self.report_completion(cx, &exchange);
        }
        if let Some(seen) = &exchange.seen {
            let result = if exchange.adopts {
                cx.replica.adopt(vnode, seen)
            } else {
                let mut others = cx.primaries(vnode);
                others.retain(|node| *node != cx.config.me);
                cx.replica
                    .record_completed_exchange(vnode, peer, seen, &others)
            };
            if let Err(rejection) = result {
                return self.interrupt_exchange(cx, &exchange, rejection.into());
            }
        }
        if exchange.is_peer_intact {
            cx.freshness
                .record_exchange_with_intact(vnode, peer, exchange.began);
        }
        cx.record_recovery_exchange(vnode, peer);
        // Clear the stream cursor, or a later stream would start in the middle.
        if cx.replica.vnodes.is_complete(vnode) && cx.replica.disk.stream_position(vnode).is_some()
        {
            let _ = cx.replica.disk.end_stream(vnode);
        }
        if exchange.learned {
            self.propagate_to_region(cx, vnode, peer);
        }
        self.report_completion(cx, &exchange);
    }

    fn report_completion(&mut self, cx: &mut NodeContext, exchange: &Exchange) {
        cx.emit(Event::ExchangeCompleted);
        log_debug!(
            cx,
            "exchange completed",
            vnode = cx.vnode_name(exchange.vnode),
            peer = cx.name_of(exchange.peer),
            keys = exchange.cost.keys,
            bytes = exchange.cost.bytes
        );
        let cost = RepairSummary {
            exchanges: 1,
            ..exchange.cost.clone()
        };
        self.on_exchange_ended(cx, exchange, cost);
    }

    /// Ends an exchange that cannot be finished, and queues it for a retry.
    pub(crate) fn interrupt_exchange(
        &mut self,
        cx: &mut NodeContext,
        exchange: &Exchange,
        cause: Cause,
    ) {
        let now = cx.now;
        let Exchange { vnode, peer, .. } = *exchange;
        cx.forget_requests(&RequestPurpose::Exchange(vnode));
        cx.replica.vnodes.set_peer_seen(vnode, None);
        cx.emit(Event::ExchangeInterrupted);
        log_failure!(
            cx,
            cause,
            "exchange aborted",
            vnode = cx.vnode_name(vnode),
            peer = cx.name_of(peer)
        );
        // Retry only if both nodes are still replicas. An on-demand repair may include replicas of
        // a retired layout, which would reject every retry.
        if cx.is_replica(vnode) && cx.primaries(vnode).contains(&peer) {
            self.queue_retry(now, (vnode, peer));
        }
        let cost = RepairSummary {
            aborted: 1,
            ..exchange.cost.clone()
        };
        self.on_exchange_ended(cx, exchange, cost);
    }
}

/// Adds the subranges and keys that differ to the exchange. Returns false if a reply does not match
/// the requested ranges.
fn queue_differences(
    exchange: &mut Exchange,
    ranges: &[Range],
    local: &[RangeSummary],
    remote: &[RangeSummary],
) -> bool {
    if local.len() != ranges.len() || remote.len() != ranges.len() {
        return false;
    }
    let mut differing = TreeDiff::default();
    for (range, (local, remote)) in ranges.iter().zip(local.iter().zip(remote)) {
        differing.add_differences(*range, local, remote);
    }
    exchange.ranges.extend(differing.ranges);
    exchange.keys.extend(differing.keys);
    true
}
