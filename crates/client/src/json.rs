//! Values as JSON: a program stores and reads its own types.

use std::fmt;
use std::future::IntoFuture;
use std::time::Duration;

use quorate_protocol::{BucketAction, Condition};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::bucket::Bucket;
use crate::client::deadline;
use crate::entry::parse;
use crate::error::Error;
use crate::quorum::IntoQuorum;
use crate::reads::GetRequest;
use crate::refusal::Refusal;
use crate::requests::Pending;
use crate::ttl::Ttl;
use crate::value::Object;
use crate::writes::PutRequest;

/// The upper bound of the random pause before the second attempt of an update. It doubles with each
/// further attempt.
const PAUSE_FIRST: Duration = Duration::from_millis(5);
/// The maximum of that bound. It is long enough that a few dozen clients can update one key: each
/// finds a moment in which no other client writes.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// A text that is the dot of no value.
const NO_DOT: &str = "none";

impl Bucket {
    /// Stores a value as JSON, like [`Bucket::put`].
    pub fn put_json(
        &self,
        key: impl Into<String>,
        value: &(impl Serialize + ?Sized),
    ) -> PutRequest {
        self.put(key, "").json(value)
    }

    /// Reads a JSON value. `None` if the key has none.
    ///
    /// If the key has several different values, the result is [`Error::Siblings`], which holds
    /// them. [`GetJsonRequest::resolve`] merges them instead.
    pub fn get_json<'a, T>(&self, key: impl Into<String>) -> GetJsonRequest<'a, T> {
        GetJsonRequest {
            get: self.get(key),
            resolver: None,
        }
    }

    /// Reads the values of a key, merges them into one new value with `change`, and stores that as
    /// JSON in their place. Returns the stored value.
    ///
    /// `change` gets no value if the key is absent, and several if some were written at the same
    /// time. It must keep the content of every sibling, or that content is lost.
    ///
    /// If another write reaches the key first, nothing is stored, and `change` is called again with
    /// the new values. So the result of `change` must depend only on its argument, because the
    /// results of earlier calls are discarded.
    ///
    /// `change` can also return an `Option`. With `None`, nothing is stored. This changes a session
    /// only if it still exists:
    ///
    /// ```no_run
    /// # #[derive(serde::Serialize, serde::Deserialize)] struct Session { page: u32 }
    /// # async fn example(sessions: quorate_client::Bucket) -> Result<(), quorate_client::Error> {
    /// let update = sessions.update_json("ada", |siblings: Vec<Session>| {
    ///     siblings.into_iter().next().map(|session| Session { page: 2, ..session })
    /// });
    /// if update.await?.is_none() {
    ///     println!("ada has logged out");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// This adds to a set of texts:
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// use std::collections::BTreeSet;
    ///
    /// let languages = client.bucket("languages");
    /// let update = languages.update_json("ada", |siblings: Vec<BTreeSet<String>>| {
    ///     let mut all: BTreeSet<String> = siblings.into_iter().flatten().collect();
    ///     all.insert("en".to_owned());
    ///     all
    /// });
    /// println!("{:?}", update.await?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Guarantees
    ///
    /// - The change of a successful update is in the stored value once.
    /// - All updates of a key go through one node while that node can be reached. They then happen
    ///   one after the other, so `N` updates that add 1 to a number end at `N`. In a cluster of
    ///   several regions, that node is in the home region of the bucket's replica set, and each
    ///   update takes a round trip to it.
    /// - If another write came first, the next attempt takes a reservation at that node. Other
    ///   updates of the key then wait for it, for at most 250 ms and two round trips between the
    ///   regions. So a far region does not starve.
    /// - While nodes are down, partitioned or slow to answer, updates through two nodes can both
    ///   succeed. They leave siblings, which the next update merges. Two numbers cannot be merged
    ///   correctly: use a [`counter`](Bucket::counter) if every increment has to count.
    /// - If no primary of the key is in reach, `change` gets only the values that fallbacks have,
    ///   usually none. Its result becomes a sibling. The update fails instead in a bucket of kind
    ///   `lww`, if `pr` is set, or if `change` gets no value and returns `None`.
    /// - A delete that comes first makes the update start again, unless the key had siblings. If a
    ///   delete and an update happen at the same time, the updated value can stay. Store a value
    ///   such as `ended` instead of deleting if that matters.
    ///
    /// # Errors
    ///
    /// The errors of any read or write. [`Error::Decode`] if a value is not JSON of this type.
    /// [`Error::Contended`] if other writes came first until the timeout ended. Nothing was stored
    /// in these two cases.
    pub fn update_json<'a, T, R: UpdateOutput<T>>(
        &self,
        key: impl Into<String>,
        change: impl FnMut(Vec<T>) -> R + Send + 'a,
    ) -> UpdateJsonRequest<'a, T, R> {
        let key = key.into();
        UpdateJsonRequest {
            bucket: self.clone(),
            get: self.get(&key),
            put: self.put(key, ""),
            change: Box::new(change),
            timeout: None,
        }
    }
}

