//! Reading keys.

use std::collections::BTreeMap;
use std::sync::PoisonError;
use std::time::Duration;

use bytes::Bytes;
use quorate_crdt::Value as TypedValue;
use quorate_protocol::{
    Answer, BucketAction, BucketKind, BucketRequest, Get, KeyAnswer, Options, Request,
};
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;

use crate::bucket::Bucket;
use crate::error::Error;
use crate::explain::Explained;
use crate::listing::{Content, Entry};
use crate::requests::{Draft, awaited, of_key, options, unexpected};
use crate::writes::touch;

/// How many reads [`Bucket::get_all`] sends at a time.
const GETS_AT_ONCE: usize = 64;

/// The current values of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Found {
    key: String,
    /// One value, or several concurrent ones.
    pub siblings: Vec<Sibling>,
    /// The context of the read. A put or delete with this context replaces exactly these values.
    pub context: Bytes,
}

/// A value with its content type and metadata.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Value {
    /// The bytes, exactly as a client has stored them.
    pub data: Bytes,
    /// The media type, if the value has one.
    pub content_type: Option<String>,
    /// The metadata: names and texts.
    pub meta: Vec<(String, String)>,
}

/// One of a key's current values.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Sibling {
    /// The value with its content type and metadata.
    pub value: Value,
    /// The id of the write that stored it, for display and for
    /// [`if_match`](crate::PutRequest::if_match).
    pub dot: String,
    /// When it expires, in milliseconds since the Unix epoch. `None` if it does not expire.
    pub expires_ms: Option<u64>,
}

impl Found {
    /// The values of a key.
    pub(crate) fn new(key: &str, siblings: Vec<Sibling>, context: Bytes) -> Self {
        Found {
            key: key.to_owned(),
            siblings,
            context,
        }
    }

    /// A key with these values, for tests.
    #[cfg(test)]
    pub(crate) fn of(key: &str, values: &[&'static str]) -> Self {
        let sibling = |text: &&'static str| Sibling {
            value: quorate_protocol::Value::new(*text).into(),
            dot: String::new(),
            expires_ms: None,
        };
        Found {
            key: key.to_owned(),
            siblings: values.iter().map(sibling).collect(),
            context: Bytes::new(),
        }
    }

    /// The key that was read.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// The value, if there is only one. Equal siblings count as one value.
    ///
    /// # Errors
    ///
    /// [`Error::Siblings`] with all values, if they differ.
    pub fn one(&self) -> Result<&Value, Error> {
        match &self.siblings[..] {
            [first, others @ ..] if others.iter().all(|other| other.value == first.value) => {
                Ok(&first.value)
            }
            _ => Err(Error::Siblings(self.clone())),
        }
    }
}

impl TryFrom<Entry> for Found {
    type Error = Error;

    fn try_from(entry: Entry) -> Result<Self, Error> {
        match entry.content {
            Content::Values(siblings) => Ok(Found::new(&entry.key, siblings, entry.context)),
            Content::Crdt { .. } => Err(wrong_kind(entry.key, true)),
        }
    }
}

/// The result of reading a counter, set or map.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shown {
    key: String,
    pub(crate) value: TypedValue,
    /// The context of the read. An operation with this context removes only what was read.
    pub context: Bytes,
    /// When it expires, in milliseconds since the Unix epoch. `None` if it does not expire.
    pub expires_ms: Option<u64>,
}

impl Shown {
    /// The value as a type of the program. The type is read as JSON. For a counter, it is a number.
    /// For a set, it is a list of texts. For a map, it is a type as for
    /// [`Map::get`](crate::Map::get).
    ///
    /// # Errors
    ///
    /// [`Error::Unreadable`] if the type cannot hold the value.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        crdt_as_json(&self.key, &self.value)
    }
}

/// Converts a counter, set or map into a type of the program.
pub(crate) fn crdt_as_json<T: DeserializeOwned>(key: &str, value: &TypedValue) -> Result<T, Error> {
    serde_json::from_value(value.to_json()).map_err(|error| Error::Unreadable {
        key: key.to_owned(),
        reason: error.to_string(),
    })
}

impl TryFrom<Entry> for Shown {
    type Error = Error;

