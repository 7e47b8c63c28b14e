//! The client workload during one round of faults.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, Scope};
use std::time::Duration;

use quorate_tests::{http, wait_until};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use serde_json::{Value as Json, json};

use super::clients::{Client, Endpoints};
use super::history::{Key, Kind, Op, Workload};
use super::{BOUND, chains};
use crate::faults::primaries_with_value;

/// The number of elements or amounts for one key. The sum of so many powers of four fits a double.
pub(super) const WRITES_PER_KEY: u32 = 24;
/// The number of replicated keys of each kind: one lock, and values to delete.
const REPLICATED_KEYS: usize = 10;
const LIST_LENGTH: i64 = 12;
/// The number of buckets that change in each round. A cluster has room for 10,000 names.
const CHANGING_BUCKETS: usize = 8;

type Step = fn(&Round, &mut Client<'_>);

/// A workload, its number of clients, and their longest pause between two steps in milliseconds.
type Clients = (Step, usize, u64);

/// In a healthy region, reads and deletes must find the write that was acknowledged just before.
pub(super) fn during_pauses(clients: usize) -> [Clients; 3] {
    let count: Step = |round, client| round.count(client, Workload::Counter, Op::Increment);
    [
        (Round::write_and_read, clients, 300),
        (Round::add_and_remove, clients.div_ceil(8), 600),
        (count, 1, 600),
    ]
}

/// Only the keys in linearizable buckets.
pub(super) const CHAINS: [Clients; 1] = [(Round::extend_chain, 12, 100)];

/// There are many slow clients, because a stalled node blocks each client that uses it.
pub(super) const DURING_FAULTS: [Clients; 8] = [
    (
        |round, client| round.write_alone(client, &[Kind::Redis]),
        24,
        400,
    ),
    (
        |round, client| round.write_alone(client, &[Kind::MultiValue, Kind::Lww]),
        8,
        400,
    ),
    (Round::add_and_remove, 4, 300),
    (
        |round, client| round.count(client, Workload::Counter, Op::Increment),
        3,
        300,
    ),
    (
        |round, client| round.count(client, Workload::Transfer, Op::Transfer),
        3,
        300,
    ),
    (Round::use_replicated, 4, 250),
    (Round::change_bucket, 1, 2_000),
    (Round::extend_chain, 6, 300),
];

/// Creates the buckets that all rounds use.
pub(super) fn create_buckets(endpoints: &Endpoints) {
    for kind in [
        Kind::MultiValue,
        Kind::Lww,
        Kind::Set,
        Kind::Counter,
        Kind::Redis,
    ] {
        for is_strict in [false, true] {
            let mut properties = json!({"kind": kind.name(), "sloppy": !is_strict});
            if matches!(kind, Kind::MultiValue | Kind::Counter) {
                properties["group_by"] = json!("/");
            }
            create_bucket(endpoints, &kind.bucket(is_strict), &properties);
        }
    }
}

/// Creates a bucket, and waits until all nodes know it. So no put races with the creation.
pub(super) fn create_bucket(endpoints: &Endpoints, bucket: &str, properties: &Json) {
    let url = |address| format!("http://{address}/v1/buckets/{bucket}");
    let create = || {
        let request = http()
            .put(url(&endpoints.http[0]))
            .content_type("application/json");
        request
            .send(properties.to_string())
            .is_ok_and(|response| response.status().is_success())
    };
    assert!(wait_until(BOUND, create), "cannot create {bucket}");
    let read = |address| {
        let response = http()
            .get(url(address))
            .call()
            .ok()
            .filter(|response| response.status() == 200);
        response?.body_mut().read_to_string().ok()
    };
    let is_known = || {
        let all: Vec<_> = endpoints.http.iter().map(read).collect();
        all.iter().all(|one| one.is_some() && *one == all[0])
    };
    assert!(wait_until(BOUND, is_known), "nodes disagree about {bucket}");
}

/// The state that the clients of a round share.
#[derive(Default)]
pub(super) struct Round {
    number: u32,
    /// The next unused number of each workload in each bucket.
    sequences: Mutex<BTreeMap<(Workload, Kind, bool), u32>>,
    /// The keys of [`Workload::Replicated`], each with the write that clients try on it.
    replicated: Vec<(Key, Op)>,
    primaries: Vec<u16>,
    /// Buckets that were created, and are still empty.
    empty_buckets: Mutex<Vec<String>>,
}

impl Round {
    /// A round without replicated keys and without buckets that change.
    pub(super) fn new(number: u32) -> Round {
        Round {
            number,
            ..Round::default()
        }
    }

    /// Writes the keys and creates the buckets that must exist before the faults.
    pub(super) fn prepare(number: u32, client: &mut Client<'_>) -> Round {
        let mut keys = Vec::new();
        for index in 0..REPLICATED_KEYS {
            let write = if index == 0 {
                Op::Acquire(-1)
            } else {
                Op::Delete
            };
            keys.extend([(Kind::MultiValue, write), (Kind::Redis, write)]);
        }
        keys.push((Kind::Redis, Op::Pop));
        let written = client.in_parallel(keys.len(), |index, client| {
            let (kind, write) = keys[index];
            let mut key = Key::new(Workload::Replicated, kind, false, "");
            // The keys of each kind share a group or hash tag, and therefore their primaries.
            key.name = format!("{number}/{{{number}}}{index}");
            let is_written = match write {
                Op::Pop => {
                    (1..=LIST_LENGTH).all(|element| client.run(&key, Op::Push(element)).is_ok())
                }
                _ => client.run(&key, Op::Put(1)).is_ok(),
            };
            let mut primaries = None;
            wait_until(BOUND, || {
                primaries = primaries_with_value(&client.url(&key));
                !is_written || primaries.is_some()
            });
            if !is_written {
                return None;
            }
            Some(((key, write), primaries?))
        });
        let (replicated, primaries): (_, Vec<_>) = written.into_iter().flatten().unzip();
        let buckets = client.in_parallel(CHANGING_BUCKETS, |index, client| {
            let bucket = format!("changing-{number}-{index}");
            create_bucket(client.endpoints, &bucket, &json!({"max_siblings": 32}));
            bucket
        });
        Round {
            number,
            sequences: Mutex::default(),
            replicated,
            primaries: primaries
                .choose(&mut client.rng)
                .cloned()
                .unwrap_or_default(),
            empty_buckets: Mutex::new(buckets),
        }
    }

    /// The primaries of the replicated keys of one kind.
    pub(super) fn primaries(&self) -> &[u16] {
        &self.primaries
    }

    /// Starts the clients of these workloads. They run until `ended` is set.
    pub(super) fn start<'scope, 'a: 'scope>(
        &'scope self,
        scope: &'scope Scope<'scope, '_>,
        workloads: &[Clients],
        client: &mut Client<'a>,
        ended: &'scope AtomicBool,
    ) {
        for &(step, clients, pause_ms_max) in workloads {
            for mut client in (0..clients).map(|_| client.fork()) {
                scope.spawn(move || {
                    while !ended.load(Ordering::Relaxed) {
                        client.reroute();
                        step(self, &mut client);
                        let pause_ms = client.rng.random_range(0..pause_ms_max);
                        thread::sleep(Duration::from_millis(pause_ms));
                    }
                });
            }
        }
    }

    /// Returns a key of one of these kinds, and a number below `per_key` that is new for this key.
    fn next(
        &self,
        client: &mut Client<'_>,
        workload: Workload,
        kinds: &[Kind],
        per_key: u32,
    ) -> (Key, u32) {
        let kind = *kinds.choose(&mut client.rng).unwrap();
        let is_strict = client.rng.random();
        let mut sequences = self.sequences.lock().unwrap();
        let next = sequences.entry((workload, kind, is_strict)).or_default();
        *next += 1;
        let name = format!("{}-{}", self.number, *next / per_key);
        (Key::new(workload, kind, is_strict, &name), *next % per_key)
    }

    /// Writes a new key a few times, and never again. Later writes would hide a late copy.
    fn write_alone(&self, client: &mut Client<'_>, kinds: &[Kind]) {
        let (key, _) = self.next(client, Workload::SingleWriter, kinds, 1);
        let ops: &[Op] = match client.rng.random_range(0..8) {
            0 => &[Op::Put(1), Op::Delete, Op::Get],
            1 => &[Op::Put(1), Op::Delete, Op::Put(2)],
            2 => &[Op::Delete, Op::Put(1), Op::Get],
            3 => &[Op::Put(1), Op::Get, Op::Put(2), Op::Get],
            _ => &[Op::Put(1), Op::Put(2)],
        };
        for op in ops {
            client.run(&key, *op);
            // The timestamps of writes count milliseconds.
            thread::sleep(Duration::from_millis(2));
            if client.rng.random_bool(0.3) {
                client.reroute();
            }
        }
    }

    /// Puts a new key, and at once reads or deletes it.
    fn write_and_read(&self, client: &mut Client<'_>) {
        let kinds = [Kind::MultiValue, Kind::MultiValue, Kind::Lww, Kind::Redis];
        let (key, _) = self.next(client, Workload::SingleWriter, &kinds, 1);
        client.run(&key, Op::Put(1));
        if client.rng.random() {
            client.run(&key, Op::Delete);
        }
        client.run(&key, Op::Get);
    }

    fn add_and_remove(&self, client: &mut Client<'_>) {
        let (key, element) = self.next(
            client,
            Workload::Set,
            &[Kind::Set, Kind::Redis],
            WRITES_PER_KEY,
        );
        let add = Op::Add(element.into());
        let remove = Op::Remove(element.into());
        for op in &[add, remove, add][..client.rng.random_range(1..=3)] {
            client.run(&key, *op);
        }
    }

    fn count(&self, client: &mut Client<'_>, workload: Workload, op: fn(i64) -> Op) {
        let (key, digit) = self.next(
            client,
            workload,
            &[Kind::Counter, Kind::Redis],
            WRITES_PER_KEY,
        );
        client.run(&key, op(4_i64.pow(digit)));
    }

    fn extend_chain(&self, client: &mut Client<'_>) {
        chains::step(self.number, client);
    }

    fn use_replicated(&self, client: &mut Client<'_>) {
        // Deletes and pops are rare, so that values remain until the end of the round.
        let weight = |(_, write): &(Key, Op)| {
            if matches!(write, Op::Acquire(_)) {
                5
            } else {
                1
            }
        };
        if let Ok((key, write)) = self.replicated.choose_weighted(&mut client.rng, weight) {
            let reads = *write == Op::Delete && client.rng.random_bool(0.85);
            client.run(key, if reads { Op::Get } else { *write });
        }
    }

    /// Changes an empty bucket, while other clients put keys into it.
    fn change_bucket(&self, client: &mut Client<'_>) {
        let Some(bucket) = self.empty_buckets.lock().unwrap().pop() else {
            return;
        };
        let changes = [
            json!({"n": 5}),
            json!({"kind": "lww"}),
            json!({"group_by": "-"}),
            json!({"max_siblings": 8}),
        ];
        // The puts aim at the moment after a node could have checked that the bucket is empty.
        let listing = client.time_listing(&bucket).min(Duration::from_secs(1));
        let delay = listing.mul_f64(client.rng.random_range(0.3..1.5));
        client.in_parallel(6, |index, client| {
            if index == 0 {
                let change = changes.choose(&mut client.rng).unwrap();
                return client.change_bucket(&bucket, change);
            }
            let mut key = Key::new(
                Workload::BucketChange,
                Kind::MultiValue,
                false,
                &index.to_string(),
            );
            key.bucket.clone_from(&bucket);
            thread::sleep(delay.mul_f64(client.rng.random_range(1.0..1.5)));
            client.run(&key, Op::Put(1));
        });
    }
}
