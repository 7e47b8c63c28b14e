//! Writes a backup into a cluster.

use std::collections::{BTreeMap, BTreeSet};

use quorate_access::{ACCESS_KEY, AccessTable};
use quorate_client::{Client, Error as ClientError, Quorum, Refusal};
use quorate_protocol::{CLUSTER_BUCKET, Options};
use tokio::task::{JoinError, JoinSet};

use crate::clock::Clock;
use crate::crdt_restore::CrdtRestore;
use crate::error::Error;
use crate::manifest::{BackedUpBucket, Manifest};
use crate::progress::Progress;
use crate::rate_limit::RateLimit;
use crate::repository::Repository;
use crate::retries::Retries;
use crate::verify::Damage;
use crate::write::{
    StoredContent, change_crdt, create_bucket, ensure_writable, missing_regions_remedy, restored,
};

/// The maximum number of keys that are written at the same time.
const IN_FLIGHT_MAX: usize = 1024;
/// The maximum size of their values together, in bytes. A single larger value is written alone.
const BYTES_IN_FLIGHT_MAX: usize = 64 << 20;

/// How many refused keys are named.
const REFUSED_MAX: usize = 20;

/// A value that expires this soon may have expired by the clock of a node.
const EXPIRES_SOON_MS: u64 = 60_000;

/// What to restore.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// The buckets to restore, and their new names. `None` for all, with the same names.
    pub buckets: Option<BTreeMap<String, String>>,
    /// Whether an earlier restore was interrupted. Then the buckets may have keys, and keys that
    /// have a value keep it. Within 23 hours, counters, sets and maps are still merged.
    pub continues: bool,
    /// Whether to restore the credentials of clients, too. They come from the latest backup of the
    /// cluster, and are added to those that exist. If one of both says that a credential was
    /// revoked, it stays revoked.
    pub credentials: bool,
    /// How many bytes of values to write in a second. `None` for no limit.
    pub bytes_per_second: Option<u64>,
}

/// What a restore has done.
#[derive(Clone, Debug, Default)]
pub struct Restored {
    /// The number of keys that were written.
    pub keys: u64,
    /// The number of keys that had a value already, and were left alone.
    pub present: u64,
    /// The number of keys whose values have expired since the backup.
    pub expired: u64,
    /// The number of keys that are lost, because files are damaged.
    pub lost: u64,
    /// The keys that the cluster refused permanently, with the reasons. At most `REFUSED_MAX`.
    pub refused: Vec<String>,
    /// The number of these keys.
    pub refused_count: u64,
    /// The buckets of the backup that were left out, because the cluster has no node in their
    /// regions. Each has a text with the reason and the remedy.
    pub left_out: BTreeMap<String, String>,
    /// The damaged files, with the buckets that they affect.
    pub damage: Vec<Damage>,
    /// What there is to say about the properties of buckets.
    pub remarks: Vec<String>,
    /// When the backup began from which the credentials were restored, in milliseconds since the
    /// Unix epoch. Credentials that were revoked later are valid again.
    pub credentials_ms: Option<u64>,
}

/// What happened to one key.
pub(crate) enum Outcome {
    Written,
    Present,
    Expired,
    /// The cluster refuses the key permanently, for this reason.
    Refused(String),
}

