//! A layout is one version of the ring, which maps partitions to nodes. This module creates,
//! changes and validates layouts.

use crate::error::LayoutError;
use crate::ids::{ClusterId, NodeId, Partition};
use crate::machines::{self, Machines};
use crate::raw_layout::RawLayout;
use crate::replication::{ReplicationChange, ReplicationTable};
use crate::ring::Ring;
use crate::spec::{self, LayoutSpec, NodeSpec};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// One version of a cluster's placement: which node holds which partitions.
///
/// Two layouts are equal if their [`digest`](Layout::digest)s are. A clone is cheap, because a
/// layout never changes and all clones share its data.
///
/// Deserialising checks only the invariants that this code relies on, for example that each replica
/// is a known node. It is more lenient than [`Layout::first`] and [`Layout::next`], because clients
/// must be able to read layouts from later releases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "RawLayout", into = "RawLayout")]
pub struct Layout {
    /// See [`Layout::digest`]. It is the first field, so that a comparison of different layouts
    /// ends early.
    digest: [u8; 32],
    /// The layout version, at least 1.
    version: u64,
    /// See [`Layout::feature_level`].
    level: u32,
    cluster: ClusterId,
    /// The number of partitions, a power of two.
    partitions: u16,
    replicas: u8,
    /// The nodes, sorted by id. Never empty, and both ids and names are unique.
    nodes: Arc<[NodeSpec]>,
    /// One ring for each region that has nodes, sorted by name.
    rings: Arc<[Ring]>,
    table: Arc<ReplicationTable>,
}

/// A node's load in a layout, summed over all partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeLoad {
    /// The number of partitions that the node replicates. The node stores all of them for a bucket
    /// whose replication factor equals the length of its region's replica lists.
    pub replicas: u32,
    /// The number of partitions for which the node is the first replica in its region. The node
    /// stores only these for a bucket with replication factor 1.
    pub firsts: u32,
}

impl Layout {
    /// The first layout of a cluster, version 1.
    ///
    /// It depends only on its arguments, and not on the order of the nodes.
    ///
    /// # Errors
    ///
    /// A [`LayoutError`] if the description is invalid; see [`LayoutSpec`] and [`NodeSpec`] for the
    /// bounds.
    pub fn first(cluster: ClusterId, spec: LayoutSpec) -> Result<Layout, LayoutError> {
        spec.check()?;
        let nodes = spec::validate_and_sort_nodes(spec.nodes)?;
        let unassigned = Layout {
            digest: [0; 32],
            version: 1,
            level: spec.feature_level,
            cluster,
            partitions: spec.partitions,
            replicas: spec.replicas,
            table: Arc::new(ReplicationTable::default().for_nodes(&nodes)),
            nodes: nodes.into(),
            rings: Arc::default(),
        };
        Ok(unassigned.assign_replicas(None))
    }

    /// Creates the next layout, for a cluster that consists of `nodes`. The version is incremented,
    /// and all other settings are unchanged.
    ///
    /// The next layout moves the fewest replicas that give every node its share. A node's share is
    /// what a first layout of these nodes would give it. A node may differ from its share by one
    /// replica or by 5 %, whichever is more. The region's highest number of replicas per weight is
    /// still as low as possible. Nodes that keep a replica keep their order in its list, except
    /// where the zones would no longer be interleaved. Lists that grow beyond the default `n` may
    /// need a few more moves, because they are first balanced at their old length.
    ///
    /// These rules treat a machine as one node. Within a machine, replicas move only to balance its
    /// nodes after a change of the region's nodes, and never to align them with other machines.
    ///
    /// # Errors
    ///
    /// A [`LayoutError`] if a node is invalid, or [`LayoutError::Version`] if there is no next
    /// version. This layout is unchanged.
    pub fn next(&self, nodes: Vec<NodeSpec>) -> Result<Layout, LayoutError> {
        self.next_altered(nodes, &[])
    }

