//! Paginated range scans, with or without values.

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use futures_core::Stream;
use quorate_protocol::{
    Backoff, KeyContent, LIST_KEYS_DEFAULT, ListRequest, Listing, Request, Response,
};
use serde::de::DeserializeOwned;

use crate::bucket::Bucket;
use crate::entry::Entry;
use crate::error::Error;
use crate::options::read_options;
use crate::requests::{BoxFuture, RequestBuilder, unexpected_response};
use crate::stream::{SyncFuture, stream_methods};

/// The maximum number of attempts per page. With backoff, the attempts span a few seconds, which is
/// enough for the cluster to detect a failed node.
const ATTEMPTS_MAX: u32 = 7;
const BACKOFF: Backoff = Backoff::from_millis(50, 1_600);

/// Retries are logged once a page has taken this long. This exceeds the sum of all backoff delays,
/// so retries are only logged if attempts time out.
const LOG_AFTER: Duration = Duration::from_secs(4);

impl Bucket {
    /// Lists keys in byte order. Await the [`Range`] to collect them, or stream it.
    ///
    /// ```no_run
    /// # async fn example(users: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// let first: Vec<String> = users.keys().limit(10).await?;
    ///
    /// let mut keys = users.keys().prefix("a");
    /// while let Some(key) = keys.try_next().await? {
    ///     println!("{key}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "list")]
    pub fn keys(&self) -> Range<String> {
        let mut keys = Range::new(self, Arc::new(|key, _| Ok(key)));
        keys.builder
            .forbid("page_bytes", "not applicable to key-only scans");
        keys
    }

    /// Scans keys and their values: the whole bucket, unless you set a [`prefix`](Range::prefix) or
    /// bounds.
    ///
    /// A scan within one [key group](crate::EnsureBucketRequest::group_by) reads a single partition
    /// and costs little more than a get:
    ///
    /// ```no_run
    /// # #[derive(serde::Deserialize)] struct Order { total: u32 }
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// let orders = client.ensure_bucket("orders").group_by("/").await?;
    /// let newest = orders.range().prefix("ada/").reverse().limit(10);
    /// let last: Vec<(String, Order)> = newest.json().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias("scan", "query"))]
    pub fn range(&self) -> Range<Entry> {
        let mut range = Range::new(self, Arc::new(decode_entry));
        range.builder.request.values = true;
        range
    }
}

/// A range scan in key order, created by [`Bucket::range`] or [`Bucket::keys`].
///
/// Await it to collect a `Vec<T>`. To hold only one page in memory, call
/// [`try_next`](Self::try_next) or use it as a [`Stream`]. Pagination is automatic, and the scan is
/// not a snapshot. Set all options before reading the first item.
///
/// The timeout applies to each page request, which is attempted up to seven times. Scans read only
/// from primaries, so `sloppy(true)` is an error.
///
/// # Errors
///
/// - After [`Error::Siblings`] or [`Error::Decode`], the stream continues with the next key.
/// - After a [retryable](Error::is_retryable) error, it continues at the same position.
/// - Any other error ends the stream.
///
/// Awaiting the whole range returns the first error.
#[doc(alias = "pagination")]
#[must_use = "ranges do nothing unless awaited or polled"]
pub struct Range<T> {
    builder: RequestBuilder<ListRequest>,
    cursor: Cursor,
    decode: Decoder<T>,
    /// The page request in flight. The cursor advances only when it completes.
    pending: Option<SyncFuture<Result<Listing, Error>>>,
}

type Decoder<T> = Arc<dyn Fn(String, Option<KeyContent>) -> Result<T, Error> + Send + Sync>;

#[derive(Clone, Default)]
struct Cursor {
    page: VecDeque<(String, Option<KeyContent>)>,
    /// How many more keys the scan may return after those in `page`.
    keys_left: u64,
    /// How many request options were set at the first poll, to detect options that are set later.
    options_at_start: Option<usize>,
    has_failed: bool,
}

