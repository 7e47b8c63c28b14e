//! Anti-entropy with Merkle trees (Dynamo, section 4.7). In an *exchange*, which Cassandra calls a
//! repair session, two replicas of a vnode find their differences and merge them.
//!
//! This file decides which replicas exchange, and when. Exchanges that a client requested come
//! first (`demand`), then vnodes that differ, then exchanges that were interrupted. `exchange` has
//! the steps of one exchange, and `reconcile` merges the records that it brings. `catch_up` plans
//! the exchanges with another region after connections to it were lost. `stream` fills a vnode
//! that lacks most data.
//!
//! The roots of the Merkle trees show which vnodes differ (`roots`). A node compares them with each
//! other replica in turn, once per anti-entropy interval (`routine`), and whenever a node comes
//! back.
//!
//! A node runs many exchanges at the same time, because each needs several round trips. Between
//! regions, an exchange mostly waits for messages. All exchanges share one budget of bytes.

pub(crate) mod catch_up;
pub(crate) mod exchange;
pub(crate) mod final_sync;
pub(crate) mod on_demand;
mod queue;
pub(crate) mod reconcile;
mod reconnects;
pub(crate) mod roots;
pub(crate) mod routine;
pub(crate) mod stream;

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use quorate_merkle::Range;
use quorate_protocol::{KeyRecord, MaintenanceRequest, RepairSummary, RootRequest, VnodeId};
use quorate_ring::NodeId;
use rand::Rng;

use crate::anti_entropy::catch_up::RegionCatchUpState;
use crate::anti_entropy::exchange::{Exchange, ExchangePhase};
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

/// The most exchanges that a node has under way. Each takes several round trips, so over long
/// distances their number limits the speed. The budget limits how many of them wait for records.
const EXCHANGES_MAX: usize = 256;
/// The most exchanges with one other node. When a node returns, all others ask it at the same time.
/// With a higher limit, its responses would arrive after their timeouts.
const PER_PEER_MAX: usize = 48;
/// The pause before an interrupted exchange is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The assumed size of a record that this node lacks, until the first ones arrive.
const RECORD_BYTES: u64 = 64 * 1024;
/// The maximum amount of unused budget that is saved, as the time in which it accumulates. If this
/// were less than a round trip, a node that waits for responses could not use its whole budget.
const BUDGET_SAVED_MAX: Duration = Duration::from_millis(250);
/// New exchanges begin this long before the budget has recovered, because their first requests are
/// small. Otherwise, two equal replicas would wait for the data of all other exchanges before they
/// learn that they are equal.
const BEGIN_EARLIER: Duration = Duration::from_millis(500);
/// The maximum size of the responses that are awaited from one node, as the time in which the
/// budget recovers from them. With a higher limit, a slow node would send most responses after
/// their timeouts, and would have to send them again. This would also use up the budget of the
/// exchanges with other nodes.
const AWAITED_MAX: Duration = Duration::from_millis(300);
/// The most pages of streams that are awaited from one node of this region. Round trips are short
/// there. More pages would arrive in bursts, and the requests of clients would wait behind them.
const PAGES_AWAITED_MAX: u32 = 2;

