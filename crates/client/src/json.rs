//! JSON values: typed reads, puts and read-modify-write updates.

use std::fmt;
use std::time::Duration;

use quorate_protocol::{BucketAction, Condition, Options, Quorum, Write};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::bucket::Bucket;
use crate::client::{deadline, remaining};
use crate::error::Error;
use crate::explain::ExplainOutput;
use crate::fencing::impl_write_request;
use crate::options::{get_options, metadata_options, ttl_options, write_options};
use crate::reads::{ExpectedKind, GetRequest, KeyRead, convert_entry};
use crate::requests::{RequestBuilder, impl_request};
use crate::value::Object;
use crate::writes::PutRequest;

/// The upper bound of the random backoff after the first conflict. It doubles with each attempt.
const BACKOFF_INITIAL: Duration = Duration::from_millis(5);
/// The backoff cap. It is long enough for a few dozen clients to make progress on one key.
const BACKOFF_MAX: Duration = Duration::from_millis(100);
/// A version id (dot) that matches no stored value, so `if_match` with it always fails.
const NO_DOT: &str = "none";

impl Bucket {
    /// Serializes a value as JSON and stores it, like [`put`](Self::put).
    pub fn put_json(
        &self,
        key: impl Into<String>,
        value: &(impl Serialize + ?Sized),
    ) -> PutRequest {
        self.put(key, "").json(value)
    }

    /// Reads and deserializes a JSON value. Resolves to `None` if the key does not exist.
    ///
    /// To get the context as well, use [`get`](Self::get) and [`Object::json`].
    ///
    /// # Errors
    ///
    /// [`Error::Siblings`] if the key has different siblings and no
    /// [resolver](GetJsonRequest::resolve) is set, or [`Error::Decode`] if a value is not a `T`.
    pub fn get_json<'a, T: DeserializeOwned>(
        &self,
        key: impl Into<String>,
    ) -> GetJsonRequest<'a, T> {
        GetJsonRequest {
            builder: self.read(key, ExpectedKind::Object),
            resolver: None,
        }
    }

    /// Updates a JSON value with an optimistic read-modify-write loop.
    ///
    /// The closure receives all siblings: none if the key is absent, usually one, and several after
    /// concurrent writes. Its result replaces them all, so it must merge them. It runs again after
    /// a conflict, and should have no side effects.
    ///
    /// The request resolves to `Ok` with whatever the closure returned last:
    ///
    /// | closure returns | effect |
    /// |---|---|
    /// | `value`, `Some(value)`, `Ok(value)`, `Ok(Some(value))` | stores `value` |
    /// | `None`, `Ok(None)`, `Err(error)` | leaves the key unchanged |
    ///
    /// `None` does not delete the key; use [`delete`](Self::delete) for that.
    ///
    /// Like a put, an update **replaces the key's TTL and metadata**. To keep the expiry time, set
    /// [`ttl_if_new`](UpdateJsonRequest::ttl_if_new).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(tags: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// use std::collections::BTreeSet;
    ///
    /// let update = tags.update_json("post-1", |siblings: Vec<BTreeSet<String>>| {
    ///     let mut merged: BTreeSet<String> = siblings.into_iter().flatten().collect();
    ///     merged.insert("rust".to_owned());
    ///     merged
    /// });
    /// println!("stored {:?}", update.await?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A fallible closure can use any error type. The outer `Result` carries request errors, and
    /// the inner one yours:
    ///
    /// ```no_run
    /// # async fn example(bids: quorate_client::Bucket) -> Result<(), Box<dyn std::error::Error>> {
    /// let update = bids.update_json("lot-7", |siblings: Vec<u32>| match siblings.iter().max() {
    ///     Some(&highest) if highest >= 120 => Err(format!("outbid at {highest}")),
    ///     _ => Ok(120),
    /// });
    /// let bid: u32 = update.await??;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Guarantees
    ///
    /// - A successful update is applied once.
    /// - The key's write owner serializes all updates while it is reachable. It is in the bucket's
    ///   home region, so updates from other regions take a cross-region round trip.
    /// - After a conflict, the next attempt reserves the key for at most 250 ms plus two
    ///   cross-region round trips, so that distant regions do not starve.
    ///
    /// Unless the bucket is [linearizable](crate::Consistency::Linearizable):
    ///
    /// - Without a majority of the primaries in the home region, the result is stored without a
    ///   condition. Concurrent updates then leave siblings for the next update to merge. Use a
    ///   [`counter`](Self::counter) if every increment must count.
    /// - If no primary is reachable, the closure receives only the values on fallback nodes,
    ///   usually none.
    /// - In both cases, the update fails instead in an `lww` bucket, with `pr` or `sloppy(false)`,
    ///   or if the closure receives and stores nothing.
    /// - A delete between the read and the write restarts the update, unless the key had siblings.
    ///   An update can survive a concurrent delete; store a marker value instead if that matters.
    ///
    /// # Errors
    ///
    /// Any read or write error. [`Error::Decode`] if a sibling is not a `T`, or
    /// [`Error::Contended`] if conflicts persist until the timeout; neither stores anything.
    pub fn update_json<'a, T, R: UpdateOutput<T>>(
        &self,
        key: impl Into<String>,
        update: impl FnMut(Vec<T>) -> R + Send + 'a,
    ) -> UpdateJsonRequest<'a, T, R> {
        UpdateJsonRequest {
            builder: self.put(key, "").builder,
            update: Box::new(update),
        }
    }
}