/// Writes a backup into a cluster, which may have any number of nodes. The buckets must be empty,
/// unless an interrupted restore is continued. If a part of the backup is damaged, the rest is
/// restored. A bucket is left out if the cluster has none of its regions.
///
/// # Errors
/// If the cluster or the storage fails, or if a bucket has keys already.
pub async fn restore(
    client: &Client,
    repository: &Repository,
    manifest: &Manifest,
    options: &RestoreOptions,
    progress: &Progress,
) -> Result<Restored, Error> {
    let mut names = names(manifest, options)?;
    let mut restored = Restored::default();
    for bucket in &manifest.buckets {
        let Some(name) = names.get(&bucket.name) else {
            continue;
        };
        match prepare(client, bucket, name, options.continues).await? {
            Prepared::Ready(remark) => restored.remarks.extend(remark),
            Prepared::LeftOut(why) => {
                let why = format!("{why}. Then restore only this bucket, with --bucket");
                restored.left_out.insert(bucket.name.clone(), why);
                names.remove(&bucket.name);
            }
        }
    }
    let (mut crdts, now_ms) = (BTreeMap::new(), repository.shared_clock().now_ms());
    for name in names.values() {
        let begun = CrdtRestore::begin(client, manifest, name, options.continues, now_ms).await;
        let begun = begun.map_err(Error::cluster(format!("cannot begin to restore '{name}'")))?;
        if begun.as_ref().is_some_and(|b| b.merges_until_ms <= now_ms) {
            restored.remarks.push(format!(
                "bucket '{name}' has no unfinished restore of this backup from the last 23 hours, \
                 so its keys that have a value get nothing from the backup"
            ));
        }
        crdts.extend(begun.map(|begun| (name.clone(), begun)));
    }
    let wanted = manifest.buckets.iter();
    let wanted = wanted.filter(|bucket| names.contains_key(&bucket.name));
    let expected: u64 = wanted.map(|bucket| bucket.keys).sum();
    progress.expect(expected);
    let rate_limit = RateLimit::new(options.bytes_per_second);
    let is_wanted = |bucket: &str| names.contains_key(bucket);
    let mut keys = manifest.merged(repository, true).only(is_wanted);
    let mut writing: JoinSet<(usize, Result<Outcome, Error>)> = JoinSet::new();
    let mut bytes_in_flight = 0;
    let mut count = |done: Result<(usize, Result<Outcome, Error>), JoinError>| {
        let (bytes, outcome) = match done {
            Ok(done) => done,
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        };
        match outcome? {
            Outcome::Written => restored.keys += 1,
            Outcome::Present => restored.present += 1,
            Outcome::Expired => restored.expired += 1,
            Outcome::Refused(reason) => {
                restored.refused_count += 1;
                if restored.refused.len() < REFUSED_MAX {
                    restored.refused.push(reason);
                }
            }
        }
        progress.advance(1, bytes as u64);
        Ok::<usize, Error>(bytes)
    };
    while let Some(found) = keys.next(is_wanted).await? {
        let Some(content) = found.content else {
            continue; // Its file is damaged.
        };
        let bytes = content.bytes();
        while (writing.len() >= IN_FLIGHT_MAX || bytes_in_flight + bytes > BYTES_IN_FLIGHT_MAX)
            && let Some(done) = writing.join_next().await
        {
            bytes_in_flight -= count(done)?;
        }
        rate_limit.spend(bytes as u64).await;
        bytes_in_flight += bytes;
        let name = names[&found.at.bucket].clone();
        let (client, clock) = (client.clone(), repository.shared_clock());
        let (key, continues) = (found.at.key, options.continues);
        let crdts = crdts.get(&name).cloned();
        // A task of its own starts now, and not only when this function waits for it.
        writing.spawn(async move {
            let written = write(&client, &*clock, name, key, content, continues, crdts);
            (bytes, written.await)
        });
        while let Some(done) = writing.try_join_next() {
            bytes_in_flight -= count(done)?;
        }
    }
    while let Some(done) = writing.join_next().await {
        count(done)?;
    }
    // An incomplete restore keeps its markers, so that it can be continued after a repair.
    let is_complete =
        keys.damaged.is_empty() && restored.refused_count == 0 && restored.left_out.is_empty();
    let ended_ms = repository.shared_clock().now_ms();
    for (name, crdts) in &crdts {
        if now_ms < crdts.merges_until_ms && crdts.merges_until_ms <= ended_ms {
            restored.remarks.push(format!(
                "the restore of bucket '{name}' took more than 23 hours, and after that its keys \
                 that had a value got nothing from the backup"
            ));
        }
        if is_complete {
            let ended = crdts.end(client).await;
            ended.map_err(Error::cluster(format!("cannot finish restoring '{name}'")))?;
        }
    }
    let found = restored.keys + restored.present + restored.expired + restored.refused_count;
    restored.lost = if keys.damaged.is_empty() {
        0
    } else {
        expected.saturating_sub(found)
    };
    restored.damage = keys.damaged.iter().map(Damage::of).collect();
    if options.credentials {
        restored.credentials_ms = restore_credentials(client, repository, manifest).await?;
    }
    Ok(restored)
}

