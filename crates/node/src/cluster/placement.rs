//! The routing table: the preference lists of all partitions in each live layout. They are
//! precomputed, because every request looks them up.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use quorate_protocol::{KeyspaceCoverage, Rejection, VnodeId};
use quorate_ring::{
    Keyspace, KeyspaceId, Layout, NodeId, NodeSpec, Partition, PartitionLossCounts, Replication,
};

use crate::cluster::layouts::LayoutView;
use crate::cluster::quorum::{QuorumSpec, ReplicaNode, home_region, surviving_minority};

/// The replicas of every partition for one keyspace.
#[derive(Debug)]
pub(crate) struct Placement {
    keyspace: Keyspace,
    id: KeyspaceId,
    /// The keyspace's replication in each live layout, from oldest to newest.
    replications: Vec<Replication>,
    by_partition: Vec<PartitionReplicas>,
    /// The partitions of which this node is a replica, ascending.
    own: Vec<Partition>,
    nodes: TopologyView,
    /// The index of this node's region.
    region: u16,
    /// Whether this node may store data of the keyspace. See [`Placement::may_store`].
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
    /// The candidate fallbacks, in preference list order. There is one per machine without a
    /// replica, so that a single failure cannot destroy two copies. On its own machine, this node
    /// chooses itself. If the keyspace names regions, nodes in other regions are excluded, because
    /// a fallback stores data.
    ///
    /// The list is computed lazily, because it grows with the cluster and a node needs it for few
    /// partitions.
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
    /// Whether `node` belongs in the replica lists: it is not declared dead, or it is this node.
    ///
    /// A node that learns that it was declared dead continues as a replica until the layout change
    /// ends. It marks itself as dead, because the other nodes do not rely on it. If the surviving
    /// nodes are not a majority, its own responses do not count towards quorums.
    fn is_alive_or_local(&self, node: NodeId) -> bool {
        node == self.me || !self.layouts.is_dead(node)
    }

    fn replica(&self, node: NodeId) -> ReplicaNode {
        let name = self.layouts.node(node).map(|spec| &spec.region);
        let index = self.regions.iter().position(|region| Some(region) == name);
        ReplicaNode {
            node,
            region: index.map_or(u16::MAX, |index| index as u16),
            is_dead: self.layouts.is_dead(node),
        }
    }

    /// Whether the region of `node` stores the keyspace in any live layout. True for an unknown
    /// node.
    fn is_in_replicated_region(&self, node: NodeId, replications: &[Replication]) -> bool {
        let Some(spec) = self.layouts.node(node) else {
            return true;
        };
        self.layouts
            .live_layouts()
            .zip(replications)
            .any(|(layout, replication)| has_replicas_in(layout, replication, &spec.region))
    }

    fn partition_replicas(&self, keyspace: &Keyspace, partition: Partition) -> PartitionReplicas {
        let layouts = &self.layouts;
        let primaries: Vec<_> = layouts
            .live_layouts()
            .map(|layout| layout.primaries(partition, keyspace))
            .collect();
        let mut read_layout = layouts
            .live_layouts()
            .position(|layout| layout.version() == layouts.read_layout().version())
            .unwrap_or(0);
        // If all replicas in the read layout are dead, there is no data to copy from them, so reads
        // use the latest layout that still has a live replica.
        let has_live_replica =
            |index: usize| primaries[index].iter().any(|node| !layouts.is_dead(*node));
        if !has_live_replica(read_layout) {
            read_layout = (0..primaries.len())
                .rfind(|index| has_live_replica(*index))
                .unwrap_or(read_layout);
        }

        let mut replicas: Vec<NodeId> = primaries[read_layout]
            .iter()
            .copied()
            .filter(|node| self.is_alive_or_local(*node))
            .collect();
        let readers = replicas.len();
        for &node in primaries.iter().flatten() {
            if self.is_alive_or_local(node) && !replicas.contains(&node) {
                replicas.push(node);
            }
        }
        let by_layout = if layouts.change().is_some() {
            primaries
                .iter()
                .map(|nodes| nodes.iter().map(|node| self.replica(*node)).collect())
                .collect()
        } else {
            Vec::new()
        };
        PartitionReplicas {
            readers,
            read_layout,
            by_layout,
            replicas: replicas.iter().map(|node| self.replica(*node)).collect(),
            fallbacks: OnceLock::new(),
        }
    }
}

/// Whether `region` holds replicas of a keyspace with this replication. "All regions" excludes a
/// region that joins in a later layout, because that layout may keep the keyspace out of it.
pub(crate) fn has_replicas_in(layout: &Layout, replication: &Replication, region: &str) -> bool {
    replication.covers(region) && layout.regions().any(|name| name == region)
}

