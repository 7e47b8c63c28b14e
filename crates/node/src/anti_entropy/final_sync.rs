//! The last step of a rebalance, the *final sync*: a node sends its data once more to the new
//! replicas, before the old ring layouts go out of use.
//!
//! The new replicas copied the data when they were bootstrapped. Later writes go to the replicas of
//! both the old and the new layouts. But a write that was never acknowledged may have reached only
//! an old replica. A client may have read its value and replaced it. Then the values that this
//! write had replaced would come back if the old replica deleted its data without a final sync.
//!
//! So each node that loses a vnode sends it to all new replicas, once it knows that all nodes are
//! bootstrapped: the values that differ, and all tombstones. From then on, clients see no write
//! that only this node has. The node serves no reads of the vnode (rule R4), and forwards requests
//! for it to the new replicas.
//!
//! A final sync works in one direction. The node would delete what it received, and its disk may be
//! full.

use bytes::Bytes;
use quorate_protocol::{KeyTombstones, MaintenanceRequest, VnodeId, VnodeTombstones};
use quorate_ring::Partition;

use crate::anti_entropy::AntiEntropy;
use crate::anti_entropy::exchange::{Exchange, ExchangePhase};
use crate::context::NodeContext;
use crate::replica::rows::prefetch;
use crate::small_map::SmallMap;

/// The maximum number of keys whose tombstones are sent in one message. The other replica merges
/// them in one step, and other requests wait meanwhile.
const BATCH_TOMBSTONES_MAX: usize = 32;

impl AntiEntropy {
    /// Determines which vnodes this node has to hand over. Call this whenever the live layouts have
    /// changed, and after a start.
    pub(crate) fn begin_final_syncs(&mut self, cx: &NodeContext) {
        self.final_syncs.clear();
        if !cx.layouts.is_change_complete() {
            return;
        }
        let me = cx.config.me;
        for placement in cx.buckets.placements_in_use() {
            for partition in (0..cx.layouts.partitions()).map(Partition) {
                let vnode = placement.vnode(partition);
                let new = placement.newest(partition);
                let stays = new.iter().any(|replica| replica.node == me);
                if stays || !placement.is_replica(vnode, me) {
                    continue;
                }
                // A vnode that was never bootstrapped has served no reads.
                if cx.is_bootstrapping(vnode) {
                    continue;
                }
                self.final_syncs
                    .extend(new.iter().map(|replica| (vnode, replica.node)));
            }
        }
    }

    /// Whether this node has handed over all vnodes that it loses, each to a majority of its new
    /// replicas. The others get the data from these. If all of them were needed, one full disk
    /// could block the layout change that is to relieve it. With one or two replicas, it still can.
    pub(crate) fn is_final_sync_done(&self, cx: &NodeContext) -> bool {
        if self.final_syncs.is_empty() {
            return true;
        }
        // The last bucket of a set may have been dropped since the final sync began. Nodes that
        // have restarted since then reject its exchanges.
        let in_use = cx.vnodes_in_use();
        let mut missing: SmallMap<VnodeId, usize> = SmallMap::new();
        for (vnode, _) in self
            .final_syncs
            .iter()
            .filter(|(vnode, _)| in_use.binary_search(vnode).is_ok())
        {
            *missing.entry(*vnode).or_default() += 1;
        }
        missing.iter().all(|(vnode, missing)| {
            let placement = cx.buckets.placement(vnode.keyspace);
            let all = placement.map_or(0, |p| p.newest(vnode.partition).len());
            *missing < all.div_ceil(2)
        })
    }

    /// Ends an exchange after everything that differed was merged. In a final sync, the other
    /// replica gets the tombstones of this node first.
    pub(crate) fn finish_exchange(&mut self, cx: &mut NodeContext, mut exchange: Exchange) {
        let (vnode, peer) = (exchange.vnode, exchange.peer);
        while let Some(from) = exchange.unsent_tombstones.take() {
            let wanted = || {
                vec![prefetch::tombstones(
                    vnode,
                    Some(&from),
                    BATCH_TOMBSTONES_MAX,
                )]
            };
            if !exchange.prefetch.may_run(&cx.replica, (), wanted) {
                (exchange.unsent_tombstones, exchange.step) = (Some(from), ExchangePhase::Prefetch);
                return self.keep(exchange);
            }
            let found = cx
                .replica
                .tombstones_of(vnode, Some(from), BATCH_TOMBSTONES_MAX);
            let (keys, next) = match found {
                Ok(page) => page,
                Err(rejection) => return self.interrupt(cx, &exchange, rejection.into()),
            };
            exchange.unsent_tombstones = next;
            if !keys.is_empty() {
                exchange.step = ExchangePhase::SendTombstones(keys.clone());
                self.keep(exchange);
                let request = VnodeTombstones { vnode, keys };
                let request = MaintenanceRequest::ConfirmTombstones(request);
                return self.send_exchange_request(cx, vnode, peer, request);
            }
        }
        self.complete(cx, exchange);
    }
}

impl Exchange {
    /// Adds the keys of which the other replica did not confirm all tombstones. It needs the whole
    /// records, because it lacks the values that replaced the removed ones. Returns false if the
    /// reply does not match the request.
    pub(crate) fn add_unconfirmed(&mut self, sent: &[KeyTombstones], confirmed: &[Bytes]) -> bool {
        for (entry, dots) in sent.iter().zip(confirmed) {
            if *dots != entry.dots {
                self.keys.insert((entry.bucket, entry.key.clone()));
            }
        }
        sent.len() == confirmed.len()
    }
}
