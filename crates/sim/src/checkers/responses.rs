//! Checks the responses to all clients:
//!
//! - Each request gets exactly one response, unless its node stops or its client disconnects.
//! - The response type is valid for the request.
//! - A response contains only content of the bucket's kind.
//! - An operation that adds to a counter, set or map returns a value if the client requested it,
//!   unless the value may have expired.

use quorate_crdt::Operation;
use quorate_protocol::{
    Action, BucketKind, Change, KeyContent, KeyResponse, KeyWrite, Request, Response,
};

use crate::formats::unwrap_response;
use crate::world::World;
use crate::world::actors::{Checker, Observation};
use crate::world::rpc::{InFlightRequest, NodeResponse};

/// The shortest TTL of any value, in microseconds. It starts when a node receives the request, even
/// if the write must first wait for a read in all regions.
const LIFETIME_US_MIN: u64 = 1_000_000;

/// Whether an operation adds something and removes nothing.
fn only_adds(operation: &Operation) -> bool {
    match operation {
        Operation::Increment(_) | Operation::BoundedIncrement { .. } | Operation::Assign(_) => true,
        Operation::Change { remove, .. } => remove.is_empty(),
        Operation::Update { update, remove } => remove.is_empty() && update.values().all(only_adds),
        Operation::Flag(is_on) => *is_on,
        Operation::Delete | Operation::Redis(_) => false,
    }
}

/// Whether a key certainly has a value after this change, unless the value has expired.
fn leaves_a_value(change: &Change) -> bool {
    change
        .operations
        .iter()
        .all(|bytes| Operation::decode(bytes).is_ok_and(|operation| only_adds(&operation)))
}

/// Whether the content matches its bucket's kind. CRDT bucket names end with their kind, and the
/// collections bucket has kind `redis`.
fn has_right_kind(bucket: &str, content: &KeyContent) -> bool {
    let mut kinds = BucketKind::ALL.into_iter().filter(|kind| kind.is_crdt());
    let kind = if bucket.ends_with("collections") {
        Some(BucketKind::Redis)
    } else {
        kinds.find(|kind| bucket.ends_with(kind.name()))
    };
    match content {
        KeyContent::Values { .. } => kind.is_none(),
        KeyContent::Crdt(crdt) => kind == Some(crdt.kind),
    }
}

/// Whether this per-key response is valid for a successful write. If the coordinator's local write
/// failed, the response omits the values even though the client requested them.
fn is_valid_key_response(
    action: &Action,
    return_body: bool,
    may_have_expired: bool,
    response: &KeyResponse,
) -> bool {
    match (action, response) {
        (Action::Change(_), KeyResponse::Replies(_)) => true,
        (_, KeyResponse::Replies(_)) => false,
        (Action::Put(_), KeyResponse::Written { context }) => !context.is_empty(),
        (_, KeyResponse::Written { context }) => context.is_empty(),
        (Action::Delete | Action::Lock(_), _) => false,
        (Action::Expire(_), KeyResponse::Absent) => true,
        (Action::Change(change), KeyResponse::Absent) => {
            return_body && (may_have_expired || !leaves_a_value(change))
        }
        (_, KeyResponse::Found(_) | KeyResponse::Absent) => return_body,
    }
}

/// Whether `response` is valid for `request`. `may_have_expired` is true if a value may have
/// expired since the node received the request.
fn is_valid_response(request: &Request, may_have_expired: bool, response: &Response) -> bool {
    match (request, response) {
        // Every running node knows its status.
        (Request::Status, _) => matches!(response, Response::Status(_)),
        (_, Response::Rejected(_) | Response::QuorumTimeout(_)) => true,
        (Request::Get(get), Response::Keys(keys)) => match &keys[..] {
            [KeyResponse::Found(content)] => has_right_kind(&get.bucket, content),
            [KeyResponse::Absent] => true,
            [KeyResponse::Replies(_)] => get.commands.is_some(),
            _ => false,
        },
        (Request::Write(write), Response::Keys(keys) | Response::FencedKeys { keys, .. }) => {
            let is_valid = |(key, response): (&KeyWrite, &KeyResponse)| {
                is_valid_key_response(
                    &key.action,
                    write.options.return_body,
                    may_have_expired,
                    response,
                ) && !matches!(response, KeyResponse::Found(c) if !has_right_kind(&key.bucket, c))
            };
            write.keys.len() == keys.len() && write.keys.iter().zip(keys).all(is_valid)
        }
        (Request::Write(write), Response::Lock(_)) => {
            matches!(write.keys[0].action, Action::Lock(_))
        }
        (Request::Describe, Response::Described(_))
        | (Request::List(_), Response::Listed(_))
        | (Request::Bucket(_), Response::Bucket(_))
        | (Request::Buckets, Response::Buckets(_) | Response::MergedBuckets { .. })
        | (Request::Repair(_), Response::Repaired(_))
        | (Request::Erase(_), Response::Erasure(_))
        | (Request::Layouts, Response::Layouts(_))
        | (Request::SetThrottle(_), Response::Throttle(_))
        | (Request::Apply(_), Response::Applied(_)) => true,
        _ => false,
    }
}

pub(crate) struct ResponseChecker;

impl Checker for ResponseChecker {
    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        match observation {
            Observation::Responded(responded, request) => check_response(world, responded, request),
            Observation::Drained(node) => check_all_responded(world, Some(node)),
            Observation::Quiescent => check_all_responded(world, None),
            _ => {}
        }
    }
}

/// Checks that a response is the first one for its request, and matches it.
fn check_response(world: &mut World, responded: &NodeResponse, request: Option<&InFlightRequest>) {
    let i = responded.node;
    let caller = responded.caller;
    let response = &responded.response;
    let Some(pending) = request else {
        world.violations.push(format!(
            "node {i} answered request {caller}, which has its response already: {response:?}"
        ));
        return;
    };
    let inner = unwrap_response(response);
    let response = inner.as_ref().unwrap_or(response);
    let may_have_expired =
        world.now - pending.at >= LIFETIME_US_MIN || !world.fault_log.clocks_jumped.is_empty();
    if !is_valid_response(&pending.request, may_have_expired, response) {
        world.violations.push(format!(
            "node {i} answered {:?} from {} with {response:?} at {}",
            pending.request, pending.at, world.now
        ));
    }
}

/// Checks that all nodes, or just `only_node`, have responded to every request.
fn check_all_responded(world: &mut World, only_node: Option<usize>) {
    for ((i, _), pending) in &world.requests.open {
        let is_running = world.cluster.running_epoch(*i) == Some(pending.epoch);
        if is_running && !pending.is_left && only_node.is_none_or(|node| node == *i) {
            world.violations.push(format!(
                "node {i} has not answered {:?} from {}",
                pending.request, pending.at
            ));
        }
    }
}
