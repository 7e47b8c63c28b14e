//! The routing table: the preference lists of all partitions, in each ring layout in use. Every
//! request looks them up, so they are computed in advance.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use quorate_protocol::{KeyspaceCoverage, Rejection, VnodeId};
use quorate_ring::{
    Keyspace, KeyspaceId, Layout, NodeId, NodeSpec, Partition, PartitionLossCounts, Replication,
};

use crate::cluster::layouts::LayoutView;
use crate::cluster::quorum::{ReplicaNode, left_of};

/// The replicas of every partition for one keyspace.
#[derive(Debug)]
pub(crate) struct Placement {
    keyspace: Keyspace,
    id: KeyspaceId,
    /// The replication of the set in each live layout, the latest last.
    replications: Vec<Replication>,
    by_partition: Vec<PartitionReplicas>,
    /// The partitions of which this node is a replica, ascending.
    own: Vec<Partition>,
    nodes: TopologyView,
    /// The region of this node, as a number.
    region: u16,
    /// See [`Placement::may_store`].
    may_store: bool,
    coverage: KeyspaceCoverage,
}

/// The replicas of one partition.
#[derive(Debug)]
struct PartitionReplicas {
    /// The replicas in all live layouts, without dead nodes. Replicas that respond to reads come
    /// first, in the order of the preference list.
    replicas: Vec<ReplicaNode>,
    /// The number of replicas that respond to reads.
    readers: usize,
    /// During a layout change, the replicas in each live layout, including dead nodes. Otherwise
    /// empty, because `replicas` has the same nodes.
    by_layout: Vec<Vec<ReplicaNode>>,
    /// The index in `by_layout` of the layout that reads use.
    read_layout: usize,
    /// The nodes that may be fallbacks, in the order of the preference list: one on each machine
    /// that has no replica, so that one failure does not destroy two copies. On its own machine,
    /// this node chooses itself. If the keyspace names regions, nodes of other regions are left
    /// out, because a fallback stores data.
    ///
    /// The list grows with the cluster, and a node needs it for few partitions. So it is computed
    /// on its first use.
    fallbacks: OnceLock<Vec<ReplicaNode>>,
}

/// The nodes of the live layouts, as this node sees them.
#[derive(Debug)]
struct TopologyView {
    layouts: LayoutView,
    me: NodeId,
    /// The names of all regions, ascending.
    regions: Vec<String>,
}

impl TopologyView {
    /// If this node hears that it was declared dead, it continues as a replica until the change is
    /// over. But it marks itself as dead, because the other nodes do not count on it. If no
    /// majority is left without the dead nodes, its own responses do not count either.
    fn stays(&self, node: NodeId) -> bool {
        node == self.me || !self.layouts.is_dead(node)
    }

    fn replica(&self, node: NodeId) -> ReplicaNode {
        let name = self.layouts.node(node).map(|spec| &spec.region);
        let at = self.regions.iter().position(|region| Some(region) == name);
        ReplicaNode {
            node,
            region: at.map_or(u16::MAX, |at| at as u16),
            is_dead: self.layouts.is_dead(node),
        }
    }

    fn is_covered(&self, node: NodeId, replications: &[Replication]) -> bool {
        let spec = self.layouts.node(node);
        let mut live = self.layouts.writing().zip(replications);
        spec.is_none_or(|spec| live.any(|(layout, one)| has_replicas_in(layout, one, &spec.region)))
    }
}

/// Whether a region has copies of a set with this replication. "All regions" does not include a
/// region that joins with a later layout, because that layout may keep the set out of it.
pub(crate) fn has_replicas_in(layout: &Layout, replication: &Replication, region: &str) -> bool {
    replication.covers(region) && layout.regions().any(|with_nodes| with_nodes == region)
}

