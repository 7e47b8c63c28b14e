//! The hosts of a run and their configuration, with read-only queries about layouts and replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_causal::{ContextKey, DotCache};
use quorate_crdt::KeyGrouping;
use quorate_node::{BucketDefaults, Config, Limits, Node};
use quorate_protocol::{ApplyLayoutRequest, BucketEntry, Message, Properties, Request};
use quorate_ring::{Keyspace, Layout, NodeId, NodeSpec, Partition};
use quorate_storage::Family;
use quorate_storage::memory::MemoryDisk;

use super::capacity::NodeQueues;
use super::host::Host;
use crate::clients::BUCKET;
use crate::focus::TargetScenario;
use crate::profile::{Mutant, Profile};
use crate::topology::{HOME, first_on_machine, node_region, node_spec};

/// The secret that signs the cluster's contexts.
pub(crate) const SECRET: [u8; 32] = [7; 32];

pub(crate) struct Cluster {
    profile: Profile,
    pub(crate) hosts: Vec<Host>,
    /// The queues of each node. Empty unless the profile uses the cost model.
    pub(super) capacities: Vec<NodeQueues>,
    /// The nodes that do not start: they are permanently lost, removed, or not enrolled yet.
    pub(crate) gone: BTreeSet<usize>,
    /// The layout with which the cluster was founded.
    pub(crate) first_layout: Layout,
    /// A layout whose change is complete: the first one during the fault phase, and the last one
    /// after healing.
    pub(crate) settled_layout: Layout,
    /// The number of replicas per key. If the replication factor changes during the run, this is
    /// its lower bound.
    pub(crate) n: usize,
    /// The number of machines in each region. Several nodes may share a machine.
    pub(crate) machines: usize,
    /// The limits that all nodes share.
    pub(crate) limits: Limits,
}

impl Cluster {
    /// Creates a cluster whose hosts do not exist yet.
    pub(crate) fn new(profile: &Profile, layout: Layout, machines: usize) -> Self {
        let nodes = layout.nodes().len();
        let copies = usize::from(profile.copies);
        let nodes_in_region = |region| (region..nodes).step_by(profile.regions).count();
        let capacities = if profile.overload {
            (0..nodes + profile.spares)
                .map(|_| NodeQueues::default())
                .collect()
        } else {
            Vec::new()
        };
        Cluster {
            profile: profile.clone(),
            hosts: Vec::new(),
            capacities,
            gone: BTreeSet::new(),
            first_layout: layout.clone(),
            settled_layout: layout,
            n: (0..profile.regions)
                .map(|region| nodes_in_region(region).min(copies))
                .sum(),
            machines,
            limits: Limits::default(),
        }
    }

    /// The number of hosts, including spares.
    pub(super) fn size(&self) -> usize {
        self.first_layout.nodes().len() + self.profile.spares
    }

    /// Returns the clock skew that nodes allow for before deleting expired values.
    pub(crate) fn ttl_skew_us(&self) -> u64 {
        self.limits.ttl_skew_max.as_micros() as u64
    }

    pub(crate) fn running_nodes(&self) -> impl Iterator<Item = &Node> {
        self.hosts.iter().filter_map(|host| host.node.as_ref())
    }

    /// The epoch of a node, if the node is running.
    pub(crate) fn running_epoch(&self, node: usize) -> Option<u64> {
        let host = &self.hosts[node];
        host.node.as_ref().map(|_| host.epoch)
    }

    /// Returns the nodes that faults may target. In `lifecycle`, most hosts have no node installed.
    pub(crate) fn installed_nodes(&self) -> Vec<usize> {
        (0..self.hosts.len())
            .filter(|i| !self.profile.lifecycle || !self.gone.contains(i))
            .collect()
    }

    pub(crate) fn all_installed_are_running(&self) -> bool {
        self.running_nodes().count() == self.installed_nodes().len()
    }

    /// Whether a node has the directory that `quorate init` created.
    fn is_founder(&self, i: usize) -> bool {
        let is_original =
            !self.hosts[i].is_replaced || self.profile.mutant == Some(Mutant::FoundAgain);
        is_original && self.first_layout.node(NodeId(i as u64)).is_some()
    }

    /// The layout in the configuration files of a node.
    pub(crate) fn configured_layout(&self) -> Layout {
        if self.profile.lifecycle {
            self.first_layout.clone()
        } else {
            self.settled_layout.clone()
        }
    }

