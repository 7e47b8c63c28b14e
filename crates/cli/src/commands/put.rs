//! `quorate put`

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use quorate_client::{Bucket, Context, FencedRequest, PutRequest};
use quorate_protocol::{ExpirySpec, VALUE_BYTES_CEILING, VALUE_BYTES_MAX};
use serde_json::json;

use crate::explain;
use crate::failure::Failure;
use crate::options::{ConditionArgs, TtlArgs, WriteArgs};
use crate::output::{self, Format};
use crate::request::KeyArgs;

/// Store a value
///
/// Overwrites the current values; only concurrent puts create siblings. With the context of a get,
/// replaces only the values that were read. With --context none, replaces nothing.
///
/// If a condition fails, nothing is stored and the exit code is 4. Of several concurrent puts with
/// the same condition, only one succeeds. During node failures or network partitions, two may
/// succeed and create siblings.
///
/// In a linearizable bucket, only one put succeeds even during failures, and a context acts as a
/// condition.
///
/// Prints nothing. With -o json, prints the write's causal context, and its fencing token if the
/// bucket is linearizable.
#[derive(clap::Args)]
pub(crate) struct PutArgs {
    #[command(flatten)]
    at: KeyArgs,

    /// Value to store [default: read from standard input, which must not be empty]
    #[arg(conflicts_with = "file")]
    value: Option<String>,

    /// Read the value from this file; - for standard input
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,

    /// Causal context from an earlier response; replace only the values that were read. Use `none`
    /// to keep all existing values
    #[arg(long)]
    context: Option<Context>,

    /// Media type of the value
    #[arg(long, value_name = "TYPE")]
    content_type: Option<String>,

    #[command(flatten)]
    ttl: TtlArgs,

    /// Metadata to store with the value; may be repeated
    #[arg(long, value_name = "NAME=TEXT", value_parser = parse_metadata)]
    meta: Vec<(String, String)>,

    #[command(flatten)]
    condition: ConditionArgs,

    #[command(flatten)]
    write: WriteArgs,
}

impl PutArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let condition = self.condition.condition();
        let keeps_ttl = matches!(self.ttl.expiry(), Some(ExpirySpec::MsIfNew(_)));
        if self.at.read.has_quorum() && condition.is_none() && !keeps_ttl {
            return Err(Failure::Usage(
                "--r and --pr have no effect on an unconditional put; remove them, or add \
                 --if-absent, --if-present or --if-match"
                    .to_owned(),
            ));
        }
        let value = match (self.value, self.file.as_deref()) {
            (Some(text), _) => Bytes::from(text),
            (None, Some(file)) if file != Path::new("-") => read_file(file)?,
            (None, file) => read_standard_input(file.is_some())?,
        };
        let build = |bucket: Bucket, options, timeout| {
            let mut put = bucket
                .put(&self.at.key, value)
                .options(options)
                .timeout(timeout)
                .condition(condition);
            if let Some(context) = self.context {
                put = put.context(context);
            }
            if let Some(ttl) = self.ttl.expiry() {
                put = put.ttl(ttl);
            }
            if let Some(content_type) = self.content_type {
                put = put.content_type(content_type);
            }
            for (name, text) in self.meta {
                put = put.meta(name, text);
            }
            put.return_fencing_token()
        };
        let explain = FencedRequest::<PutRequest>::explain;
        let (written, explanation) = self.at.send(format, self.write, build, explain)?;
        if format == Format::Json {
            let stored = json!({
                "bucket": self.at.bucket,
                "key": self.at.key,
                "context": written.value.to_string(),
            });
            let stored = output::with_fencing_token(stored, written.fencing_token());
            output::json(&explain::with_explanation(stored, explanation.as_ref()))?;
        }
        Ok(())
    }
}

/// Reads the value from standard input. Empty input is rejected unless the user passed `--file -`,
/// because it usually indicates a missing argument, as in `quorate put products/tea x`.
fn read_standard_input(is_explicit: bool) -> Result<Bytes, Failure> {
    let stdin = io::stdin().lock();
    if stdin.is_terminal() {
        output::remark("reading the value from the terminal; press Ctrl-D to finish");
    }
    let value = read_value(stdin, "standard input")?;
    if value.is_empty() && !is_explicit {
        return Err(Failure::Usage(
            "missing value: standard input is empty; pass VALUE, or use --file - to store an \
             empty value"
                .to_owned(),
        ));
    }
    Ok(value)
}

fn read_file(path: &Path) -> Result<Bytes, Failure> {
    let name = path.display().to_string();
    let to_failure = |error| Failure::io(format!("read {name}"), &error);
    let file = File::open(path).map_err(to_failure)?;
    check_size(file.metadata().map_err(to_failure)?.len(), &name)?;
    read_value(file, &name)
}

/// Reads a value, but no more than any cluster accepts.
fn read_value(source: impl Read, name: &str) -> Result<Bytes, Failure> {
    let mut value = Vec::new();
    source
        .take(VALUE_BYTES_CEILING as u64 + 1)
        .read_to_end(&mut value)
        .map_err(|error| Failure::io(format!("read {name}"), &error))?;
    check_size(value.len() as u64, name)?;
    Ok(value.into())
}

fn check_size(bytes: u64, name: &str) -> Result<(), Failure> {
    if bytes <= VALUE_BYTES_CEILING as u64 {
        return Ok(());
    }
    Err(Failure::new(format!(
        "value too large: {name} has more than {VALUE_BYTES_CEILING} bytes, the highest \
         value_bytes_max (default {VALUE_BYTES_MAX}); split it across several keys"
    )))
}

fn parse_metadata(argument: &str) -> Result<(String, String), String> {
    match argument.split_once('=') {
        Some((name, text)) if !name.is_empty() => Ok((name.to_owned(), text.to_owned())),
        _ => Err("expected NAME=TEXT".to_owned()),
    }
}