type Resolver<'a, T> = Box<dyn FnOnce(Vec<T>) -> T + Send + 'a>;

/// A read of a JSON value, created by [`Bucket::get_json`]. Await it to get an `Option<T>`.
#[must_use = "requests do nothing unless awaited"]
pub struct GetJsonRequest<'a, T> {
    builder: RequestBuilder<KeyRead>,
    resolver: Option<Resolver<'a, T>>,
}

impl<'a, T: DeserializeOwned> GetJsonRequest<'a, T> {
    /// Calls `merge` if the key has different siblings. The result is returned but not stored;
    /// [`Bucket::update_json`] stores it.
    pub fn resolve(mut self, merge: impl FnOnce(Vec<T>) -> T + Send + 'a) -> Self {
        self.builder.mark_set("resolve");
        self.resolver = Some(Box::new(merge));
        self
    }

    get_options!();

    async fn run(self) -> ExplainOutput<Option<T>> {
        let output = self
            .builder
            .send_read()
            .await
            .and_then(convert_entry::<Object>);
        output.and_then(|object| match (object, self.resolver) {
            (Some(object), Some(merge)) => object.resolve(merge).map(Some),
            (Some(object), None) => object.json().map(Some),
            (None, _) => Ok(None),
        })
    }
}

impl_request!(['a, T: DeserializeOwned + 'a] 'a, GetJsonRequest<'a, T> => Option<T>);

impl<T> fmt::Debug for GetJsonRequest<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("GetJsonRequest")
            .field(&self.builder)
            .finish()
    }
}

/// A return type for the closure of [`Bucket::update_json`]. This trait is sealed.
#[diagnostic::on_unimplemented(
    message = "invalid return type `{Self}` for an update closure over `Vec<{T}>`",
    note = "return `T`, `Option<T>`, `Result<T, E>` or `Result<Option<T>, E>`"
)]
pub trait UpdateOutput<T>: sealed::Sealed<T> {}

impl<T> UpdateOutput<T> for T {}
impl<T> UpdateOutput<T> for Option<T> {}
impl<T, E> UpdateOutput<T> for Result<T, E> {}
impl<T, E> UpdateOutput<T> for Result<Option<T>, E> {}

mod sealed {
    pub trait Sealed<T> {
        /// Returns the value to store, or `None` to leave the key unchanged.
        fn value_to_store(&self) -> Option<&T>;
    }
}

impl<T> sealed::Sealed<T> for T {
    fn value_to_store(&self) -> Option<&T> {
        Some(self)
    }
}

impl<T> sealed::Sealed<T> for Option<T> {
    fn value_to_store(&self) -> Option<&T> {
        self.as_ref()
    }
}

impl<T, E> sealed::Sealed<T> for Result<T, E> {
    fn value_to_store(&self) -> Option<&T> {
        self.as_ref().ok()
    }
}

impl<T, E> sealed::Sealed<T> for Result<Option<T>, E> {
    fn value_to_store(&self) -> Option<&T> {
        self.as_ref().ok()?.as_ref()
    }
}

/// A read-modify-write of a JSON value, created by [`Bucket::update_json`]. Await it to get the
/// closure's last result.
///
/// The timeout covers all attempts. With an `r` below a quorum, the update may miss a version and
/// leave a sibling. Like a put, it replaces the old TTL and metadata; [`ttl_if_new`] keeps the TTL.
/// `explain` and `return_fencing_token` describe its last request.
///
/// [`ttl_if_new`]: Self::ttl_if_new
#[must_use = "requests do nothing unless awaited"]
pub struct UpdateJsonRequest<'a, T, R = T> {
    /// The template for each put, with an empty value.
    builder: RequestBuilder<Write>,
    update: Box<dyn FnMut(Vec<T>) -> R + Send + 'a>,
}