    /// The configuration for the next start of a node.
    pub(crate) fn config(&self, i: usize) -> Config {
        let variant = usize::from(self.hosts[i].seed[0]);
        let choice = |byte: usize| usize::from(self.hosts[i].seed[byte] % 8);
        let mut config = Config {
            me: NodeId(i as u64),
            feature_levels: self.hosts[i].feature_levels,
            secret: ContextKey::new(&SECRET),
            defaults: BucketDefaults {
                n: self.profile.copies,
                ..BucketDefaults::default()
            },
            // These limits are small, so that background work runs in several batches, with other
            // events in between.
            limits: Limits {
                slice_units: 10,
                // With the default, a node requests no incremental stream for so few keys.
                stream_missed_keys_min: [1, 2, 4, self.limits.stream_missed_keys_min]
                    [choice(5) % 4],
                range_delete_rows_min: 1 + i % 2,
                clock_page_bytes: 4,
                // On half of the nodes, the active keys do not fit into the cache.
                dot_cache_bytes: DotCache::ENTRY_BYTES * [2, 8, 1_000, 1_000][variant % 4],
                carried_tombstone_bytes_max: self.carried_tombstone_bytes_max(variant),
                // Simulated values are short, so a low threshold is needed to get record headers in
                // Merkle leaves. With 256, a node writes none.
                header_value_bytes_min: [1, 1, 256][variant % 3],
                snapshot_items_min: [2, 2, 2, 3, 4, 8, 16, self.limits.snapshot_items_min]
                    [choice(3)],
                chunk_ids_max: [1, 2, 3][variant % 3],
                // The small record cache sizes hold one or two records, with either a few items or
                // tens of items.
                record_cache_bytes: match choice(4) {
                    0 => 0,
                    1 => 2_000,
                    2 | 3 => 20_000,
                    _ => self.limits.record_cache_bytes,
                },
                slice_pause: Duration::from_micros(500),
                ..self.limits.clone()
            },
            is_founder: self.is_founder(i),
            loss: self.hosts[i].loss,
        };
        if self.profile.default_limits {
            config.limits = Limits::default();
        }
        config
    }

    /// Returns the maximum size of the tombstones that a node sends along with an overwrite. Some
    /// runs use 0 on all nodes, which leaves all tombstones to garbage collection.
    fn carried_tombstone_bytes_max(&self, variant: usize) -> usize {
        // Use 0 more often in the `LateMerges` scenario. Late merges are most dangerous if
        // tombstones are not sent with their values.
        let has_late_merges = self.profile.focus == Some(TargetScenario::LateMerges);
        let seeds_in_eight = if has_late_merges { 6 } else { 1 };
        if self.hosts[0].seed[2] % 8 < seeds_in_eight {
            return 0;
        }
        // The tombstones of one actor take about 20 bytes.
        [0, 48, 128, 128][variant / 4 % 4]
    }

    /// Opens a node on a copy of a disk, to inspect its contents.
    pub(crate) fn peek(&self, i: usize, disk: &MemoryDisk) -> Node {
        let config = Config {
            loss: None,
            ..self.config(i)
        };
        let disk = disk.copy();
        // A corrupt hint becomes readable again when the faults end, so include it.
        disk.heal(Family::Hints);
        let storage = disk.open();
        Node::new(config, self.configured_layout(), Box::new(storage), [0; 32])
            .expect("a valid node")
    }

    /// Whether the receiver's feature level permits this message. A real server learns that level
    /// from the connection handshake.
    pub(crate) fn may_send(&self, from: usize, to: usize, message: &Message) -> bool {
        let level = quorate_node::max_feature_level(self.hosts[to].feature_levels);
        let sender = self.hosts[from].node.as_ref();
        sender.is_none_or(|node| node.may_send(message, level))
    }

    /// Returns all nodes that share a machine with `node`, including itself.
    pub(crate) fn nodes_on_same_machine(&self, node: usize) -> Vec<usize> {
        let first = |node| first_on_machine(node, self.profile.regions, self.machines);
        (0..self.hosts.len())
            .filter(|other| first(*other) == first(node))
            .collect()
    }

