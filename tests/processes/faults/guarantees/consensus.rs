//! Checks linearizable buckets with the faults that other buckets need not survive unharmed.
//!
//! The [`chains`] run while disks are lost, clocks are wrong and the layout changes. Links are cut
//! and nodes are paused and killed as well, also before the cluster has recovered.

use std::collections::BTreeMap;
use std::process::Command;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};
use std::{fs, thread};

use quorate_tests::changes::{complete, stage, stage_joins};
use quorate_tests::checker::StopOnDrop;
use quorate_tests::network::{self, Link, Network};
use quorate_tests::{Cluster, run, wait_until};
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use rustix::process::Signal;

use super::clients::{Client, Endpoints};
use super::history::{History, Time};
use super::report::Report;
use super::workloads::{CHAINS, Round};
use super::{BOUND, chains};
use crate::faults::{SEED, from_environment, listen_for_redis, partition};
use crate::followers::connect;

/// One more than the replicas of a key, so that other weights move partitions.
pub(super) const NODES: u16 = 4;
/// The default duration of the test. The last round runs to its end.
const SECONDS: u64 = 8;
/// For how long a round begins new faults.
const FAULTS_TIME: Duration = Duration::from_secs(8);
/// The nodes up to this number may lose their disks. So each key has a replica that never does.
const LOSERS: u16 = 2;
/// Rule R2 may miss the loss of commits that are younger than this.
const COMMIT_AGE_MIN: Duration = Duration::from_secs(2);
/// How far wrong clocks are off, in seconds. Nodes accept them up to 30 minutes.
pub(super) const CLOCK_OFFSETS: [i32; 2] = [20 * 60, -20 * 60];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Fault {
    CutLink,
    OneWayLink,
    Isolate,
    Pause,
    Kill,
    KillTwo,
    /// Restarts a node without its data, once the cluster has recovered from earlier faults.
    LoseDisk,
    /// Restarts a node with a wrong clock. It keeps this clock until the next such fault.
    WrongClock,
    /// Gives a node three times the weight of the others. Half of these changes also raise `n` from
    /// 3 to 4, or lower it again. The next faults hit the change.
    ChangeLayout,
}

/// One cycle of faults. Each cycle has another order.
pub(super) const CYCLE: [Fault; 11] = [
    Fault::CutLink,
    Fault::CutLink,
    Fault::OneWayLink,
    Fault::OneWayLink,
    Fault::Isolate,
    Fault::Pause,
    Fault::Kill,
    Fault::KillTwo,
    Fault::LoseDisk,
    Fault::WrongClock,
    Fault::ChangeLayout,
];

#[test]
#[ignore = "slow"]
fn the_guarantees_hold_in_linearizable_buckets() {
    let seconds = from_environment("QUORATE_FAULTS_SECONDS", SECONDS);
    let (mut faults, endpoints) = FaultInjector::start(NODES, CYCLE.to_vec());
    let name = format!("linearizable-{}", faults.seed);
    let mut report = Report::new(&name, faults.cluster.dir());
    chains::create_buckets(&endpoints, "linearizable");

    let until = Instant::now() + Duration::from_secs(seconds);
    for number in 1.. {
        let history = History::default();
        let mut client = faults.run_round(number, &endpoints, &history);
        chains::check_consistency(&mut client, &mut report);
        report.end_round(number, &history);
        let now = Instant::now();
        if now > until && (report.is_conclusive() || now > until + BOUND) {
            break;
        }
    }
    eprintln!("faults: {:?}", faults.counts);
    report.finish();
}

/// A cluster, and the schedule of its faults.
pub(super) struct FaultInjector {
    pub(super) cluster: Cluster,
    /// How often each fault has happened.
    pub(super) counts: BTreeMap<Fault, u32>,
    network: Network,
    nodes: u16,
    seed: u64,
    rng: ChaCha8Rng,
    cycle: Vec<Fault>,
    /// The rest of the current cycle.
    next: Vec<Fault>,
    /// The node with a wrong clock, and its offset.
    wrong_clock: Option<(u16, i32)>,
    /// The node with the greater weight, or 0.
    heavy_node: u16,
    /// The number of replicas of each key in the latest layout.
    n: u16,
}

