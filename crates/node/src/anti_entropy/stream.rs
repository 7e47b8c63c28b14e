//! Bulk streaming, as in Cassandra's bootstrap: a vnode that lacks much data gets the records of
//! another replica by a sequential scan. This needs no Merkle tree, no random read at the sender,
//! and few commits. This is the receiving side; [`super::stream_sender`] has the other.
//!
//! An anti-entropy exchange pauses for a stream, and restarts afterwards. A bootstrapping or
//! recovering vnode requests one as soon as the roots differ, and any other vnode once its exchange
//! finds that many keys differ. There are two kinds:
//!
//! - A *full* stream has all records. The peer agrees if it has more than twice as many keys.
//! - An *incremental* stream has only records with values that the vnode has not seen. A complete
//!   vnode requests it by sending its seen dots. The peer agrees if these lack many of its dots.
//!
//! If a request with dots also qualifies for a full stream, the sender still skips seen records,
//! but the receiver reports the progress and stores its position.
//!
//! *Invariant:* a stream only merges whole records. It does not copy the sender's vector clock, and
//! does not count as an exchange (rules R2 and R4). It may therefore miss keys that are written
//! behind its cursor, are corrupt, or exist only on another sender. Later exchanges find these.
//!
//! *Invariant (R6, R11):* a stream contains only the current generations of the buckets in the
//! vnode's keyspace, because the partition also holds buckets that must not leave their regions.
//!
//! An index from dots to keys would spare an incremental stream its scan, but add a row to every
//! write. A stream fills the dot clock out of order, so after an interruption the clock may be too
//! large to send. An exchange then transfers the rest.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_causal::DotSet;
use quorate_merkle::position;
use quorate_protocol::{
    MaintenanceRequest, ReconcileRequest, RootRequest, StreamPage, StreamRequest,
    TreeRangesRequest, VnodeId,
};

use crate::anti_entropy::AntiEntropy;
use crate::anti_entropy::exchange::{Exchange, ExchangePhase, StreamState};
use crate::api::Event;
use crate::context::NodeContext;
use crate::context::jobs::Job;
use crate::logging::Cause;
use crate::replica::rows::disk_order::PAGE_BYTES_MAX;
use crate::replica::rows::prefetch::KeyIterator;
use crate::replica::units::cost;
use crate::time::Time;

/// The cost of merging a streamed key, in work units. The bytes of its record cost extra.
const KEY_UNITS: usize = 5;
/// An incremental stream is used if at least one key in this many differs. Skipping that many small
/// records costs less than an exchange spends on one key.
const SCANNED_PER_MISSED_KEY_MAX: u64 = 32;
/// The maximum number of intervals in the dots of an incremental stream. Each page request repeats
/// them. A hole takes about 4 bytes, and an actor about 20.
const SEEN_INTERVALS_MAX: usize = 4_096;

impl StreamState {
    /// Whether the sender has agreed to stream.
    fn has_begun(&self) -> bool {
        self.keys_min == 0
    }

    /// Returns the keys that the next time slice can merge with a budget of `units` work units.
    pub(crate) fn next_keys(&self, units: usize) -> impl KeyIterator<'_> {
        self.records
            .iter()
            .take(units.div_ceil(KEY_UNITS + 1))
            .map(|record| (record.bucket, &record.key[..]))
    }
}

/// Statistics of all incoming streams, accumulated since the first local vnode began waiting for a
/// stream.
#[derive(Debug, Default)]
pub(crate) struct StreamingStats {
    streams: u64,
    /// The sum of the senders' key counts.
    sender_keys: u64,
    merged_keys: u64,
}

/// Whether `missed` writes among `keys` keys are transferred more cheaply by a scan of all these
/// keys than by an exchange.
pub(super) fn is_worth_scanning(cx: &NodeContext, missed: u64, keys: u64) -> bool {
    missed >= cx.config.limits.stream_missed_keys_min as u64
        && missed >= keys / SCANNED_PER_MISSED_KEY_MAX
}

