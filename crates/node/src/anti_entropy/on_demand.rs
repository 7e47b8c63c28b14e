//! Manual repair, like `nodetool repair`. A client requests anti-entropy exchanges for one
//! partition, and learns what differed and what they cost.
//!
//! `coordinator::admin::partition_repair` chooses one replica for each vnode of the partition. That
//! replica exchanges with all others, before it makes any other exchange. If an exchange brings new
//! data, the earlier ones are repeated, because their peers lack that data.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_protocol::{MaintenanceReply, Rejection, RepairSummary, ReplicaReply, VnodeId};
use quorate_ring::NodeId;

use crate::anti_entropy::AntiEntropy;
use crate::anti_entropy::exchange::Exchange;
use crate::context::{NodeContext, Waiter};
use crate::small_map::SmallMap;
use crate::time::Time;

/// The maximum number of demands that wait at a replica. It rejects more.
const DEMANDS_MAX: usize = 64;
/// How often a replica exchanges with one other replica for one demand. Writes continue in the
/// meantime, so there may be a difference each time.
const ATTEMPTS_MAX: u32 = 3;
/// The pause before the next attempt, if an exchange was interrupted.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A request to this node, as a replica, to exchange a vnode with all its other replicas.
#[derive(Debug)]
pub(crate) struct OnDemandRepair {
    vnode: VnodeId,
    waiter: Waiter,
    /// The nodes to exchange with, in this order.
    left: VecDeque<NodeId>,
    /// The nodes with which the exchange is done. They have everything that this replica had at
    /// that time.
    done: Vec<NodeId>,
    attempts: SmallMap<NodeId, u32>,
    /// When the next exchange of this demand may begin.
    next_at: Time,
    total: RepairSummary,
}

impl OnDemandRepair {
    /// Records that the exchange with the first of the remaining nodes has ended.
    fn ended(&mut self, now: Time, cost: RepairSummary, learned: bool, peer: &str) {
        let broken = cost.aborted > 0;
        self.total.add(cost);
        let Some(node) = self.left.front().copied() else {
            return;
        };
        let attempts = self.attempts.entry(node).or_default();
        *attempts += 1;
        if broken {
            self.next_at = now.after(RETRY_DELAY);
            if *attempts >= ATTEMPTS_MAX {
                self.left.pop_front();
                self.total.unfinished.push(format!(
                    "repair of partition {} with {peer} was interrupted {ATTEMPTS_MAX} times",
                    self.vnode.partition.0
                ));
            }
            return;
        }
        self.left.pop_front();
        if learned {
            let attempts = &self.attempts;
            let again = self.done.drain(..);
            self.left
                .extend(again.filter(|node| attempts[node] < ATTEMPTS_MAX));
        }
        self.done.push(node);
    }
}

impl AntiEntropy {
    /// Accepts the request of a node to exchange a vnode with all its other replicas.
    pub(crate) fn on_demand(&mut self, cx: &mut NodeContext, waiter: Waiter, vnode: VnodeId) {
        let rejection = if !cx.config.maintenance {
            Some(Rejection::InvalidArgument(
                "anti-entropy is disabled on this node".to_owned(),
            ))
        } else if self.demands.len() >= DEMANDS_MAX {
            Some(Rejection::Overloaded)
        } else {
            None
        };
        if let Some(rejection) = rejection {
            cx.reply(waiter, ReplicaReply::Rejected(rejection));
            return;
        }
        let others = cx.primaries(vnode).into_iter();
        self.demands.push_back(OnDemandRepair {
            vnode,
            waiter,
            left: others.filter(|n| *n != cx.config.me).collect(),
            done: Vec::new(),
            attempts: SmallMap::new(),
            next_at: cx.now,
            total: RepairSummary::default(),
        });
        self.check_soon(cx.now);
    }

