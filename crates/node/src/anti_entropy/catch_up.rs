//! Cross-region anti-entropy after a network partition.
//!
//! Links between regions are slow, so the data should cross them once for each region and not once
//! for each replica. One replica of each partition catches up with one replica in the other region.
//! Then the other replicas in both regions get the data from these two.
//!
//! The nodes of a region become reachable one after another. A node waits for the last of them,
//! because the choice of the two replicas depends on the nodes that are up. Some seconds later,
//! every replica compares itself with the other region, in case a chosen one has failed.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_protocol::VnodeId;
use quorate_ring::NodeId;

use crate::anti_entropy::AntiEntropy;
use crate::context::NodeContext;
use crate::time::Time;

/// How long a node waits for further nodes of a region after one became reachable.
const WAIT_FOR_MORE: Duration = Duration::from_secs(1);
/// When all replicas compare themselves with the other region, counted from the first node that
/// became reachable. Later events do not move this time. Otherwise, connections that come and go
/// could delay it forever.
const ALL_AFTER: Duration = Duration::from_secs(8);

/// A catch-up with other regions that is planned or under way.
#[derive(Clone, Debug)]
pub(crate) struct RegionCatchUpState {
    /// Nodes of the regions to catch up with: those that came back or were lost.
    nodes: BTreeSet<NodeId>,
    /// When the chosen replicas begin. `None` once they have begun.
    chosen_at: Option<Time>,
    /// When all replicas compare.
    all_at: Time,
}

impl RegionCatchUpState {
    /// When the next step is due.
    pub(crate) fn next_at(&self) -> Time {
        self.chosen_at.map_or(self.all_at, |at| at.min(self.all_at))
    }

    /// Whether `which` selects one of the nodes of this catch-up.
    pub(crate) fn includes(&self, which: impl Fn(NodeId) -> bool) -> bool {
        self.nodes.iter().any(|node| which(*node))
    }
}

impl AntiEntropy {
    /// Schedules the comparison of everything that this node shares with a node that came up.
    pub(crate) fn compare_soon_with(&mut self, cx: &mut NodeContext, node: NodeId) {
        self.reconnected.on_peer_up(cx, node);
        if cx.is_in_own_region(node) {
            self.compare_soon(cx, |_, peer| peer == node);
        } else {
            self.catch_up_soon(cx, node);
        }
    }

    /// Plans a catch-up with the region of a node. The node came back, or it was lost and may not
    /// have passed on writes to others in its region.
    pub(crate) fn catch_up_soon(&mut self, cx: &mut NodeContext, node: NodeId) {
        let now = cx.now;
        let catch_up = &mut self.catch_up;
        let catch_up = catch_up.get_or_insert_with(|| RegionCatchUpState {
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
        let catch_up = self.catch_up.as_ref();
        catch_up.is_some_and(|c| c.includes(|node| cx.region_of(node) == region))
    }

    /// Takes the next step of a catch-up with other regions, if it is due.
    pub(crate) fn catch_up_with_regions(&mut self, cx: &mut NodeContext) {
        let now = cx.now;
        let catch_up = self.catch_up.as_ref();
        let Some(due) = catch_up.filter(|c| c.next_at() <= now) else {
            return;
        };
        let all = due.all_at <= now;
        let mut others = cx.layouts.nodes();
        others.retain(|node| cx.is_up(*node) && self.is_catching_up_with(cx, *node));
        match &mut self.catch_up {
            Some(catch_up) if !all => catch_up.chosen_at = None,
            catch_up => *catch_up = None,
        }
        if all {
            return self.compare_soon(cx, |_, peer| others.contains(&peer));
        }
        let (mut chosen, mut incomplete) = (Vec::new(), Vec::new());
        for vnode in cx.own_vnodes() {
            if !cx.replica.is_complete(vnode) {
                incomplete.push(vnode);
            } else if cx.neighbours(vnode).next() == Some(cx.config.me) {
                chosen.push(vnode);
            }
        }
        // Only one of two regions begins, because an exchange brings both sides what they lack.
        let own = cx.region_of(cx.config.me);
        let begins = |node: &&NodeId| own < cx.region_of(**node);
        let to_begin_with: BTreeSet<NodeId> = others.iter().filter(begins).copied().collect();
        self.compare_soon(cx, |vnode, peer| {
            // A bootstrapping or recovering vnode needs exchanges with every replica.
            let is_incomplete = || incomplete.binary_search(&vnode).is_ok();
            let is_chosen = || chosen.binary_search(&vnode).is_ok();
            others.contains(&peer) && is_incomplete()
                || to_begin_with.contains(&peer) && is_chosen()
        });
    }

    /// Compares a vnode with the other replicas in this node's region. This node has received data
    /// for the vnode from another region, and the others need it too.
    pub(crate) fn propagate_to_region(
        &mut self,
        cx: &mut NodeContext,
        vnode: VnodeId,
        from: NodeId,
    ) {
        if cx.is_in_own_region(from) {
            return;
        }
        let others = cx.neighbours(vnode).filter(|node| *node != cx.config.me);
        // Bootstrapping replicas start their exchanges themselves.
        let others = others.filter(|node| !cx.is_new_on(vnode, *node));
        let others: Vec<NodeId> = others.collect();
        for node in others {
            self.compare_pair_soon(cx.now, (vnode, node));
        }
        self.check_soon(cx.now);
    }
}
