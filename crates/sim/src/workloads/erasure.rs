//! Clients delete values of every kind around a partition, and an operator then erases them while
//! nodes restart. No row of any disk may contain a deleted value afterwards, and all others stay.
//!
//! The in-memory disks have no files, so this checks the steps before the compaction.

use quorate_crdt::Operation;
use quorate_protocol::{
    Action, BucketAction, BucketKind, BucketRequest, ErasureRequest, ErasureState, ErasureStep,
    KeyWrite, NewValue, Options, PropertyChanges, RepairRequest, Request, Response, Value,
};
use quorate_storage::Family;
use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use super::script::{ScriptKey, create_bucket, write_all};
use crate::profile::Mutant;
use crate::random::stream;
use crate::requests::{set_bucket, write_one};
use crate::topology::node_region;
use crate::world::actors::Workload;
use crate::world::rpc::CALLER_BITS;
use crate::world::{SETTLE_US, World};

const CALLERS: u64 = 1 << CALLER_BITS;
/// The time between the steps of the script. It exceeds the clock skew and the failure detection.
const STEP_US: u64 = 8_000_000;
const POLL_US: u64 = 200_000;
const POLLS_MAX: usize = 3_000;
/// How often the operator repeats an erasure that has failed.
const ATTEMPTS_MAX: usize = 60;
/// All deleted values begin with this text.
const SECRET: &str = "secret";
/// All other values begin with this text.
const KEPT: &str = "retained";
const DROPPED_BUCKET: &str = "script-dropped";
const KINDS: [BucketKind; 4] = [
    BucketKind::MultiValue,
    BucketKind::Lww,
    BucketKind::Set,
    BucketKind::Redis,
];

/// The clients and the operator. Their entire script runs in [`Workload::start`].
pub(crate) struct ErasureWorkload {
    rng: ChaCha12Rng,
}

fn put(text: String) -> Action {
    Action::Put(vec![NewValue {
        value: Value::new(text.into_bytes()),
        lifetime: None,
    }])
}

fn change_set(key: &ScriptKey, add: Vec<String>, remove: Vec<String>) -> Request {
    key.change(&Operation::Change { add, remove }, None)
}

/// A request that stores `text` in a key of this kind.
fn store(kind: BucketKind, name: &str, text: String) -> Request {
    let key = ScriptKey::new(kind, name);
    match kind {
        BucketKind::Set => change_set(&key, vec![text], Vec::new()),
        BucketKind::Redis => key.run(&format!("HSET field {text}")),
        _ => key.write(put(text)),
    }
}

fn delete(kind: BucketKind, name: &str) -> Request {
    ScriptKey::new(kind, name).write(Action::Delete)
}

/// Describes the rows that contain `text`.
fn rows_with(world: &World, text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (node, host) in world.cluster.hosts.iter().enumerate() {
        for family in Family::ALL {
            for row in host.disk.keys(family) {
                let stored = host.disk.peek(family, &row).unwrap_or_default();
                if stored.windows(text.len()).any(|it| it == text.as_bytes()) {
                    found.push(format!("node {node}, {family:?} {row:?}"));
                }
            }
        }
    }
    found
}

fn call(world: &mut World, node: usize, request: Request) -> Option<Response> {
    let caller = world.send_own_request(0, node, request);
    world.wait_for_own_response(caller)
}

/// Runs a step on a node. Returns the hash of its bucket table, or `None` if the step has failed.
fn run_step(world: &mut World, node: usize, step: ErasureStep) -> Option<u64> {
    for poll in 0..POLLS_MAX {
        let restart = poll == 0;
        let request = Request::Erase(ErasureRequest { step, restart });
        let Response::Erasure(progress) = call(world, node, request)? else {
            return None;
        };
        match progress.state {
            ErasureState::Done => return Some(progress.bucket_table),
            ErasureState::Failed(_) => return None,
            ErasureState::Working(_) => world.run_for(POLL_US),
        }
    }
    let violation = format!("the erasure step {step:?} does not end on node {node}");
    world.violations.push(violation);
    None
}

