//! Merges the counters, sets and maps of a backup into those that clients change meanwhile.
//!
//! The result is as if the backup had been there first: counters add up, sets and maps get the
//! missing parts, and whatever a client has assigned stays.
//!
//! *Invariant:* a counter gets its total at most once. All increments of a restore have one
//! operation id, which a counter remembers for a day. The cluster's own bucket holds this id until
//! the restore ends, so that an interrupted restore continues with it. Without the id, a restore
//! cannot know whether a value contains the backup, and leaves it alone.

use std::time::Duration;

use quorate_client::{Bucket, Client, Error, Quorum, Refusal, Shown};
use quorate_crdt::Value;
use quorate_protocol::{BucketAction, BucketKind, CLUSTER_BUCKET};

use crate::write::{StoredCrdt, lifetime};

/// How long a restore can be continued with its id. It leaves an hour for the skew of clocks.
const ID_LIFETIME: Duration = Duration::from_secs(23 * 3_600);

/// How often a change that assigns registers has a condition. Without a limit, a map with a busy
/// counter would never be restored.
const CONDITIONAL_ATTEMPTS: u32 = 3;

/// The restore of one bucket of counters, sets or maps.
#[derive(Clone, Debug)]
pub(crate) struct CrdtRestore {
    /// Its key in the cluster's own bucket.
    marker: String,
    /// When its first run began, in milliseconds since the Unix epoch. This is its id.
    began_ms: u64,
    /// Until when it merges into keys that have a value.
    pub(crate) merges_until_ms: u64,
}

impl CrdtRestore {
    /// Begins or continues the restore of a bucket. `None` if the bucket has another kind.
    pub(crate) async fn begin(
        client: &Client,
        name: &str,
        continues: bool,
        now_ms: u64,
    ) -> Result<Option<CrdtRestore>, Error> {
        let bucket = client.bucket(name).manage(BucketAction::Show).await?;
        let kinds = [BucketKind::Counter, BucketKind::Set, BucketKind::Map];
        if !kinds.iter().any(|kind| kind.name() == bucket.kind) {
            return Ok(None);
        }
        let own = client.for_commands().bucket(CLUSTER_BUCKET);
        let mut restore = CrdtRestore {
            marker: format!("restore/{}/{name}", bucket.generation),
            began_ms: now_ms,
            merges_until_ms: 0,
        };
        if continues {
            let found = if_allowed(own.get(&restore.marker).await)?.flatten();
            let siblings = found.into_iter().flat_map(|found| found.siblings);
            let times = siblings.filter_map(|s| str::from_utf8(&s.value.data).ok()?.parse().ok());
            if let Some(began_ms) = times.max() {
                restore.began_ms = began_ms;
                restore.merges_until_ms = began_ms + ID_LIFETIME.as_millis() as u64;
                return Ok(Some(restore));
            }
            let first = client.bucket(name).keys().r(Quorum::Majority).limit(1);
            if !first.await?.is_empty() {
                return Ok(Some(restore));
            }
        }
        let put = own.put(&restore.marker, now_ms.to_string());
        if_allowed(put.ttl(ID_LIFETIME).await)?;
        restore.merges_until_ms = u64::MAX;
        Ok(Some(restore))
    }

    /// Deletes the id, so that a later restore with `--continue` changes no value.
    pub(crate) async fn end(&self, client: &Client) -> Result<(), Error> {
        let own = client.for_commands().bucket(CLUSTER_BUCKET);
        if_allowed(own.delete(&self.marker).await).map(drop)
    }

    /// Merges a value into its key. Returns whether the key has changed. `attempt` counts from 0.
    ///
    /// # Errors
    /// The outer error is that of the client. The inner one says why the value cannot be stored.
    pub(crate) async fn write(
        &self,
        bucket: &Bucket,
        key: &str,
        stored: &StoredCrdt,
        attempt: u32,
        now_ms: u64,
    ) -> Result<Result<bool, String>, Error> {
        let shown = bucket.show(key).r(Quorum::Majority).await?;
        let present = shown.as_ref().map(Shown::typed);
        if present.is_some() && now_ms >= self.merges_until_ms {
            return Ok(Ok(false));
        }
        let operation = match missing_part(&stored.value, present).map(|v| v.change_from(None)) {
            Some(Ok(Some(operation))) => operation,
            Some(Err(too_far)) => return Ok(Err(too_far.to_string())),
            None | Some(Ok(None)) => return Ok(Ok(false)),
        };
        let mut change = bucket.change(key, &operation).w(Quorum::Majority);
        // A value that a client has created keeps its expiry time.
        if present.is_none() {
            change = change.ttl(lifetime(stored.expires_ms));
        }
        if operation.counts() {
            change = change.op_id(format!("restore {}", self.began_ms)).again();
        }
        if operation.assigns() && attempt < CONDITIONAL_ATTEMPTS {
            change = change.if_unchanged(shown.as_ref().map(|shown| shown.context.clone()));
        }
        let after = change.return_body().await?;
        Ok(Ok(after.as_ref().map(Shown::typed) != present))
    }
}

/// `None` if the client may not use the cluster's own bucket. It can restore without an id there.
fn if_allowed<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.refusal() == Some(Refusal::NotAllowed) => Ok(None),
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