/// What the function of an [update](Bucket::update_json) returns: the new value, or an `Option` of
/// it.
pub trait UpdateOutput<T> {
    /// The value to store. `None` to store nothing.
    fn value(&self) -> Option<&T>;
}

impl<T> UpdateOutput<T> for T {
    fn value(&self) -> Option<&T> {
        Some(self)
    }
}

impl<T> UpdateOutput<T> for Option<T> {
    fn value(&self) -> Option<&T> {
        self.as_ref()
    }
}

macro_rules! quorums {
    ($part:ident: $($(#[$doc:meta])* $name:ident),*) => {$(
        $(#[$doc])*
        pub fn $name(mut self, quorum: impl IntoQuorum) -> Self {
            self.$part = self.$part.$name(quorum);
            self
        }
    )*};
}

type Resolver<'a, T> = Box<dyn FnOnce(Vec<T>) -> T + Send + 'a>;

/// A read of a JSON value under construction: await it to send it.
///
/// Sends one request at a time, like [`GetRequest`]. Dropping the future leaves nothing behind.
#[must_use = "a request is sent when it is awaited"]
pub struct GetJsonRequest<'a, T> {
    get: GetRequest,
    resolver: Option<Resolver<'a, T>>,
}

impl<'a, T> GetJsonRequest<'a, T> {
    quorums!(get:
        /// How many replicas must answer.
        r,
        /// How many of these must be primaries.
        pr
    );

    /// The timeout. The default is 5 seconds.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.get = self.get.timeout(timeout);
        self
    }

    /// Also sets the time to live of the value, as [`GetRequest::touch`] does.
    pub fn touch(mut self, ttl: Duration) -> Self {
        self.get = self.get.touch(ttl);
        self
    }

    /// Merges the values with this function if there are several. The function is called at most
    /// once. Its result is returned and not stored, unlike that of [`Bucket::update_json`].
    pub fn resolve(mut self, resolver: impl FnOnce(Vec<T>) -> T + Send + 'a) -> Self {
        self.get.give("resolve");
        self.resolver = Some(Box::new(resolver));
        self
    }
}

impl<T> fmt::Debug for GetJsonRequest<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("GetJsonRequest").field(&self.get).finish()
    }
}

impl<'a, T: DeserializeOwned + 'a> IntoFuture for GetJsonRequest<'a, T> {
    type Output = Result<Option<T>, Error>;
    type IntoFuture = Pending<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let Some(found) = self.get.await? else {
                return Ok(None);
            };
            let value = match (found.one(), self.resolver) {
                (Ok(value), _) => parse(found.key(), value)?,
                (Err(_), Some(resolver)) => resolver(parse_all(&found)?),
                (Err(siblings), None) => return Err(siblings),
            };
            Ok(Some(value))
        })
    }
}

/// An update of a JSON value under construction: await it to send it.
///
/// Sends one request at a time: a read and a write, and both again if another write came first. If
/// the future is dropped before it is ready, the last result of the closure may be stored or not.
#[must_use = "a request is sent when it is awaited"]
pub struct UpdateJsonRequest<'a, T, R = T> {
    bucket: Bucket,
    get: GetRequest,
    put: PutRequest,
    change: Box<dyn FnMut(Vec<T>) -> R + Send + 'a>,
    timeout: Option<Duration>,
}

impl<T, R> UpdateJsonRequest<'_, T, R> {
    quorums!(get:
        /// How many replicas must answer each read, including the one with which the write begins.
        /// With less than a quorum, an update may miss a value, and leave a sibling.
        r,
        /// How many of these must be primaries.
        pr
    );

    quorums!(put:
        /// How many replicas must acknowledge the write.
        w,
        /// How many of these must be primaries.
        pw,
        /// How many of these must have synced the write to disk.
        dw
    );

    /// How long the new value lives. The default is that of the bucket, even if the previous value
    /// had another one.
    pub fn ttl(mut self, ttl: impl Into<Ttl>) -> Self {
        self.put = self.put.ttl(ttl);
        self
    }

    /// How long the new value lives if the key has none. Otherwise, the new value has the expiry
    /// time of the old one.
    pub fn ttl_if_new(mut self, ttl: Duration) -> Self {
        self.put = self.put.ttl_if_new(ttl);
        self
    }

    /// The timeout of the whole update. The default is 5 seconds.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.get.give("the timeout of an update");
        self.timeout = Some(timeout);
        self
    }
}

