//! The bank test: Redis clients transfer amounts between two keys with the same hash tag.
//!
//! Runs in a third of the seeds. The clients send the same requests as the Redis frontend. Each
//! transfer subtracts from the key `from`, adds to `to`, and increments `count`. The invariants
//! are:
//!
//! - After convergence, the two amounts add up to 0, unless a disk has lost data.
//! - In a healthy single-region cluster, they also add up for a client that reads them together.
//! - In each healthy region, only one conditional transfer succeeds per value of `count`.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_crdt::redis::{KeyCommand, RedisValue, Reply};
use quorate_crdt::{Operation, Value};
use quorate_protocol::{
    Action, BucketKind, Change, Condition, Get, KeyContent, KeyResponse, KeyWrite, Options,
    Request, Response, Write,
};
use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use super::CREATE_US;
use super::log::{Log, LoggedRequest};
use crate::history::Outcome;
use crate::profile::Mutant;
use crate::random::stream;
use crate::requests::{draw_timeout_ms, properties_with_kind, set_bucket};
use crate::topology::node_region;
use crate::world::World;
use crate::world::actors::Workload;
use crate::world::events::Event;
use crate::world::rpc::NodeResponse;

/// The first caller id of this workload.
const CALLERS: u64 = 5 << 44;
const BUCKET_NAME: &str = "transfers-redis";
const KEYS: [&str; 3] = ["count", "from", "to"];
/// How long the clients use a hash tag before moving to the next, in microseconds.
const TAG_US: u64 = 6_000_000;
/// How long the clients keep running after the faults end, in microseconds.
const AFTER_FAULTS_US: u64 = 3_000_000;

/// A client operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Task {
    CreateBucket,
    /// A transfer without a condition.
    Multi,
    /// A transfer that reads all keys first, and has a condition on all of them.
    Script,
    /// A transfer with a condition on `count` alone.
    Watch,
    /// Reads all keys in one request.
    Mget,
    /// Reads all keys one after the other, and then checks that they have not changed.
    ReadingScript,
}

/// One request of a task. The key of its [`LoggedRequest`] is the hash tag.
#[derive(Clone, Debug)]
struct Op {
    task: Task,
    node: usize,
    reservation: Option<u32>,
    /// The numbers and contexts that the task's earlier requests have read, in the order of
    /// [`KEYS`].
    read: Vec<(i64, Bytes)>,
}

impl Op {
    /// Whether this request reads another key, as opposed to being the task's final request.
    fn reads_key(&self) -> bool {
        let reads = match self.task {
            Task::Script | Task::ReadingScript => KEYS.len(),
            Task::Watch => 1,
            Task::CreateBucket | Task::Multi | Task::Mget => 0,
        };
        self.read.len() < reads
    }
}

/// The clients that make transfers.
pub(crate) struct TransferWorkload {
    rng: ChaCha12Rng,
    /// Whether the run is free of faults.
    is_calm: bool,
    log: Log<Op>,
    /// The hash tags for which a client read amounts that did not add up, with those amounts.
    torn: Vec<(String, Vec<i64>)>,
}

fn key_name(tag: &str, name: &str) -> String {
    format!("{{{tag}}}:{name}")
}

fn parse_number(text: &[u8]) -> Option<i64> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// Returns the number and context in a get response. An absent key counts as 0.
fn parse_number_and_context(response: KeyResponse) -> Option<(i64, Bytes)> {
    match response {
        KeyResponse::Absent => Some((0, Bytes::new())),
        KeyResponse::Found(KeyContent::Crdt(crdt)) => match Value::decode(&crdt.value) {
            Ok(Value::Redis(RedisValue::String(text))) => {
                Some((parse_number(&text)?, crdt.context))
            }
            _ => None,
        },
        _ => None,
    }
}