    fn try_from(entry: Entry) -> Result<Self, Error> {
        match entry.content {
            Content::Crdt { value, expires_ms } => Ok(Shown {
                key: entry.key,
                value,
                context: entry.context,
                expires_ms,
            }),
            Content::Values(_) => Err(wrong_kind(entry.key, false)),
        }
    }
}

/// The error for a read with the method for another kind of value.
fn wrong_kind(key: String, is_crdt: bool) -> Error {
    let reason = if is_crdt {
        "it is a counter, a set or a map: read it with `show`, or with `get` of the handles \
         `counter`, `set` and `map`"
    } else {
        "it is not a counter, set or map: read it with `get`"
    };
    let reason = reason.to_owned();
    Error::Unreadable { key, reason }
}

/// Refuses a touch whose result would be of the wrong kind, before it changes the time to live.
/// Asks for the kind of the bucket, unless the client knows that it fits.
async fn check_kind(draft: &Draft<Get>, wants_crdt: bool) -> Result<(), Error> {
    let Get { bucket, key, .. } = draft.clone().checked()?;
    let known = || {
        let known = draft.client.shared.has_crdts.lock();
        known.unwrap_or_else(PoisonError::into_inner)
    };
    if known().get(&bucket) == Some(&wants_crdt) {
        return Ok(());
    }
    let action = BucketAction::Show;
    let show = Request::Bucket(BucketRequest { bucket, action });
    let shown = match draft.client.call(show, draft.timeout).await? {
        Answer::Bucket(shown) => shown,
        other => return Err(unexpected(&other, false)),
    };
    // A bucket that was never used has no values, and no kind yet.
    if shown.created || shown.version > 0 {
        let is_crdt = shown
            .kind
            .parse()
            .is_ok_and(|kind: BucketKind| kind.is_crdt());
        known().insert(shown.name, is_crdt);
        if is_crdt != wants_crdt {
            return Err(wrong_kind(key, is_crdt));
        }
    }
    Ok(())
}

/// A read of a key under construction: await it to send it.
///
/// Sends one request at a time. If the answer takes long, the client also sends it to a second node
/// and takes the first answer. Dropping the future leaves nothing behind.
#[must_use = "a request is sent when it is awaited"]
#[derive(Clone, Debug)]
pub struct GetRequest<T = Found>(Draft<Get>, Reading<T>);

#[derive(Clone, Debug)]
struct Reading<T> {
    /// The new time to live of the value, if the read sets it.
    ttl: Option<Duration>,
    /// Whether `to_result` takes only CRDTs, or only other values. `None` if it takes both.
    wants_crdt: Option<bool>,
    to_result: fn(Entry) -> Result<T, Error>,
}

/// A read of a counter, set or map under construction: await it to send it.
pub type ShowRequest = GetRequest<Shown>;

impl<T> GetRequest<T> {
    fn new(bucket: &Bucket, key: String, to_result: fn(Entry) -> Result<T, Error>) -> Self {
        let request = Get::new(bucket.name.clone(), key, Options::default());
        let draft = Draft::new(bucket.client.clone(), request);
        let reading = Reading {
            ttl: None,
            wants_crdt: None,
            to_result,
        };
        GetRequest(draft, reading)
    }

    fn wants_crdt(mut self, wants_crdt: bool) -> Self {
        self.1.wants_crdt = Some(wants_crdt);
        self
    }

    options!(
        /// How many replicas must answer: a number, a name such as `"quorum"`, or a
        /// [`Quorum`](crate::Quorum).
        r,
        /// How many of these must be primaries.
        pr
    );

    /// Whether other nodes may replace unreachable primaries. The default is that of the bucket.
    pub fn sloppy(mut self, is_sloppy: bool) -> Self {
        self.0.give("sloppy");
        self.0.request.options.sloppy = Some(is_sloppy);
        self
    }

