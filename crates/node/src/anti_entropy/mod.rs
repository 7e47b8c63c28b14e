//! Anti-entropy with Merkle trees (Dynamo, section 4.7). In an *exchange*, which Cassandra calls a
//! repair session, two replicas of a vnode find their differences and merge them.
//!
//! This file decides which replicas exchange, and when. Client-requested exchanges come first
//! (`on_demand`), then divergent vnodes, then interrupted exchanges. `exchange` has the steps of
//! one exchange, and `reconcile` merges the received records. `catch_up` schedules exchanges with
//! another region after a network partition. `stream` fills a vnode that lacks much of its data.
//!
//! The Merkle roots show which vnodes differ (`roots`). A node compares them with each peer in
//! turn, once per anti-entropy interval (`routine`), and whenever a peer reconnects.
//!
//! A node runs many exchanges concurrently, because each needs several round trips, and a
//! cross-region exchange spends most of its time waiting. All exchanges share one byte budget.
//! Within a region, only a few of them transfer many keys at a time (`permits`).

pub(crate) mod catch_up;
pub(crate) mod exchange;
pub(crate) mod final_sync;
pub(crate) mod on_demand;
mod permits;
mod queue;
pub(crate) mod reconcile;
mod reconnects;
pub(crate) mod roots;
pub(crate) mod routine;
pub(crate) mod stream;
pub(crate) mod stream_sender;

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use quorate_merkle::Range;
use quorate_protocol::{KeyRecord, MaintenanceRequest, RepairSummary, RootRequest, VnodeId};
use quorate_ring::NodeId;
use rand::RngExt;

use crate::anti_entropy::catch_up::RegionCatchUpState;
use crate::anti_entropy::exchange::{Exchange, ExchangePhase, Permit};
use crate::anti_entropy::on_demand::OnDemandRepair;
use crate::anti_entropy::queue::ExchangeQueue;
use crate::anti_entropy::reconnects::ReconnectedPairs;
use crate::anti_entropy::roots::RootComparisonTable;
use crate::anti_entropy::routine::{RecheckSchedule, VnodePeer};
use crate::context::NodeContext;
use crate::context::pending_requests::RequestPurpose;
use crate::context::reconcile::RETURNED_MAX;
use crate::context::scheduler::Worker;
use crate::logging::{Cause, log_debug, log_failure};
use crate::replica::rows::tombstone_index;
use crate::small_map::SmallMap;
use crate::time::Time;

/// The maximum number of concurrent exchanges per node. Each takes several round trips, so this
/// limits throughput over high-latency links. The byte budget limits how many of them await
/// records.
const EXCHANGES_MAX: usize = 256;
/// The maximum number of concurrent exchanges per peer. When a node reconnects, all its peers query
/// it at once, and with a higher limit its responses would time out.
const PER_PEER_MAX: usize = 48;
/// The delay before retrying an interrupted exchange.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The assumed size of a record that this node is missing, in bytes. It is used until the node has
/// measured the average size of the records that it receives.
const RECORD_BYTES: u64 = 64 * 1024;
/// The maximum burst of unused budget, expressed as its refill time. If this were less than a round
/// trip, a node that waits for responses could not use its whole budget.
const BUDGET_SAVED_MAX: Duration = Duration::from_millis(250);
/// A new exchange may begin this long before the byte budget has refilled, because its first
/// requests are small. Otherwise two replicas that are in sync would have to wait behind the data
/// transfers of all other exchanges.
const BEGIN_EARLIER: Duration = Duration::from_millis(500);
/// The maximum size of the pending responses from one peer, expressed as budget refill time. With a
/// higher limit, most responses of a slow peer would time out and be sent again, which would also
/// consume the budget of exchanges with other peers.
const AWAITED_MAX: Duration = Duration::from_millis(300);

