//! A load on all interfaces for planned changes, during which no request may fail.
//!
//! The ordinary buckets are in the keyspace `shop`, and the linearizable ones in `ledger`. No
//! client deletes a key.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use quorate_tests::checker::StopOnDrop;
use quorate_tests::{Cluster, wait_until};
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use serde_json::json;

use super::clients::{Client, Endpoints};
use super::history::{Event, History, Key, Kind, Op, Outcome, Workload};
use super::workloads::{WRITES_PER_KEY, create_bucket};
use super::{BOUND, chains, read_and_check, rules};
use crate::followers::connect;

const CLIENTS: usize = 6;
/// The pause of a client between two steps.
const THINK: Duration = Duration::from_millis(20);
/// The number of steps that [`Load::await_requests`] waits for.
const STEPS: u32 = 200;

pub(crate) struct Load {
    endpoints: Endpoints,
    history: History,
    /// The number of steps that clients have begun.
    steps: AtomicU32,
}

impl Load {
    /// Creates the buckets. Clients will use the first nodes, which have these Redis addresses.
    pub(crate) fn new(cluster: &Cluster, redis: &[String]) -> Load {
        let (runtime, rust) = connect(cluster.client_config());
        let mut load = Load {
            endpoints: Endpoints {
                nodes: Vec::new(),
                http: Vec::new(),
                redis: Vec::new(),
                rust,
                runtime,
            },
            history: History::default(),
            steps: AtomicU32::new(0),
        };
        load.use_nodes(cluster, redis);
        for kind in [Kind::MultiValue, Kind::Lww, Kind::Counter, Kind::Redis] {
            let properties = json!({"kind": kind.name(), "keyspace": "shop"});
            create_bucket(&load.endpoints, &kind.bucket(false), &properties);
        }
        chains::create_buckets(&load.endpoints, "linearizable");
        load
    }

    /// Lets the clients use the first nodes, which have these Redis addresses.
    pub(crate) fn use_nodes(&mut self, cluster: &Cluster, redis: &[String]) {
        let nodes = 1..=redis.len() as u16;
        self.endpoints.http = nodes.clone().map(|node| cluster.address(node)).collect();
        self.endpoints.nodes = nodes.collect();
        self.endpoints.redis = redis.to_vec();
    }

    /// Runs the clients before, during and after `work`.
    pub(crate) fn during(&self, work: impl FnOnce()) {
        let mut first = self.client();
        let ended = AtomicBool::new(false);
        thread::scope(|scope| {
            let _stop = StopOnDrop(&ended);
            for mut client in (0..CLIENTS).map(|_| first.fork()) {
                let ended = &ended;
                scope.spawn(move || {
                    while !ended.load(Ordering::Relaxed) {
                        client.reroute();
                        step(&mut client, self.steps.fetch_add(1, Ordering::Relaxed));
                        thread::sleep(THINK);
                    }
                });
            }
            self.await_requests();
            work();
            self.await_requests();
        });
        let events = self.history.keys().into_iter().flat_map(|key| {
            let failed = self
                .history
                .events(&key)
                .into_iter()
                .filter(|event| event.is_rejected() || event.is_unknown());
            failed.map(move |event| format!("{}/{}: {event}", key.bucket, key.name))
        });
        let failed: Vec<_> = events.collect();
        assert!(failed.is_empty(), "requests have failed: {failed:#?}");
    }

    /// Waits until the running clients have made some requests of each kind.
    pub(crate) fn await_requests(&self) {
        let steps = || self.steps.load(Ordering::Relaxed);
        let before = steps();
        assert!(wait_until(BOUND, || steps() >= before + STEPS));
    }

    /// The number of keys that have a value.
    pub(crate) fn keys(&self) -> u64 {
        let is_write = |event: &Event| event.op != Op::Get && event.is_ok();
        let written = self
            .history
            .keys()
            .into_iter()
            .filter(|key| self.history.events(key).iter().any(is_write));
        written.count() as u64
    }

    /// Checks that every acknowledged write is there, and that each condition had one winner.
    pub(crate) fn check(&self) {
        let mut client = self.client();
        let mut keys = self.history.keys();
        for key in &keys {
            if key.workload == Workload::Linearizable {
                check_lock(&mut client, key);
            }
        }
        keys.retain(rules::apply_to);
        let broken = read_and_check(&mut client, &keys, rules::check);
        assert!(broken.is_empty(), "{broken:#?}");
        let mut broken = chains::violations(&mut client);
        // In an ordinary bucket, only the compare-and-sets are linearizable.
        broken.retain(|(key, violation)| {
            key.bucket == chains::bucket(key.kind) || violation.rule == chains::FORK
        });
        assert!(broken.is_empty(), "{broken:#?}");
    }

    fn client(&self) -> Client<'_> {
        let seed = self.steps.load(Ordering::Relaxed).into();
        Client::new(
            &self.endpoints,
            &self.history,
            ChaCha8Rng::seed_from_u64(seed),
        )
    }
}

/// Makes the requests of one step. Each step has its own number.
fn step(client: &mut Client<'_>, number: u32) {
    let mut key = |workload, kinds: &[Kind], name: u32| {
        let kind = *kinds.choose(&mut client.rng).unwrap();
        Key::new(workload, kind, false, &name.to_string())
    };
    let era = number / WRITES_PER_KEY;
    // Neighbouring steps are of the same kind, so that clients race for conditions.
    match number / 4 % 6 {
        0 => {
            let kinds = [Kind::MultiValue, Kind::Lww, Kind::Redis];
            let key = key(Workload::SingleWriter, &kinds, number);
            client.run(&key, Op::Put(number.into()));
        }
        1 => {
            let key = key(Workload::Counter, &[Kind::Counter, Kind::Redis], era);
            client.run(&key, Op::Increment(4_i64.pow(number % WRITES_PER_KEY)));
        }
        2 => {
            // Redis locks are left out, because they have a winner in each region.
            let key = key(Workload::Linearizable, &[Kind::MultiValue, Kind::Lww], era);
            client.run(&key, Op::Acquire(number.into()));
            // A lock from an earlier layout must still be held.
            let earlier = client.rng.random_range(0..=era).to_string();
            let key = Key::new(key.workload, key.kind, false, &earlier);
            client.run(&key, Op::Acquire(-i64::from(number)));
        }
        3 => {
            let key = key(Workload::Chain, &[Kind::MultiValue], era % 3);
            chains::swap(&key, client);
        }
        _ => chains::step(0, client),
    }
}

/// Checks that one client has acquired a lock, and that all primaries show this owner.
fn check_lock(client: &mut Client<'_>, key: &Key) {
    let events = client.history.events(key);
    let winners: Vec<_> = events
        .iter()
        .filter_map(|event| match event.op {
            Op::Acquire(owner) if event.is_ok() => Some(owner),
            _ => None,
        })
        .collect();
    assert_eq!(winners.len(), 1, "{key:?}: {events:#?}");
    let at_rest = client.read_at_rest(key).outcome;
    assert_eq!(at_rest, Outcome::Ok(winners), "{key:?}: {events:#?}");
}
