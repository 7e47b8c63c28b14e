//! Whole machines join, leave and are replaced, each with one command.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use quorate_sim::history::{Operation, Outcome};
use quorate_tests::checker::{BOUND, SaveOnPanic, StopOnDrop, check_consistency, count};
use quorate_tests::clients::{Client, Quorums, Recorder};
use quorate_tests::{Cluster, Process, quorate_command, wait_until};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

const CLIENTS: usize = 4;
/// The pause of a client between two requests.
const THINK: Duration = Duration::from_millis(20);
/// The number of keys before the change. Most partitions then have data.
const KEYS_BEFORE: usize = 400;

/// A cluster that starts with three machines, and has ports for three more.
struct MachineCluster {
    cluster: Cluster,
    per_machine: u16,
}

impl MachineCluster {
    fn start(per_machine: u16) -> MachineCluster {
        let options = ["--nodes-per-machine", &per_machine.to_string()];
        let cluster = Cluster::init_as(3 * per_machine, 3 * per_machine, &options);
        let mut machines = MachineCluster {
            cluster,
            per_machine,
        };
        machines.run(1..=3);
        machines
    }

    fn nodes(&self, machine: u16) -> RangeInclusive<u16> {
        (machine - 1) * self.per_machine + 1..=machine * self.per_machine
    }

    fn file(&self, name: &str) -> String {
        let path = self.cluster.client_config().with_file_name(name);
        path.display().to_string()
    }

    /// Starts machines, and waits until their nodes are ready.
    fn run(&mut self, machines: RangeInclusive<u16>) {
        for machine in machines.clone() {
            let config = self.file(&format!("machine-{machine}.toml"));
            let mut server = quorate_command();
            server.args(["server", "--config", &config]);
            let first = *self.nodes(machine).start();
            self.cluster.start_node_as(first, &mut server);
        }
        let nodes = machines.flat_map(|machine| self.nodes(machine));
        nodes.for_each(|node| self.cluster.await_node(node));
    }

    fn kill(&mut self, machine: u16) {
        self.cluster.kill_node(*self.nodes(machine).start());
    }

    /// Enrolls the next machine, and returns the path of its description.
    fn enroll(&self) -> String {
        let dir = self.file("");
        let nodes = self.per_machine.to_string();
        let made = self
            .cluster
            .ok(&["enroll", &dir, "--nodes", &nodes, "-o", "json"]);
        quorate_tests::add_node_ports(Path::new(&dir));
        made.json()["machine"].as_str().expect("a path").to_owned()
    }

    /// Runs a subcommand of `quorate cluster`, and returns its lines.
    fn change(&self, arguments: &[&str]) -> Vec<String> {
        let done = self.cluster.ok(&[&["cluster"], arguments].concat());
        eprintln!("{}", done.text());
        done.text().lines().map(str::to_owned).collect()
    }

    /// Applies the staged changes, and waits until the new layout is in force.
    fn rebalance(&self, flags: &[&str]) {
        let plan = self.cluster.ok(&["cluster", "plan", "-o", "json"]).json();
        let version = plan["version"].to_string();
        let mut apply =
            self.cluster
                .command(&["cluster", "apply", "--follow", "--version", &version]);
        let mut apply = Process::start(apply.args(flags), self.cluster.dir(), "apply");
        assert!(apply.ended(BOUND * self.per_machine.into()).success());
        eprintln!("{}", apply.stdout());
    }

    /// The share of each node, as a multiple of the fair share. The smallest comes first.
    fn shares(&self) -> Vec<f64> {
        let status = self.cluster.ok(&["status", "-o", "json"]).json();
        let nodes = status["nodes"].as_array().expect("nodes");
        let mut shares: Vec<f64> = nodes
            .iter()
            .filter_map(|node| node["ownership"].as_f64())
            .map(|share| share * nodes.len() as f64)
            .collect();
        shares.sort_by(f64::total_cmp);
        shares
    }
}

