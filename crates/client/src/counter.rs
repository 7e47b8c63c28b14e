//! The handle for a counter, and additions with a bound.

use quorate_crdt::{Bound, Operation, Value};

use crate::crdt::{CrdtUpdate, CrdtUpdateRequest, without_value};
use crate::error::Error;
use crate::explain::ExplainOutput;
use crate::fencing::fenced;
use crate::requests::{CONTEXT, awaited};
use crate::value_path::{ValuePath, within};

/// A counter. If several clients add to it at the same time, every addition counts.
#[derive(Clone, Debug)]
pub struct Counter(pub(crate) ValuePath);

impl Counter {
    /// Adds to the counter. A negative number subtracts. If the outcome is unknown, the client
    /// sends an operation without a `ttl` again, and it counts once. Clones of the returned request
    /// count once together.
    ///
    /// The answer is the new number. [`min`](CrdtUpdateRequest::min)
    /// and [`max`](CrdtUpdateRequest::max)
    /// limit it.
    pub fn add(&self, by: i64) -> CrdtUpdateRequest<Increment> {
        let change = self.0.change(Operation::Increment(by));
        change.counting(self.clone(), by)
    }

    /// Adds 1.
    pub fn incr(&self) -> CrdtUpdateRequest<Increment> {
        self.add(1)
    }

    /// Subtracts 1.
    pub fn decr(&self) -> CrdtUpdateRequest<Increment> {
        self.add(-1)
    }

    /// The operation on the counter's key that applies this one to the counter.
    fn within(&self, operation: Operation) -> Operation {
        // If a field is invalid, the request has been refused already.
        within(self.0.fields().unwrap_or_default(), operation)
    }

    /// The counter's number in the value of its key.
    fn number(&self, value: Value) -> Result<i64, Error> {
        self.number_of(self.0.select(self.0.valid_fields()?, Some(value))?)
    }

    /// The counter's value. It is 0 if nothing was counted. Dropping the future leaves nothing
    /// behind.
    ///
    /// # Errors
    ///
    /// The errors of any read. [`Error::Decode`] if the bucket has another kind, or if the
    /// value exceeds 64 bits. [`Bucket::get_crdt`](crate::Bucket::get_crdt) returns any value.
    pub async fn get(&self) -> Result<i64, Error> {
        self.number_of(self.0.read().await?)
    }

    fn number_of(&self, value: Option<Value>) -> Result<i64, Error> {
        match value {
            Some(Value::Counter(total)) => {
                let small = i64::try_from(total);
                small.map_err(|_| self.0.unreadable(format!("{total} exceeds 64 bits")))
            }
            None => Ok(0),
            Some(other) => Err(self.0.not_a("counter", &other)),
        }
    }

    /// Resets the counter: removes the additions that a read quorum sees.
    pub fn delete(&self) -> CrdtUpdateRequest {
        self.0.delete()
    }
}

/// The answer to an addition is the new number of the counter, an `i64`. It may lack what others
/// have just added through other nodes.
///
/// In a linearizable bucket, it is the number right after this addition. If the answer is lost,
/// the request therefore fails with an unknown outcome. A clone with
/// [`retry`](CrdtUpdateRequest::retry) counts once, but may return a later number.
#[derive(Clone, Debug)]
pub struct Increment {
    counter: Counter,
    by: i64,
}

impl CrdtUpdateRequest<CrdtUpdate> {
    /// The same request, which returns the new number of this counter.
    fn counting(mut self, counter: Counter, by: i64) -> CrdtUpdateRequest<Increment> {
        self.0.request.options.return_body = true;
        self.0.forbid(CONTEXT, "an addition removes nothing");
        CrdtUpdateRequest(self.0, Increment { counter, by })
    }
}

impl CrdtUpdateRequest<Increment> {
    /// Adds only if the result is at least `min`. For example, `decr().min(0)` reserves an item
    /// that is in stock.
    ///
    /// Otherwise, nothing is counted, and the error is
    /// [`Refusal::ConditionFailed`](crate::Refusal::ConditionFailed). If all clients subtract with
    /// a minimum, the counter stays at `min` or more while the cluster is healthy.
    pub fn min(self, min: i64) -> Self {
        self.bound(Bound::Min(min))
    }

    /// Adds only if the result is at most `max`, in the same way as
    /// [`min`](CrdtUpdateRequest::min). An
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

    async fn run(self) -> ExplainOutput<i64> {
        let counter = self.1.counter.clone();
        let ExplainOutput {
            result,
            explanation,
            token,
        } = self.send().await;
        let result = match result {
            Ok(Some(shown)) => counter.number(shown.value),
            // Another client has deleted it.
            Ok(None) => counter.get().await.map_err(without_value),
            Err(error) => Err(error),
        };
        ExplainOutput {
            result,
            explanation,
            token,
        }
    }
}

awaited!(CrdtUpdateRequest<Increment> => i64);
fenced!(CrdtUpdateRequest<Increment> => i64);