/// The exchanges under way, and the next ones.
#[derive(Debug, Default)]
pub(crate) struct AntiEntropy {
    in_progress: SmallMap<VnodeId, Exchange>,
    roots: RootComparisonTable,
    routine: RecheckSchedule,
    reconnected: ReconnectedPairs,
    /// Exchanges to begin as soon as possible. The flag says whether the roots are known to differ.
    urgent: ExchangeQueue<bool>,
    /// When to look again for an urgent or requested exchange that can begin. `None` while none of
    /// them can.
    next_check_at: Option<Time>,
    /// Interrupted exchanges. One of them is repeated every [`RETRY_DELAY`], and at once when any
    /// exchange succeeds. They are kept apart from the other exchanges, because the cause of an
    /// interruption may last, for example a full disk.
    retries: ExchangeQueue<()>,
    last_retry: Option<(VnodeId, NodeId)>,
    retry_at: Time,
    /// The node whose roots were compared last, and when to compare with the next one.
    last_peer: Option<NodeId>,
    next_peer_at: Time,
    /// The catch-up with other regions, after connections to them were lost.
    catch_up: Option<RegionCatchUpState>,
    /// The average size of the records that this node lacked and received recently. `None` before
    /// the first one.
    missing_bytes: Option<u64>,
    /// When the budget has recovered from what was spent. If this time is past, some of the budget
    /// is left.
    paid_until: Time,
    copied: stream::StreamingStats,
    /// The budget that is reserved for the awaited responses of each node, as the time in which it
    /// recovers.
    awaited: SmallMap<NodeId, Duration>,
    /// Exchanges that a client requested. They come before all others.
    demands: VecDeque<OnDemandRepair>,
    /// The vnodes that this node loses in the layout change, each with a new replica to which this
    /// node has not handed it over yet.
    final_syncs: BTreeSet<(VnodeId, NodeId)>,
    /// The totals of all exchanges.
    totals: RepairSummary,
}

impl Worker for AntiEntropy {
    fn due_at(&self, _: &NodeContext) -> Option<Time> {
        let waiting = self.awaiting_budget();
        let resume_at = waiting.map(|_| self.paid_until);
        let is_full = self.in_progress.len() >= EXCHANGES_MAX;
        let begin_at = (!is_full).then(|| {
            let retry = (!self.retries.is_empty()).then_some(self.retry_at);
            let retries = retry.into_iter().chain(self.roots.retry_at());
            let soon = self.next_check_at.into_iter().chain(retries);
            let soon = soon.chain(self.routine.next_at());
            let soon = soon.chain(self.catch_up.as_ref().map(RegionCatchUpState::next_at));
            let next = soon.fold(self.next_peer_at, Time::min);
            next.max(self.paid_until.before(BEGIN_EARLIER))
        });
        resume_at.into_iter().chain(begin_at).min()
    }

    /// Continues an exchange that waited for the budget, or begins the next one.
    fn step(&mut self, cx: &mut NodeContext) {
        let now = cx.now;
        // Comparisons are small, so they do not wait for the budget.
        self.compare_with_next_peer(cx);
        self.catch_up_with_regions(cx);
        self.compare_roots(cx);
        // A client waits for a requested exchange. So it begins before the exchanges that wait for
        // the budget are continued, which may take minutes.
        if self.in_progress.len() < EXCHANGES_MAX
            && let Some(pair) = self.demanded(cx)
        {
            return self.begin_exchange(cx, pair, true);
        }
        let waiting = self.awaiting_budget().filter(|_| self.paid_until <= now);
        if let Some(exchange) = waiting.and_then(|vnode| self.in_progress.remove(&vnode)) {
            return if cx.is_up(exchange.peer) {
                self.take_next_step(cx, exchange)
            } else {
                self.interrupt(cx, &exchange, Cause::expected("peer is unreachable"))
            };
        }
        if self.in_progress.len() >= EXCHANGES_MAX {
            return;
        }
        let urgent = self.urgent(cx);
        if urgent.is_none() {
            self.next_check_at = self.demanded_later(cx);
        }
        if let Some(pair) = urgent.or_else(|| self.next_retry(cx)) {
            self.begin_exchange(cx, pair, false);
        }
    }
}

impl AntiEntropy {
    /// The totals of all exchanges.
    pub(crate) fn totals(&self) -> RepairSummary {
        self.totals.clone()
    }

    /// Keeps an exchange that continues with the next response, slice or wake.
    pub(crate) fn keep(&mut self, exchange: Exchange) {
        // A vnode that recovers adopts the dots of one other replica at a time.
        let other = self.in_progress.insert(exchange.vnode, exchange);
        assert!(
            other.is_none(),
            "exchange already in progress for this vnode"
        );
    }

    /// Looks again at once for an exchange that can begin.
    pub(crate) fn check_soon(&mut self, now: Time) {
        self.next_check_at = Some(now);
    }

    /// Forgets what was overspent, because the rate of the budget has changed.
    pub(crate) fn reset_budget(&mut self, now: Time) {
        self.paid_until = self.paid_until.min(now);
        self.check_soon(now);
    }

