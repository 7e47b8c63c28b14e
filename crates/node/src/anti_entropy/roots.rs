//! Root hash comparison: finds the vnodes that need anti-entropy. In one message, two nodes compare
//! the roots of all Merkle trees that they share.
//!
//! Only vnodes whose roots differ are exchanged. A vnode that recovers, is being bootstrapped or
//! handed over, or has remains of purged tombstones (`replica::deletion::residual_tombstones`), is
//! exchanged in any case, because it needs more than the values that differ.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_protocol::{MaintenanceReply, MaintenanceRequest, ROOTS_MAX, Repaired, VnodeId};
use quorate_ring::NodeId;

use crate::anti_entropy::AntiEntropy;
use crate::anti_entropy::routine::Pair;
use crate::api::Event;
use crate::context::NodeContext;
use crate::context::pending_requests::Purpose;
use crate::small_map::SmallMap;
use crate::time::Time;

/// The pause after a node did not answer.
const AFTER_FAILURE: Duration = Duration::from_millis(500);

/// The comparisons of this node, at most one with each other node.
#[derive(Debug, Default)]
pub(crate) struct Roots {
    /// The vnodes to compare as soon as possible, by node.
    due: SmallMap<NodeId, BTreeSet<VnodeId>>,
    /// The comparisons under way, by node.
    under_way: SmallMap<NodeId, Comparison>,
    /// When to try again after a failure.
    retry_at: Option<Time>,
}

#[derive(Debug)]
struct Comparison {
    began: Time,
    /// Ascending.
    vnodes: Vec<VnodeId>,
    answers: SmallMap<NodeId, Vec<Option<u128>>>,
}

impl Roots {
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
    pub(crate) fn queue(&mut self, pair: Pair) {
        let (vnode, node) = pair;
        self.due.entry(node).or_default().insert(vnode);
    }

    fn extend(&mut self, pairs: impl IntoIterator<Item = Pair>) {
        pairs.into_iter().for_each(|pair| self.queue(pair));
    }

    fn is_queued(&self, pair: Pair) -> bool {
        let (vnode, node) = pair;
        self.due.get(&node).is_some_and(|due| due.contains(&vnode))
    }

    fn has_queued(&self) -> bool {
        self.due.values().any(|due| !due.is_empty())
    }

    /// Whether a vnode is being compared with one of these nodes, or will be as soon as possible.
    pub(crate) fn is_due(&self, vnode: VnodeId, with: impl Fn(NodeId) -> bool) -> bool {
        let mut nodes = self.due.keys().chain(self.under_way.keys());
        nodes.any(|node| self.contains((vnode, *node)) && with(*node))
    }

    /// Whether a pair is being compared, or will be as soon as possible.
    pub(crate) fn contains(&self, pair: Pair) -> bool {
        let (vnode, node) = pair;
        let under_way = self.under_way.get(&node);
        self.is_queued(pair) || under_way.is_some_and(|of| of.vnodes.binary_search(&vnode).is_ok())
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
            if !cx.is_up(node) || self.roots.under_way.contains_key(&node) {
                continue;
            }
            let due = self.roots.due.entry(node).or_default();
            let mut vnodes = Vec::from_iter(std::iter::from_fn(|| due.pop_first()).take(ROOTS_MAX));
            vnodes.retain(|vnode| {
                let is_exchanged = !cx.replica.is_complete(*vnode)
                    || cx.replica.is_to_compare_residual(*vnode, node)
                    || cx.missing_sources(*vnode).contains(&node)
                    || self.handovers.contains(&(*vnode, node));
                if is_exchanged {
                    self.queue_exchange((*vnode, node), false);
                }
                !is_exchanged
            });
            if !vnodes.is_empty() {
                self.ask_for_roots(cx, node, vnodes);
            }
        }
    }

    fn ask_for_roots(&mut self, cx: &mut NodeContext, peer: NodeId, vnodes: Vec<VnodeId>) {
        let asked = MaintenanceRequest::Roots(vnodes.clone());
        let comparison = Comparison {
            began: cx.now,
            vnodes,
            answers: SmallMap::new(),
        };
        let roots = &mut self.roots;
        roots.under_way.insert(peer, comparison);
        self.pay_for_roots(cx, asked.bytes());
        for node in [cx.config.me, peer] {
            cx.request_maintenance(node, asked.clone(), Purpose::Roots(peer));
        }
    }

    fn pay_for_roots(&mut self, cx: &mut NodeContext, bytes: u64) {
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
            self.pay_for_roots(cx, reply.bytes());
        }
        let under_way = &mut self.roots.under_way;
        let Some(mut comparison) = under_way.remove(&peer) else {
            return;
        };
        let count = comparison.vnodes.len();
        match reply {
            Some(MaintenanceReply::Roots(roots)) if roots.len() == count => {
                comparison.answers.insert(from, roots);
            }
            _ => return self.retry_comparison(cx, peer, comparison),
        }
        let answers = &comparison.answers;
        let (Some(mine), Some(theirs)) = (answers.get(&cx.config.me), answers.get(&peer)) else {
            under_way.insert(peer, comparison);
            return;
        };
        self.totals.rounds += 1;
        let both = mine.iter().zip(theirs);
        for (vnode, (mine, theirs)) in comparison.vnodes.iter().zip(both) {
            if mine.is_some() && mine == theirs {
                self.totals.add(Repaired {
                    exchanges: 1,
                    ..Repaired::default()
                });
                self.found_equal(cx, *vnode, peer, comparison.began);
                cx.emit(Event::Exchanged);
            } else {
                // If one side could not send its root, the exchange asks for it again.
                let pair = (*vnode, peer);
                let difference = mine.zip(*theirs).map(|(a, b)| a.wrapping_sub(b));
                if !difference.is_some_and(|by| self.routine.compares_again(now, pair, by)) {
                    self.queue_exchange(pair, difference.is_some());
                }
            }
        }
        self.check_soon(now);
    }

    fn retry_comparison(&mut self, cx: &mut NodeContext, peer: NodeId, comparison: Comparison) {
        let now = cx.now;
        cx.forget_requests(&Purpose::Roots(peer));
        let pairs = comparison.vnodes.into_iter().map(|vnode| (vnode, peer));
        let roots = &mut self.roots;
        roots.extend(pairs);
        roots.retry_at = Some(now.after(AFTER_FAILURE));
    }

    /// Starts the comparisons under way again, because the layouts have changed
    /// or this node has lost state.
    pub(crate) fn restart_comparisons(
        &mut self,
        cx: &mut NodeContext,
        pairs: &BTreeSet<(VnodeId, NodeId)>,
    ) {
        let under_way = std::mem::take(&mut self.roots.under_way);
        for (peer, comparison) in under_way {
            cx.forget_requests(&Purpose::Roots(peer));
            let vnodes = comparison.vnodes.into_iter();
            let due = vnodes.map(|vnode| (vnode, peer));
            self.roots.extend(due);
        }
        for (node, due) in &mut self.roots.due {
            due.retain(|vnode| pairs.contains(&(*vnode, *node)));
        }
    }
}
