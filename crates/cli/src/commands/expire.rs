//! `quorate expire` and `quorate persist`

use clap::Args;
use quorate_client::{Bucket, ExpireRequest, FencedRequest};
use quorate_protocol::ExpirySpec;
use serde_json::json;

use crate::explain;
use crate::failure::Failure;
use crate::options::{self, WriteArgs};
use crate::output::{self, Format};
use crate::request::KeyArgs;

/// Set a key's TTL
///
/// Works with any bucket kind and does not modify the value. The exit code is 3 if the key does not
/// exist.
#[derive(Args)]
pub(crate) struct ExpireArgs {
    #[command(flatten)]
    target: TargetArgs,

    /// TTL, from 1s to 10 years, or none for no expiry
    #[arg(value_name = "DURATION", value_parser = options::parse_expiry)]
    ttl: ExpirySpec,

    /// Never shorten the current TTL
    #[arg(long)]
    extend_only: bool,
}

/// Remove a key's TTL
///
/// Works with any bucket kind and does not modify the value. The exit code is 3 if the key does not
/// exist.
#[derive(Args)]
pub(crate) struct PersistArgs {
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Args)]
struct TargetArgs {
    #[command(flatten)]
    at: KeyArgs,

    #[command(flatten)]
    write: WriteArgs,
}

impl ExpireArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        self.target.run(format, self.ttl, self.extend_only)
    }
}

impl PersistArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        self.target.run(format, ExpirySpec::Unlimited, false)
    }
}

impl TargetArgs {
    fn run(self, format: Format, expiry: ExpirySpec, extend_only: bool) -> Result<(), Failure> {
        let KeyArgs { bucket, key, .. } = &self.at;
        let build = |bucket: Bucket, options, timeout| {
            let expire = bucket.expire(key, expiry).options(options).timeout(timeout);
            if extend_only {
                expire.extend_only().return_fencing_token()
            } else {
                expire.return_fencing_token()
            }
        };
        let explain = FencedRequest::<ExpireRequest>::explain;
        let (written, explanation) = self.at.send(format, self.write, build, explain)?;
        let is_present = written.value;
        if !is_present {
            return Err(self.at.key_not_found());
        }
        if format == Format::Json {
            let document = json!({ "bucket": bucket, "key": key });
            let document = output::with_fencing_token(document, written.fencing_token());
            output::json(&explain::with_explanation(document, explanation.as_ref()))?;
        }
        Ok(())
    }
}
