//! Changes of counters, sets and maps.

use std::time::Duration;

use bytes::Bytes;
use quorate_crdt::Operation;
use quorate_protocol::{Action, Change, KeyAnswer, Options, Write};

use crate::bucket::Bucket;
use crate::entry::{CrdtValue, Entry};
use crate::error::Error;
use crate::explain::ExplainOutput;
use crate::fencing::fenced;
use crate::requests::{RequestBuilder, TTL, awaited};
use crate::writes::{conditions, ttl, write_options};

/// An operation on a counter, set or map under construction: await it to send it.
///
/// Sends one request at a time. After an unknown outcome, the client resends an operation that only
/// adds to counters and has no [`ttl`](Self::ttl). It counts once. If the future is dropped before
/// it is ready, the operation may happen or not.
///
/// `R` says what the answer is: [`Increment`](crate::Increment) for an addition to a counter,
/// and else
/// [`CrdtUpdate`].
#[must_use = "a request is sent when it is awaited"]
#[derive(Clone, Debug)]
pub struct CrdtUpdateRequest<R = CrdtUpdate>(pub(crate) RequestBuilder<Write>, pub(crate) R);

/// The answer to an operation is `Option<CrdtValue>`: the new value, if the request asks for
/// it with
/// [`return_body`](CrdtUpdateRequest::return_body), and if there is one.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CrdtUpdate;

impl<R> CrdtUpdateRequest<R> {
    write_options!();
    conditions!();
    ttl!();

    /// Records that the operation is invalid.
    pub(crate) fn refuse(mut self, reason: String) -> Self {
        self.0.refuse(reason);
        self
    }

    /// Replaces the generated id by which a counter recognises the operation. If it may have been
    /// sent before under this id, also call [`retry`](CrdtUpdateRequest::retry). An
    /// operation without
    /// an increment refuses both.
    pub fn op_id(mut self, op_id: impl Into<String>) -> Self {
        self.0.give("op_id");
        self.change().op_id = Some(op_id.into());
        self
    }

    /// Says that the operation may have been carried out before. After an unknown outcome, send a
    /// clone of the same request with this flag, and the operation counts once.
    pub fn retry(mut self) -> Self {
        self.0.give("retry");
        self.change().again = true;
        self
    }

    /// Returns the value after the operation. Otherwise the answer has no value.
    pub fn return_body(mut self) -> Self {
        self.0.give("return_body");
        self.0.request.options.return_body = true;
        self
    }

    pub(crate) fn change(&mut self) -> &mut Change {
        match &mut self.0.key().action {
            Action::Change(change) => change,
            other => unreachable!("a change is {other:?}"),
        }
    }

    pub(crate) async fn send(mut self) -> ExplainOutput<Option<CrdtValue>> {
        let key = self.0.key().key.clone();
        let bucket = self.0.key().bucket.clone();
        let bucket = self.0.client.bucket(bucket);
        let (options, timeout) = (self.0.request.options, self.0.timeout);
        let explained = self.0.send_write().await;
        if options.return_body && matches!(explained.result, Ok(KeyAnswer::Written { .. })) {
            // The coordinator could not show its copy, for example because it is recovering.
            let shown = bucket
                .get_crdt(key)
                .options(Options {
                    r: options.r.or(options.w),
                    ..Options::default()
                })
                .timeout(timeout)
                .await;
            return explained.and_then(|_| shown.map_err(without_value));
        }
        explained.and_then(|answer| match answer {
            KeyAnswer::Found(content) => CrdtValue::try_from(Entry::new(key, content)?).map(Some),
            KeyAnswer::Absent | KeyAnswer::Written { .. } | KeyAnswer::Replies(_) => Ok(None),
        })
    }
}

/// The error of a successful operation whose new value cannot be read.
pub(crate) fn without_value(error: Error) -> Error {
    Error::UnexpectedResponse {
        node: "the node".to_owned(),
        what: format!("without the new value, and it cannot be read: {error}"),
        write: true,
    }
}

impl CrdtUpdateRequest<CrdtUpdate> {
    async fn run(self) -> ExplainOutput<Option<CrdtValue>> {
        self.send().await
    }
}

awaited!(CrdtUpdateRequest<CrdtUpdate> => Option<CrdtValue>);
fenced!(CrdtUpdateRequest<CrdtUpdate> => Option<CrdtValue>);

#[doc(hidden)]
impl Bucket {
    /// Applies an operation to a counter, set or map of any kind.
    ///
    /// An operation that adds to a counter gets an id, by which the counter recognises a retry.
    pub fn change(&self, key: impl Into<String>, operation: &Operation) -> CrdtUpdateRequest {
        let change = Change {
            operations: vec![operation.encode()],
            op_id: operation.counts().then(|| self.client.next_op_id()),
            ..Change::default()
        };
        let mut draft = self.write(key, Action::Change(change));
        if !operation.counts() {
            draft.forbid("op_id", "only increments have an id");
            draft.forbid("retry", "only increments have an id");
        }
        if *operation == Operation::Delete {
            draft.forbid(TTL, "a delete leaves no value");
        }
        CrdtUpdateRequest(draft, CrdtUpdate)
    }
}