    /// Also sets the time to live of the value, from now on. A value that expires later, or never,
    /// keeps its expiry time. This makes the read a write, which needs the permission to write, and
    /// which costs as much. The first touch in a bucket also asks for the kind of the bucket.
    ///
    /// ```no_run
    /// # async fn example(sessions: quorate_client::Bucket) -> Result<(), quorate_client::Error> {
    /// use std::time::Duration;
    ///
    /// let session = sessions.get("7d0f1b").touch(Duration::from_secs(30 * 60)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn touch(mut self, ttl: Duration) -> Self {
        self.0.give("touch");
        self.1.ttl = Some(ttl);
        self
    }

    /// Records that the program sets an option of a request that begins with this read.
    pub(crate) fn give(&mut self, option: &'static str) {
        self.0.give(option);
    }

    /// The key and the quorums.
    pub(crate) fn request(&self) -> &Get {
        &self.0.request
    }

    async fn run(self) -> Explained<Option<T>> {
        let GetRequest(mut draft, reading) = self;
        let Reading { ttl, to_result, .. } = reading;
        if let (Some(_), Some(wants_crdt)) = (ttl, reading.wants_crdt) {
            let began = tokio::time::Instant::now();
            if let Err(error) = Box::pin(check_kind(&draft, wants_crdt)).await {
                return Explained::unsent(Err(error));
            }
            draft.timeout = draft.timeout.map(|all| all.saturating_sub(began.elapsed()));
        }
        let key = draft.request.key.clone();
        let explained = match ttl {
            None => draft.send(Request::Get).await.and_then(of_key),
            Some(ttl) => draft.map(|get| touch(get, ttl)).send_write().await,
        };
        explained.and_then(|answer| match answer {
            KeyAnswer::Found(content) => to_result(Entry::new(key, content)?).map(Some),
            KeyAnswer::Absent | KeyAnswer::Written { .. } | KeyAnswer::Replies(_) => Ok(None),
        })
    }
}

awaited!(GetRequest => Option<Found>);
awaited!(GetRequest<Entry> => Option<Entry>);
awaited!(ShowRequest => Option<Shown>);

impl Bucket {
    /// Reads a key. `None` if it has no value.
    ///
    /// A key has several values if clients have written it at the same time. [`Found::one`] returns
    /// the value if there is only one.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let users = client.bucket("users");
    /// if let Some(found) = users.get("ada").r(1).await? {
    ///     println!("{:?}", found.one()?.data);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn get(&self, key: impl Into<String>) -> GetRequest {
        GetRequest::new(self, key.into(), Found::try_from).wants_crdt(false)
    }

    /// Reads a counter, set or map of any kind. The handles [`counter`](Bucket::counter),
    /// [`set`](Bucket::set) and [`map`](Bucket::map) return the types of their kind.
    pub fn show(&self, key: impl Into<String>) -> ShowRequest {
        GetRequest::new(self, key.into(), Shown::try_from).wants_crdt(true)
    }

    /// Reads a key of a bucket of any kind. `None` if it is absent.
    pub fn entry(&self, key: impl Into<String>) -> GetRequest<Entry> {
        GetRequest::new(self, key.into(), Ok)
    }

    /// Reads any number of keys, 64 at a time. The result leaves out absent keys. Dropping
    /// the future leaves nothing behind.
    ///
    /// # Errors
    ///
    /// The first error of a read. The others are then discarded.
    pub async fn get_all(
        &self,
        keys: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<BTreeMap<String, Found>, Error> {
        let mut waiting = keys.into_iter();
        let mut reading = JoinSet::new();
        let mut all = BTreeMap::new();
        loop {
            while reading.len() < GETS_AT_ONCE
                && let Some(key) = waiting.next()
            {
                reading.spawn(self.get(key).into_future());
            }
            match reading.join_next().await {
                Some(Ok(read)) => {
                    let found = read?;
                    all.extend(found.map(|found| (found.key().to_owned(), found)));
                }
                // Requests do not panic, and nothing else aborts these tasks.
                Some(Err(ended)) => std::panic::resume_unwind(ended.into_panic()),
                None => return Ok(all),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_siblings_count_as_one_value() {
        assert_eq!(Found::of("k", &["a", "a"]).one().unwrap().data, "a");
        let error = Found::of("k", &["a", "b"]).one().unwrap_err();
        assert!(
            matches!(&error, Error::Siblings(found) if found.siblings.len() == 2),
            "{error}"
        );
    }
}
