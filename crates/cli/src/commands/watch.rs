//! `quorate watch`

use std::io;

use quorate_client::WatchEvent;
use serde_json::json;

use super::list::entry_lines;
use crate::failure::Failure;
use crate::lines::Writer;
use crate::options::ClusterArgs;
use crate::output::{self, Format};
use crate::runtime;

/// Watch a key or prefix for changes
///
/// Prints the current values, like `quorate list --values`, followed by updates. Deleted and
/// expired keys are shown as "(absent)". Intermediate states may be skipped. The watch survives
/// node failures and runs until interrupted. Without a key or prefix, the whole bucket is watched.
/// The watch fails if it covers more than 10,000 keys.
///
/// With -o json, values use the export format. A missing key is
/// {"absent":true,"bucket":"...","key":"..."}, and {"ready":true} follows the initial values.
#[derive(clap::Args)]
pub(crate) struct WatchArgs {
    /// Bucket name
    bucket: String,

    /// Key to watch
    #[arg(conflicts_with = "prefix")]
    key: Option<String>,

    /// Watch all keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl WatchArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        runtime::block_on(async {
            let bucket = self.cluster.connect().await?.bucket(&self.bucket);
            let (mut watch, watched) = match &self.key {
                Some(key) => (bucket.watch(key), format!("key {key:?}")),
                None => (
                    bucket.watch_prefix(&self.prefix),
                    format!("prefix {:?}", self.prefix),
                ),
            };
            if format == Format::Table {
                output::remark(&format!("watching {watched} in bucket {:?}", self.bucket));
            }
            let writer = Writer::start(Box::new(io::stdout()));
            let outcome = loop {
                let event = match watch.try_next().await {
                    Ok(Some(event)) => event,
                    Ok(None) => break Ok(()),
                    Err(error) => break Err(Failure::from_client_error(&error)),
                };
                let text = match (event, format) {
                    (WatchEvent::Value { entry, .. }, _) => {
                        entry_lines(&self.bucket, entry, format)
                    }
                    (WatchEvent::Absent { key, .. }, Format::Table) => {
                        format!("{}\t(absent)\n", output::quoted(&key))
                    }
                    (WatchEvent::Absent { key, .. }, Format::Json) => {
                        let line = json!({ "absent": true, "bucket": self.bucket, "key": key });
                        format!("{}\n", output::escape(&line.to_string()))
                    }
                    (WatchEvent::Ready { .. }, Format::Json) => "{\"ready\":true}\n".to_owned(),
                    _ => continue,
                };
                if writer.write(text.into_bytes(), None).await.is_err() {
                    break Ok(());
                }
            };
            let written = writer.finish().ignore_broken_pipe().result;
            written.map_err(|error| Failure::io("write", &error))?;
            outcome
        })
    }
}
