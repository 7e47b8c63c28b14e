//! Atomic batches: several writes to one key group, that is, to keys with the same partition key.

use bytes::Bytes;
use quorate_protocol::{Action, Answer, KeyWrite, Request, Write};

use crate::bucket::Bucket;
use crate::crdt::CrdtUpdateRequest;
use crate::entry::Entry;
use crate::error::Error;
use crate::explain::ExplainOutput;
use crate::fencing::fenced;
use crate::requests::{RequestBuilder, awaited, unexpected};
use crate::writes::{DeleteRequest, PutRequest, write_options};

/// Several writes to one group under construction: await it to send them. Either all of them
/// succeed or none. The result has the context of each written value, in the order of the writes,
/// and `None` for deletes and changes. Without any writes, the result is empty.
///
/// A batch has up to 1,000 writes, and its values are together at most as large as the largest
/// value. It cannot belong to a [session](crate::Client::in_session).
///
/// Sends one request at a time. If the future is dropped before it is ready, either all writes may
/// happen or none.
#[must_use = "a request is sent when it is awaited"]
#[derive(Clone, Debug)]
pub struct BatchRequest(RequestBuilder<Write>, Bucket);

/// A write that can be part of a batch: a [`PutRequest`], a [`DeleteRequest`] or a
/// [`CrdtUpdateRequest`].
pub trait BatchOperation: sealed::Sealed {}

impl<W: sealed::Sealed> BatchOperation for W {}

mod sealed {
    use quorate_protocol::Write;

    use crate::error::Error;

    pub trait Sealed {
        /// The write, or the error for an invalid argument.
        fn into_write(self) -> Result<Write, Error>;
    }
}

/// The write, unless it has an option that only the whole batch can have.
fn part_of_batch(mut draft: RequestBuilder<Write>) -> Result<Write, Error> {
    let of_batch = ["r", "pr", "w", "pw", "dw", "sloppy", "timeout"];
    if let Some(option) = of_batch.into_iter().find(|option| draft.is_given(option)) {
        draft.refuse(format!(
            "a write in a batch has no {option}: set it for the whole batch"
        ));
    }
    if draft.is_given("return_body") {
        draft.refuse("a batch returns no values: leave return_body out".to_owned());
    }
    if draft.client.is_in_session() {
        draft.refuse("a write in a session cannot be part of a batch".to_owned());
    }
    draft.checked()
}

impl sealed::Sealed for PutRequest {
    fn into_write(self) -> Result<Write, Error> {
        part_of_batch(self.0)
    }
}

impl sealed::Sealed for DeleteRequest {
    fn into_write(self) -> Result<Write, Error> {
        part_of_batch(self.0)
    }
}

impl<R> sealed::Sealed for CrdtUpdateRequest<R> {
    fn into_write(self) -> Result<Write, Error> {
        part_of_batch(self.0)
    }
}

impl Bucket {
    /// Begins a batch: several writes to keys of one [group](Bucket::group_by), which succeed or
    /// fail together. The keys may be in several buckets, if these have the same groups and the
    /// same replicas.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let (orders, carts) = (client.bucket("orders"), client.bucket("carts"));
    /// let batch = orders.batch().write(orders.put("ada/0017", "tea"));
    /// batch.write(carts.set("ada/next").remove("tea")).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn batch(&self) -> BatchRequest {
        let draft = RequestBuilder::new(self.client.clone(), Write::default());
        BatchRequest(draft, self.clone())
    }
}

impl BatchRequest {
    /// Adds a write. The batch is refused if the write has quorums or a timeout of its own.
    pub fn write(mut self, write: impl BatchOperation) -> Self {
        match write.into_write() {
            Ok(write) => self.0.request.keys.extend(write.keys),
            Err(error) => self.0.refuse(error.to_string()),
        }
        self
    }

    /// Deletes what was read of these keys, which are in the bucket that began the batch. What
    /// others have written since stays.
    pub fn delete_entries<'a>(mut self, entries: impl IntoIterator<Item = &'a Entry>) -> Self {
        let delete = |entry: &Entry| KeyWrite {
            context: Some(entry.context.clone()),
            ..KeyWrite::new(&self.1.name, &entry.key, Action::Delete)
        };
        self.0.request.keys.extend(entries.into_iter().map(delete));
        self
    }

    write_options!();

    async fn run(mut self) -> ExplainOutput<Vec<Option<Bytes>>> {
        self.0.check_options();
        if self.0.request.keys.is_empty() {
            return ExplainOutput::unsent(self.0.checked().map(|_| Vec::new()));
        }
        let explained = self.0.send(Request::Write).await;
        explained.and_then(|answer| match answer {
            Answer::Keys(keys) => {
                let contexts = keys.iter().map(|key| key.context().clone());
                Ok(contexts
                    .map(|context| (!context.is_empty()).then_some(context))
                    .collect())
            }
            other => Err(unexpected(&other, true)),
        })
    }
}

awaited!(BatchRequest => Vec<Option<Bytes>>);
fenced!(BatchRequest => Vec<Option<Bytes>>);
