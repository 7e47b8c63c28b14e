//! The server processes and their data.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_benches::client::{Batch, bulk_load, with_bucket, with_client};
use quorate_benches::cluster::command;
use quorate_benches::options::{self, seconds};
use quorate_benches::process::{IDLE_CORES, cpu_time, measure_cores};
use quorate_client::Kind;
use quorate_tests::network::{self, Network};
use quorate_tests::{Cluster, CommandOutput, RedisClient, disk, free_address, run, wait_until};

use crate::load::Tenant;
use crate::{keys, runs};

pub(crate) const BUCKET: &str = "b";
/// The bucket and the key of the large set. Redis clients have a set with the same key.
pub(crate) const SETS: &str = "sets";
pub(crate) const LARGE_SET: &str = "large";
const LARGE_SET_MEMBERS: usize = 8_000;
pub(crate) const VALUE_BYTES: usize = 1024;
/// The keys of a group, which one batch stores. Larger groups would fill the partitions unevenly.
const GROUP: u64 = 100;
/// The place of the subject among the members.
const SUBJECT: usize = 2;
/// Garbage collection or a scrub may keep the nodes busy for longer than this.
const SETTLE_MAX: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum ClusterSetup {
    /// Three nodes with all keys.
    Default,
    /// The same, for one run.
    New,
    /// The same, and the nodes scrub all the time.
    Scrubbing,
    /// Five empty nodes behind the traffic shaper, for one run.
    Faulty,
}

pub(crate) struct BenchCluster {
    pub(crate) cluster: Cluster,
    pub(crate) network: Option<Network>,
    setup: ClusterSetup,
    members: Vec<u16>,
    tenants: Vec<Tenant>,
    redis_addresses: BTreeMap<u16, String>,
}

pub(crate) fn real_disk() -> Option<PathBuf> {
    options::path("BENCH_DISK")
}

pub(crate) fn key(number: u64) -> String {
    format!("{:08x}/{:02}", number / GROUP, number % GROUP)
}

impl BenchCluster {
    pub(crate) fn start(setup: ClusterSetup) -> BenchCluster {
        let is_faulty = setup == ClusterSetup::Faulty;
        let count = if is_faulty { 5 } else { 3 };
        let cluster = Cluster::init_with_capacity(count, runs() as u16);
        eprintln!("  starting {count} nodes in {}", cluster.dir().display());
        let network = is_faulty.then(|| network::between(&cluster, count, 1));
        let members = (1..=count).collect();
        let mut nodes = BenchCluster {
            cluster,
            network,
            setup,
            members,
            tenants: Vec::new(),
            redis_addresses: BTreeMap::new(),
        };
        (1..=count).for_each(|node| nodes.start_node(node));
        nodes.cluster.await_all();
        for (host, name) in [(1, "main"), (2, "modest")] {
            let created = nodes.run(&format!("access create {name} --role write,metrics"));
            let token = created.text().trim().to_owned();
            let source = Ipv4Addr::new(127, 0, 0, host);
            nodes.tenants.push(Tenant {
                name,
                token,
                source,
            });
        }
        nodes.run("bucket create redis-0 --kind redis");
        nodes.fill(BUCKET, if is_faulty { 0 } else { keys() });
        nodes
    }

    pub(crate) fn is_reusable_for(&self, setup: ClusterSetup) -> bool {
        self.setup == setup && !matches!(setup, ClusterSetup::New | ClusterSetup::Faulty)
    }

    pub(crate) fn start_node(&mut self, node: u16) {
        let mut server = self.cluster.server(node);
        disk::control(&mut server, self.cluster.dir());
        server.env("QUORATE_HTTP_AUTHENTICATION", "token");
        let redis = self
            .redis_addresses
            .entry(node)
            .or_insert_with(free_address);
        server.args(["--redis-listen", redis]);
        if real_disk().is_none() {
            server.env("SYNC_DELAY_US", "500");
        }
        if self.setup == ClusterSetup::Scrubbing {
            server.env("QUORATE_TEST_INTERVAL", format!("{:?}", seconds(30)));
        }
        if self.setup == ClusterSetup::Faulty && node == self.subject() {
            server.env("HANGING_SYNCS", self.hanging_syncs_file());
        }
        self.cluster.start_node_as(node, &mut server);
    }

    /// The node that fails or is replaced.
    pub(crate) fn subject(&self) -> u16 {
        self.members[SUBJECT]
    }

    /// The syncs of the subject hang while this file exists.
    pub(crate) fn hanging_syncs_file(&self) -> PathBuf {
        self.cluster.dir().join("hanging")
    }

