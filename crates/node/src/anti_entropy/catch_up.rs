//! Cross-region anti-entropy after a network partition.
//!
//! Links between regions are slow, so data should cross them once per region rather than once per
//! replica. One replica of each partition catches up with one replica in the other region, and the
//! remaining replicas in both regions then sync with these two.
//!
//! A region's nodes become reachable one at a time. A node waits for the last of them, because the
//! choice of the two replicas depends on which nodes are up. A few seconds later, every replica
//! compares itself with the other region, in case a chosen replica has failed.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_protocol::VnodeId;
use quorate_ring::NodeId;

use crate::anti_entropy::AntiEntropy;
use crate::context::NodeContext;
use crate::time::Time;

/// How long to wait for more nodes of a region after one becomes reachable.
const WAIT_FOR_MORE: Duration = Duration::from_secs(1);
/// The delay from the first node becoming reachable until all replicas compare themselves with the
/// other region. Later events do not extend it, so flapping connections cannot postpone it forever.
const ALL_AFTER: Duration = Duration::from_secs(8);

/// A scheduled or running catch-up with other regions.
#[derive(Clone, Debug)]
pub(crate) struct RegionCatchUpState {
    /// The nodes whose reconnect or loss triggered the catch-up with their region.
    nodes: BTreeSet<NodeId>,
    /// When the chosen replicas start their comparisons. `None` once they have started.
    chosen_at: Option<Time>,
    /// When all replicas start their comparisons.
    all_at: Time,
}

impl RegionCatchUpState {
    /// When the next group of replicas starts its comparisons: first the chosen ones, then all.
    pub(crate) fn next_at(&self) -> Time {
        self.chosen_at.map_or(self.all_at, |at| at.min(self.all_at))
    }

    /// Whether any node of this catch-up matches `predicate`.
    pub(crate) fn includes(&self, predicate: impl Fn(NodeId) -> bool) -> bool {
        self.nodes.iter().any(|node| predicate(*node))
    }
}

impl AntiEntropy {
    /// Schedules a comparison of all vnodes shared with a node that has become reachable.
    pub(crate) fn schedule_comparisons_with(&mut self, cx: &mut NodeContext, node: NodeId) {
        self.reconnected.on_peer_up(cx, node);
        if cx.is_in_own_region(node) {
            self.schedule_comparisons(cx, |_, peer| peer == node);
        } else {
            self.schedule_catch_up(cx, node);
        }
    }

    /// Schedules a catch-up with a node's region. The node has either reconnected, or was lost and
    /// may not have relayed writes to the rest of its region.
    pub(crate) fn schedule_catch_up(&mut self, cx: &mut NodeContext, node: NodeId) {
        let now = cx.now;
        let catch_up = self.catch_up.get_or_insert_with(|| RegionCatchUpState {
            nodes: BTreeSet::new(),
            chosen_at: None,
            all_at: now.after(ALL_AFTER),
        });
        catch_up.nodes.insert(node);
        catch_up.chosen_at = Some(now.after(WAIT_FOR_MORE));
    }

    /// Whether this node is about to catch up with the region of another node.
    pub(crate) fn is_catching_up_with(&self, cx: &NodeContext, node: NodeId) -> bool {
        let region = cx.region_of(node);
        self.catch_up
            .as_ref()
            .is_some_and(|catch_up| catch_up.includes(|node| cx.region_of(node) == region))
    }

    /// Takes the next step of a catch-up with other regions, if it is due.
    pub(crate) fn catch_up_with_regions(&mut self, cx: &mut NodeContext) {
        let now = cx.now;
        let Some(due) = self
            .catch_up
            .as_ref()
            .filter(|catch_up| catch_up.next_at() <= now)
        else {
            return;
        };
        let compares_all = due.all_at <= now;
        let mut others = cx.layouts.nodes();
        others.retain(|node| cx.is_up(*node) && self.is_catching_up_with(cx, *node));
        match &mut self.catch_up {
            Some(catch_up) if !compares_all => catch_up.chosen_at = None,
            catch_up => *catch_up = None,
        }
        if compares_all {
            return self.schedule_comparisons(cx, |_, peer| others.contains(&peer));
        }
        let mut chosen = Vec::new();
        let mut incomplete = Vec::new();
        for vnode in cx.own_vnodes() {
            if !cx.replica.vnodes.is_complete(vnode) {
                incomplete.push(vnode);
            } else if cx.reachable_region_replicas(vnode).next() == Some(cx.config.me) {
                chosen.push(vnode);
            }
        }
        // Only one of the two regions initiates, because an exchange syncs both directions.
        let local_region = cx.region_of(cx.config.me);
        let targets: BTreeSet<NodeId> = others
            .iter()
            .copied()
            .filter(|node| local_region < cx.region_of(*node))
            .collect();
        self.schedule_comparisons(cx, |vnode, peer| {
            // Select a bootstrapping or recovering vnode even if it was not chosen, because it
            // needs exchanges with every replica.
            (others.contains(&peer) && incomplete.binary_search(&vnode).is_ok())
                || (targets.contains(&peer) && chosen.binary_search(&vnode).is_ok())
        });
    }

    /// Schedules comparisons with the vnode's other replicas in this region, so that data received
    /// from another region reaches them too.
    pub(crate) fn propagate_to_region(
        &mut self,
        cx: &mut NodeContext,
        vnode: VnodeId,
        from: NodeId,
    ) {
        if cx.is_in_own_region(from) {
            return;
        }
        // Skip bootstrapping replicas, because they initiate their own exchanges.
        let others: Vec<NodeId> = cx
            .reachable_region_replicas(vnode)
            .filter(|node| *node != cx.config.me && !cx.is_new_on(vnode, *node))
            .collect();
        for node in others {
            self.schedule_pair_comparison(cx.now, (vnode, node));
        }
        self.schedule_check(cx.now);
    }
}
