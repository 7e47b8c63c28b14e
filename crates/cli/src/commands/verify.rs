//! `quorate verify`

use std::time::Instant;

use quorate_backup::RetryState;
use quorate_client::Client;
use quorate_protocol::{Options, VALUE_BYTES_MAX};
use serde_json::json;

use crate::failure::Failure;
use crate::feed::{self, LoadedFile};
use crate::options::{ClusterArgs, ReadArgs, TimeoutArgs};
use crate::output::{self, Format, human_bytes};
use crate::problems::ErrorReport;
use crate::runtime;
use crate::tree::SourceDirectory;

/// Verify imported files against the stored values
///
/// Takes the same directories as `quorate import`. Reads each file's key, and compares the BLAKE3
/// hashes of the file and the stored value. The exit code is 1 if any key is absent, differs,
/// cannot be read, or has siblings that are not all equal to the file.
#[derive(clap::Args)]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    source: SourceArgs,

    /// Bucket name
    bucket: String,

    #[command(flatten)]
    timeout: TimeoutArgs,

    #[command(flatten)]
    read: ReadArgs,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// The files to verify.
#[derive(clap::Args)]
struct SourceArgs {
    /// Directory to verify (repeatable); NAME=PATH adds the key prefix NAME/. A path containing '='
    /// must start with / or ./
    #[arg(long = "dir", value_name = "[NAME=]PATH", required = true)]
    dirs: Vec<SourceDirectory>,

    /// Maximum file size to compare, in bytes; should match the nodes' value_bytes_max
    #[arg(long, value_name = "BYTES", default_value_t = VALUE_BYTES_MAX as u64)]
    value_bytes_max: u64,
}

/// The result for one file.
struct FileComparison {
    key: String,
    bytes: u64,
    /// The mismatch, or `None` if the value is correct.
    mismatch: Option<String>,
}

impl VerifyArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let started = Instant::now();
        let mut problems = ErrorReport::default();
        let mut intact = 0u64;
        let mut bytes = 0u64;
        let options = self.read.into_options(Options::default());
        runtime::block_on(async {
            let client = self.cluster.connect().await?;
            let work = |item| {
                verify_file(
                    client.clone(),
                    self.bucket.clone(),
                    item,
                    options,
                    self.timeout,
                )
            };
            let done = |problems: &mut ErrorReport, outcome: FileComparison| match outcome.mismatch
            {
                None => {
                    intact += 1;
                    bytes += outcome.bytes;
                }
                Some(mismatch) => problems.fail(&outcome.key, &mismatch),
            };
            feed::process_files(
                self.source.dirs,
                self.source.value_bytes_max,
                &mut problems,
                work,
                done,
            )
            .await
        })?;
        let seconds = started.elapsed().as_secs_f64();
        match format {
            Format::Json => output::json(&json!({
                "bucket": self.bucket,
                "intact": intact,
                "bytes": bytes,
                "seconds": seconds,
                "problems": problems.to_json(),
            }))?,
            Format::Table => {
                problems.print();
                output::line(&format!(
                    "{intact} values intact, {} in {seconds:.1} s; {} skipped, {} failed",
                    human_bytes(bytes),
                    problems.skipped(),
                    problems.failed(),
                ))?;
            }
        }
        Failure::reported_unless(problems.failed() == 0)
    }
}

/// Reads a file's key, with retries, and compares the value with the file.
async fn verify_file(
    client: Client,
    bucket: String,
    item: LoadedFile,
    options: Options,
    TimeoutArgs { timeout }: TimeoutArgs,
) -> FileComparison {
    let mut retries = RetryState::default();
    let mismatch = loop {
        match client
            .bucket(&bucket)
            .get(&item.key)
            .options(options)
            .timeout(timeout)
            .await
        {
            Ok(None) => break Some("absent".to_owned()),
            Ok(Some(fetched)) => {
                break match &fetched.siblings[..] {
                    [only] => describe_difference(&item.data, &only.value.data),
                    // Accept siblings that all equal the file, because a retried import can create
                    // them.
                    siblings if siblings.iter().all(|s| s.value.data == item.data) => None,
                    siblings => Some(format!(
                        "content mismatch: at least one of {} siblings differs from the file",
                        siblings.len()
                    )),
                };
            }
            Err(error) => {
                if !retries.wait(&error).await {
                    break Some(error.to_string());
                }
            }
        }
    };
    FileComparison {
        key: item.key,
        bytes: item.data.len() as u64,
        mismatch,
    }
}

/// Describes the difference between a file and its stored value. `None` if they are equal.
fn describe_difference(file: &[u8], value: &[u8]) -> Option<String> {
    let expected = blake3::hash(file);
    let found = blake3::hash(value);
    if expected == found {
        return None;
    }
    Some(format!(
        "content mismatch: file is {} bytes (blake3 {}), value is {} bytes (blake3 {})",
        file.len(),
        expected.to_hex(),
        value.len(),
        found.to_hex()
    ))
}