impl Placement {
    pub(crate) fn new(layouts: &LayoutView, keyspace: &Keyspace, me: NodeId) -> Self {
        let regions: BTreeSet<&str> = layouts.live_layouts().flat_map(Layout::regions).collect();
        let nodes = TopologyView {
            layouts: layouts.clone(),
            me,
            regions: regions.into_iter().map(str::to_owned).collect(),
        };
        let partitions = (0..layouts.partitions()).map(Partition);
        let replications: Vec<_> = layouts
            .live_layouts()
            .map(|l| l.replication(keyspace))
            .collect();
        let mut placement = Placement {
            id: keyspace.id(),
            by_partition: partitions
                .clone()
                .map(|partition| nodes.partition_replicas(keyspace, partition))
                .collect(),
            own: Vec::new(),
            region: nodes.replica(me).region,
            may_store: nodes.is_in_replicated_region(me, &replications),
            replications,
            coverage: layouts.known().coverage(keyspace),
            keyspace: keyspace.clone(),
            nodes,
        };
        placement.own = partitions
            .filter(|partition| placement.is_replica(placement.vnode(*partition), me))
            .collect();
        placement
    }

    /// Returns this node's vnodes in ascending order.
    pub(crate) fn own_vnodes(&self) -> impl Iterator<Item = VnodeId> {
        self.own.iter().map(|partition| self.vnode(*partition))
    }

    fn entry(&self, partition: Partition) -> &PartitionReplicas {
        &self.by_partition[usize::from(partition.0)]
    }

    /// The primaries of a partition in all live layouts.
    pub(crate) fn primaries(&self, partition: Partition) -> &[ReplicaNode] {
        &self.entry(partition).replicas
    }

    /// The primaries that respond to reads.
    pub(crate) fn readers(&self, partition: Partition) -> &[ReplicaNode] {
        let entry = self.entry(partition);
        &entry.replicas[..entry.readers]
    }

    /// Like [`Placement::readers`], but includes dead nodes. A read quorum is counted among these,
    /// because the dead nodes took part in the writes that the read must see.
    pub(crate) fn readers_with_dead(&self, partition: Partition) -> &[ReplicaNode] {
        let entry = self.entry(partition);
        entry
            .by_layout
            .get(entry.read_layout)
            .unwrap_or(&entry.replicas)
    }

    /// Returns one list of primaries per live layout. A write needs a quorum in each. Dead nodes
    /// are included, because they count towards the quorum size. The list is empty for a layout
    /// with no node in the keyspace's regions.
    pub(crate) fn writers(&self, partition: Partition) -> impl Iterator<Item = &[ReplicaNode]> {
        let entry = self.entry(partition);
        let only = entry.by_layout.is_empty().then_some(&entry.replicas[..]);
        only.into_iter()
            .chain(entry.by_layout.iter().map(Vec::as_slice))
    }

    /// The versions of the live layouts, in the order of [`Placement::writers`].
    pub(crate) fn versions(&self) -> impl Iterator<Item = u64> {
        self.nodes.layouts.live_layouts().map(Layout::version)
    }

    /// Whether a region is the partition's home in any live layout.
    pub(crate) fn is_home(&self, partition: Partition, region: u16) -> bool {
        self.writers(partition)
            .any(|replicas| home_region(replicas) == Some(region))
    }

    /// The majorities that an exclusive write needs, one per live layout. They are in this node's
    /// region if `is_local` is true, and otherwise in the home region.
    pub(crate) fn exclusive_majority(&self, partition: Partition, is_local: bool) -> QuorumSpec {
        let local_region = is_local.then_some(self.region);
        self.writers(partition)
            .map(|replicas| QuorumSpec::exclusive_majority(replicas, local_region))
            .fold(QuorumSpec::default(), QuorumSpec::and)
    }

    /// The replicas in any live layout that were declared dead.
    pub(crate) fn dead_replicas(&self, partition: Partition) -> impl Iterator<Item = NodeId> {
        let entry = self.entry(partition);
        entry
            .by_layout
            .iter()
            .flatten()
            .map(|replica| replica.node)
            .filter(|node| !entry.replicas.iter().any(|live| live.node == *node))
    }

    /// The replicas in the latest layout.
    pub(crate) fn newest(&self, partition: Partition) -> &[ReplicaNode] {
        let entry = self.entry(partition);
        entry.by_layout.last().unwrap_or(&entry.replicas)
    }