/// The anti-entropy scheduler: running and queued exchanges, and their shared byte budget.
#[derive(Debug, Default)]
pub(crate) struct AntiEntropy {
    in_progress: SmallMap<VnodeId, Exchange>,
    roots: RootComparisonTable,
    routine: RecheckSchedule,
    reconnected: ReconnectedPairs,
    /// Exchanges to begin as soon as possible. The flag says whether the roots are known to differ.
    urgent: ExchangeQueue<bool>,
    /// When to check again for an urgent or on-demand exchange that can begin. `None` while none
    /// can.
    next_check_at: Option<Time>,
    /// Interrupted exchanges. One is retried every [`RETRY_DELAY`], and immediately when any
    /// exchange succeeds. They have a separate queue because the cause, such as a full disk, may
    /// persist.
    retries: ExchangeQueue<()>,
    last_retry: Option<(VnodeId, NodeId)>,
    retry_at: Time,
    /// The peer whose Merkle roots were compared last.
    last_peer: Option<NodeId>,
    /// When to compare Merkle roots with the next peer.
    next_peer_at: Time,
    /// The pending catch-up with other regions after a network partition.
    catch_up: Option<RegionCatchUpState>,
    /// The average size of the records that this node lacked and received recently. `None` before
    /// the first one.
    missing_bytes: Option<u64>,
    /// The peers whose record superseded the local one in the last key that was merged. A replica
    /// that has missed writes is usually behind on most keys, so this predicts the next ones.
    peers_ahead: BTreeSet<NodeId>,
    /// When the byte budget will have refilled. A time in the past means that budget is available.
    paid_until: Time,
    copied: stream::StreamingStats,
    /// The budget reserved for each peer's pending responses, expressed as refill time.
    awaited: SmallMap<NodeId, Duration>,
    /// The repairs that clients have requested. They take priority over all other exchanges.
    demands: VecDeque<OnDemandRepair>,
    /// The outstanding final syncs, as pairs of an outgoing vnode and one of its new replicas.
    final_syncs: BTreeSet<(VnodeId, NodeId)>,
    /// The accumulated statistics of all exchanges.
    totals: RepairSummary,
}

impl Worker for AntiEntropy {
    fn due_at(&self, cx: &NodeContext) -> Option<Time> {
        let resume_at = self.next_to_resume(cx).map(|_| self.paid_until);
        let is_full = self.in_progress.len() >= EXCHANGES_MAX;
        let begin_at = (!is_full).then(|| {
            let retry = (!self.retries.is_empty()).then_some(self.retry_at);
            let retries = retry.into_iter().chain(self.roots.retry_at());
            let soon = self
                .next_check_at
                .into_iter()
                .chain(retries)
                .chain(self.routine.next_at())
                .chain(self.catch_up.as_ref().map(RegionCatchUpState::next_at));
            let next = soon.fold(self.next_peer_at, Time::min);
            next.max(self.paid_until.before(BEGIN_EARLIER))
        });
        resume_at.into_iter().chain(begin_at).min()
    }

    /// Continues an exchange that waited for the budget or for a permit, or begins the next one.
    fn step(&mut self, cx: &mut NodeContext) {
        let now = cx.now;
        // Comparisons are small, so they do not wait for the budget.
        self.compare_with_next_peer(cx);
        self.catch_up_with_regions(cx);
        self.compare_roots(cx);
        // A client is waiting for an on-demand exchange, so start it before resuming the
        // rate-limited exchanges, which may take minutes.
        if self.in_progress.len() < EXCHANGES_MAX
            && let Some(pair) = self.next_on_demand_exchange(cx)
        {
            return self.begin_exchange(cx, pair, true);
        }
        if self.paid_until <= now
            && let Some(vnode) = self.next_to_resume(cx)
            && let Some(mut exchange) = self.in_progress.remove(&vnode)
        {
            if let ExchangePhase::AwaitsPermit { .. } = exchange.step {
                exchange.permit = Permit::Held;
            }
            return if cx.is_up(exchange.peer) {
                self.take_next_step(cx, exchange)
            } else {
                self.interrupt_exchange(cx, &exchange, Cause::expected("peer is unreachable"))
            };
        }
        if self.in_progress.len() >= EXCHANGES_MAX {
            return;
        }
        let urgent = self.next_urgent(cx);
        if urgent.is_none() {
            self.next_check_at = self.next_on_demand_retry_at(cx);
        }
        if let Some(pair) = urgent.or_else(|| self.next_retry(cx)) {
            self.begin_exchange(cx, pair, false);
        }
    }
}

