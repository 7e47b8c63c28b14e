//! Reads by key.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use quorate_protocol::{
    Action, BucketAction, BucketKind, ExpirySpec, Get, KeyResponse, KeyWrite, Options, Request,
    Write,
};
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;

use crate::bucket::Bucket;
use crate::client::{deadline, remaining};
use crate::entry::{CrdtValue, Entry, FOUND_CRDT, FOUND_OBJECT, decode_error};
use crate::error::Error;
use crate::explain::ExplainOutput;
use crate::options::get_options;
use crate::requests::{BoxFuture, RequestBuilder, impl_request, unexpected_response};
use crate::ttl::{RemainingTtl, millis};
use crate::value::Object;

/// The maximum number of concurrent reads per [`Bucket::get_all`].
const GET_ALL_CONCURRENCY: usize = 64;

impl Bucket {
    /// Reads a key. Resolves to `None` if it does not exist.
    ///
    /// Read CRDTs through the [`counter`](Self::counter), [`set`](Self::set) and
    /// [`map`](Self::map) handles instead.
    ///
    /// ```no_run
    /// # async fn example(users: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// if let Some(object) = users.get("ada").r(1).await? {
    ///     println!("{}", object.text()?);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn get(&self, key: impl Into<String>) -> GetRequest<Option<Object>> {
        GetRequest::new(self.read(key, ExpectedKind::Object), convert_entry)
    }

    /// Reads a counter, set or map with its context and expiry time. Resolves to `None` if the key
    /// does not exist.
    pub fn get_crdt(&self, key: impl Into<String>) -> GetRequest<Option<CrdtValue>> {
        GetRequest::new(self.read(key, ExpectedKind::AnyCrdt), convert_entry)
    }

    /// Reads a key from a bucket of any kind. Resolves to `None` if it does not exist.
    pub fn get_entry(&self, key: impl Into<String>) -> GetRequest<Option<Entry>> {
        GetRequest::new(self.read(key, ExpectedKind::Any), Ok)
    }

    /// Reads how long a key has left by the cluster's clock, in a bucket of any kind. Returns
    /// `None` if the key does not exist. A key with siblings lives as long as any of them.
    ///
    /// # Errors
    ///
    /// Any request error.
    pub async fn ttl(&self, key: impl Into<String>) -> Result<Option<RemainingTtl>, Error> {
        let Some(entry) = self.get_entry(key).await? else {
            return Ok(None);
        };
        let Some(expires_ms) = entry.expires_ms() else {
            return Ok(Some(RemainingTtl::Unlimited));
        };
        let left_ms = expires_ms.saturating_sub(self.client.cluster_time_ms().await?);
        Ok(Some(RemainingTtl::Limited(Duration::from_millis(left_ms))))
    }

    /// Reads several keys concurrently. Resolves to a `BTreeMap<String, Object>` of those that
    /// exist. Add [`json`](GetAllRequest::json) to deserialize them.
    #[doc(alias("get_many", "multi_get", "batch_get"))]
    pub fn get_all(&self, keys: impl IntoIterator<Item = impl Into<String>>) -> GetAllRequest {
        GetAllRequest {
            builder: self.read("", ExpectedKind::Object),
            keys: keys.into_iter().map(Into::into).collect(),
        }
    }

    pub(crate) fn read(
        &self,
        key: impl Into<String>,
        kind: ExpectedKind,
    ) -> RequestBuilder<KeyRead> {
        let read = KeyRead {
            bucket: self.name.clone(),
            key: key.into(),
            kind,
            options: Options::default(),
            touch: None,
        };
        RequestBuilder::new(&self.client, read)
    }
}

pub(crate) fn convert_entry<T: TryFrom<Entry>>(
    entry: Option<Entry>,
) -> Result<Option<T>, T::Error> {
    entry.map(T::try_from).transpose()
}

type Decoder<T> = Arc<dyn Fn(Option<Entry>) -> Result<T, Error> + Send + Sync>;

/// A read of one key. Await it to get a `Result<T, Error>`.
///
/// Created by [`Bucket::get`] and by the `get` method of every CRDT handle. It fails with
/// [`Error::Decode`] if that method does not match the kind of the stored value.
#[must_use = "requests do nothing unless awaited"]
pub struct GetRequest<T> {
    builder: RequestBuilder<KeyRead>,
    decode: Decoder<T>,
}

