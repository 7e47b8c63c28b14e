//! `quorate delete`

use quorate_client::{Bucket, Context, DeleteRequest, FencedRequest};
use serde_json::json;

use crate::explain;
use crate::failure::Failure;
use crate::options::{ConditionArgs, WriteArgs};
use crate::output::{self, Format};
use crate::request::KeyArgs;

/// Delete a key
///
/// With --context, deletes only the values that were read and preserves later writes. Otherwise,
/// deletes the values returned by a read quorum. An unconditional delete of a missing key succeeds.
/// If a condition fails, nothing changes and the exit code is 4.
#[derive(clap::Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    at: KeyArgs,

    /// Causal context from an earlier response; delete only the values that were read
    #[arg(long)]
    context: Option<Context>,

    #[command(flatten)]
    condition: ConditionArgs,

    #[command(flatten)]
    write: WriteArgs,
}

impl DeleteArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let KeyArgs { bucket, key, .. } = &self.at;
        let build = |bucket: Bucket, options, timeout| {
            let delete = bucket
                .delete(key)
                .options(options)
                .timeout(timeout)
                .condition(self.condition.condition());
            match self.context {
                Some(context) => delete.context(context).return_fencing_token(),
                None => delete.return_fencing_token(),
            }
        };
        let explain = FencedRequest::<DeleteRequest>::explain;
        let (written, explanation) = self.at.send(format, self.write, build, explain)?;
        if format == Format::Json {
            let deleted = json!({ "bucket": bucket, "key": key, "deleted": true });
            let deleted = output::with_fencing_token(deleted, written.fencing_token());
            output::json(&explain::with_explanation(deleted, explanation.as_ref()))?;
        }
        Ok(())
    }
}
