//! Rebalancing after a topology change: the nodes choose a new ring layout, copy their data, and
//! retire the old layout.
//!
//! - `next_layout` computes the layout that an operator applies.
//! - `paxos` chooses the next layout, by a vote of the nodes. `acceptor` casts this node's votes.
//! - This file stores new layouts, and bootstraps this node's vnodes.
//! - `cleanup` deletes the data of vnodes that this node no longer holds.
//! - `keyspace_purge` erases a keyspace from disk once it has left this node's region.
//!
//! The live layouts themselves are in `cluster::layouts`. The exchanges that copy the data are in
//! `anti_entropy`. Once a new layout is on disk, `node::layouts` makes the other components use it.
//! The driver reports which nodes are reachable.
//!
//! # Bootstrap
//!
//! The vnodes of a new layout are bootstrapped from the nodes of the previous layout (rule R4). A
//! node is *bootstrapped* when two conditions hold:
//!
//! - Each vnode that it is to hold has completed an anti-entropy exchange with every replica of the
//!   previous layout.
//! - The node has compared bucket tables with every node of the previous layout.
//!
//! Each of these steps must begin after both sides were *fenced*: they have the new layout on disk,
//! and reject writes that reference only the previous one. The node thus receives every write that
//! a quorum of the previous layout acknowledged, and later writes also go to the new replicas.
//!
//! A node that holds a vnode in both layouts must bootstrap too. Otherwise it might lack a write
//! that was stored only by a quorum of departing nodes.
//!
//! Once all nodes are bootstrapped, each node *hands over* the vnodes that it loses (see
//! `anti_entropy::final_sync`). The old layouts retire after that.
//!
//! A node reports neither step while it knows a bucket whose last region is leaving
//! ([`KeyspaceCoverage::LastRegionRetiring`]), which happens if the bucket's creation raced with
//! the layout vote. Any node that stored a write for that bucket had its entry before it was
//! fenced, so all other nodes learn of the bucket in time.
//!
//! Nodes that an operator has declared dead are not sources, and the node does not wait for them.
//! If another layout is chosen before a change has finished, "the previous layout" means all older
//! live layouts.
//!
//! A vnode that is new on its node is *bootstrapping* until it has exchanged with all its sources.
//! Like a vnode that has lost state, it serves no reads and does not vote until then, and it adopts
//! the vector clocks of its sources.

mod acceptor;
pub(crate) mod cleanup;
mod keyspace_purge;
pub(crate) mod next_layout;
pub(crate) mod paxos;

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{
    BootstrapThrottle, KeyspaceCoverage, LiveLayouts, Promise, RequestId, Response, VnodeId,
};
use quorate_ring::{KeyspaceId, Layout, NodeId};
use quorate_storage::CommitSeq;

use crate::api::Event;
use crate::cluster::layouts::LayoutView;
use crate::context::NodeContext;
use crate::logging::log_warn;
use crate::membership::keyspace_purge::KeyspacePurge;
use crate::membership::next_layout::LayoutJobResult;
use crate::membership::paxos::Proposer;
use crate::permissions::Permission;
use crate::small_map::SmallMap;

/// This node's layout change state. See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct Membership {
    /// New layouts that take effect once they are durable, and the commit that stores them.
    awaiting_disk: Option<(CommitSeq, LayoutView)>,
    /// New layouts that this node cannot accept yet, because it is still deleting the old data of a
    /// vnode that they reassign to it.
    awaiting_cleanup: Option<LiveLayouts>,
    /// Whether `awaiting_disk` contains a local update that must be announced to peers: this node's
    /// progress, or a throttle that it has set.
    has_own_update: bool,
    /// The nodes known to be fenced: they have the latest layout on disk, and reject writes that
    /// reference only an older one.
    fenced: BTreeSet<NodeId>,
    /// The pending bucket table requests, and the recipient of each.
    table_requests: SmallMap<RequestId, NodeId>,
    /// The nodes with which this node has compared bucket tables since they persisted the latest
    /// layout.
    tables_compared: BTreeSet<NodeId>,
    /// Vnodes that this node no longer holds, and whose data it is still deleting.
    cleanups: BTreeSet<VnodeId>,
    /// The vnodes that had rows at startup and have not been deleted since. `None` until the disk
    /// has been searched.
    found_on_disk: Option<BTreeSet<VnodeId>>,
    /// The keyspaces with a purge marker, as of the latest layouts.
    keyspace_purges: BTreeMap<KeyspaceId, KeyspacePurge>,
    /// The latest layout that the driver has computed.
    computed: Option<LayoutJobResult>,
    /// This node's promise in the vote on the next layout.
    promised: Option<Promise>,
    /// The layouts that this node proposes, by the id of the client's request.
    proposals: SmallMap<RequestId, Proposer>,
    /// The responses to finished proposals, which the coordinator has yet to send.
    ended_proposals: Vec<(RequestId, Response)>,
    /// Whether to search again for vnodes to clean up, because the disk could not be read, or new
    /// layouts were not on disk yet.
    retry_cleanups: bool,
}

