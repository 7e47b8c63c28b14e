//! The peer table: reachability, region and latency rank of each other node.
//!
//! Before a coordinator sends anything, it checks here whether the reachable nodes can meet the
//! request's quorum. The latency estimates used for ranking are in `cluster::latency`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_protocol::{RegionReplicas, Rejection, RequestId};
use quorate_ring::NodeId;

use crate::cluster::buckets::is_internal_bucket;
use crate::cluster::fallbacks::{FallbackAssignments, choose_fallback};
use crate::cluster::latency::{PeerResponsiveness, PeerStats, RpcKind};
use crate::cluster::quorum::{PerReplica, QuorumShortfall, QuorumSpec, QuorumState, ReplicaNode};
use crate::cluster::target::KeyTarget;
use crate::context::NodeContext;
use crate::host_stats::LowDiskSpace;
use crate::small_map::SmallMap;

/// How long an exclusive write waits for a connection to a replica that is probably running.
/// Running nodes connect much sooner.
pub(crate) const CONNECT_TIME_MAX: Duration = Duration::from_secs(1);

/// At startup, a node allows another [`CONNECT_TIME_MAX`] per this many peers, because each peer
/// costs two handshakes.
const PEERS_PER_CONNECT_TIME: usize = 250;

/// How long a reply from an idle peer proves that the connection is alive. It must be shorter than
/// the timeout after which the peer continues without this node.
const CONTACT_LIFETIME: Duration = Duration::from_millis(500);

impl NodeContext {
    /// Whether a node is reachable. This node counts as reachable unless its disk has failed.
    pub(crate) fn is_up(&self, node: NodeId) -> bool {
        if node == self.config.me {
            return self.replica.disk.disk_failure().is_none();
        }
        self.peers.get(&node).is_some_and(|p| p.up)
    }

