//! Changes of counters, sets and maps.

use std::time::Duration;

use bytes::Bytes;
use quorate_crdt::{Bound, Operation};
use quorate_protocol::{Action, Change, KeyAnswer, Options, Write};

use crate::error::Error;
use crate::explain::Explained;
use crate::handles::Counter;
use crate::listing::Entry;
use crate::reads::Shown;
use crate::requests::{CONTEXT, Draft, awaited};
use crate::writes::{conditions, ttl, write_options};

/// An operation on a counter, set or map under construction: await it to send it.
///
/// Sends one request at a time. After an unknown outcome, the client resends an operation that only
/// adds to counters and has no [`ttl`](Self::ttl). It counts once. If the future is dropped before
/// it is ready, the operation may happen or not.
///
/// `R` says what the answer is: [`Counted`] for an addition to a counter, and else [`Changed`].
#[must_use = "a request is sent when it is awaited"]
#[derive(Clone, Debug)]
pub struct ChangeRequest<R = Changed>(pub(crate) Draft<Write>, pub(crate) R);

/// The answer to an operation is `Option<Shown>`: the new value, if the request asks for it with
/// [`return_body`](ChangeRequest::return_body), and if there is one.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Changed;

/// The answer to an addition is the new number of the counter, an `i64`. It may lack what others
/// have just added through other nodes.
#[derive(Clone, Debug)]
pub struct Counted {
    counter: Counter,
    by: i64,
}

impl<R> ChangeRequest<R> {
    write_options!();
    conditions!();
    ttl!();

    /// Records that the operation is invalid.
    pub(crate) fn refuse(mut self, reason: String) -> Self {
        self.0.refuse(reason);
        self
    }

    /// Replaces the generated id by which a counter recognises the operation. If it may have been
    /// sent before under this id, also call [`again`](ChangeRequest::again). An operation without
    /// an increment refuses both.
    pub fn op_id(mut self, op_id: impl Into<String>) -> Self {
        self.0.give("op_id");
        self.change().op_id = Some(op_id.into());
        self
    }

    /// Says that the operation may have been carried out before. After an unknown outcome, send a
    /// clone of the same request with this flag, and the operation counts once.
    pub fn again(mut self) -> Self {
        self.0.give("again");
        self.change().again = true;
        self
    }

    /// Returns the value after the operation. Otherwise the answer has no value.
    pub fn return_body(mut self) -> Self {
        self.0.give("return_body");
        self.0.request.options.return_body = true;
        self
    }

    fn change(&mut self) -> &mut Change {
        match &mut self.0.key().action {
            Action::Change(change) => change,
            other => unreachable!("a change is {other:?}"),
        }
    }

    async fn send(mut self) -> Explained<Option<Shown>> {
        let key = self.0.key().key.clone();
        let bucket = self.0.key().bucket.clone();
        let bucket = self.0.client.bucket(bucket);
        let (options, timeout) = (self.0.request.options, self.0.timeout);
        let explained = self.0.send_write().await;
        if options.return_body && matches!(explained.result, Ok(KeyAnswer::Written { .. })) {
            // The coordinator could not show its copy, for example because it is recovering.
            let shown = bucket
                .show(key)
                .options(Options {
                    r: options.r.or(options.w),
                    ..Options::default()
                })
                .timeout(timeout)
                .await;
            return explained.and_then(|_| shown.map_err(without_value));
        }
        explained.and_then(|answer| match answer {
            KeyAnswer::Found(content) => Shown::try_from(Entry::new(key, content)?).map(Some),
            KeyAnswer::Absent | KeyAnswer::Written { .. } | KeyAnswer::Replies(_) => Ok(None),
        })
    }
}

/// The error of a successful operation whose new value cannot be read.
fn without_value(error: Error) -> Error {
    Error::Unexpected {
        node: "the node".to_owned(),
        what: format!("without the new value, and it cannot be read: {error}"),
        write: true,
    }
}

impl ChangeRequest<Changed> {
    /// The same request, which returns the new number of this counter.
    pub(crate) fn counting(mut self, counter: Counter, by: i64) -> ChangeRequest<Counted> {
        self.0.request.options.return_body = true;
        self.0.forbid(CONTEXT, "an addition removes nothing");
        ChangeRequest(self.0, Counted { counter, by })
    }

    async fn run(self) -> Explained<Option<Shown>> {
        self.send().await
    }
}

impl ChangeRequest<Counted> {
    /// Adds only if the result is at least `min`. For example, `decr().min(0)` reserves an item
    /// that is in stock.
    ///
    /// Otherwise, nothing is counted, and the error is
    /// [`Refusal::ConditionFailed`](crate::Refusal::ConditionFailed). If all clients subtract with
    /// a minimum, the counter stays at `min` or more while the cluster is healthy.
    pub fn min(self, min: i64) -> Self {
        self.bound(Bound::Min(min))
    }

    /// Adds only if the result is at most `max`, in the same way as [`min`](ChangeRequest::min). An
    /// addition has one bound, and is refused if it has two.
    ///
    /// This allows an address 5 requests a minute:
    ///
    /// ```no_run
    /// # async fn example(requests: quorate_client::Bucket) -> Result<(), quorate_client::Error> {
    /// use quorate_client::Refusal;
    /// use std::time::Duration;
    ///
    /// let count = requests.counter("192.0.2.7").incr().max(5);
    /// match count.ttl_if_new(Duration::from_secs(60)).await {
    ///     Ok(count) => println!("request {count} of 5"),
    ///     Err(error) if error.refusal() == Some(Refusal::ConditionFailed) => {
    ///         println!("too many requests");
    ///     }
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn max(self, max: i64) -> Self {
        self.bound(Bound::Max(max))
    }

    fn bound(mut self, bound: Bound) -> Self {
        self.0.give("a bound");
        let by = self.1.by;
        let operation = Operation::BoundedIncrement { by, bound };
        let operation = self.1.counter.within(operation);
        self.change().operations = vec![operation.encode()];
        self
    }

    async fn run(self) -> Explained<i64> {
        let counter = self.1.counter.clone();
        let Explained {
            result,
            explanation,
        } = self.send().await;
        let result = match result {
            Ok(Some(shown)) => counter.number(shown.value),
            // Another client has deleted it.
            Ok(None) => counter.get().await.map_err(without_value),
            Err(error) => Err(error),
        };
        Explained {
            result,
            explanation,
        }
    }
}

awaited!(ChangeRequest<Changed> => Option<Shown>);
awaited!(ChangeRequest<Counted> => i64);