impl ErasureWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        ErasureWorkload {
            rng: stream(seed, 77),
        }
    }

    /// Writes and deletes the values. `writer` and `deleter` are in different regions.
    fn write_and_delete(
        &mut self,
        world: &mut World,
        side: &[bool],
        writer: usize,
        deleter: usize,
    ) {
        let large = ScriptKey::new(BucketKind::Set, "large");
        let mut members: Vec<String> = (0..40).map(|it| format!("{KEPT}-member-{it}")).collect();
        members.push(format!("{SECRET}-member"));
        let dropped = KeyWrite::new(DROPPED_BUCKET, "key", put(format!("{SECRET}-dropped")));
        let mut shared = vec![
            change_set(&large, members, Vec::new()),
            write_one(dropped, Options::default()),
        ];
        for kind in KINDS {
            shared.push(store(kind, "missed", format!("{SECRET}-missed-{kind}")));
            shared.push(store(kind, "kept", format!("{KEPT}-{kind}")));
        }
        write_all(world, writer, shared);
        world.run_for(STEP_US);

        world.network.split(side);
        world.run_for(STEP_US);
        // A later delete hides these values, although its region has not seen them.
        let hiding = [BucketKind::Lww, BucketKind::Redis];
        let unseen = hiding.map(|kind| store(kind, "missed", format!("{SECRET}-unseen-{kind}")));
        write_all(world, writer, unseen.to_vec());
        world.run_for(STEP_US);
        let mut deletes = KINDS.map(|kind| delete(kind, "missed")).to_vec();
        deletes.push(change_set(
            &large,
            Vec::new(),
            vec![format!("{SECRET}-member")],
        ));
        write_all(world, deleter, deletes);
        world.network.heal();
        world.run_for(self.rng.random_range(0..STEP_US));

        let drop = Request::Bucket(BucketRequest {
            bucket: DROPPED_BUCKET.to_owned(),
            action: BucketAction::Drop,
        });
        for _ in 0..ATTEMPTS_MAX {
            if let Some(Response::Bucket(_)) = call(world, deleter, drop.clone()) {
                return;
            }
            world.run_for(POLL_US);
        }
    }

    /// Runs all steps, as `quorate erase` does. Returns `None` if one of them has failed.
    fn erase(&mut self, world: &mut World, may_crash: bool) -> Option<()> {
        let nodes = world.cluster.hosts.len();
        let first_table = run_step(world, 0, ErasureStep::Drain)?;
        for node in 1..nodes {
            if run_step(world, node, ErasureStep::Drain)? != first_table {
                return None;
            }
        }
        for partition in 0..world.profile.partitions {
            match call(world, 0, Request::Repair(RepairRequest { partition }))? {
                Response::Repaired(summary) if summary.unfinished.is_empty() => {}
                _ => return None,
            }
        }
        for step in [ErasureStep::Prune, ErasureStep::Compact] {
            if step == ErasureStep::Prune && world.profile.mutant == Some(Mutant::EraseUnpruned) {
                continue;
            }
            for node in 0..nodes {
                if may_crash && self.rng.random_bool(0.1) {
                    let victim = self.rng.random_range(0..nodes);
                    world.crash(victim, true);
                    world.start(victim);
                    world.run_for(self.rng.random_range(0..STEP_US));
                    world.count("crash during an erasure");
                }
                run_step(world, node, step)?;
            }
        }
        Some(())
    }
}

impl Workload for ErasureWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn start(&mut self, world: &mut World) {
        world.run_for(SETTLE_US);
        for kind in KINDS {
            create_bucket(world, kind);
        }
        world.submit_and_wait(set_bucket(DROPPED_BUCKET, PropertyChanges::default()));
        world.run_for(SETTLE_US);
        let nodes = world.cluster.hosts.len();
        let writer = self.rng.random_range(0..nodes);
        let region = |node| node_region(node, world.profile.regions);
        let side: Vec<bool> = (0..nodes).map(|it| region(it) == region(writer)).collect();
        let others: Vec<usize> = (0..nodes).filter(|node| !side[*node]).collect();
        let deleter = others[self.rng.random_range(0..others.len())];
        self.write_and_delete(world, &side, writer, deleter);

        let mut attempts = 0;
        while self.erase(world, attempts < 3).is_none() {
            attempts += 1;
            if attempts == ATTEMPTS_MAX {
                return world
                    .violations
                    .push("the erasure keeps failing".to_owned());
            }
            world.run_for(5 * POLL_US);
        }
        for row in rows_with(world, SECRET) {
            world
                .violations
                .push(format!("a deleted value outlasts an erasure: {row}"));
        }
        for kind in KINDS {
            if rows_with(world, &format!("{KEPT}-{kind}")).is_empty() {
                world
                    .violations
                    .push(format!("an erasure removed a live {kind} value"));
            }
        }
    }

    fn begin(&mut self, _: &mut World, _: usize) {}

    fn keys(&self) -> Vec<(String, String)> {
        let mut keys = vec![ScriptKey::new(BucketKind::Set, "large")];
        for kind in KINDS {
            keys.extend(["missed", "kept"].map(|name| ScriptKey::new(kind, name)));
        }
        keys.into_iter().map(|key| (key.bucket, key.name)).collect()
    }
}