    /// An estimate of the bytes that come back for these records.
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

    /// Notes how many bytes came back for the records that were sent.
    pub(crate) fn note_records(&mut self, sent: &[KeyRecord], returned: &[Option<Bytes>]) {
        let both = sent.iter().zip(returned);
        let missing = both.filter(|(sent, _)| sent.record.is_empty());
        let bytes: Vec<u64> = missing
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

    /// Makes the next retry begin at once. Call this when an exchange has succeeded, because the
    /// cause that interrupted others may be gone.
    pub(crate) fn retry_soon(&mut self, now: Time) {
        self.retry_at = self.retry_at.min(now);
    }

    /// Schedules an exchange as soon as possible. `differs` says whether the roots are known to
    /// differ. If not, the exchange has another reason, and is not routine.
    pub(crate) fn queue_exchange(&mut self, pair: VnodePeer, differs: bool) {
        if !differs {
            self.routine.remove(pair);
        }
        self.urgent.insert(pair, differs);
    }

    /// Whether a vnode is to be compared with one of these nodes as soon as possible.
    pub(crate) fn is_due(&self, vnode: VnodeId, with: impl Fn(NodeId) -> bool) -> bool {
        self.urgent.has_vnode(vnode, &with)
            || self.retries.has_vnode(vnode, &with)
            || self.roots.is_due(vnode, &with)
            || self.catch_up.as_ref().is_some_and(|c| c.includes(with))
    }

    /// The number of vnodes that may still lack writes from a restart or a network partition.
    pub(crate) fn vnodes_catching_up(&self, cx: &NodeContext) -> usize {
        self.reconnected.vnodes_catching_up(cx)
    }

    /// Whether an exchange with this node may send or request records now.
    pub(crate) fn has_budget(&self, now: Time, peer: NodeId) -> bool {
        self.paid_until <= now && self.may_request(peer)
    }

    /// Whether the responses that are awaited from a node leave room for more.
    fn may_request(&self, peer: NodeId) -> bool {
        let awaited = self.awaited.get(&peer);
        awaited.is_none_or(|awaited| *awaited < AWAITED_MAX)
    }

    /// The exchange that continues as soon as the budget allows it. Exchanges that a client
    /// requested come first.
    fn awaiting_budget(&self) -> Option<VnodeId> {
        let waiting = self.in_progress.values().filter(|exchange| {
            matches!(exchange.step, ExchangePhase::AwaitsBudget) && self.may_request(exchange.peer)
        });
        let next = waiting.min_by_key(|exchange| !exchange.demanded);
        next.map(|exchange| exchange.vnode)
    }
}

impl AntiEntropy {
    /// The replicas with which this node exchanges one of its vnodes.
    ///
    /// A bootstrapping replica starts its exchanges itself. If the other replicas started some as
    /// well, all of them would send it the whole vnode at the same time. But a vnode that has lost
    /// state needs exchanges with all others, because perhaps only one of them has an acknowledged
    /// write that this vnode has lost.
    fn peers_to_exchange(&mut self, cx: &mut NodeContext, vnode: VnodeId) -> BTreeSet<NodeId> {
        let mut peers: BTreeSet<NodeId> = cx.primaries(vnode).into_iter().collect();
        peers.remove(&cx.config.me);
        if cx.replica.is_complete(vnode) {
            let (partners, missing) = (cx.partners(vnode), cx.missing_sources(vnode));
            peers.retain(|peer| {
                let is_partner =
                    partners.contains(peer) || cx.replica.is_to_compare_residual(vnode, *peer);
                missing.contains(peer)
                    || self.final_syncs.contains(&(vnode, *peer))
                    || is_partner && !cx.is_new_on(vnode, *peer)
            });
        }
        peers
    }