impl AntiEntropy {
    /// Returns the accumulated statistics of all exchanges.
    pub(crate) fn totals(&self) -> RepairSummary {
        self.totals.clone()
    }

    /// Stores a running exchange until a response, a merge job or a timer resumes it.
    pub(crate) fn store_exchange(&mut self, exchange: Exchange) {
        // Allow only one exchange per vnode, because a recovering vnode adopts the dots of one peer
        // at a time.
        let previous = self.in_progress.insert(exchange.vnode, exchange);
        assert!(
            previous.is_none(),
            "exchange already in progress for this vnode"
        );
    }

    /// Schedules an immediate check for an exchange that can begin.
    pub(crate) fn schedule_check(&mut self, now: Time) {
        self.next_check_at = Some(now);
    }

    /// Clears any budget overdraft after the rate limit has changed.
    pub(crate) fn reset_budget(&mut self, now: Time) {
        self.paid_until = self.paid_until.min(now);
        self.schedule_check(now);
    }

    /// Estimates the size of the peer's response to these records, in bytes.
    ///
    /// The estimate matters for a replica that lacks thousands of records. If it were too low, the
    /// replica would request all of them at once, and most responses would arrive after their
    /// timeouts.
    pub(crate) fn expected_bytes(&self, sent: &[KeyRecord]) -> u64 {
        let missing = self.missing_bytes.unwrap_or(RECORD_BYTES);
        let expected = sent.iter().map(|sent| {
            if sent.record.is_empty() {
                missing
            } else {
                sent.record.len() as u64
            }
        });
        expected.sum::<u64>().min(RETURNED_MAX as u64)
    }

    /// Updates the average size of locally missing records from a peer's response.
    pub(crate) fn update_record_size_estimate(
        &mut self,
        sent: &[KeyRecord],
        returned: &[Option<Bytes>],
    ) {
        let bytes: Vec<u64> = sent
            .iter()
            .zip(returned)
            .filter(|(sent, _)| sent.record.is_empty())
            .filter_map(|(_, returned)| returned.as_ref().map(|r| r.len() as u64))
            .collect();
        if !bytes.is_empty() {
            let mean = bytes.iter().sum::<u64>() / bytes.len() as u64;
            let before = self.missing_bytes.unwrap_or(mean);
            self.missing_bytes = Some(before.midpoint(mean));
        }
    }

    /// Queues an interrupted exchange for a retry.
    pub(crate) fn queue_retry(&mut self, now: Time, pair: VnodePeer) {
        if self.retries.is_empty() {
            self.retry_at = now.after(RETRY_DELAY);
        }
        self.retries.insert(pair, ());
    }

    /// Makes the next retry due immediately. Call this when an exchange succeeds, because whatever
    /// interrupted the others may have cleared.
    pub(crate) fn retry_soon(&mut self, now: Time) {
        self.retry_at = self.retry_at.min(now);
    }

    /// Queues an urgent exchange. `differs` is true if the root hashes are known to differ. If it
    /// is false, the exchange has another cause and does not count as routine.
    pub(crate) fn queue_exchange(&mut self, pair: VnodePeer, differs: bool) {
        if !differs {
            self.routine.remove(pair);
        }
        self.urgent.insert(pair, differs);
    }

    /// Whether a comparison of `vnode` is pending with any peer that matches `is_peer`.
    pub(crate) fn has_pending_comparison(
        &self,
        vnode: VnodeId,
        is_peer: impl Fn(NodeId) -> bool,
    ) -> bool {
        self.urgent.has_vnode(vnode, &is_peer)
            || self.retries.has_vnode(vnode, &is_peer)
            || self.roots.has_pending_comparison(vnode, &is_peer)
            || self.catch_up.as_ref().is_some_and(|c| c.includes(is_peer))
    }

    /// The number of vnodes that may still lack writes after an outage, a full disk or overload.
    pub(crate) fn vnodes_catching_up(&self, cx: &NodeContext) -> usize {
        self.reconnected.vnodes_catching_up(cx)
    }