impl Placement {
    pub(crate) fn new(layouts: &LayoutView, keyspace: &Keyspace, me: NodeId) -> Self {
        let regions: BTreeSet<&str> = layouts.writing().flat_map(Layout::regions).collect();
        let nodes = TopologyView {
            layouts: layouts.clone(),
            me,
            regions: regions.into_iter().map(str::to_owned).collect(),
        };
        let alive = |node: &NodeId| !layouts.is_dead(*node);
        let stays = |node: &NodeId| nodes.stays(*node);
        let replica = |node: &NodeId| nodes.replica(*node);
        let changes = layouts.change().is_some();
        let replicas_of = |partition| {
            let primaries =
                Vec::from_iter(layouts.writing().map(|l| l.primaries(partition, keyspace)));
            let is_read = |l: &Layout| l.version() == layouts.reading().version();
            let read = layouts.writing().position(is_read).unwrap_or(0);
            // If all replicas in the layout that reads use are dead, nothing is left to copy from
            // them. Then reads use the latest layout that still has a replica.
            let is_left = |at: &usize| primaries[*at].iter().any(alive);
            let others = || (0..primaries.len()).rfind(is_left);
            let at = Some(read).filter(is_left).or_else(others).unwrap_or(read);
            let readers = primaries[at].iter().copied();
            let mut replicas: Vec<NodeId> = readers.filter(stays).collect();
            let reader_count = replicas.len();
            for node in primaries.iter().flatten() {
                if stays(node) && !replicas.contains(node) {
                    replicas.push(*node);
                }
            }
            let by_layout = primaries.iter().filter(|_| changes);
            let by_layout = by_layout.map(|nodes| nodes.iter().map(replica).collect());
            PartitionReplicas {
                readers: reader_count,
                read_layout: at,
                by_layout: by_layout.collect(),
                replicas: replicas.iter().map(replica).collect(),
                fallbacks: OnceLock::new(),
            }
        };
        let partitions = (0..layouts.partitions()).map(Partition);
        let replications = Vec::from_iter(layouts.writing().map(|l| l.replication(keyspace)));
        let mut placement = Placement {
            id: keyspace.id(),
            by_partition: partitions.clone().map(replicas_of).collect(),
            own: Vec::new(),
            region: nodes.replica(me).region,
            may_store: nodes.is_covered(me, &replications),
            replications,
            coverage: layouts.known().coverage(keyspace),
            keyspace: keyspace.clone(),
            nodes,
        };
        placement.own = partitions
            .filter(|at| placement.is_replica(placement.vnode(*at), me))
            .collect();
        placement
    }

    /// The vnodes of this node, ascending.
    pub(crate) fn own_vnodes(&self) -> impl Iterator<Item = VnodeId> {
        self.own.iter().map(|partition| self.vnode(*partition))
    }

    fn of(&self, partition: Partition) -> &PartitionReplicas {
        &self.by_partition[usize::from(partition.0)]
    }

    /// The primaries of a partition in all live layouts.
    pub(crate) fn primaries(&self, partition: Partition) -> &[ReplicaNode] {
        &self.of(partition).replicas
    }

    /// The primaries that respond to reads.
    pub(crate) fn readers(&self, partition: Partition) -> &[ReplicaNode] {
        let entry = self.of(partition);
        &entry.replicas[..entry.readers]
    }

    /// The same, including dead nodes. A read needs its quorum among these, because the dead nodes
    /// took part in the writes that the read must see.
    pub(crate) fn readers_with_dead(&self, partition: Partition) -> &[ReplicaNode] {
        let entry = self.of(partition);
        entry
            .by_layout
            .get(entry.read_layout)
            .unwrap_or(&entry.replicas)
    }

    /// The primaries in each live layout separately. A write needs a quorum in each of them. Dead
    /// nodes are included, because they count for the size of a quorum. A layout without a node in
    /// the regions of the set has an empty list.
    pub(crate) fn writers(&self, partition: Partition) -> impl Iterator<Item = &[ReplicaNode]> {
        let entry = self.of(partition);
        let only = entry.by_layout.is_empty().then_some(&entry.replicas[..]);
        only.into_iter()
            .chain(entry.by_layout.iter().map(Vec::as_slice))
    }

    /// The replicas in any live layout that were declared dead.
    pub(crate) fn dead(&self, partition: Partition) -> impl Iterator<Item = NodeId> {
        let entry = self.of(partition);
        let all = entry.by_layout.iter().flatten();
        let dead = all.filter(|replica| !entry.replicas.iter().any(|s| s.node == replica.node));
        dead.map(|replica| replica.node)
    }

