//! `quorate count`

use quorate_client::Range;
use quorate_protocol::{LIST_KEYS_MAX, Options};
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
            let keys = bucket
                .keys()
                .prefix(&self.prefix)
                .options(self.read.into_options(Options::default()))
                .timeout(self.timeout.timeout);
            count_with_progress(keys).await
        })?;
        match format {
            Format::Json => output::json(&json!({ "bucket": self.bucket, "count": count })),
            Format::Table => output::line(&count.to_string()),
        }
    }
}

/// Like [`Range::count`], with a progress display.
pub(super) async fn count_with_progress(keys: Range<String>) -> Result<u64, Failure> {
    let mut keys = keys.page_size(LIST_KEYS_MAX);
    let mut progress = RunProgress::start_counting("keys counted", None);
    let mut count = 0;
    let result = loop {
        match keys.try_next().await {
            Ok(Some(_)) => count += 1,
            Ok(None) => break Ok(count),
            Err(error) => break Err(Failure::from_client_error(&error)),
        }
        if keys.is_page_end() {
            progress.show_count(count);
        }
    };
    progress.finish();
    result
}