impl<T: Serialize + DeserializeOwned, R: UpdateOutput<T>> UpdateJsonRequest<'_, T, R> {
    async fn run(mut self) -> Result<R, Error> {
        let deadline = deadline(self.timeout);
        match self.update(deadline, None).await {
            Err(error) if may_use_fallbacks(&self.bucket, &self.get, &error).await => {
                self.get = self.get.pr(0);
                self.update(deadline, Some(error)).await
            }
            result => result,
        }
    }

    /// Reads and writes until no other write comes first. `no_primary` is the error of an earlier
    /// attempt that found no primary.
    async fn update(&mut self, deadline: Instant, no_primary: Option<Error>) -> Result<R, Error> {
        let left = || deadline.saturating_duration_since(Instant::now());
        let (mut pause, mut reservation) = (PAUSE_FIRST, None);
        loop {
            let get = self.get.clone().reserving(reservation);
            let found = get.timeout(left()).await?;
            let siblings = found.as_ref().map_or(Ok(Vec::new()), parse_all)?;
            // `Unchanged` rejects a write only if there is a new value, so it does not detect a
            // delete. `Dots` does, but it requires a single value.
            let condition = match found.as_ref().map(|found| &found.siblings[..]) {
                None => Condition::Absent,
                Some([one]) => Condition::Dots(vec![one.dot.clone()]),
                Some(_) => Condition::Unchanged,
            };
            let changed = (self.change)(siblings);
            let put = self.put.clone().releasing(reservation).timeout(left());
            let Some(value) = changed.value() else {
                if reservation.is_some() {
                    // This put always fails, and ends the reservation before its timeout.
                    let _ = put.if_match(NO_DOT).await;
                }
                // The program must not take an unknown value for an absent one.
                return no_primary
                    .filter(|_| found.is_none())
                    .map_or(Ok(changed), Err);
            };
            let put = put.json(value);
            let put = put.read_quorums_of(self.get.request()).condition(condition);
            match put.context(found.map(|found| found.context)).await {
                Ok(_) => return Ok(changed),
                Err(error) if error.refusal() == Some(Refusal::ConditionFailed) => {}
                Err(error) => return Err(error),
            }
            if left() <= pause {
                return Err(Error::Contended {
                    key: self.get.request().key.clone(),
                });
            }
            // The pause is random, because clients that retry in step would collide again.
            tokio::time::sleep(pause.mul_f64(rand::random())).await;
            pause = (2 * pause).min(PAUSE_MAX);
            reservation = Some(rand::random());
        }
    }
}

/// Whether an update goes on with fallbacks alone after this error. In a bucket of kind `lww`, its
/// result would replace the value that it could not read.
async fn may_use_fallbacks(bucket: &Bucket, get: &GetRequest, error: &Error) -> bool {
    use quorate_protocol::Refusal::Unavailable;

    let lacks_primary = matches!(
        error,
        Error::Refused {
            refusal: Unavailable { answered: 0, .. },
            ..
        }
    );
    if !lacks_primary || get.request().options.pr.is_some() {
        return false;
    }
    let shown = bucket.manage(BucketAction::Show).await;
    shown.is_ok_and(|shown| shown.has_siblings() && shown.pr == "0")
}

impl<T, R> fmt::Debug for UpdateJsonRequest<'_, T, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("UpdateJsonRequest").field(&self.put).finish()
    }
}

impl<'a, T, R> IntoFuture for UpdateJsonRequest<'a, T, R>
where
    T: Serialize + DeserializeOwned + Send + 'a,
    R: UpdateOutput<T> + Send + 'a,
{
    type Output = Result<R, Error>;
    type IntoFuture = Pending<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

fn parse_all<T: DeserializeOwned>(found: &Object) -> Result<Vec<T>, Error> {
    let siblings = found.siblings.iter();
    siblings
        .map(|sibling| parse(found.key(), &sibling.value))
        .collect()
}
