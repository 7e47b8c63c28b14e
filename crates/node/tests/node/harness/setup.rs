//! Cluster constructors. Each test's limits determine how often each maintenance task runs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_causal::ContextKey;
use quorate_node::{BucketDefaults, Config, FEATURE_LEVELS, Limits, Node, Time, max_feature_level};
use quorate_protocol::{BucketEntry, BucketKind};
use quorate_ring::{ClusterId, Layout, LayoutSpec, NodeId, NodeSpec};
use quorate_storage::memory::MemoryDisk;
use quorate_storage::{Batch, DurabilityLevel, Family, Storage as _};

use super::log::IdAliases;
use super::*;

pub(super) const SECRET: [u8; 32] = [7; 32];
/// Two regions of three nodes.
pub(crate) const EU_AND_US: [&str; 6] = ["eu", "eu", "eu", "us", "us", "us"];
const NEVER: Duration = Duration::from_secs(24 * 3600);

/// Turns off periodic maintenance: no garbage collection, no scrub, and exchanges only when nodes
/// connect.
pub(crate) fn no_maintenance() -> Limits {
    Limits {
        anti_entropy_interval: NEVER,
        scrub_interval: NEVER,
        tombstone_gc_interval: NEVER,
        ..Limits::default()
    }
}

/// Like [`no_maintenance`], but exchanges transfer missed keys themselves, however many there are.
pub(crate) fn without_catch_up_streams() -> Limits {
    Limits {
        stream_missed_keys_min: usize::MAX,
        ..no_maintenance()
    }
}

/// Like [`no_maintenance`], but tombstones are garbage-collected soon.
pub(crate) fn with_gc() -> Limits {
    Limits {
        tombstone_gc_interval: SECOND / 2,
        ..no_maintenance()
    }
}

/// Disables self-contained overwrites of small values, so that their tombstones are purged.
pub(crate) fn purging_overwrites(limits: Limits) -> Limits {
    Limits {
        carried_tombstone_bytes_max: 0,
        ..limits
    }
}

/// Enables a scrub every four seconds.
pub(crate) fn scrubbing(limits: Limits) -> Limits {
    Limits {
        scrub_interval: 4 * SECOND,
        ..limits
    }
}

/// A node's entry in a layout.
pub(crate) fn node_spec(i: usize, region: &str) -> NodeSpec {
    NodeSpec {
        id: NodeId(i as u64),
        name: format!("n{i}"),
        region: region.to_owned(),
        zone: format!("zone-{i}"),
        weight: 1,
        quic: format!("n{i}:1"),
        http: format!("n{i}:2"),
        machine: None,
    }
}

/// The cluster, with the primaries and the fallbacks of [`KEY`] in the order of its preference
/// list.
pub(crate) fn with_roles(c: Cluster) -> (Cluster, [usize; 3], Vec<usize>) {
    let primaries = c.primaries(KEY);
    let fallbacks = c.fallbacks(KEY);
    (c, primaries, fallbacks)
}

impl Cluster {
    // ---- At rest, and replicas that diverge stay divergent ----

    /// Active nodes in one region, with the limits of [`no_maintenance`]. See [`Cluster::with`].
    pub(crate) fn of(nodes: usize) -> Self {
        Cluster::in_regions(&vec!["here"; nodes])
    }

    /// Like [`Cluster::of`], with one node per entry in `regions`.
    pub(crate) fn in_regions(regions: &[&str]) -> Self {
        Cluster::with(regions, BucketDefaults::default(), no_maintenance())
    }

    /// Like [`Cluster::of`], with a change to its limits.
    pub(crate) fn limited(nodes: usize, change: impl FnOnce(&mut Limits)) -> Self {
        let mut limits = no_maintenance();
        change(&mut limits);
        Cluster::with(&vec!["here"; nodes], BucketDefaults::default(), limits)
    }

    /// Like [`Cluster::of`], with synchronised clocks and a bucket of this kind.
    pub(crate) fn of_kind(nodes: usize, kind: BucketKind) -> Self {
        let mut c = Cluster::of(nodes).with_clocks();
        c.create_with_kind(kind);
        c
    }

    /// Creates one node per entry in `regions`, and runs the first exchanges. The network drops all
    /// later exchanges, so that anti-entropy cannot do the work of the read repair or handoff under
    /// test. The nodes still send commit reports every second, the next one in about 900 ms.
    pub(crate) fn with(regions: &[&str], defaults: BucketDefaults, limits: Limits) -> Self {
        let mut c = Cluster::build(regions, regions.len(), 8, defaults, limits).warmed_up();
        c.quietly(|c| c.run_for(100 * MS));
        c.drops_exchanges = true;
        // Number the test's own requests from 1 in the log.
        c.names = IdAliases::new();
        c
    }