    /// The replicas in the latest layout.
    pub(crate) fn newest(&self, partition: Partition) -> &[ReplicaNode] {
        let entry = self.of(partition);
        entry.by_layout.last().unwrap_or(&entry.replicas)
    }

    /// Whether `these` nodes together have every write that a majority of the replicas
    /// acknowledged, in each live layout. They must also have every write that only a majority of
    /// this node's region acknowledged. This node, `me`, does not count, because it may have lost
    /// its data.
    ///
    /// The dead replicas of a layout are not needed once reads use a later one. The old layout
    /// could not retire otherwise, because its final sync waits for recovering replicas.
    pub(crate) fn covers(
        &self,
        partition: Partition,
        me: NodeId,
        these: &BTreeSet<NodeId>,
    ) -> bool {
        let is_heard = |layout: usize, replicas: &[ReplicaNode]| {
            let n = replicas.len();
            let others = replicas.iter().filter(|s| s.node != me);
            let is_superseded = layout < self.of(partition).read_layout;
            let most = if is_superseded || left_of(replicas.iter()).is_some() {
                others.clone().filter(|s| !s.is_dead).count()
            } else {
                others.clone().count()
            };
            let responded = others.filter(|s| these.contains(&s.node)).count();
            responded >= (n - n / 2).min(most)
        };
        self.writers(partition)
            .enumerate()
            .all(|(layout, replicas)| {
                let of_region = replicas.iter().filter(|s| s.region == self.region);
                let of_region: Vec<ReplicaNode> = of_region.copied().collect();
                is_heard(layout, replicas) && (of_region.is_empty() || is_heard(layout, &of_region))
            })
    }

    /// The nodes that may be fallbacks for a primary, the first choice first.
    pub(crate) fn fallbacks(&self, partition: Partition) -> &[ReplicaNode] {
        let (entry, nodes) = (self.of(partition), &self.nodes);
        entry.fallbacks.get_or_init(|| {
            let TopologyView { layouts, me, .. } = nodes;
            let preferences = Vec::from_iter(
                layouts
                    .writing()
                    .map(|l| l.preference(partition, &self.keyspace)),
            );
            let machine_of = |node: NodeId| layouts.node(node).map(NodeSpec::machine_name);
            let mut machines =
                BTreeSet::from_iter(entry.replicas.iter().map(|of| machine_of(of.node)));
            let others = preferences.iter().rev();
            let others = others.flat_map(|p| p.fallbacks.iter().chain(&p.primaries));
            let mut fallbacks = Vec::new();
            for &node in preferences[entry.read_layout]
                .fallbacks
                .iter()
                .chain(others)
            {
                let machine = machine_of(node);
                if nodes.stays(node)
                    && nodes.is_covered(node, &self.replications)
                    && machines.insert(machine)
                {
                    let is_own = machine == machine_of(*me);
                    fallbacks.push(nodes.replica(if is_own { *me } else { node }));
                }
            }
            fallbacks
        })
    }

    /// A node that may still hold hints of a vnode. `None` if it responds to reads as a replica by
    /// now, was declared dead, or has left.
    pub(crate) fn as_fallback(&self, vnode: VnodeId, node: NodeId) -> Option<ReplicaNode> {
        let is_member = self.nodes.layouts.node(node).is_some() && self.nodes.stays(node);
        let mut readers = self.readers(vnode.partition).iter();
        (is_member && readers.all(|reader| reader.node != node)).then(|| self.nodes.replica(node))
    }

    pub(crate) fn vnode(&self, partition: Partition) -> VnodeId {
        VnodeId {
            partition,
            keyspace: self.id,
        }
    }

    /// Whether a node is a replica of this vnode. False for a vnode that does not exist.
    pub(crate) fn is_replica(&self, vnode: VnodeId, node: NodeId) -> bool {
        let entry = self.by_partition.get(usize::from(vnode.partition.0));
        vnode.keyspace == self.id
            && entry.is_some_and(|a| a.replicas.iter().any(|s| s.node == node))
    }

    /// The region of a node, as a number. A node in no live layout is in no replica's region.
    pub(crate) fn region_of(&self, node: NodeId) -> u16 {
        self.nodes.replica(node).region
    }

    /// The id of the keyspace.
    pub(crate) fn keyspace_id(&self) -> KeyspaceId {
        self.id
    }