/// The buckets to restore, with their names in the cluster.
fn names(manifest: &Manifest, options: &RestoreOptions) -> Result<BTreeMap<String, String>, Error> {
    let has: BTreeSet<&str> = manifest.buckets.iter().map(|b| &*b.name).collect();
    let names: BTreeMap<String, String> = match &options.buckets {
        Some(buckets) => buckets.clone(),
        None => {
            let own = has.iter().filter(|name| **name != CLUSTER_BUCKET);
            own.map(|name| ((*name).to_owned(), (*name).to_owned()))
                .collect()
        }
    };
    if let Some(missing) = names.keys().find(|name| !has.contains(&***name)) {
        let known = has.iter().filter(|name| **name != CLUSTER_BUCKET);
        let known: Vec<&str> = known.copied().collect();
        return Err(Error::NotFound(format!(
            "the backup has no bucket '{missing}': it has {}",
            known.join(", ")
        )));
    }
    Ok(names)
}

/// Whether the keys of a bucket can be restored.
enum Prepared {
    /// They can. There may be a remark about the properties of the bucket.
    Ready(Option<String>),
    /// The bucket can have no replicas. This is the reason and the remedy.
    LeftOut(String),
}

/// Checks that the bucket `name` is empty, unless the restore `continues`. Creates it with the
/// properties of the backup.
async fn prepare(
    client: &Client,
    bucket: &BackedUpBucket,
    name: &str,
    continues: bool,
) -> Result<Prepared, Error> {
    let first = client.bucket(name).keys().r(Quorum::Majority).limit(1);
    let first = first.await;
    let first = match first.map_err(Error::cluster(format!("cannot list '{name}'"))) {
        Err(error) if error.has_no_replicas() => return Ok(Prepared::LeftOut(error.to_string())),
        first => first?,
    };
    if !first.is_empty() && !continues {
        return Err(Error::Refused(format!(
            "bucket '{name}' has keys already: restore it under another name with --bucket \
             '{}' --as NEW. Only if a restore into '{name}' was interrupted, add --continue",
            bucket.name
        )));
    }
    let Some(properties) = &bucket.properties else {
        let created = ensure_writable(client, name).await;
        let created = created.map_err(Error::cluster(format!("cannot create '{name}'")));
        return created.map(Prepared::Ready);
    };
    let created = create_bucket(client, name, properties).await;
    match created.map_err(Error::cluster(format!("cannot create '{name}'"))) {
        Err(error) if error.has_no_replicas() => {
            let remedy = missing_regions_remedy(name, properties);
            Ok(Prepared::LeftOut(format!("{error}. {remedy}")))
        }
        created => created.map(Prepared::Ready),
    }
}

/// Writes one key, unless it has a value. The first attempt does not read it, because the bucket
/// was empty. If a client writes the key at the same time, both values stay, as siblings.
/// With `crdts`, the value is merged into that of the key.
async fn write(
    client: &Client,
    clock: &dyn Clock,
    bucket: String,
    key: String,
    content: StoredContent,
    continues: bool,
    crdts: Option<CrdtRestore>,
) -> Result<Outcome, Error> {
    let (mut content, mut retries) = (content, Retries::default());
    let (mut attempt, mut failed_conditions) = (0, 0);
    loop {
        if !drop_expired(&mut content, clock.now_ms()) {
            return Ok(Outcome::Expired);
        }
        let written = if let (StoredContent::Crdt(stored), Some(crdts)) = (&content, &crdts) {
            let now_ms = clock.now_ms();
            let merged = crdts.write(client, &bucket, &key, stored, failed_conditions, now_ms);
            merged.await
        } else {
            // An earlier attempt may have succeeded.
            let reads_first = continues || attempt > 0 || matches!(content, StoredContent::Crdt(_));
            write_once(client, &bucket, &key, &content, reads_first).await
        };
        let error = match written {
            Ok(outcome) => return Ok(outcome),
            Err(error) => error,
        };
        attempt += 1;
        if error.refusal() == Some(Refusal::ConditionFailed) {
            failed_conditions += 1;
        }
        if retries.wait_to_write(&error, client, &bucket).await {
            continue;
        }
        let is_refused = matches!(error, ClientError::Refused { .. }) && !error.is_retryable();
        if is_refused {
            let siblings = content.siblings();
            if !drop_expired(&mut content, clock.now_ms() + EXPIRES_SOON_MS) {
                return Ok(Outcome::Expired);
            }
            if content.siblings() != siblings {
                continue;
            }
            return Ok(Outcome::Refused(format!("'{key}' of '{bucket}': {error}")));
        }
        let what = format!("cannot write '{key}' of '{bucket}'");
        return Err(Error::cluster(what)(error));
    }
}

