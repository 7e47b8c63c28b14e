//! Checks that one wrong clock does no more harm than a few seconds of skew.
//!
//! An open-loop client runs the same script for many items, each request at a random node:
//!
//! - It increments a counter with a UUIDv7, and retries the increment. No node may reject the id,
//!   and the increment must count at most once.
//! - It puts a value with a TTL. Gets must find it before its expiry time, and not afterwards.
//! - It puts an `lww` value twice. The second put must win.

use quorate_crdt::{Operation, Value};
use quorate_protocol::{
    Action, BucketKind, Change, ExpirySpec, Get, KeyContent, KeyResponse, KeyWrite, NewValue,
    Options, Quorum, Rejection, Request, Response,
};
use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use super::log::{Log, LoggedRequest};
use crate::clients::TIMEOUT_MS_MAX;
use crate::history::Outcome;
use crate::random::stream;
use crate::requests::{properties_with_kind, read_options, set_bucket, write_one};
use crate::world::World;
use crate::world::actors::{ActorRequirement, Workload};
use crate::world::events::Event;
use crate::world::host::EPOCH_MS;
use crate::world::rpc::{CALLER_BITS, NodeResponse};
use crate::{REQUESTS_SENT, REQUESTS_SUCCEEDED};

/// The first caller id of this workload.
const CALLERS: u64 = 12 << CALLER_BITS;
const KINDS: [BucketKind; 3] = [BucketKind::Counter, BucketKind::MultiValue, BucketKind::Lww];
/// The time between the starts of two items, in microseconds.
const TICK_US: u64 = 250_000;
/// The tick at which the buckets are created.
const CREATE: usize = 4;
/// The tick at which the first item starts.
const BEGIN: usize = 8;
const ITEMS: usize = 160;
/// The items that share a counter. Each has its own decimal digit.
const ITEMS_PER_COUNTER: usize = 16;
const TTL_MS: u64 = 20_000;
/// How far two nodes' times may differ, in microseconds: five seconds, the permanent clock errors,
/// and a round trip.
const TOLERANCE_US: u64 = 7_000_000;
/// The operations of an item, and their ticks after its start.
const SCRIPT: [(usize, Op); 7] = [
    (0, Op::Increment { retry: false }),
    (0, Op::PutWithTtl),
    (0, Op::PutLww { is_second: false }),
    (8, Op::Increment { retry: true }),
    (32, Op::Get),
    (36, Op::PutLww { is_second: true }),
    (120, Op::Get),
];
const END: usize = BEGIN + ITEMS + SCRIPT[SCRIPT.len() - 1].0;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Op {
    Increment { retry: bool },
    PutWithTtl,
    Get,
    PutLww { is_second: bool },
}

pub(crate) struct TimedWorkload {
    rng: ChaCha12Rng,
    /// The requests, each with its item.
    log: Log<(usize, Op)>,
    /// When the first item started, in milliseconds since the Unix epoch.
    began_ms: u64,
    has_ended: bool,
}

fn bucket_name(kind: BucketKind) -> String {
    format!("timed-{kind}")
}

fn key_name(kind: BucketKind, item: usize) -> String {
    match kind {
        BucketKind::Counter => format!("counter-{}", item / ITEMS_PER_COUNTER),
        _ => format!("{kind}-{item}"),
    }
}

/// The amount of an item's increment.
fn amount(item: usize) -> i64 {
    10_i64.pow((item % ITEMS_PER_COUNTER) as u32)
}

fn put_action(text: &str, expiry: Option<ExpirySpec>) -> Action {
    Action::Put(vec![NewValue {
        value: quorate_protocol::Value::new(text.to_owned()),
        lifetime: expiry,
    }])
}

fn read_at_rest(world: &mut World, kind: BucketKind, item: usize) -> Option<KeyContent> {
    let response = world.read_at_rest(&bucket_name(kind), &key_name(kind, item))?;
    match response.into_key_response() {
        Ok(KeyResponse::Found(content)) => Some(content),
        _ => None,
    }
}