    /// The keyspace.
    pub(crate) fn keyspace(&self) -> &Keyspace {
        &self.keyspace
    }

    /// The replication of the set in the latest layout.
    pub(crate) fn replication(&self) -> &Replication {
        self.replications.last().expect("one layout is live")
    }

    /// Whether the set names its regions in some live layout.
    pub(crate) fn names_regions(&self) -> bool {
        self.replications.iter().any(|one| one.regions.is_some())
    }

    /// Whether the buckets of the keyspace are linearizable.
    pub(crate) fn is_linearizable(&self) -> bool {
        self.keyspace.is_linearizable
    }

    /// Whether the live layouts have nodes in the regions of the keyspace.
    pub(crate) fn coverage(&self) -> KeyspaceCoverage {
        self.coverage
    }

    /// Rejects a request for a bucket without replicas. Its quorum would need no response.
    pub(crate) fn check_readable(&self, bucket: &str) -> Result<(), Rejection> {
        if self.coverage == KeyspaceCoverage::NoReplicas {
            return Err(Rejection::NoReplicas(format!(
                "bucket '{bucket}' has no replicas: the cluster has no node in its regions ({}); \
                 add a node there or alter its keyspace",
                self.regions_text()
            )));
        }
        Ok(())
    }

    /// Like [`Placement::check_readable`], and also rejects if the last replicas are leaving. They
    /// may have agreed to the retirement of their layout before they heard of the bucket.
    pub(crate) fn check_writable(&self, bucket: &str) -> Result<(), Rejection> {
        if self.coverage == KeyspaceCoverage::LastRegionRetiring {
            return Err(Rejection::NoReplicas(format!(
                "bucket '{bucket}' is read-only: the new layout has no node in its regions ({}); \
                 add a node there or alter its keyspace",
                self.regions_text()
            )));
        }
        self.check_readable(bucket)
    }

    fn regions_text(&self) -> String {
        let regions = self.replication().regions.as_deref();
        regions.unwrap_or_default().join(", ")
    }

    /// What this keyspace loses if these nodes of a layout are permanently lost.
    pub(crate) fn losses(&self, layout: &Layout, dead: &BTreeSet<NodeId>) -> PartitionLossCounts {
        layout.losses(&self.keyspace, dead)
    }

    /// The replicas for the same keyspace in other layouts.
    pub(crate) fn under(&self, layouts: &LayoutView, me: NodeId) -> Self {
        Placement::new(layouts, &self.keyspace, me)
    }

    /// All different groups of nodes that hold some partition in a live layout. Two groups with the
    /// same nodes in another order count as one.
    pub(crate) fn replica_groups(&self) -> Vec<&[ReplicaNode]> {
        let mut seen = BTreeSet::new();
        let mut groups = Vec::new();
        let partitions = (0..self.by_partition.len()).map(|p| Partition(p as u16));
        for replicas in partitions.flat_map(|p| self.writers(p)) {
            let mut nodes: Vec<NodeId> = replicas.iter().map(|s| s.node).collect();
            nodes.sort_unstable();
            if !nodes.is_empty() && seen.insert(nodes) {
                groups.push(replicas);
            }
        }
        groups
    }

    pub(crate) fn region(&self) -> u16 {
        self.region
    }

    /// Whether this node may store data of the keyspace, as a primary or as a fallback. It may
    /// not if the keyspace names only other regions in all live layouts.
    pub(crate) fn may_store(&self) -> bool {
        self.may_store
    }

