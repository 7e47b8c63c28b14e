//! Checks `docs/using/guarantees.md` from outside, with five nodes and a standalone gateway.
//!
//! The test runs in rounds. Each round has its own keys, so memory and checking time do not grow
//! with the length of the run:
//!
//! 1. Without faults, clients produce short histories that must be [linearizable].
//! 2. The [workloads] run over all [clients], while the [schedule] injects faults.
//! 3. The faults end. The test reads each key from all primaries, and applies the [rules]. It
//!    also checks the [chains], which are the histories of linearizable buckets during the faults.
//!
//! The rules hold under any fault, so a node that stalls on a busy machine causes no false alarm.
//! The test prints violations after each round, and fails at the end. It stores the history of
//! these rounds and the logs in `target/tmp/guarantees-SEED/`.
//!
//! [`regions`] checks the promises for a healthy region in the same way. [`consensus`] checks the
//! chains with lost disks, wrong clocks and layout changes. [`healthy`] is a load for tests of
//! planned changes.
//!
//! The checks without faults skip a history if a request was slow or needed a fallback. On a busy
//! machine, they therefore check little.

mod chains;
mod clients;
#[cfg(feature = "long-tests")]
pub(crate) mod consensus;
#[cfg(feature = "long-tests")]
pub(crate) mod healthy;
mod history;
mod linearizable;
#[cfg(feature = "long-tests")]
mod regions;
#[cfg(feature = "long-tests")]
mod release_gate;
mod report;
mod rules;
mod schedule;
mod workloads;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::{Duration, Instant};

use quorate_tests::checker::StopOnDrop;
use quorate_tests::nemesis::Nemesis;
use quorate_tests::{Cluster, free_address, network, wait_until};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use self::clients::{Client, Endpoints};
use self::history::{Event, History, Key};
use self::report::Report;
use self::rules::Rules;
use self::schedule::Schedule;
use self::workloads::{DURING_FAULTS, Round};
use super::{SEED, from_environment, hints, listen_for_redis};
use crate::common::start_gateway;
use crate::followers::connect;

const NODES: u16 = 5;
/// The default duration of the test. The last round runs to its end.
const SECONDS: u64 = 30;
/// For how long a round begins new faults.
const FAULTS_TIME: Duration = Duration::from_secs(12);
/// The bound of each wait for a cluster without faults.
const BOUND: Duration = Duration::from_secs(180);
/// For how long a round reads keys again that break a rule. The reads of a transfer are not atomic,
/// and a write with an unknown outcome may still be under way.
const GRACE: Duration = Duration::from_secs(5);
/// The number of threads that read the keys at the end of a round.
const READERS: usize = 16;

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn the_guarantees_hold() {
    let seed = from_environment("QUORATE_FAULTS_SEED", SEED);
    let seconds = from_environment("QUORATE_FAULTS_SECONDS", SECONDS);
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let durability = if rng.random() { "fsync" } else { "os" };
    eprintln!("QUORATE_FAULTS_SEED={seed} QUORATE_FAULTS_SECONDS={seconds}: {durability}");
    let mut cluster = Cluster::init(NODES);
    let mut report = Report::new(&seed.to_string(), cluster.dir());
    let network = network::between(&cluster, NODES, seed);
    let mut redis = listen_for_redis(&cluster, NODES);
    let rng_of_nemesis = ChaCha8Rng::from_rng(&mut rng);
    let nemesis = Nemesis::new(&mut cluster, &network, NODES, durability, rng_of_nemesis);

    let cluster = nemesis.cluster();
    let port = free_address();
    let (gateway, address) =
        start_gateway(cluster, &["write", "buckets"], &["--redis-listen", &port]);
    redis.push(port);
    let nodes = (1..=NODES).map(|number| cluster.address(number));
    let (runtime, rust) = connect(cluster.client_config());
    let endpoints = Endpoints {
        nodes: (1..=NODES).collect(),
        http: nodes.chain([address]).collect(),
        redis,
        rust,
        runtime,
    };
    workloads::create_buckets(&endpoints);
    chains::create_buckets(&endpoints, "linearizable");
    let mut schedule = Schedule::new(
        nemesis,
        &network,
        &gateway,
        &endpoints,
        ChaCha8Rng::from_rng(&mut rng),
    );

    let until = Instant::now() + Duration::from_secs(seconds);
    for number in 1.. {
        let history = History::default();
        let mut client = Client::new(&endpoints, &history, ChaCha8Rng::from_rng(&mut rng));
        linearizable::check(schedule.cluster(), &mut client, number, &mut report);

        let round = Round::prepare(number, &mut client);
        let ended = AtomicBool::new(false);
        thread::scope(|scope| {
            let _stop = StopOnDrop(&ended);
            round.start(scope, &DURING_FAULTS, &mut client, &ended);
            schedule.run(FAULTS_TIME, round.primaries(), &history);
        });

        let cluster = schedule.cluster();
        let is_at_rest = || cluster.is_connected() && hints(cluster, NODES) == Some(0);
        assert!(
            wait_until(BOUND, is_at_rest),
            "nodes stay disconnected, or keep their hints"
        );
        check_at_rest(&mut client, history.keys(), rules::check, &mut report);
        chains::check_consistency(&mut client, &mut report);
        report.end_round(number, &history);
        // On a busy machine, a workload may need more rounds to succeed at all.
        let now = Instant::now();
        if now > until && (report.is_conclusive() || now > until + BOUND) {
            break;
        }
    }
    report.finish();
}

/// Reads these keys from all their primaries, and reports the violations.
fn check_at_rest(client: &mut Client<'_>, mut keys: Vec<Key>, rules: Rules, report: &mut Report) {
    keys.retain(rules::apply_to);
    let mut violations = read_and_check(client, &keys, rules);
    wait_until(GRACE, || {
        violations = read_and_check(
            client,
            &violations.keys().cloned().collect::<Vec<_>>(),
            rules,
        );
        violations.is_empty()
    });
    for (key, (found, events)) in violations {
        for violation in found {
            report.add(&key, &violation, &events, client.history);
        }
    }
}

/// Returns the violations and the events of each key that breaks a rule.
fn read_and_check(
    client: &mut Client<'_>,
    keys: &[Key],
    rules: Rules,
) -> BTreeMap<Key, (Vec<rules::Violation>, Vec<Event>)> {
    let parts: Vec<Vec<_>> = client.in_parallel(READERS, |reader, client| {
        let check = |key: &Key| {
            let mut events = client.history.events(key);
            events.push(client.read_at_rest(key));
            let found = rules(key, &events);
            (!found.is_empty()).then(|| (key.clone(), (found, events)))
        };
        keys.iter()
            .skip(reader)
            .step_by(READERS)
            .filter_map(check)
            .collect()
    });
    parts.into_iter().flatten().collect()
}