    /// Whether `nodes` together hold every acknowledged write. This covers writes acknowledged by a
    /// majority of the replicas in any live layout, or by a majority in this node's region alone.
    /// The local node `me` does not count, because it may have lost its data.
    ///
    /// A layout's dead replicas are not required once reads use a later layout. Otherwise the old
    /// layout could never retire, because its final sync waits for recovering replicas.
    pub(crate) fn covers_acknowledged_writes(
        &self,
        partition: Partition,
        me: NodeId,
        nodes: &BTreeSet<NodeId>,
    ) -> bool {
        let intersects_majorities = |layout: usize, replicas: &[ReplicaNode]| {
            let n = replicas.len();
            let others = replicas.iter().filter(|replica| replica.node != me);
            let is_superseded = layout < self.entry(partition).read_layout;
            let available = if is_superseded || surviving_minority(replicas.iter()).is_some() {
                others.clone().filter(|replica| !replica.is_dead).count()
            } else {
                others.clone().count()
            };
            let responded = others
                .filter(|replica| nodes.contains(&replica.node))
                .count();
            responded >= (n - n / 2).min(available)
        };
        self.writers(partition)
            .enumerate()
            .all(|(layout, replicas)| {
                let local: Vec<ReplicaNode> = replicas
                    .iter()
                    .filter(|replica| replica.region == self.region)
                    .copied()
                    .collect();
                intersects_majorities(layout, replicas)
                    && (local.is_empty() || intersects_majorities(layout, &local))
            })
    }

    /// Returns a partition's candidate fallbacks, in order of preference.
    pub(crate) fn fallbacks(&self, partition: Partition) -> &[ReplicaNode] {
        let entry = self.entry(partition);
        let nodes = &self.nodes;
        entry.fallbacks.get_or_init(|| {
            let TopologyView { layouts, me, .. } = nodes;
            let preferences: Vec<_> = layouts
                .live_layouts()
                .map(|l| l.preference(partition, &self.keyspace))
                .collect();
            let machine_of = |node: NodeId| layouts.node(node).map(NodeSpec::machine_name);
            let mut machines: BTreeSet<_> = entry
                .replicas
                .iter()
                .map(|replica| machine_of(replica.node))
                .collect();
            let others = preferences
                .iter()
                .rev()
                .flat_map(|p| p.fallbacks.iter().chain(&p.primaries));
            let mut fallbacks = Vec::new();
            for &node in preferences[entry.read_layout]
                .fallbacks
                .iter()
                .chain(others)
            {
                let machine = machine_of(node);
                if nodes.is_alive_or_local(node)
                    && nodes.is_in_replicated_region(node, &self.replications)
                    && machines.insert(machine)
                {
                    let is_own = machine == machine_of(*me);
                    fallbacks.push(nodes.replica(if is_own { *me } else { node }));
                }
            }
            fallbacks
        })
    }

    /// Returns `node` as a fallback that may still hold hints for `vnode`. Returns `None` if it now
    /// serves reads as a replica, was declared dead, or has left the cluster.
    pub(crate) fn as_fallback(&self, vnode: VnodeId, node: NodeId) -> Option<ReplicaNode> {
        let is_member =
            self.nodes.layouts.node(node).is_some() && self.nodes.is_alive_or_local(node);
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
            && entry.is_some_and(|entry| entry.replicas.iter().any(|replica| replica.node == node))
    }

    /// Returns the index of a node's region. For a node outside all live layouts, the index matches
    /// no replica's region.
    pub(crate) fn region_of(&self, node: NodeId) -> u16 {
        self.nodes.replica(node).region
    }

    pub(crate) fn keyspace_id(&self) -> KeyspaceId {
        self.id
    }

    pub(crate) fn keyspace(&self) -> &Keyspace {
        &self.keyspace
    }

    /// The keyspace's replication in the latest layout.
    pub(crate) fn replication(&self) -> &Replication {
        self.replications.last().expect("one layout is live")
    }

    /// Whether the keyspace is restricted to named regions in any live layout.
    pub(crate) fn is_region_restricted(&self) -> bool {
        self.replications
            .iter()
            .any(|replication| replication.regions.is_some())
    }

    /// Whether the buckets of the keyspace are linearizable.
    pub(crate) fn is_linearizable(&self) -> bool {
        self.keyspace.is_linearizable
    }

    /// Whether the live layouts have nodes in the regions of the keyspace.
    pub(crate) fn coverage(&self) -> KeyspaceCoverage {
        self.coverage
    }

    /// Rejects a request for a bucket without replicas, whose quorum would be trivially met.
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

    /// Like [`Placement::check_readable`], but also fails if the bucket's last replicas are leaving
    /// the cluster. Those replicas may have agreed to retire their layout before they learned of
    /// the bucket.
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

    /// Counts this keyspace's partition losses if the `dead` nodes of `layout` fail permanently.
    pub(crate) fn count_partition_losses(
        &self,
        layout: &Layout,
        dead: &BTreeSet<NodeId>,
    ) -> PartitionLossCounts {
        layout.losses(&self.keyspace, dead)
    }

    /// Computes the placement of the same keyspace for other layouts.
    pub(crate) fn for_layouts(&self, layouts: &LayoutView, me: NodeId) -> Self {
        Placement::new(layouts, &self.keyspace, me)
    }

