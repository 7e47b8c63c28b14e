//! Checks that one machine's wrong clock deletes no live value, whatever else fails.
//!
//! Before the faults begin, a client stores values whose TTL outlasts the run, in an eventual and a
//! linearizable bucket. It then keeps reading them, and tries to replace them with puts that
//! require an absent key. No such put may succeed, and all values must be there in the end.

use quorate_protocol::{
    Action, Condition, Consistency, ExpirySpec, Get, KeyContent, KeyResponse, KeyWrite, NewValue,
    Options, PropertyChanges, Quorum, Request, Value,
};
use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use super::log::Log;
use crate::clients::TIMEOUT_MS_MAX;
use crate::history::Outcome;
use crate::random::stream;
use crate::requests::{set_bucket, write_one};
use crate::world::World;
use crate::world::actors::{ActorRequirement, Workload};
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};
use crate::{REQUESTS_SENT, REQUESTS_SUCCEEDED};

/// The first caller id of this workload.
const CALLERS: u64 = 12 << CALLER_BITS;
const EVENTUAL: &str = "live-eventual";
const LINEARIZABLE: &str = "live-linearizable";
const KEYS_PER_BUCKET: usize = 4;
/// The time between two requests, in microseconds.
const TICK_US: u64 = 125_000;
/// The tick at which the buckets are created.
const CREATE: usize = 8;
/// The tick at which the values are stored.
const STORE: usize = 16;
/// The tick at which the other requests begin.
const BEGIN: usize = 32;
const END: usize = 400;
const TTL_MS: u64 = 150_000;
const ORIGINAL: &str = "original";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Op {
    Store,
    Get,
    PutIfAbsent,
}

pub(crate) struct LiveValueWorkload {
    rng: ChaCha12Rng,
    /// The requests, each with its bucket.
    log: Log<(&'static str, Op)>,
    /// The buckets and keys of the values that all replicas have stored.
    stored: Vec<(&'static str, String)>,
    has_ended: bool,
}

fn build_request(bucket: &str, key: &str, op: Op) -> Request {
    let put = |text: &'static str, lifetime| {
        let value = Value::new(text);
        KeyWrite::new(bucket, key, Action::Put(vec![NewValue { value, lifetime }]))
    };
    let strict = Options {
        sloppy: Some(false),
        ..Options::default()
    };
    match op {
        Op::Store => {
            let options = Options {
                w: (bucket == EVENTUAL).then_some(Quorum::All),
                ..strict
            };
            write_one(put(ORIGINAL, Some(ExpirySpec::Ms(TTL_MS))), options)
        }
        Op::Get => Request::Get(Get::new(bucket, key, strict)),
        Op::PutIfAbsent => {
            let write = KeyWrite {
                condition: Some(Condition::Absent),
                ..put("intruder", None)
            };
            write_one(write, strict)
        }
    }
}

impl LiveValueWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        LiveValueWorkload {
            rng: stream(seed, 57),
            log: Log::new(CALLERS),
            stored: Vec::new(),
            has_ended: false,
        }
    }

    fn send(&mut self, world: &mut World, bucket: &'static str, key: String, op: Op) {
        let node = self.rng.random_range(0..world.cluster.hosts.len());
        let request = build_request(bucket, &key, op);
        self.log
            .send(world, node, TIMEOUT_MS_MAX, key, (bucket, op), request);
        world.count(REQUESTS_SENT);
    }
}

impl Workload for LiveValueWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn start(&mut self, world: &mut World) {
        world.schedule(0, Event::Begin(CALLERS, 0));
    }

    fn begin(&mut self, world: &mut World, tick: usize) {
        if tick == CREATE {
            for (bucket, consistency) in [
                (EVENTUAL, Consistency::Eventual),
                (LINEARIZABLE, Consistency::Linearizable),
            ] {
                let properties = PropertyChanges {
                    consistency: Some(consistency),
                    ..PropertyChanges::default()
                };
                world.send_own_request(0, 0, set_bucket(bucket, properties));
            }
        } else if tick == STORE {
            for bucket in [EVENTUAL, LINEARIZABLE] {
                for key in 0..KEYS_PER_BUCKET {
                    self.send(world, bucket, key.to_string(), Op::Store);
                }
            }
        } else if tick >= BEGIN && !self.stored.is_empty() {
            let (bucket, key) = self.stored[self.rng.random_range(0..self.stored.len())].clone();
            let op = [Op::Get, Op::PutIfAbsent][self.rng.random_range(0..2)];
            self.send(world, bucket, key, op);
        }
        self.has_ended = tick >= END;
        if !self.has_ended {
            world.schedule(TICK_US, Event::Begin(CALLERS, tick + 1));
        }
    }

    fn on_response(&mut self, world: &mut World, reply: NodeResponse) {
        let sent = self
            .log
            .record_response(world.now, reply.caller, &reply.response);
        if sent.outcome != Outcome::Ok {
            return;
        }
        world.count(REQUESTS_SUCCEEDED);
        let (bucket, op) = sent.op;
        let is_lost = match op {
            Op::Store => {
                self.stored.push((bucket, sent.key.clone()));
                false
            }
            // In an eventual bucket, a wrong clock may hide a value, as long as it deletes nothing.
            Op::Get => {
                let result = reply.response.into_key_response();
                bucket == LINEARIZABLE && !matches!(result, Ok(KeyResponse::Found(_)))
            }
            Op::PutIfAbsent => true,
        };
        if is_lost {
            world.violations.push(format!(
                "{op:?} at node {} misses the live value of {bucket}/{}",
                reply.node, sent.key
            ));
        }
    }

    fn check(&mut self, world: &mut World) {
        for (bucket, key) in &self.stored {
            let response = world.read_at_rest(bucket, key);
            let is_kept = matches!(
                response.map(|response| response.into_key_response()),
                Some(Ok(KeyResponse::Found(KeyContent::Values { siblings, .. })))
                    if siblings.len() == 1 && siblings[0].value.data == ORIGINAL
            );
            if is_kept {
                world.count("live value kept");
            } else {
                let violation = format!("the live value of {bucket}/{key} is lost");
                world.violations.push(violation);
            }
        }
    }

    fn needs(&self, need: ActorRequirement) -> bool {
        need == ActorRequirement::MoreOperations && !self.has_ended
    }

    fn keys(&self) -> Vec<(String, String)> {
        self.stored
            .iter()
            .map(|(bucket, key)| ((*bucket).to_owned(), key.clone()))
            .collect()
    }
}
