//! Cross-region write forwarding, as between Cassandra's data centres. Each write is sent to a
//! region only once, and a replica there forwards it.
//!
//! The coordinator sends the write to one replica in the region, the *relay*, with a list of the
//! region's other replicas. The relay stores the write and forwards it to them. All of them
//! acknowledge directly to the coordinator, which counts the acknowledgements as if it had
//! contacted each replica itself.
//!
//! The coordinator sends directly to a replica if the relay cannot reach it, or if the relay is
//! lost or overdue and the replica has not acknowledged. Merges are idempotent, so duplicates are
//! harmless. Bypassing an overdue relay draws on the hedge budget, to avoid doubling the traffic on
//! a slow link.
//!
//! The coordinator stops monitoring the relay once the client has its response. If the relay fails
//! later, anti-entropy repairs the region, starting about a second after a node outside the region
//! detects the failure.
//!
//! *Invariant:* a replica treats a relayed write as if it came from the coordinator. It checks the
//! layout version that the coordinator sent, and fetches unknown buckets from the coordinator.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_protocol::RequestId;
use quorate_ring::NodeId;

use crate::api::Event;
use crate::cluster::latency::RpcKind;
use crate::cluster::quorum::ReplicaNode;
use crate::cluster::target::KeyTarget;
use crate::context::NodeContext;
use crate::coordinator::{Coordinator, Timer};
use crate::small_map::SmallMap;
use crate::time::Time;

/// The relays of one write: the replicas that forward it within their remote regions.
#[derive(Debug, Default)]
pub(crate) struct RelayAssignments {
    /// The relay of each replica that does not receive the write directly.
    by_replica: SmallMap<NodeId, NodeId>,
    overdue_at: Option<Time>,
}

impl RelayAssignments {
    /// Chooses the relays for a write to `target`.
    pub(super) fn for_target(cx: &NodeContext, target: &KeyTarget) -> Self {
        let placement = &target.policy.placement;
        let is_unresponsive = |node: NodeId| {
            let stats = &cx.peers[&node].stats;
            cx.health.avoids(node) || stats.is_unresponsive(cx.now, &cx.config.limits)
        };
        // A replica that checks a permission needs a message of its own.
        let may_use_relay = |node: NodeId| {
            cx.peers.get(&node).is_some_and(|peer| peer.up) && target.token_for(node).is_none()
        };
        RelayAssignments::choose(
            placement.primaries(target.vnode.partition),
            cx.config.me,
            placement.region(),
            may_use_relay,
            is_unresponsive,
        )
    }

    /// Chooses a relay in each remote region with several reachable replicas, preferring responsive
    /// ones. `local_region` is this node's region.
    ///
    /// Different coordinators choose different relays, which spreads the load. The same coordinator
    /// always chooses the same relay, so that its writes share packets.
    fn choose(
        replicas: &[ReplicaNode],
        me: NodeId,
        local_region: u16,
        is_up: impl Fn(NodeId) -> bool,
        is_unresponsive: impl Fn(NodeId) -> bool,
    ) -> Self {
        let before = replicas
            .iter()
            .filter(|s| s.region == local_region && s.node < me);
        let rank = before.count();
        let mut regions: BTreeMap<u16, Vec<NodeId>> = BTreeMap::new();
        for replica in replicas {
            if replica.region != local_region && is_up(replica.node) {
                regions
                    .entry(replica.region)
                    .or_default()
                    .push(replica.node);
            }
        }
        let mut relays = RelayAssignments::default();
        for mut nodes in regions.into_values().filter(|nodes| nodes.len() > 1) {
            nodes.sort_unstable();
            let responsive = nodes.iter().copied().filter(|node| !is_unresponsive(*node));
            let relay = responsive
                .cycle()
                .nth(rank)
                .unwrap_or(nodes[rank % nodes.len()]);
            for node in nodes.into_iter().filter(|node| *node != relay) {
                relays.by_replica.insert(node, relay);
            }
        }
        relays
    }

    /// The relay through which a replica receives the write, if any.
    pub(crate) fn relay_of(&self, node: NodeId) -> Option<NodeId> {
        self.by_replica.get(&node).copied()
    }

    /// The replicas that receive the write through `relay`.
    pub(super) fn relayed_by(&self, relay: NodeId) -> impl Iterator<Item = NodeId> {
        let relayed = self
            .by_replica
            .iter()
            .filter(move |(_, assigned)| **assigned == relay);
        relayed.map(|(node, _)| *node)
    }

    /// Returns the relays of the replicas that match `select`.
    pub(super) fn relays_for(
        &self,
        select: impl Fn(NodeId) -> bool,
    ) -> impl Iterator<Item = NodeId> {
        self.by_replica
            .iter()
            .filter_map(move |(node, relay)| select(*node).then_some(*relay))
    }

