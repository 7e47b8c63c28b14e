//! Tracks the comparisons that follow a reconnect, so that the status report can show when a
//! restarted or partitioned node has caught up. The same rule applies after a full disk or an
//! overload, which `ReplicaFreshness` tracks. No replication decision depends on this.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::VnodeId;
use quorate_ring::NodeId;

use crate::anti_entropy::routine::VnodePeer;
use crate::context::NodeContext;

/// The replica pairs that have not completed an exchange since the peer became reachable.
#[derive(Debug, Default)]
pub(crate) struct ReconnectedPairs(BTreeSet<VnodePeer>);

impl ReconnectedPairs {
    /// Adds the vnodes shared with `peer`. A bootstrap reports its own progress, so it is skipped.
    pub(crate) fn on_peer_up(&mut self, cx: &NodeContext, peer: NodeId) {
        for vnode in cx.own_vnodes() {
            if cx.primaries(vnode).contains(&peer)
                && !cx.is_new_on(vnode, peer)
                && !cx.is_new_on(vnode, cx.config.me)
            {
                self.0.insert((vnode, peer));
            }
        }
    }

    pub(crate) fn on_exchange_completed(&mut self, pair: VnodePeer) {
        self.0.remove(&pair);
    }

    /// Drops the pairs that no longer exist after a layout change.
    pub(crate) fn retain(&mut self, pairs: &BTreeSet<VnodePeer>) {
        self.0.retain(|pair| pairs.contains(pair));
    }

    /// The number of vnodes that may still lack writes. Recovering vnodes are reported separately.
    pub(crate) fn vnodes_catching_up(&self, cx: &NodeContext) -> usize {
        if self.0.is_empty() && !cx.freshness.has_fallen_behind() {
            return 0;
        }
        cx.vnodes_in_use()
            .into_iter()
            .filter(|vnode| {
                cx.replica.vnodes.is_complete(*vnode) && self.is_catching_up(cx, *vnode)
            })
            .count()
    }

    /// Whether a vnode is still catching up. It has caught up once it has synced with every
    /// reachable replica in its own region, and with at least one replica in each remote region.
    fn is_catching_up(&self, cx: &NodeContext, vnode: VnodeId) -> bool {
        let mut is_region_pending: BTreeMap<&str, bool> = BTreeMap::new();
        for peer in cx.primaries(vnode) {
            if peer == cx.config.me || !cx.is_up(peer) || cx.is_new_on(vnode, peer) {
                continue;
            }
            let is_pending = self.0.contains(&(vnode, peer)) || cx.freshness.is_behind(vnode, peer);
            if !cx.is_in_own_region(peer) {
                *is_region_pending.entry(cx.region_of(peer)).or_insert(true) &= is_pending;
            } else if is_pending {
                return true;
            }
        }
        is_region_pending.into_values().any(|is_pending| is_pending)
    }
}
