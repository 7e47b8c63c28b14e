//! Counters and bounded increments.

use quorate_crdt::{Bound, Operation, Value};
use quorate_protocol::{BucketKind, Write};

use crate::client::{deadline, remaining};
use crate::crdt::{CrdtUpdateRequest, read_back_options, wrap_read_back_error};
use crate::explain::ExplainOutput;
use crate::fencing::impl_write_request;
use crate::options::{condition_options, idempotency_options, ttl_options, write_options};
use crate::reads::GetRequest;
use crate::requests::RequestBuilder;
use crate::value_path::{ValuePath, type_mismatch, wrap_in_fields};

/// A handle to a counter CRDT, which merges concurrent increments without losing any.
///
/// Created by [`Bucket::counter`](crate::Bucket::counter) or [`Map::counter`](crate::Map::counter).
/// See the [example](crate#a-counter).
#[must_use = "handles do nothing unless used"]
#[derive(Clone, Debug)]
pub struct Counter(pub(crate) ValuePath);

impl Counter {
    /// Adds `by`, which may be negative. Resolves to the new value.
    #[doc(alias("incr_by", "decr_by"))]
    pub fn add(&self, by: i64) -> IncrementRequest {
        IncrementRequest {
            builder: self.0.change(Operation::Increment(by)).builder,
            counter: self.clone(),
            by,
        }
    }

    /// Adds 1. Resolves to the new value.
    #[doc(alias = "increment")]
    pub fn incr(&self) -> IncrementRequest {
        self.add(1)
    }

    /// Subtracts 1. Resolves to the new value.
    #[doc(alias = "decrement")]
    pub fn decr(&self) -> IncrementRequest {
        self.add(-1)
    }

    /// Reads the value, which is 0 if the counter does not exist.
    ///
    /// Fails with [`Error::Decode`](crate::Error::Decode) if concurrent increments have overflowed
    /// an `i64`. [`Bucket::get_crdt`](crate::Bucket::get_crdt) returns such a value as a string.
    pub fn get(&self) -> GetRequest<i64> {
        self.0.get(BucketKind::Counter, decode_counter)
    }

    /// Resets the counter by removing the increments that a read quorum returns. Concurrent
    /// increments survive.
    #[doc(alias = "reset")]
    pub fn delete(&self) -> CrdtUpdateRequest {
        self.0.delete()
    }
}

fn decode_counter(value: Option<Value>) -> Result<i64, String> {
    match value {
        Some(Value::Counter(total)) => {
            i64::try_from(total).map_err(|_| format!("counter value {total} exceeds 64 bits"))
        }
        Some(other) => Err(type_mismatch("counter", &other)),
        None => Ok(0),
    }
}

/// An increment of a [`Counter`]. Await it to get the new value as an `i64`.
///
/// The value may lack concurrent increments through other nodes, so it is not a unique sequence
/// number unless the bucket is linearizable.
///
/// # Retries
///
/// Each request has an operation id, which its clones share, so a retried increment is applied only
/// once. After an unknown outcome, the client retries until the timeout, unless the increment has a
/// [`ttl`](Self::ttl). If the outcome remains unknown, send a clone with
/// [`as_retry`](Self::as_retry). Retrying with a new request could apply the increment twice. After
/// a node failure, so could a clone without `as_retry`.
///
/// If a node rejects the id as expired because the client's clock is behind, the client resends the
/// increment with a new id, unless an earlier attempt may have been applied.
///
/// In a linearizable bucket, a lost response always yields an unknown outcome, because a retry may
/// return a later value.
#[must_use = "requests do nothing unless awaited"]
#[derive(Clone, Debug)]
pub struct IncrementRequest {
    pub(crate) builder: RequestBuilder<Write>,
    counter: Counter,
    by: i64,
}

impl IncrementRequest {
    /// Applies the increment only if the result is at least `min`. For example, `decr().min(0)`
    /// reserves an item that is in stock.
    ///
    /// This is a [conditional write](crate#conditional-writes): if the bound would be violated,
    /// nothing changes and [`Error::is_condition_failed`](crate::Error::is_condition_failed) is
    /// true. A request accepts either `min` or `max`: use `min` to subtract, and `max` to add.
    ///
    /// A request with an unknown outcome can take the counter beyond the bound, unless the
    /// bucket is [linearizable](crate::Consistency::Linearizable).
    pub fn min(self, min: i64) -> Self {
        self.with_bound(Bound::Min(min))
    }

    /// Applies the increment only if the result is at most `max`. See [`min`](Self::min).
    ///
    /// This rate limiter allows five requests per minute:
    ///
    /// ```no_run
    /// # async fn example(requests: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// use std::time::Duration;
    ///
    /// let increment = requests.counter("192.0.2.7").incr().max(5);
    /// match increment.ttl_if_new(Duration::from_secs(60)).await {
    ///     Ok(count) => println!("request {count} of 5"),
    ///     Err(error) if error.is_condition_failed() => println!("too many requests"),
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn max(self, max: i64) -> Self {
        self.with_bound(Bound::Max(max))
    }

    write_options!();
    condition_options!();
    ttl_options!();
    idempotency_options!();

    fn with_bound(mut self, bound: Bound) -> Self {
        self.builder.mark_set("bound (min or max)");
        // If a field name is invalid, the request is already marked invalid, so ignore the error.
        let fields = self.counter.0.fields().unwrap_or_default();
        let operation = wrap_in_fields(fields, Operation::BoundedIncrement { by: self.by, bound });
        self.builder.change().operations = vec![operation.encode()];
        self
    }

    async fn run(self) -> ExplainOutput<i64> {
        let builder = self.builder;
        let counter = self.counter;
        let options = builder.request.options;
        let deadline = deadline(builder.timeout);
        let output = CrdtUpdateRequest { builder }.return_body().run().await;
        if matches!(output.result, Ok(None)) {
            // The write returned no value because another client deleted the counter, so read the
            // current total.
            let read = counter.get().options(read_back_options(options));
            let total = read.timeout(remaining(deadline)).await;
            return output.and_then(|_| total.map_err(wrap_read_back_error));
        }
        output.and_then(|crdt| {
            counter
                .0
                .decode(crdt, decode_counter)
                .map_err(wrap_read_back_error)
        })
    }
}

impl_write_request!(IncrementRequest => i64);
