//! Bulk streaming, as in Cassandra's bootstrap: a vnode that lacks most data gets the records of
//! another replica by a sequential scan. This needs no Merkle tree, no random read at the sender,
//! and few commits.
//!
//! An anti-entropy exchange pauses for a stream. If the roots differ, a bootstrapping or recovering
//! vnode first asks for a stream. So does any vnode whose exchange brings almost only keys that it
//! lacks. The other replica agrees if it has more than twice as many keys. Afterwards, the exchange
//! begins anew.
//!
//! *Invariant:* a stream only merges whole records. It does not copy the sender's vector clock, and
//! counts as no exchange (rules R2 and R4). So it may miss any key: one that is written behind its
//! position, one that is corrupt, or one that only another sender would have had. The exchanges
//! find these.
//!
//! *Invariant (R6, R11):* a stream contains only the present generations of the buckets with the
//! vnode's replication settings. The partition also has buckets that must not leave their regions.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_protocol::{
    KeyRecord, MAINTENANCE_KEYS_MAX, MaintenanceReply, MaintenanceRequest, ReconcileRequest,
    ReplicaReply, RootRequest, StreamPage, StreamRequest, TreeRangesRequest, VnodeId,
};

use crate::anti_entropy::AntiEntropy;
use crate::anti_entropy::exchange::{Exchange, ExchangePhase};
use crate::api::{Event, WorkClass};
use crate::context::NodeContext;
use crate::context::jobs::Job;
use crate::logging::Cause;
use crate::replica::rows::disk_order::PAGE_BYTES_MAX;
use crate::replica::rows::prefetch::KeyIterator;
use crate::replica::units::{cost, rejected};
use crate::replica::unreadable;
use crate::time::Time;

/// The cost of merging a streamed key, in units. The bytes of its record cost extra.
const KEY_UNITS: usize = 5;

/// The stream of an exchange.
#[derive(Debug)]
pub(crate) struct StreamState {
    /// The position of the next page. `None` after the last one.
    next: Option<Bytes>,
    /// How many keys the sender must have. 0 once it has agreed.
    keys_min: u64,
    /// How many keys the sender has, once it has agreed.
    sender_keys: u64,
    /// The records that are still to be merged.
    records: VecDeque<KeyRecord>,
}

impl StreamState {
    /// The keys that a slice of `units` units merges at most.
    pub(crate) fn next_keys(&self, units: usize) -> impl KeyIterator<'_> {
        let next = self.records.iter().take(units.div_ceil(KEY_UNITS + 1));
        next.map(|theirs| (theirs.bucket, &theirs.key[..]))
    }
}

/// The totals of all streams since the vnodes of this node began to wait for them.
#[derive(Debug, Default)]
pub(crate) struct StreamingStats {
    streams: u64,
    /// How many keys the senders had.
    sender_keys: u64,
    merged_keys: u64,
}

/// Whether a response shows that this replica may lack most keys: it lacked three quarters of the
/// keys of a full request.
pub(crate) fn is_missing_many(sent: &[KeyRecord]) -> bool {
    let lacked = sent.iter().filter(|own| own.record.is_empty());
    4 * lacked.count() >= 3 * MAINTENANCE_KEYS_MAX
}

/// The number of keys of a vnode on this node. 0 if it is unknown.
fn keys_of(cx: &NodeContext, vnode: VnodeId) -> u64 {
    cx.replica.hashes(vnode).map_or(0, |sums| sums.tree.count())
}

impl Exchange {
    /// Whether the exchange waits for a page from a node of this region.
    pub(crate) fn copies_within_region(&self, cx: &NodeContext) -> bool {
        matches!(self.step, ExchangePhase::Page) && cx.is_in_own_region(self.peer)
    }