impl Membership {
    /// Creates the state at startup, with the promise that was read from disk.
    pub(crate) fn new(promised: Option<Promise>) -> Self {
        Membership {
            promised,
            ..Membership::default()
        }
    }

    /// Vnodes that this node no longer holds, and whose data it is still deleting.
    pub(crate) fn cleanups(&self) -> &BTreeSet<VnodeId> {
        &self.cleanups
    }

    /// Whether this node has new layouts that are not on disk yet.
    pub(crate) fn has_layouts_awaiting_disk(&self) -> bool {
        self.awaiting_disk.is_some()
    }

    /// Whether the newly adopted layouts must be announced to peers.
    pub(crate) fn take_own_update(&mut self) -> bool {
        std::mem::take(&mut self.has_own_update)
    }

    /// Discards the acceptor's promise once the next layout has been chosen.
    pub(crate) fn forget_promise(&mut self) {
        self.promised = None;
    }

    /// Takes the responses to finished proposals.
    pub(crate) fn take_ended_proposals(&mut self) -> Vec<(RequestId, Response)> {
        std::mem::take(&mut self.ended_proposals)
    }

    /// Discards the bootstrap progress, which applied to the previous layouts.
    fn reset_progress(&mut self) {
        self.fenced.clear();
        self.table_requests.clear();
        self.tables_compared.clear();
    }

    /// Sets the cluster-wide rate limit for bootstrap transfers.
    pub(crate) fn set_throttle(
        &mut self,
        cx: &mut NodeContext,
        bytes_per_second: Option<u64>,
    ) -> BootstrapThrottle {
        let throttled = self.latest_layouts(cx).with_throttle(bytes_per_second);
        self.has_own_update = true;
        self.merge_layouts(cx, &throttled);
        throttled.throttle
    }

    /// Starts the bootstrap, after the layouts have changed or were read from disk.
    pub(crate) fn begin_bootstrap(&mut self, cx: &mut NodeContext) {
        self.reset_progress();
        cx.begin_bootstrap();
    }

    /// Retries the search for vnodes to clean up, if the last attempt failed or was postponed.
    pub(crate) fn retry_cleanups(&mut self, cx: &mut NodeContext) {
        if std::mem::take(&mut self.retry_cleanups) {
            self.start_cleanups(cx);
        }
    }

    /// Records that a peer has the latest layout on disk, and requests its bucket table for
    /// comparison. Returns whether the peer is newly known to be fenced.
    pub(crate) fn mark_fenced(&mut self, cx: &mut NodeContext, node: NodeId) -> bool {
        let is_newly_fenced = cx.layouts.change().is_some() && self.fenced.insert(node);
        if is_newly_fenced {
            let id = cx.request_bucket_table(node);
            self.table_requests.insert(id, node);
        }
        is_newly_fenced
    }

    /// Records that a peer has sent its bucket table, or confirmed that the tables are equal.
    pub(crate) fn on_table_compared(&mut self, from: NodeId, id: RequestId) {
        if self.table_requests.get(&id) == Some(&from) {
            self.table_requests.remove(&id);
            self.tables_compared.insert(from);
        }
    }