    /// Stops relying on a relay for this replica. Returns whether it had one.
    pub(super) fn remove(&mut self, node: NodeId) -> bool {
        self.by_replica.remove(&node).is_some()
    }

    /// When the relay timer fires. `None` if the write waits for no relay.
    pub(crate) fn overdue_at(&self) -> Option<Time> {
        self.overdue_at
    }
}

impl Coordinator {
    /// Sets the timer for overdue relays, if the write waits for replicas behind them.
    pub(crate) fn set_relay_timer(&mut self, cx: &mut NodeContext, id: RequestId) {
        let now = cx.now;
        let Some(write) = self.write_state(id) else {
            return;
        };
        let awaited = write.awaited_relays().into_iter();
        let Some(timeout) = awaited.map(|relay| self.relay_timeout(cx, relay)).max() else {
            return;
        };
        self.hedging.deposit(&cx.config.limits);
        let due = now.after(timeout);
        if let Some(write) = self.write_state_mut(id) {
            write.relays.overdue_at = Some(due);
            self.timers.insert((due, id, Timer::Relay));
        }
    }

    /// The timeout after which a relay is overdue.
    fn relay_timeout(&self, cx: &NodeContext, relay: NodeId) -> Duration {
        let link = cx.host_stats.links.get(&relay);
        let round_trip = link.map_or(Duration::ZERO, |link| link.round_trip);
        cx.overdue_after(relay, RpcKind::Write).max(2 * round_trip)
    }

    /// Sends a write directly to the replicas behind overdue relays, if the hedge budget allows.
    pub(crate) fn bypass_relays(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(write) = self.write_state(id) else {
            return;
        };
        let nodes: Vec<NodeId> = write
            .awaited_relays()
            .into_iter()
            .flat_map(|relay| write.relays.relayed_by(relay))
            .collect();
        if nodes.is_empty() {
            return;
        }
        if self.hedging.try_spend() {
            self.send_directly(cx, id, nodes);
        } else {
            cx.emit(Event::HedgeRejected);
        }
    }

    /// Sends a write directly to these replicas, because their relay has not reached them.
    pub(crate) fn send_directly(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
        nodes: Vec<NodeId>,
    ) {
        for node in nodes {
            let Some(write) = self.write_state_mut(id) else {
                return;
            };
            if write.detach_from_relay(node) {
                cx.emit(Event::RelayFailed);
                self.send_write_to(cx, id, node);
            }
        }
        self.advance_write(cx, id);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn replicas(regions: &[u16]) -> Vec<ReplicaNode> {
        regions
            .iter()
            .enumerate()
            .map(|(index, region)| ReplicaNode {
                node: NodeId(index as u64),
                region: *region,
                is_dead: false,
            })
            .collect()
    }

    #[test]
    fn each_coordinator_has_its_own_relay_in_each_region() {
        // The order of the replicas is different in each partition.
        let mut replicas = replicas(&[0, 0, 0, 1, 1, 1, 2, 2, 2]);
        for _ in 0..replicas.len() {
            replicas.rotate_left(1);
            let mut seen = BTreeSet::new();
            for me in (0..3).map(NodeId) {
                let relays = RelayAssignments::choose(&replicas, me, 0, |_| true, |_| false);
                let chosen: BTreeSet<_> = relays.relays_for(|_| true).collect();
                assert_eq!(chosen.len(), 2);
                for relay in chosen {
                    assert_eq!(relay.0 % 3, me.0);
                    let mut region: Vec<u64> = relays.relayed_by(relay).map(|n| n.0).collect();
                    region.push(relay.0);
                    region.sort_unstable();
                    assert!([[3, 4, 5], [6, 7, 8]].iter().any(|r| region == r));
                    seen.insert(relay);
                }
            }
            assert_eq!(seen.len(), 6);
        }
    }

    #[test]
    fn a_relay_is_reachable_and_responsive() {
        let replicas = replicas(&[0, 1, 1, 1, 2]);
        let me = NodeId(0);
        let relays = RelayAssignments::choose(&replicas, me, 0, |n| n.0 != 1, |n| n.0 == 2);
        assert_eq!(
            relays.by_replica,
            SmallMap::from_iter([(NodeId(2), NodeId(3))])
        );
        // If all are unresponsive, one of them is chosen anyway.
        let relays = RelayAssignments::choose(&replicas, me, 0, |n| n.0 != 1, |_| true);
        assert_eq!(relays.by_replica.len(), 1);
        // A region's only reachable replica receives the write directly from the coordinator.
        let relays = RelayAssignments::choose(&replicas, me, 0, |n| n.0 > 2, |_| false);
        assert!(relays.by_replica.is_empty());
    }
}