impl FaultInjector {
    /// Starts a cluster that will get these faults.
    pub(super) fn start(nodes: u16, cycle: Vec<Fault>) -> (FaultInjector, Endpoints) {
        FaultInjector::start_grown(nodes, nodes, cycle)
    }

    /// Like [`FaultInjector::start`], but only `founders` nodes found the cluster. The others join
    /// singly.
    pub(super) fn start_grown(
        founders: u16,
        nodes: u16,
        cycle: Vec<Fault>,
    ) -> (FaultInjector, Endpoints) {
        let seed = from_environment("QUORATE_FAULTS_SEED", SEED);
        eprintln!("QUORATE_FAULTS_SEED={seed}: {nodes} nodes with {cycle:?}");
        // With few partitions, recoveries and layout changes are short, and keys share logs.
        let mut cluster = Cluster::init_as(founders, nodes - founders, &["--partitions", "32"]);
        for number in founders + 1..=nodes {
            let _ = cluster.enroll_as(number, &[]);
        }
        let network = network::between_regions(&cluster, &vec!["local"; nodes.into()], seed);
        let redis = listen_for_redis(&cluster, nodes);
        cluster.start_all();
        for number in founders + 1..=nodes {
            stage_joins(&mut cluster, &[(number, "local")]);
            complete(&cluster);
        }
        let (runtime, rust) = connect(cluster.client_config());
        let endpoints = Endpoints {
            nodes: (1..=nodes).collect(),
            http: (1..=nodes).map(|node| cluster.address(node)).collect(),
            redis,
            rust,
            runtime,
        };
        let faults = FaultInjector {
            cluster,
            counts: BTreeMap::new(),
            network,
            nodes,
            seed,
            rng: ChaCha8Rng::seed_from_u64(seed),
            cycle,
            next: Vec::new(),
            wrong_clock: None,
            heavy_node: 0,
            n: NODES - 1,
        };
        (faults, endpoints)
    }