impl<T, R> UpdateJsonRequest<'_, T, R> {
    write_options!();
    ttl_options!();
    metadata_options!();

    /// Returns a bucket handle whose requests time out at `deadline`.
    fn bucket(&self, deadline: Instant) -> Bucket {
        let client = self.builder.client.with_timeout(remaining(deadline));
        client.bucket(&self.builder.request.keys[0].bucket)
    }

    fn get(&self, deadline: Instant) -> GetRequest<Option<Object>> {
        let Write { keys, options } = &self.builder.request;
        self.bucket(deadline).get(&keys[0].key).options(Options {
            w: None,
            pw: None,
            dw: None,
            before_write: options.reservation.is_some(),
            ..*options
        })
    }

    fn put(&self, deadline: Instant) -> PutRequest {
        let mut builder = self.builder.clone();
        builder.timeout = remaining(deadline);
        PutRequest { builder }
    }
}

impl<T: Serialize + DeserializeOwned, R: UpdateOutput<T>> UpdateJsonRequest<'_, T, R> {
    async fn run(mut self) -> ExplainOutput<R> {
        if let Err(error) = self.builder.validate() {
            return ExplainOutput::unsent(Err(error));
        }
        let options = self.builder.request.options;
        let deadline = deadline(self.builder.timeout);
        let mut last = ExplainOutput::unsent(Ok(()));
        let result = match self.retry_on_conflict(deadline, None, &mut last).await {
            Err(error) if may_omit_condition(self.bucket(deadline), options, &error).await => {
                let pr = Some(Quorum::Count(0));
                self.builder.request.options = Options { pr, ..options };
                self.retry_on_conflict(deadline, Some(error), &mut last)
                    .await
            }
            result => result,
        };
        last.and_then(|()| result)
    }

    /// Runs the read-modify-write loop. `unavailable` is the error from an earlier attempt that
    /// reached too few primaries. `last` receives the explanation and fencing token of each
    /// request.
    async fn retry_on_conflict(
        &mut self,
        deadline: Instant,
        unavailable: Option<Error>,
        last: &mut ExplainOutput<()>,
    ) -> Result<R, Error> {
        let mut backoff = BACKOFF_INITIAL;
        loop {
            let get = Box::pin(self.get(deadline).run());
            let object = last.record(get.await)?;
            let siblings = object
                .as_ref()
                .map_or(Ok(Vec::new()), Object::decode_siblings)?;
            // Prefer the `Dots` condition, which detects a concurrent delete but requires a single
            // value. With siblings, fall back to `Unchanged`, which detects only new values.
            let condition = match object.as_ref().map(|object| &object.siblings[..]) {
                None => Condition::Absent,
                Some([one]) => Condition::Dots(vec![one.dot.clone()]),
                Some(_) => Condition::Unchanged,
            };
            let output = (self.update)(siblings);
            let put = self.put(deadline);
            let Some(value) = output.value_to_store() else {
                if self.builder.request.options.reservation.is_some() {
                    // Release the key reservation early by sending a put that always fails.
                    let _ = put.if_match(NO_DOT).await;
                }
                // If primaries were missing and no value was found, return the error, so that the
                // caller does not mistake an unreadable key for an absent one.
                return match unavailable {
                    Some(error) if object.is_none() => Err(error),
                    _ => Ok(output),
                };
            };
            let put = match unavailable {
                None => put.json(value).condition(condition),
                // A condition needs a majority. A concurrent update becomes a sibling.
                Some(_) => put.json(value).options(Options {
                    r: None,
                    pr: None,
                    ..self.builder.request.options
                }),
            };
            let put = Box::pin(put.context(object.map(|object| object.context)).run());
            match last.record(put.await) {
                Ok(_) => return Ok(output),
                Err(error) if error.is_condition_failed() => {}
                Err(error) => return Err(error),
            }
            if remaining(deadline) <= backoff {
                let key = self.builder.key().key.clone();
                return Err(Error::Contended { key });
            }
            // Add jitter, so that competing clients do not conflict again.
            tokio::time::sleep(backoff.mul_f64(rand::random())).await;
            backoff = (2 * backoff).min(BACKOFF_MAX);
            self.builder.request.options.reservation = Some(rand::random());
        }
    }
}

/// Returns whether an update may continue without a condition after this error. This is never
/// allowed in an `lww` bucket, where the update would overwrite a value that it has not seen.
async fn may_omit_condition(bucket: Bucket, options: Options, error: &Error) -> bool {
    use quorate_protocol::Rejection::Unavailable;

    let lacks_majority = matches!(
        error,
        Error::Rejected {
            rejection: Unavailable { .. },
            ..
        }
    );
    if !lacks_majority || options.pr.is_some() || options.sloppy == Some(false) {
        return false;
    }
    let description = bucket.manage(BucketAction::Show).await;
    description.is_ok_and(|bucket| bucket.has_siblings() && bucket.pr == "0")
}

impl_write_request!(
    ['a, T: Serialize + DeserializeOwned + Send + 'a, R: UpdateOutput<T> + Send + 'a] 'a,
    UpdateJsonRequest<'a, T, R> => R
);

impl<T, R> fmt::Debug for UpdateJsonRequest<'_, T, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("UpdateJsonRequest")
            .field(&self.builder)
            .finish()
    }
}