    /// Like [`Layout::next`], and also changes the replication of keyspaces.
    ///
    /// A region's preference lists are as long as the greatest `n` of its altered keyspaces, and at
    /// least as long as [`Layout::replicas`]. The replicas of an altered keyspace are therefore
    /// balanced and spread over the zones. The lists grow and shrink at their ends, which does not
    /// affect keyspaces with fewer replicas.
    ///
    /// # Errors
    ///
    /// As [`Layout::next`], and a [`LayoutError`] if a replication change is impossible with these
    /// nodes.
    pub fn next_altered(
        &self,
        nodes: Vec<NodeSpec>,
        alterations: &[ReplicationChange],
    ) -> Result<Layout, LayoutError> {
        let version = self.next_version()?;
        let nodes = spec::validate_and_sort_nodes(nodes)?;
        let unassigned = Layout {
            version,
            table: Arc::new(self.next_replication_table(&nodes, alterations)?),
            nodes: nodes.into(),
            ..self.clone()
        };
        Ok(unassigned.assign_replicas(Some(self)))
    }

    /// Creates the next layout, with the same nodes and replicas but another feature level.
    ///
    /// # Errors
    ///
    /// [`LayoutError::Version`] if there is no next version.
    pub fn next_at_feature_level(&self, level: u32) -> Result<Layout, LayoutError> {
        let next = Layout {
            version: self.next_version()?,
            ..self.clone()
        };
        Ok(next.with_feature_level(level))
    }