    /// Starts a new subject, and stages that it replaces the dead one.
    pub(crate) fn stage_replacement(&mut self) {
        let old = self.subject();
        let new = self.subject() + 1;
        std::fs::remove_dir_all(self.cluster.data_dir(old)).expect("the node had data");
        let _ = self.cluster.enroll_as(new, &[]);
        self.members[SUBJECT] = new;
        self.start_node(new);
        self.cluster.await_node(new);
        self.run(&format!(
            "cluster replace node-{old} cluster/node-{new}/node.json --dead"
        ));
    }

    pub(crate) fn members(&self) -> &[u16] {
        &self.members
    }

    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        let address = |node: &u16| self.cluster.address(*node).parse().expect("an address");
        self.members.iter().map(address).collect()
    }

    pub(crate) fn redis_addresses(&self) -> Vec<SocketAddr> {
        let address = |node| self.redis_addresses[node].parse().expect("an address");
        self.members.iter().map(address).collect()
    }

    pub(crate) fn addresses_without_subject(&self) -> Vec<SocketAddr> {
        let mut addresses = self.addresses();
        addresses.remove(SUBJECT);
        addresses
    }

    pub(crate) fn main_tenant(&self) -> Tenant {
        self.tenants[0].clone()
    }

    pub(crate) fn modest_tenant(&self) -> Tenant {
        self.tenants[1].clone()
    }

    /// Runs a command of `quorate` in the cluster's directory. It must succeed.
    pub(crate) fn run(&self, line: &str) -> CommandOutput {
        run(&mut command(&self.cluster, line)).expect(0)
    }

    /// Runs `quorate status --check` at node 1.
    pub(crate) fn status(&self) -> CommandOutput {
        let address = self.cluster.address(1);
        let line = format!("status --check -o json --endpoint {address}");
        run(&mut command(&self.cluster, &line))
    }

    /// The value of a metric on each member.
    pub(crate) fn metric(&self, name: &str) -> Vec<i64> {
        let token = Some(self.tenants[0].token.as_str());
        let values = self
            .members
            .iter()
            .map(|node| self.cluster.metric_as(token, *node, name));
        values.collect::<Option<_>>().expect("the nodes respond")
    }

    /// The most files that a member has in level 0. They show whether compaction keeps up.
    pub(crate) fn most_level0_files(&self) -> i64 {
        let files = self.metric("quorate_storage_level0_files");
        files.into_iter().max().unwrap_or(0)
    }

    fn pids(&mut self) -> Vec<u32> {
        self.members
            .iter()
            .map(|node| self.cluster.node(*node).id())
            .collect()
    }

    /// Returns the total CPU time of the members.
    pub(crate) fn cpu_time(&mut self) -> Duration {
        cpu_time(&self.pids())
    }

    /// Waits until the nodes have finished earlier work.
    pub(crate) fn settle(&mut self) {
        let pids = self.pids();
        let is_quiet = wait_until(SETTLE_MAX, || {
            measure_cores(&pids, Duration::from_secs(1)) < IDLE_CORES
        });
        if !is_quiet {
            eprintln!("  the nodes are still busy");
        }
    }

    /// Stores the large set, for HTTP and for Redis clients.
    pub(crate) fn store_large_sets(&self) {
        let members: Vec<_> = (0..LARGE_SET_MEMBERS)
            .map(|n| format!("member-{n:05}"))
            .collect();
        with_client(&self.cluster, async |client| {
            let sets = client.ensure_bucket(SETS).kind(Kind::Set).await;
            let set = sets.expect("the bucket can be created").set(LARGE_SET);
            set.add_all(&members).await.expect("the set is stored");
        });
        let mut redis = RedisClient::connect(&self.redis_addresses[&1]);
        assert_eq!(redis.call(&["AUTH", &self.tenants[0].token]), "+OK");
        for some in members.chunks(1_000) {
            let added = redis.call(&[&["SADD".to_owned(), LARGE_SET.to_owned()], some].concat());
            assert!(added.starts_with(':'), "{added}");
        }
    }

    /// Creates a bucket, and stores random values on all replicas.
    pub(crate) fn fill(&self, bucket: &str, keys: u64) {
        let began = Instant::now();
        let batches = (0..keys.div_ceil(GROUP)).map(group_batch);
        with_bucket(&self.cluster, bucket, async |bucket| {
            bulk_load(bucket, batches).await;
        });
        eprintln!("  stored {keys} keys in {:.1?}", began.elapsed());
    }
}

fn group_batch(group: u64) -> Batch {
    let numbers = group * GROUP..(group + 1) * GROUP;
    Batch {
        puts: numbers.map(|number| (key(number), None)).collect(),
        value_bytes: VALUE_BYTES,
        seed: group,
    }
}
