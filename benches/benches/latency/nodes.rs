//! The server processes and their data.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_benches::client::{bulk_load, with_bucket, with_client, working_set};
use quorate_benches::cluster::command;
use quorate_benches::load::url_option;
use quorate_benches::options::{self, seconds};
use quorate_benches::process::{IDLE_CORES, cpu_time, measure_cores};
use quorate_client::Kind;
use quorate_tests::network::{self, Network};
use quorate_tests::{Cluster, CommandOutput, RedisClient, disk, free_address, run, wait_until};

use crate::{keys, runs};

/// The default bucket of `quorate bench`.
pub(crate) const BUCKET: &str = "bench";
/// The bucket and the key of the large set. Redis clients have a set with the same key.
pub(crate) const SETS: &str = "sets";
pub(crate) const LARGE_SET: &str = "large";
const LARGE_SET_MEMBERS: usize = 8_000;
const VALUE_BYTES: usize = 1024;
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
    /// The token of the credential `main`. Each credential also has a file `NAME.token`.
    token: String,
    redis_addresses: BTreeMap<u16, String>,
}

pub(crate) fn real_disk() -> Option<PathBuf> {
    options::path("BENCH_DISK")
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
            token: String::new(),
            redis_addresses: BTreeMap::new(),
        };
        (1..=count).for_each(|node| nodes.start_node(node));
        nodes.cluster.await_all();
        nodes.token = nodes.create_credential("main");
        nodes.create_credential("modest");
        nodes.run("bucket create redis-0 --kind redis");
        nodes.fill(BUCKET, if is_faulty { 0 } else { keys() });
        nodes
    }

    fn create_credential(&self, name: &str) -> String {
        let created = self.run(&format!("access create {name} --role write,metrics"));
        let file = self.cluster.dir().join(format!("{name}.token"));
        fs::write(file, created.text()).expect("a writable directory");
        created.text().trim().to_owned()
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
        fs::remove_dir_all(self.cluster.data_dir(old)).expect("the node had data");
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

    /// The options of `quorate bench` for HTTP requests to all members, with this credential.
    pub(crate) fn http(&self, credential: &str) -> String {
        let addresses = self.members.iter().map(|node| self.cluster.address(*node));
        client_options("http", addresses, credential)
    }

    pub(crate) fn http_without_subject(&self) -> String {
        let others = self.members.iter().filter(|node| **node != self.subject());
        client_options(
            "http",
            others.map(|node| self.cluster.address(*node)),
            "main",
        )
    }

    pub(crate) fn redis(&self, credential: &str) -> String {
        let addresses = self
            .members
            .iter()
            .map(|node| self.redis_addresses[node].clone());
        client_options("redis", addresses, credential)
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
        let token = Some(self.token.as_str());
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
        assert_eq!(redis.call(&["AUTH", &self.token]), "+OK");
        for some in members.chunks(1_000) {
            let added = redis.call(&[&["SADD".to_owned(), LARGE_SET.to_owned()], some].concat());
            assert!(added.starts_with(':'), "{added}");
        }
    }

    /// Creates a bucket, and stores random values on all replicas.
    pub(crate) fn fill(&self, bucket: &str, keys: u64) {
        let began = Instant::now();
        with_bucket(&self.cluster, bucket, async |bucket| {
            bulk_load(bucket, working_set(keys, VALUE_BYTES)).await;
        });
        eprintln!("  stored {keys} keys in {:.1?}", began.elapsed());
    }
}

fn client_options(
    scheme: &str,
    addresses: impl Iterator<Item = String>,
    credential: &str,
) -> String {
    let urls = url_option(scheme, addresses);
    // The nodes' limits per address must not couple the two credentials.
    let bind = if credential == "main" {
        ""
    } else {
        " --bind 127.0.0.2"
    };
    format!("{urls} --token-file {credential}.token{bind}")
}
