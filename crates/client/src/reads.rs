//! Reading keys.

use std::collections::BTreeMap;
use std::sync::PoisonError;
use std::time::Duration;

use quorate_protocol::{
    Answer, BucketAction, BucketKind, BucketRequest, Get, KeyAnswer, Options, Request,
};
use tokio::task::JoinSet;

use crate::bucket::Bucket;
use crate::entry::{CrdtValue, Entry, wrong_kind};
use crate::error::Error;
use crate::explain::ExplainOutput;
use crate::requests::{RequestBuilder, awaited, of_key, options, unexpected};
use crate::value::Object;
use crate::writes::touch;

/// How many reads [`Bucket::get_all`] sends at a time.
const GETS_AT_ONCE: usize = 64;

/// Refuses a touch whose result would be of the wrong kind, before it changes the time to live.
/// Asks for the kind of the bucket, unless the client knows that it fits.
async fn check_kind(draft: &RequestBuilder<Get>, wants_crdt: bool) -> Result<(), Error> {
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
    if shown.has_fixed_kind() || shown.version > 0 {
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
pub struct GetRequest<T = Object>(RequestBuilder<Get>, Reading<T>);

#[derive(Clone, Debug)]
struct Reading<T> {
    /// The new time to live of the value, if the read sets it.
    ttl: Option<Duration>,
    /// Whether `to_result` takes only CRDTs, or only other values. `None` if it takes both.
    wants_crdt: Option<bool>,
    to_result: fn(Entry) -> Result<T, Error>,
}

/// A read of a counter, set or map under construction: await it to send it.
pub type GetCrdtRequest = GetRequest<CrdtValue>;

impl<T> GetRequest<T> {
    fn new(bucket: &Bucket, key: String, to_result: fn(Entry) -> Result<T, Error>) -> Self {
        let request = Get::new(bucket.name.clone(), key, Options::default());
        let draft = RequestBuilder::new(bucket.client.clone(), request);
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

    /// Takes a reservation at the write owner, if there is a number for one.
    pub(crate) fn reserving(mut self, reservation: Option<u32>) -> Self {
        let options = &mut self.0.request.options;
        (options.before_write, options.reservation) = (reservation.is_some(), reservation);
        self
    }

    /// The key and the quorums.
    pub(crate) fn request(&self) -> &Get {
        &self.0.request
    }

    async fn run(self) -> ExplainOutput<Option<T>> {
        let GetRequest(mut draft, reading) = self;
        let Reading { ttl, to_result, .. } = reading;
        if let (Some(_), Some(wants_crdt)) = (ttl, reading.wants_crdt) {
            let began = tokio::time::Instant::now();
            if let Err(error) = Box::pin(check_kind(&draft, wants_crdt)).await {
                return ExplainOutput::unsent(Err(error));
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

awaited!(GetRequest => Option<Object>);
awaited!(GetRequest<Entry> => Option<Entry>);
awaited!(GetCrdtRequest => Option<CrdtValue>);

impl Bucket {
    /// Reads a key. `None` if it has no value.
    ///
    /// A key has several values if clients have written it at the same time.
    /// [`Object::one`] returns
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
        GetRequest::new(self, key.into(), Object::try_from).wants_crdt(false)
    }

    /// Reads a counter, set or map of any kind. The handles [`counter`](Bucket::counter),
    /// [`set`](Bucket::set) and [`map`](Bucket::map) return the types of their kind.
    pub fn get_crdt(&self, key: impl Into<String>) -> GetCrdtRequest {
        GetRequest::new(self, key.into(), CrdtValue::try_from).wants_crdt(true)
    }

    /// Reads a key of a bucket of any kind. `None` if it is absent.
    pub fn get_entry(&self, key: impl Into<String>) -> GetRequest<Entry> {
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
    ) -> Result<BTreeMap<String, Object>, Error> {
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
