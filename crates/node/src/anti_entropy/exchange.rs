//! An anti-entropy exchange (repair session): two replicas of a vnode compare their Merkle trees
//! and merge the records that differ.
//!
//! This module contains the steps of one exchange. `anti_entropy` decides which replicas exchange,
//! and when.
//!
//! The node that begins an exchange asks itself and the other replica the same questions. First it
//! asks for the root hashes. While they differ, it asks for the hashes of smaller ranges. Then it
//! merges the records of the keys that differ, in both directions.
//!
//! A replica that has lost state, or is being bootstrapped, also gets the other replica's
//! tombstones. At the end, it *adopts* the dots (write ids) that the other replica had seen when
//! the exchange began: it rejects delayed copies of their values from then on. This is safe because
//! it has merged every value that was live there.
//!
//! A replica that has all its data adopts no dots (rule R3). Suppose that it did, and that the
//! other replica had lost a value without noticing. The other replica has still seen the value's
//! dot, so this one would adopt it. Then both would reject every copy of the value.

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
use crate::anti_entropy::stream::{StreamState, is_missing_many};
use crate::api::Event;
use crate::context::NodeContext;
use crate::context::pending_requests::RequestPurpose;
use crate::logging::{Cause, log_debug, log_failure};
use crate::replica::encoded;
use crate::replica::merkle::trees::TreeDiff;
use crate::replica::prefetch::Prefetch;
use crate::replica::rows::prefetch;
use crate::small_map::SmallMap;
use crate::time::Time;

/// The most ranges in one request. For each range, the response has up to 256 hashes or 64 keys. In
/// total, these are about 80 KB of hashes, or 1 MB of keys if all have the maximum length.
const BATCH_RANGES_MAX: usize = 16;
/// The most leaves that one request reads, in slices. Its last range may exceed this. So the
/// response comes in time, however large the vnode is.
const PARTS_SLICES_MAX: usize = 4;
/// The most keys in a page of tombstones. Each side reads their records in one step.
pub(crate) const TOMBSTONES_PER_PAGE: usize = 64;
/// The most bytes of records in one message. A single record may be larger.
const BATCH_BYTES_MAX: usize = 256 * 1024;
/// An exchange is interrupted if this many keys of dropped buckets differ. One replica has then
/// purged the vnode, and the other has not. Purging these keys costs much less than listing them.
const DROPPED_KEYS_MAX: usize = 256;
/// Replicas that were not equal for this long do list such keys. A purge may have failed on corrupt
/// data, and must not stop their exchanges permanently.
const PURGE_AWAITED_MAX: Duration = Duration::from_secs(3600);

/// An exchange under way. A node has at most one for each vnode.
#[derive(Debug)]
pub(crate) struct Exchange {
    pub(crate) vnode: VnodeId,
    pub(crate) peer: NodeId,
    pub(crate) began: Time,
    pub(crate) step: ExchangePhase,
    /// The response of each side in this step.
    responses: SmallMap<NodeId, MaintenanceReply>,
    /// Whether this node adopts the dots that the other replica had seen, because the vnode
    /// recovers or is being bootstrapped.
    pub(crate) adopts: bool,
    /// The dots that the other replica had seen when the exchange began, if this node adopts them,
    /// or needs them to forget residual tombstones.
    pub(crate) seen: Option<DotSet>,
    /// Whether the vnode is linearizable, and the other replica was intact when the exchange began.
    is_peer_intact: bool,
    pub(crate) ranges: Vec<Range>,
    pub(crate) keys: BTreeSet<(BucketId, Bytes)>,
    /// How many of the keys that differed belong to dropped buckets.
    dropped_keys: usize,
    /// Whether the exchange has asked for tombstones.
    tombstones_requested: bool,
    /// Where to continue with the other replica's tombstones. `None` if there are no more.
    tombstones_from: Option<Bytes>,
    /// Tombstones of keys whose whole records must be merged first.
    pub(crate) removed: BTreeMap<(BucketId, Bytes), DotSet>,
    /// Whether this node hands over the vnode, and ignores what the other replica returns.
    pub(crate) is_final_sync: bool,
    /// In a final sync: where to continue with the tombstones of this node, if there are more.
    pub(crate) unsent_tombstones: Option<Vec<u8>>,
    /// Whether the exchange must be repeated, because some records are not equal afterwards. This
    /// happens if a record could not be read. It also happens if this vnode has lost state, and the
    /// other replica rejected some of its values. Those may have been deleted since, and are
    /// checked first (rule R3).
    pub(crate) must_repeat: bool,
    /// Whether a repair on demand waits for this exchange.
    pub(crate) demanded: bool,
    /// Whether an overloaded node may defer it. See `routine`.
    pub(crate) is_routine: bool,
    /// The cost of the exchange so far.
    pub(crate) cost: RepairSummary,
    /// The part of the byte budget that is reserved for the awaited response, as the time in which
    /// the budget recovers from it.
    pub(crate) reserved: Duration,
    /// How much this response counts for the limit of the responses that are awaited from the peer.
    pub(crate) awaited: Duration,
    /// Whether the exchange has brought anything that this node did not have.
    pub(crate) learned: bool,
    /// The stream that the exchange waits for.
    pub(crate) stream: Option<StreamState>,
    /// Whether the exchange has asked for a stream. It does so only once.
    pub(crate) has_tried_stream: bool,
    /// Whether the rows of the next step are cached.
    pub(crate) prefetch: Prefetch,
}

