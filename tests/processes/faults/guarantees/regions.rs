//! Checks what the guarantees promise within a healthy region, while its nodes have short pauses.
//!
//! Two regions have four nodes each, so each key has a node in each region that must forward. The
//! clients use the nodes of `eu`, a gateway, and the Rust client. The nodes of `eu` pause for a
//! tenth of a second, either all of them or all but one. A request that `us` serves meanwhile
//! misses writes, or decides a second time. Some gets also ask directly for their coordinator.
//!
//! A busy machine can turn a short pause into a stall, after which the guarantees promise less. So
//! a round counts only until the first stall, and the next round waits for a healthy cluster. The
//! number of clients adapts, so that the test does not cause the stalls itself.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use quorate_tests::checker::StopOnDrop;
use quorate_tests::network::{self, Link};
use quorate_tests::{Cluster, free_address, http, wait_until};
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use rustix::process::Signal;

use super::clients::{Client, Endpoints};
use super::history::{Event, History, Key, Kind, Op, Outcome, Protocol, Time, Workload};
use super::linearizable::{KeyHistory, LATENCY_MAX};
use super::report::Report;
use super::rules::Violation;
use super::workloads::{self, Round, during_pauses};
use super::{BOUND, check_at_rest, rules};
use crate::common::start_gateway;
use crate::faults::{SEED, from_environment, hints, listen_for_redis};
use crate::followers::connect;

const NODES: u16 = 8;
/// The nodes of `eu`. `quorate init` assigns the regions in turn.
const EU: [u16; 4] = [1, 3, 5, 7];
/// The one-way delay between the regions.
const DELAY: Duration = Duration::from_millis(50);
/// The same for node 1 and the clients beside it. So a request that they send to `us` overtakes the
/// replication of earlier writes.
const SHORT_DELAY: Duration = Duration::from_millis(10);
const SHORT_PAUSE: Duration = Duration::from_millis(100);
const PAUSES_PER_ROUND: usize = 8;
/// The indexes of the endpoints that are asked for coordinators. `None` is the Rust client.
const NODE_1: Option<usize> = Some(0);
const GATEWAY: Option<usize> = Some(EU.len());
const RUST: Option<usize> = None;
/// The gets before a short pause. They bring the expected response times down again, so that the
/// short pause makes responses overdue.
const WARM_UP_GETS: usize = 60;
/// The gets that begin during a short pause.
const GETS_PER_PAUSE: u32 = 8;
/// The bounds of the number of clients that write and read. A stall halves it.
const CLIENTS_MIN: usize = 2;
const CLIENTS_MAX: usize = 24;
/// The default duration of the test. The last round runs to its end.
const SECONDS: u64 = 10;
/// A node is slow if it stalls for half a second. A heartbeat may miss the start of that time.
const STALL_MIN: Duration = Duration::from_millis(400);
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// A client may leave a region that has not responded for this long.
const OUTAGE_MIN: Duration = Duration::from_secs(1);

