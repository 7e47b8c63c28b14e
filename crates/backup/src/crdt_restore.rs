//! Merges backed-up counters, sets and maps into keys that clients may be updating concurrently.
//!
//! The result is as if the restore had preceded the client updates: counters are summed, sets and
//! maps gain their missing items, and values assigned by clients are preserved.
//!
//! *Invariant:* a backed-up total is added to a counter at most once. All restores of one backup
//! into one bucket use the same operation ids, which a counter remembers for a day. A restore
//! therefore merges only within 23 hours of a time at which the bucket was empty. A *marker* in the
//! system bucket records this time until the restore completes. Without the marker, a resumed
//! restore cannot tell whether a value already includes the backup, so it leaves the value
//! unchanged. It rejects the key if the value differs from the backup and may lack part of it.

use std::time::Duration;

use quorate_client::{Bucket, Client, CrdtValue, Error, Quorum, RejectionKind};
use quorate_crdt::Value;
use quorate_protocol::{BucketDescription, BucketKind, CLUSTER_BUCKET, Options};

use crate::key_restore::{KeyProgress, majority_read};
use crate::manifest::Manifest;
use crate::parts::split_crdt;
use crate::restore::Outcome;
use crate::write::{StoredCrdt, expiry_spec, has_keys};

/// How long a restore may merge. Counters remember operation ids for 24 hours, which leaves one
/// hour for clock skew.
const MARKER_LIFETIME: Duration = Duration::from_secs(23 * 3_600);

/// Restores one bucket of counters, sets or maps.
#[derive(Clone, Debug)]
pub(crate) struct CrdtRestorer {
    /// The system bucket key of the marker that records when the restore started.
    marker: String,
    /// The prefix of the operation ids. Each part of a value has its own id.
    op_id: String,
    /// Whether an earlier, interrupted restore may have written some keys.
    continues: bool,
    /// The deadline for merging into existing values, in milliseconds since the Unix epoch.
    pub(crate) merges_until_ms: u64,
}

impl CrdtRestorer {
    /// Starts or resumes the restore of a bucket. Returns `None` unless the bucket holds counters,
    /// sets or maps.
    pub(crate) async fn begin(
        client: &Client,
        manifest: &Manifest,
        bucket: &BucketDescription,
        continues: bool,
        now_ms: u64,
    ) -> Result<Option<CrdtRestorer>, Error> {
        let name = &bucket.name;
        let kinds = [BucketKind::Counter, BucketKind::Set, BucketKind::Map];
        if !kinds.iter().any(|kind| kind.name() == bucket.kind) {
            return Ok(None);
        }
        let system_bucket = client.for_commands().bucket(CLUSTER_BUCKET);
        let backup = format!("{}-{}", manifest.number, manifest.started_ms);
        let op_id = format!("restore/{backup}/{}", bucket.generation);
        let lifetime_ms = MARKER_LIFETIME.as_millis() as u64;
        let mut restore = CrdtRestorer {
            // The marker key must change whenever the format of the operation ids does.
            marker: format!("{op_id}/parts/{name}"),
            op_id,
            continues,
            merges_until_ms: 0,
        };
        if continues {
            let found =
                ignore_permission_denied(system_bucket.get(&restore.marker).await)?.flatten();
            let siblings = found.into_iter().flat_map(|found| found.siblings);
            let times = siblings.filter_map(|s| str::from_utf8(&s.value.data).ok()?.parse().ok());
            if let Some(began_ms) = times.max() {
                restore.merges_until_ms = u64::saturating_add(began_ms, lifetime_ms);
                return Ok(Some(restore));
            }
            if has_keys(client, name).await? {
                return Ok(Some(restore));
            }
        }
        let put = system_bucket.put(&restore.marker, now_ms.to_string());
        ignore_permission_denied(put.ttl(MARKER_LIFETIME).await)?;
        restore.merges_until_ms = now_ms + lifetime_ms;
        Ok(Some(restore))
    }

    /// Deletes the restore's start marker, so that a later restore with `--continue` changes no
    /// value.
    pub(crate) async fn end(&self, client: &Client) -> Result<(), Error> {
        let system_bucket = client.for_commands().bucket(CLUSTER_BUCKET);
        ignore_permission_denied(system_bucket.delete(&self.marker).await).map(drop)
    }

    /// Merges a value into its key, part by part. After an error, the caller may retry with the
    /// same `progress`.
    pub(crate) async fn write(
        &self,
        bucket: &Bucket,
        key: &str,
        stored: &StoredCrdt,
        options: Options,
        progress: &mut KeyProgress,
        now_ms: u64,
    ) -> Result<Outcome, Error> {
        let parts = split_crdt(&stored.value);
        for (index, part) in parts.iter().enumerate().skip(progress.next_part) {
            progress.next_part = index;
            let current = bucket.get_crdt(key).options(majority_read()).await?;
            let present = current.as_ref().map(CrdtValue::typed);
            let operation = match value_to_merge(part, present).map(|v| v.change_from(None)) {
                Some(Ok(Some(operation))) => operation,
                Some(Err(overflow)) => return Ok(Outcome::Rejected(overflow.to_string())),
                None | Some(Ok(None)) => continue,
            };
            if present.is_some() && now_ms >= self.merges_until_ms && !progress.has_written {
                if self.continues && present == Some(&stored.value) {
                    return Ok(Outcome::Present);
                }
                let reason = "existing value was not merged and may lack backed-up data; restore \
                              into a new bucket with --as and compare";
                return Ok(Outcome::Rejected(reason.to_owned()));
            }
            let mut change = bucket
                .change(key, &operation)
                .options(options)
                .w(Quorum::Majority);
            // Restore the expiry time only for a new key, so that an existing value keeps its own.
            if present.is_none() {
                change = change.ttl(expiry_spec(stored.expires_ms));
            }
            if operation.increments_counter() {
                change = change.op_id(format!("{}/{index}", self.op_id)).as_retry();
            }
            change = if operation.assigns_register() || present.is_none() {
                // Use compare-and-set, because assigning a register or the expiry time could
                // overwrite a concurrent client update.
                change.if_unchanged(current.as_ref().map(|current| current.context.clone()))
            } else {
                // Make the write conditional, so that a coordinator with stale data reads the key's
                // current expiry time and applies it to the new items.
                change.if_present()
            };
            let after = change.return_body().await?;
            if after.is_none() && present.is_none() {
                let reason = "key was deleted after a previous restore; restore into a new bucket";
                return Ok(Outcome::Rejected(reason.to_owned()));
            }
            progress.has_written |= after.as_ref().map(CrdtValue::typed) != present;
        }
        Ok(progress.outcome())
    }
}

/// Maps a permission error to `None`: a client without access to the system bucket can still
/// restore, without a marker.
fn ignore_permission_denied<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.rejection() == Some(RejectionKind::PermissionDenied) => Ok(None),
        other => other.map(Some),
    }
}

/// Returns what must be merged into `present`: all counters of `value`, and any other items that
/// `present` lacks.
fn value_to_merge(value: &Value, present: Option<&Value>) -> Option<Value> {
    match (value, present) {
        (Value::Counter(_), _) | (_, None) => Some(value.clone()),
        (Value::Set(all), Some(Value::Set(present))) => {
            (!all.is_subset(present)).then(|| Value::Set(all - present))
        }
        (Value::Map(all), Some(Value::Map(present))) => {
            let mut missing = all.clone();
            missing.retain(|field, value| {
                let part = value_to_merge(value, present.get(field));
                part.map(|part| *value = part).is_some()
            });
            (!missing.is_empty()).then_some(Value::Map(missing))
        }
        _ => None,
    }
}
