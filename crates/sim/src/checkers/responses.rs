//! Rules for the responses to all clients:
//!
//! - A request gets one response, unless its node stops or its client leaves.
//! - The response is one that such a request can have.
//! - A response shows only content of the bucket's kind.
//! - If an operation adds something to a counter, set or map, and its client asks for the value,
//!   the response shows a value, unless the value may have expired.

use quorate_crdt::Operation;
use quorate_protocol::{
    Action, BucketKind, Change, KeyContent, KeyResponse, KeyWrite, Request, Response,
};

use crate::formats::plain;
use crate::world::World;
use crate::world::actors::{Checker, Observation};
use crate::world::rpc::{InFlightRequest, NodeResponse};

/// The shortest lifetime of a value, in microseconds. It counts from the time when a node gets the
/// request, although the write may have to wait for a read in all regions.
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
    let mut operations = change.operations.iter();
    operations.all(|bytes| Operation::decode(bytes).is_ok_and(|operation| only_adds(&operation)))
}

/// Whether the content is of the kind of its bucket. The names of buckets with counters, sets and
/// maps end with their kind. The bucket of the collections has the kind `redis`.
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

/// Whether a successful write can have this response about one of its keys. If the coordinator
/// could not store its own copy, the response lacks the values although the client asked for them.
fn can_respond(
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

/// Whether a request can have this response. `may_have_expired` says whether a value may have
/// expired since the node got the request.
fn is_possible(request: &Request, may_have_expired: bool, response: &Response) -> bool {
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
            let is_possible = |(key, response): (&KeyWrite, &KeyResponse)| {
                can_respond(
                    &key.action,
                    write.options.return_body,
                    may_have_expired,
                    response,
                ) && !matches!(response, KeyResponse::Found(c) if !has_right_kind(&key.bucket, c))
            };
            write.keys.len() == keys.len() && write.keys.iter().zip(keys).all(is_possible)
        }
        (Request::Write(write), Response::Lock(_)) => {
            matches!(write.keys[0].action, Action::Lock(_))
        }
        (Request::Describe, Response::Described(_))
        | (Request::List(_), Response::Listed(_))
        | (Request::Bucket(_), Response::Bucket(_))
        | (Request::Buckets, Response::Buckets(_))
        | (Request::Repair(_), Response::Repaired(_))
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
    let (i, caller, response) = (responded.node, responded.caller, &responded.response);
    let Some(pending) = request else {
        world.violations.push(format!(
            "node {i} answered request {caller}, which has its response already: {response:?}"
        ));
        return;
    };
    let inner = plain(response);
    let response = inner.as_ref().unwrap_or(response);
    let may_have_expired =
        world.now - pending.at >= LIFETIME_US_MIN || !world.fault_log.clocks_jumped.is_empty();
    if !is_possible(&pending.request, may_have_expired, response) {
        world.violations.push(format!(
            "node {i} answered {:?} from {} with {response:?} at {}",
            pending.request, pending.at, world.now
        ));
    }
}

/// Checks that nodes have responded to all requests. `of` selects one node.
fn check_all_responded(world: &mut World, of: Option<usize>) {
    for ((i, _), pending) in &world.requests.open {
        let is_running = world.cluster.running_epoch(*i) == Some(pending.epoch);
        if is_running && !pending.is_left && of.is_none_or(|of| of == *i) {
            world.violations.push(format!(
                "node {i} has not answered {:?} from {}",
                pending.request, pending.at
            ));
        }
    }
}
