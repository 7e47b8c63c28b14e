//! A client that gives counters, sets and maps their first TTL while a node is down, and adds to
//! them through that node as soon as it is back. The additions must inherit the TTL (rule R16).
//! Other keys get no TTL, and must not inherit one.

use quorate_crdt::Operation;
use quorate_protocol::{
    Action, BucketKind, Change, ExpirySpec, KeyContent, KeyResponse, KeyWrite, Options, Request,
    Response,
};
use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use super::script::write_all;
use crate::clients::YEARS_MS;
use crate::random::stream;
use crate::requests::{properties_with_kind, set_bucket, write_one};
use crate::world::actors::Workload;
use crate::world::rpc::CALLER_BITS;
use crate::world::{SETTLE_US, World};

const CALLERS: u64 = 1 << CALLER_BITS;
const KINDS: [BucketKind; 3] = [BucketKind::Counter, BucketKind::Set, BucketKind::Map];
/// How often a node leaves and returns.
const ROUNDS: usize = 3;
const KEYS_PER_ROUND: usize = 9;
/// How often the client looks whether the node is back. An exchange takes longer.
const POLL_US: u64 = 200;

struct Key {
    kind: BucketKind,
    name: String,
    gets_ttl: bool,
}

fn bucket_name(kind: BucketKind) -> String {
    format!("first-ttl-{kind}")
}

impl Key {
    fn write(&self, action: Action) -> Request {
        let write = KeyWrite::new(bucket_name(self.kind), &self.name, action);
        write_one(write, Options::default())
    }

    fn addition(&self, now: u64, lifetime: Option<ExpirySpec>) -> Request {
        let operation = match self.kind {
            BucketKind::Counter => Operation::Increment(1),
            BucketKind::Set => Operation::Change {
                add: vec![now.to_string()],
                remove: Vec::new(),
            },
            _ => Operation::Update {
                update: [(
                    "a_counter".parse().expect("a field"),
                    Operation::Increment(1),
                )]
                .into(),
                remove: Vec::new(),
            },
        };
        self.write(Action::Change(Change {
            operations: vec![operation.encode()],
            lifetime,
            ..Change::default()
        }))
    }
}

/// The client. Its entire script runs in [`Workload::start`].
pub(crate) struct FirstTtlWorkload {
    rng: ChaCha12Rng,
    keys: Vec<Key>,
}

impl FirstTtlWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        FirstTtlWorkload {
            rng: stream(seed, 26),
            keys: Vec::new(),
        }
    }

    fn run_round(&mut self, world: &mut World, round: usize) {
        let keys: Vec<Key> = (0..KEYS_PER_ROUND)
            .map(|number| Key {
                kind: KINDS[number % KINDS.len()],
                name: format!("key-{round}-{number}"),
                gets_ttl: self.rng.random_bool(0.7),
            })
            .collect();
        let additions =
            |keys: &[Key], now| keys.iter().map(|key| key.addition(now, None)).collect();
        let absent = self.rng.random_range(0..3);
        let present = (absent + 1) % 3;
        let known = self.rng.random_range(0..=keys.len());
        write_all(world, absent, additions(&keys[..known], world.now));

        // Let the other nodes notice the crash, so that they forward no write to this node.
        world.crash(absent, false);
        world.run_for(SETTLE_US);
        // The other keys get their TTL as they are created. Such a TTL covers no other creation.
        let (existing, new) = keys.split_at(known);
        let creations = new.iter().map(|key| {
            let lifetime = key.gets_ttl.then_some(ExpirySpec::MsIfNew(YEARS_MS));
            key.addition(world.now, lifetime)
        });
        let mut requests: Vec<Request> = additions(existing, world.now);
        requests.extend(creations);
        write_all(world, present, requests);
        let first_ttls = existing
            .iter()
            .filter(|key| key.gets_ttl)
            .map(|key| key.write(Action::Expire(ExpirySpec::Ms(YEARS_MS))));
        write_all(world, present, first_ttls.collect());

        world.start(absent);
        world.run_until(SETTLE_US, POLL_US, |world| {
            let node = world.cluster.hosts[absent].node.as_ref();
            node.is_some_and(|node| node.inspect().is_verified())
        });
        write_all(world, absent, additions(&keys, world.now));
        world.run_for(SETTLE_US);
        self.keys.extend(keys);
    }
}

impl Workload for FirstTtlWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn start(&mut self, world: &mut World) {
        world.run_for(SETTLE_US);
        for kind in KINDS {
            world.submit_and_wait(set_bucket(bucket_name(kind), properties_with_kind(kind)));
        }
        world.run_for(SETTLE_US);
        for round in 0..ROUNDS {
            self.run_round(world, round);
        }
    }

    fn begin(&mut self, _: &mut World, _: usize) {}

    fn keys(&self) -> Vec<(String, String)> {
        self.keys
            .iter()
            .map(|key| (bucket_name(key.kind), key.name.clone()))
            .collect()
    }

    fn check(&mut self, world: &mut World) {
        for key in &self.keys {
            let response = world.read_at_rest(&bucket_name(key.kind), &key.name);
            match response.map(Response::into_key_response) {
                Some(Ok(KeyResponse::Found(KeyContent::Crdt(crdt))))
                    if crdt.expires_ms.is_some() == key.gets_ttl => {}
                response => world.violations.push(format!(
                    "key {} (with a TTL: {}): at rest, a read gave {response:?}",
                    key.name, key.gets_ttl
                )),
            }
        }
    }
}
