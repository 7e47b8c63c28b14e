//! Raw protocol requests for a bucket.

use bytes::Bytes;
use quorate_protocol::{
    Action, Answer, BucketAction, BucketDescription, BucketRequest, NewValue, Request, Write,
};

use crate::bucket::Bucket;
use crate::error::Error;
use crate::explain::ExplainOutput;
use crate::requests::{RequestBuilder, awaited, unexpected};
use crate::writes::{conditions, stored, write_options};

/// A restore under construction: await it to send it. The result is a context that covers only the
/// restored values.
///
/// Sends one request at a time. If the future is dropped before it is ready, either all values may
/// be stored or none.
#[must_use = "a request is sent when it is awaited"]
#[derive(Clone, Debug)]
pub struct RestoreRequest(RequestBuilder<Write>);

#[doc(hidden)]
impl Bucket {
    /// Shows, creates, changes or drops the bucket. Returns its properties afterwards. After a
    /// drop, these are those of its next generation.
    pub async fn manage(&self, action: BucketAction) -> Result<BucketDescription, Error> {
        let bucket = self.name.clone();
        let request = Request::Bucket(BucketRequest { bucket, action });
        let write = request.is_write();
        match self.client.call(request, None).await? {
            Answer::Bucket(bucket) => {
                self.client.shared.learn_groups(&bucket);
                Ok(*bucket)
            }
            other => Err(unexpected(&other, write)),
        }
    }

    /// Stores several siblings in place of the values that the [context](RestoreRequest::context)
    /// covers. This is one change: either all siblings are stored or none. Imports use this.
    ///
    /// The bucket's limit on siblings does not apply. An `lww` bucket takes one value.
    pub fn restore(&self, key: impl Into<String>, values: Vec<NewValue>) -> RestoreRequest {
        RestoreRequest(self.write(key, Action::Put(values)))
    }
}

impl RestoreRequest {
    write_options!();
    conditions!();

    async fn run(self) -> ExplainOutput<Bytes> {
        stored(self.0).await
    }
}

awaited!(RestoreRequest => Bytes);