    /// Whether an exchange with this node may send or request records now.
    pub(crate) fn has_budget(&self, now: Time, peer: NodeId) -> bool {
        self.paid_until <= now && self.may_request(peer)
    }

    /// Whether the pending responses from `peer` are below the per-peer limit.
    fn may_request(&self, peer: NodeId) -> bool {
        let awaited = self.awaited.get(&peer);
        awaited.is_none_or(|awaited| *awaited < AWAITED_MAX)
    }

    /// Returns the next exchange to resume once the budget allows. On-demand exchanges come first,
    /// then those that hold a permit, because others wait for it.
    fn next_to_resume(&self, cx: &NodeContext) -> Option<VnodeId> {
        let waiting = self.in_progress.values().filter(|exchange| {
            matches!(exchange.step, ExchangePhase::AwaitsBudget) && self.may_request(exchange.peer)
        });
        waiting
            .chain(self.next_awaiting_permit(cx))
            .min_by_key(|exchange| {
                (
                    !exchange.demanded,
                    exchange.permit != Permit::Held,
                    exchange.vnode,
                )
            })
            .map(|exchange| exchange.vnode)
    }
}

impl AntiEntropy {
    /// Returns the peers with which this node initiates exchanges for a vnode.
    ///
    /// A bootstrapping replica initiates its own exchanges. Otherwise all other replicas would send
    /// it the whole vnode at once. A vnode that has lost state needs exchanges with all peers,
    /// because only one of them may have an acknowledged write that it lost.
    fn peers_to_exchange(&mut self, cx: &mut NodeContext, vnode: VnodeId) -> BTreeSet<NodeId> {
        let mut peers: BTreeSet<NodeId> = cx.primaries(vnode).into_iter().collect();
        peers.remove(&cx.config.me);
        if cx.replica.vnodes.is_complete(vnode) {
            let partners = cx.exchange_partners(vnode);
            let missing = cx.missing_sources(vnode);
            peers.retain(|peer| {
                let is_partner = partners.contains(peer)
                    || cx.replica.vnodes.needs_residual_comparison(vnode, *peer);
                missing.contains(peer)
                    || self.final_syncs.contains(&(vnode, *peer))
                    || is_partner && !cx.is_new_on(vnode, *peer)
            });
        }
        peers
    }

    /// Interrupts all running exchanges and queues them for a retry, after a layout change or a
    /// local state loss.
    pub(crate) fn restart_exchanges(&mut self, cx: &mut NodeContext) {
        let now = cx.now;
        cx.update_regions();
        for (_, mut exchange) in std::mem::take(&mut self.in_progress) {
            self.release_budget(&mut exchange);
            self.interrupt_exchange(
                cx,
                &exchange,
                Cause::expected("layout change or state loss"),
            );
        }
        let pairs: BTreeSet<_> = cx.replica_pairs().into_iter().collect();
        self.restart_comparisons(cx, &pairs);
        self.urgent.retain(|pair| pairs.contains(pair));
        self.retries.retain(|pair| pairs.contains(pair));
        self.routine.retain(|pair| pairs.contains(&pair));
        self.reconnected.retain(&pairs);
        cx.freshness.retain_pairs(&pairs);
        let own = cx.own_vnodes();
        cx.freshness.retain_vnodes(&own);
        self.begin_final_syncs(cx);
        self.reset_budget(now);
    }

    /// Interrupts all exchanges with a node that went down. Its disk may have lost data that the
    /// node had already reported.
    pub(crate) fn interrupt_all_with(&mut self, cx: &mut NodeContext, node: NodeId) {
        let vnodes: Vec<VnodeId> = self
            .in_progress
            .values()
            .filter(|exchange| exchange.peer == node)
            .map(|exchange| exchange.vnode)
            .collect();
        for vnode in vnodes {
            if let Some(mut exchange) = self.in_progress.remove(&vnode) {
                self.release_budget(&mut exchange);
                self.interrupt_exchange(cx, &exchange, Cause::expected("peer is unreachable"));
            }
        }
    }

