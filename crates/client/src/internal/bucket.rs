//! Raw protocol requests for a bucket.

use quorate_protocol::{
    Action, BucketAction, BucketDescription, BucketRequest, NewValue, Request, Response, Write,
};

use crate::bucket::Bucket;
use crate::context::Context;
use crate::error::Error;
use crate::explain::ExplainOutput;
use crate::options::{condition_options, context_option, write_options};
use crate::requests::{RequestBuilder, impl_request, unexpected_response};
use crate::writes::PutRequest;

/// An atomic put of several siblings. Await it to get a context that covers only those siblings.
#[must_use = "requests do nothing unless awaited"]
#[derive(Clone, Debug)]
pub struct RestoreRequest {
    builder: RequestBuilder<Write>,
}

#[doc(hidden)]
impl Bucket {
    /// Describes, creates, updates or drops the bucket, and returns its resulting properties. After
    /// a drop, the returned properties belong to the bucket's next generation.
    pub async fn manage(&self, action: BucketAction) -> Result<BucketDescription, Error> {
        let bucket = self.name.clone();
        let request = Request::Bucket(BucketRequest { bucket, action });
        let write = request.is_write();
        match self.client.call(request, None).await? {
            Response::Bucket(bucket) => {
                self.client.shared.cache_grouping(&bucket);
                Ok(*bucket)
            }
            other => Err(unexpected_response(&other, write)),
        }
    }

    /// Atomically replaces the values covered by the [context](RestoreRequest::context) with
    /// several siblings. Used by imports.
    ///
    /// The bucket's sibling limit does not apply. An `lww` bucket accepts only one value.
    pub fn restore(&self, key: impl Into<String>, values: Vec<NewValue>) -> RestoreRequest {
        let builder = self.write(key, Action::Put(values));
        RestoreRequest { builder }
    }
}

impl RestoreRequest {
    write_options!();
    context_option!();
    condition_options!();

    async fn run(self) -> ExplainOutput<Context> {
        let builder = self.builder;
        PutRequest { builder }.run().await
    }
}

impl_request!(RestoreRequest => Context);
