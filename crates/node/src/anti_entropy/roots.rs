//! Root hash comparison: finds the vnodes that need anti-entropy. In one message, two nodes compare
//! the roots of all Merkle trees that they share.
//!
//! Only vnodes whose roots differ are exchanged. A vnode that recovers, is being bootstrapped or
//! handed over, or has remains of purged tombstones (`replica::deletion::residual_tombstones`), is
//! exchanged in any case, because it needs more than the values that differ.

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

/// The pause after a node did not respond.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The comparisons of this node, at most one with each other node.
#[derive(Debug, Default)]
pub(crate) struct RootComparisonTable {
    /// The vnodes to compare as soon as possible, by node.
    due: SmallMap<NodeId, BTreeSet<VnodeId>>,
    /// The comparisons under way, by node.
    in_progress: SmallMap<NodeId, RootComparison>,
    /// When to try again after a failure.
    retry_at: Option<Time>,
}

#[derive(Debug)]
struct RootComparison {
    began: Time,
    /// Ascending.
    vnodes: Vec<VnodeId>,
    responses: SmallMap<NodeId, Vec<Option<u128>>>,
}

impl RootComparisonTable {
    /// Schedules the pairs in `all` that `which` selects. Pairs that were due before stay due if
    /// `all` contains them.
    pub(crate) fn queue_all(
        &mut self,
        mut all: BTreeSet<(VnodeId, NodeId)>,
        which: impl Fn(VnodeId, NodeId) -> bool,
    ) {
        all.retain(|pair| self.is_queued(*pair) || which(pair.0, pair.1));
        self.due = SmallMap::new();
        self.extend(all);
    }

    /// Schedules one pair.
    pub(crate) fn queue(&mut self, pair: VnodePeer) {
        let (vnode, node) = pair;
        self.due.entry(node).or_default().insert(vnode);
    }

    fn extend(&mut self, pairs: impl IntoIterator<Item = VnodePeer>) {
        pairs.into_iter().for_each(|pair| self.queue(pair));
    }

    fn is_queued(&self, pair: VnodePeer) -> bool {
        let (vnode, node) = pair;
        self.due.get(&node).is_some_and(|due| due.contains(&vnode))
    }

    fn has_queued(&self) -> bool {
        self.due.values().any(|due| !due.is_empty())
    }

    /// Whether a vnode is being compared with one of these nodes, or will be as soon as possible.
    pub(crate) fn is_due(&self, vnode: VnodeId, with: impl Fn(NodeId) -> bool) -> bool {
        let mut nodes = self.due.keys().chain(self.in_progress.keys());
        nodes.any(|node| self.contains((vnode, *node)) && with(*node))
    }

    /// Whether a pair is being compared, or will be as soon as possible.
    pub(crate) fn contains(&self, pair: VnodePeer) -> bool {
        let (vnode, node) = pair;
        let in_progress = self.in_progress.get(&node);
        self.is_queued(pair)
            || in_progress.is_some_and(|of| of.vnodes.binary_search(&vnode).is_ok())
    }

    pub(crate) fn retry_at(&self) -> Option<Time> {
        self.retry_at.filter(|_| self.has_queued())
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
        let nodes = Vec::from_iter(roots.due.keys().copied());
        for node in nodes {
            if !cx.is_up(node) || self.roots.in_progress.contains_key(&node) {
                continue;
            }
            let due = self.roots.due.entry(node).or_default();
            let mut vnodes = Vec::from_iter(std::iter::from_fn(|| due.pop_first()).take(ROOTS_MAX));
            vnodes.retain(|vnode| {
                let is_exchanged = !cx.replica.is_complete(*vnode)
                    || cx.replica.is_to_compare_residual(*vnode, node)
                    || cx.missing_sources(*vnode).contains(&node)
                    || self.final_syncs.contains(&(*vnode, node));
                if is_exchanged {
                    self.queue_exchange((*vnode, node), false);
                }
                !is_exchanged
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
        let roots = &mut self.roots;
        roots.in_progress.insert(peer, comparison);
        self.charge_for_roots(cx, request.bytes());
        for node in [cx.config.me, peer] {
            cx.request_maintenance(node, request.clone(), RequestPurpose::Roots(peer));
        }
    }

    fn charge_for_roots(&mut self, cx: &mut NodeContext, bytes: u64) {
        self.pay(cx, None, bytes);
        self.totals.bytes += bytes;
    }

    /// Handles the roots of one side. `reply` is `None` if it did not send them.
    pub(crate) fn on_roots_reply(
        &mut self,
        cx: &mut NodeContext,
        peer: NodeId,
        from: NodeId,
        reply: Option<MaintenanceReply>,
    ) {
        let now = cx.now;
        if let Some(reply) = reply.as_ref().filter(|_| from == peer) {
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
        let (Some(mine), Some(theirs)) = (responses.get(&cx.config.me), responses.get(&peer))
        else {
            in_progress.insert(peer, comparison);
            return;
        };
        self.totals.rounds += 1;
        let both = mine.iter().zip(theirs);
        for (vnode, (mine, theirs)) in comparison.vnodes.iter().zip(both) {
            if mine.is_some() && mine == theirs {
                self.totals.add(RepairSummary {
                    exchanges: 1,
                    ..RepairSummary::default()
                });
                self.found_equal(cx, *vnode, peer, comparison.began);
                cx.emit(Event::ExchangeCompleted);
            } else {
                // If one side could not send its root, the exchange asks for it again.
                let pair = (*vnode, peer);
                let difference = mine.zip(*theirs).map(|(a, b)| a.wrapping_sub(b));
                if !difference.is_some_and(|by| self.routine.schedules_recheck(now, pair, by)) {
                    self.queue_exchange(pair, difference.is_some());
                }
            }
        }
        self.check_soon(now);
    }

    fn retry_comparison(&mut self, cx: &mut NodeContext, peer: NodeId, comparison: RootComparison) {
        let now = cx.now;
        cx.forget_requests(&RequestPurpose::Roots(peer));
        let pairs = comparison.vnodes.into_iter().map(|vnode| (vnode, peer));
        let roots = &mut self.roots;
        roots.extend(pairs);
        roots.retry_at = Some(now.after(RETRY_DELAY));
    }

    /// Starts the comparisons under way again, because the layouts have changed
    /// or this node has lost state.
    pub(crate) fn restart_comparisons(
        &mut self,
        cx: &mut NodeContext,
        pairs: &BTreeSet<(VnodeId, NodeId)>,
    ) {
        let in_progress = std::mem::take(&mut self.roots.in_progress);
        for (peer, comparison) in in_progress {
            cx.forget_requests(&RequestPurpose::Roots(peer));
            let vnodes = comparison.vnodes.into_iter();
            let due = vnodes.map(|vnode| (vnode, peer));
            self.roots.extend(due);
        }
        for (node, due) in &mut self.roots.due {
            due.retain(|vnode| pairs.contains(&(*vnode, *node)));
        }
    }
}
