//! Hedged reads (speculative retries): if a replica is overdue, the read queries one more.
//!
//! A replica is *overdue* once it exceeds its usual tail latency (`latency`). The read then queries
//! the best substitute and uses the first response. See Dean and Barroso, "The tail at scale"
//! (2013). A read is hedged at most once.
//!
//! Hedging would worsen an overload, so it is limited by a token bucket that allows a small burst.
//! Every read deposits a fraction of a hedge, as does every write that waits for a relay, because
//! `relay` shares the budget. When the budget is empty, a read waits for `read_escalation_timeout`
//! and then queries all replicas.
//!
//! A slow replica receives no reads, so its recovery would go unnoticed. A small fraction of reads
//! therefore also *probe* it with a digest request for the same key. The probe only measures
//! latency: the read neither uses nor waits for the response.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::{Header, Message, ReadRequest, ReplicaRequest, RequestId};
use quorate_ring::NodeId;

use crate::api::Event;
use crate::cluster::latency::{PeerResponsiveness, RpcKind};
use crate::cluster::target::KeyTarget;
use crate::config::Limits;
use crate::context::{NodeContext, remaining_ms};
use crate::coordinator::{Coordinator, RequestKind, Timer};
use crate::permissions::Permission;
use crate::time::Time;

/// The cost of one hedge, in budget units. Each deposit adds `hedge_percent` units.
const PRICE: u64 = 100;
/// The idle time after which a replica may be probed. A recovered replica receives reads again
/// after about a second, and each node probes it at most once per second.
const PROBE_EVERY: Duration = Duration::from_secs(1);
/// At most one read in this many sends a probe. Replica ranking matters little at low load.
const PROBE_SHARE: u32 = 32;

/// The budget for hedges, and the number of reads since the last probe.
#[derive(Debug)]
pub(crate) struct HedgeBudget {
    /// The tokens available for hedged requests. One hedge costs [`PRICE`].
    budget: u64,
    /// The number of reads since the last latency probe.
    unprobed: u32,
}

impl HedgeBudget {
    pub(crate) fn new(limits: &Limits) -> Self {
        HedgeBudget {
            budget: HedgeBudget::burst_limit(limits),
            unprobed: 0,
        }
    }

    fn burst_limit(limits: &Limits) -> u64 {
        match limits.hedge_percent {
            0 => 0,
            _ => u64::from(limits.hedge_burst) * PRICE,
        }
    }

    /// Adds one request's share of tokens to the hedge budget, up to the burst limit.
    pub(crate) fn deposit(&mut self, limits: &Limits) {
        let balance = self.budget.saturating_add(limits.hedge_percent.into());
        self.budget = balance.min(HedgeBudget::burst_limit(limits));
    }

    /// Withdraws the cost of a hedge. Returns false if the budget is too low.
    pub(crate) fn try_spend(&mut self) -> bool {
        let remaining = self.budget.checked_sub(PRICE);
        self.budget = remaining.unwrap_or(self.budget);
        remaining.is_some()
    }
}

impl Coordinator {
    /// Sets a read's first timer after its initial queries, and occasionally probes another
    /// replica.
    pub(crate) fn arm_hedge_and_probe(&mut self, cx: &mut NodeContext, id: RequestId) {
        self.hedging.deposit(&cx.config.limits);
        self.hedging.unprobed = self.hedging.unprobed.saturating_add(1);
        if self.hedging.unprobed >= PROBE_SHARE
            && let Some(read) = self.read_state(id)
            && let Some(node) = self.node_to_probe(cx, read.untried_candidates())
        {
            let target = read.target.clone();
            self.send_latency_probe(cx, node, &target);
        }
        self.set_read_timer(cx, id);
    }