/// Returns a copy of the dots that a vnode has seen, if they are loaded and small enough to send.
pub(super) fn seen_dots_if_small(cx: &NodeContext, vnode: VnodeId) -> Option<DotSet> {
    cx.replica
        .vnodes
        .seen_dots_within(vnode, SEEN_INTERVALS_MAX)
}

impl Exchange {
    /// Whether the exchange is waiting for a stream page from a peer in this region.
    pub(crate) fn is_streaming_within_region(&self, cx: &NodeContext) -> bool {
        matches!(self.step, ExchangePhase::Page) && cx.is_in_own_region(self.peer)
    }

    /// Whether the divergent keys that are listed so far suggest that a stream is worth its scan.
    ///
    /// Keys are spread evenly over the positions of the Merkle tree, which the exchange lists in
    /// order. So the divergent keys are compared with the number of keys in the interval that they
    /// span.
    pub(super) fn has_many_divergent_keys(&self, cx: &NodeContext) -> bool {
        let positions: Vec<u64> = self
            .keys
            .iter()
            .filter(|(bucket, _)| cx.is_accessible(*bucket, self.vnode.keyspace))
            .map(|(bucket, key)| position(&bucket.0, key))
            .collect();
        let (Some(first), Some(last)) = (positions.iter().min(), positions.iter().max()) else {
            return false;
        };
        let span = u128::from(last - first);
        let keys_in_span =
            (u128::from(cx.replica.vnodes.key_count(self.vnode)) * span) >> u64::BITS;
        is_worth_scanning(cx, positions.len() as u64, keys_in_span as u64)
    }

    /// Returns the encoded seen dots, or `None` if this exchange must not send them.
    fn dots_for_stream(&self, cx: &NodeContext) -> Option<Bytes> {
        // An incomplete vnode may have lost values whose dots it has seen. A peer may reject a
        // request with dots, which would fail an on-demand repair.
        if self.adopts || self.demanded || cx.replica.disk.is_full() {
            return None;
        }
        seen_dots_if_small(cx, self.vnode).map(|dots| dots.encode())
    }

    /// Makes the next step a stream request, unless the exchange has already made one.
    pub(crate) fn try_stream(&mut self, cx: &mut NodeContext) {
        if self.has_tried_stream || self.is_final_sync {
            return;
        }
        self.has_tried_stream = true;
        // Streams have their own pool of permits.
        self.release_permit();
        cx.replica.vnodes.set_peer_seen(self.vnode, None);
        let position = cx.replica.disk.stream_position(self.vnode);
        // A new stream requires a sender with more than twice the local key count. A resumed stream
        // requires only more keys, because it may have transferred over half of them.
        let factor = if position.is_some() { 1 } else { 2 };
        self.stream = Some(StreamState {
            next: Some(position.unwrap_or_default()),
            keys_min: factor * cx.replica.vnodes.key_count(self.vnode) + 1,
            seen: None,
            is_incremental: false,
            sender_keys: 0,
            records: VecDeque::new(),
        });
    }
}

impl AntiEntropy {
    /// Whether to reject a peer's anti-entropy request because the vnode is being filled by a
    /// full stream. The exchange would transfer the same keys as the stream.
    pub(crate) fn should_reject_during_stream(
        &self,
        cx: &NodeContext,
        request: &MaintenanceRequest,
    ) -> bool {
        let (vnode, is_busy) = match request {
            MaintenanceRequest::Parts(TreeRangesRequest { vnode, .. })
            | MaintenanceRequest::Reconcile(ReconcileRequest { vnode, .. }) => {
                (*vnode, self.awaits_full_stream(cx, *vnode))
            }
            // Reject a request for the seen dots during a stream, when the dot clock has a gap for
            // most keys and the response would be large. Do not reject it before the stream begins,
            // because two vnodes that both await a stream would then wait for each other.
            MaintenanceRequest::Root(RootRequest {
                vnode, seen: true, ..
            }) => (*vnode, self.is_receiving_full_stream(*vnode)),
            _ => return false,
        };
        // A bootstrapping vnode never rejects, because an operator may pause its bootstrap, and the
        // requester is always a recovering replica that must not wait. Nor does a node with a
        // nearly full disk, because its stream may never end.
        is_busy && !cx.is_bootstrapping(vnode) && !cx.replica.disk.is_full()
    }