#[derive(Debug)]
pub(crate) enum ExchangePhase {
    /// Both replicas send the root hashes of their trees.
    Root,
    /// Both replicas send the hashes or the keys in these ranges.
    Parts(Vec<Range>),
    /// The exchange waits for the byte budget before it sends records. No request is under way.
    AwaitsBudget,
    /// The exchange waits for the disk before its next step. No request is under way.
    Prefetch,
    /// The other replica merges these records into its own, and returns the results.
    Reconcile(Vec<KeyRecord>),
    /// This replica merges the results. For each key: the record that was sent, and the record that
    /// came back.
    Merge(VecDeque<(KeyRecord, Bytes)>),
    /// The exchange gets the other replica's tombstones that are not garbage-collected yet. A
    /// replica that adopts the other replica's dots must know these tombstones too.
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

impl Exchange {
    pub(crate) fn new(vnode: VnodeId, peer: NodeId, began: Time) -> Exchange {
        Exchange {
            vnode,
            peer,
            began,
            step: ExchangePhase::Root,
            responses: SmallMap::new(),
            adopts: false,
            seen: None,
            is_peer_intact: false,
            ranges: Vec::new(),
            keys: BTreeSet::new(),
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
            awaited: Duration::ZERO,
            learned: false,
            stream: None,
            has_tried_stream: false,
            prefetch: Prefetch::default(),
        }
    }

