//! Counts or deletes all keys with a prefix.

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use quorate_crdt::redis::text_prefixes;
use quorate_protocol::{
    Action, BucketAction, BucketKind, KEY_BYTES_MAX, LIST_KEYS_DEFAULT, LIST_KEYS_MAX, ListRequest,
    Options, Write,
};
use tokio::task::JoinSet;

use crate::bucket::Bucket;
use crate::error::Error;
use crate::listing::Range;
use crate::options::{read_options, write_options};
use crate::requests::{BoxFuture, RequestBuilder};
use crate::writes::DeleteRequest;

/// The maximum number of concurrent deletes.
const CONCURRENCY: usize = 64;

type ProgressFn<'a> = Box<dyn FnMut(u64) + Send + 'a>;

impl Bucket {
    /// Counts the keys that begin with `prefix`, which may be empty. This reads all of them, but
    /// transfers no values.
    ///
    /// ```no_run
    /// # async fn example(orders: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// let count = orders.count("acme/").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn count(&self, prefix: impl Into<String>) -> CountRequest<'static> {
        let list = ListRequest {
            prefix: prefix.into(),
            ..ListRequest::default()
        };
        CountRequest {
            builder: RequestBuilder::new(&self.client, list),
            bucket: self.clone(),
            on_progress: Box::new(|_| {}),
        }
    }

    /// Deletes all keys that begin with `prefix`, in a bucket of any kind. Resolves to their
    /// number. The prefix must not be empty.
    ///
    /// ```no_run
    /// # async fn example(orders: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// let deleted = orders.delete_prefix("acme/").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn delete_prefix(&self, prefix: impl Into<String>) -> DeletePrefixRequest<'static> {
        let prefix = prefix.into();
        let mut builder = self.write("", Action::Delete);
        if prefix.is_empty() {
            builder.invalidate("the prefix is empty; drop the bucket to delete all its keys");
        }
        DeletePrefixRequest {
            builder,
            bucket: self.clone(),
            prefix,
            on_progress: Box::new(|_| {}),
        }
    }
}

/// The keys with a prefix. A Redis database has its binary keys in a range of their own.
struct PrefixKeys(VecDeque<Range<String>>);

impl PrefixKeys {
    async fn new(
        bucket: &Bucket,
        prefix: &str,
        options: Options,
        timeout: Duration,
        page_size: u32,
    ) -> Result<Self, Error> {
        let mut prefixes = text_prefixes(prefix, KEY_BYTES_MAX);
        if prefixes.len() > 1
            && bucket.manage(BucketAction::Show).await?.kind != BucketKind::Redis.name()
        {
            prefixes = vec![prefix.to_owned()];
        }
        let keys = bucket
            .keys()
            .options(options)
            .timeout(timeout)
            .page_size(page_size);
        let ranges = prefixes.into_iter().map(|it| keys.clone().prefix(it));
        Ok(PrefixKeys(ranges.collect()))
    }

    async fn next(&mut self) -> Result<Option<String>, Error> {
        while let Some(range) = self.0.front_mut() {
            if let Some(key) = range.try_next().await? {
                return Ok(Some(key));
            }
            self.0.pop_front();
        }
        Ok(None)
    }
}

/// A count of keys, created by [`Bucket::count`]. The timeout applies to each page of keys.
#[must_use = "requests do nothing unless awaited"]
pub struct CountRequest<'a> {
    /// Holds the prefix and the options.
    builder: RequestBuilder<ListRequest>,
    bucket: Bucket,
    on_progress: ProgressFn<'a>,
}

impl CountRequest<'_> {
    read_options!();

    /// Calls `report` after each 10,000 keys, with the count so far.
    pub fn on_progress<'b>(self, report: impl FnMut(u64) + Send + 'b) -> CountRequest<'b> {
        CountRequest {
            builder: self.builder,
            bucket: self.bucket,
            on_progress: Box::new(report),
        }
    }

    async fn run(mut self) -> Result<u64, Error> {
        self.builder.validate()?;
        let ListRequest {
            prefix, options, ..
        } = &self.builder.request;
        let timeout = self.builder.timeout;
        let mut keys =
            PrefixKeys::new(&self.bucket, prefix, *options, timeout, LIST_KEYS_MAX).await?;
        let mut count = 0_u64;
        while keys.next().await?.is_some() {
            count += 1;
            if count.is_multiple_of(LIST_KEYS_MAX.into()) {
                (self.on_progress)(count);
            }
        }
        Ok(count)
    }
}

impl<'a> IntoFuture for CountRequest<'a> {
    type Output = Result<u64, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl fmt::Debug for CountRequest<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("CountRequest").field(&self.builder).finish()
    }
}

/// A delete of all keys with a prefix, created by [`Bucket::delete_prefix`].
///
/// It lists the keys and deletes each one, so it is not atomic, and a key that is written meanwhile
/// may survive. The options, including the timeout, apply to each request. After an error, some
/// keys may be deleted: repeat the request to delete the others.
#[must_use = "requests do nothing unless awaited"]
pub struct DeletePrefixRequest<'a> {
    /// The template for each delete, with an empty key.
    builder: RequestBuilder<Write>,
    bucket: Bucket,
    prefix: String,
    on_progress: ProgressFn<'a>,
}

impl DeletePrefixRequest<'_> {
    write_options!();

    /// Calls `report` after each delete, with the number of keys deleted so far.
    pub fn on_progress<'b>(self, report: impl FnMut(u64) + Send + 'b) -> DeletePrefixRequest<'b> {
        DeletePrefixRequest {
            builder: self.builder,
            bucket: self.bucket,
            prefix: self.prefix,
            on_progress: Box::new(report),
        }
    }

    async fn run(mut self) -> Result<u64, Error> {
        self.builder.validate()?;
        let Options { r, pr, .. } = self.builder.request.options;
        let quorums = Options {
            r,
            pr,
            ..Options::default()
        };
        let timeout = self.builder.timeout;
        let mut keys = PrefixKeys::new(
            &self.bucket,
            &self.prefix,
            quorums,
            timeout,
            LIST_KEYS_DEFAULT,
        )
        .await?;
        let mut deletes = JoinSet::new();
        let mut deleted = 0;
        loop {
            while deletes.len() < CONCURRENCY
                && let Some(key) = keys.next().await?
            {
                let mut builder = self.builder.clone();
                builder.key().key = key;
                deletes.spawn(DeleteRequest { builder }.into_future());
            }
            match deletes.join_next().await {
                Some(Ok(result)) => result?,
                // These tasks are never aborted while this loop runs.
                Some(Err(error)) => std::panic::resume_unwind(error.into_panic()),
                None => return Ok(deleted),
            }
            deleted += 1;
            (self.on_progress)(deleted);
        }
    }
}

impl<'a> IntoFuture for DeletePrefixRequest<'a> {
    type Output = Result<u64, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl fmt::Debug for DeletePrefixRequest<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DeletePrefixRequest")
            .field(&self.prefix)
            .finish()
    }
}
