//! The arguments and the request path shared by all single-key commands.

use std::future::IntoFuture;
use std::time::Duration;

use clap::Args;
use quorate_client::{Bucket, Error, ExplainOutput, ExplainRequest};
use quorate_protocol::{
    BucketAction, BucketKind, BucketRequirement, Explanation, Options, Rejection, TIMEOUT_DEFAULT,
    escape,
};

use crate::explain;
use crate::failure::Failure;
use crate::options::{ClusterArgs, ReadArgs, TimeoutArgs, WriteArgs};
use crate::output::Format;
use crate::runtime;

/// A key, and the options of every request for it.
#[derive(Args)]
pub(crate) struct KeyArgs {
    /// Bucket name
    pub(crate) bucket: String,

    /// Key name
    pub(crate) key: String,

    /// Trace the request: replicas contacted, their responses and latencies, and the cause of any
    /// siblings. Printed to standard error, or in the `explain` field with -o json
    #[arg(long)]
    explain: bool,

    #[command(flatten)]
    timeout: TimeoutArgs,

    #[command(flatten)]
    pub(crate) read: ReadArgs,

    /// Allow fallback nodes to replace unreachable primaries: true or false [default: the bucket's
    /// setting, normally true]
    #[arg(long, value_name = "BOOL")]
    sloppy: Option<bool>,

    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,

    /// The bucket kind to verify before sending the request.
    #[arg(skip)]
    pub(crate) expected_kind: Option<BucketKind>,
}

impl KeyArgs {
    /// Sends the request created by `build`, wrapping it with `explain` if `--explain` is set.
    /// Returns the result and the trace, if any.
    pub(crate) fn send<R, T>(
        &self,
        format: Format,
        write: WriteArgs,
        build: impl FnOnce(Bucket, Options, Option<Duration>) -> R,
        explain: fn(R) -> ExplainRequest<R>,
    ) -> Result<(T, Option<Explanation>), Failure>
    where
        R: IntoFuture<Output = Result<T, Error>>,
        ExplainRequest<R>: IntoFuture<Output = ExplainOutput<T>>,
    {
        let options = Options {
            sloppy: self.sloppy,
            ..write.into_options(self.read.into_options(Options::default()))
        };
        let (mut result, explanation) = runtime::block_on(async {
            let bucket = self.cluster.connect().await?.bucket(&self.bucket);
            if let Some(kind) = self.expected_kind {
                self.check_kind(&bucket, kind).await?;
            }
            let request = build(bucket, options, self.timeout.timeout);
            Ok(if self.explain {
                let explained = explain(request).await;
                (
                    explained.result,
                    explained.explanation.map(Explanation::from),
                )
            } else {
                (request.await, None)
            })
        })?;
        // Put the expected bucket kind into the error. The node cannot infer it from a delete,
        // because every CRDT kind supports deletes.
        if let Some(kind) = self.expected_kind
            && let Err(Error::Rejected { rejection, .. }) = &mut result
            && let Rejection::BucketMismatch(mismatch) = rejection
        {
            mismatch.required = BucketRequirement::Kind(kind);
        }
        explain::report(result, explanation, format, &self.bucket, &self.key)
    }

    /// Fails if the bucket was created with another kind. Gets and deletes of CRDTs carry no kind,
    /// so the node cannot check it.
    async fn check_kind(&self, bucket: &Bucket, expected: BucketKind) -> Result<(), Failure> {
        let timeout = self.timeout.timeout.unwrap_or(TIMEOUT_DEFAULT);
        let actual = tokio::time::timeout(timeout, bucket.manage(BucketAction::Show))
            .await
            .map_err(|_| Failure::new("bucket lookup timed out; the request was not sent"))?
            .map_err(|error| Failure::from_client_error(&error))?;
        if actual.has_fixed_kind() && actual.kind != expected.name() {
            return Err(Failure::new(format!(
                "wrong bucket kind: '{}' has kind {}, expected {expected}; check the bucket name \
                 with `quorate bucket list`",
                self.bucket, actual.kind
            )));
        }
        Ok(())
    }

    /// Returns the "key not found" error.
    pub(crate) fn key_not_found(&self) -> Failure {
        Failure::NotFound(format!(
            "key '{}' not found in bucket '{}'",
            escape(&self.key),
            escape(&self.bucket)
        ))
    }
}
