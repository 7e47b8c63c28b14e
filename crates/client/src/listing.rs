//! Range scans, with or without values.

use std::collections::VecDeque;
use std::fmt;
use std::time::{Duration, Instant};

use quorate_protocol::{
    Answer, Backoff, KeyContent, LIST_KEYS_DEFAULT, List, Listing, Options, Request,
};
use serde::de::DeserializeOwned;

use crate::bucket::Bucket;
use crate::entry::Entry;
use crate::error::Error;
use crate::requests::{Pending, RequestBuilder, options, unexpected};

/// How often a page is requested while its errors are temporary, and the first pause between two
/// attempts. The pause doubles each time. The attempts take some seconds together, and by then the
/// cluster has noticed a lost node.
const ATTEMPTS_MAX: u32 = 7;
const BACKOFF: Backoff = Backoff::from_millis(50, 1_600);

/// A page logs why it is retried once it has taken this long. The pauses alone are shorter, so this
/// concerns attempts that time out.
const LOG_AFTER: Duration = Duration::from_secs(4);

/// A range of keys, in the order of their bytes: call [`Range::next`] for one after the other, or
/// await it for all of them.
///
/// It requests page by page, one request at a time, and retries for some seconds after temporary
/// errors. With [`Range::next`], it holds at most one page in memory.
#[must_use = "keys are requested by `next`, or when this is awaited"]
#[derive(Clone)]
pub struct Range<T>(RequestBuilder<List>, Progress<T>);

/// The keys of a bucket. See [`Bucket::keys`].
pub type Keys = Range<String>;

#[derive(Clone)]
struct Progress<T> {
    page: VecDeque<(String, Option<KeyContent>)>,
    /// How many keys may follow those in `page`.
    keys_left: u64,
    to_item: fn(String, Option<KeyContent>) -> Result<T, Error>,
}

/// An item of a listing with values.
fn entry(key: String, content: Option<KeyContent>) -> Result<Entry, Error> {
    let content = content.ok_or_else(|| Error::UnexpectedResponse {
        node: "the node".to_owned(),
        what: format!("without the value of '{key}'"),
        write: false,
    });
    Entry::new(key.clone(), content?)
}

impl Bucket {
    /// Lists the keys that have a value.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let users = client.bucket("users");
    /// let first: Vec<String> = users.keys().limit(10).await?;
    /// let mut keys = users.keys().prefix("a");
    /// while let Some(key) = keys.next().await? {
    ///     println!("{key}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn keys(&self) -> Keys {
        let mut keys = Range::new(self, String::new(), |key, _| Ok(key));
        keys.0.forbid("page_bytes", "this listing has no values");
        keys
    }

    /// Reads the keys with this prefix, and what they hold. A strict
    /// [`get`](Bucket::get) of each key would return the same values.
    ///
    /// In a bucket with [groups](Bucket::group_by), the range of one group is read from one place,
    /// and costs little more than a get:
    ///
    /// ```no_run
    /// # #[derive(serde::Deserialize)] struct Order { total: u32 }
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let orders = client.bucket("orders").group_by("/").ensure().await?;
    /// let last: Vec<(String, Order)> = orders.range("ada/").reverse().limit(10).json().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn range(&self, prefix: impl Into<String>) -> Range<Entry> {
        let mut range = Range::new(self, prefix.into(), entry);
        range.0.request.values = true;
        if !range.0.request.prefix.is_empty() {
            range.0.give("prefix");
        }
        range
    }
}

impl Range<Entry> {
    /// Returns each key with its content as a type of the program, as [`Entry::json`] does.
    ///
    /// A key whose value cannot be converted is an error, for example if it has siblings. To skip
    /// such a key, call [`Range::next`] again.
    pub fn json<T: DeserializeOwned>(self) -> Range<(String, T)> {
        let Range(draft, progress) = self;
        let progress = Progress {
            page: progress.page,
            keys_left: progress.keys_left,
            to_item: |key, content| {
                let entry = entry(key, content)?;
                Ok((entry.key.clone(), entry.json()?))
            },
        };
        Range(draft, progress)
    }
}

impl<T> Range<T> {
    fn new(
        bucket: &Bucket,
        prefix: String,
        to_item: fn(String, Option<KeyContent>) -> Result<T, Error>,
    ) -> Self {
        let request = List {
            bucket: bucket.name.clone(),
            prefix,
            limit: LIST_KEYS_DEFAULT,
            options: Options::default(),
            ..List::default()
        };
        let progress = Progress {
            page: VecDeque::new(),
            keys_left: u64::MAX,
            to_item,
        };
        let mut draft = RequestBuilder::new(bucket.client.clone(), request);
        if bucket.client.is_in_session() {
            draft.refuse("listings do not support sessions: list without the session".to_owned());
        }
        Range(draft, progress)
    }