impl TimedWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        TimedWorkload {
            rng: stream(seed, 56),
            log: Log::new(CALLERS),
            began_ms: 0,
            has_ended: false,
        }
    }

    /// Returns a UUIDv7 with the time at which the item started.
    fn op_id(&self, item: usize) -> String {
        let time = format!("{:012x}", self.began_ms + item as u64 * TICK_US / 1_000);
        format!("{}-{}-7000-8000-{item:012x}", &time[..8], &time[8..])
    }

    fn build_request(&self, item: usize, op: Op) -> Request {
        let (kind, action, w) = match op {
            Op::Get => {
                let kind = BucketKind::MultiValue;
                let options = Options {
                    sloppy: Some(false),
                    ..read_options(Quorum::Majority)
                };
                return Request::Get(Get::new(bucket_name(kind), key_name(kind, item), options));
            }
            Op::Increment { retry } => {
                let change = Change {
                    operations: vec![Operation::Increment(amount(item)).encode()],
                    op_id: Some(self.op_id(item)),
                    retry,
                    lifetime: None,
                };
                let action = Action::Change(change);
                (BucketKind::Counter, action, Quorum::Majority)
            }
            Op::PutWithTtl => {
                let action = put_action("v", Some(ExpirySpec::Ms(TTL_MS)));
                (BucketKind::MultiValue, action, Quorum::Majority)
            }
            Op::PutLww { is_second } => {
                let action = put_action(&is_second.to_string(), None);
                (BucketKind::Lww, action, Quorum::Count(1))
            }
        };
        let options = Options {
            w: Some(w),
            sloppy: Some(false),
            ..Options::default()
        };
        let write = KeyWrite::new(bucket_name(kind), key_name(kind, item), action);
        write_one(write, options)
    }

    fn send(&mut self, world: &mut World, item: usize, op: Op) {
        let node = self.rng.random_range(0..world.cluster.hosts.len());
        let request = self.build_request(item, op);
        let key = item.to_string();
        self.log
            .send(world, node, TIMEOUT_MS_MAX, key, (item, op), request);
        world.count(REQUESTS_SENT);
    }

    fn find(&self, item: usize, op: Op) -> Option<&LoggedRequest<(usize, Op)>> {
        self.log.sent.iter().find(|sent| sent.op == (item, op))
    }

    /// Returns what is wrong with the result of a get that started at `start` and ends now.
    fn check_get(&self, now: u64, item: usize, start: u64, is_found: bool) -> Option<&str> {
        let put = self.find(item, Op::PutWithTtl)?;
        if !put.is_acknowledged() || put.end > start {
            return None;
        }
        if is_found {
            let is_expired = start > put.end + TTL_MS * 1_000 + TOLERANCE_US;
            is_expired.then_some("returns an expired value")
        } else {
            let is_live = now + TOLERANCE_US < put.start + TTL_MS * 1_000;
            is_live.then_some("misses a live value")
        }
    }

    fn check_counter(&self, world: &mut World, item: usize) {
        let total = match read_at_rest(world, BucketKind::Counter, item) {
            Some(KeyContent::Crdt(crdt)) => match Value::decode(&crdt.value) {
                Ok(Value::Counter(total)) => total,
                _ => 0,
            },
            _ => 0,
        };
        let count = total / i128::from(amount(item)) % 10;
        let is_acknowledged = [false, true].into_iter().any(|retry| {
            self.find(item, Op::Increment { retry })
                .is_some_and(LoggedRequest::is_acknowledged)
        });
        if count > 1 || count < i128::from(is_acknowledged) {
            let violation = format!("the increment of item {item} counts {count} times");
            world.violations.push(violation);
        }
    }

    fn check_lww(&self, world: &mut World, item: usize) {
        let first = self.find(item, Op::PutLww { is_second: false });
        let second = self.find(item, Op::PutLww { is_second: true });
        let is_ordered = first.zip(second).is_some_and(|(first, second)| {
            first.is_acknowledged()
                && second.is_acknowledged()
                && first.end + TOLERANCE_US < second.start
        });
        if !is_ordered {
            return;
        }
        let has_second_won = matches!(
            read_at_rest(world, BucketKind::Lww, item),
            Some(KeyContent::Values { siblings, .. }) if siblings[0].value.data == "true"
        );
        if !has_second_won {
            let violation = format!("the later lww put of item {item} is lost");
            world.violations.push(violation);
        }
    }
}

impl Workload for TimedWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn start(&mut self, world: &mut World) {
        world.schedule(0, Event::Begin(CALLERS, 0));
    }

    fn begin(&mut self, world: &mut World, tick: usize) {
        if tick == CREATE {
            for kind in KINDS {
                let request = set_bucket(bucket_name(kind), properties_with_kind(kind));
                world.send_own_request(0, 0, request);
            }
        } else if tick == BEGIN {
            self.began_ms = EPOCH_MS + world.now / 1_000;
        }
        for (delay, op) in SCRIPT {
            if let Some(item) = tick.checked_sub(BEGIN + delay)
                && item < ITEMS
            {
                self.send(world, item, op);
            }
        }
        self.has_ended = tick >= END;
        if !self.has_ended {
            world.schedule(TICK_US, Event::Begin(CALLERS, tick + 1));
        }
    }

    fn on_response(&mut self, world: &mut World, response: NodeResponse) {
        let NodeResponse {
            node,
            caller,
            response,
            ..
        } = response;
        let sent = self.log.record_response(world.now, caller, &response);
        if sent.outcome == Outcome::Ok {
            world.count(REQUESTS_SUCCEEDED);
        }
        let (item, op) = sent.op;
        let start = sent.start;
        let problem = match &response {
            Response::Rejected(Rejection::InvalidArgument(_)) => Some("is invalid"),
            // A node that has just started knows no other clock yet.
            Response::Rejected(Rejection::ClockSkew(cause)) if !cause.contains("pending") => {
                Some("is rejected")
            }
            _ => match response.clone().into_key_response() {
                Ok(result) if op == Op::Get => {
                    let is_found = matches!(result, KeyResponse::Found(_));
                    self.check_get(world.now, item, start, is_found)
                }
                _ => None,
            },
        };
        if let Some(problem) = problem {
            let violation = format!("{op:?} of item {item} at node {node} {problem}: {response:?}");
            world.violations.push(violation);
        }
    }

    fn check(&mut self, world: &mut World) {
        for item in 0..ITEMS {
            self.check_counter(world, item);
            self.check_lww(world, item);
        }
    }

    fn needs(&self, need: ActorRequirement) -> bool {
        need == ActorRequirement::MoreOperations && !self.has_ended
    }

    fn keys(&self) -> Vec<(String, String)> {
        let counters = (0..ITEMS).step_by(ITEMS_PER_COUNTER);
        let counters = counters.map(|item| (BucketKind::Counter, item));
        let registers = (0..ITEMS).map(|item| (BucketKind::Lww, item));
        counters
            .chain(registers)
            .map(|(kind, item)| (bucket_name(kind), key_name(kind, item)))
            .collect()
    }
}