    /// Whether keep-alives or a recent reply show that another node is still connected.
    pub(crate) fn is_in_contact(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| {
            let has_replied = self.now.since(peer.replied_at) < CONTACT_LIFETIME;
            peer.up && (has_replied || !self.monitoring.is_idle(node))
        })
    }

    /// Whether a peer has announced that it is shutting down.
    pub(crate) fn is_stopping(&self, node: NodeId) -> bool {
        let peer = self.peers.get(&node);
        peer.is_some_and(|peer| peer.stopping_until > self.now)
    }

    /// Whether this node has just started and has not yet been connected to `node`.
    pub(crate) fn may_connect_soon(&self, node: NodeId) -> bool {
        let is_new = self.peers.get(&node).is_some_and(|peer| !peer.is_known);
        is_new && self.is_starting()
    }

    /// Whether this node has just started, and may still be connecting to running peers.
    pub(crate) fn is_starting(&self) -> bool {
        let periods = 1 + self.peers.len() / PEERS_PER_CONNECT_TIME;
        self.started_at.map(|at| self.now.since(at)) < Some(CONNECT_TIME_MAX * periods as u32)
    }

    /// The reachable nodes, including this one.
    pub(crate) fn nodes_up(&self) -> BTreeSet<NodeId> {
        self.up_peers()
            .into_iter()
            .chain([self.config.me])
            .collect()
    }

    /// The reachable nodes, excluding this one.
    pub(crate) fn up_peers(&self) -> Vec<NodeId> {
        let up = self.peers.iter().filter(|(_, peer)| peer.up);
        up.map(|(node, _)| *node).collect()
    }

    /// The region of a node. Empty if the node is in no live layout.
    pub(crate) fn region_of(&self, node: NodeId) -> &str {
        let spec = self.layouts.node(node);
        spec.map_or("", |spec| spec.region.as_str())
    }

    pub(crate) fn is_in_own_region(&self, node: NodeId) -> bool {
        self.region_of(node) == self.region_of(self.config.me)
    }

    pub(crate) fn name_of(&self, node: NodeId) -> String {
        let spec = self.layouts.node(node);
        spec.map_or_else(|| format!("node {node}"), |spec| spec.name.clone())
    }

    /// Ranks the reachable replicas other than this node, best first: responsive, slow,
    /// unresponsive, and finally avoided nodes. Ties are broken by same zone, then same region,
    /// then latency. A node without a valid latency estimate is treated as fast, so that it gets
    /// measured.
    pub(crate) fn rank_replicas(
        &self,
        replicas: &[ReplicaNode],
        kind: RpcKind,
    ) -> PerReplica<NodeId> {
        let ranked = self.rank_nodes(replicas.iter().map(|replica| replica.node), kind);
        ranked.into_iter().map(|(_, node)| node).collect()
    }

    /// Like [`NodeContext::rank_replicas`], for arbitrary nodes. Also returns each node's
    /// responsiveness.
    pub(crate) fn rank_nodes(
        &self,
        nodes: impl Iterator<Item = NodeId>,
        kind: RpcKind,
    ) -> PerReplica<(PeerResponsiveness, NodeId)> {
        let now = self.now;
        let limits = &self.config.limits;
        let up: PerReplica<(NodeId, &PeerStats)> = nodes
            .filter_map(|node| {
                let peer = self.peers.get(&node).filter(|peer| peer.up)?;
                Some((node, &peer.stats))
            })
            .collect();
        let responsive = up.iter().filter(|(_, s)| !s.is_unresponsive(now, limits));
        let best = responsive.filter_map(|(_, s)| s.mean_us(now, kind)).min();
        let mut ranked = PerReplica::with_capacity(up.len());
        for (node, stats) in up {
            let is_avoided = self.health.avoids(node);
            let class = if is_avoided {
                PeerResponsiveness::Unresponsive
            } else {
                stats.responsiveness(now, kind, best.unwrap_or(0), limits)
            };
            let mean = stats.mean_us(now, kind).unwrap_or(0);
            ranked.push((is_avoided, class, stats.distance, mean, node));
        }
        ranked.sort_unstable();
        ranked
            .into_iter()
            .map(|(_, class, _, _, node)| (class, node))
            .collect()
    }

    /// Whether a peer has been unresponsive for longer than a read waits before it escalates.
    pub(crate) fn is_stalled(&self, node: NodeId) -> bool {
        let limits = &self.config.limits;
        let earlier = self.now.before(limits.read_escalation_timeout);
        self.peers
            .get(&node)
            .is_none_or(|peer| peer.stats.is_unresponsive(earlier, limits))
    }

    /// Records that a request was sent to a peer, for latency tracking.
    pub(crate) fn record_request(&mut self, node: NodeId, id: RequestId, kind: RpcKind) {
        let now = self.now;
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.stats.on_request(now, id, kind);
        }
    }

    /// Returns the time after which a node's response is considered overdue.
    pub(crate) fn overdue_after(&self, node: NodeId, kind: RpcKind) -> Duration {
        let limits = &self.config.limits;
        let peer = self.peers.get(&node);
        peer.map_or(limits.read_escalation_timeout, |peer| {
            peer.stats.expected_latency(kind, limits)
        })
    }

    /// Fails if too few nodes are reachable to meet the quorum. Runs before anything is sent.
    pub(crate) fn check_reachable(&self, needed: &QuorumSpec) -> Result<(), Rejection> {
        if let Some(reason) = self.replica.disk.disk_failure() {
            return Err(Rejection::DiskFailed(reason.to_owned()));
        }
        match needed.shortfall(|n, _| self.is_up(n)) {
            None => Ok(()),
            Some(shortfall) => Err(self.unavailable(&shortfall)),
        }
    }

    /// Like [`NodeContext::check_reachable`], for a request in which fallbacks may replace
    /// unreachable primaries.
    pub(crate) fn check_reachable_sloppy(
        &self,
        target: &KeyTarget,
        needed: &QuorumSpec,
    ) -> Result<(), Rejection> {
        match sloppy_shortfall(target, needed, |node| self.is_up(node)) {
            None => Ok(()),
            Some(shortfall) => Err(self.unavailable(&shortfall)),
        }
    }

    /// Rejects a write that adds data, if one of its quorums needs a node that has reported a
    /// nearly full disk. Otherwise this node would store a write that cannot be acknowledged.
    /// Fallbacks count only for the `sloppy` quorums.
    pub(crate) fn check_peer_space(
        &self,
        target: &KeyTarget,
        strict: &[&QuorumSpec],
        sloppy: &[&QuorumSpec],
    ) -> Result<(), Rejection> {
        if is_internal_bucket(target.id) {
            return Ok(());
        }
        let full = |node: NodeId| self.peers.get(&node).filter(|peer| peer.up)?.full;
        let placement = &target.policy.placement;
        let primaries = placement.primaries(target.vnode.partition).iter();
        let fallbacks = placement.fallbacks(target.vnode.partition).iter();
        let mut nodes = primaries.chain(fallbacks);
        let Some(LowDiskSpace { free, needed: room }) =
            nodes.find_map(|replica| full(replica.node))
        else {
            return Ok(());
        };
        let has_capacity = |node: NodeId| self.is_up(node) && full(node).is_none();
        let strict_shortfalls = strict
            .iter()
            .map(|needed| needed.shortfall(|node, _| has_capacity(node)));
        let sloppy_shortfalls = sloppy
            .iter()
            .map(|needed| sloppy_shortfall(target, needed, has_capacity));
        let mut shortfalls = strict_shortfalls.chain(sloppy_shortfalls);
        if shortfalls.any(|shortfall| shortfall.is_some()) {
            return Err(Rejection::DiskFull { free, needed: room });
        }
        Ok(())
    }

    /// Builds the rejection for a request that has too few reachable replicas.
    pub(crate) fn unavailable(&self, shortfall: &QuorumShortfall) -> Rejection {
        Rejection::Unavailable {
            needed: shortfall.needed,
            responded: shortfall.responded,
            regions: self.responses_by_region(&shortfall.members),
        }
    }

    /// Builds the rejection for a request that has no reachable replica.
    pub(crate) fn no_replica_reachable(&self, replicas: impl Iterator<Item = NodeId>) -> Rejection {
        self.unavailable(&QuorumShortfall {
            needed: 1,
            responded: 0,
            members: replicas.map(|node| (node, false)).collect(),
        })
    }

    /// Builds the rejection for a request that needs a key's value, but got no response from a
    /// complete primary.
    pub(crate) fn no_primary_rejection(&self, target: &KeyTarget) -> Rejection {
        self.no_replica_reachable(self.primaries(target.vnode).into_iter())
    }

    /// Counts the responses per region, for the regions in which some replica has not responded.
    /// `replicas` maps each replica to whether it responded. Empty in a single-region cluster.
    pub(crate) fn responses_by_region(
        &self,
        replicas: &SmallMap<NodeId, bool>,
    ) -> Vec<RegionReplicas> {
        if self.regions.is_single_region() {
            return Vec::new();
        }
        let mut regions: BTreeMap<&str, RegionReplicas> = BTreeMap::new();
        for (node, has_responded) in replicas {
            let name = self.region_of(*node);
            let region = regions.entry(name).or_insert_with(|| RegionReplicas {
                region: name.to_owned(),
                ..RegionReplicas::default()
            });
            region.replicas += 1;
            region.responded += u32::from(*has_responded);
        }
        let regions = regions.into_values();
        regions.filter(|r| r.responded < r.replicas).collect()
    }
}

/// Returns how far the nodes that satisfy `is_usable` fall short of a sloppy quorum, if they do.
fn sloppy_shortfall(
    target: &KeyTarget,
    needed: &QuorumSpec,
    is_usable: impl Fn(NodeId) -> bool,
) -> Option<QuorumShortfall> {
    // Fallbacks matter only if the primaries fall short.
    if needed.quorum_state(&is_usable, |_| false) == QuorumState::Reached {
        return None;
    }
    let placement = &target.policy.placement;
    let fallbacks = placement.fallbacks(target.vnode.partition);
    let mut chosen = FallbackAssignments::default();
    for replica in placement.primaries(target.vnode.partition) {
        if !is_usable(replica.node)
            && let Some(fallback) =
                choose_fallback(fallbacks, *replica, |n| is_usable(n) && !chosen.contains(n))
        {
            chosen.add(fallback, *replica);
        }
    }
    // `chosen` contains only usable nodes, so each of them counts for the primary that it replaces.
    needed.shortfall(|n, regional| {
        is_usable(n) || chosen.fallbacks_replacing(n, regional).next().is_some()
    })
}
