//! Atomic batches: several writes to one key group, that is, to keys with the same partition key.

use quorate_protocol::{Action, KeyWrite, Response, Write};

use crate::bucket::Bucket;
use crate::context::Context;
use crate::counter::IncrementRequest;
use crate::crdt::CrdtUpdateRequest;
use crate::entry::Entry;
use crate::explain::ExplainOutput;
use crate::fencing::impl_write_request;
use crate::options::write_options;
use crate::requests::{RequestBuilder, unexpected_response};
use crate::writes::{DeleteRequest, PutRequest};

const NO_SESSIONS: &str = "batches do not support sessions; use a client without a session";

impl Bucket {
    /// Starts an atomic batch of writes to one [key group](crate::EnsureBucketRequest::group_by).
    /// The keys may span buckets that have the same keyspace, group separator and
    /// `local_conditions`.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// let orders = client.ensure_bucket("orders").group_by("/").await?;
    /// orders
    ///     .batch()
    ///     .write(orders.put("ada/0017", "tea").if_absent())
    ///     .write(orders.delete("ada/draft"))
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "transaction")]
    pub fn batch(&self) -> BatchRequest {
        let mut builder = RequestBuilder::new(&self.client, Write::default());
        if self.client.is_in_session() {
            builder.invalidate(NO_SESSIONS);
        }
        let bucket = self.name.clone();
        BatchRequest { builder, bucket }
    }
}

/// An atomic batch, created by [`Bucket::batch`]. Either all its writes are applied or none.
///
/// Await it to get one `Option<Context>` per write, in order: `Some` for a put, and `None` for a
/// delete or CRDT update. An empty batch succeeds without a request.
///
/// A batch holds up to 1,000 writes to distinct keys, and the value size limit applies to their
/// total. It cannot be part of a [session](crate::Client::in_session).
#[must_use = "requests do nothing unless awaited"]
#[derive(Clone, Debug)]
pub struct BatchRequest {
    builder: RequestBuilder<Write>,
    bucket: String,
}

impl BatchRequest {
    /// Adds a write to the batch. Set quorums, `sloppy` and the timeout on the batch itself.
    /// Setting them on an individual write is an error.
    pub fn write(mut self, write: impl BatchOperation) -> Self {
        write.add_to(&mut self);
        self
    }

    /// Deletes these entries from the bucket that started the batch. Versions written since the
    /// entries were read survive.
    pub fn delete_entries<'a>(mut self, entries: impl IntoIterator<Item = &'a Entry>) -> Self {
        let deletes = entries.into_iter().map(|entry| KeyWrite {
            context: Some(entry.context.clone().into()),
            ..KeyWrite::new(&self.bucket, &entry.key, Action::Delete)
        });
        self.builder.request.keys.extend(deletes);
        self
    }

    write_options!();

    async fn run(mut self) -> ExplainOutput<Vec<Option<Context>>> {
        self.builder.check_options();
        if self.builder.request.keys.is_empty() {
            return ExplainOutput::unsent(self.builder.validate().map(|()| Vec::new()));
        }
        let output = self.builder.send_with_op_ids().await;
        output.and_then(|response| match response {
            Response::Keys(keys) => Ok(keys
                .iter()
                .map(|key| key.context().clone())
                .map(|context| (!context.is_empty()).then(|| context.into()))
                .collect()),
            other => Err(unexpected_response(&other, true)),
        })
    }
}

impl_write_request!(BatchRequest => Vec<Option<Context>>);

/// A write that can be part of a [batch](Bucket::batch). This trait is sealed.
pub trait BatchOperation: sealed::Sealed {}

mod sealed {
    pub trait Sealed {
        /// Adds the write to the batch. An invalid write invalidates the batch.
        fn add_to(self, batch: &mut crate::batch::BatchRequest);
    }
}

macro_rules! impl_batch_operation {
    ($($request:ty),*) => {$(
        impl BatchOperation for $request {}

        impl sealed::Sealed for $request {
            fn add_to(self, batch: &mut BatchRequest) {
                match check_operation(&self.builder) {
                    Ok(()) => batch.builder.append(self.builder),
                    Err(reason) => batch.builder.invalidate(reason),
                }
            }
        }
    )*};
}

impl_batch_operation!(
    PutRequest,
    DeleteRequest,
    CrdtUpdateRequest,
    IncrementRequest
);

/// Returns the reason why a write is invalid in a batch.
fn check_operation(builder: &RequestBuilder<Write>) -> Result<(), String> {
    for &option in builder.options_set() {
        let hint = match option {
            "r" | "pr" | "w" | "pw" | "dw" | "sloppy" | "timeout" => "set the option on the batch",
            "return_body" => "read the key in a separate request",
            _ => continue,
        };
        return Err(format!(
            "{option} has no effect on a write in a batch; {hint}"
        ));
    }
    if builder.client.is_in_session() {
        return Err(NO_SESSIONS.to_owned());
    }
    Ok(())
}
