//! Keeps `quorate import` out of buckets that have data, unless the user passed `--overwrite`.

use std::collections::BTreeSet;

use quorate_backup::{RetryState, has_keys};
use quorate_client::Client;

use crate::hints::error_message;

/// Checks each bucket of an import before its first key.
pub(crate) struct OverwriteGuard {
    may_overwrite: bool,
    /// The buckets that were empty when the import reached them.
    checked: BTreeSet<String>,
}

impl OverwriteGuard {
    pub(crate) fn new(may_overwrite: bool) -> Self {
        OverwriteGuard {
            may_overwrite,
            checked: BTreeSet::new(),
        }
    }

    /// Whether the import may write to the bucket without a further [check](Self::check).
    pub(crate) fn allows(&self, bucket: &str) -> bool {
        self.may_overwrite || self.checked.contains(bucket)
    }

    /// Returns an error message unless the import may write to the bucket.
    pub(crate) async fn check(&mut self, client: &Client, bucket: &str) -> Result<(), String> {
        let mut retries = RetryState::default();
        while !self.allows(bucket) {
            let reason = match has_keys(client, bucket).await {
                Ok(false) => {
                    self.checked.insert(bucket.to_owned());
                    break;
                }
                Ok(true) => "bucket is not empty; use --overwrite to replace keys that differ, or \
                             to resume an interrupted import"
                    .to_owned(),
                Err(error) if retries.wait(&error).await => continue,
                Err(error) => error_message(&error),
            };
            return Err(format!("cannot import into bucket '{bucket}': {reason}"));
        }
        Ok(())
    }
}