    /// Takes the ranges for the next request: the last ones, and at least one.
    fn next_ranges(&mut self, cx: &NodeContext) -> Vec<Range> {
        let leaves_max = (PARTS_SLICES_MAX * cx.config.limits.slice_units) as u64;
        let mut leaves = 0;
        let last = self.ranges.iter().rev().take(BATCH_RANGES_MAX);
        let taken = last.take_while(|range| {
            let has_capacity = leaves <= leaves_max;
            leaves += cx.replica.leaves_to_read(self.vnode, **range);
            has_capacity
        });
        let at = self.ranges.len() - taken.count();
        self.ranges.split_off(at)
    }
}

impl AntiEntropy {
    /// Interrupts the exchange of this vnode, because one side will not respond.
    pub(crate) fn on_exchange_failure(
        &mut self,
        cx: &mut NodeContext,
        vnode: VnodeId,
        cause: Cause,
    ) {
        if let Some(mut exchange) = self.in_progress.remove(&vnode) {
            self.release(&mut exchange);
            self.interrupt(cx, &exchange, cause);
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
        self.release(&mut exchange);
        if from != cx.config.me {
            let bytes = reply.bytes();
            exchange.cost.bytes += bytes;
            self.pay(cx, Some(&exchange), bytes);
        }
        exchange.responses.insert(from, reply);
        let needed = match exchange.step {
            ExchangePhase::Root | ExchangePhase::Parts(_) => 2,
            _ => 1,
        };
        if exchange.responses.len() < needed {
            self.keep(exchange);
            return;
        }
        let mut responses = std::mem::take(&mut exchange.responses);
        let (mine, theirs) = (
            responses.remove(&cx.config.me),
            responses.remove(&exchange.peer),
        );
        let step = std::mem::replace(&mut exchange.step, ExchangePhase::Root);
        let goes_on = match (step, mine, theirs) {
            (
                ExchangePhase::Root,
                Some(MaintenanceReply::Root(mine, ..)),
                Some(MaintenanceReply::Root(theirs, seen, acceptor)),
            ) => match seen.map(|seen| DotSet::decode(&seen)) {
                Some(Err(_)) => false,
                seen => {
                    if let Some(acceptor) = acceptor {
                        exchange.is_peer_intact = acceptor.is_intact;
                        let merged = cx.replica.merge_acceptor_row(vnode, &acceptor.row);
                        exchange.must_repeat |= merged.is_err();
                    }
                    exchange.seen = seen.and_then(Result::ok);
                    let seen = exchange.seen.clone();
                    if let Some(seen) = seen.filter(|_| exchange.adopts) {
                        cx.replica.set_peer_seen(vnode, Some(seen));
                    }
                    if mine != theirs {
                        exchange.ranges.push(Range::ALL);
                    }
                    if mine != theirs && exchange.adopts {
                        exchange.try_stream(cx);
                    }
                    if exchange.stream.is_none() {
                        cx.replica.mark_filled(vnode);
                    }
                    true
                }
            },
            (
                ExchangePhase::Parts(ranges),
                Some(MaintenanceReply::Parts(mine)),
                Some(MaintenanceReply::Parts(theirs)),
            ) => compare(&mut exchange, &ranges, &mine, &theirs),
            (ExchangePhase::Reconcile(sent), _, Some(MaintenanceReply::Records(records))) => {
                if records.len() <= sent.len() {
                    self.note_records(&sent, &records);
                    // Large records come back in several responses, so the rest of the keys is sent
                    // again. An empty response means that the other replica's record of the first
                    // key is corrupt. Skip that key until it is repaired.
                    exchange.must_repeat |= records.is_empty();
                    let rest = sent.iter().skip(records.len().max(1));
                    exchange
                        .keys
                        .extend(rest.map(|r| (r.bucket, r.key.clone())));
                    if exchange.is_final_sync {
                        exchange.cost.keys += records.len() as u64;
                        return self.take_next_step(cx, exchange);
                    }
                    if is_missing_many(&sent) {
                        exchange.try_stream(cx);
                    }
                    let pairs = sent.into_iter().zip(records);
                    let returned = pairs.map(|(sent, record)| {
                        let record = record.unwrap_or_else(|| sent.record.clone());
                        (sent, record)
                    });
                    return self.merge_soon(cx, exchange, ExchangePhase::Merge(returned.collect()));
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
                    self.merge_soon(cx, exchange, ExchangePhase::CompareTombstones(tombstones))
                };
            }
            (
                ExchangePhase::SendTombstones(sent),
                _,
                Some(MaintenanceReply::TombstonesConfirmed(confirmed)),
            ) => exchange.add_unconfirmed(&sent, &confirmed),
            (ExchangePhase::Page, _, Some(MaintenanceReply::Stream(page))) => {
                return self.on_page(cx, exchange, page);
            }
            _ => false,
        };
        if !goes_on {
            return self.interrupt(cx, &exchange, Cause::abnormal("invalid reply"));
        }
        self.take_next_step(cx, exchange);
    }

    /// Takes the next step of the exchange, or ends it.
    pub(crate) fn take_next_step(&mut self, cx: &mut NodeContext, mut exchange: Exchange) {
        let now = cx.now;
        let (me, vnode, peer) = (cx.config.me, exchange.vnode, exchange.peer);
        if cx.is_paused(vnode) {
            return self.interrupt(cx, &exchange, Cause::expected("vnode is paused"));
        }
        exchange.is_routine =
            exchange.is_routine && self.routine.contains((vnode, peer)) && !cx.may_be_behind(vnode);
        if let Some(stream) = exchange.stream.take() {
            return self.continue_stream(cx, exchange, stream);
        }
        let enough = exchange.keys.len() >= MAINTENANCE_KEYS_MAX;
        if !exchange.ranges.is_empty() && !enough {
            let ranges = exchange.next_ranges(cx);
            let request = TreeRangesRequest {
                vnode,
                ranges: ranges.iter().map(|r| (r.first(), r.depth())).collect(),
                is_routine: exchange.is_routine,
            };
            exchange.step = ExchangePhase::Parts(ranges);
            self.keep(exchange);
            for node in [me, peer] {
                let request = MaintenanceRequest::Parts(request.clone());
                self.send_exchange_request(cx, vnode, node, request);
            }
            return;
        }
        if !exchange.keys.is_empty() && !self.has_budget(now, peer) {
            // Rows that are cached now may be evicted before the budget allows the step.
            (exchange.step, exchange.prefetch) = (ExchangePhase::AwaitsBudget, Prefetch::default());
            return self.keep(exchange);
        }
        let next = exchange.keys.iter().take(MAINTENANCE_KEYS_MAX);
        let wanted = || {
            prefetch::prefetch_targets(
                cx.replica
                    .rows_of(vnode, next.map(|(bucket, key)| (*bucket, &key[..]))),
            )
        };
        if !exchange.keys.is_empty() && !exchange.prefetch.may_run(&cx.replica, (), wanted) {
            exchange.step = ExchangePhase::Prefetch;
            return self.keep(exchange);
        }
        let mut records = Vec::new();
        let mut bytes = 0;
        while let Some((bucket, key)) = exchange.keys.pop_first() {
            if cx.buckets.is_unknown_generation(bucket) {
                // This node does not know this generation of the bucket. The other replica has data
                // of it, so it also has the bucket's entry.
                cx.request_bucket_table(peer);
                return self.interrupt(cx, &exchange, Cause::expected("bucket table is outdated"));
            }
            if !cx.may_touch(bucket, vnode.keyspace) {
                exchange.dropped_keys += 1;
                let equal_at = cx.last_equal_at.get(&(vnode, peer)).copied();
                let may_wait = now.since(equal_at.unwrap_or_default()) < PURGE_AWAITED_MAX;
                if exchange.dropped_keys >= DROPPED_KEYS_MAX && may_wait {
                    let cause = Cause::expected("waiting for the purge of a dropped bucket");
                    return self.interrupt(cx, &exchange, cause);
                }
                continue;
            }
            let Ok(record) = cx.replica.load_record(vnode, bucket, &key) else {
                // A corrupt record is now marked as corrupt, and will be repaired.
                exchange.must_repeat = true;
                continue;
            };
            if exchange.is_final_sync && record.is_empty() {
                continue;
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
                records: records.clone(),
                is_routine: exchange.is_routine,
            });
            // Reserve budget for the response, too.
            let returned = self.expected_bytes(&records);
            exchange.step = ExchangePhase::Reconcile(records);
            self.reserve(cx, &mut exchange, returned);
            self.keep(exchange);
            self.send_exchange_request(cx, vnode, peer, request);
            return;
        }
        if !exchange.ranges.is_empty() {
            return self.take_next_step(cx, exchange);
        }
        if exchange.tombstones_requested {
            return match exchange.tombstones_from.take() {
                Some(from) => self.request_tombstones(cx, exchange, Some(from)),
                None => self.finish_exchange(cx, exchange),
            };
        }
        // Get the tombstones if this vnode adopts dots, or if it is bootstrapped for a new layout.
        // In the second case, the other replica may leave the layout. The replicas that stay must
        // know its deletes, or they could not vote for them.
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
        let (vnode, peer) = (exchange.vnode, exchange.peer);
        exchange.step = ExchangePhase::Tombstones;
        exchange.tombstones_requested = true;
        self.keep(exchange);
        let request = MaintenanceRequest::Tombstones(TombstonesRequest { vnode, from });
        self.send_exchange_request(cx, vnode, peer, request);
    }

