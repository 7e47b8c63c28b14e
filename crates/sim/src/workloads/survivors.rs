//! Clients in two regions that have lost contact. One region deletes values or lets them expire,
//! and the other keeps adding to them. Exactly the later additions must survive (rules R7 and R16).

use bytes::Bytes;
use quorate_crdt::redis::{RedisValue, Score};
use quorate_crdt::{Operation, Value};
use quorate_protocol::{Action, BucketKind, ExpirySpec, Request};
use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use super::script::{ScriptKey, create_bucket, write_all};
use crate::clients::{SKEW_US, YEARS_MS};
use crate::random::stream;
use crate::topology::node_region;
use crate::world::actors::Workload;
use crate::world::rpc::CALLER_BITS;
use crate::world::{SETTLE_US, World};

const CALLERS: u64 = 1 << CALLER_BITS;
/// The time between the steps of the script. It exceeds the clock skew.
const STEP_MS: u64 = 8_000;
/// A TTL that ends between two steps.
const TTL_MS: u64 = STEP_MS / 2;
/// A TTL that ends before a node notices a partition.
const SHORT_TTL_MS: u64 = 1_000;
/// More members than version 0.3 remembered removals for.
const MEMBERS: usize = 120;

/// When a request is sent, and in which region.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    /// In the adding region, before the partition.
    Shared,
    /// In the other region, as the partition begins.
    SuddenEnd,
    /// In the adding region, which may not have noticed the partition yet.
    Unnoticed,
    /// In the adding region, before the other one acts.
    Early,
    /// In the other region.
    End,
    /// In the adding region, afterwards.
    Late,
    /// In the other region, several times.
    Reuse,
}

/// The requests for one key, and the value that it must have after the partition.
struct Case {
    key: ScriptKey,
    requests: Vec<(Step, Request)>,
    expected: Option<Value>,
}

/// The clients. Their entire script runs in [`Workload::start`].
pub(crate) struct SurvivorWorkload {
    rng: ChaCha12Rng,
    cases: Vec<Case>,
}

fn redis_case(name: &str, commands: &[(Step, &str)], expected: RedisValue) -> Case {
    let key = ScriptKey::new(BucketKind::Redis, name);
    Case {
        requests: commands
            .iter()
            .map(|(step, it)| (*step, key.run(it)))
            .collect(),
        expected: Some(Value::Redis(expected)),
        key,
    }
}

fn redis_cases() -> Vec<Case> {
    use Step::{Early, End, Late, Reuse, Shared, SuddenEnd, Unnoticed};
    let set = |element: &'static str| RedisValue::Set([Bytes::from(element)].into());
    let text = |text: &'static str| RedisValue::String(text.into());
    let members = || (0..MEMBERS).map(|number| format!("m{number}"));
    let for_all = |command: &str| {
        let commands: Vec<String> = members().map(|name| format!("{command} {name}")).collect();
        commands.join("; ")
    };
    let one = Score::new(1.0).expect("a number");
    let scores = members().map(|name| (Bytes::from(name), one)).collect();
    let expire = format!("PEXPIRE {TTL_MS}");
    vec![
        redis_case(
            "cart",
            &[
                (Shared, "SADD old"),
                (Early, "SADD early"),
                (End, "DEL"),
                (Late, "SADD late"),
            ],
            set("late"),
        ),
        redis_case(
            "deleted",
            &[
                (Shared, "INCRBY 100"),
                (Early, "INCRBY 50"),
                (End, "DEL"),
                (Late, "INCR"),
            ],
            text("1"),
        ),
        redis_case(
            "set",
            &[(Shared, "INCRBY 100"), (End, "SET 7"), (Late, "INCR")],
            text("8"),
        ),
        redis_case(
            "type",
            &[(Shared, "SADD old"), (End, "SET new"), (Late, "SADD late")],
            text("new"),
        ),
        redis_case(
            "ranking",
            &[
                (Shared, &for_all("ZINCRBY 100")),
                (End, "ZREMRANGEBYRANK 0 -1"),
                (Late, &for_all("ZINCRBY 1")),
            ],
            RedisValue::SortedSet(scores),
        ),
        redis_case(
            "expired",
            &[
                (Shared, "INCRBY 100"),
                (Early, "INCRBY 50"),
                (End, &expire),
                (Late, "INCR"),
            ],
            text("1"),
        ),
        redis_case(
            "sudden",
            &[
                (Shared, "INCRBY 100"),
                (SuddenEnd, &format!("PEXPIRE {SHORT_TTL_MS}")),
                (Unnoticed, "INCR"),
            ],
            text("1"),
        ),
        redis_case(
            "extended",
            &[
                (
                    Shared,
                    &format!("SADD old; PEXPIRE {}", 2 * STEP_MS + TTL_MS),
                ),
                (Early, &format!("PEXPIRE {YEARS_MS}")),
                (Reuse, &format!("SADD new; {expire}")),
            ],
            set("old"),
        ),
    ]
}