    /// Whether a local vnode is receiving a full stream, or is about to request one.
    pub(super) fn awaits_full_stream(&self, cx: &NodeContext, vnode: VnodeId) -> bool {
        cx.replica.vnodes.needs_stream(vnode) || self.is_receiving_full_stream(vnode)
    }

    /// Returns the stream to this vnode, if a peer has agreed to one.
    fn incoming_stream(&self, vnode: VnodeId) -> Option<&StreamState> {
        let stream = self.in_progress.get(&vnode)?.stream.as_ref()?;
        stream.has_begun().then_some(stream)
    }

    fn is_receiving_full_stream(&self, vnode: VnodeId) -> bool {
        self.incoming_stream(vnode)
            .is_some_and(|stream| !stream.is_incremental)
    }

    pub(super) fn is_receiving_incremental_stream(&self, vnode: VnodeId) -> bool {
        self.incoming_stream(vnode)
            .is_some_and(|stream| stream.is_incremental)
    }

    /// Returns the number of keys streamed so far, and an estimate of those remaining. A vnode
    /// whose stream has yet to start is assumed to be of average size. Returns `None` if no vnode
    /// is waiting, or if no stream has begun.
    pub(crate) fn streaming_progress(&mut self, cx: &NodeContext) -> Option<(u64, u64)> {
        let mut waiting = cx.vnodes_in_use();
        waiting.retain(|vnode| self.awaits_full_stream(cx, *vnode));
        if waiting.is_empty() {
            self.copied = StreamingStats::default();
        }
        let average = self.copied.sender_keys.checked_div(self.copied.streams)?;
        let mut remaining: u64 = 0;
        for vnode in waiting {
            let sender_keys = self
                .in_progress
                .get(&vnode)
                .and_then(|exchange| exchange.stream.as_ref())
                .map(|stream| stream.sender_keys)
                .filter(|keys| *keys > 0)
                .unwrap_or(average);
            remaining += sender_keys.saturating_sub(cx.replica.vnodes.key_count(vnode));
        }
        Some((self.copied.merged_keys, remaining.max(1)))
    }

    /// Requests the next page, or restarts the exchange after the last one.
    pub(crate) fn continue_stream(
        &mut self,
        cx: &mut NodeContext,
        mut exchange: Exchange,
        mut stream: StreamState,
    ) {
        let vnode = exchange.vnode;
        let peer = exchange.peer;
        let Some(from) = stream.next.clone() else {
            return match cx.replica.disk.end_stream(vnode) {
                Ok(()) => self.restart_after_stream(cx, exchange),
                Err(rejection) => self.interrupt_exchange(cx, &exchange, rejection.into()),
            };
        };
        if !self.has_budget(cx.now, peer) {
            exchange.stream = Some(stream);
            exchange.step = ExchangePhase::AwaitsBudget;
            return self.store_exchange(exchange);
        }
        if !stream.has_begun() {
            // Copy the dots after the wait for budget. Otherwise the peer would count the writes
            // that arrived meanwhile as missed.
            stream.seen = exchange.dots_for_stream(cx);
        }
        let request = MaintenanceRequest::Stream(StreamRequest {
            vnode,
            from,
            keys_min: stream.keys_min,
            seen: stream.seen.clone(),
        });
        // Reserve budget only if a page is likely. A recovering vnode requests a full stream in
        // every exchange, and is usually declined.
        let expects_page = stream.has_begun() || stream.seen.is_some();
        exchange.stream = Some(stream);
        exchange.step = ExchangePhase::Page;
        if expects_page {
            self.reserve_budget(cx, &mut exchange, PAGE_BYTES_MAX as u64);
        }
        self.store_exchange(exchange);
        self.send_exchange_request(cx, vnode, peer, request);
    }