    /// Sets a read's hedge or escalation timer. A hedge is due as soon as a replica is overdue. The
    /// escalation is due at the escalation timeout, but never before a replica is overdue.
    fn set_read_timer(&mut self, cx: &mut NodeContext, id: RequestId) {
        let now = cx.now;
        let Some((request_cx, read)) = self.read_request_mut(id) else {
            return;
        };
        let overdue = Self::overdue_at(cx, read.pending_queries());
        let timeout = cx.config.limits.read_escalation_timeout;
        let escalates_at = request_cx.began.after(timeout);
        let may_hedge = !read.is_hedging_finished() && !read.untried_candidates().is_empty();
        let (due_at, timer) = match overdue {
            Some(at) if may_hedge && at < escalates_at => (at, Timer::Hedge),
            Some(at) => (at.max(escalates_at), Timer::Escalation),
            None => (escalates_at, Timer::Escalation),
        };
        // A timer in the past is due now.
        let due_at = due_at.max(now);
        if due_at >= request_cx.deadline {
            return;
        }
        read.timer = Some((due_at, timer));
        self.timers.insert((due_at, id, timer));
    }

    /// Returns the earliest time at which one of these replicas becomes overdue.
    fn overdue_at(cx: &NodeContext, awaited: impl Iterator<Item = (NodeId, Time)>) -> Option<Time> {
        let due = awaited.map(|(node, at)| at.after(cx.overdue_after(node, RpcKind::Read)));
        due.min()
    }

    /// Postpones a read's escalation if none of its replicas is overdue yet, as happens with
    /// distant or slow replicas. Returns whether it did.
    pub(crate) fn try_postpone_escalation(&mut self, cx: &mut NodeContext, id: RequestId) -> bool {
        let now = cx.now;
        let Some(read) = self.read_state(id) else {
            return false;
        };
        let is_postponed =
            Self::overdue_at(cx, read.pending_queries()).is_some_and(|overdue| overdue > now);
        if is_postponed {
            self.set_read_timer(cx, id);
        }
        is_postponed
    }

    /// Handles the hedge timer: queries one more replica if one is still overdue.
    pub(crate) fn on_hedge(&mut self, cx: &mut NodeContext, id: RequestId) {
        self.hedge_read(cx, id);
        self.set_read_timer(cx, id);
    }

    fn hedge_read(&mut self, cx: &mut NodeContext, id: RequestId) {
        let now = cx.now;
        let Some(state) = self.requests.get_mut(&id) else {
            return;
        };
        let RequestKind::Read(read) = &mut state.kind else {
            return;
        };
        let overdue: Vec<NodeId> = read
            .pending_queries()
            .filter(|(node, at)| at.after(cx.overdue_after(*node, RpcKind::Read)) <= now)
            .map(|(node, _)| node)
            .collect();
        if overdue.is_empty() {
            return;
        }
        // Skip unresponsive replicas, because a hedge to one would not speed up the read.
        let substitute = cx
            .rank_nodes(read.untried_candidates().iter().copied(), RpcKind::Read)
            .into_iter()
            .filter(|(class, _)| *class != PeerResponsiveness::Unresponsive)
            .find(|(_, node)| read.can_replace(*node, &overdue));
        let Some((_, node)) = substitute else {
            read.give_up_hedging();
            return;
        };
        if !self.hedging.try_spend() {
            read.give_up_hedging();
            cx.emit(Event::HedgeRejected);
            return;
        }
        let queries = vec![read.hedge(now, node)];
        cx.emit(Event::HedgeSent);
        if let Some(log) = &mut state.request_cx.explain_log {
            log.record_queries(now, &queries);
        }
        self.send_queries(cx, id, queries);
    }

    /// Sets the timer that fires when the coordinator of a forwarded read is overdue.
    pub(crate) fn set_forward_timer(&mut self, cx: &mut NodeContext, id: RequestId) {
        let now = cx.now;
        let Some(forward) = self.forward_state_mut(id) else {
            return;
        };
        let Some(coordinator) = forward.current_coordinator() else {
            return;
        };
        if forward.untried_candidates().is_empty() {
            return;
        }
        let overdue = forward
            .sent_at
            .after(cx.overdue_after(coordinator, forward.rpc_kind()));
        // If this node is a replica that forwarded the read to the write owner by preference, it
        // coordinates the read itself instead of hedging. Use a longer timeout in that case,
        // because a digest mismatch would add to the owner's load.
        let me = cx.config.me;
        let is_optional = forward.untried_candidates() == [me]
            && cx.may(Permission::Coordinate)
            && !cx.health.avoids(me);
        let timer = if is_optional {
            (
                overdue.after(cx.config.limits.read_escalation_timeout),
                Timer::Escalation,
            )
        } else {
            (overdue.max(now), Timer::Hedge)
        };
        if let Some((at, timer)) = forward.timer.replace(timer) {
            self.timers.remove(&(at, id, timer));
        }
        self.timers.insert((timer.0, id, timer.1));
    }