    /// Whether nodes of this region may store data of the keyspace in some live layout.
    pub(crate) fn stores_in(&self, region: &str) -> bool {
        self.replications.iter().any(|one| one.covers(region))
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{Options, ProposedLayout, Quorum};
    use quorate_ring::{ClusterId, LayoutSpec};

    use super::*;
    use crate::cluster::layouts::specs;
    use crate::cluster::quorum::QuorumState;
    use crate::config::BucketDefaults;
    use crate::coordinator::requirements::QuorumRequirements;

    /// Five nodes, of which two were declared dead and are replaced by two others.
    fn changing() -> LayoutView {
        let spec = LayoutSpec {
            partitions: 4,
            replicas: 5,
            ..LayoutSpec::new(1, specs(0..5))
        };
        let first = Layout::first(ClusterId(1), spec).expect("a sound layout");
        let chosen = ProposedLayout {
            layout: first.next(specs([0, 1, 2, 5, 6])).expect("a sound layout"),
            dead: [NodeId(3), NodeId(4)].into(),
        };
        let old = LayoutView::only(first);
        let next_layouts = old.with_next(chosen);
        old.merged_with(&next_layouts).expect("it follows")
    }

    /// If three of the five replicas took a write, it may be on only one living node. So a read has
    /// to ask all three that are left.
    #[test]
    fn dead_nodes_count_for_the_size_of_a_quorum() {
        let keyspace = Keyspace::new(5, None).expect("a sound set");
        let placement = Placement::new(&changing(), &keyspace, NodeId(0));
        let defaults = BucketDefaults {
            n: 5,
            ..BucketDefaults::default()
        };
        let options = Options {
            r: Some(Quorum::Majority),
            ..Options::default()
        };
        let requirements = QuorumRequirements {
            placement: &placement,
            partition: Partition(0),
            defaults: &defaults,
            options: &options,
            session: None,
            origin: None,
            homes: &[],
        };
        let state = |needed: &crate::cluster::quorum::QuorumSpec, yes: &[u64]| {
            needed.quorum_state(|n| yes.contains(&n.0), |_| false)
        };
        let read = requirements.read().expect("possible").r;
        assert_eq!(state(&read, &[0, 1]), QuorumState::Pending);
        assert_eq!(state(&read, &[0, 1, 2]), QuorumState::Reached);
        // A write needs a majority in each of the two layouts.
        let write = requirements.write().expect("possible").w;
        assert_eq!(state(&write, &[0, 1, 2]), QuorumState::Reached);
        assert_eq!(state(&write, &[0, 1, 5, 6]), QuorumState::Pending);
        let primary_ids = placement.primaries(Partition(0)).iter().map(|s| s.node.0);
        assert!(primary_ids.clone().all(|n| n != 3 && n != 4));
        assert_eq!(primary_ids.count(), 5);
    }

    /// A write that counts on three copies must have them on three machines.
    #[test]
    fn fallbacks_and_replicas_are_on_different_machines() {
        let mut nodes = specs(0..10);
        for (at, node) in nodes.iter_mut().enumerate() {
            let host = format!("host-{}", at / 2);
            (node.machine, node.zone) = (Some(host.clone()), host);
        }
        let layout =
            Layout::first(ClusterId(1), LayoutSpec::new(1, nodes)).expect("a sound layout");
        let keyspace = Keyspace::new(3, None).expect("a sound set");
        let placement = Placement::new(&LayoutView::only(layout), &keyspace, NodeId(0));
        for partition in (0..256).map(Partition) {
            let replicas = placement.primaries(partition).iter();
            let all = replicas.chain(placement.fallbacks(partition));
            let machines: BTreeSet<u64> = all.map(|replica| replica.node.0 / 2).collect();
            assert_eq!(machines.len(), 5);
            assert_eq!(placement.fallbacks(partition).len(), 2);
        }
    }

    /// A write may have been acknowledged by a majority of one region.
    #[test]
    fn covering_all_writes_takes_a_majority_of_the_own_region() {
        let mut nodes = specs(0..6);
        for (at, node) in nodes.iter_mut().enumerate() {
            node.region = ["eu", "us"][at / 3].to_owned();
        }
        let spec = LayoutSpec {
            partitions: 4,
            replicas: 3,
            ..LayoutSpec::new(1, nodes)
        };
        let layout = Layout::first(ClusterId(1), spec).expect("a sound layout");
        let keyspace = Keyspace::new(3, None).expect("a sound set");
        let placement = Placement::new(&LayoutView::only(layout), &keyspace, NodeId(0));
        let covers = |these: &[u64]| {
            let these = these.iter().map(|n| NodeId(*n)).collect();
            placement.covers(Partition(0), NodeId(0), &these)
        };
        assert!(!covers(&[3, 4, 5]));
        assert!(!covers(&[1, 3, 4, 5]));
        assert!(covers(&[1, 2, 3]));
    }
}