/// No request fails while the cluster grows, and the nodes get equal shares. The remaining machines
/// have every acknowledged write. `NODES_PER_MACHINE` sets another size than 2.
#[test]
#[ignore = "slow"]
fn three_machines_grow_to_six_under_load_and_one_is_killed() {
    let per_machine =
        std::env::var("NODES_PER_MACHINE").map_or(2, |text| text.parse().expect("a number"));
    let mut machines = MachineCluster::start(per_machine);
    let recorder = Recorder::default();
    let _save = SaveOnPanic {
        logs: machines.cluster.dir().to_owned(),
        to: Path::new(env!("CARGO_TARGET_TMPDIR")).join("machine_changes"),
        recorder: &recorder,
    };
    let usual = Quorums::of_primaries(2, 2);
    let old_nodes = usize::from(3 * per_machine);
    let mut reader =
        Client::with_long_timeout(&machines.cluster, 6 * per_machine, CLIENTS, &recorder);
    for key in 0..KEYS_BEFORE {
        let put = reader.create(key % old_nodes + 1, &format!("before-{key}"), usual);
        assert!(put.is_some(), "key {key} is put");
    }
    let succeeded = || count(&recorder.history(), |op| op.outcome == Outcome::Ok);
    let await_requests = || {
        let before = succeeded();
        assert!(wait_until(BOUND, || succeeded() >= before + 200));
    };

    let ended = AtomicBool::new(false);
    let killed_at = thread::scope(|scope| {
        let _stop = StopOnDrop(&ended);
        for process in 0..CLIENTS {
            let mut client =
                Client::with_long_timeout(&machines.cluster, 3 * per_machine, process, &recorder);
            let mut rng = ChaCha8Rng::seed_from_u64(process as u64);
            let ended = &ended;
            scope.spawn(move || {
                while !ended.load(Ordering::Relaxed) {
                    client.act_with(&mut rng, usual);
                    thread::sleep(THINK);
                }
            });
        }
        let files = [(); 3].map(|()| machines.enroll());
        machines.run(4..=6);
        let staged = machines.change(&["join", &files[0], &files[1], &files[2]]);
        assert_eq!(staged.len(), 3);
        machines.change(&["plan"]);
        machines.rebalance(&[]);
        await_requests();
        let killed_at = recorder.at(Instant::now());
        // The loss of an old machine makes reads depend on the copies of the new ones.
        machines.kill(2);
        await_requests();
        killed_at
    });

    let status = || machines.cluster.ok(&["status"]).text().to_owned();
    let lost = format!("warning[machine_down]: Machine machine-2 ({per_machine} nodes)");
    assert!(
        wait_until(BOUND, || status().starts_with(&lost)),
        "{}",
        status()
    );
    eprintln!("{}", status());
    let keys: BTreeSet<String> = recorder.history().into_iter().map(|op| op.key).collect();
    let new_nodes = (old_nodes + 1..=2 * old_nodes).cycle();
    let shown = keys
        .into_iter()
        .zip(new_nodes)
        .map(|(key, node)| {
            let mut values = None;
            wait_until(BOUND, || {
                values = reader.read(node, &key, usual);
                values.is_some()
            });
            (key, values.expect("each key can be read"))
        })
        .collect();
    let history = recorder.history();
    let found = check_consistency(&history, &shown);
    let growing = history.iter().filter(|op| op.end < killed_at);
    let has_failed = |op: &&Operation| op.outcome != Outcome::Ok && !op.condition_failed;
    let failed: Vec<&Operation> = growing.clone().filter(has_failed).collect();
    let shares = machines.shares();
    assert_eq!(shares.len(), 2 * old_nodes);
    let least = shares[0];
    let most = shares[shares.len() - 1];
    eprintln!(
        "{} requests before the kill, {} failed; {} violations in {} keys; shares from {least:.3} \
         to {most:.3} of the fair share",
        growing.count(),
        failed.len(),
        found.len(),
        shown.len(),
    );
    assert!(found.is_empty(), "{found:#?}");
    assert!(failed.is_empty(), "{failed:#?}");
    assert!(least >= 0.9 && most <= 1.1, "{shares:?}");
}