    /// Returns only keys with this prefix.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.0.give("prefix");
        self.0.request.prefix = prefix.into();
        self
    }

    /// Begins with the greatest key.
    pub fn reverse(mut self) -> Self {
        self.0.request.reverse = true;
        self
    }

    /// Returns only this key and greater ones.
    pub fn start(mut self, start: impl Into<String>) -> Self {
        self.0.give("start");
        self.0.request.start = Some(start.into());
        self
    }

    /// Returns only keys less than this one.
    pub fn end(mut self, end: impl Into<String>) -> Self {
        self.0.give("end");
        self.0.request.end = Some(end.into());
        self
    }

    /// Returns only the keys that come after this one, which need not exist. With
    /// [`reverse`](Range::reverse), these are lesser keys.
    pub fn after(mut self, after: impl Into<String>) -> Self {
        self.0.give("after");
        self.0.request.after = Some(after.into());
        self
    }

    /// The maximum number of keys that are returned. The default is no limit.
    pub fn limit(mut self, keys: u64) -> Self {
        self.0.give("limit");
        self.1.keys_left = keys;
        self
    }

    /// The maximum number of keys that one request returns, from 1 to 10,000. The default is 1,000.
    pub fn page_size(mut self, keys: u32) -> Self {
        self.0.give("page_size");
        self.0.request.limit = keys;
        self
    }

    /// The size at which a page of values ends, in bytes. The default is 4 MiB. A page has one key
    /// at least.
    pub fn page_bytes(mut self, bytes: u32) -> Self {
        self.0.give("page_bytes");
        self.0.request.bytes_max = bytes;
        self
    }

    options!(
        /// How many replicas of each partition must answer.
        r,
        /// How many of these must be primaries.
        pr
    );

    /// Whether the next key, if there is one, needs another request. This is a good moment to flush
    /// what was collected.
    #[must_use]
    pub fn is_page_end(&self) -> bool {
        self.1.page.is_empty()
    }

    /// The next key. `None` after the last one. If the future is dropped before it is ready, no key
    /// is lost: another call returns the same key.
    ///
    /// # Errors
    ///
    /// The errors of any request. Another call continues where this one failed. If the value of a
    /// key cannot be converted, another call continues after this key.
    pub async fn next(&mut self) -> Result<Option<T>, Error> {
        while self.1.page.is_empty() && self.1.keys_left > 0 {
            let listing = self.request_page().await?;
            let mut contents = listing.contents.into_iter();
            let keys = listing.keys.into_iter();
            let mut page: VecDeque<_> = keys.map(|key| (key, contents.next())).collect();
            page.truncate(usize::try_from(self.1.keys_left).unwrap_or(usize::MAX));
            self.1.keys_left = match listing.next {
                Some(_) => self.1.keys_left - page.len() as u64,
                None => 0,
            };
            self.0.request.after = listing.next;
            self.1.page = page;
        }
        let next = self.1.page.pop_front();
        next.map(|(key, content)| (self.1.to_item)(key, content))
            .transpose()
    }

    async fn request_page(&self) -> Result<Listing, Error> {
        let mut draft = self.0.clone();
        let keys_left = u32::try_from(self.1.keys_left).unwrap_or(u32::MAX);
        draft.request.limit = draft.request.limit.min(keys_left);
        let (began, mut retries) = (Instant::now(), 0);
        loop {
            match draft.clone().send(Request::List).await.result {
                Ok(Answer::Listed(listing)) => return Ok(listing),
                Ok(other) => return Err(unexpected(&other, false)),
                Err(error) if retries + 1 < ATTEMPTS_MAX && error.is_retryable() => {
                    if began.elapsed() >= LOG_AFTER {
                        tracing::warn!("listing failed, retrying: {error}");
                    }
                    tokio::time::sleep(BACKOFF.next(&mut retries)).await;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

impl<T> fmt::Debug for Range<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Range").field(&self.0.request).finish()
    }
}

impl<T: Send + 'static> IntoFuture for Range<T> {
    type Output = Result<Vec<T>, Error>;
    type IntoFuture = Pending<'static, Self::Output>;

    fn into_future(mut self) -> Self::IntoFuture {
        Box::pin(async move {
            let mut all = Vec::new();
            while let Some(item) = self.next().await? {
                all.push(item);
            }
            Ok(all)
        })
    }
}
