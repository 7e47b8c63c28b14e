//! Builds requests and records, and takes answers about keys apart.

use bytes::Bytes;
use quorate_causal::{Actor, Dot, DotSet, Record};
use quorate_protocol::{
    Action, Answer, Condition, FoundValue, Get, KeyAnswer, KeyContent, KeyWrite, List, Options,
    Quorum, Request, TypedValue, Value, Write,
};

use super::BUCKET;

/// A value in the encoding that records contain.
pub(crate) fn payload(value: &str) -> Bytes {
    quorate_protocol::encode_value(&Value::new(value.to_owned()))
}

pub(crate) fn write_key(key: &str, action: Action) -> Request {
    Request::Write(Write::one(KeyWrite::new(BUCKET, key, action)))
}

pub(crate) fn put(key: &str, value: &str) -> Request {
    write_key(key, Action::put(Value::new(value.to_owned())))
}

pub(crate) fn delete(key: &str) -> Request {
    write_key(key, Action::Delete)
}

pub(crate) fn get(key: &str) -> Request {
    Request::Get(Get::new(BUCKET, key, Options::default()))
}

/// One write of all keys of these writes.
pub(crate) fn batch(writes: &[Request]) -> Request {
    let keys = writes.iter().flat_map(|request| match request {
        Request::Write(write) => write.keys.clone(),
        other => panic!("{other:?} is no write"),
    });
    Request::Write(Write {
        keys: keys.collect(),
        options: Options::default(),
    })
}

/// Adds options and other parts to a request.
pub(crate) trait With: Sized {
    /// Changes all keys of a write.
    fn with_keys(self, change: impl Fn(&mut KeyWrite)) -> Self;
    fn in_bucket(self, bucket: &str) -> Self;
    fn with(self, options: Options) -> Self;
    fn explained(self) -> Self;

    fn having_seen(self, context: &Bytes) -> Self {
        self.with_keys(|key| key.context = Some(context.clone()))
    }

    /// Makes a write replace nothing.
    fn keeping_all(self) -> Self {
        self.having_seen(&Bytes::new())
    }

    fn on_condition(self, condition: Condition) -> Self {
        self.with_keys(|key| key.condition = Some(condition.clone()))
    }
}

fn options(request: &mut Request) -> &mut Options {
    match request {
        Request::Write(Write { options, .. })
        | Request::Get(Get { options, .. })
        | Request::List(List { options, .. }) => options,
        other => panic!("{other:?} has no options"),
    }
}

impl With for Request {
    fn with_keys(mut self, change: impl Fn(&mut KeyWrite)) -> Self {
        match &mut self {
            Request::Write(write) => write.keys.iter_mut().for_each(change),
            other => panic!("{other:?} is no write"),
        }
        self
    }

    fn in_bucket(self, bucket: &str) -> Self {
        match self {
            Request::Get(get) => Request::Get(Get {
                bucket: bucket.to_owned(),
                ..get
            }),
            write => write.with_keys(|key| bucket.clone_into(&mut key.bucket)),
        }
    }

    fn with(mut self, with: Options) -> Self {
        *options(&mut self) = with;
        self
    }

    fn explained(mut self) -> Self {
        options(&mut self).explain = true;
        self
    }
}

pub(crate) fn r(count: u8) -> Options {
    Options {
        r: Some(Quorum::Count(count)),
        ..Options::default()
    }
}

pub(crate) fn w(count: u8) -> Options {
    Options {
        w: Some(Quorum::Count(count)),
        ..Options::default()
    }
}

/// The answer to a get of a key without a value.
pub(crate) fn absent() -> Answer {
    KeyAnswer::Absent.into()
}

/// The answer to a successful write that is no put, such as a delete.
pub(crate) fn changed() -> Answer {
    let context = Bytes::new();
    KeyAnswer::Written { context }.into()
}

/// Whether a write of one key has succeeded.
pub(crate) fn is_written(answer: &Answer) -> bool {
    matches!(answer, Answer::Keys(keys) if matches!(keys[..], [KeyAnswer::Written { .. }]))
}

/// The context of the value that a put has stored.
#[track_caller]
pub(crate) fn written(answer: Answer) -> Bytes {
    match answer.of_key() {
        Ok(KeyAnswer::Written { context }) if !context.is_empty() => context,
        other => panic!("{other:?}"),
    }
}

/// The values of a register in an answer, and their context.
#[track_caller]
pub(crate) fn found(answer: Answer) -> (Vec<FoundValue>, Bytes) {
    match answer.of_key() {
        Ok(KeyAnswer::Found(KeyContent::Values { siblings, context })) => (siblings, context),
        other => panic!("{other:?}"),
    }
}

/// The counter, set or map in an answer.
#[track_caller]
pub(crate) fn found_typed(answer: Answer) -> TypedValue {
    match answer.of_key() {
        Ok(KeyAnswer::Found(KeyContent::Typed(typed))) => typed,
        other => panic!("{other:?}"),
    }
}

/// A dot whose actor belongs to no node.
pub(crate) fn foreign(counter: u64) -> Dot {
    Dot {
        actor: Actor(99),
        counter,
    }
}

/// A record with these live values and these removed dots.
pub(crate) fn record_with(live: &[(Dot, &str)], removed: &[Dot]) -> Record {
    let live = live.iter().map(|(dot, value)| quorate_causal::Sibling {
        range: quorate_causal::DotRange::single(*dot),
        payload: payload(value),
        expiry: quorate_causal::Expiry::default(),
    });
    let removed: DotSet = removed.iter().copied().collect();
    Record::from_parts(live.collect(), removed)
}
