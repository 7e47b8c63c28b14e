//! Root hash comparison: finds the vnodes that need anti-entropy. In one message, two nodes compare
//! the roots of all Merkle trees that they share.
//!
//! Normally only vnodes whose roots differ are exchanged. A vnode that is recovering, bootstrapping
//! or being handed over, or that has residual tombstones
//! (`replica::vnodes::residual`), is always exchanged, because it needs more than the
//! divergent values.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_protocol::{MaintenanceReply, MaintenanceRequest, ROOTS_MAX, RepairSummary, VnodeId};
use quorate_ring::NodeId;

use crate::anti_entropy::AntiEntropy;
use crate::anti_entropy::routine::VnodePeer;
use crate::api::Event;
use crate::context::NodeContext;
use crate::context::pending_requests::RequestPurpose;
use crate::small_map::SmallMap;
use crate::time::Time;

/// The delay before retrying a comparison that got no response.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// This node's queued and running root comparisons. At most one runs per peer.
#[derive(Debug, Default)]
pub(crate) struct RootComparisonTable {
    /// The vnodes to compare as soon as possible, by node.
    due: SmallMap<NodeId, BTreeSet<VnodeId>>,
    /// The running comparisons, by peer.
    in_progress: SmallMap<NodeId, RootComparison>,
    /// When to try again after a failure.
    retry_at: Option<Time>,
}

#[derive(Debug)]
struct RootComparison {
    began: Time,
    /// The vnodes being compared, in ascending order.
    vnodes: Vec<VnodeId>,
    responses: SmallMap<NodeId, Vec<Option<u128>>>,
}

impl RootComparisonTable {
    /// Queues the `pairs` that match `is_selected`, and drops previously queued pairs that are not
    /// in `pairs`.
    pub(crate) fn queue_all(
        &mut self,
        mut pairs: BTreeSet<(VnodeId, NodeId)>,
        is_selected: impl Fn(VnodeId, NodeId) -> bool,
    ) {
        pairs.retain(|pair| self.is_queued(*pair) || is_selected(pair.0, pair.1));
        self.due = SmallMap::new();
        self.extend(pairs);
    }

    /// Queues the root comparison of one vnode with one peer.
    pub(crate) fn queue(&mut self, pair: VnodePeer) {
        let (vnode, node) = pair;
        self.due.entry(node).or_default().insert(vnode);
    }

    fn extend(&mut self, pairs: impl IntoIterator<Item = VnodePeer>) {
        for pair in pairs {
            self.queue(pair);
        }
    }

    fn is_queued(&self, pair: VnodePeer) -> bool {
        let (vnode, node) = pair;
        self.due.get(&node).is_some_and(|due| due.contains(&vnode))
    }

    fn has_queued(&self) -> bool {
        self.due.values().any(|due| !due.is_empty())
    }

    /// Whether a comparison of `vnode` is queued or running with a peer that matches `is_peer`.
    pub(crate) fn has_pending_comparison(
        &self,
        vnode: VnodeId,
        is_peer: impl Fn(NodeId) -> bool,
    ) -> bool {
        let mut nodes = self.due.keys().chain(self.in_progress.keys());
        nodes.any(|node| self.contains((vnode, *node)) && is_peer(*node))
    }

    /// Whether a comparison of this pair is queued or running.
    pub(crate) fn contains(&self, pair: VnodePeer) -> bool {
        let (vnode, node) = pair;
        let in_progress = self.in_progress.get(&node);
        self.is_queued(pair)
            || in_progress.is_some_and(|comparison| comparison.vnodes.binary_search(&vnode).is_ok())
    }

    pub(crate) fn retry_at(&self) -> Option<Time> {
        if self.has_queued() {
            self.retry_at
        } else {
            None
        }
    }
}

impl AntiEntropy {
    /// Begins the comparisons that are due and can begin.
    pub(crate) fn compare_roots(&mut self, cx: &mut NodeContext) {
        let now = cx.now;
        let roots = &mut self.roots;
        roots.extend(self.routine.take_due(now));
        if !roots.has_queued() || roots.retry_at.is_some_and(|at| at > now) {
            return;
        }
        roots.retry_at = None;
        let nodes: Vec<_> = roots.due.keys().copied().collect();
        for node in nodes {
            if !cx.is_up(node) || self.roots.in_progress.contains_key(&node) {
                continue;
            }
            let due = self.roots.due.entry(node).or_default();
            let mut vnodes: Vec<_> = std::iter::from_fn(|| due.pop_first())
                .take(ROOTS_MAX)
                .collect();
            vnodes.retain(|vnode| {
                let needs_exchange = !cx.replica.vnodes.is_complete(*vnode)
                    || cx.replica.vnodes.needs_residual_comparison(*vnode, node)
                    || cx.missing_sources(*vnode).contains(&node)
                    || self.final_syncs.contains(&(*vnode, node));
                if needs_exchange {
                    self.queue_exchange((*vnode, node), false);
                }
                !needs_exchange
            });
            if !vnodes.is_empty() {
                self.request_roots(cx, node, vnodes);
            }
        }
    }