async fn write_once(
    client: &Client,
    bucket: &str,
    key: &str,
    content: &StoredContent,
    reads_first: bool,
) -> Result<Outcome, ClientError> {
    let target = client.bucket(bucket);
    if reads_first && target.entry(key).r(Quorum::Majority).await?.is_some() {
        return Ok(Outcome::Present);
    }
    match content {
        StoredContent::Values(values) => {
            let restore = target.restore(key, restored(values));
            restore.context(None).await.map(|_| Outcome::Written)
        }
        StoredContent::Crdt(stored) => {
            match change_crdt(client, bucket, key, stored, Options::default(), None).await {
                Ok(changed) => changed.map(|_| Outcome::Written),
                Err(why) => Ok(Outcome::Refused(format!("'{key}' of '{bucket}': {why}"))),
            }
        }
    }
}

/// Drops the siblings that expire until this time. Returns whether the key still has a value then.
fn drop_expired(content: &mut StoredContent, until_ms: u64) -> bool {
    let remains = |expires_ms: Option<u64>| expires_ms.is_none_or(|end| end > until_ms);
    match content {
        StoredContent::Values(values) => {
            values.retain(|stored| remains(stored.expires_ms));
            !values.is_empty()
        }
        StoredContent::Crdt(stored) => remains(stored.expires_ms),
    }
}

/// Adds the credentials of the latest backup to those of the cluster. It may be later than the
/// backup with the values, and then it knows of more revocations. Returns when it began. `None` if
/// it has no credentials.
async fn restore_credentials(
    client: &Client,
    repository: &Repository,
    manifest: &Manifest,
) -> Result<Option<u64>, Error> {
    let latest = Manifest::latest(repository, &manifest.cluster).await?;
    let latest = latest.as_ref().unwrap_or(manifest);
    let mut keys = latest
        .merged(repository, true)
        .only(|bucket| bucket == CLUSTER_BUCKET);
    let mut saved = None;
    while let Some(found) = keys.next(|bucket| bucket == CLUSTER_BUCKET).await? {
        if found.at.key == ACCESS_KEY {
            saved = found.content;
        }
    }
    if let Some(damaged) = keys.damaged.first() {
        return Err(crate::repository::damaged(&damaged.path));
    }
    let Some(StoredContent::Values(saved)) = saved else {
        return Ok(None);
    };
    let invalid = |why: String| Error::Refused(format!("cannot restore the credentials: {why}"));
    let client = client.for_commands();
    let bucket = client.bucket(CLUSTER_BUCKET);
    let mut retries = Retries::default();
    loop {
        let written = async {
            let found = bucket.get(ACCESS_KEY).pr(Quorum::Local).await?;
            let (present, context) = found.map(|found| (found.siblings, found.context)).unzip();
            let present = present
                .into_iter()
                .flatten()
                .map(|sibling| sibling.value.data);
            let mut table = AccessTable::default();
            let saved = saved.iter().map(|saved| saved.value.data.clone());
            for encoded in saved.chain(present) {
                match AccessTable::decode(&encoded) {
                    Ok(version) => table.merge(version),
                    Err(why) => return Ok(Err(invalid(why))),
                }
            }
            let put = bucket.put(ACCESS_KEY, table.encode());
            let put = put.content_type("application/json").pw(Quorum::Local);
            put.if_unchanged(context).await.map(|_| Ok(()))
        };
        match written.await {
            Ok(written) => return written.map(|()| Some(latest.started_ms)),
            Err(error) if retries.wait(&error).await => {}
            Err(error) => return Err(Error::cluster("cannot write the credentials")(error)),
        }
    }
}