#[test]
#[ignore = "slow"]
fn one_command_replaces_or_drains_a_machine() {
    let mut machines = MachineCluster::start(2);
    machines.cluster.ok(&["put", "b", "k", "value"]);
    // A client does not dial all nodes of a dead machine first.
    let config = std::fs::read_to_string(machines.cluster.client_config()).expect("a file");
    let position = |node| config.find(&machines.cluster.address(node));
    assert!([1, 3, 5, 2, 4, 6].map(position).is_sorted(), "{config}");

    let file = machines.enroll();
    let again = [
        "enroll",
        &machines.file(""),
        "--nodes",
        "2",
        "--machine",
        "machine-4",
    ];
    assert!(
        machines
            .cluster
            .cli(&again)
            .stderr
            .contains("is already taken")
    );
    let too_many = ["enroll", &machines.file(""), "--nodes", "65535"];
    assert!(
        machines
            .cluster
            .cli(&too_many)
            .stderr
            .contains("too many nodes")
    );
    machines.run(4..=4);
    machines.change(&["join", &file]);
    machines.kill(3);
    let is_noticed = || {
        machines
            .cluster
            .cli(&["status"])
            .text()
            .starts_with("warning[machine_down]")
    };
    assert!(wait_until(BOUND, is_noticed));
    let plan = machines.change(&["plan"]);
    assert!(plan[0].ends_with("Affects machine-3 (2 nodes).") && plan[1].is_empty());
    assert_eq!(
        machines.change(&["revert", "machine-4"]),
        ["Discarded staged changes: node-7, node-8."]
    );
    let direct = machines.change(&["plan", "--dead", "machine-3", "--join", &file]);
    assert_eq!(direct[0], "machine-3 (2 nodes) is removed as dead");

    let staged = machines.change(&["replace", "machine-3", &file, "--dead"]);
    assert!(staged[0].contains("machine-4 (2 nodes) joins in region local, zone machine-3"));
    machines.rebalance(&[]);
    assert_eq!(machines.shares().len(), 6);
    let progress = machines.change(&["progress"]);
    let rows = progress.iter().filter(|row| row.contains("(2 nodes)"));
    assert_eq!(rows.count(), 3, "{progress:#?}");

    assert_eq!(
        machines.change(&["leave", "machine-2"]),
        ["Staged: machine-2 (2 nodes) leaves."]
    );
    machines.rebalance(&["--accept-fewer-replicas"]);
    assert_eq!(machines.shares().len(), 4);
    let value = machines.cluster.ok(&["get", "b", "k"]);
    assert_eq!(value.text().trim(), "value");
}

/// The machine of nodes 1 and 4 is also named `node-1`. After node 1 has left, this name must not
/// remove node 4.
#[test]
#[ignore = "slow"]
fn a_replacement_inherits_the_zone_but_not_the_name() {
    let mut cluster = Cluster::init_with_capacity(3, 2);
    cluster.start_all();
    let enroll = |cluster: &mut Cluster, number, machine| {
        let file = cluster.enroll_as(number, &["--machine", machine]);
        cluster.start_node(number);
        cluster.await_node(number);
        file.display().to_string()
    };
    let file = enroll(&mut cluster, 4, "node-1");
    cluster.ok(&["cluster", "replace", "node-1", &file]);
    cluster.ok(&["cluster", "apply", "--follow", "--version", "2"]);
    let is_unknown = || {
        let plan = cluster.cli(&["cluster", "plan", "--dead", "node-1"]);
        plan.stderr.contains("node or machine not found: node-1")
    };
    assert!(wait_until(BOUND, is_unknown));

    // A node on a new machine takes the zone of the node that it replaces.
    let file = enroll(&mut cluster, 5, "new");
    let staged = cluster.ok(&["cluster", "replace", "node-2", &file]);
    assert!(staged.text().contains("zone node-2"), "{}", staged.text());
}
