//! `quorate count`

use quorate_client::CountRequest;
use quorate_protocol::Options;
use serde_json::json;

use crate::failure::Failure;
use crate::options::{ClusterArgs, ReadArgs, TimeoutArgs};
use crate::output::{self, Format};
use crate::progress::RunProgress;
use crate::runtime;

/// Count the keys in a bucket
///
/// Reads all keys, but transfers no values. For a quick estimate, use `quorate bucket show`.
#[derive(clap::Args)]
pub(crate) struct CountArgs {
    /// Bucket name
    bucket: String,

    /// Count only keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,

    #[command(flatten)]
    timeout: TimeoutArgs,

    #[command(flatten)]
    read: ReadArgs,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl CountArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let count = runtime::block_on(async {
            let bucket = self.cluster.connect().await?.bucket(&self.bucket);
            let options = self.read.into_options(Options::default());
            let count = bucket.count(&self.prefix).options(options);
            count_with_progress(count.timeout(self.timeout.timeout)).await
        })?;
        match format {
            Format::Json => output::json(&json!({ "bucket": self.bucket, "count": count })),
            Format::Table => output::line(&count.to_string()),
        }
    }
}

/// Runs a count with a progress display.
pub(super) async fn count_with_progress(count: CountRequest<'_>) -> Result<u64, Failure> {
    let mut progress = RunProgress::start_counting("keys counted", None);
    let result = count.on_progress(|count| progress.show_count(count)).await;
    progress.finish();
    result.map_err(|error| Failure::from_client_error(&error))
}
