//! Requests for workloads that follow a fixed script, in which every request must succeed.

use quorate_causal::Record;
use quorate_crdt::{Operation, Value};
use quorate_protocol::{
    Action, BucketKind, Change, ExpirySpec, KeyContent, KeyResponse, KeyWrite, Options,
    PropertyChanges, Request, Response,
};

use super::redis::command;
use crate::requests::{properties_with_kind, set_bucket, write_one};
use crate::world::World;

/// A key in the script's bucket of one kind.
#[derive(Clone, Debug)]
pub(crate) struct ScriptKey {
    pub(crate) bucket: String,
    pub(crate) name: String,
}

/// Creates the script's bucket of this kind. Each region decides its own Redis commands.
pub(crate) fn create_bucket(world: &mut World, kind: BucketKind) {
    let properties = PropertyChanges {
        local_conditions: (kind == BucketKind::Redis).then_some(true),
        ..properties_with_kind(kind)
    };
    world.submit_and_wait(set_bucket(format!("script-{kind}"), properties));
}

/// Sends requests to a node at the same time. All of them must succeed.
pub(crate) fn write_all(world: &mut World, node: usize, requests: Vec<Request>) {
    let callers: Vec<u64> = requests
        .into_iter()
        .map(|request| world.send_own_request(0, node, request))
        .collect();
    for caller in callers {
        let response = world.wait_for_own_response(caller);
        if !matches!(
            response,
            Some(Response::Keys(_) | Response::FencedKeys { .. })
        ) {
            let violation = format!("a write through node {node} got {response:?}");
            world.violations.push(violation);
        }
    }
}

/// Returns a UUIDv7 whose timestamp is centuries ahead, so that no node finds it too old.
pub(crate) fn uuid_v7(number: u64) -> String {
    format!("10000000-0000-7000-8000-{number:012x}")
}

impl ScriptKey {
    pub(crate) fn new(kind: BucketKind, name: impl Into<String>) -> Self {
        ScriptKey {
            bucket: format!("script-{kind}"),
            name: name.into(),
        }
    }

    pub(crate) fn write(&self, action: Action) -> Request {
        let write = KeyWrite::new(&self.bucket, &self.name, action);
        write_one(write, Options::default())
    }

    /// A change of a counter, set or map.
    pub(crate) fn change(&self, operation: &Operation, lifetime: Option<ExpirySpec>) -> Request {
        self.write(Action::Change(Change {
            operations: vec![operation.encode()],
            lifetime,
            ..Change::default()
        }))
    }

    /// An increment by 1 with an operation id.
    pub(crate) fn count(&self, id: String, retry: bool) -> Request {
        self.write(Action::Change(Change {
            operations: vec![Operation::Increment(1).encode()],
            op_id: Some(id),
            retry,
            lifetime: None,
        }))
    }

    /// Redis commands, which are separated by `; `.
    pub(crate) fn run(&self, commands: &str) -> Request {
        let operations = commands.split("; ").map(|line| command(line).encode());
        self.write(Action::Change(Change {
            operations: operations.collect(),
            ..Change::default()
        }))
    }

    /// The record that a running node stores.
    pub(crate) fn record(&self, world: &World, node: usize) -> Record {
        let node = world.cluster.hosts[node].node.as_ref();
        let stored = node.and_then(|node| node.inspect().stored(&self.bucket, &self.name));
        stored.map_or_else(Record::new, |bytes| {
            Record::decode(&bytes).expect("a node has encoded it")
        })
    }

    /// Reports a violation unless a read of all replicas finds this value.
    pub(crate) fn expect(&self, world: &mut World, expected: Option<&Value>) {
        let response = world.read_at_rest(&self.bucket, &self.name);
        let found = match response.map(Response::into_key_response) {
            Some(Ok(KeyResponse::Absent)) => Ok(None),
            Some(Ok(KeyResponse::Found(KeyContent::Crdt(crdt)))) => {
                Ok(Value::decode(&crdt.value).ok())
            }
            other => Err(other),
        };
        if found.as_ref().map(Option::as_ref) != Ok(expected) {
            let violation = format!("{self:?}: expected {expected:?}, but read {found:?}");
            world.violations.push(violation);
        }
    }
}
