//! Checks retry safety. Each client sends two consecutive writes to its own key, and retries them
//! with the policy of the gateway and the Rust client ([`Write::retry`]).
//!
//! Runs in a quarter of the seeds. If both writes were acknowledged, the key's final value must be
//! the result of applying each of them once, in order.

use std::collections::BTreeMap;

use quorate_crdt::Operation;
use quorate_crdt::redis::Reply;
use quorate_node::Caller;
use quorate_protocol::{BucketKind, Get, KeyResponse, Options, Quorum, Request, Response, Write};
use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use super::redis::{build_key_write, command};
use crate::clients::SKEW_US;
use crate::history::Outcome;
use crate::profile::{Mutant, Profile};
use crate::random::stream;
use crate::requests::{
    client_timeout_us, header_with_timeout, properties_with_kind, read_options, set_bucket,
};
use crate::world::World;
use crate::world::actors::Workload;
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};

const CALLERS: u64 = 6 << CALLER_BITS;
const BUCKET_NAME: &str = "sequences-redis";
/// The mean time between the starts of two clients, in microseconds.
const GAP_US: u64 = 300_000;
const TIMEOUT_MS: u32 = 1_500;
/// The maximum number of requests per client.
const REQUESTS_MAX: u64 = 8;

/// Two writes, a command that reads the key after convergence, and its expected reply.
type Script = ([&'static str; 2], &'static str, i64);

const SCRIPTS: [Script; 3] = [
    (["SET old", "SET newer"], "STRLEN", 5),
    (["SET old", "DEL"], "EXISTS", 0),
    (["SADD a b", "SREM a"], "SCARD", 1),
];

struct Client {
    script: Script,
    /// The number of acknowledged writes.
    acknowledged: usize,
    /// The number of completed requests.
    requests: u64,
}

pub(crate) struct SequenceWorkload {
    rng: ChaCha12Rng,
    has_bucket: bool,
    /// The clients by number. Each attempt to create the bucket also uses up a number.
    clients: BTreeMap<usize, Client>,
}

fn key_name(number: usize) -> String {
    format!("sequence-{number}")
}

fn number_reply(number: i64) -> Response {
    KeyResponse::Replies(Reply::encode(&[Reply::Int(number)])).into()
}

fn caller_id_for_request(number: usize, request: u64) -> u64 {
    CALLERS + number as u64 * REQUESTS_MAX + request
}

impl SequenceWorkload {
    /// Creates the workload, or returns `None` if this seed does not run it.
    pub(crate) fn draw(seed: u64, mutant: Option<Mutant>) -> Option<Self> {
        let mut rng = stream(seed, 21);
        (rng.random_bool(0.25) || mutant == Some(Mutant::ResendAnyWrite)).then(|| {
            SequenceWorkload {
                rng,
                has_bucket: false,
                clients: BTreeMap::new(),
            }
        })
    }

    /// Returns the client's first unacknowledged write.
    fn next_write(&self, number: usize) -> Write {
        let client = &self.clients[&number];
        let majority = Some(Quorum::Majority);
        let options = Options {
            pr: majority,
            pw: majority,
            ..Options::default()
        };
        let operation = command(client.script.0[client.acknowledged]);
        let keys = vec![build_key_write(
            BUCKET_NAME,
            &key_name(number),
            &[operation],
        )];
        Write { keys, options }
    }

    fn send(&mut self, world: &mut World, caller: u64, request: Request) {
        let node = self.rng.random_range(0..world.cluster.hosts.len());
        let client_timeout_us = client_timeout_us(TIMEOUT_MS);
        // Delay some requests until after the next write, which faults rarely do. Do so only in the
        // calm profile, where no other fault can explain a wrong value.
        let may_delay = self.has_bucket && world.profile.name == Profile::CALM.name;
        if may_delay && self.rng.random_bool(0.3) {
            world.schedule(GAP_US, Event::Return(caller, None));
            let header = header_with_timeout(TIMEOUT_MS);
            return world.send_request(2 * SKEW_US, node, Caller(caller), header, request);
        }
        world.call(
            node,
            client_timeout_us,
            caller,
            header_with_timeout(TIMEOUT_MS),
            request,
        );
    }
}

impl Workload for SequenceWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn begin(&mut self, world: &mut World, number: usize) {
        if world.healing {
            return;
        }
        if !self.clients.contains_key(&number) {
            let gap_us = self.rng.random_range(0..2 * GAP_US);
            world.schedule(gap_us, Event::Begin(CALLERS, number + 1));
        }
        if !self.has_bucket {
            let create = set_bucket(BUCKET_NAME, properties_with_kind(BucketKind::Redis));
            return self.send(world, caller_id_for_request(number, 0), create);
        }
        let client = self.clients.entry(number).or_insert(Client {
            script: SCRIPTS[number % SCRIPTS.len()],
            acknowledged: 0,
            requests: 0,
        });
        if client.acknowledged < 2 && client.requests < REQUESTS_MAX {
            let caller = caller_id_for_request(number, client.requests);
            let write = self.next_write(number);
            self.send(world, caller, Request::Write(write));
        }
    }

    fn on_response(&mut self, world: &mut World, responded: NodeResponse) {
        world.return_response(responded.caller, responded.response);
    }

    fn on_return(&mut self, world: &mut World, caller: u64, response: Option<Response>) {
        let number = ((caller - CALLERS) / REQUESTS_MAX) as usize;
        let outcome = response.as_ref().map_or(Outcome::Unknown, Outcome::from);
        let Some(client) = self.clients.get_mut(&number) else {
            self.has_bucket |= outcome == Outcome::Ok;
            return;
        };
        if caller != caller_id_for_request(number, client.requests) {
            return; // The request has already completed.
        }
        client.requests += 1;
        let pause_us = match outcome {
            // Stop this client if the removal found nothing. During faults, the first replica may
            // lack the value.
            Outcome::Ok if response == Some(number_reply(0)) => return,
            Outcome::Ok => {
                client.acknowledged += 1;
                // Wait long enough for the next write to be later according to every clock.
                SKEW_US
            }
            Outcome::Fail => GAP_US,
            Outcome::Unknown => {
                let write = self.next_write(number);
                let may_retry = write.retry(Operation::tolerates_duplicate).is_some();
                if !may_retry && world.profile.mutant != Some(Mutant::ResendAnyWrite) {
                    return;
                }
                0
            }
        };
        world.schedule(pause_us, Event::Begin(CALLERS, number));
    }

    fn keys(&self) -> Vec<(String, String)> {
        let keys = self.clients.keys().map(|number| key_name(*number));
        keys.map(|key| (BUCKET_NAME.to_owned(), key)).collect()
    }

    fn check(&mut self, world: &mut World) {
        if world.fault_log.has_unpredictable_values() || !world.has_kept_all_data() {
            return;
        }
        for (number, client) in self.clients.iter().filter(|(_, c)| c.acknowledged == 2) {
            let (writes, read, reply) = client.script;
            let key = key_name(*number);
            let response = world.submit_and_wait(Request::Get(Get {
                commands: Some(vec![command(read).encode()]),
                ..Get::new(BUCKET_NAME, &key, read_options(Quorum::All))
            }));
            if response != Some(number_reply(reply)) {
                let violation = format!("key {key}: after {writes:?}, {read} gave {response:?}");
                world.violations.push(violation);
            }
            world.count("sequence checked");
        }
    }
}