    /// Hedges a forwarded read to a second coordinator if the first is overdue.
    pub(crate) fn hedge_forward(&mut self, cx: &mut NodeContext, id: RequestId) {
        let now = cx.now;
        let Some(state) = self.requests.get_mut(&id) else {
            return;
        };
        let RequestKind::Forward(forward) = &mut state.kind else {
            return;
        };
        let kind = forward.rpc_kind();
        let Some(coordinator) = forward.current_coordinator() else {
            return;
        };
        if forward.untried_candidates().is_empty() {
            return;
        }
        if forward.sent_at.after(cx.overdue_after(coordinator, kind)) > now {
            return self.set_forward_timer(cx, id);
        }
        let others = cx.rank_nodes(forward.untried_candidates().iter().copied(), kind);
        let best = others
            .first()
            .filter(|(class, _)| *class != PeerResponsiveness::Unresponsive)
            .map(|(_, node)| *node);
        let Some(node) = best else {
            forward.set_hedge_target(None);
            return;
        };
        if !self.hedging.try_spend() {
            forward.set_hedge_target(None);
            cx.emit(Event::HedgeRejected);
            return;
        }
        forward.set_hedge_target(Some(node));
        let header = Header {
            timeout_ms: remaining_ms(now, state.request_cx.deadline),
            ..forward.header.clone()
        };
        let message = Message::Request(id, header, forward.request.clone());
        if let Some(log) = &mut state.request_cx.explain_log {
            log.record_forward(now, node);
        }
        cx.record_request(node, id, kind);
        cx.send(node, message);
        cx.emit(Event::HedgeSent);
    }

    /// Returns the first of these nodes that is due for a latency probe.
    fn node_to_probe(&self, cx: &NodeContext, others: &[NodeId]) -> Option<NodeId> {
        let now = cx.now;
        others.iter().copied().find(|node| {
            let peer = cx.peers.get(node).filter(|peer| peer.up);
            let read_at = peer.map(|peer| peer.stats.last_read_at());
            read_at.is_some_and(|at| at.is_none_or(|at| now.since(at) >= PROBE_EVERY))
        })
    }

    fn send_latency_probe(&mut self, cx: &mut NodeContext, node: NodeId, target: &KeyTarget) {
        let now = cx.now;
        self.hedging.unprobed = 0;
        let id = cx.fresh_id();
        let read = ReadRequest {
            vnode: target.vnode,
            bucket: target.id,
            key: target.key_bytes(),
            digest_only: true,
            strict: false,
            hinted: false,
            known_dots: Bytes::new(),
            checksum: None,
            record_if_ttl: None,
        };
        cx.record_request(node, id, RpcKind::Read);
        let header = cx.header(now.after(cx.config.limits.timeout));
        let message = Message::Replica(id, header, ReplicaRequest::Read(read));
        cx.send(node, message);
        cx.emit(Event::Probed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budget_is_a_share_of_reads_plus_a_small_burst() {
        let limits = Limits {
            hedge_percent: 10,
            hedge_burst: 3,
            ..Limits::default()
        };
        let mut hedging = HedgeBudget::new(&limits);
        let spend =
            |hedging: &mut HedgeBudget| (0..1_000).take_while(|_| hedging.try_spend()).count();
        assert_eq!(spend(&mut hedging), 3);
        for _ in 0..9 {
            hedging.deposit(&limits);
        }
        assert_eq!(spend(&mut hedging), 0);
        hedging.deposit(&limits);
        assert_eq!(spend(&mut hedging), 1);
        // Unspent budget does not accumulate beyond the burst.
        for _ in 0..10_000 {
            hedging.deposit(&limits);
        }
        assert_eq!(spend(&mut hedging), 3);
    }

    #[test]
    fn a_share_of_zero_disables_hedging() {
        let limits = Limits {
            hedge_percent: 0,
            ..Limits::default()
        };
        let mut hedging = HedgeBudget::new(&limits);
        hedging.deposit(&limits);
        assert!(!hedging.try_spend());
    }
}
