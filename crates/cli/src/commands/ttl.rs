//! `quorate ttl`

use quorate_client::{Bucket, GetRequest};
use quorate_protocol::{format_seconds, format_timestamp};
use serde_json::json;

use crate::explain;
use crate::failure::Failure;
use crate::options::WriteArgs;
use crate::output::{self, Format};
use crate::request::KeyArgs;
use crate::runtime;

/// Show a key's remaining TTL
///
/// Prints a duration, or none if the key does not expire. Works with any bucket kind. A key with
/// siblings lives as long as any of them. The exit code is 3 if the key does not exist.
#[derive(clap::Args)]
pub(crate) struct TtlArgs {
    #[command(flatten)]
    at: KeyArgs,
}

impl TtlArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let KeyArgs { bucket, key, .. } = &self.at;
        let build = |bucket: Bucket, options, timeout| {
            bucket.get_entry(key).options(options).timeout(timeout)
        };
        let (entry, explanation) =
            self.at
                .send(format, WriteArgs::default(), build, GetRequest::explain)?;
        let expires_ms = entry.ok_or_else(|| self.at.key_not_found())?.expires_ms();
        let ttl_ms = match expires_ms {
            Some(expires_ms) => Some(expires_ms.saturating_sub(self.cluster_time_ms()?)),
            None => None,
        };
        match (format, ttl_ms) {
            (Format::Json, _) => {
                let expires = expires_ms.map(format_timestamp);
                let document =
                    json!({ "bucket": bucket, "key": key, "ttl_ms": ttl_ms, "expires": expires });
                output::json(&explain::with_explanation(document, explanation.as_ref()))
            }
            (Format::Table, Some(ttl_ms)) => output::line(&format_seconds(ttl_ms / 1_000)),
            (Format::Table, None) => output::line("none"),
        }
    }

    fn cluster_time_ms(&self) -> Result<u64, Failure> {
        runtime::block_on(async {
            let client = self.at.cluster.connect().await?;
            client.cluster_time_ms().await.map_err(Failure::new)
        })
    }
}
