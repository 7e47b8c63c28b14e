//! The series id, which keeps an emptied cluster from continuing the backups of its lost data.
//!
//! The cluster id is in the configuration files, so it survives the loss of all disks. The series
//! id does not: the first backup stores it in the system bucket, and each manifest repeats it.

use quorate_client::{Client, Error as ClientError, Quorum};
use quorate_protocol::{CLUSTER_BUCKET, format_timestamp};

use crate::error::Error;
use crate::manifest::Manifest;
use crate::retries::RetryState;

/// The system bucket key that stores the series id. Concurrent first backups leave siblings, which
/// are all valid ids.
const SERIES_KEY: &str = "backup-series";

/// The maximum number of attempts to store a new series id. They take a few seconds in total.
const CREATE_ATTEMPTS_MAX: u32 = 6;

/// Returns the series id for the backup after `latest`.
///
/// Returns `None` if the series has no id and the cluster cannot store a new one. This is not an
/// error, so that a cluster that rejects writes is still backed up. The next backup retries storing
/// an id.
///
/// # Errors
/// If the cluster does not store the series id of `latest`, or the id cannot be read.
pub(crate) async fn series_id(
    client: &Client,
    latest: Option<&Manifest>,
    attempts: u32,
) -> Result<Option<String>, Error> {
    let client = client.for_commands();
    if let Some(latest) = latest
        && let Some(id) = &latest.series
    {
        let is_stored = has_id(&client, id, attempts)
            .await
            .map_err(Error::cluster("failed to read the backup series id"))?;
        if !is_stored {
            return Err(Error::Rejected(format!(
                "backup series mismatch: the cluster was emptied or lost data after the backup \
                 of {}; restore that backup into a new cluster, or use another backup location",
                format_timestamp(latest.started_ms)
            )));
        }
        return Ok(Some(id.clone()));
    }
    let mut retries = RetryState::new(attempts.min(CREATE_ATTEMPTS_MAX));
    loop {
        match read_or_create_id(&client).await {
            Ok(id) => return Ok(Some(id)),
            Err(error) if retries.wait(&error).await => {}
            Err(error) => {
                tracing::warn!(%error, "failed to store the backup series id");
                return Ok(None);
            }
        }
    }
}

/// Whether the cluster stores the series id. One replica suffices to prove that it does, so backups
/// continue during an outage. Proving its absence takes a quorum in each region.
async fn has_id(client: &Client, id: &str, attempts: u32) -> Result<bool, ClientError> {
    let contains_id = |ids: Vec<String>| ids.iter().any(|stored| stored == id);
    let mut retries = RetryState::new(attempts);
    loop {
        if read_ids(client, Quorum::Count(1))
            .await
            .is_ok_and(contains_id)
        {
            return Ok(true);
        }
        match read_ids(client, Quorum::Each).await {
            Err(error) if retries.wait(&error).await => {}
            result => return result.map(contains_id),
        }
    }
}

async fn read_or_create_id(client: &Client) -> Result<String, ClientError> {
    if let Some(id) = read_ids(client, Quorum::Local).await?.into_iter().min() {
        return Ok(id);
    }
    let id = format!("{:032x}", rand::random::<u128>());
    // Write with an empty context, so that a concurrent backup's series id survives as a sibling.
    client
        .bucket(CLUSTER_BUCKET)
        .put(SERIES_KEY, id.clone())
        .context(None)
        .pw(Quorum::Local)
        .await?;
    Ok(id)
}

async fn read_ids(client: &Client, quorum: Quorum) -> Result<Vec<String>, ClientError> {
    let bucket = client.bucket(CLUSTER_BUCKET);
    let object = bucket.get(SERIES_KEY).r(quorum).pr(quorum).await?;
    Ok(object
        .into_iter()
        .flat_map(|object| object.siblings)
        .map(|sibling| String::from_utf8_lossy(&sibling.value.data).into_owned())
        .collect())
}