    /// Interrupts all exchanges under way, because the layouts have changed or this node has lost
    /// state. They are repeated.
    pub(crate) fn restart_exchanges(&mut self, cx: &mut NodeContext) {
        let now = cx.now;
        cx.update_regions();
        for (_, mut exchange) in std::mem::take(&mut self.in_progress) {
            self.release(&mut exchange);
            self.interrupt(
                cx,
                &exchange,
                Cause::expected("layout change or state loss"),
            );
        }
        let pairs: BTreeSet<_> = cx.pairs().into_iter().collect();
        self.restart_comparisons(cx, &pairs);
        self.urgent.retain(|pair| pairs.contains(pair));
        self.retries.retain(|pair| pairs.contains(pair));
        self.routine.retain(|pair| pairs.contains(&pair));
        self.reconnected.retain(&pairs);
        cx.last_equal_at.retain(|pair, _| pairs.contains(pair));
        cx.exchanged_with_intact
            .retain(|pair, _| pairs.contains(pair));
        let own = cx.own_vnodes();
        cx.missed_writes_at
            .retain(|vnode, _| own.binary_search(vnode).is_ok());
        self.begin_final_syncs(cx);
        self.reset_budget(now);
    }

    /// Interrupts all exchanges with a node that went down. Its disk may have lost data that the
    /// node had already reported.
    pub(crate) fn interrupt_all_with(&mut self, cx: &mut NodeContext, node: NodeId) {
        let in_progress = self.in_progress.values();
        let with_node = in_progress.filter(|exchange| exchange.peer == node);
        let vnodes: Vec<VnodeId> = with_node.map(|exchange| exchange.vnode).collect();
        for vnode in vnodes {
            if let Some(mut exchange) = self.in_progress.remove(&vnode) {
                self.release(&mut exchange);
                self.interrupt(cx, &exchange, Cause::expected("peer is unreachable"));
            }
        }
    }

    /// Schedules comparisons with other replicas as soon as possible. `which` selects the vnodes
    /// and the nodes. Replicas that differ then exchange.
    pub(crate) fn compare_soon(
        &mut self,
        cx: &mut NodeContext,
        which: impl Fn(VnodeId, NodeId) -> bool,
    ) {
        self.routine.retain(|(vnode, peer)| !which(vnode, peer));
        self.queue_comparisons(cx, which);
    }

    /// Schedules the comparison of one pair as soon as possible.
    pub(crate) fn compare_pair_soon(&mut self, now: Time, pair: VnodePeer) {
        self.routine.remove(pair);
        self.roots.queue(pair);
        self.check_soon(now);
    }

    /// Schedules the periodic comparison of everything that this node shares with another one.
    fn compare_routinely(&mut self, cx: &mut NodeContext, peer: NodeId) {
        for pair @ (vnode, _) in cx.pairs().into_iter().filter(|(_, of)| *of == peer) {
            let is_scheduled = self.roots.contains(pair)
                || self.urgent.contains(&pair)
                || self.retries.contains(&pair)
                || self
                    .in_progress
                    .get(&vnode)
                    .is_some_and(|of| of.peer == peer);
            if cx.may_be_behind(vnode) || cx.has_region_missed_writes(vnode, peer) {
                self.routine.remove(pair);
            } else if !is_scheduled {
                self.routine.insert(pair);
            }
        }
        self.queue_comparisons(cx, |_, of| of == peer);
    }

    fn queue_comparisons(&mut self, cx: &mut NodeContext, which: impl Fn(VnodeId, NodeId) -> bool) {
        let mut all = BTreeSet::new();
        for vnode in cx.own_vnodes() {
            let peers = self.peers_to_exchange(cx, vnode).into_iter();
            all.extend(peers.map(|peer| (vnode, peer)));
        }
        self.urgent.retain(|pair| all.contains(pair));
        self.routine.retain(|pair| all.contains(&pair));
        self.roots.queue_all(all, which);
        self.check_soon(cx.now);
    }

    /// Schedules the comparison of one vnode with its replicas in this region that are up.
    pub(crate) fn compare_with_neighbours(&mut self, cx: &mut NodeContext, vnode: VnodeId) {
        for peer in self.peers_to_exchange(cx, vnode) {
            if cx.is_in_own_region(peer) && cx.is_up(peer) {
                self.compare_pair_soon(cx.now, (vnode, peer));
            }
        }
    }