    /// Returns the distinct replica sets of all partitions in all live layouts, ignoring node
    /// order.
    pub(crate) fn replica_groups(&self) -> Vec<&[ReplicaNode]> {
        let mut seen = BTreeSet::new();
        let mut groups = Vec::new();
        let partitions = (0..self.by_partition.len()).map(|p| Partition(p as u16));
        for replicas in partitions.flat_map(|p| self.writers(p)) {
            let mut nodes: Vec<NodeId> = replicas.iter().map(|replica| replica.node).collect();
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

    /// Whether this node may store data of the keyspace, as a primary or a fallback. False if the
    /// keyspace is restricted to other regions in all live layouts.
    pub(crate) fn may_store(&self) -> bool {
        self.may_store
    }

    /// Whether nodes of this region may store data of the keyspace in some live layout.
    pub(crate) fn may_store_in_region(&self, region: &str) -> bool {
        self.replications
            .iter()
            .any(|replication| replication.covers(region))
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{Options, ProposedLayout, Quorum};
    use quorate_ring::{ClusterId, LayoutSpec};

    use super::*;
    use crate::cluster::layouts::node_specs;
    use crate::cluster::quorum::QuorumState;
    use crate::config::BucketDefaults;
    use crate::coordinator::requirements::QuorumRequirements;

    /// Five nodes, of which two were declared dead and are replaced by two others.
    fn layouts_replacing_dead_nodes() -> LayoutView {
        let spec = LayoutSpec {
            partitions: 4,
            replicas: 5,
            ..LayoutSpec::new(1, node_specs(0..5))
        };
        let first = Layout::first(ClusterId(1), spec).expect("a sound layout");
        let chosen = ProposedLayout {
            layout: first
                .next(node_specs([0, 1, 2, 5, 6]))
                .expect("a sound layout"),
            dead: [NodeId(3), NodeId(4)].into(),
        };
        let old = LayoutView::single(first);
        let next_layouts = old.with_next(chosen);
        old.merged_with(&next_layouts).expect("it follows")
    }

    /// A write that three of five replicas stored may survive on only one live node, so a read must
    /// contact all three survivors.
    #[test]
    fn dead_nodes_count_for_the_size_of_a_quorum() {
        let keyspace = Keyspace::new(5, None).expect("a sound set");
        let placement = Placement::new(&layouts_replacing_dead_nodes(), &keyspace, NodeId(0));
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
            permissions: None,
        };
        let state = |needed: &crate::cluster::quorum::QuorumSpec, responded: &[u64]| {
            needed.quorum_state(|n| responded.contains(&n.0), |_| false)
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

    /// A write that requires three acknowledgements must be stored on three different machines.
    #[test]
    fn fallbacks_and_replicas_are_on_different_machines() {
        let mut nodes = node_specs(0..10);
        for (index, node) in nodes.iter_mut().enumerate() {
            let host = format!("host-{}", index / 2);
            node.machine = Some(host.clone());
            node.zone = host;
        }
        let layout =
            Layout::first(ClusterId(1), LayoutSpec::new(1, nodes)).expect("a sound layout");
        let keyspace = Keyspace::new(3, None).expect("a sound set");
        let placement = Placement::new(&LayoutView::single(layout), &keyspace, NodeId(0));
        for partition in (0..256).map(Partition) {
            let all = placement
                .primaries(partition)
                .iter()
                .chain(placement.fallbacks(partition));
            let machines: BTreeSet<u64> = all.map(|replica| replica.node.0 / 2).collect();
            assert_eq!(machines.len(), 5);
            assert_eq!(placement.fallbacks(partition).len(), 2);
        }
    }

    /// A write may have been acknowledged by a majority of only the local region, so the nodes that
    /// cover all writes must intersect such a majority too.
    #[test]
    fn covering_all_writes_takes_a_majority_of_the_own_region() {
        let mut nodes = node_specs(0..6);
        for (index, node) in nodes.iter_mut().enumerate() {
            node.region = ["eu", "us"][index / 3].to_owned();
        }
        let spec = LayoutSpec {
            partitions: 4,
            replicas: 3,
            ..LayoutSpec::new(1, nodes)
        };
        let layout = Layout::first(ClusterId(1), spec).expect("a sound layout");
        let keyspace = Keyspace::new(3, None).expect("a sound set");
        let placement = Placement::new(&LayoutView::single(layout), &keyspace, NodeId(0));
        let covers = |responded: &[u64]| {
            let responded = responded.iter().map(|n| NodeId(*n)).collect();
            placement.covers_acknowledged_writes(Partition(0), NodeId(0), &responded)
        };
        assert!(!covers(&[3, 4, 5]));
        assert!(!covers(&[1, 3, 4, 5]));
        assert!(covers(&[1, 2, 3]));
    }
}