    /// Runs the chains during faults. Returns a client for the check.
    pub(super) fn run_round<'a>(
        &mut self,
        number: u32,
        endpoints: &'a Endpoints,
        history: &'a History,
    ) -> Client<'a> {
        let mut client = Client::new(endpoints, history, ChaCha8Rng::from_rng(&mut self.rng));
        let round = Round::new(number);
        let ended = AtomicBool::new(false);
        thread::scope(|scope| {
            let _stop = StopOnDrop(&ended);
            round.start(scope, &CHAINS, &mut client, &ended);
            self.run(FAULTS_TIME, history);
        });
        client
    }

    /// Injects and heals one fault after the other, for at least this time.
    pub(super) fn run(&mut self, time: Duration, history: &History) {
        let until = Instant::now() + time;
        while Instant::now() < until {
            if self.next.is_empty() {
                self.next.clone_from(&self.cycle);
                self.next.shuffle(&mut self.rng);
            }
            thread::sleep(Duration::from_millis(self.rng.random_range(200..1_500)));
            let start = Time::now();
            let fault = self.next.pop().expect("it was filled");
            let one = match fault {
                Fault::LoseDisk => self.rng.random_range(1..=LOSERS),
                _ => self.rng.random_range(1..=self.nodes),
            };
            let other = (one + self.rng.random_range(0..self.nodes - 1)) % self.nodes + 1;
            self.inject(fault, one, other);
            history.note(start, &format!("{fault:?} node {one} (other: {other})"));
            *self.counts.entry(fault).or_default() += 1;
            for node in 1..=self.nodes {
                let status = self.cluster.node(node).status();
                assert_eq!(status, None, "node {node} has ended by itself");
            }
        }
    }

    /// Injects a fault, and heals it. Only faults of links and of two nodes use `other`.
    fn inject(&mut self, fault: Fault, one: u16, other: u16) {
        let outage = Duration::from_millis(self.rng.random_range(500..4_000));
        let cut = Link {
            cut: true,
            ..Link::default()
        };
        match fault {
            Fault::CutLink | Fault::OneWayLink | Fault::Isolate => {
                self.network.set(one, other, cut);
                if fault == Fault::CutLink {
                    self.network.set(other, one, cut);
                } else if fault == Fault::Isolate {
                    partition(&self.network, self.nodes, &[one]);
                }
                thread::sleep(outage);
                self.network.heal();
            }
            Fault::Pause => {
                self.cluster.node(one).signal(Signal::STOP);
                thread::sleep(outage);
                self.cluster.node(one).signal(Signal::CONT);
            }
            Fault::Kill => self.restart(&[one], outage),
            Fault::KillTwo => self.restart(&[one, other], outage / 2),
            Fault::LoseDisk => {
                self.await_recovery();
                thread::sleep(COMMIT_AGE_MIN);
                self.cluster.kill_node(one);
                fs::remove_dir_all(self.cluster.data_dir(one)).unwrap();
                self.start_node(one);
            }
            Fault::WrongClock => {
                let offset = CLOCK_OFFSETS[self.rng.random_range(0..CLOCK_OFFSETS.len())];
                if let Some((before, _)) = self.wrong_clock.replace((one, offset)) {
                    self.restart(&[before], Duration::ZERO);
                }
                self.restart(&[one], Duration::ZERO);
            }
            Fault::ChangeLayout => {
                self.heavy_node = if one == self.heavy_node { other } else { one };
                let alters = self.rng.random();
                if alters {
                    self.n = if self.n == NODES { NODES - 1 } else { NODES };
                }
                self.change_layout(alters);
            }
        }
    }

    fn restart(&mut self, nodes: &[u16], outage: Duration) {
        self.cluster.kill_nodes(nodes);
        thread::sleep(outage);
        for node in nodes {
            self.start_node(*node);
        }
    }

    fn start_node(&mut self, node: u16) {
        let mut server = self.cluster.server(node);
        if let Some((_, offset)) = self.wrong_clock.filter(|(wrong, _)| *wrong == node) {
            shift_clock(&self.cluster, &mut server, offset);
        }
        self.cluster.start_node_as(node, &mut server);
    }

    /// Waits until all nodes are connected and complete, and no layout change is under way.
    fn await_recovery(&self) {
        let cluster = &self.cluster;
        let is_complete = |node| {
            cluster.metric(node, "quorate_peers_up") == Some(i64::from(self.nodes) - 1)
                && cluster.metric(node, "quorate_verified") == Some(1)
                && cluster.metric(node, "quorate_partitions_recovering") == Some(0)
        };
        let has_recovered = wait_until(BOUND, || {
            thread::sleep(Duration::from_millis(100));
            (1..=self.nodes).all(is_complete)
                && stage(cluster).is_some_and(|(_, stage)| stage == "done")
        });
        assert!(has_recovered, "the cluster does not recover");
    }

    /// Begins a layout change. It repeats the commands, because they may fail on a busy machine.
    fn change_layout(&self, alters: bool) {
        self.await_recovery();
        let cluster = &self.cluster;
        let n = self.n.to_string();
        let mut before = None;
        let has_begun = wait_until(BOUND, || {
            let Some((version, _)) = stage(cluster) else {
                return false;
            };
            if version > *before.get_or_insert(version) {
                return true;
            }
            for node in 1..=self.nodes {
                let weight = if node == self.heavy_node { "3" } else { "1" };
                cluster.cli(&["cluster", "weight", &format!("node-{node}"), weight]);
            }
            let alter = ["keyspace", "alter", chains::SET, "--n", &n];
            if alters && cluster.cli(&alter).code != Some(0) {
                return false;
            }
            let next = (version + 1).to_string();
            cluster.cli(&["cluster", "apply", "--version", &next]).code == Some(0)
        });
        assert!(has_begun, "the layout cannot be changed");
    }
}

/// Gives a command a wrong time of day. Its monotonic clock stays right.
pub(crate) fn shift_clock(cluster: &Cluster, command: &mut Command, seconds: i32) {
    let library = cluster.dir().join("wrong_clock.so");
    if !library.exists() {
        let source = library.with_extension("c");
        fs::write(&source, include_str!("wrong_clock.c")).unwrap();
        let mut cc = Command::new("cc");
        cc.args(["-shared", "-fPIC", "-o"])
            .arg(&library)
            .arg(source);
        let _ = run(&mut cc).expect(0);
    }
    command
        .env("LD_PRELOAD", library)
        .env("CLOCK_OFFSET_SECONDS", seconds.to_string());
}
