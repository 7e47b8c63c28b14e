//! How requests reach nodes, and rules for the answers. They hold for all clients:
//!
//! - A request gets one answer, unless its node stops or its client leaves.
//! - The answer is one that such a request can have.
//! - An answer shows only content of the bucket's kind.
//! - If an operation adds something to a counter, set or map, and its client asks for the value,
//!   the answer shows a value, unless the value may have expired.

use quorate_crdt::Operation;
use quorate_protocol::{Action, BucketKind, Change, KeyWrite};

use super::*;

/// The shortest lifetime of a value, in microseconds. It counts from the time when a node gets the
/// request, although the write may have to wait for a read in all regions.
const LIFETIME_US_MIN: u64 = 1_000_000;

/// A request that a node has not answered yet.
pub(super) struct OpenRequest {
    /// The node's epoch when it got the request.
    epoch: u64,
    at: u64,
    request: Request,
    /// Whether the client is gone, so that the node need not answer.
    is_left: bool,
}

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

/// Whether a successful write can have this answer about one of its keys. If the coordinator could
/// not store its own copy, the answer lacks the values although the client asked for them.
fn can_answer(
    action: &Action,
    return_body: bool,
    may_have_expired: bool,
    answer: &KeyAnswer,
) -> bool {
    match (action, answer) {
        (Action::Change(_), KeyAnswer::Replies(_)) => true,
        (_, KeyAnswer::Replies(_)) => false,
        (Action::Put(_), KeyAnswer::Written { context }) => !context.is_empty(),
        (_, KeyAnswer::Written { context }) => context.is_empty(),
        (Action::Delete | Action::Lock(_), _) => false,
        (Action::Expire(_), KeyAnswer::Absent) => true,
        (Action::Change(change), KeyAnswer::Absent) => {
            return_body && (may_have_expired || !leaves_a_value(change))
        }
        (_, KeyAnswer::Found(_) | KeyAnswer::Absent) => return_body,
    }
}

/// Whether a request can have this answer. `may_have_expired` says whether a value may have expired
/// since the node got the request.
fn is_possible(request: &Request, may_have_expired: bool, answer: &Answer) -> bool {
    match (request, answer) {
        // Every running node knows its status.
        (Request::Status, _) => matches!(answer, Answer::Status(_)),
        (_, Answer::Refused(_) | Answer::QuorumTimeout(_)) => true,
        (Request::Get(get), Answer::Keys(keys)) => match &keys[..] {
            [KeyAnswer::Found(content)] => has_right_kind(&get.bucket, content),
            [KeyAnswer::Absent] => true,
            [KeyAnswer::Replies(_)] => get.commands.is_some(),
            _ => false,
        },
        (Request::Write(write), Answer::Keys(keys) | Answer::FencedKeys { keys, .. }) => {
            let is_possible = |(key, answer): (&KeyWrite, &KeyAnswer)| {
                can_answer(
                    &key.action,
                    write.options.return_body,
                    may_have_expired,
                    answer,
                ) && !matches!(answer, KeyAnswer::Found(c) if !has_right_kind(&key.bucket, c))
            };
            write.keys.len() == keys.len() && write.keys.iter().zip(keys).all(is_possible)
        }
        (Request::Write(write), Answer::Lock(_)) => matches!(write.keys[0].action, Action::Lock(_)),
        (Request::Describe, Answer::Described(_))
        | (Request::List(_), Answer::Listed(_))
        | (Request::Bucket(_), Answer::Bucket(_))
        | (Request::Buckets, Answer::Buckets(_))
        | (Request::Repair(_), Answer::Repaired(_))
        | (Request::Layouts, Answer::Layouts(_))
        | (Request::SetThrottle(_), Answer::Throttle(_))
        | (Request::Apply(_), Answer::Applied(_)) => true,
        _ => false,
    }
}

impl World {
    /// Sends a request to a node. The request is lost if the node has stopped before it arrives.
    pub(super) fn send_request(
        &mut self,
        delay: u64,
        node: usize,
        caller: Caller,
        header: Header,
        request: Request,
    ) {
        let ask = Event::Ask {
            node,
            epoch: self.hosts[node].epoch,
            caller,
            header,
            request: Box::new(request),
        };
        self.schedule(delay, ask);
    }

    /// Sends a request of the simulator itself. Returns the number under which its answer is kept.
    pub(super) fn send_own_request(&mut self, delay: u64, node: usize, request: Request) -> u64 {
        let caller = OWN_CALLERS + self.sequence;
        self.send_request(delay, node, Caller(caller), Header::default(), request);
        caller
    }

    /// Gives a request to a node.
    pub(super) fn ask_node(&mut self, i: usize, caller: Caller, header: Header, request: Request) {
        if let Request::Notify(notify) = request {
            let now = self.elapsed();
            self.hosts[i].backlogs.ask(now, caller.0, notify.action);
            return self.answer_notify_requests(i);
        }
        let asked = OpenRequest {
            epoch: self.hosts[i].epoch,
            at: self.now,
            request: request.clone(),
            is_left: false,
        };
        self.asked.insert((i, caller.0), asked);
        self.admit(i, caller, header, request);
    }

    /// Tells a node that the client of a request is gone.
    pub(super) fn leave(&mut self, i: usize, epoch: u64, caller: Caller) {
        if self.running_epoch(i) == Some(epoch) {
            *self.counts.entry("client left").or_default() += 1;
            if let Some(asked) = self.asked.get_mut(&(i, caller.0)) {
                asked.is_left = true;
            }
            if let Some(capacity) = self.capacities.get_mut(i) {
                capacity.finish(self.now, caller, None);
            }
            self.input(i, Input::ClientsGone([caller].into()));
        }
    }

    /// Checks an answer of a node. Returns when the node got the request, if that was a write.
    pub(super) fn check_answer(&mut self, i: usize, caller: u64, answer: &Answer) -> Option<u64> {
        let Some(asked) = self.asked.remove(&(i, caller)) else {
            self.violations.push(format!(
                "node {i} answered request {caller}, which has its answer already: {answer:?}"
            ));
            return None;
        };
        let inner = plain(answer);
        let answer = inner.as_ref().unwrap_or(answer);
        let may_have_expired =
            self.now - asked.at >= LIFETIME_US_MIN || !self.clocks_jumped.is_empty();
        if !is_possible(&asked.request, may_have_expired, answer) {
            self.violations.push(format!(
                "node {i} answered {:?} from {} with {answer:?} at {}",
                asked.request, asked.at, self.now
            ));
        }
        if let Answer::Status(status) = answer {
            self.check_status(i, status);
        }
        asked.request.is_write().then_some(asked.at)
    }

    /// Checks that nodes have answered all requests. `of` selects one node.
    pub(super) fn check_all_answered(&mut self, of: Option<usize>) {
        for ((i, _), asked) in &self.asked {
            let is_running = self.running_epoch(*i) == Some(asked.epoch);
            if is_running && !asked.is_left && of.is_none_or(|of| of == *i) {
                self.violations.push(format!(
                    "node {i} has not answered {:?} from {}",
                    asked.request, asked.at
                ));
            }
        }
    }
}

/// The answer inside this one, without its explanation and session state. `None` if it has neither.
pub(super) fn plain(answer: &Answer) -> Option<Answer> {
    let inner = match answer {
        Answer::Explained(explained) => explained.answer(),
        Answer::InSession(told) => told.clone().open().map(|(answer, _)| answer),
        _ => return None,
    };
    let inner = inner.ok()?;
    Some(plain(&inner).unwrap_or(inner))
}
