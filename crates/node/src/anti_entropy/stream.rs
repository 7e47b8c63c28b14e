//! Bulk streaming, as in Cassandra's bootstrap: a vnode that lacks most data gets the records of
//! another replica by a sequential scan. This needs no Merkle tree, no random read at the sender,
//! and few commits.
//!
//! An anti-entropy exchange pauses for a stream. A bootstrapping or recovering vnode requests one
//! as soon as the roots differ, and so does any vnode whose exchange yields mostly keys that it
//! lacks. The peer agrees if it has more than twice as many keys. The exchange restarts afterwards.
//!
//! *Invariant:* a stream only merges whole records. It does not copy the sender's vector clock, and
//! does not count as an exchange (rules R2 and R4). It may therefore miss keys that are written
//! behind its cursor, are corrupt, or exist only on another sender. Later exchanges find these.
//!
//! *Invariant (R6, R11):* a stream contains only the current generations of the buckets in the
//! vnode's keyspace, because the partition also holds buckets that must not leave their regions.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_protocol::{
    MaintenanceReply, MaintenanceRequest, ReconcileRequest, ReplicaReply, RootRequest, StreamPage,
    StreamRequest, TreeRangesRequest, VnodeId,
};

use crate::anti_entropy::AntiEntropy;
use crate::anti_entropy::exchange::{Exchange, ExchangePhase, StreamState};
use crate::api::Event;
use crate::context::NodeContext;
use crate::context::jobs::Job;
use crate::logging::Cause;
use crate::replica::rows::disk_order::PAGE_BYTES_MAX;
use crate::replica::rows::prefetch::KeyIterator;
use crate::replica::units::{cost, rejected};
use crate::replica::unreadable;
use crate::time::Time;

/// The cost of merging a streamed key, in work units. The bytes of its record cost extra.
const KEY_UNITS: usize = 5;

impl StreamState {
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

/// Returns the local key count of a vnode, or 0 if it is unknown.
fn local_key_count(cx: &NodeContext, vnode: VnodeId) -> u64 {
    cx.replica
        .vnodes
        .hashes(vnode)
        .map_or(0, |sums| sums.tree.count())
}

impl Exchange {
    /// Whether the exchange is waiting for a stream page from a peer in this region.
    pub(crate) fn is_streaming_within_region(&self, cx: &NodeContext) -> bool {
        matches!(self.step, ExchangePhase::Page) && cx.is_in_own_region(self.peer)
    }

    /// Makes the next step a stream request, unless the exchange has already made one.
    pub(crate) fn try_stream(&mut self, cx: &mut NodeContext) {
        if self.has_tried_stream || self.is_final_sync {
            return;
        }
        self.has_tried_stream = true;
        cx.replica.vnodes.set_peer_seen(self.vnode, None);
        let position = cx.replica.disk.stream_position(self.vnode);
        // A new stream requires a sender with more than twice the local key count. A resumed stream
        // requires only more keys, because it may have transferred over half of them.
        let factor = if position.is_some() { 1 } else { 2 };
        self.stream = Some(StreamState {
            next: Some(position.unwrap_or_default()),
            keys_min: factor * local_key_count(cx, self.vnode) + 1,
            sender_keys: 0,
            records: VecDeque::new(),
        });
    }
}

impl AntiEntropy {
    /// Whether to reject a peer's anti-entropy request because the vnode is being filled by a
    /// stream. The exchange would transfer the same keys as the stream.
    pub(crate) fn should_reject_during_stream(
        &self,
        cx: &NodeContext,
        request: &MaintenanceRequest,
    ) -> bool {
        let (vnode, is_busy) = match request {
            MaintenanceRequest::Parts(TreeRangesRequest { vnode, .. })
            | MaintenanceRequest::Reconcile(ReconcileRequest { vnode, .. }) => {
                (*vnode, self.awaits_stream(cx, *vnode))
            }
            // Reject a request for the seen dots during a stream, when the dot clock has a gap for
            // most keys and the response would be large. Do not reject it before the stream begins,
            // because two vnodes that both await a stream would then wait for each other.
            MaintenanceRequest::Root(RootRequest {
                vnode, seen: true, ..
            }) => (*vnode, self.is_streaming(*vnode)),
            _ => return false,
        };
        // A bootstrapping vnode never rejects, because an operator may pause its bootstrap, and the
        // requester is always a recovering replica that must not wait. Nor does a node with a
        // nearly full disk, because its stream may never end.
        is_busy && !cx.is_bootstrapping(vnode) && !cx.replica.disk.is_full()
    }

