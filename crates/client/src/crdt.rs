//! Updates of counters, sets and maps.

use quorate_crdt::Operation;
use quorate_protocol::{Action, Change, KeyResponse, Options, Write};

use crate::bucket::Bucket;
use crate::client::{deadline, remaining};
use crate::entry::{CrdtValue, Entry};
use crate::error::Error;
use crate::explain::ExplainOutput;
use crate::fencing::impl_write_request;
use crate::options::{
    condition_options, context_option, idempotency_options, ttl_options, write_options,
};
use crate::requests::RequestBuilder;

/// An update of a set or map, or the deletion of a CRDT. Await it to send it.
///
/// It resolves to `None` unless you request the new value with [`return_body`](Self::return_body).
/// After an unknown outcome, the client retries only updates that consist of increments and have no
/// [`ttl`](Self::ttl).
#[must_use = "requests do nothing unless awaited"]
#[derive(Clone, Debug)]
pub struct CrdtUpdateRequest {
    pub(crate) builder: RequestBuilder<Write>,
}

impl CrdtUpdateRequest {
    /// Returns the whole value of the key after the update, or `None` if it is now empty.
    pub fn return_body(mut self) -> Self {
        self.builder.mark_set("return_body");
        self.builder.request.options.return_body = true;
        self
    }

    write_options!();
    context_option!();
    condition_options!();
    ttl_options!();
    idempotency_options!();

    pub(crate) fn with_error(mut self, reason: String) -> Self {
        self.builder.invalidate(reason);
        self
    }

    pub(crate) async fn run(self) -> ExplainOutput<Option<CrdtValue>> {
        let write = &self.builder.request;
        let key = write.keys[0].key.clone();
        let options = write.options;
        let bucket = self.builder.client.bucket(&write.keys[0].bucket);
        let deadline = deadline(self.builder.timeout);
        let output = self.builder.send_write().await;
        if options.return_body && matches!(output.result, Ok(KeyResponse::Written { .. })) {
            // Read the new value separately, because the coordinator could not return it (for
            // example, while recovering).
            let read = bucket.get_crdt(key).options(read_back_options(options));
            let value = read.timeout(remaining(deadline)).await;
            return output.and_then(|_| value.map_err(wrap_read_back_error));
        }
        output.and_then(|response| match response {
            KeyResponse::Found(content) => {
                let value = Entry::new(key, content).and_then(CrdtValue::try_from);
                value.map(Some).map_err(wrap_read_back_error)
            }
            KeyResponse::Absent | KeyResponse::Written { .. } | KeyResponse::Replies(_) => Ok(None),
        })
    }
}

impl_write_request!(CrdtUpdateRequest => Option<CrdtValue>);

/// Derives the options for reading back the new value from the options of the write.
pub(crate) fn read_back_options(write: Options) -> Options {
    Options {
        r: write.r.or(write.w),
        pr: write.pr,
        sloppy: write.sloppy,
        ..Options::default()
    }
}

/// Wraps an error from reading back the new value. The write itself was applied, so the error must
/// not suggest that a retry is safe.
pub(crate) fn wrap_read_back_error(error: Error) -> Error {
    Error::UnexpectedResponse {
        node: "the node".to_owned(),
        what: format!("without the new value (read-back failed: {error})"),
        write: true,
    }
}

#[doc(hidden)]
impl Bucket {
    /// Applies an operation to a counter, set or map. Increments get an operation id.
    pub fn change(&self, key: impl Into<String>, operation: &Operation) -> CrdtUpdateRequest {
        let change = Change {
            operations: vec![operation.encode()],
            ..Change::default()
        };
        let mut builder = self.write(key, Action::Change(change));
        if operation.increments_counter() {
            builder.generate_op_id();
        } else {
            builder.forbid("op_id", "only increments are deduplicated");
            builder.forbid("as_retry", "only increments are deduplicated");
        }
        if *operation == Operation::Delete {
            builder.forbid("ttl", "not applicable to deletes");
        }
        CrdtUpdateRequest { builder }
    }
}
