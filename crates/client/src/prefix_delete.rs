//! Deletes all keys with a prefix.

use std::fmt;

use quorate_protocol::{Action, Options, Write};
use tokio::task::JoinSet;

use crate::bucket::Bucket;
use crate::error::Error;
use crate::listing::Range;
use crate::options::write_options;
use crate::requests::{BoxFuture, RequestBuilder};
use crate::writes::DeleteRequest;

/// The maximum number of concurrent deletes.
const CONCURRENCY: usize = 64;

impl Bucket {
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
            keys: self.keys().prefix(prefix),
            on_progress: Box::new(|_| {}),
        }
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
    keys: Range<String>,
    on_progress: Box<dyn FnMut(u64) + Send + 'a>,
}

impl DeletePrefixRequest<'_> {
    write_options!();

    /// Calls `report` after each delete, with the number of keys deleted so far.
    pub fn on_progress<'b>(self, report: impl FnMut(u64) + Send + 'b) -> DeletePrefixRequest<'b> {
        DeletePrefixRequest {
            builder: self.builder,
            keys: self.keys,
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
        let mut keys = self.keys.options(quorums).timeout(self.builder.timeout);
        let mut deletes = JoinSet::new();
        let mut deleted = 0;
        loop {
            while deletes.len() < CONCURRENCY
                && let Some(key) = keys.try_next().await?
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
            .field(&self.keys)
            .finish()
    }
}