    /// Returns this layout with the QUIC addresses that `address_of` returns, or `None` if none
    /// differs. The version stays the same, so the result is only for routing by clients.
    pub fn with_addresses<'a>(
        &self,
        address_of: impl Fn(NodeId) -> Option<&'a str>,
    ) -> Option<Layout> {
        let new_address = |node: &NodeSpec| address_of(node.id).filter(|new| *new != node.quic);
        if self.nodes.iter().all(|node| new_address(node).is_none()) {
            return None;
        }
        let mut nodes = self.nodes.to_vec();
        for node in &mut nodes {
            if let Some(address) = new_address(node) {
                address.clone_into(&mut node.quic);
            }
        }
        let moved = Layout {
            nodes: nodes.into(),
            ..self.clone()
        };
        Some(moved.with_digest())
    }

    fn next_version(&self) -> Result<u64, LayoutError> {
        let next = self.version.checked_add(1);
        next.ok_or(LayoutError::Version(self.version))
    }

    /// Assigns every region's replicas and computes the digest. All other fields must already be
    /// valid.
    fn assign_replicas(mut self, previous: Option<&Layout>) -> Layout {
        let mut rings = Vec::new();
        for (region, machines) in machines::group_by_region(&self.nodes) {
            let replicas = usize::from(
                self.replicas
                    .max(self.table.max_altered_replication_factor(region)),
            );
            let mut before: Vec<Vec<NodeId>> = Vec::new();
            if let Some(layout) = previous
                && let Some(ring) = layout.ring(region)
            {
                for list in ring.lists() {
                    before.push(
                        list.iter()
                            .take(replicas)
                            .map(|&index| layout.node_id(index))
                            .collect(),
                    );
                }
            }
            let partitions = usize::from(self.partitions);
            let has_changed =
                previous.is_none_or(|old| !old.places(region).eq(self.places(region)));
            self.rebalance_before_growth(&machines, replicas, &mut before, has_changed);
            let lists = machines::assign(
                &self.nodes,
                &machines,
                partitions,
                replicas,
                &before,
                has_changed,
            );
            rings.push(Ring::new(region, &machines, &lists));
        }
        self.rings = rings.into();
        self.with_digest()
    }

    /// Returns what placement depends on, for each node of a region.
    fn places(&self, region: &str) -> impl Iterator<Item = (NodeId, u32, &str, &str)> {
        let nodes = self.nodes.iter().filter(move |node| node.region == region);
        nodes.map(|node| (node.id, node.weight, &*node.zone, node.machine_name()))
    }

    /// Rebalances a region's previous preference `lists` before they grow to length `replicas`.
    /// Otherwise, joining nodes would only be appended, and get no data from keyspaces with fewer
    /// replicas (rule A5). Growth up to the default `n` needs no rebalancing.
    fn rebalance_before_growth(
        &self,
        machines: &Machines,
        replicas: usize,
        lists: &mut [Vec<NodeId>],
        has_changed: bool,
    ) {
        let length_before = lists.first().map_or(replicas, Vec::len);
        let length = length_before.max(self.replicas.into());
        if length >= replicas.min(machines.len()) {
            return;
        }
        let balanced = machines::assign(
            &self.nodes,
            machines,
            lists.len(),
            length,
            lists,
            has_changed,
        );
        for (list, balanced) in lists.iter_mut().zip(balanced) {
            let balanced: Vec<_> = balanced
                .into_iter()
                .map(|index| self.node_id(index))
                .collect();
            // Put the rebalanced nodes first and the displaced nodes after them. A displaced node
            // that stays in the preference list needs no data transfer.
            list.retain(|node| !balanced.contains(node));
            list.splice(..0, balanced);
            list.truncate(replicas);
        }
    }

    /// Sets the feature level and recomputes the digest.
    fn with_feature_level(mut self, level: u32) -> Layout {
        self.level = level;
        self.with_digest()
    }

    /// The layout's version, from 1. It is different for every layout of a cluster.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the feature level. Nodes store and send only data that every release supporting this
    /// level can read. The level never decreases. A layout of a higher level may have fields that
    /// this release does not know.
    pub fn feature_level(&self) -> u32 {
        self.level
    }

    /// The cluster that the layout belongs to.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The number of partitions: a power of two that never changes for a cluster.
    pub fn partitions(&self) -> u16 {
        self.partitions
    }

    /// Whether the layout has this partition. Check this before using a partition from untrusted
    /// input.
    pub fn contains(&self, partition: Partition) -> bool {
        partition.0 < self.partitions
    }

    /// The per-region replication factor for which the replica lists are balanced. A region with
    /// too few machines has shorter lists, and an altered keyspace may require longer ones.
    pub fn replicas(&self) -> u8 {
        self.replicas
    }

    /// The nodes, sorted by id. There is at least one.
    pub fn nodes(&self) -> &[NodeSpec] {
        &self.nodes
    }

    /// The node with this id, if the layout has it.
    pub fn node(&self, id: NodeId) -> Option<&NodeSpec> {
        let index = self.nodes.binary_search_by_key(&id, |node| node.id).ok()?;
        Some(&self.nodes[index])
    }

    /// The node with this name, if the layout has it. This is a linear search, intended for
    /// administrative commands rather than the request path.
    pub fn node_by_name(&self, name: &str) -> Option<&NodeSpec> {
        self.nodes.iter().find(|node| node.name == name)
    }

    /// The regions that have nodes, sorted.
    pub fn regions(&self) -> impl Iterator<Item = &str> {
        self.rings.iter().map(|ring| ring.region.as_str())
    }

    /// The number of machines in a region, which bounds the number of replicas of a partition
    /// there.
    pub fn machines(&self, region: &str) -> usize {
        self.ring(region).map_or(0, |ring| ring.machines)
    }

    /// The ordered replicas of a partition in one region. Empty if the region has no nodes.
    ///
    /// # Panics
    ///
    /// If the layout does not have that partition.
    pub fn replicas_of(&self, partition: Partition, region: &str) -> impl Iterator<Item = NodeId> {
        let ring = self.ring(region);
        let list = ring.map_or(&[][..], |ring| ring.list(self.index(partition)));
        list.iter().map(|&index| self.node_id(index))
    }

    /// The partition of a key: the top bits of `blake3(length of bucket, bucket, key)`, with the
    /// length in one byte. The length keeps `("a", "bc")` and `("ab", "c")` apart.
    ///
    /// The result is the same in every layout of a cluster. Bucket names have at most 128 bytes. A
    /// longer name still gets a partition, but its length is taken modulo 256.
    pub fn partition_of(&self, bucket: &str, key: &[u8]) -> Partition {
        let bits = self.partitions.trailing_zeros();
        // Shift twice, because a single shift by all 64 bits would overflow in a cluster with one
        // partition.
        Partition((key_hash(bucket, key) >> 48 >> (16 - bits)) as u16)
    }

    /// The load of each node. Nodes without a replica are listed too.
    pub fn load(&self) -> BTreeMap<NodeId, NodeLoad> {
        let mut loads = vec![NodeLoad::default(); self.nodes.len()];
        for ring in self.rings.iter() {
            for list in ring.lists() {
                loads[usize::from(list[0])].firsts += 1;
                for &index in list {
                    loads[usize::from(index)].replicas += 1;
                }
            }
        }
        self.nodes.iter().map(|node| node.id).zip(loads).collect()
    }

    /// A BLAKE3 hash of the layout's entire contents. Two layouts have the same digest if and only
    /// if they are equal, on every machine and in every version that supports their feature level.
    /// A later version hashes its new fields only if they are used.
    pub fn digest(&self) -> [u8; 32] {
        self.digest
    }

    fn with_digest(mut self) -> Layout {
        let mut hasher = blake3::Hasher::new();
        let hash_text = |hasher: &mut blake3::Hasher, text: &str| {
            hasher.update(&(text.len() as u64).to_be_bytes());
            hasher.update(text.as_bytes());
        };
        hasher.update(b"quorate layout");
        hasher.update(&self.version.to_be_bytes());
        hasher.update(&self.level.to_be_bytes());
        hasher.update(&self.cluster.0.to_be_bytes());
        hasher.update(&self.partitions.to_be_bytes());
        hasher.update(&[self.replicas]);
        hasher.update(&(self.nodes.len() as u64).to_be_bytes());
        for node in self.nodes.iter() {
            hasher.update(&node.id.0.to_be_bytes());
            hash_text(&mut hasher, &node.name);
            hash_text(&mut hasher, &node.region);
            hash_text(&mut hasher, &node.zone);
            hasher.update(&node.weight.to_be_bytes());
            hash_text(&mut hasher, &node.quic);
            hash_text(&mut hasher, &node.http);
            hash_text(&mut hasher, node.machine.as_deref().unwrap_or_default());
        }
        // Hash only the replicas. The regions and the lengths of their preference lists follow from
        // the nodes.
        for ring in self.rings.iter() {
            for &index in ring.lists().flatten() {
                hasher.update(&self.node_id(index).0.to_be_bytes());
            }
        }
        if self.table.regions.len() > 1 {
            for region in &self.table.regions {
                hash_text(&mut hasher, region);
            }
        }
        for (keyspace, row) in &self.table.rows {
            let regions = row.regions.as_deref().unwrap_or_default();
            hasher.update(&keyspace.0.to_be_bytes());
            hasher.update(&[row.n, u8::from(row.regions.is_some())]);
            hasher.update(&(regions.len() as u64).to_be_bytes());
            for region in regions {
                hash_text(&mut hasher, region);
            }
            hash_text(&mut hasher, row.home.as_deref().unwrap_or_default());
        }
        self.digest = *hasher.finalize().as_bytes();
        self
    }

    pub(crate) fn table(&self) -> &ReplicationTable {
        &self.table
    }

    pub(crate) fn rings(&self) -> &[Ring] {
        &self.rings
    }

    pub(crate) fn ring(&self, region: &str) -> Option<&Ring> {
        let index = self
            .rings
            .binary_search_by(|ring| ring.region.as_str().cmp(region))
            .ok()?;
        Some(&self.rings[index])
    }

    /// Returns the id of the node at this index of [`Layout::nodes`].
    pub(crate) fn node_id(&self, index: u16) -> NodeId {
        self.nodes[usize::from(index)].id
    }

    /// Converts a partition to an index. Panics if it is out of range, because untrusted partitions
    /// are validated on input.
    pub(crate) fn index(&self, partition: Partition) -> usize {
        assert!(
            self.contains(partition),
            "partition {partition} of {}",
            self.partitions
        );
        usize::from(partition.0)
    }
}