/// The number in the reply to a `GET`.
fn parse_reply_number(response: &KeyResponse) -> Option<i64> {
    let KeyResponse::Replies(replies) = response else {
        return None;
    };
    match &Reply::decode(replies).ok()?[..] {
        [Reply::Nil] => Some(0),
        [Reply::Bulk(text)] => parse_number(text),
        _ => None,
    }
}

impl TransferWorkload {
    /// Creates the workload, or returns `None` if this seed does not run it.
    pub(crate) fn draw(seed: u64, is_calm: bool) -> Option<Self> {
        let mut rng = stream(seed, 11);
        rng.random_bool(1.0 / 3.0).then(|| TransferWorkload {
            rng,
            is_calm,
            log: Log::new(CALLERS),
            torn: Vec::new(),
        })
    }

    /// Draws the per-key writes of a task's final request.
    fn draw_writes(&mut self, tag: &str, op: &Op, mutant: Option<Mutant>) -> Vec<KeyWrite> {
        let by = self.rng.random_range(1..=9);
        let lines = match op.task {
            Task::Mget | Task::ReadingScript => ["GET"; 3].map(str::to_owned),
            _ => [1, -by, by].map(|by| format!("INCRBY {by}")),
        };
        let is_ignored = op.task == Task::Watch && mutant == Some(Mutant::IgnoreWatch);
        let mut writes = Vec::new();
        for (index, line) in lines.iter().enumerate() {
            let command = KeyCommand::parse(line)
                .expect("a known command")
                .in_transaction(op.task == Task::Multi);
            let change = Action::Change(Change {
                operations: vec![Operation::Redis(command).encode()],
                ..Change::default()
            });
            let read = if is_ignored { None } else { op.read.get(index) };
            writes.push(KeyWrite {
                condition: read.map(|_| Condition::Unchanged),
                context: read.map(|(_, context)| context.clone()),
                ..KeyWrite::new(BUCKET_NAME, key_name(tag, KEYS[index]), change)
            });
        }
        writes
    }

    /// Sends the next request of a task.
    fn send(&mut self, world: &mut World, tag: String, op: Op) {
        let mut options = Options {
            reservation: op.reservation,
            ..Options::default()
        };
        let requests = if op.task == Task::CreateBucket {
            vec![set_bucket(
                BUCKET_NAME,
                properties_with_kind(BucketKind::Redis),
            )]
        } else if op.reads_key() {
            options.before_write = true;
            let key = key_name(&tag, KEYS[op.read.len()]);
            vec![Request::Get(Get::new(BUCKET_NAME, key, options))]
        } else {
            let mut keys = self.draw_writes(&tag, &op, world.profile.mutant);
            let tears = op.task == Task::Script && world.profile.mutant == Some(Mutant::TearScript);
            let rest = tears.then(|| keys.split_off(2));
            let batches = [keys].into_iter().chain(rest);
            batches
                .map(|keys| Request::Write(Write { keys, options }))
                .collect()
        };
        for (index, request) in requests.into_iter().enumerate() {
            // If a mutant has split a script into two requests, the second does not count as
            // another success.
            let op = match index {
                0 => op.clone(),
                _ => Op {
                    task: Task::Multi,
                    ..op.clone()
                },
            };
            let node = op.node;
            let timeout_ms = draw_timeout_ms(&mut self.rng);
            self.log
                .send(world, node, timeout_ms, tag.clone(), op, request);
        }
    }

    /// Checks that at most one conditional transfer succeeded per region and value of `count`.
    fn check_conditions(&self, regions: usize) -> Vec<String> {
        let mut seen = BTreeSet::new();
        let done = self.log.sent.iter().filter(|sent| {
            matches!(sent.op.task, Task::Script | Task::Watch)
                && sent.is_acknowledged()
                && !sent.op.reads_key()
        });
        let duplicates = done.filter(|LoggedRequest { key, op, .. }| {
            !seen.insert((key, node_region(op.node, regions), op.read[0].0))
        });
        duplicates
            .map(|sent| format!("{sent:?} has succeeded, but its count had changed"))
            .collect()
    }

