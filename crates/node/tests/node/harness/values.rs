//! Builds requests for counters, sets, maps, expiry times and Redis values. Builders without a key
//! parameter use [`KEY`].

use std::time::Duration;

use quorate_crdt::redis::{KeyCommand, Reply};
use quorate_crdt::{Bound, Operation, Value};
use quorate_protocol::{
    Action, BucketKind, Change, ExpirySpec, KeyContent, KeyResponse, Options, Request, Response,
};

use super::*;

// ---- Counters, sets and maps ----

pub(crate) fn change(operation: &Operation) -> Request {
    write_key(KEY, Action::change(operation.encode()))
}

pub(crate) fn increment(by: i64) -> Request {
    change(&Operation::Increment(by))
}

/// A UUIDv7 whose time is so far ahead that no test finds it too old.
pub(crate) fn uuid_v7(number: u64) -> String {
    format!("10000000-0000-7000-8000-{number:012x}")
}

/// An increment with an operation id. `retry` marks a retry.
pub(crate) fn increment_with_id(by: i64, id: &str, retry: bool) -> Request {
    change_with_id(&[Operation::Increment(by)], id, retry)
}

/// Several operations with one operation id.
pub(crate) fn change_with_id(operations: &[Operation], id: &str, retry: bool) -> Request {
    let change = Change {
        operations: operations.iter().map(Operation::encode).collect(),
        op_id: Some(id.to_owned()),
        retry,
        lifetime: None,
    };
    write_key(KEY, Action::Change(change))
}

pub(crate) fn remove_field(name: &str) -> Request {
    change(&Operation::Update {
        update: [].into(),
        remove: vec![name.parse().unwrap()],
    })
}

pub(crate) fn elements(add: &[&str], remove: &[&str]) -> Request {
    let texts = |texts: &[&str]| texts.iter().map(|t| (*t).to_owned()).collect();
    change(&Operation::Change {
        add: texts(add),
        remove: texts(remove),
    })
}

/// An operation that updates the given map fields.
pub(crate) fn fields<const N: usize>(changes: [(&str, Operation); N]) -> Operation {
    let update = changes.map(|(name, operation)| (name.parse().expect("a field"), operation));
    Operation::Update {
        update: update.into(),
        remove: Vec::new(),
    }
}

/// An increment that fails if the counter would become negative.
pub(crate) fn bounded(by: i64) -> Operation {
    let bound = Bound::Min(0);
    Operation::BoundedIncrement { by, bound }
}

/// What [`Cluster::value`] returns for a set.
pub(crate) fn set(elements: &[&str]) -> Option<Value> {
    let elements = elements.iter().map(|e| (*e).to_owned());
    Some(Value::Set(elements.collect()))
}

// ---- Expiry times ----

pub(crate) fn with_expiry(request: Request, expiry: ExpirySpec) -> Request {
    request.with_keys(|key| match &mut key.action {
        Action::Put(values) => {
            for new in values {
                new.lifetime = Some(expiry);
            }
        }
        Action::Change(change) => change.lifetime = Some(expiry),
        other => panic!("{other:?} stores nothing"),
    })
}

pub(crate) fn with_test_ttl(request: Request) -> Request {
    with_expiry(request, ExpirySpec::Ms(ms(TTL)))
}

pub(crate) fn expire(expiry: ExpirySpec) -> Request {
    write_key(KEY, Action::Expire(expiry))
}

/// Extends a value's expiry to at least `time` from now.
pub(crate) fn touch(time: Duration) -> Request {
    expire(ExpirySpec::MsAtLeast(ms(time)))
}

/// The expiry time of the value in a response. The outer `None` means that the key is absent.
pub(crate) fn expiry_in(response: &Response) -> Option<Option<u64>> {
    match response.clone().into_key_response() {
        Ok(KeyResponse::Found(KeyContent::Values { siblings, .. })) => Some(siblings[0].expires_ms),
        Ok(KeyResponse::Found(KeyContent::Crdt(crdt))) => Some(crdt.expires_ms),
        Ok(KeyResponse::Absent) => None,
        other => panic!("{other:?}"),
    }
}

// ---- Redis ----

/// Parses a Redis command, given without its key.
pub(crate) fn command(line: &str) -> Operation {
    Operation::Redis(KeyCommand::parse(line).unwrap())
}

pub(crate) fn run(key: &str, line: &str) -> Request {
    run_all(key, &[line])
}

/// Several commands in one write.
pub(crate) fn run_all(key: &str, lines: &[&str]) -> Request {
    let change = Change {
        operations: lines.iter().map(|line| command(line).encode()).collect(),
        ..Change::default()
    };
    write_key(key, Action::Change(change))
}

/// The bucket kinds that support overwriting a whole value.
pub(crate) const WHOLE_KINDS: [BucketKind; 3] =
    [BucketKind::MultiValue, BucketKind::Lww, BucketKind::Redis];

/// A put, or a Redis `SET`.
pub(crate) fn overwrite(
    kind: BucketKind,
    key: &str,
    value: &str,
    ttl: Option<Duration>,
) -> Request {
    match (kind, ttl) {
        (BucketKind::Redis, None) => run(key, &format!("SET {value}")),
        (BucketKind::Redis, Some(ttl)) => run(key, &format!("SET {value} PX {}", ms(ttl))),
        (_, None) => put(key, value),
        (_, Some(ttl)) => with_expiry(put(key, value), ExpirySpec::Ms(ms(ttl))),
    }
}

/// The options that a script's requests use while it holds a key reservation.
pub(crate) fn reserving(number: u32) -> Options {
    Options {
        before_write: true,
        reservation: Some(number),
        ..Options::default()
    }
}

/// The reply to the only command of a request.
#[track_caller]
pub(crate) fn reply_in(response: &Response) -> Reply {
    match response.clone().into_key_response() {
        Ok(KeyResponse::Replies(replies)) => {
            let mut replies = Reply::decode(&replies).unwrap();
            assert_eq!(replies.len(), 1, "{replies:?}");
            replies.remove(0)
        }
        other => panic!("{other:?}"),
    }
}

impl Cluster {
    /// The counter, set or map that a read at this node returns.
    #[track_caller]
    pub(crate) fn value(&mut self, at: usize) -> Option<Value> {
        let response = self.call(at, get(KEY));
        (response != absent()).then(|| Value::decode(&response.crdt().value).expect("a value"))
    }

    /// Reads [`KEY`] from this many replicas, and returns its expiry as [`expiry_in`] does.
    #[track_caller]
    pub(crate) fn expiry(&mut self, at: usize, replicas: u8) -> Option<Option<u64>> {
        expiry_in(&self.call(at, get(KEY).with(r(replicas))))
    }

    /// Runs a write to a bucket of any kind, which must succeed.
    #[track_caller]
    pub(crate) fn write(&mut self, at: usize, request: Request) {
        let response = self.call(at, request).into_key_response();
        let is_done = matches!(
            response,
            Ok(KeyResponse::Written { .. } | KeyResponse::Replies(_))
        );
        assert!(is_done, "{response:?}");
    }

    /// Runs a Redis command, and returns its reply.
    #[track_caller]
    pub(crate) fn redis(&mut self, at: usize, key: &str, line: &str) -> Reply {
        reply_in(&self.call(at, run(key, line)))
    }
}
