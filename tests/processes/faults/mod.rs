//! Real processes, real faults, and the simulator's oracle.
//!
//! Clients use a cluster during many faults. Processes are killed and paused, run out of disk
//! space, and are restarted with an older copy of their directory. The network is partitioned, slow
//! and lossy. Then all faults end, and every key is read from all of its replicas.
//!
//! The oracle checks the history: no acknowledged write is lost, no deleted value is back, and
//! strict reads are regular. All nodes must return the same values.
//!
//! A seed determines the faults and their times. The test prints it. The seed does not determine
//! how the processes react, so a seed that fails may pass the next time. Therefore a failed test
//! keeps the history, one line of JSON for each operation, and the nodes' logs.
//!
//! [`guarantees`] checks the other clients and kinds of values, with faults that aim at timeouts.
//!
//! To run the tests for longer:
//!
//! ```text
//! QUORATE_FAULTS_SECONDS=600 QUORATE_FAULTS_SEED=7 cargo test --profile checked \
//!     --features long-tests --test processes no_fault_loses -- --ignored --nocapture
//! ```

pub(crate) mod guarantees;
#[cfg(feature = "long-tests")]
mod recipes;
#[cfg(feature = "long-tests")]
mod watches;

use std::env;
use std::fs;
use std::path::Path;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use quorate_sim::history::{Operation, Outcome};
use quorate_sim::losses::{DataLossEvent, waive_lost_writes};
use quorate_tests::changes::{complete, stage_joins};
use quorate_tests::checker::{BOUND, SaveOnPanic, StopOnDrop, at_rest, check_consistency, count};
use quorate_tests::clients::{Client, Quorums, REPLICAS, Recorder};
use quorate_tests::nemesis::{Fault, Nemesis};
use quorate_tests::network::{Link, Network};
use quorate_tests::{Cluster, free_address, http, network, wait_until};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::Value as Json;

/// The default duration of the faults. It is enough for each kind of fault to happen once or twice.
const SECONDS: u64 = 20;
/// The default number of nodes. With three, every node is a primary of every key. With more,
/// fallback nodes take part.
const NODES: u16 = 3;
const CLIENTS: usize = 6;
/// The maximum pause of a client between two operations. Some hundred operations per second cover
/// every moment of a fault, and leave CPU time for other processes.
const THINK_MAX: Duration = Duration::from_millis(30);

fn from_environment<T: FromStr>(name: &str, otherwise: T) -> T {
    match env::var(name) {
        Ok(text) => match text.parse() {
            Ok(value) => value,
            Err(_) => panic!("{name}={text} is not a number"),
        },
        Err(_) => otherwise,
    }
}

/// The default of `QUORATE_FAULTS_SEED`. It is fixed, so that CI always injects the same faults.
const SEED: u64 = 1;

fn all_of(nodes: u16) -> Vec<usize> {
    (1..=usize::from(nodes)).collect()
}

/// The number of hints on all nodes.
fn hints(cluster: &Cluster, nodes: u16) -> Option<u64> {
    let mut sum = 0;
    for number in 1..=nodes {
        let url = format!("http://{}/metrics", cluster.address(number));
        let mut response = http().get(url).call().ok()?;
        let text = response.body_mut().read_to_string().ok()?;
        for line in text
            .lines()
            .filter(|line| line.starts_with("quorate_hints_pending{"))
        {
            sum += line.rsplit(' ').next()?.parse::<u64>().ok()?;
        }
    }
    Some(sum)
}

/// The primaries of the key with this URL, in the order of its preference list. `None` unless all
/// of them have the same value.
fn primaries_with_value(url: &str) -> Option<Vec<u16>> {
    let request = http().get(format!("{url}?r=all&sloppy=false&explain=true"));
    let response = request
        .call()
        .ok()
        .filter(|response| matches!(response.status().as_u16(), 200 | 300))?;
    let explanation: Json =
        serde_json::from_slice(response.headers()["quorate-explain"].as_bytes()).unwrap();
    let replicas = explanation["replicas"].as_array().unwrap();
    // If the digests differ, the coordinator asks all replicas for their records.
    let steps = replicas
        .iter()
        .flat_map(|replica| replica["steps"].as_array().unwrap());
    let records: Vec<&Json> = steps.filter(|step| step["kind"] == "record").collect();
    if records
        .iter()
        .any(|record| record["dots"] != records[0]["dots"])
    {
        return None;
    }
    let number = |replica: &Json| {
        replica["node"]
            .as_str()?
            .strip_prefix("node-")?
            .parse()
            .ok()
    };
    replicas.iter().map(number).collect()
}