    fn tags(&self) -> BTreeSet<String> {
        let tags = self.log.sent.iter().map(|sent| sent.key.clone());
        tags.filter(|tag| !tag.is_empty()).collect()
    }
}

impl Workload for TransferWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn begin(&mut self, world: &mut World, client: usize) {
        use Task::{CreateBucket, Mget, Multi, ReadingScript, Script, Watch};
        if world.now
            > world
                .fault_log
                .clocks_right_from
                .saturating_add(AFTER_FAULTS_US)
        {
            return;
        }
        let rng = &mut self.rng;
        let (task, tag, gap_us) = if self.log.sent.iter().any(LoggedRequest::is_acknowledged) {
            (
                [Multi, Script, Watch, Watch, Mget, ReadingScript][rng.random_range(0..6)],
                format!("t{}", world.now / TAG_US),
                // Tasks come in bursts, so that they overlap.
                [500, 2_000, 5_000, 400_000][rng.random_range(0..4)],
            )
        } else {
            (CreateBucket, String::new(), CREATE_US)
        };
        let takes_reservation = matches!(task, Script | ReadingScript) && rng.random_bool(0.3);
        let op = Op {
            task,
            node: rng.random_range(0..world.cluster.hosts.len()),
            reservation: takes_reservation.then(|| rng.random()),
            read: Vec::new(),
        };
        world.schedule(gap_us, Event::Begin(CALLERS, client));
        self.send(world, tag, op);
    }

    fn on_response(
        &mut self,
        world: &mut World,
        NodeResponse {
            caller, response, ..
        }: NodeResponse,
    ) {
        let sent = self.log.record_response(world.now, caller, &response);
        let tag = sent.key.clone();
        let mut op = sent.op.clone();
        let Response::Keys(mut responses) = response else {
            return;
        };
        let numbers: Option<Vec<i64>> = match op.task {
            _ if op.reads_key() => match responses.pop().and_then(parse_number_and_context) {
                Some(read) => {
                    op.read.push(read);
                    return self.send(world, tag, op);
                }
                None => None,
            },
            Task::Mget => responses.iter().map(parse_reply_number).collect(),
            Task::ReadingScript => Some(op.read.iter().map(|(number, _)| *number).collect()),
            _ => return,
        };
        match numbers {
            Some(numbers) if numbers[1] + numbers[2] == 0 => {}
            Some(numbers) => self.torn.push((tag, numbers)),
            None => world.violations.push(format!("{op:?} found no number")),
        }
    }

    fn keys(&self) -> Vec<(String, String)> {
        self.tags()
            .into_iter()
            .flat_map(|tag| KEYS.map(|name| (BUCKET_NAME.to_owned(), key_name(&tag, name))))
            .collect()
    }

    fn check(&mut self, world: &mut World) {
        // Nodes that are declared dead count as a fault.
        let are_healthy = !world.profile.faults
            && world.fault_log.losses.is_empty()
            && world.cluster.gone.is_empty();
        if self.is_calm || are_healthy {
            let regions = world.profile.regions;
            world.violations.extend(self.check_conditions(regions));
            if regions == 1 {
                for (tag, amounts) in &self.torn {
                    world
                        .violations
                        .push(format!("hash tag {tag}: a client has read {amounts:?}"));
                }
            }
        }
        if world.fault_log.has_unpredictable_values() || !world.has_kept_all_data() {
            return;
        }
        for tag in self.tags() {
            let amounts = ["from", "to"].map(|name| {
                let response = world.read_at_rest(BUCKET_NAME, &key_name(&tag, name))?;
                Some(parse_number_and_context(response.into_key_response().ok()?)?.0)
            });
            if !matches!(amounts, [Some(from), Some(to)] if from + to == 0) {
                let violation = format!("hash tag {tag}: at rest, the amounts are {amounts:?}");
                world.violations.push(violation);
            }
        }
        let done = self.log.count(Outcome::Ok);
        world.stats.counts.insert("transfers: done", done);
    }
}