    /// Returns the number of distinct machines that host these nodes.
    pub(crate) fn count_machines<'a>(&self, nodes: impl IntoIterator<Item = &'a usize>) -> usize {
        nodes
            .into_iter()
            .map(|node| first_on_machine(*node, self.profile.regions, self.machines))
            .collect::<BTreeSet<_>>()
            .len()
    }

    /// Whether two nodes are in different regions.
    pub(crate) fn is_cross_region(&self, one: usize, other: usize) -> bool {
        let regions = self.profile.regions;
        node_region(one, regions) != node_region(other, regions)
    }

    /// The layouts that any running node uses, without duplicates, in ascending order of version.
    pub(crate) fn layouts(&self) -> Vec<Layout> {
        if !self.profile.changes && !self.profile.updates {
            return vec![self.settled_layout.clone()];
        }
        let mut all: BTreeMap<u64, Layout> = BTreeMap::new();
        for node in self.hosts.iter().filter_map(|host| host.node.as_ref()) {
            for layout in node.layouts().all() {
                all.entry(layout.version())
                    .or_insert_with(|| layout.clone());
            }
        }
        if all.is_empty() {
            vec![self.settled_layout.clone()]
        } else {
            all.into_values().collect()
        }
    }

    /// Whether all nodes use the latest layout, and no change is in progress.
    pub(crate) fn is_layout_settled(&self) -> bool {
        let latest = self.layouts().pop().map(|l| l.version());
        self.running_nodes().all(|node| {
            let known = node.layouts();
            known.changes.is_empty() && Some(known.current.version()) == latest
        })
    }

    /// Whether a running node uses a layout with this node.
    pub(crate) fn is_in_a_live_layout(&self, i: usize) -> bool {
        self.running_nodes()
            .any(|node| node.layouts().node(NodeId(i as u64)).is_some())
    }

    /// Whether any node still uses a layout with lost members.
    pub(crate) fn has_lost_members(&self) -> bool {
        let is_gone = |spec: &NodeSpec| self.gone.contains(&(spec.id.0 as usize));
        !self.gone.is_empty() && self.layouts().iter().any(|l| l.nodes().iter().any(is_gone))
    }

    /// The keyspace of [`BUCKET`].
    pub(crate) fn default_keyspace(&self) -> Keyspace {
        Keyspace::new(self.profile.copies, None).expect("a valid keyspace")
    }

    /// The default keyspace, and those of all generations of buckets that any node knows.
    pub(crate) fn keyspaces(&self) -> Vec<Keyspace> {
        let mut all = vec![Properties::default()];
        let nodes = self.hosts.iter().filter_map(|host| host.node.as_ref());
        for entry in nodes.flat_map(|node| node.inspect().buckets()) {
            let older = entry.superseded.into_iter().flat_map(|older| older.used);
            all.extend(older.filter_map(|(_, properties)| properties));
            all.extend(entry.properties);
        }
        let mut keyspaces = Vec::new();
        for properties in all {
            let keyspace = properties
                .keyspace(self.profile.copies)
                .expect("nodes have checked it");
            if !keyspaces.contains(&keyspace) {
                keyspaces.push(keyspace);
            }
        }
        keyspaces
    }

    /// The primaries of a partition according to one layout.
    pub(crate) fn replicas_in_layout(&self, layout: &Layout, partition: Partition) -> Vec<usize> {
        let preference = layout.preference(partition, &self.default_keyspace());
        preference
            .primaries
            .iter()
            .map(|id| id.0 as usize)
            .collect()
    }

    /// Returns the replicas of a key, using the last entry for its bucket in `buckets`.
    pub(crate) fn replicas_in_bucket(
        &self,
        buckets: &[BucketEntry],
        bucket: &str,
        key: &str,
    ) -> Vec<usize> {
        let entry = buckets.iter().rfind(|entry| entry.name == bucket);
        let properties = entry
            .and_then(|entry| entry.properties.clone())
            .unwrap_or_default();
        let keyspace = properties
            .keyspace(self.profile.copies)
            .expect("nodes have checked it");
        let grouping = KeyGrouping::new(properties.kind.name(), properties.group_by.as_deref());
        let (bucket, key) = grouping.partition_key(bucket, key);
        let partition = self.settled_layout.partition_of(bucket, &key);
        self.replicas_of_keyspace(partition, &keyspace)
    }

    /// The primaries of a key in all layouts that any node uses.
    pub(crate) fn replicas_of_key(&self, key: &str) -> Vec<usize> {
        self.replicas_of_partition(self.settled_layout.partition_of(BUCKET, key.as_bytes()))
    }

    /// Returns a partition's primaries in all layouts in use, those of the latest layout first.
    pub(crate) fn replicas_of_partition(&self, partition: Partition) -> Vec<usize> {
        self.replicas_of_keyspace(partition, &self.default_keyspace())
    }

    /// Like [`Cluster::replicas_of_partition`], for any keyspace.
    fn replicas_of_keyspace(&self, partition: Partition, keyspace: &Keyspace) -> Vec<usize> {
        // Nodes may use several layouts. Include the replicas of each.
        let mut replicas = Vec::new();
        for layout in self.layouts().iter().rev() {
            let primaries = layout.preference(partition, keyspace).primaries;
            for replica in primaries.iter().map(|id| id.0 as usize) {
                if !replicas.contains(&replica) {
                    replicas.push(replica);
                }
            }
        }
        replicas
    }

    /// Returns the bucket generations to which a context may belong, most likely first.
    pub(crate) fn possible_generations(&self, bucket: &str) -> impl Iterator<Item = u32> {
        self.running_nodes()
            .map(move |node| node.generation_of(bucket))
            .chain(0..1 << 20)
    }

    /// Builds a request for a layout that has the nodes of all regions, or only those of [`HOME`].
    /// Returns `None` if this node is down, or if the request would not change its latest layout.
    pub(crate) fn build_region_change_request(
        &self,
        node: usize,
        has_all_regions: bool,
    ) -> Option<Request> {
        let newest = self.hosts[node].node.as_ref()?.layouts().newest();
        let mut nodes: Vec<_> = (0..self.hosts.len())
            .map(|i| node_spec(i, 1, self.profile.regions, self.machines))
            .collect();
        nodes.retain(|node| has_all_regions || node.region == HOME);
        (nodes.len() != newest.nodes().len()).then(|| {
            Request::Apply(Box::new(ApplyLayoutRequest {
                version: newest.version() + 1,
                nodes,
                dead: BTreeSet::new(),
                accept_loss: false,
                override_buckets: false,
                feature_level: None,
                alterations: Vec::new(),
            }))
        })
    }
}