impl<T> GetRequest<T> {
    pub(crate) fn new(
        builder: RequestBuilder<KeyRead>,
        decode: impl Fn(Option<Entry>) -> Result<T, Error> + Send + Sync + 'static,
    ) -> Self {
        let decode = Arc::new(decode);
        GetRequest { builder, decode }
    }

    get_options!();

    pub(crate) async fn run(self) -> ExplainOutput<T> {
        self.builder.send_read().await.and_then(&*self.decode)
    }
}

impl_request!([T: 'static] 'static, GetRequest<T> => T);

impl<T> Clone for GetRequest<T> {
    fn clone(&self) -> Self {
        GetRequest {
            builder: self.builder.clone(),
            decode: self.decode.clone(),
        }
    }
}

impl<T> fmt::Debug for GetRequest<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("GetRequest").field(&self.builder).finish()
    }
}

/// A read of several keys, created by [`Bucket::get_all`].
///
/// It sends one request per key, at most 64 at a time, so the result is not a snapshot. The
/// options, including the timeout, apply to each request. The first error cancels the others.
#[must_use = "requests do nothing unless awaited"]
#[derive(Clone, Debug)]
pub struct GetAllRequest {
    /// The template for each read, with an empty key.
    builder: RequestBuilder<KeyRead>,
    keys: BTreeSet<String>,
}

impl GetAllRequest {
    /// Deserializes each value with [`Object::json`].
    ///
    /// A key with different siblings is an error, unless you add
    /// [`resolve`](GetAllJsonRequest::resolve).
    ///
    /// ```no_run
    /// # async fn example(scores: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// use std::collections::BTreeMap;
    ///
    /// let scores: BTreeMap<String, u32> = scores.get_all(["ada", "bob"]).json().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn json<'a, T: DeserializeOwned>(self) -> GetAllJsonRequest<'a, T> {
        GetAllJsonRequest {
            builder: self.builder,
            keys: self.keys,
            resolver: None,
        }
    }

    get_options!();

    async fn run(mut self) -> Result<BTreeMap<String, Object>, Error> {
        self.builder.validate()?;
        let mut reads = JoinSet::new();
        let mut objects = BTreeMap::new();
        loop {
            while reads.len() < GET_ALL_CONCURRENCY
                && let Some(key) = self.keys.pop_first()
            {
                let mut read = self.builder.clone();
                read.request.key = key;
                reads.spawn(GetRequest::new(read, convert_entry::<Object>).into_future());
            }
            match reads.join_next().await {
                Some(Ok(read)) => objects.extend(read?.map(|object| (object.key.clone(), object))),
                // Treat a join error as a panic, because these tasks are never aborted while this
                // loop runs.
                Some(Err(error)) => std::panic::resume_unwind(error.into_panic()),
                None => return Ok(objects),
            }
        }
    }
}

impl IntoFuture for GetAllRequest {
    type Output = Result<BTreeMap<String, Object>, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

type Resolver<'a, T> = Box<dyn FnMut(Vec<T>) -> T + Send + 'a>;

/// A read of several JSON values, created by [`GetAllRequest::json`]. Await it to get a
/// `BTreeMap<String, T>` of the keys that exist.
///
/// It fails with [`Error::Siblings`] if a key has different siblings and no
/// [resolver](Self::resolve) is set, or with [`Error::Decode`] if a value is not a `T`.
#[must_use = "requests do nothing unless awaited"]
pub struct GetAllJsonRequest<'a, T> {
    /// The template for each read, with an empty key.
    builder: RequestBuilder<KeyRead>,
    keys: BTreeSet<String>,
    resolver: Option<Resolver<'a, T>>,
}

impl<'a, T: DeserializeOwned> GetAllJsonRequest<'a, T> {
    /// Calls `merge` for each key that has different siblings. Nothing is stored.
    pub fn resolve(mut self, merge: impl FnMut(Vec<T>) -> T + Send + 'a) -> Self {
        self.builder.mark_set("resolve");
        self.resolver = Some(Box::new(merge));
        self
    }