    fn request_roots(&mut self, cx: &mut NodeContext, peer: NodeId, vnodes: Vec<VnodeId>) {
        let request = MaintenanceRequest::Roots(vnodes.clone());
        let comparison = RootComparison {
            began: cx.now,
            vnodes,
            responses: SmallMap::new(),
        };
        self.roots.in_progress.insert(peer, comparison);
        self.charge_for_roots(cx, request.bytes());
        for node in [cx.config.me, peer] {
            cx.request_maintenance(node, request.clone(), RequestPurpose::Roots(peer));
        }
    }

    fn charge_for_roots(&mut self, cx: &mut NodeContext, bytes: u64) {
        self.charge_budget(cx, None, bytes);
        self.totals.bytes += bytes;
    }

    /// Handles the root hashes from either side. `reply` is `None` if the request failed.
    pub(crate) fn on_roots_reply(
        &mut self,
        cx: &mut NodeContext,
        peer: NodeId,
        from: NodeId,
        reply: Option<MaintenanceReply>,
    ) {
        let now = cx.now;
        if from == peer
            && let Some(reply) = &reply
        {
            self.charge_for_roots(cx, reply.bytes());
        }
        let in_progress = &mut self.roots.in_progress;
        let Some(mut comparison) = in_progress.remove(&peer) else {
            return;
        };
        let count = comparison.vnodes.len();
        match reply {
            Some(MaintenanceReply::Roots(roots)) if roots.len() == count => {
                comparison.responses.insert(from, roots);
            }
            _ => return self.retry_comparison(cx, peer, comparison),
        }
        let responses = &comparison.responses;
        let (Some(local_roots), Some(remote_roots)) =
            (responses.get(&cx.config.me), responses.get(&peer))
        else {
            in_progress.insert(peer, comparison);
            return;
        };
        self.totals.rounds += 1;
        let root_pairs = local_roots.iter().zip(remote_roots);
        for (vnode, (local, remote)) in comparison.vnodes.iter().zip(root_pairs) {
            if local.is_some() && local == remote {
                self.totals.add(RepairSummary {
                    exchanges: 1,
                    ..RepairSummary::default()
                });
                self.record_in_sync(cx, *vnode, peer, comparison.began);
                cx.emit(Event::ExchangeCompleted);
            } else {
                // If either side could not send its root, the exchange requests it again.
                let pair = (*vnode, peer);
                let difference = local.zip(*remote).map(|(a, b)| a.wrapping_sub(b));
                if !difference.is_some_and(|difference| {
                    self.routine.try_schedule_recheck(now, pair, difference)
                }) {
                    self.queue_exchange(pair, difference.is_some());
                }
            }
        }
        self.schedule_check(now);
    }

    fn retry_comparison(&mut self, cx: &mut NodeContext, peer: NodeId, comparison: RootComparison) {
        let now = cx.now;
        cx.forget_requests(&RequestPurpose::Roots(peer));
        let pairs = comparison.vnodes.into_iter().map(|vnode| (vnode, peer));
        self.roots.extend(pairs);
        self.roots.retry_at = Some(now.after(RETRY_DELAY));
    }

    /// Requeues the running comparisons after a layout change or a local state loss.
    pub(crate) fn restart_comparisons(
        &mut self,
        cx: &mut NodeContext,
        pairs: &BTreeSet<(VnodeId, NodeId)>,
    ) {
        let in_progress = std::mem::take(&mut self.roots.in_progress);
        for (peer, comparison) in in_progress {
            cx.forget_requests(&RequestPurpose::Roots(peer));
            let due = comparison.vnodes.into_iter().map(|vnode| (vnode, peer));
            self.roots.extend(due);
        }
        for (node, due) in &mut self.roots.due {
            due.retain(|vnode| pairs.contains(&(*vnode, *node)));
        }
    }
}