    /// Schedules immediate root comparisons for the vnode and peer pairs that match `is_selected`.
    /// Pairs that differ then run an exchange.
    pub(crate) fn schedule_comparisons(
        &mut self,
        cx: &mut NodeContext,
        is_selected: impl Fn(VnodeId, NodeId) -> bool,
    ) {
        self.routine
            .retain(|(vnode, peer)| !is_selected(vnode, peer));
        self.queue_comparisons(cx, is_selected);
    }

    /// Schedules the comparison of one pair as soon as possible.
    pub(crate) fn schedule_pair_comparison(&mut self, now: Time, pair: VnodePeer) {
        self.routine.remove(pair);
        self.roots.queue(pair);
        self.schedule_check(now);
    }

    /// Schedules the periodic comparison of all vnodes shared with `peer`.
    fn queue_routine_comparisons(&mut self, cx: &mut NodeContext, peer: NodeId) {
        for pair @ (vnode, _) in cx
            .replica_pairs()
            .into_iter()
            .filter(|(_, node)| *node == peer)
        {
            let is_scheduled = self.roots.contains(pair)
                || self.urgent.contains(&pair)
                || self.retries.contains(&pair)
                || self
                    .in_progress
                    .get(&vnode)
                    .is_some_and(|exchange| exchange.peer == peer);
            if cx.may_be_behind(vnode) || cx.has_region_missed_writes(vnode, peer) {
                self.routine.remove(pair);
            } else if !is_scheduled {
                self.routine.insert(pair);
            }
        }
        self.queue_comparisons(cx, |_, node| node == peer);
    }

    fn queue_comparisons(
        &mut self,
        cx: &mut NodeContext,
        is_selected: impl Fn(VnodeId, NodeId) -> bool,
    ) {
        let mut pairs = BTreeSet::new();
        for vnode in cx.own_vnodes() {
            let peers = self.peers_to_exchange(cx, vnode).into_iter();
            pairs.extend(peers.map(|peer| (vnode, peer)));
        }
        self.urgent.retain(|pair| pairs.contains(pair));
        self.routine.retain(|pair| pairs.contains(&pair));
        self.roots.queue_all(pairs, is_selected);
        self.schedule_check(cx.now);
    }

    /// Schedules comparisons of one vnode with its reachable replicas in this region.
    pub(crate) fn compare_with_neighbours(&mut self, cx: &mut NodeContext, vnode: VnodeId) {
        for peer in self.peers_to_exchange(cx, vnode) {
            if cx.is_in_own_region(peer) && cx.is_up(peer) {
                self.schedule_pair_comparison(cx.now, (vnode, peer));
            }
        }
    }

    /// Schedules an exchange of one vnode with each partner that is up, even if their roots are
    /// equal. A new proposer uses these exchanges to catch up (rule L5).
    pub(crate) fn exchange_with_partners(&mut self, cx: &mut NodeContext, vnode: VnodeId) {
        for peer in self.peers_to_exchange(cx, vnode) {
            if cx.is_up(peer) {
                self.queue_exchange((vnode, peer), false);
            }
        }
        self.schedule_check(cx.now);
    }

    fn begin_exchange(&mut self, cx: &mut NodeContext, pair: VnodePeer, demanded: bool) {
        let (vnode, peer) = pair;
        let differs = self.urgent.remove(&(vnode, peer));
        self.retries.remove(&(vnode, peer));
        let mut exchange = Exchange::new(vnode, peer, cx.now);
        exchange.demanded = demanded;
        exchange.is_routine = !demanded && self.routine.contains((vnode, peer));
        exchange.is_final_sync = self.final_syncs.contains(&(vnode, peer));
        exchange.unsent_tombstones = exchange
            .is_final_sync
            .then(|| tombstone_index::first_position(vnode));
        log_debug!(
            cx,
            "exchange started",
            vnode = cx.vnode_name(vnode),
            peer = cx.name_of(peer),
            final_sync = exchange.is_final_sync,
            on_demand = demanded
        );
        if let Err(rejection) = cx.replica.load_vnode(vnode) {
            log_failure!(
                cx,
                Cause::from(rejection),
                "exchange aborted",
                vnode = cx.vnode_name(vnode),
                peer = cx.name_of(peer)
            );
            let cost = RepairSummary {
                aborted: 1,
                ..RepairSummary::default()
            };
            return self.on_exchange_ended(cx, &exchange, cost);
        }
        self.send_first_request(cx, exchange, differs == Some(true));
    }

