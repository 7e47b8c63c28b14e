//! Manual repair, like `nodetool repair`. A client requests anti-entropy exchanges for one
//! partition, and learns what differed and what they cost.
//!
//! `coordinator::admin::partition_repair` chooses one replica for each vnode of the partition. That
//! replica exchanges with all others, ahead of any other exchange. If an exchange brings new data,
//! the earlier ones are repeated, because their peers lack that data.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_protocol::{MaintenanceReply, Rejection, RepairSummary, ReplicaReply, VnodeId};
use quorate_ring::NodeId;

use crate::anti_entropy::AntiEntropy;
use crate::anti_entropy::exchange::Exchange;
use crate::context::{NodeContext, Waiter};
use crate::small_map::SmallMap;
use crate::time::Time;

/// The maximum number of queued on-demand repairs. Further requests are rejected.
const DEMANDS_MAX: usize = 64;
/// The maximum number of completed exchanges per peer in one repair, and also of interrupted ones.
/// Writes continue meanwhile, so every exchange may find a difference.
const ATTEMPTS_MAX: u32 = 3;
/// The delay before retrying an interrupted exchange.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A request for the local replica to exchange a vnode with all its other replicas.
#[derive(Debug)]
pub(crate) struct OnDemandRepair {
    vnode: VnodeId,
    waiter: Waiter,
    /// The remaining peers, in exchange order.
    left: VecDeque<NodeId>,
    /// The peers whose exchange has completed. They have all the data that this replica had at that
    /// time.
    done: Vec<NodeId>,
    completions: SmallMap<NodeId, u32>,
    interruptions: SmallMap<NodeId, u32>,
    /// The earliest start time of this repair's next exchange.
    next_at: Time,
    total: RepairSummary,
}

impl OnDemandRepair {
    /// Records the end of the exchange with the first remaining peer.
    fn record_exchange(&mut self, now: Time, cost: RepairSummary, learned: bool, peer: &str) {
        let was_aborted = cost.aborted > 0;
        self.total.add(cost);
        let Some(node) = self.left.front().copied() else {
            return;
        };
        // An interrupted exchange may have brought new data too.
        if learned {
            let completions = &self.completions;
            let again = self.done.drain(..);
            self.left
                .extend(again.filter(|node| completions[node] < ATTEMPTS_MAX));
        }
        if was_aborted {
            self.next_at = now.after(RETRY_DELAY);
            let interruptions = self.interruptions.entry(node).or_default();
            *interruptions += 1;
            if *interruptions >= ATTEMPTS_MAX {
                self.left.pop_front();
                self.total.unfinished.push(format!(
                    "repair of partition {} with {peer} was interrupted {ATTEMPTS_MAX} times",
                    self.vnode.partition.0
                ));
            }
            return;
        }
        self.left.pop_front();
        *self.completions.entry(node).or_default() += 1;
        self.done.push(node);
    }
}

impl AntiEntropy {
    /// Accepts the request of a node to exchange a vnode with all its other replicas.
    pub(crate) fn on_repair_request(
        &mut self,
        cx: &mut NodeContext,
        waiter: Waiter,
        vnode: VnodeId,
    ) {
        if self.demands.len() >= DEMANDS_MAX {
            cx.reply(waiter, ReplicaReply::Rejected(Rejection::Overloaded));
            return;
        }
        let others = cx.primaries(vnode).into_iter();
        self.demands.push_back(OnDemandRepair {
            vnode,
            waiter,
            left: others.filter(|n| *n != cx.config.me).collect(),
            done: Vec::new(),
            completions: SmallMap::new(),
            interruptions: SmallMap::new(),
            next_at: cx.now,
            total: RepairSummary::default(),
        });
        self.schedule_check(cx.now);
    }

    /// Returns the next on-demand exchange that can begin. Also replies to finished repairs.
    pub(crate) fn next_on_demand_exchange(
        &mut self,
        cx: &mut NodeContext,
    ) -> Option<(VnodeId, NodeId)> {
        let now = cx.now;
        self.reply_to_finished_repairs(cx);
        self.demands.iter().find_map(|demand| {
            let is_due = demand.next_at <= now && !self.in_progress.contains_key(&demand.vnode);
            if !is_due {
                return None;
            }
            Some((demand.vnode, *demand.left.front()?))
        })
    }