#[test]
#[ignore = "slow"]
fn the_guarantees_hold_in_two_regions() {
    let seed = from_environment("QUORATE_FAULTS_SEED", SEED);
    let seconds = from_environment("QUORATE_FAULTS_SECONDS", SECONDS);
    eprintln!("QUORATE_FAULTS_SEED={seed} QUORATE_FAULTS_SECONDS={seconds}: two regions");
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut cluster = Cluster::init_as(NODES, 0, &["--regions", "eu,us"]);
    let mut report = Report::new(&format!("regions-{seed}"), cluster.dir());
    let network = network::between(&cluster, NODES, seed);
    let link = |delay| Link {
        delay,
        ..Link::default()
    };
    network.set_regions("eu", "us", link(DELAY));
    for node in (1..=NODES).filter(|node| !EU.contains(node)) {
        network.set(EU[0], node, link(SHORT_DELAY));
        network.set(node, EU[0], link(SHORT_DELAY));
    }
    network.place_clients(EU[0]);
    let redis = listen_for_redis(&cluster, NODES);
    let mut redis = EU.map(|node| redis[usize::from(node) - 1].clone()).to_vec();
    // No machine crashes here, and the syncs of a busy disk would add stalls.
    cluster.start_all_with(|_, server| _ = server.env("QUORATE_DURABILITY", "os"));

    let port = free_address();
    let arguments = ["--redis-listen", &port, "--client-region", "eu"];
    let (_gateway, address) = start_gateway(&cluster, &["write", "buckets"], &arguments);
    redis.push(port);
    let config = cluster.client_config().with_file_name("client-eu.toml");
    let rest = fs::read_to_string(cluster.client_config()).unwrap();
    fs::write(&config, format!("region = \"eu\"\n{rest}")).unwrap();
    let (runtime, rust) = connect(config);
    let nodes = EU.iter().map(|node| cluster.address(*node));
    let endpoints = Endpoints {
        nodes: EU.to_vec(),
        http: nodes.chain([address]).collect(),
        redis,
        rust,
        runtime,
    };
    workloads::create_buckets(&endpoints);

    let until = Instant::now() + Duration::from_secs(seconds);
    await_health(&cluster, &endpoints, &mut rng);
    let forwarded = forwarded_keys(&endpoints, &mut rng);
    let mut clients = CLIENTS_MAX / 3;
    for number in 1.. {
        let history = History::default();
        let mut client = Client::new(&endpoints, &history, ChaCha8Rng::from_rng(&mut rng));
        let round = Round::new(number);
        let ended = AtomicBool::new(false);
        let origins: Vec<_> = (1..=NODES).map(|node| cluster.origin(node)).collect();
        let (contests, stalls): (Vec<KeyHistory>, Vec<Time>) = thread::scope(|scope| {
            let stop = StopOnDrop(&ended);
            let mut rival = client.fork();
            let ended = &ended;
            let watch = |origin| scope.spawn(move || first_stall(origin, ended));
            let watchers: Vec<_> = origins.iter().map(String::as_str).map(watch).collect();
            round.start(scope, &during_pauses(clients), &mut client, ended);
            let contests = scope.spawn(move || {
                let indexes = (number as usize..).take_while(|_| !ended.load(Ordering::Relaxed));
                let run = |index| {
                    thread::sleep(Duration::from_secs(1) / clients as u32);
                    KeyHistory::run(&mut rival, number, index)
                };
                indexes.map(run).collect()
            });
            for _ in 0..PAUSES_PER_ROUND {
                short_pause(&mut cluster, &mut client, &forwarded);
            }
            drop(stop);
            let stalls = watchers.into_iter().filter_map(|one| one.join().unwrap());
            (contests.join().unwrap(), stalls.collect())
        });

        let mut keys = history.keys();
        let events = keys.iter().flat_map(|key| history.events(key));
        let outages = events.filter(|event| !event.is_prompt(OUTAGE_MIN));
        let stall = outages.map(|event| event.start).chain(stalls).min();
        // The shaper can stall too, which only the operations show.
        let is_healthy = |event: &Event| {
            event.is_prompt(LATENCY_MAX) && stall.is_none_or(|stall| event.end < stall)
        };
        check_coordinators(&history, is_healthy, &mut report);
        for contest in contests {
            contest.check_consistency(contest.events().all(is_healthy), &history, &mut report);
        }
        keys.retain(rules::apply_to);
        let all = keys.len();
        keys.retain(|key| history.events(key).iter().all(is_healthy));
        let healthy = keys.len();
        eprintln!("{clients} clients have used {healthy} of {all} keys without a stall");
        clients = match stall {
            Some(_) => CLIENTS_MIN.max(clients / 2),
            None => CLIENTS_MAX.min(clients + 2),
        };
        await_health(&cluster, &endpoints, &mut rng);
        check_at_rest(&mut client, keys, rules::check_healthy, &mut report);
        report.end_round(number, &history);
        let now = Instant::now();
        if now > until && (report.is_conclusive() || now > until + BOUND) {
            break;
        }
    }
    report.finish();
}