    /// Schedules an exchange of one vnode with each partner that is up, even if their roots are
    /// equal. A new proposer catches up by these exchanges (rule L5).
    pub(crate) fn exchange_with_partners(&mut self, cx: &mut NodeContext, vnode: VnodeId) {
        for peer in self.peers_to_exchange(cx, vnode) {
            if cx.is_up(peer) {
                self.queue_exchange((vnode, peer), false);
            }
        }
        self.check_soon(cx.now);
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
            .then(|| tombstone_index::start_of(vnode));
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
            let broken = RepairSummary {
                aborted: 1,
                ..RepairSummary::default()
            };
            return self.exchange_ended(cx, &exchange, broken);
        }
        self.compare(cx, exchange, differs == Some(true));
    }

    /// Takes the first step of an exchange. `differs` says whether the roots are known to differ.
    fn compare(&mut self, cx: &mut NodeContext, mut exchange: Exchange, differs: bool) {
        let (vnode, peer) = (exchange.vnode, exchange.peer);
        // A final sync only gives data away, so this node need not adopt any dots.
        exchange.adopts = !cx.replica.is_complete(vnode) && !exchange.is_final_sync;
        let needs_seen = exchange.adopts || cx.replica.is_to_compare_residual(vnode, peer);
        let is_linearizable = cx.is_linearizable(vnode);
        if !needs_seen && !is_linearizable && differs {
            cx.replica.mark_filled(vnode);
            exchange.ranges.push(Range::ALL);
            return self.take_next_step(cx, exchange);
        }
        self.keep(exchange);
        let row = cx.replica.acceptor_row(vnode);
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

    /// The next exchange of a queue that could begin now, from the index `first` on.
    fn startable<V>(
        &self,
        cx: &NodeContext,
        of: &ExchangeQueue<V>,
        first: usize,
    ) -> Option<VnodePeer> {
        let in_progress = &self.in_progress;
        let mut with_peer: SmallMap<NodeId, usize> = SmallMap::new();
        for exchange in in_progress.values() {
            *with_peer.entry(exchange.peer).or_default() += 1;
        }
        // The steps of many deferred exchanges would end after their timeouts.
        let routine_waits =
            cx.scheduler.defers(cx.now) && in_progress.values().any(|exchange| exchange.is_routine);
        let is_available =
            |peer: NodeId| cx.is_up(peer) && with_peer.get(&peer).is_none_or(|n| *n < PER_PEER_MAX);
        of.find(first, is_available, |(vnode, peer)| {
            // Replicas differ until each has merged the log. An exchange would resend its records.
            let is_deferred = (routine_waits || cx.replica.has_slow_log(vnode))
                && self.routine.contains((vnode, peer));
            !is_deferred && !cx.is_paused(vnode) && !in_progress.contains_key(&vnode)
        })
    }

    /// A random urgent exchange that can begin. With a fixed order, all nodes would begin with the
    /// same one, and two nodes would send each other the same keys at the same time.
    fn urgent(&mut self, cx: &mut NodeContext) -> Option<(VnodeId, NodeId)> {
        if self.urgent.is_empty() {
            return None;
        }
        let count = self.urgent.len();
        let first = cx.rng.random_range(0..count);
        self.startable(cx, &self.urgent, first)
    }

    /// Schedules the comparison of everything that this node shares with the next other node, if it
    /// is time.
    pub(crate) fn compare_with_next_peer(&mut self, cx: &mut NodeContext) {
        let now = cx.now;
        if self.next_peer_at > now {
            return;
        }
        let replicas = BTreeSet::from_iter(cx.pairs().into_iter().map(|(_, peer)| peer));
        let mut up = Vec::from_iter(replicas.into_iter().filter(|peer| cx.is_up(*peer)));
        self.pause(cx, up.len());
        // Skip the regions with which this node is about to catch up. The catch-up compares them.
        up.retain(|node| !self.is_catching_up_with(cx, *node));
        let last = self.last_peer;
        let behind = up.iter().find(|node| last.is_none_or(|last| **node > last));
        if let Some(next) = behind.or(up.first()).copied() {
            self.last_peer = Some(next);
            self.compare_routinely(cx, next);
        }
    }

    /// The next interrupted exchange, if it is time. Exchanges with nodes that are down are
    /// dropped, because everything is compared when these nodes are back.
    fn next_retry(&mut self, cx: &mut NodeContext) -> Option<(VnodeId, NodeId)> {
        let now = cx.now;
        if self.retries.is_empty() || self.retry_at > now {
            return None;
        }
        if self.retries.has_peer(|peer| !cx.is_up(peer)) {
            self.retries.retain(|(_, peer)| cx.is_up(*peer));
        }
        let first = self.last_retry.map(|last| self.retries.index_after(last));
        let next = self.startable(cx, &self.retries, first.unwrap_or(0));
        self.retry_at = now.after(RETRY_DELAY);
        self.last_retry = next;
        next
    }

    /// Sets when to compare with the next node, so that each node is compared once per interval.
    /// Part of the pause is random, so that the nodes do not synchronise.
    fn pause(&mut self, cx: &mut NodeContext, peers: usize) {
        let now = cx.now;
        let interval = cx.config.limits.anti_entropy_interval;
        let share = interval.as_micros() as u64 / peers.max(1) as u64;
        let random = cx.rng.random_range(0..=share);
        let pause = Duration::from_micros(share / 2 + random);
        self.next_peer_at = now.after(pause);
    }

    /// Sends the next request in the exchange of a vnode, and counts its cost.
    pub(crate) fn send_exchange_request(
        &mut self,
        cx: &mut NodeContext,
        vnode: VnodeId,
        of: NodeId,
        what: MaintenanceRequest,
    ) {
        if of != cx.config.me {
            let bytes = what.bytes();
            if let Some(exchange) = self.in_progress.get_mut(&vnode) {
                exchange.cost.rounds += 1;
                exchange.cost.bytes += bytes;
            }
            self.pay(cx, None, bytes);
        }
        cx.request_maintenance(of, what, RequestPurpose::Exchange(vnode));
    }

    /// Takes the cost of sent or received bytes from the budget of exchanges. Returns how long the
    /// budget takes to recover. A stream within the region has the rate `stream_bytes_per_second`.
    pub(crate) fn pay(&mut self, cx: &NodeContext, of: Option<&Exchange>, bytes: u64) -> Duration {
        let (now, limits) = (cx.now, &cx.config.limits);
        let is_copy = of.is_some_and(|of| of.copies_within_region(cx));
        let rate = match (cx.layouts.change(), is_copy) {
            (Some(_), true) => cx.bootstrap_rates().within_region,
            (Some(_), false) => cx.bootstrap_rates().between_regions,
            (None, true) => limits.stream_bytes_per_second.max(1),
            (None, false) => limits.anti_entropy_bytes_per_second.max(1),
        };
        let took = Duration::from_micros(bytes * 1_000_000 / rate);
        let saved = now.before(BUDGET_SAVED_MAX);
        self.paid_until = self.paid_until.max(saved).after(took);
        took
    }

    /// Reserves budget for a response of about this many bytes.
    pub(crate) fn reserve(&mut self, cx: &mut NodeContext, exchange: &mut Exchange, bytes: u64) {
        exchange.reserved = self.pay(cx, Some(exchange), bytes);
        exchange.awaited = if exchange.copies_within_region(cx) {
            exchange.reserved.max(AWAITED_MAX / PAGES_AWAITED_MAX)
        } else {
            exchange.reserved
        };
        *self.awaited.entry(exchange.peer).or_default() += exchange.awaited;
    }

    /// Gives back the budget that was reserved for a response. Call this when the response arrives,
    /// because its actual size is paid then. Also call it when the response will not arrive.
    pub(crate) fn release(&mut self, exchange: &mut Exchange) {
        let reserved = std::mem::take(&mut exchange.reserved);
        if let Some(awaited) = self.awaited.get_mut(&exchange.peer) {
            *awaited -= std::mem::take(&mut exchange.awaited);
        }
        self.paid_until = self.paid_until.before(reserved);
    }
}