    /// Takes the first step of an exchange. `differs` says whether the roots are known to differ.
    fn send_first_request(&mut self, cx: &mut NodeContext, mut exchange: Exchange, differs: bool) {
        let vnode = exchange.vnode;
        let peer = exchange.peer;
        // A final sync only sends data, so this node need not adopt any dots.
        exchange.adopts = !cx.replica.vnodes.is_complete(vnode) && !exchange.is_final_sync;
        let needs_seen =
            exchange.adopts || cx.replica.vnodes.needs_residual_comparison(vnode, peer);
        let is_linearizable = cx.is_linearizable(vnode);
        if !needs_seen && !is_linearizable && differs {
            cx.replica.vnodes.mark_stream_done(vnode);
            exchange.ranges.push(Range::ALL);
            return self.take_next_step(cx, exchange);
        }
        self.store_exchange(exchange);
        let row = cx.replica.acceptors.row(vnode);
        let known = row.map(|row| row.accepted.version()).unwrap_or_default();
        for node in [cx.config.me, peer] {
            let request = MaintenanceRequest::Root(RootRequest {
                vnode,
                seen: needs_seen && node == peer,
                acceptor: (is_linearizable && node == peer).then_some(known),
            });
            self.send_exchange_request(cx, vnode, node, request);
        }
    }

    /// Returns the next exchange in `queue` that can begin now, searching from the index `first`.
    fn find_startable<V>(
        &self,
        cx: &NodeContext,
        queue: &ExchangeQueue<V>,
        first: usize,
    ) -> Option<VnodePeer> {
        let in_progress = &self.in_progress;
        let mut with_peer: SmallMap<NodeId, usize> = SmallMap::new();
        for exchange in in_progress.values() {
            *with_peer.entry(exchange.peer).or_default() += 1;
        }
        // Run only one routine exchange at a time while the scheduler defers background work,
        // because many concurrent exchanges would time out.
        let routine_waits = cx.scheduler.is_deferring(cx.now)
            && in_progress.values().any(|exchange| exchange.is_routine);
        let is_available =
            |peer: NodeId| cx.is_up(peer) && with_peer.get(&peer).is_none_or(|n| *n < PER_PEER_MAX);
        queue.find(first, is_available, |(vnode, peer)| {
            // Also defer a routine exchange while the vnode's Paxos log is slow. Replicas differ
            // until each has merged the log, and an exchange would resend the log's records.
            let is_deferred = (routine_waits || cx.replica.acceptors.has_slow_log(vnode))
                && self.routine.contains((vnode, peer));
            !is_deferred && !cx.is_paused(vnode) && !in_progress.contains_key(&vnode)
        })
    }

    /// Picks a random urgent exchange that can begin. With a fixed order, all nodes would start
    /// with the same one, and two nodes would send each other the same keys at the same time.
    fn next_urgent(&mut self, cx: &mut NodeContext) -> Option<(VnodeId, NodeId)> {
        if self.urgent.is_empty() {
            return None;
        }
        let count = self.urgent.len();
        let first = cx.rng.random_range(0..count);
        self.find_startable(cx, &self.urgent, first)
    }

    /// Schedules the routine comparison with the next peer in round-robin order, if one is due.
    pub(crate) fn compare_with_next_peer(&mut self, cx: &mut NodeContext) {
        let now = cx.now;
        if self.next_peer_at > now {
            return;
        }
        let replicas: BTreeSet<_> = cx
            .replica_pairs()
            .into_iter()
            .map(|(_, peer)| peer)
            .collect();
        let mut up: Vec<_> = replicas
            .into_iter()
            .filter(|peer| cx.is_up(*peer))
            .collect();
        self.schedule_next_peer(cx, up.len());
        // Skip the regions with which this node is about to catch up. The catch-up compares them.
        up.retain(|node| !self.is_catching_up_with(cx, *node));
        let last = self.last_peer;
        let following = up.iter().find(|node| last.is_none_or(|last| **node > last));
        if let Some(next) = following.or(up.first()).copied() {
            self.last_peer = Some(next);
            self.queue_routine_comparisons(cx, next);
        }
    }