    get_options!();

    async fn run(mut self) -> Result<BTreeMap<String, T>, Error> {
        let request = GetAllRequest {
            builder: self.builder,
            keys: self.keys,
        };
        let objects = request.await?;
        let mut values = BTreeMap::new();
        for (key, object) in objects {
            let value = match &mut self.resolver {
                Some(merge) => object.resolve(merge)?,
                None => object.json()?,
            };
            values.insert(key, value);
        }
        Ok(values)
    }
}

impl<'a, T: DeserializeOwned + 'a> IntoFuture for GetAllJsonRequest<'a, T> {
    type Output = Result<BTreeMap<String, T>, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl<T> fmt::Debug for GetAllJsonRequest<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GetAllJsonRequest")
            .field("builder", &self.builder)
            .field("keys", &self.keys)
            .finish_non_exhaustive()
    }
}

/// The parameters of a read by key.
#[derive(Clone, Debug)]
pub(crate) struct KeyRead {
    bucket: String,
    key: String,
    kind: ExpectedKind,
    pub(crate) options: Options,
    pub(crate) touch: Option<Duration>,
}

/// The bucket kinds whose values a read can decode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ExpectedKind {
    Any,
    Object,
    AnyCrdt,
    Crdt(BucketKind),
}

impl ExpectedKind {
    fn check(self, actual: BucketKind) -> Result<(), String> {
        match self {
            Self::Object if actual.is_crdt() => Err(FOUND_CRDT.to_owned()),
            Self::AnyCrdt | Self::Crdt(_) if !actual.is_crdt() => Err(FOUND_OBJECT.to_owned()),
            Self::Crdt(kind) if kind != actual => Err(format!("expected {kind}, found {actual}")),
            _ => Ok(()),
        }
    }
}

impl RequestBuilder<KeyRead> {
    pub(crate) async fn send_read(mut self) -> ExplainOutput<Option<Entry>> {
        let key = self.request.key.clone();
        let touch = self.request.touch;
        if touch.is_some() {
            let deadline = deadline(self.timeout);
            if let Err(error) = Box::pin(self.check_kind()).await {
                return ExplainOutput::unsent(Err(error));
            }
            self.timeout = remaining(deadline);
        }
        let output = self.send(KeyRead::into_request).await;
        output.and_then(|response| match response.into_key_response() {
            Ok(KeyResponse::Found(content)) => Entry::new(key, content).map(Some),
            Ok(KeyResponse::Absent | KeyResponse::Written { .. } | KeyResponse::Replies(_)) => {
                Ok(None)
            }
            Err(other) => Err(unexpected_response(&other, touch.is_some())),
        })
    }

    /// Checks the bucket kind, so that a touch through the wrong API fails before it changes the
    /// TTL. Fetches the kind unless the cached one matches.
    async fn check_kind(&self) -> Result<(), Error> {
        self.validate()?;
        let KeyRead {
            bucket, key, kind, ..
        } = &self.request;
        let lock_cache = || {
            self.client
                .shared
                .bucket_kinds
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
        };
        let cached = lock_cache().get(bucket).copied();
        if *kind == ExpectedKind::Any || cached.is_some_and(|actual| kind.check(actual).is_ok()) {
            return Ok(());
        }
        let bucket = self.client.with_timeout(self.timeout).bucket(bucket);
        let description = bucket.manage(BucketAction::Show).await?;
        // Skip the check for an unused bucket, because its kind is not fixed until it is created or
        // written to.
        if description.exists()
            && let Ok(actual) = description.kind.parse()
        {
            lock_cache().insert(description.name, actual);
            kind.check(actual)
                .map_err(|reason| decode_error(key, reason))?;
        }
        Ok(())
    }
}

impl KeyRead {
    fn into_request(self) -> Request {
        let Some(ttl) = self.touch else {
            return Request::Get(Get::new(self.bucket, self.key, self.options));
        };
        let action = Action::Expire(ExpirySpec::MsAtLeast(millis(ttl)));
        Request::Write(Write {
            keys: vec![KeyWrite::new(self.bucket, self.key, action)],
            options: Options {
                return_body: true,
                ..self.options
            },
        })
    }
}