    /// Makes the next step a request for a stream, unless the exchange has already asked for one.
    pub(crate) fn try_stream(&mut self, cx: &mut NodeContext) {
        if self.has_tried_stream || self.is_final_sync {
            return;
        }
        self.has_tried_stream = true;
        cx.replica.set_peer_seen(self.vnode, None);
        let position = cx.replica.stream_position(self.vnode);
        // An interrupted stream may already have brought more than half of the keys.
        let factor = if position.is_some() { 1 } else { 2 };
        self.stream = Some(StreamState {
            next: Some(position.unwrap_or_default()),
            keys_min: factor * keys_of(cx, self.vnode) + 1,
            sender_keys: 0,
            records: VecDeque::new(),
        });
    }
}

impl AntiEntropy {
    /// Whether to reject a request of another node's exchange, because that exchange would send
    /// this node all keys beside its stream.
    pub(crate) fn rejects(&self, cx: &NodeContext, request: &MaintenanceRequest) -> bool {
        let (vnode, is_busy) = match request {
            MaintenanceRequest::Parts(TreeRangesRequest { vnode, .. })
            | MaintenanceRequest::Reconcile(ReconcileRequest { vnode, .. }) => {
                (*vnode, self.awaits_stream(cx, *vnode))
            }
            // The clock has a hole for most keys now, so the response would be large. Before its
            // stream, a vnode must respond. Otherwise two such vnodes would wait for each other.
            MaintenanceRequest::Root(RootRequest {
                vnode, seen: true, ..
            }) => (*vnode, self.is_streaming(*vnode)),
            _ => return false,
        };
        // Only recovering replicas begin exchanges with a bootstrapping vnode. They must not wait
        // for it, because an operator may pause its bootstrap. A stream to a nearly full disk may
        // never end.
        is_busy && !cx.is_bootstrapping(vnode) && !cx.replica.is_full()
    }

    /// Whether a vnode of this node gets a stream, or is about to ask for one.
    fn awaits_stream(&self, cx: &NodeContext, vnode: VnodeId) -> bool {
        cx.replica.needs_stream(vnode) || self.is_streaming(vnode)
    }

    /// Whether another replica has agreed to a stream to this vnode.
    fn is_streaming(&self, vnode: VnodeId) -> bool {
        let stream = self.in_progress.get(&vnode).and_then(|e| e.stream.as_ref());
        stream.is_some_and(|stream| stream.keys_min == 0)
    }

    /// How many keys the streams have brought, and how many they still have to bring. A vnode that
    /// waits for its turn is assumed to be of average size. `None` if no vnode waits, or if no
    /// stream has begun.
    pub(crate) fn measure_copy(&mut self, cx: &NodeContext) -> Option<(u64, u64)> {
        let mut waiting = cx.vnodes_in_use();
        waiting.retain(|vnode| self.awaits_stream(cx, *vnode));
        if waiting.is_empty() {
            self.copied = StreamingStats::default();
        }
        let average = self.copied.sender_keys.checked_div(self.copied.streams)?;
        let left = |vnode: VnodeId| {
            let stream = self.in_progress.get(&vnode).and_then(|e| e.stream.as_ref());
            let all = stream.map(|s| s.sender_keys).filter(|keys| *keys > 0);
            all.unwrap_or(average).saturating_sub(keys_of(cx, vnode))
        };
        let left: u64 = waiting.into_iter().map(left).sum();
        Some((self.copied.merged_keys, left.max(1)))
    }

