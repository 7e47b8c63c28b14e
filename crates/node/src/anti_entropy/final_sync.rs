//! The last step of a rebalance, the *final sync*: a node sends its data once more to the new
//! replicas before the old ring layouts retire.
//!
//! The new replicas copied the data during their bootstrap, and later writes go to the replicas of
//! both layouts. An unacknowledged write, however, may have reached only an old replica, and a
//! client may have read and replaced its value. If the old replica deleted its data without a final
//! sync, the values that this write had replaced would be resurrected.
//!
//! Once a node knows that all nodes have bootstrapped, it therefore sends each outgoing vnode's
//! divergent values and all its tombstones to all new replicas. From then on, clients see no write
//! that only this node has: it serves no reads of the vnode (rule R4), and forwards requests for it
//! to the new replicas.
//!
//! A final sync is one-way, because the node would only delete what it received, and its disk may
//! be full.

use bytes::Bytes;
use quorate_protocol::{KeyTombstones, MaintenanceRequest, VnodeId, VnodeTombstones};
use quorate_ring::Partition;

use crate::anti_entropy::AntiEntropy;
use crate::anti_entropy::exchange::{Exchange, ExchangePhase};
use crate::context::NodeContext;
use crate::replica::rows::prefetch;
use crate::small_map::SmallMap;

/// The maximum number of keys per tombstone message. The peer merges them in one step, which blocks
/// other requests.
const BATCH_TOMBSTONES_MAX: usize = 32;

impl AntiEntropy {
    /// Determines which vnodes this node has to hand over. Call this at startup and whenever the
    /// live layouts change.
    pub(crate) fn begin_final_syncs(&mut self, cx: &NodeContext) {
        self.final_syncs.clear();
        if !cx.layouts.is_change_complete() {
            return;
        }
        let me = cx.config.me;
        for placement in cx.buckets.placements_in_use() {
            for partition in (0..cx.layouts.partitions()).map(Partition) {
                let vnode = placement.vnode(partition);
                let new_replicas = placement.newest(partition);
                let remains_replica = new_replicas.iter().any(|replica| replica.node == me);
                if remains_replica || !placement.is_replica(vnode, me) {
                    continue;
                }
                // Skip a vnode that never finished its bootstrap, because it has served no reads.
                if cx.is_bootstrapping(vnode) {
                    continue;
                }
                self.final_syncs
                    .extend(new_replicas.iter().map(|replica| (vnode, replica.node)));
            }
        }
    }

    /// Whether this node has handed over each outgoing vnode to a majority of its new replicas. The
    /// remaining replicas get the data from that majority. Requiring all replicas would let one
    /// full disk block the layout change that is meant to relieve it. With only one or two
    /// replicas, a full disk can still block the change.
    pub(crate) fn is_final_sync_done(&self, cx: &NodeContext) -> bool {
        if self.final_syncs.is_empty() {
            return true;
        }
        // Ignore keyspaces whose last bucket was dropped after the final sync began. Nodes that
        // have restarted since the drop reject exchanges for such a keyspace.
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
            let replica_count = placement.map_or(0, |p| p.newest(vnode.partition).len());
            *missing < replica_count.div_ceil(2)
        })
    }

    /// Finishes an exchange once all differences have been merged. A final sync first sends the
    /// local tombstones to the peer.
    pub(crate) fn finish_exchange(&mut self, cx: &mut NodeContext, mut exchange: Exchange) {
        let vnode = exchange.vnode;
        let peer = exchange.peer;
        while let Some(from) = exchange.unsent_tombstones.take() {
            let is_cached = exchange.prefetch.may_run(&cx.replica.disk, (), || {
                vec![prefetch::tombstones(
                    vnode,
                    Some(&from),
                    BATCH_TOMBSTONES_MAX,
                )]
            });
            if !is_cached {
                exchange.unsent_tombstones = Some(from);
                exchange.step = ExchangePhase::Prefetch;
                return self.store_exchange(exchange);
            }
            let found = cx
                .replica
                .scan_tombstones(vnode, Some(from), BATCH_TOMBSTONES_MAX);
            let (keys, next) = match found {
                Ok(page) => page,
                Err(rejection) => return self.interrupt_exchange(cx, &exchange, rejection.into()),
            };
            exchange.unsent_tombstones = next;
            if !keys.is_empty() {
                exchange.step = ExchangePhase::SendTombstones(keys.clone());
                self.store_exchange(exchange);
                let request =
                    MaintenanceRequest::ConfirmTombstones(VnodeTombstones { vnode, keys });
                return self.send_exchange_request(cx, vnode, peer, request);
            }
        }
        self.complete_exchange(cx, exchange);
    }
}

impl Exchange {
    /// Queues the keys whose tombstones the peer did not fully confirm. The peer needs their full
    /// records, because it lacks the values that replaced the deleted ones. Returns false if the
    /// reply does not match the request.
    pub(crate) fn queue_unconfirmed_keys(
        &mut self,
        sent: &[KeyTombstones],
        confirmed: &[Bytes],
    ) -> bool {
        for (entry, dots) in sent.iter().zip(confirmed) {
            if *dots != entry.dots {
                self.keys.insert((entry.bucket, entry.key.clone()));
            }
        }
        sent.len() == confirmed.len()
    }
}
