//! Merges the counters, sets and maps of a backup into those that clients change meanwhile.
//!
//! The result is as if the backup had been there first: counters add up, sets and maps get the
//! missing parts, and whatever a client has assigned stays.
//!
//! *Invariant:* a counter gets the total of a backup at most once. All restores of one backup into
//! one bucket use the same operation ids, which a counter remembers for a day. So a restore merges
//! only within 23 hours of a moment at which the bucket was empty. A *marker* in the cluster's own
//! bucket holds this moment until the restore is complete. Without the marker, a continued restore
//! cannot know whether a value contains the backup, and leaves it alone. It rejects the key if the
//! value differs from the backup and may lack a part of it.

use std::time::Duration;

use quorate_client::{Bucket, Client, CrdtValue, Error, Quorum, RejectionKind};
use quorate_crdt::Value;
use quorate_protocol::{BucketDescription, BucketKind, CLUSTER_BUCKET, Options};

use crate::key_restore::{KeyProgress, majority_read};
use crate::manifest::Manifest;
use crate::parts::split_crdt;
use crate::restore::Outcome;
use crate::write::{StoredCrdt, lifetime};

/// How long a restore merges. It leaves an hour of the counters' day for the skew of clocks.
const MARKER_LIFETIME: Duration = Duration::from_secs(23 * 3_600);

/// The restore of one bucket of counters, sets or maps.
#[derive(Clone, Debug)]
pub(crate) struct CrdtRestorer {
    /// The key of its marker in the cluster's own bucket.
    marker: String,
    /// The prefix of its operation ids. Each part of a value has its own id.
    op_id: String,
    /// Whether an earlier run may have restored some keys.
    continues: bool,
    /// Until when it merges into keys that have a value, in milliseconds since the Unix epoch.
    pub(crate) merges_until_ms: u64,
}

impl CrdtRestorer {
    /// Begins or continues the restore of a bucket. `None` if the bucket has another kind.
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
        let own = client.for_commands().bucket(CLUSTER_BUCKET);
        let backup = format!("{}-{}", manifest.number, manifest.started_ms);
        let op_id = format!("restore/{backup}/{}", bucket.generation);
        let lifetime_ms = MARKER_LIFETIME.as_millis() as u64;
        let mut restore = CrdtRestorer {
            // The name must change with the format of the parts' operation ids.
            marker: format!("{op_id}/parts/{name}"),
            op_id,
            continues,
            merges_until_ms: 0,
        };
        if continues {
            let found = if_allowed(own.get(&restore.marker).await)?.flatten();
            let siblings = found.into_iter().flat_map(|found| found.siblings);
            let times = siblings.filter_map(|s| str::from_utf8(&s.value.data).ok()?.parse().ok());
            if let Some(began_ms) = times.max() {
                restore.merges_until_ms = u64::saturating_add(began_ms, lifetime_ms);
                return Ok(Some(restore));
            }
            let first = client.bucket(name).keys().r(Quorum::Majority).limit(1);
            if !first.await?.is_empty() {
                return Ok(Some(restore));
            }
        }
        let put = own.put(&restore.marker, now_ms.to_string());
        if_allowed(put.ttl(MARKER_LIFETIME).await)?;
        restore.merges_until_ms = now_ms + lifetime_ms;
        Ok(Some(restore))
    }

    /// Deletes the marker, so that a later restore with `--continue` changes no value.
    pub(crate) async fn end(&self, client: &Client) -> Result<(), Error> {
        let own = client.for_commands().bucket(CLUSTER_BUCKET);
        if_allowed(own.delete(&self.marker).await).map(drop)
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
            let shown = bucket.get_crdt(key).options(majority_read()).await?;
            let present = shown.as_ref().map(CrdtValue::typed);
            let operation = match missing_part(part, present).map(|v| v.change_from(None)) {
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
            // A value that a client has created keeps its expiry time.
            if present.is_none() {
                change = change.ttl(lifetime(stored.expires_ms));
            }
            if operation.counts() {
                change = change.op_id(format!("{}/{index}", self.op_id)).as_retry();
            }
            change = if operation.assigns() || present.is_none() {
                // Registers and expiry times overwrite.
                change.if_unchanged(shown.as_ref().map(|shown| shown.context.clone()))
            } else {
                // The condition makes a stale coordinator read the expiry time for the new items.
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

/// `None` if the client may not use the cluster's own bucket. It can restore without a marker.
fn if_allowed<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.rejection() == Some(RejectionKind::PermissionDenied) => Ok(None),
        other => other.map(Some),
    }
}

/// All counters of a value, and its other parts that `present` lacks.
fn missing_part(value: &Value, present: Option<&Value>) -> Option<Value> {
    match (value, present) {
        (Value::Counter(_), _) | (_, None) => Some(value.clone()),
        (Value::Set(all), Some(Value::Set(present))) => {
            (!all.is_subset(present)).then(|| Value::Set(all - present))
        }
        (Value::Map(all), Some(Value::Map(present))) => {
            let mut missing = all.clone();
            missing.retain(|field, value| {
                let part = missing_part(value, present.get(field));
                part.map(|part| *value = part).is_some()
            });
            (!missing.is_empty()).then_some(Value::Map(missing))
        }
        _ => None,
    }
}