    /// Returns when the next interrupted on-demand exchange is due for a retry.
    pub(crate) fn next_on_demand_retry_at(&self, cx: &NodeContext) -> Option<Time> {
        let now = cx.now;
        self.demands
            .iter()
            .map(|d| d.next_at)
            .filter(|at| *at > now)
            .min()
    }

    /// Replies to the on-demand repairs that have no reachable peers left.
    fn reply_to_finished_repairs(&mut self, cx: &mut NodeContext) {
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
            cx.reply(demand.waiter, ReplicaReply::Maintenance(reply));
        }
    }

    /// Handles the end of an exchange. `cost` also says whether it was completed or interrupted.
    pub(crate) fn on_exchange_ended(
        &mut self,
        cx: &mut NodeContext,
        exchange: &Exchange,
        cost: RepairSummary,
    ) {
        if cost.aborted == 0 {
            self.record_in_sync(cx, exchange.vnode, exchange.peer, exchange.began);
            self.retry_soon(cx.now);
        }
        self.schedule_check(cx.now);
        self.totals.add(cost.clone());
        if !exchange.demanded {
            return;
        }
        let name = cx.name_of(exchange.peer);
        let demand = self.demands.iter_mut().find(|demand| {
            demand.vnode == exchange.vnode && demand.left.front() == Some(&exchange.peer)
        });
        if let Some(demand) = demand {
            // Warn that the repair may be incomplete if the peer's disk is full. Such a peer
            // responds to a bootstrapping node without storing the records that it receives.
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
            demand.record_exchange(cx.now, cost, exchange.learned, &name);
        }
        // Reply to a finished repair now, instead of when the next exchange begins.
        self.reply_to_finished_repairs(cx);
    }

    /// Records that this node and `peer` are in sync: each has all data of `vnode` that the other
    /// had at the time `began`.
    pub(crate) fn record_in_sync(
        &mut self,
        cx: &mut NodeContext,
        vnode: VnodeId,
        peer: NodeId,
        began: Time,
    ) {
        // Do not mark the whole region as compared while a comparison with another of its nodes is
        // pending.
        let region = cx.region_of(peer);
        if !self
            .has_pending_comparison(vnode, |node| cx.is_up(node) && cx.region_of(node) == region)
        {
            cx.mark_region_synced(vnode, peer);
        }
        cx.timeouts.reset_backoff(peer, vnode);
        cx.record_equal_replicas(vnode, peer, began);
        self.routine.remove((vnode, peer));
        if cx.peers.get(&peer).is_some_and(|p| p.up_since <= began) {
            self.reconnected.on_exchange_completed((vnode, peer));
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::RequestId;
    use quorate_ring::{Keyspace, Partition};

    use super::*;

    const FIRST: NodeId = NodeId(1);
    const SECOND: NodeId = NodeId(2);

    /// Returns the peers that are left after exchanges, each given as (interrupted, learned).
    fn peers_left_after(exchanges: &[(bool, bool)]) -> Vec<NodeId> {
        let mut repair = OnDemandRepair {
            vnode: VnodeId {
                partition: Partition(0),
                keyspace: Keyspace::new(3, None).unwrap().id(),
            },
            waiter: Waiter::Local(RequestId(1)),
            left: [FIRST, SECOND].into(),
            done: Vec::new(),
            completions: SmallMap::new(),
            interruptions: SmallMap::new(),
            next_at: Time::default(),
            total: RepairSummary::default(),
        };
        for &(is_interrupted, learned) in exchanges {
            let cost = RepairSummary {
                aborted: is_interrupted.into(),
                ..RepairSummary::default()
            };
            repair.record_exchange(Time::default(), cost, learned, "peer");
        }
        repair.left.into()
    }

    #[test]
    fn interruptions_do_not_keep_new_data_from_a_peer() {
        let interrupted_first = [(true, false), (true, false), (false, false), (false, true)];
        assert_eq!(peers_left_after(&interrupted_first), [FIRST]);
        let interrupted_second = [(false, false), (true, true), (false, false)];
        assert_eq!(peers_left_after(&interrupted_second), [FIRST]);
    }
}