fn decode_entry(key: String, content: Option<KeyContent>) -> Result<Entry, Error> {
    let content = content.ok_or_else(|| Error::UnexpectedResponse {
        node: "the node".to_owned(),
        what: format!("without the value of '{key}'"),
        write: false,
    })?;
    Entry::new(key, content)
}

impl Range<Entry> {
    /// Deserializes each value with [`Entry::json`], and yields `(key, value)` pairs.
    ///
    /// A key with different siblings is an error, unless you add [`resolve`](Range::resolve).
    pub fn json<T: DeserializeOwned + 'static>(self) -> Range<(String, T)> {
        self.decode_values(Entry::json)
    }
}

impl<T: DeserializeOwned + 'static> Range<(String, T)> {
    /// Calls `merge` for each key that has different siblings. Nothing is stored.
    ///
    /// ```no_run
    /// # async fn example(scores: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// let highest = |siblings: Vec<u32>| siblings.into_iter().max().unwrap_or(0);
    /// let scores: Vec<(String, u32)> = scores.range().json().resolve(highest).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn resolve(mut self, merge: impl Fn(Vec<T>) -> T + Send + Sync + 'static) -> Self {
        self.builder.mark_set("resolve");
        self.decode_values(move |entry| entry.resolve(&merge))
    }
}

impl<T> Range<T> {
    fn new(bucket: &Bucket, decode: Decoder<T>) -> Self {
        let request = ListRequest {
            bucket: bucket.name.clone(),
            limit: LIST_KEYS_DEFAULT,
            ..ListRequest::default()
        };
        Range {
            builder: RequestBuilder::new(&bucket.client, request),
            cursor: Cursor {
                keys_left: u64::MAX,
                ..Cursor::default()
            },
            decode,
            pending: None,
        }
    }

    fn decode_values<V>(
        self,
        decode: impl Fn(&Entry) -> Result<V, Error> + Send + Sync + 'static,
    ) -> Range<(String, V)> {
        Range {
            builder: self.builder,
            cursor: self.cursor,
            decode: Arc::new(move |key, content| {
                let entry = decode_entry(key, content)?;
                decode(&entry).map(|value| (entry.key, value))
            }),
            pending: self.pending,
        }
    }