    /// Reads the next page of a stream for another replica.
    pub(crate) fn send_page(
        &self,
        cx: &NodeContext,
        request: &StreamRequest,
        units: usize,
    ) -> ReplicaReply {
        let reply = |page| ReplicaReply::Maintenance(Box::new(MaintenanceReply::Stream(page)));
        let (vnode, keys) = (request.vnode, keys_of(cx, request.vnode));
        // A vnode that is being filled itself would end the stream too early.
        if keys < request.keys_min || (request.keys_min > 0 && self.awaits_stream(cx, vnode)) {
            return reply(None);
        }
        let is_wanted = |bucket| cx.buckets.keyspace_of(bucket) == Some(vnode.keyspace);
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

    /// Asks for the next page. After the last page, the exchange begins anew.
    pub(crate) fn continue_stream(
        &mut self,
        cx: &mut NodeContext,
        mut exchange: Exchange,
        stream: StreamState,
    ) {
        let (vnode, peer) = (exchange.vnode, exchange.peer);
        let Some(from) = stream.next.clone() else {
            return match cx.replica.end_stream(vnode) {
                Ok(()) => self.restart_stream(cx, exchange),
                Err(rejection) => self.interrupt(cx, &exchange, rejection.into()),
            };
        };
        let request = MaintenanceRequest::Stream(StreamRequest {
            vnode,
            from,
            keys_min: stream.keys_min,
        });
        let has_begun = stream.keys_min == 0;
        exchange.stream = Some(stream);
        if !self.has_budget(cx.now, peer) {
            exchange.step = ExchangePhase::AwaitsBudget;
            return self.keep(exchange);
        }
        exchange.step = ExchangePhase::Page;
        // The first request may be declined, and then costs nothing. Within a region it is reserved
        // anyway, because the first pages of all streams would arrive in one burst.
        if has_begun || exchange.copies_within_region(cx) {
            self.reserve(cx, &mut exchange, PAGE_BYTES_MAX as u64);
        }
        self.keep(exchange);
        self.send_exchange_request(cx, vnode, peer, request);
    }

    /// Forgets all that the exchange has found, and compares the roots again.
    fn restart_stream(&mut self, cx: &mut NodeContext, old: Exchange) {
        cx.replica.mark_filled(old.vnode);
        let mut exchange = Exchange::new(old.vnode, old.peer, cx.now);
        exchange.has_tried_stream = true;
        (exchange.demanded, exchange.cost, exchange.learned) =
            (old.demanded, old.cost, old.learned);
        self.compare(cx, exchange, false);
    }

    /// Handles the response to a request for a page. `None` if the other replica declines.
    pub(crate) fn on_page(
        &mut self,
        cx: &mut NodeContext,
        mut exchange: Exchange,
        page: Option<StreamPage>,
    ) {
        let Some(page) = page else {
            return self.restart_stream(cx, exchange);
        };
        let (vnode, records) = (exchange.vnode, page.records);
        let is_unknown = |theirs: &KeyRecord| cx.buckets.is_unknown_generation(theirs.bucket);
        if records.iter().any(is_unknown) {
            cx.request_bucket_table(exchange.peer);
            return self.interrupt(cx, &exchange, Cause::expected("bucket table is outdated"));
        }
        // Reject duplicate keys, because a merge does not see earlier records of its own commit.
        let from = exchange.stream.as_ref().and_then(|s| s.next.as_ref());
        if !records.is_sorted_by(|a, b| (a.bucket, &a.key) < (b.bucket, &b.key))
            || page.next.as_ref().is_some_and(|next| Some(next) <= from)
        {
            return self.interrupt(
                cx,
                &exchange,
                Cause::abnormal("stream page is out of order"),
            );
        }
        let job = Job::Merge(WorkClass::Repair, vnode);
        if let Err(rejection) = cx.add_job(None, Time(u64::MAX), job) {
            return self.interrupt(cx, &exchange, rejection.into());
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
        self.keep(exchange);
    }

    /// Merges records of the page for about `units` units. Returns whether there are more.
    pub(crate) fn merge_page_slice(
        &mut self,
        cx: &mut NodeContext,
        mut exchange: Exchange,
        units: usize,
    ) -> bool {
        let (vnode, mut units) = (exchange.vnode, units.max(1));
        let mut records = Vec::new();
        while units > 0
            && let Some(stream) = &mut exchange.stream
            && let Some(theirs) = stream.records.pop_front()
        {
            units = units.saturating_sub(KEY_UNITS + cost(&theirs.record));
            // The sender may not know yet that the bucket was dropped.
            if cx.may_touch(theirs.bucket, vnode.keyspace) {
                records.push(theirs);
            }
        }
        if let Err(rejection) = cx.replica.merge_streamed(vnode, &records) {
            self.interrupt(cx, &exchange, rejection.into());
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
            self.keep(exchange);
            return true;
        }
        cx.emit(Event::PageStreamed);
        self.take_next_step(cx, exchange);
        false
    }
}