    /// Continues the exchanges whose rows are cached now.
    pub(crate) fn on_prefetched(&mut self, cx: &mut NodeContext) {
        let ready = self.in_progress.values().filter(|exchange| {
            matches!(exchange.step, ExchangePhase::Prefetch) && !exchange.prefetch.is_waiting()
        });
        for vnode in Vec::from_iter(ready.map(|exchange| exchange.vnode)) {
            let Some(mut exchange) = self.in_progress.remove(&vnode) else {
                continue;
            };
            exchange.step = ExchangePhase::Root;
            self.take_next_step(cx, exchange);
        }
    }

    /// Handles the other replica's tombstones. If a tombstone would change what this replica shows,
    /// the whole record is merged first. So this replica gets the value that replaced the removed
    /// one before the tombstone.
    pub(super) fn take_tombstones(
        &mut self,
        cx: &mut NodeContext,
        exchange: &mut Exchange,
        tombstones: Vec<KeyTombstones>,
    ) -> Result<(), Cause> {
        let vnode = exchange.vnode;
        for entry in tombstones {
            let (bucket, key) = (entry.bucket, entry.key);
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
                .would_change_responses(vnode, bucket, &key, &record, &removed);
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

    /// Ends the exchange after everything that differed was merged.
    pub(crate) fn complete(&mut self, cx: &mut NodeContext, exchange: Exchange) {
        let Exchange { vnode, peer, .. } = exchange;
        cx.replica.set_peer_seen(vnode, None);
        if exchange.must_repeat {
            let cause = Cause::expected("records are unreadable or await a missing-value check");
            return self.interrupt(cx, &exchange, cause);
        }
        if exchange.is_final_sync {
            self.final_syncs.remove(&(vnode, peer));
            return self.end_completed(cx, &exchange);
        }
        if let Some(seen) = &exchange.seen {
            let done = if exchange.adopts {
                cx.replica.adopt(vnode, seen)
            } else {
                let mut others = cx.primaries(vnode);
                others.retain(|node| *node != cx.config.me);
                cx.replica.note_equal_to(vnode, peer, seen, &others)
            };
            if let Err(rejection) = done {
                return self.interrupt(cx, &exchange, rejection.into());
            }
        }
        if exchange.is_peer_intact {
            cx.exchanged_with_intact
                .insert((vnode, peer), exchange.began);
        }
        cx.count_exchange(vnode, peer);
        // Otherwise a later stream would begin in the middle.
        if cx.replica.is_complete(vnode) && cx.replica.stream_position(vnode).is_some() {
            let _ = cx.replica.end_stream(vnode);
        }
        if exchange.learned {
            self.propagate_to_region(cx, vnode, peer);
        }
        self.end_completed(cx, &exchange);
    }

    fn end_completed(&mut self, cx: &mut NodeContext, exchange: &Exchange) {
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
        self.exchange_ended(cx, exchange, cost);
    }

    /// Ends an exchange that cannot be finished, and queues it for a retry.
    pub(crate) fn interrupt(&mut self, cx: &mut NodeContext, exchange: &Exchange, cause: Cause) {
        let now = cx.now;
        let Exchange { vnode, peer, .. } = *exchange;
        cx.forget_requests(&RequestPurpose::Exchange(vnode));
        cx.replica.set_peer_seen(vnode, None);
        cx.emit(Event::ExchangeInterrupted);
        log_failure!(
            cx,
            cause,
            "exchange aborted",
            vnode = cx.vnode_name(vnode),
            peer = cx.name_of(peer)
        );
        // A repair on request may name replicas of a retired layout. They would reject each retry.
        if cx.is_replica(vnode) && cx.primaries(vnode).contains(&peer) {
            self.queue_retry(now, (vnode, peer));
        }
        let cost = RepairSummary {
            aborted: 1,
            ..exchange.cost.clone()
        };
        self.exchange_ended(cx, exchange, cost);
    }
}

fn compare(
    exchange: &mut Exchange,
    ranges: &[Range],
    mine: &[RangeSummary],
    theirs: &[RangeSummary],
) -> bool {
    if mine.len() != ranges.len() || theirs.len() != ranges.len() {
        return false;
    }
    let mut differing = TreeDiff::default();
    for (range, (mine, theirs)) in ranges.iter().zip(mine.iter().zip(theirs)) {
        differing.note(*range, mine, theirs);
    }
    exchange.ranges.extend(differing.ranges);
    exchange.keys.extend(differing.keys);
    true
}