impl TryFrom<RawLayout> for Layout {
    type Error = LayoutError;

    fn try_from(raw: RawLayout) -> Result<Layout, LayoutError> {
        if raw.version == 0 {
            return Err(LayoutError::Version(0));
        }
        if !raw.partitions.is_power_of_two() {
            return Err(LayoutError::Partitions(raw.partitions));
        }
        let partitions = usize::from(raw.partitions);
        let nodes = spec::sort_by_id(raw.nodes)?;
        let regions = machines::group_by_region(&nodes);
        if !regions.keys().eq(raw.replica_lists.keys()) {
            return Err(LayoutError::ReplicaRegions {
                expected: regions.keys().map(|name| name.to_string()).collect(),
                found: raw.replica_lists.into_keys().collect(),
            });
        }
        let mut rings = Vec::with_capacity(regions.len());
        for ((region, machines), lists) in regions.iter().zip(raw.replica_lists.values()) {
            let lists = validate_preference_lists(region, &nodes, partitions, lists)?;
            rings.push(Ring::new(region, machines, &lists));
        }
        let table = ReplicationTable {
            regions: raw.regions_by_age,
            rows: raw.altered_keyspaces,
        };
        let layout = Layout {
            digest: [0; 32],
            table: Arc::new(table.normalize()?.for_nodes(&nodes)),
            version: raw.version,
            level: raw.level,
            cluster: raw.cluster,
            partitions: raw.partitions,
            replicas: raw.replicas,
            nodes: nodes.into(),
            rings: rings.into(),
        };
        Ok(layout.with_digest())
    }
}