/// Gives each node a Redis frontend, before it starts. Returns their addresses.
pub(crate) fn listen_for_redis(cluster: &Cluster, nodes: u16) -> Vec<String> {
    let listen = |number| {
        let config = cluster.node_config(number);
        let address = free_address();
        let rest = fs::read_to_string(&config).unwrap();
        fs::write(config, format!("redis_listen = \"{address}\"\n{rest}")).unwrap();
        address
    };
    (1..=nodes).map(listen).collect()
}

/// Drops all packets between the nodes in `side` and the others.
fn partition(network: &Network, nodes: u16, side: &[u16]) {
    let cut = Link {
        cut: true,
        ..Link::default()
    };
    for other in (1..=nodes).filter(|other| !side.contains(other)) {
        for one in side {
            network.set(*one, other, cut);
            network.set(other, *one, cut);
        }
    }
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn no_fault_loses_acknowledged_writes_or_restores_deleted_values() {
    check_faults("faults", |nodes, seed| {
        let cluster = Cluster::init(nodes);
        let network = network::between(&cluster, nodes, seed);
        (cluster, network)
    });
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn no_fault_loses_acknowledged_writes_in_a_cluster_that_grew_from_one_node() {
    check_faults("faults-grown", |nodes, seed| {
        let mut cluster = Cluster::init_with_capacity(1, nodes - 1);
        for number in 2..=nodes {
            let _ = cluster.enroll_as(number, &[]);
        }
        let network = network::between_regions(&cluster, &vec!["local"; nodes.into()], seed);
        cluster.start_all();
        for number in 2..=nodes {
            stage_joins(&mut cluster, &[(number, "local")]);
            complete(&cluster);
        }
        for number in 1..=nodes {
            cluster.stop_node(number, BOUND);
        }
        (cluster, network)
    });
}

/// `create` gets the number of nodes and the seed, and returns a stopped cluster.
fn check_faults(name: &str, create: impl FnOnce(u16, u64) -> (Cluster, Network)) {
    let seed = from_environment("QUORATE_FAULTS_SEED", SEED);
    let seconds = from_environment("QUORATE_FAULTS_SECONDS", SECONDS);
    let nodes = from_environment("QUORATE_FAULTS_NODES", NODES);
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let durability = if rng.random_bool(0.5) { "fsync" } else { "os" };
    eprintln!(
        "QUORATE_FAULTS_SEED={seed} QUORATE_FAULTS_SECONDS={seconds} QUORATE_FAULTS_NODES={nodes}: \
             durability = \"{durability}\""
    );
    let (mut cluster, network) = create(nodes, seed);
    let recorder = Recorder::default();
    let _save = SaveOnPanic {
        logs: cluster.dir().to_owned(),
        to: Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-{seed}")),
        recorder: &recorder,
    };
    let mut clients: Vec<Client<'_>> = (0..CLIENTS)
        .map(|process| Client::new(&cluster, nodes, process, &recorder))
        .collect();
    let mut last = Client::new(&cluster, nodes, CLIENTS, &recorder);
    let rng_of_nemesis = ChaCha8Rng::from_rng(&mut rng);
    let mut nemesis = Nemesis::new(&mut cluster, &network, nodes, durability, rng_of_nemesis);

    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&ended);
        for client in &mut clients {
            let mut rng = ChaCha8Rng::from_rng(&mut rng);
            let ended = &ended;
            scope.spawn(move || {
                while !ended.load(Ordering::Relaxed) {
                    client.act(&mut rng);
                    thread::sleep(THINK_MAX.mul_f64(rng.random()));
                }
            });
        }
        let until = Instant::now() + Duration::from_secs(seconds);
        while Instant::now() < until {
            thread::sleep(nemesis.strike());
            thread::sleep(nemesis.heal());
        }
    });

    // All faults have ended, so the cluster has to work again.
    let counts = nemesis.counts().clone();
    let losses: Vec<DataLossEvent> = nemesis
        .losses()
        .iter()
        .map(|moment| DataLossEvent {
            at: recorder.at(*moment),
            key: None,
        })
        .collect();
    let cluster = nemesis.cluster();
    cluster.await_all();
    let all = Quorums::of_primaries(REPLICAS, REPLICAS);
    let mut put = 0;
    let after = "after";
    for node in 1..=usize::from(nodes) {
        assert!(
            wait_until(BOUND, || match last.create(node, after, all) {
                Some(number) => {
                    put = number;
                    true
                }
                None => false,
            }),
            "{BOUND:?} after the last fault, a put with w=all at node {node} fails"
        );
    }
    assert!(
        wait_until(BOUND, || hints(cluster, nodes) == Some(0)),
        "{BOUND:?} after the last fault, there are still {:?} hints",
        hints(cluster, nodes)
    );
    let mut keys: Vec<String> = recorder.history().into_iter().map(|op| op.key).collect();
    keys.sort();
    keys.dedup();
    let mut shown = at_rest(&mut last, &all_of(nodes), &keys);

    let mut history = recorder.history();
    waive_lost_writes(&mut history, &losses, false);
    let found = check_consistency(&history, &shown);
    let with = |outcome| count(&history, |op| op.outcome == outcome);
    let (passed, lost) = network.counts();
    let faults: Vec<String> = Fault::ALL
        .iter()
        .map(|fault| format!("{fault:?} {}", counts.get(fault).unwrap_or(&0)))
        .collect();
    eprintln!(
        "faults: {}; {} operations on {} keys: {} ok, {} failed, {} unknown; \
         {} acknowledged puts and deletes, {} keys with values at \
         rest; {passed} packets passed, {lost} lost",
        faults.join(", "),
        history.len(),
        keys.len(),
        with(Outcome::Ok),
        with(Outcome::Fail),
        with(Outcome::Unknown),
        count(&history, Operation::acknowledged),
        shown.values().filter(|values| !values.is_empty()).count(),
    );
    assert!(found.is_empty(), "seed {seed}: {found:#?}");

    // Check that the oracle detects errors: it must report a put that is removed from the result.
    let values = shown.get_mut(after).expect("it was read");
    values.retain(|value| *value != put);
    let found = check_consistency(&history, &shown);
    let lost = format!("key {after}: put {put} was acknowledged and is lost");
    assert!(
        found.len() == 1 && found[0].starts_with(&lost),
        "{found:#?}"
    );
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn the_oracle_detects_lost_writes() {
    let mut cluster = Cluster::start(NODES);
    let recorder = Recorder::default();
    let mut client = Client::new(&cluster, NODES, 0, &recorder);
    let all = Quorums::of_primaries(REPLICAS, REPLICAS);
    let keys: Vec<String> = (0..8).map(|number| format!("key-{number}")).collect();
    let mut put = Vec::new();
    for key in &keys {
        let mut number = None;
        assert!(wait_until(BOUND, || {
            number = client.create(1, key, all);
            number.is_some()
        }));
        put.extend(number);
    }
    let rest = at_rest(&mut client, &all_of(NODES), &keys);
    assert_eq!(
        check_consistency(&recorder.history(), &rest),
        Vec::<String>::new()
    );

    // Delete the data of all nodes, because a single node would recover its data from the others.
    for number in 1..=NODES {
        cluster.kill_node(number);
        let data = cluster.data_dir(number);
        fs::remove_dir_all(data).expect("a node has data");
    }
    // Node 1 may have been killed before it wrote this file.
    let _ = fs::remove_file(cluster.data_dir(1).with_file_name("FOUNDED"));
    cluster.ok(&[
        "create-cluster",
        "--config",
        &cluster.node_config(1).to_string_lossy(),
    ]);
    cluster.start_all();
    let rest = at_rest(&mut client, &all_of(NODES), &keys);
    let found = check_consistency(&recorder.history(), &rest);
    for (key, number) in keys.iter().zip(put) {
        let lost = format!("key {key}: put {number} was acknowledged and is lost");
        assert!(
            found.iter().any(|violation| violation.starts_with(&lost)),
            "{lost}: {found:#?}"
        );
    }
}