    /// Whether this node is bootstrapped, and has not reported that yet.
    fn has_just_bootstrapped(&self, cx: &NodeContext) -> bool {
        let Some(change) = cx.layouts.change() else {
            return false;
        };
        let me = cx.config.me;
        if change.chosen.layout.node(me).is_none()
            || change.bootstrapped.contains(&me)
            || !cx.may(Permission::FinishRecovery)
        {
            return false;
        }
        // If the rebalance is paused, also hold back a replication change explicitly. Such a change
        // may copy no data, so the rate limit alone would not stop it.
        let is_alteration =
            cx.layouts.current().altered_keyspaces() != cx.layouts.newest().altered_keyspaces();
        if is_alteration && cx.layouts.throttle().is_paused() {
            return false;
        }
        // Include the nodes of superseded layouts. One of them may know that an older layout has
        // retired, which this node must learn first.
        let has_compared_tables = cx
            .layouts
            .live_layouts()
            .rev()
            .skip(1)
            .flat_map(Layout::nodes)
            .all(|node| {
                node.id == me
                    || cx.layouts.is_dead(node.id)
                    || self.tables_compared.contains(&node.id)
            });
        if !has_compared_tables {
            return false;
        }
        cx.vnodes_in_use()
            .iter()
            .all(|vnode| cx.missing_sources(*vnode).is_empty())
    }

    /// Retries lost requests during a layout change. Also reports when this node has bootstrapped,
    /// and when it has handed over its outgoing vnodes.
    pub(crate) fn continue_bootstrap(&mut self, cx: &mut NodeContext, is_final_sync_done: bool) {
        if cx.layouts.change().is_none() {
            return;
        }
        let missing: Vec<NodeId> = cx
            .up_peers()
            .into_iter()
            .filter(|n| !self.tables_compared.contains(n))
            .collect();
        for node in missing {
            if self.fenced.contains(&node) {
                let id = cx.retry_bucket_table(node);
                self.table_requests.extend(id.map(|id| (id, node)));
            } else {
                cx.announce_layouts(node);
            }
        }
        if !cx
            .buckets
            .bucket_names_with_coverage(KeyspaceCoverage::LastRegionRetiring)
            .is_empty()
        {
            return;
        }
        let has_just_bootstrapped = self.has_just_bootstrapped(cx);
        let me = cx.config.me;
        let layouts = &cx.layouts;
        if let Some(layouts) =
            layouts.with_own_progress(me, has_just_bootstrapped, is_final_sync_done)
        {
            self.has_own_update = true;
            self.merge_layouts(cx, &layouts);
        }
    }

    /// Merges local or received layouts into this node's view. The result takes effect once it is
    /// durable.
    pub(crate) fn merge_layouts(&mut self, cx: &mut NodeContext, new: &LiveLayouts) {
        let awaiting_disk = self.awaiting_disk.as_ref();
        let before = awaiting_disk.map_or(&cx.layouts, |(_, layouts)| layouts);
        if new == before.known() {
            return;
        }
        let merged = match before.merged_with(new) {
            Ok(merged) if merged == *before => return,
            Ok(merged) => merged,
            Err(error) => {
                log_warn!(cx, "failed to merge layouts", cause = error.describe());
                return cx.emit(Event::LayoutConflictDetected);
            }
        };
        let retires = merged.current().version() > before.current().version();
        if self.is_cleaning_up_for(cx, &merged) {
            self.awaiting_cleanup = Some(new.clone());
            return;
        }
        if cx.mark_feature_level(merged.newest()).is_err() {
            return;
        }
        cx.mark_gained_vnodes(&merged);
        let keyspace_purges = self.update_keyspace_purges(cx, &merged);
        if let Ok(seq) = cx
            .replica
            .disk
            .store_layouts(merged.known(), &keyspace_purges, retires)
        {
            self.awaiting_disk = Some((seq, merged));
        }
    }

    /// Takes the new layouts if they have become durable. The caller must then apply them.
    pub(crate) fn take_durable_layouts(&mut self, cx: &mut NodeContext) -> Option<LayoutView> {
        let (_, layouts) = self
            .awaiting_disk
            .take_if(|(seq, _)| cx.replica.disk.is_synced(*seq))?;
        Some(layouts)
    }
}