    /// Discards the exchange's progress, and compares the roots again.
    fn restart_after_stream(&mut self, cx: &mut NodeContext, old: Exchange) {
        cx.replica.vnodes.mark_stream_done(old.vnode);
        let mut exchange = Exchange::new(old.vnode, old.peer, cx.now);
        exchange.has_tried_stream = true;
        exchange.demanded = old.demanded;
        exchange.is_routine = old.is_routine && !old.learned;
        exchange.cost = old.cost;
        exchange.learned = old.learned;
        self.send_first_request(cx, exchange, false);
    }

    /// Handles the response to a page request. `page` is `None` if the peer declines to stream.
    pub(crate) fn on_page(
        &mut self,
        cx: &mut NodeContext,
        mut exchange: Exchange,
        page: Option<StreamPage>,
    ) {
        let (Some(page), Some(mut stream)) = (page, exchange.stream.take()) else {
            return self.restart_after_stream(cx, exchange);
        };
        cx.health.slowness.record_load(cx.now);
        let vnode = exchange.vnode;
        let records = page.records;
        if records
            .iter()
            .any(|record| cx.buckets.is_unknown_generation(record.bucket))
        {
            cx.request_bucket_table(exchange.peer);
            return self.interrupt_exchange(
                cx,
                &exchange,
                Cause::expected("bucket table is outdated"),
            );
        }
        // Reject duplicate keys, because a merge does not see earlier records of its own commit.
        let from = stream.next.as_ref();
        if !records.is_sorted_by(|a, b| (a.bucket, &a.key) < (b.bucket, &b.key))
            || page.next.as_ref().is_some_and(|next| Some(next) <= from)
        {
            return self.interrupt_exchange(
                cx,
                &exchange,
                Cause::abnormal("stream page is out of order"),
            );
        }
        if let Err(rejection) = cx.add_job(None, Time(u64::MAX), Job::MergePage(vnode)) {
            return self.interrupt_exchange(cx, &exchange, rejection.into());
        }
        stream.sender_keys = page.keys.min(u32::MAX.into());
        if !stream.has_begun() {
            stream.is_incremental = stream.seen.is_some() && page.keys < stream.keys_min;
            if stream.is_incremental {
                cx.emit(Event::IncrementalStreamStarted);
            } else {
                self.copied.streams += 1;
                self.copied.sender_keys += stream.sender_keys;
            }
        }
        stream.next = page.next;
        stream.keys_min = 0;
        stream.records = records.into();
        exchange.stream = Some(stream);
        exchange.step = ExchangePhase::MergePage;
        self.store_exchange(exchange);
    }

    /// Merges the page's records for about `units` work units. Returns whether more remain.
    pub(crate) fn merge_page_slice(
        &mut self,
        cx: &mut NodeContext,
        mut exchange: Exchange,
        units: usize,
    ) -> bool {
        let vnode = exchange.vnode;
        let mut units = units.max(1);
        let mut records = Vec::new();
        while units > 0
            && let Some(stream) = &mut exchange.stream
            && let Some(received) = stream.records.pop_front()
        {
            units = units.saturating_sub(KEY_UNITS + cost(&received.record));
            // Skip the records of dropped buckets. The sender may not have learned of the drop.
            if cx.is_accessible(received.bucket, vnode.keyspace) {
                records.push(received);
            }
        }
        // An incremental stream stores no position, or it could be resumed as a full one.
        let is_full = exchange.stream.as_ref().is_some_and(|s| !s.is_incremental);
        if let Err(rejection) = cx.replica.merge_streamed(vnode, &records, is_full) {
            self.interrupt_exchange(cx, &exchange, rejection.into());
            return false;
        }
        exchange.cost.keys += records.len() as u64;
        if is_full {
            self.copied.merged_keys += records.len() as u64;
        }
        exchange.learned |= !records.is_empty();
        if exchange
            .stream
            .as_ref()
            .is_some_and(|s| !s.records.is_empty())
        {
            self.store_exchange(exchange);
            return true;
        }
        cx.emit(Event::PageStreamed);
        exchange.release_permit();
        self.take_next_step(cx, exchange);
        false
    }
}