    /// Whether a local vnode is receiving a stream, or is about to request one.
    fn awaits_stream(&self, cx: &NodeContext, vnode: VnodeId) -> bool {
        cx.replica.vnodes.needs_stream(vnode) || self.is_streaming(vnode)
    }

    /// Whether a peer has agreed to stream to this vnode.
    fn is_streaming(&self, vnode: VnodeId) -> bool {
        let stream = self.in_progress.get(&vnode).and_then(|e| e.stream.as_ref());
        stream.is_some_and(|stream| stream.keys_min == 0)
    }

    /// Returns the number of keys streamed so far, and an estimate of those remaining. A vnode
    /// whose stream has yet to start is assumed to be of average size. Returns `None` if no vnode
    /// is waiting, or if no stream has begun.
    pub(crate) fn streaming_progress(&mut self, cx: &NodeContext) -> Option<(u64, u64)> {
        let mut waiting = cx.vnodes_in_use();
        waiting.retain(|vnode| self.awaits_stream(cx, *vnode));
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
            remaining += sender_keys.saturating_sub(local_key_count(cx, vnode));
        }
        Some((self.copied.merged_keys, remaining.max(1)))
    }

    /// Reads the next page of a stream for another replica.
    pub(crate) fn read_stream_page(
        &self,
        cx: &NodeContext,
        request: &StreamRequest,
        units: usize,
    ) -> ReplicaReply {
        let reply = |page| ReplicaReply::Maintenance(Box::new(MaintenanceReply::Stream(page)));
        let vnode = request.vnode;
        let keys = local_key_count(cx, request.vnode);
        // Decline if this vnode has too few keys. Also decline if it awaits a stream itself,
        // because it would end the outgoing stream too early.
        if keys < request.keys_min || (request.keys_min > 0 && self.awaits_stream(cx, vnode)) {
            return reply(None);
        }
        let is_wanted = |bucket| cx.buckets.generation_keyspace(bucket) == Some(vnode.keyspace);
        let page = cx
            .replica
            .record_page(vnode.partition, &request.from, units, is_wanted);
        let page = match page {
            Ok(page) => page,
            Err(error) => return rejected(unreadable(&error)),
        };
        reply(Some(StreamPage {
            records: page.records,
            next: page.next.map(Bytes::from),
            keys,
        }))
    }

    /// Requests the next page, or restarts the exchange after the last one.
    pub(crate) fn continue_stream(
        &mut self,
        cx: &mut NodeContext,
        mut exchange: Exchange,
        stream: StreamState,
    ) {
        let vnode = exchange.vnode;
        let peer = exchange.peer;
        let Some(from) = stream.next.clone() else {
            return match cx.replica.disk.end_stream(vnode) {
                Ok(()) => self.restart_after_stream(cx, exchange),
                Err(rejection) => self.interrupt_exchange(cx, &exchange, rejection.into()),
            };
        };
        cx.health.slowness.record_load(cx.now);
        let request = MaintenanceRequest::Stream(StreamRequest {
            vnode,
            from,
            keys_min: stream.keys_min,
        });
        let has_begun = stream.keys_min == 0;
        exchange.stream = Some(stream);
        if !self.has_budget(cx.now, peer) {
            exchange.step = ExchangePhase::AwaitsBudget;
            return self.store_exchange(exchange);
        }
        exchange.step = ExchangePhase::Page;
        // Reserve budget for the page, except in the first request, which may be declined.
        if has_begun {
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
        let Some(page) = page else {
            return self.restart_after_stream(cx, exchange);
        };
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
        let from = exchange.stream.as_ref().and_then(|s| s.next.as_ref());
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
        let sender_keys = page.keys.min(u32::MAX.into());
        if exchange.stream.as_ref().is_some_and(|s| s.keys_min > 0) {
            self.copied.streams += 1;
            self.copied.sender_keys += sender_keys;
        }
        exchange.stream = Some(StreamState {
            next: page.next,
            keys_min: 0,
            sender_keys,
            records: records.into(),
        });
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
        if let Err(rejection) = cx.replica.merge_streamed(vnode, &records) {
            self.interrupt_exchange(cx, &exchange, rejection.into());
            return false;
        }
        exchange.cost.keys += records.len() as u64;
        self.copied.merged_keys += records.len() as u64;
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