/// Lets the clients work for a moment. Then pauses the nodes of `eu`, or all but node 1. One
/// endpoint is asked for the coordinators of these keys all the time.
fn short_pause(cluster: &mut Cluster, client: &mut Client<'_>, keys: &[Key]) {
    let endpoint = *[NODE_1, GATEWAY, RUST].choose(&mut client.rng).unwrap();
    let call = |client: &mut Client<'_>| {
        let key = keys.choose(&mut client.rng).unwrap();
        client.route_to(endpoint);
        client.run(key, Op::Explain);
    };
    let until = Instant::now() + Duration::from_millis(client.rng.random_range(300..600));
    for _ in (0..WARM_UP_GETS).take_while(|_| Instant::now() < until) {
        call(client);
    }
    thread::sleep(until.saturating_duration_since(Instant::now()));

    let spares_node_1 = endpoint == NODE_1 || client.rng.random();
    let nodes = &EU[usize::from(spares_node_1)..];
    let mut signal = |signal| {
        for node in nodes {
            cluster.node(*node).signal(signal);
        }
    };
    let start = Time::now();
    thread::scope(|scope| {
        for index in 0..GETS_PER_PAUSE {
            let mut client = client.fork();
            scope.spawn(move || {
                thread::sleep(SHORT_PAUSE * index / GETS_PER_PAUSE);
                call(&mut client);
            });
        }
        signal(Signal::STOP);
        thread::sleep(SHORT_PAUSE);
        signal(Signal::CONT);
        client.history.note(start, &format!("hiccup of {nodes:?}"));
    });
}

/// Gets a new key at an endpoint. The outcome has the number of the coordinator.
fn query_coordinator(client: &mut Client<'_>, endpoint: Option<usize>) -> (Key, Event) {
    let is_strict = client.rng.random();
    let name = client.rng.random::<u64>().to_string();
    let key = Key::new(Workload::Coordinator, Kind::MultiValue, is_strict, &name);
    client.route_to(endpoint);
    let event = client.run(&key, Op::Explain);
    (key, event)
}

/// Some keys for which node 1 is no replica, so that it forwards their requests.
fn forwarded_keys(endpoints: &Endpoints, rng: &mut ChaCha8Rng) -> Vec<Key> {
    let history = History::default();
    let mut client = Client::new(endpoints, &history, ChaCha8Rng::from_rng(rng));
    let asked = (0..200).map(|_| query_coordinator(&mut client, NODE_1));
    let forwarded = asked.filter(|(_, event)| event.outcome != Outcome::Ok(vec![EU[0].into()]));
    forwarded.map(|(key, _)| key).take(16).collect()
}

fn is_coordinated_in_eu(event: &Event) -> bool {
    let is_by = |node: &u16| event.outcome == Outcome::Ok(vec![i64::from(*node)]);
    EU.iter().any(is_by)
}

/// Reports the gets that `us` has coordinated while the cluster was healthy.
fn check_coordinators(history: &History, is_healthy: impl Fn(&Event) -> bool, report: &mut Report) {
    let keys = history.keys();
    for key in keys
        .iter()
        .filter(|key| key.workload == Workload::Coordinator)
    {
        let mut events = history.events(key);
        events.retain(&is_healthy);
        for event in events.iter().filter(|event| !is_coordinated_in_eu(event)) {
            let rule = match (event.protocol, event.node) {
                (Protocol::Rust, _) => "another region has served the Rust client",
                (_, None) => "another region has served the gateway",
                (_, Some(_)) => "a node has forwarded a get to another region",
            };
            let witness = event.to_string();
            report.add(key, &Violation { rule, witness }, &events, history);
        }
    }
}

/// Sends heartbeats to a node until `ended` is set. Returns the start of its first stall.
fn first_stall(origin: &str, ended: &AtomicBool) -> Option<Time> {
    let agent = http();
    let mut responded = Time::now();
    while !ended.load(Ordering::Relaxed) {
        thread::sleep(HEARTBEAT_INTERVAL);
        let sent = Instant::now();
        let response = agent.get(format!("{origin}/healthz")).call();
        let body = response.and_then(|mut response| response.body_mut().read_to_string());
        if body.is_err() || sent.elapsed() >= STALL_MIN {
            return Some(responded);
        }
        responded = Time::now();
    }
    None
}

/// Waits until all nodes are connected and have no hints, and both native clients use `eu`.
fn await_health(cluster: &Cluster, endpoints: &Endpoints, rng: &mut ChaCha8Rng) {
    let history = History::default();
    let mut client = Client::new(endpoints, &history, ChaCha8Rng::from_rng(rng));
    let mut uses_eu = |endpoint| is_coordinated_in_eu(&query_coordinator(&mut client, endpoint).1);
    let is_healthy = || {
        cluster.is_connected()
            && hints(cluster, NODES) == Some(0)
            && uses_eu(GATEWAY)
            && uses_eu(RUST)
    };
    assert!(wait_until(BOUND, is_healthy), "the cluster stays unhealthy");
}
