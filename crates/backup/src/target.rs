//! Checks and creates the buckets that a restore writes to.

use quorate_client::Client;
use quorate_protocol::{BucketDescription, BucketKind, Consistency};

use crate::crdt_restore::CrdtRestorer;
use crate::error::Error;
use crate::manifest::{BucketManifest, Manifest};
use crate::progress::Remarks;
use crate::settings::overlap_warning;
use crate::write::{
    PreparedBucket, describe, ensure_writable, has_keys, is_linearizable, missing_regions_hint,
    prepare_bucket,
};

/// A bucket that is ready to receive the keys of a backup.
pub(crate) struct RestoreTarget {
    /// The bucket's name in the backup.
    pub(crate) source: String,
    /// The bucket's name in the cluster.
    pub(crate) name: String,
    /// The bucket's key count in the backup.
    pub(crate) keys: u64,
    /// Whether a put with an empty context keeps the existing values as siblings.
    pub(crate) keeps_siblings: bool,
    /// The restorer for a bucket of counters, sets or maps. `None` for other bucket kinds.
    pub(crate) crdts: Option<CrdtRestorer>,
}

impl RestoreTarget {
    /// Checks that the bucket `name` has the consistency of the backup, and that it is empty unless
    /// the restore `continues`. Creates it with the properties of the backup.
    pub(crate) async fn prepare(
        client: &Client,
        manifest: &Manifest,
        bucket: &BucketManifest,
        name: &str,
        continues: bool,
        now_ms: u64,
        remarks: &mut Remarks<'_>,
    ) -> Result<RestoreTarget, Error> {
        check_consistency(client, bucket, name).await?;
        let is_empty = !has_keys(client, name)
            .await
            .map_err(Error::cluster(format!("failed to list bucket '{name}'")))?;
        if !is_empty && !continues {
            return Err(Error::Rejected(format!(
                "bucket '{name}' is not empty; restore under another name with --bucket '{}' \
                 --as NEW (use --continue only to resume an interrupted restore)",
                bucket.name
            )));
        }
        let PreparedBucket {
            description,
            remark,
        } = create_target(client, bucket, name).await?;
        let saved = bucket.properties.as_ref().unwrap_or(&bucket.defaults);
        let overlap = overlap_warning(saved, &manifest.machines, &description, &client.layout());
        let home = home_remark(client, bucket, &description);
        for remark in [remark, overlap, home].into_iter().flatten() {
            remarks.push(remark);
        }
        // Check the consistency again, in case another client created the bucket concurrently.
        check_consistency(client, bucket, name).await?;
        let crdts = CrdtRestorer::begin(client, manifest, &description, continues, now_ms)
            .await
            .map_err(Error::cluster(format!(
                "failed to start restoring bucket '{name}'"
            )))?;
        if crdts.as_ref().is_some_and(|c| c.merges_until_ms <= now_ms) {
            remarks.push(format!(
                "no resumable restore found for bucket '{name}' (maximum age 23 hours); \
                 existing keys are not merged"
            ));
        }
        let keeps_siblings = description.kind == BucketKind::MultiValue.name()
            && !description.consistency.is_linearizable();
        Ok(RestoreTarget {
            source: bucket.name.clone(),
            name: name.to_owned(),
            keys: bucket.keys,
            keeps_siblings,
            crdts,
        })
    }
}

/// Creates the bucket `name` for a bucket of the backup, if necessary.
async fn create_target(
    client: &Client,
    bucket: &BucketManifest,
    name: &str,
) -> Result<PreparedBucket, Error> {
    let failed = Error::cluster(format!("failed to create bucket '{name}'"));
    let Some(properties) = &bucket.properties else {
        return ensure_writable(client, name, &bucket.defaults)
            .await
            .map_err(failed);
    };
    match prepare_bucket(client, name, properties)
        .await
        .map_err(failed)
    {
        Err(error) if error.has_no_replicas() => {
            let remedy = missing_regions_hint(name, properties);
            let rename = if bucket.name == name { "" } else { " and --as" };
            Err(Error::Rejected(format!(
                "{error}. {remedy}, then restore this bucket with --bucket{rename}"
            )))
        }
        result => result,
    }
}

/// Returns a notice if the bucket's home region differs from the one in the backup. If the bucket
/// has replicas in the old home region, the notice explains how to switch back. A restore never
/// changes the home region itself, because that layout change would affect other buckets.
fn home_remark(
    client: &Client,
    bucket: &BucketManifest,
    existing: &BucketDescription,
) -> Option<String> {
    let wanted = bucket.home.as_ref()?;
    let home = existing.home.as_ref()?;
    if home == wanted {
        return None;
    }
    let keyspace = &existing.keyspace;
    let mismatch = format!(
        "home region mismatch for keyspace '{keyspace}' (cluster: {home}, backup: {wanted})"
    );
    let is_allowed = existing
        .regions
        .as_ref()
        .is_none_or(|all| all.contains(wanted));
    if !is_allowed || client.layout().machines(wanted) == 0 {
        return Some(mismatch);
    }
    Some(format!(
        "{mismatch}; to move it, run `quorate keyspace alter {keyspace} --home {wanted}` and \
         apply the change"
    ))
}

/// Rejects an existing bucket whose consistency differs from the backup's.
async fn check_consistency(
    client: &Client,
    bucket: &BucketManifest,
    name: &str,
) -> Result<(), Error> {
    let existing = describe_target(client, name).await?;
    let wanted = if bucket.properties.as_deref().is_some_and(is_linearizable) {
        Consistency::Linearizable
    } else {
        Consistency::Eventual
    };
    if !existing.created || existing.consistency == wanted {
        return Ok(());
    }
    Err(Error::Rejected(format!(
        "consistency mismatch for bucket '{name}' (cluster: {}, backup: {wanted}); drop the \
         bucket or restore with --bucket '{}' --as NEW",
        existing.consistency, bucket.name
    )))
}

async fn describe_target(client: &Client, name: &str) -> Result<BucketDescription, Error> {
    let context = format!("failed to describe bucket '{name}'");
    let described = describe(client, name).await;
    described.map_err(Error::cluster(context))
}
