//! Checks and creates the buckets that a restore writes to.

use quorate_client::{Client, Quorum};
use quorate_protocol::{BucketDescription, Consistency};

use crate::crdt_restore::CrdtRestorer;
use crate::error::Error;
use crate::manifest::{BucketManifest, Manifest};
use crate::write::{
    create_bucket, describe, ensure_writable, is_linearizable, missing_regions_hint,
};

/// A bucket that is ready to receive the keys of a backup.
pub(crate) struct RestoreTarget {
    /// Its name in the backup.
    pub(crate) source: String,
    /// Its name in the cluster.
    pub(crate) name: String,
    /// The number of its keys in the backup.
    pub(crate) keys: u64,
    /// `None` unless it holds counters, sets or maps.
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
        remarks: &mut Vec<String>,
    ) -> Result<RestoreTarget, Error> {
        check_consistency(client, bucket, name).await?;
        let first = client.bucket(name).keys().r(Quorum::Majority).limit(1);
        let first = first.await;
        let first = first.map_err(Error::cluster(format!("failed to list bucket '{name}'")))?;
        if !first.is_empty() && !continues {
            return Err(Error::Rejected(format!(
                "bucket '{name}' is not empty; restore under another name with --bucket '{}' \
                 --as NEW (use --continue only to resume an interrupted restore)",
                bucket.name
            )));
        }
        if let Some(properties) = &bucket.properties {
            let created = create_bucket(client, name, properties).await;
            let remark = match created
                .map_err(Error::cluster(format!("failed to create bucket '{name}'")))
            {
                Err(error) if error.has_no_replicas() => {
                    let remedy = missing_regions_hint(name, properties);
                    return Err(Error::Rejected(format!(
                        "{error}. {remedy}, then restore this bucket with --bucket"
                    )));
                }
                created => created?,
            };
            // Another client may have created the bucket first.
            check_consistency(client, bucket, name).await?;
            remarks.extend(remark);
        } else {
            let created = ensure_writable(client, name).await;
            remarks.extend(
                created.map_err(Error::cluster(format!("failed to create bucket '{name}'")))?,
            );
        }
        // The buckets of a keyspace share one remark.
        let remark = home_remark(client, bucket, name).await?;
        remarks.extend(remark.filter(|remark| !remarks.contains(remark)));
        let crdts = CrdtRestorer::begin(client, manifest, name, continues, now_ms).await;
        let crdts = crdts.map_err(Error::cluster(format!(
            "failed to start restoring bucket '{name}'"
        )))?;
        if crdts.as_ref().is_some_and(|c| c.merges_until_ms <= now_ms) {
            remarks.push(format!(
                "no resumable restore found for bucket '{name}' (maximum age 23 hours); \
                 existing keys are not merged"
            ));
        }
        Ok(RestoreTarget {
            source: bucket.name.clone(),
            name: name.to_owned(),
            keys: bucket.keys,
            crdts,
        })
    }
}

/// Explains how to move the home region to that of the backup, if the bucket has replicas there.
/// The restore does not move it, because that is a layout change and affects other buckets.
async fn home_remark(
    client: &Client,
    bucket: &BucketManifest,
    name: &str,
) -> Result<Option<String>, Error> {
    let has_nodes = |region: &&String| client.layout().machines(region) > 0;
    let Some(wanted) = bucket.home.as_ref().filter(has_nodes) else {
        return Ok(None);
    };
    let existing = describe_target(client, name).await?;
    let has_replicas = existing.regions.is_none_or(|all| all.contains(wanted));
    let home = existing.home.filter(|home| has_replicas && home != wanted);
    let keyspace = existing.keyspace;
    Ok(home.map(|home| {
        format!(
            "home region mismatch for keyspace '{keyspace}' (cluster: {home}, backup: {wanted}); \
             to move it, run `quorate keyspace alter {keyspace} --home {wanted}` and apply the \
             change"
        )
    }))
}

/// Rejects a bucket that was created with another consistency than the backup has.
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