/// Validates one region's replica lists, and converts their node ids to indexes into `nodes`.
fn validate_preference_lists(
    region: &str,
    nodes: &[NodeSpec],
    partitions: usize,
    lists: &[Vec<NodeId>],
) -> Result<Vec<Vec<u16>>, LayoutError> {
    if lists.len() != partitions {
        return Err(LayoutError::ReplicaLists {
            region: region.to_owned(),
            expected: partitions,
            found: lists.len(),
        });
    }
    // All replica lists of a region must have the same length, and none may be empty.
    let replica_count = lists.first().map_or(0, Vec::len).max(1);
    (0..)
        .map(Partition)
        .zip(lists)
        .map(|(partition, list)| {
            validate_preference_list(region, nodes, replica_count, partition, list)
        })
        .collect()
}

fn validate_preference_list(
    region: &str,
    nodes: &[NodeSpec],
    replica_count: usize,
    partition: Partition,
    list: &[NodeId],
) -> Result<Vec<u16>, LayoutError> {
    let region = region.to_owned();
    if list.len() != replica_count {
        return Err(LayoutError::ReplicaCount {
            region,
            partition,
            expected: replica_count,
            found: list.len(),
        });
    }
    let mut replicas = Vec::with_capacity(replica_count);
    for &node in list {
        let Ok(index) = nodes.binary_search_by_key(&node, |spec| spec.id) else {
            return Err(LayoutError::ReplicaUnknown {
                region,
                partition,
                node,
            });
        };
        if nodes[index].region != region {
            return Err(LayoutError::ReplicaInWrongRegion {
                region,
                partition,
                node,
            });
        }
        let machine = nodes[index].machine_name();
        if replicas
            .iter()
            .any(|other: &u16| nodes[usize::from(*other)].machine_name() == machine)
        {
            return Err(LayoutError::DuplicateReplica {
                region,
                partition,
                machine: machine.to_owned(),
            });
        }
        replicas.push(index as u16);
    }
    Ok(replicas)
}

impl From<Layout> for RawLayout {
    fn from(layout: Layout) -> RawLayout {
        let replica_lists = layout
            .rings
            .iter()
            .map(|ring| {
                let lists = ring
                    .lists()
                    .map(|list| list.iter().map(|&index| layout.node_id(index)).collect());
                (ring.region.clone(), lists.collect())
            })
            .collect();
        RawLayout {
            version: layout.version,
            level: layout.level,
            cluster: layout.cluster,
            partitions: layout.partitions,
            replicas: layout.replicas,
            nodes: layout.nodes.to_vec(),
            replica_lists,
            regions_by_age: layout.table.regions.clone(),
            altered_keyspaces: layout.table.rows.clone(),
        }
    }
}
/// Returns the first 64 bits of the hash that places a key on the ring. The top bits select the
/// partition, so each partition owns a range of these hashes. See [`Layout::partition_of`].
#[must_use]
pub fn key_hash(bucket: &str, key: &[u8]) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&[bucket.len() as u8]);
    hasher.update(bucket.as_bytes());
    hasher.update(key);
    let hash = hasher.finalize();
    u64::from_be_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"))
}