    /// Returns only keys with this prefix.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.builder.mark_set("prefix");
        self.builder.request.prefix = prefix.into();
        self
    }

    /// Scans in descending order.
    pub fn reverse(mut self) -> Self {
        self.builder.mark_set("reverse");
        self.builder.request.reverse = true;
        self
    }

    /// Sets the inclusive lower bound.
    pub fn start(mut self, start: impl Into<String>) -> Self {
        self.builder.mark_set("start");
        self.builder.request.start = Some(start.into());
        self
    }

    /// Sets the exclusive upper bound.
    pub fn end(mut self, end: impl Into<String>) -> Self {
        self.builder.mark_set("end");
        self.builder.request.end = Some(end.into());
        self
    }

    /// Resumes after this key in scan order. The key need not exist.
    pub fn after(mut self, after: impl Into<String>) -> Self {
        self.builder.mark_set("after");
        self.builder.request.after = Some(after.into());
        self
    }

    /// Scans only one partition.
    #[doc(hidden)]
    pub fn partition(mut self, partition: quorate_ring::Partition) -> Self {
        self.builder.request.partition = Some(partition);
        self
    }

    /// Limits the total number of keys. The default is unlimited.
    pub fn limit(mut self, keys: u64) -> Self {
        self.builder.mark_set("limit");
        self.cursor.keys_left = keys;
        self
    }

    /// Sets the maximum number of keys per page, from 1 to 10,000. The default is 1,000.
    pub fn page_size(mut self, keys: u32) -> Self {
        self.builder.mark_set("page_size");
        self.builder.request.limit = keys;
        self
    }

    /// Ends a page once its values total this many bytes. The default and maximum is 4 MiB.
    pub fn page_bytes(mut self, bytes: u32) -> Self {
        self.builder.mark_set("page_bytes");
        self.builder.request.bytes_max = bytes;
        self
    }

    read_options!();
    stream_methods!(T);

    /// Returns whether the current page is exhausted, which is a good time to flush output.
    #[must_use]
    pub fn is_page_end(&self) -> bool {
        self.cursor.page.is_empty()
    }

    fn validate(&mut self) -> Result<(), Error> {
        let builder = &mut self.builder;
        let options = builder.options_set().len();
        if *self.cursor.options_at_start.get_or_insert(options) != options {
            builder.invalidate("scan already started; set options before reading the first item");
        }
        if builder.client.is_in_session() {
            builder.invalidate("scans do not support sessions; use a client without a session");
        }
        if builder.request.options.sloppy == Some(true) {
            builder.invalidate("scans do not support sloppy quorums; remove the option");
        }
        builder.validate()
    }

    /// Fetches pages until one has a key or the range is exhausted.
    fn poll_page(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.validate()?;
        let cursor = &mut self.cursor;
        while cursor.page.is_empty() && cursor.keys_left > 0 {
            let fetch = self.pending.get_or_insert_with(|| {
                SyncFuture::new(fetch_page(self.builder.clone(), cursor.keys_left))
            });
            let result = ready!(fetch.poll(cx));
            self.pending = None;
            let listing = result?;
            let mut contents = listing.contents.into_iter();
            let limit = usize::try_from(cursor.keys_left).unwrap_or(usize::MAX);
            let keys = listing.keys.into_iter().take(limit);
            cursor.page = keys.map(|key| (key, contents.next())).collect();
            cursor.keys_left = match listing.next {
                Some(_) => cursor.keys_left - cursor.page.len() as u64,
                None => 0,
            };
            self.builder.request.after = listing.next;
        }
        Poll::Ready(Ok(()))
    }
}

async fn fetch_page(
    mut builder: RequestBuilder<ListRequest>,
    keys_left: u64,
) -> Result<Listing, Error> {
    let keys_left = u32::try_from(keys_left).unwrap_or(u32::MAX);
    builder.request.limit = builder.request.limit.min(keys_left);
    let started = Instant::now();
    let mut retries = 0;
    loop {
        match builder.clone().send(Request::List).await.result {
            Ok(Response::Listed(listing)) => return Ok(listing),
            Ok(other) => return Err(unexpected_response(&other, false)),
            Err(error) if retries + 1 < ATTEMPTS_MAX && error.is_retryable() => {
                if started.elapsed() >= LOG_AFTER {
                    tracing::warn!("listing failed, retrying: {error}");
                }
                tokio::time::sleep(BACKOFF.next(&mut retries)).await;
            }
            Err(error) => return Err(error),
        }
    }
}

impl<T> Stream for Range<T> {
    type Item = Result<T, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.cursor.has_failed {
            return Poll::Ready(None);
        }
        if let Err(error) = ready!(self.poll_page(cx)) {
            self.cursor.has_failed = !error.is_retryable();
            return Poll::Ready(Some(Err(error)));
        }
        let next = self.cursor.page.pop_front();
        Poll::Ready(next.map(|(key, content)| (self.decode)(key, content)))
    }
}

impl<T: Send + 'static> IntoFuture for Range<T> {
    type Output = Result<Vec<T>, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(mut self) -> Self::IntoFuture {
        Box::pin(async move {
            let mut items = Vec::new();
            while let Some(item) = self.try_next().await? {
                items.push(item);
            }
            Ok(items)
        })
    }
}

/// The clone continues independently from the same position.
impl<T> Clone for Range<T> {
    fn clone(&self) -> Self {
        Range {
            builder: self.builder.clone(),
            cursor: self.cursor.clone(),
            decode: self.decode.clone(),
            pending: None,
        }
    }
}

impl<T> fmt::Debug for Range<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Range").field(&self.builder).finish()
    }
}
