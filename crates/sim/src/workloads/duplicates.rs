//! A client that sends each increment to two nodes at once, until the ids of these duplicates fill
//! the key's budget. The status must then report the key, and a delete must free the budget at
//! once.

use quorate_crdt::{Field, Operation, Value};
use quorate_protocol::{
    Action, BucketKind, Change, KeyContent, KeyResponse, KeyWrite, Options, Quorum, Rejection,
    Request, Response,
};
use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use crate::random::stream;
use crate::requests::{properties_with_kind, set_bucket, write_one};
use crate::world::actors::Workload;
use crate::world::rpc::CALLER_BITS;
use crate::world::{SETTLE_US, World};

const CALLERS: u64 = 1 << CALLER_BITS;
const KEY: &str = "counter";
/// How often the client fills and deletes the key.
const ROUNDS: usize = 2;
/// More increments than fit into the budget.
const INCREMENTS_MAX: i128 = 1_000;

/// The client. Its entire script runs in [`Workload::start`].
pub(crate) struct DuplicateWorkload {
    rng: ChaCha12Rng,
    /// The number of counters in the map. With 0, the key is a plain counter.
    fields: usize,
}

/// Returns the nodes that report the key, in the status that `node` collects.
fn reporting_nodes(world: &mut World, node: usize) -> Vec<usize> {
    let caller = world.send_own_request(0, node, Request::Status);
    let Some(Response::Status(status)) = world.wait_for_own_response(caller) else {
        return Vec::new();
    };
    status
        .nodes
        .iter()
        .filter(|node| !node.large_counters.is_empty())
        .map(|node| node.id as usize)
        .collect()
}

impl DuplicateWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = stream(seed, 25);
        let fields = rng.random_range(0..4);
        DuplicateWorkload { rng, fields }
    }

    fn kind(&self) -> BucketKind {
        match self.fields {
            0 => BucketKind::Counter,
            _ => BucketKind::Map,
        }
    }

    fn bucket(&self) -> String {
        format!("duplicates-{}", self.kind())
    }

    fn write_to_all(&self, action: Action) -> Request {
        let options = Options {
            w: Some(Quorum::All),
            ..Options::default()
        };
        write_one(KeyWrite::new(self.bucket(), KEY, action), options)
    }

    fn field_names(&self) -> impl Iterator<Item = Field> {
        (0..self.fields).map(|number| format!("f{number}_counter").parse().expect("a field"))
    }

    fn increment(&self, id: String) -> Request {
        let mut operation = Operation::Increment(1);
        if self.fields > 0 {
            operation = Operation::Update {
                update: self.field_names().map(|f| (f, operation.clone())).collect(),
                remove: Vec::new(),
            };
        }
        self.write_to_all(Action::Change(Change {
            operations: vec![operation.encode()],
            op_id: Some(id),
            ..Change::default()
        }))
    }

    /// Increments the key until it is full. Returns the number of increments, and the nodes that
    /// have rejected the next one.
    fn fill(&mut self, world: &mut World, round: usize) -> Result<(i128, [usize; 2]), String> {
        for count in 0..INCREMENTS_MAX {
            let first = self.rng.random_range(0..3);
            let nodes = [first, (first + 1) % 3];
            let request = self.increment(format!("{round}/{count}"));
            let callers = nodes.map(|node| world.send_own_request(0, node, request.clone()));
            match callers.map(|caller| world.wait_for_own_response(caller)) {
                [Some(Response::Keys(_)), Some(Response::Keys(_))] => {}
                [
                    Some(Response::Rejected(Rejection::LimitExceeded(reason))),
                    _,
                ] if count > 0 && reason.contains("compact the key") => {
                    return Ok((count, nodes));
                }
                responses => return Err(format!("increment {count} got {responses:?}")),
            }
        }
        Err("the duplicates have no limit".to_owned())
    }

    fn check_value(&self, world: &mut World, count: i128) -> Result<(), String> {
        let mut expected = Value::Counter(count);
        if self.fields > 0 {
            expected = Value::Map(self.field_names().map(|f| (f, expected.clone())).collect());
        }
        let response = world.read_at_rest(&self.bucket(), KEY);
        match response.map(Response::into_key_response) {
            Some(Ok(KeyResponse::Found(KeyContent::Crdt(crdt))))
                if Value::decode(&crdt.value) == Ok(expected) =>
            {
                Ok(())
            }
            response => Err(format!("after {count} increments, a get has {response:?}")),
        }
    }

    fn run_round(&mut self, world: &mut World, round: usize) -> Result<(), String> {
        let (count, nodes) = self.fill(world, round)?;
        world.count("budget filled by duplicates");
        self.check_value(world, count)?;
        let reporting = reporting_nodes(world, nodes[0]);
        if !nodes.iter().all(|node| reporting.contains(node)) {
            return Err(format!("the key is full, but only {reporting:?} report it"));
        }
        world.submit_and_wait(self.write_to_all(Action::Delete));
        let reporting = reporting_nodes(world, nodes[0]);
        if !reporting.is_empty() {
            return Err(format!("the key is deleted, but {reporting:?} report it"));
        }
        Ok(())
    }
}

impl Workload for DuplicateWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn start(&mut self, world: &mut World) {
        world.run_for(SETTLE_US);
        world.submit_and_wait(set_bucket(self.bucket(), properties_with_kind(self.kind())));
        world.run_for(SETTLE_US);
        if let Err(violation) = (0..ROUNDS).try_for_each(|round| self.run_round(world, round)) {
            world.violations.push(violation);
        }
    }

    fn begin(&mut self, _: &mut World, _: usize) {}

    fn keys(&self) -> Vec<(String, String)> {
        vec![(self.bucket(), KEY.to_owned())]
    }
}