    /// Returns the next interrupted exchange, if a retry is due. Retries with unreachable peers are
    /// dropped, because all vnodes are compared when those peers reconnect.
    fn next_retry(&mut self, cx: &mut NodeContext) -> Option<(VnodeId, NodeId)> {
        let now = cx.now;
        if self.retries.is_empty() || self.retry_at > now {
            return None;
        }
        if self.retries.has_peer(|peer| !cx.is_up(peer)) {
            self.retries.retain(|(_, peer)| cx.is_up(*peer));
        }
        let first = self.last_retry.map(|last| self.retries.index_after(last));
        let next = self.find_startable(cx, &self.retries, first.unwrap_or(0));
        self.retry_at = now.after(RETRY_DELAY);
        self.last_retry = next;
        next
    }

    /// Schedules the next routine comparison so that each peer is compared once per interval.
    /// Jitter keeps the nodes from synchronising.
    fn schedule_next_peer(&mut self, cx: &mut NodeContext, peers: usize) {
        let now = cx.now;
        let interval = cx.config.limits.anti_entropy_interval;
        let period_us = interval.as_micros() as u64 / peers.max(1) as u64;
        let jitter_us = cx.rng.random_range(0..=period_us);
        self.next_peer_at = now.after(Duration::from_micros(period_us / 2 + jitter_us));
    }

    /// Sends the next request of a vnode's exchange, and charges it to the byte budget.
    pub(crate) fn send_exchange_request(
        &mut self,
        cx: &mut NodeContext,
        vnode: VnodeId,
        to: NodeId,
        request: MaintenanceRequest,
    ) {
        if to != cx.config.me {
            let bytes = request.bytes();
            if let Some(exchange) = self.in_progress.get_mut(&vnode) {
                exchange.cost.rounds += 1;
                exchange.cost.bytes += bytes;
            }
            self.charge_budget(cx, None, bytes);
        }
        cx.request_maintenance(to, request, RequestPurpose::Exchange(vnode));
    }

    /// Charges sent or received bytes to the shared budget, and returns their refill time. A stream
    /// within the region is limited by `stream_bytes_per_second`.
    pub(crate) fn charge_budget(
        &mut self,
        cx: &NodeContext,
        exchange: Option<&Exchange>,
        bytes: u64,
    ) -> Duration {
        let now = cx.now;
        let limits = &cx.config.limits;
        let is_local_stream =
            exchange.is_some_and(|exchange| exchange.is_streaming_within_region(cx));
        let rate = match (cx.layouts.change(), is_local_stream) {
            (Some(_), true) => cx.bootstrap_rates().within_region,
            (Some(_), false) => cx.bootstrap_rates().between_regions,
            (None, true) => limits.stream_bytes_per_second.max(1),
            (None, false) => limits.anti_entropy_bytes_per_second.max(1),
        };
        let refill_time = Duration::from_micros(bytes * 1_000_000 / rate);
        let burst_start = now.before(BUDGET_SAVED_MAX);
        self.paid_until = self.paid_until.max(burst_start).after(refill_time);
        refill_time
    }

    /// Reserves budget for a response of about this many bytes.
    pub(crate) fn reserve_budget(
        &mut self,
        cx: &mut NodeContext,
        exchange: &mut Exchange,
        bytes: u64,
    ) {
        exchange.reserved = self.charge_budget(cx, Some(exchange), bytes);
        *self.awaited.entry(exchange.peer).or_default() += exchange.reserved;
    }

    /// Refunds the budget reserved for a response. Call this when the response arrives and its
    /// actual size is charged, or when it will never arrive.
    pub(crate) fn release_budget(&mut self, exchange: &mut Exchange) {
        let reserved = std::mem::take(&mut exchange.reserved);
        if let Some(awaited) = self.awaited.get_mut(&exchange.peer) {
            *awaited -= reserved;
        }
        self.paid_until = self.paid_until.before(reserved);
    }
}