    // ---- At rest, with exchanges ----

    /// Nodes in one region that have finished their first exchanges.
    pub(crate) fn at_rest(nodes: usize, limits: Limits) -> Self {
        Cluster::starting(nodes, limits).warmed_up()
    }

    /// Like [`Cluster::at_rest`], with spare nodes that may join the layout. The nodes also
    /// compare their bucket tables.
    pub(crate) fn at_rest_with_spares(members: usize, spares: usize, limits: Limits) -> Self {
        let c = Cluster::with_spares(&vec!["here"; members + spares], members, limits);
        c.comparing_tables().warmed_up()
    }

    /// Like [`Cluster::at_rest`], with one node for each region in the list. The nodes also compare
    /// their bucket tables.
    pub(crate) fn at_rest_in(regions: &[&str], limits: Limits) -> Self {
        let c = Cluster::with_spares(regions, regions.len(), limits);
        c.comparing_tables().warmed_up()
    }

    /// Like [`Cluster::at_rest`], but the nodes have set and compared their clocks.
    pub(crate) fn at_rest_with_clocks(nodes: usize, limits: Limits) -> Self {
        let mut c = Cluster::starting(nodes, limits);
        c.set_clocks(0);
        c.warmed_up()
    }

    /// Creates nodes with synchronised clocks that delete expired values after [`SKEW`] plus one
    /// second.
    pub(crate) fn collecting(nodes: usize) -> Self {
        Cluster::collecting_with(nodes, with_gc())
    }

    pub(crate) fn collecting_with(nodes: usize, mut limits: Limits) -> Self {
        limits.ttl_skew_max = SKEW;
        Cluster::at_rest_with_clocks(nodes, limits)
    }

    /// Like [`Cluster::collecting`], with a bucket of this kind.
    pub(crate) fn expiring(nodes: usize, kind: BucketKind) -> Self {
        Cluster::expiring_with(nodes, kind, with_gc())
    }

    pub(crate) fn expiring_with(nodes: usize, kind: BucketKind, limits: Limits) -> Self {
        let mut c = Cluster::collecting_with(nodes, limits).comparing_tables();
        if kind != BucketKind::MultiValue {
            c.create_with_kind(kind);
        }
        c.advance_clocks(Duration::ZERO);
        c
    }

    /// Like [`Cluster::at_rest_in`], with a bucket of Redis values. The nodes have compared their
    /// clocks.
    pub(crate) fn for_redis(regions: &[&str]) -> Self {
        Cluster::for_redis_with(regions, no_maintenance())
    }

    pub(crate) fn for_redis_with(regions: &[&str], limits: Limits) -> Self {
        let mut c = Cluster::at_rest_in(regions, limits);
        c.create_with_kind(BucketKind::Redis);
        c.warmed_up()
    }

    // ---- Before the first exchanges ----

    /// Nodes in one region that have just started and connected.
    pub(crate) fn starting(nodes: usize, limits: Limits) -> Self {
        Cluster::with_spares(&vec!["here"; nodes], nodes, limits)
    }

    /// One node for each region in the list. Only the first `members` nodes are in the layout.
    pub(crate) fn with_spares(regions: &[&str], members: usize, limits: Limits) -> Self {
        let defaults = BucketDefaults::default();
        Cluster::build(regions, members, 8, defaults, limits)
    }

    /// One node for each region in the list, with this number of partitions.
    pub(crate) fn with_partitions(regions: &[&str], partitions: u16, limits: Limits) -> Self {
        let defaults = BucketDefaults::default();
        Cluster::build(regions, regions.len(), partitions, defaults, limits)
    }

    // ---- Modifiers for a new cluster ----

    /// Enables bucket table synchronisation.
    pub(crate) fn comparing_tables(mut self) -> Self {
        self.compares_tables = true;
        self
    }

    /// Runs the cluster long enough for the first exchanges and clock comparisons.
    pub(crate) fn warmed_up(mut self) -> Self {
        self.quietly(|c| c.run_for(2 * SECOND));
        self
    }

    /// Sets the clocks, and runs until the nodes have compared them. They then show [`NOON`].
    pub(crate) fn with_clocks(mut self) -> Self {
        self.set_clocks(-1_000);
        self.quietly(|c| c.run_for(SECOND));
        self
    }