    /// Returns the next exchange on demand that can begin. Also replies to the demands that are
    /// finished.
    pub(crate) fn demanded(&mut self, cx: &mut NodeContext) -> Option<(VnodeId, NodeId)> {
        let now = cx.now;
        self.reply_to_demands(cx);
        let mut demands = self.demands.iter();
        demands.find_map(|demand| {
            let is_due = demand.next_at <= now && !self.in_progress.contains_key(&demand.vnode);
            let peer = demand.left.front().filter(|_| is_due)?;
            Some((demand.vnode, *peer))
        })
    }

    /// When to retry the next interrupted exchange on demand.
    pub(crate) fn demanded_later(&self, cx: &NodeContext) -> Option<Time> {
        let now = cx.now;
        let demands = self.demands.iter();
        demands.map(|d| d.next_at).filter(|at| *at > now).min()
    }

    /// Replies to the demands that have no reachable nodes left to exchange with.
    fn reply_to_demands(&mut self, cx: &mut NodeContext) {
        for mut demand in std::mem::take(&mut self.demands) {
            while let Some(node) = demand.left.pop_front() {
                if cx.is_up(node) {
                    demand.left.push_front(node);
                    break;
                }
                demand.total.unfinished.push(format!(
                    "replica {} of partition {} is unreachable",
                    cx.name_of(node),
                    demand.vnode.partition.0
                ));
            }
            if !demand.left.is_empty() {
                self.demands.push_back(demand);
                continue;
            }
            let reply = Box::new(MaintenanceReply::Repaired(demand.total));
            let reply = ReplicaReply::Maintenance(reply);
            cx.reply(demand.waiter, reply);
        }
    }

    /// Handles the end of an exchange. `cost` also says whether it was completed or interrupted.
    pub(crate) fn exchange_ended(
        &mut self,
        cx: &mut NodeContext,
        exchange: &Exchange,
        cost: RepairSummary,
    ) {
        if cost.aborted == 0 {
            self.found_equal(cx, exchange.vnode, exchange.peer, exchange.began);
            self.retry_soon(cx.now);
        }
        self.check_soon(cx.now);
        self.totals.add(cost.clone());
        if !exchange.demanded {
            return;
        }
        let name = cx.name_of(exchange.peer);
        let mut demands = self.demands.iter_mut();
        let is_of = |demand: &&mut OnDemandRepair| {
            demand.vnode == exchange.vnode && demand.left.front() == Some(&exchange.peer)
        };
        if let Some(demand) = demands.find(is_of) {
            // A full peer responds to a bootstrapping node without storing its records.
            let is_full = cx
                .peers
                .get(&exchange.peer)
                .is_some_and(|peer| peer.full.is_some());
            if is_full && cost.keys > 0 && cx.layouts.change().is_some() {
                demand.total.unfinished.push(format!(
                    "repair may be incomplete on {name} for partition {}: disk nearly full",
                    exchange.vnode.partition.0
                ));
            }
            demand.ended(cx.now, cost, exchange.learned, &name);
        }
        // If the demand is finished, reply now, and not only when the next exchange begins.
        self.reply_to_demands(cx);
    }

    /// Records that this node and another one have all data that either had of a vnode at `began`.
    pub(crate) fn found_equal(
        &mut self,
        cx: &mut NodeContext,
        vnode: VnodeId,
        peer: NodeId,
        began: Time,
    ) {
        // Do not count the whole region as compared if this vnode is still to be compared with a
        // node there.
        let region = cx.region_of(peer);
        let is_there = |node| cx.is_up(node) && cx.region_of(node) == region;
        if !self.is_due(vnode, is_there) {
            cx.compared_with(vnode, peer);
        }
        cx.timeouts.reset_backoff(peer, vnode);
        cx.last_equal_at.insert((vnode, peer), began);
        self.routine.remove((vnode, peer));
        if cx.peers.get(&peer).is_some_and(|p| p.up_since <= began) {
            self.reconnected.on_exchange_completed((vnode, peer));
        }
    }
}