fn native_cases() -> Vec<Case> {
    use Step::{Early, End, Late, Reuse, Shared, SuddenEnd, Unnoticed};
    let add = |element: &str| Operation::Change {
        add: vec![element.to_owned()],
        remove: Vec::new(),
    };
    let set = |element: &str| Some(Value::Set([element.to_owned()].into()));
    let ttl = |ms| Some(ExpirySpec::Ms(ms));
    let expire = |key: &ScriptKey, ms| key.write(Action::Expire(ExpirySpec::Ms(ms)));
    let count = |key: &ScriptKey, by| key.change(&Operation::Increment(by), None);
    let mut cases = Vec::new();
    let mut push = |key, requests, expected| {
        cases.push(Case {
            key,
            requests,
            expected,
        });
    };

    let key = ScriptKey::new(BucketKind::Counter, "covered");
    let requests = vec![
        (Shared, count(&key, 100)),
        (Early, count(&key, 1)),
        (End, expire(&key, TTL_MS)),
    ];
    push(key, requests, None);

    let key = ScriptKey::new(BucketKind::Counter, "late");
    let requests = vec![
        (Shared, count(&key, 100)),
        (Early, count(&key, 50)),
        (End, expire(&key, TTL_MS)),
        (Late, count(&key, 1)),
    ];
    push(key, requests, Some(Value::Counter(1)));

    let key = ScriptKey::new(BucketKind::Counter, "sudden");
    let requests = vec![
        (Shared, count(&key, 100)),
        (SuddenEnd, expire(&key, SHORT_TTL_MS)),
        (Unnoticed, count(&key, 1)),
    ];
    push(key, requests, Some(Value::Counter(1)));

    let key = ScriptKey::new(BucketKind::Set, "late");
    let requests = vec![
        (Early, key.change(&add("early"), None)),
        (End, key.change(&add("first"), ttl(TTL_MS))),
        (Late, key.change(&add("late"), None)),
    ];
    push(key, requests, set("late"));

    let key = ScriptKey::new(BucketKind::Set, "extended");
    let requests = vec![
        (Shared, key.change(&add("old"), ttl(2 * STEP_MS + TTL_MS))),
        (Early, expire(&key, YEARS_MS)),
        (Reuse, key.change(&add("new"), ttl(TTL_MS))),
    ];
    push(key, requests, set("old"));
    cases
}

impl SurvivorWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        let mut cases = redis_cases();
        cases.extend(native_cases());
        SurvivorWorkload {
            rng: stream(seed, 27),
            cases,
        }
    }

    fn run_step(&self, world: &mut World, step: Step, node: usize) {
        let all = self.cases.iter().flat_map(|case| &case.requests);
        let due = all.filter(|(when, _)| *when == step);
        write_all(world, node, due.map(|(_, it)| it.clone()).collect());
        let pause_ms = match step {
            Step::SuddenEnd => SHORT_TTL_MS + SKEW_US / 1_000,
            _ => STEP_MS,
        };
        world.run_for(pause_ms * 1_000);
    }
}

impl Workload for SurvivorWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn start(&mut self, world: &mut World) {
        world.run_for(SETTLE_US);
        for kind in [BucketKind::Redis, BucketKind::Counter, BucketKind::Set] {
            create_bucket(world, kind);
        }
        world.run_for(SETTLE_US);
        let nodes = world.cluster.hosts.len();
        let adder = self.rng.random_range(0..nodes);
        let region = |node| node_region(node, world.profile.regions);
        let side: Vec<bool> = (0..nodes).map(|it| region(it) == region(adder)).collect();
        let others: Vec<usize> = (0..nodes).filter(|node| !side[*node]).collect();
        let ender = others[self.rng.random_range(0..others.len())];

        self.run_step(world, Step::Shared, adder);
        world.network.split(&side);
        self.run_step(world, Step::SuddenEnd, ender);
        self.run_step(world, Step::Unnoticed, adder);
        self.run_step(world, Step::Early, adder);
        self.run_step(world, Step::End, ender);
        self.run_step(world, Step::Late, adder);
        for _ in 0..4 {
            self.run_step(world, Step::Reuse, ender);
        }
        world.network.heal();
    }

    fn begin(&mut self, _: &mut World, _: usize) {}

    fn keys(&self) -> Vec<(String, String)> {
        let keys = self.cases.iter().map(|case| &case.key);
        keys.map(|key| (key.bucket.clone(), key.name.clone()))
            .collect()
    }

    fn check(&mut self, world: &mut World) {
        for case in &self.cases {
            case.key.expect(world, case.expected.as_ref());
        }
    }
}