    /// Groups the bucket's keys by their prefix up to a slash.
    pub(crate) fn grouped(mut self) -> Self {
        self.compares_tables = true;
        self.call_and_wait(0, group_by("/")).bucket();
        self
    }

    /// Creates one node for each region in the list. Only the first `members` nodes are in the
    /// layout.
    fn build(
        regions: &[&str],
        members: usize,
        partitions: u16,
        defaults: BucketDefaults,
        limits: Limits,
    ) -> Self {
        let members = (0..members).map(|i| node_spec(i, regions[i])).collect();
        Cluster::build_with_members(regions, members, partitions, defaults, limits)
    }

    /// Active nodes in one region, with one node per entry in `machines`.
    pub(crate) fn on_machines(machines: &[&str]) -> Self {
        let members = machines.iter().enumerate().map(|(i, machine)| NodeSpec {
            zone: (*machine).to_owned(),
            machine: Some((*machine).to_owned()),
            ..node_spec(i, "here")
        });
        let regions = vec!["here"; machines.len()];
        let defaults = BucketDefaults::default();
        Cluster::build_with_members(&regions, members.collect(), 8, defaults, no_maintenance())
            .warmed_up()
    }

    fn build_with_members(
        regions: &[&str],
        members: Vec<NodeSpec>,
        partitions: u16,
        defaults: BucketDefaults,
        limits: Limits,
    ) -> Self {
        let spec = LayoutSpec {
            partitions,
            replicas: 3,
            ..LayoutSpec::new(max_feature_level(FEATURE_LEVELS), members)
        };
        let mut cluster = Cluster {
            layout: Layout::first(ClusterId(1), spec).expect("a sound layout"),
            nodes: Vec::new(),
            disks: regions.iter().map(|_| new_disk()).collect(),
            now: Time(1_000_000),
            wire: Vec::new(),
            responses: Vec::new(),
            responded: BTreeSet::new(),
            requests: BTreeMap::new(),
            log: String::new(),
            compares_tables: false,
            drops_exchanges: false,
            own_replica: Vec::new(),
            slow: Vec::new(),
            defaults,
            limits,
            starts: vec![0; regions.len()],
            failed: vec![false; regions.len()],
            read_bytes_max: 0,
            committed_bytes_max: 0,
            cold_reads_max: 0,
            hanging: BTreeSet::new(),
            feature_levels: vec![FEATURE_LEVELS; regions.len()],
            disconnected: BTreeSet::new(),
            names: IdAliases::new(),
        };
        for i in 0..regions.len() {
            let node = cluster.open(i);
            cluster.nodes.push(node);
        }
        for a in 0..regions.len() {
            for b in (0..regions.len()).filter(|b| *b != a) {
                cluster.quietly(|c| c.up(a, b));
            }
        }
        cluster
    }

    pub(super) fn open(&mut self, i: usize) -> Node {
        self.open_as(i, self.config(i))
    }

    pub(super) fn open_as(&mut self, i: usize, config: Config) -> Node {
        self.starts[i] += 1;
        let mut seed = [i as u8; 32];
        seed[1] = self.starts[i];
        self.node_on(&self.disks[i], config, seed)
    }

    /// A node's configuration.
    pub(crate) fn config(&self, i: usize) -> Config {
        Config {
            me: NodeId(i as u64),
            feature_levels: self.feature_levels[i],
            secret: ContextKey::new(&SECRET),
            defaults: self.defaults.clone(),
            limits: self.limits.clone(),
            is_founder: false,
            loss: None,
        }
    }

    pub(super) fn node_on(&self, disk: &MemoryDisk, config: Config, seed: [u8; 32]) -> Node {
        Node::new(config, self.layout.clone(), Box::new(disk.open()), seed).expect("a sound node")
    }
}

/// Creates the disk of a founder whose bucket table is already synchronised and contains
/// [`BUCKET`], so that a test's first write behaves like any other.
pub(super) fn new_disk() -> MemoryDisk {
    let entry = BucketEntry {
        version: 1,
        ..BucketEntry::implicit(BUCKET)
    };
    let mut batch = Batch::new();
    batch.put(
        Family::Meta,
        format!("bucket/{BUCKET}").into_bytes(),
        entry.encode(),
    );
    let lifecycle = [0, 2, 1, 1, 0].map(u64::to_be_bytes).concat();
    batch.put(Family::Meta, &b"lifecycle"[..], lifecycle);
    let disk = MemoryDisk::new();
    let mut storage = disk.open();
    storage.commit(batch, DurabilityLevel::Synced);
    storage.close().expect("the disk works");
    disk
}
