//! `quorate delete-prefix`

use std::io::{self, IsTerminal};

use quorate_protocol::{Options, escape};
use serde_json::json;

use super::bucket::describe_existing;
use super::count::count_with_progress;
use crate::failure::Failure;
use crate::hints::error_message;
use crate::options::{ClusterArgs, ReadArgs, TimeoutArgs, WriteArgs};
use crate::output::{self, Format};
use crate::progress::RunProgress;
use crate::runtime;

/// Delete all keys with a prefix
///
/// Counts the keys and asks for confirmation first. Works with any bucket kind. The keys are
/// deleted one by one, so a key that is written meanwhile may survive. After a failure or an
/// interruption, repeat the command to delete the remaining keys.
#[derive(clap::Args)]
pub(crate) struct DeletePrefixArgs {
    /// Bucket name
    bucket: String,

    /// Key prefix; end it with a separator, because `acme` also matches `acme2/`
    prefix: String,

    /// Delete without asking; required if standard input is not a terminal
    #[arg(long)]
    yes: bool,

    #[command(flatten)]
    timeout: TimeoutArgs,

    #[command(flatten)]
    read: ReadArgs,

    #[command(flatten)]
    write: WriteArgs,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl DeletePrefixArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        if self.prefix.is_empty() {
            return Err(Failure::Usage(
                "the prefix is empty; use `quorate bucket drop` to delete all keys".to_owned(),
            ));
        }
        let reads = self.read.into_options(Options::default());
        // Ask between two connections, because a connection is not kept alive during the prompt.
        let count = runtime::block_on(async {
            let client = self.cluster.connect().await?;
            describe_existing(&client, &self.bucket).await?;
            let count = client
                .bucket(&self.bucket)
                .count(&self.prefix)
                .options(reads);
            count_with_progress(count.timeout(self.timeout.timeout)).await
        })?;
        let mut deleted = 0;
        if count > 0 {
            self.confirm(count)?;
            deleted = runtime::block_on(self.delete(self.write.into_options(reads), count))?;
        }
        match format {
            Format::Json => output::json(&json!({ "bucket": self.bucket, "deleted": deleted })),
            Format::Table => output::line(&format!("deleted {}", self.describe_keys(deleted))),
        }
    }

    fn confirm(&self, count: u64) -> Result<(), Failure> {
        if self.yes {
            return Ok(());
        }
        let keys = self.describe_keys(count);
        if !io::stdin().is_terminal() {
            return Err(Failure::Usage(format!(
                "confirmation required: this would delete {keys}; add --yes"
            )));
        }
        output::remark(&format!("Delete {keys}? [y/N]"));
        let mut answer = String::new();
        io::stdin()
            .read_line(&mut answer)
            .map_err(|error| Failure::io("read the answer", &error))?;
        match answer.trim().to_lowercase().as_str() {
            "y" | "yes" => Ok(()),
            _ => Err(Failure::new("cancelled: no key was deleted")),
        }
    }

    async fn delete(&self, options: Options, expected: u64) -> Result<u64, Failure> {
        let bucket = self.cluster.connect().await?.bucket(&self.bucket);
        let mut progress = RunProgress::start_counting("keys deleted", Some(expected));
        let mut deleted = 0;
        let result = bucket
            .delete_prefix(&self.prefix)
            .options(options)
            .timeout(self.timeout.timeout)
            .on_progress(|count| {
                deleted = count;
                progress.show_count(count);
            })
            .await;
        progress.finish();
        result.map_err(|error| {
            if deleted == 0 {
                return Failure::from_client_error(&error);
            }
            Failure::new(format!(
                "{}\nat least {deleted} of {expected} keys were deleted; repeat the command for \
                 the others",
                error_message(&error)
            ))
        })
    }

    fn describe_keys(&self, count: u64) -> String {
        format!(
            "{count} {} with the prefix '{}' from bucket '{}'",
            if count == 1 { "key" } else { "keys" },
            escape(&self.prefix),
            escape(&self.bucket)
        )
    }
}
