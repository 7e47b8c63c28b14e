//! Reads the keys of a cluster for a backup, and finds what has changed since the previous one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use quorate_client::{Client, Error as ClientError, internal};
use quorate_crdt::KeyGrouping;
use quorate_protocol::{
    BucketDescription, LIST_KEYS_MAX, LIST_VALUE_BYTES_MAX, ListRequest, Listing, Options, Quorum,
    Rejection,
};
use quorate_ring::{Layout, Partition};
use tokio::sync::mpsc::Sender;

use crate::error::Error;
use crate::file::Change;
use crate::pages::{Paginator, ScanEntry, decode_page, request_page};
use crate::rate_limit::RateLimit;
use crate::retries::RetryState;
use crate::write::BackupPayload;

/// A bucket with fewer keys than this is listed in one request, which is cheaper than one request
/// per partition.
const SMALL_BUCKET_KEYS: u32 = 512;
/// The maximum number of concurrent single-key reads.
const KEY_READS_IN_FLIGHT: usize = 8;
/// Changed values are batched up to this size before they are sent to the writer.
const FORWARDED_BYTES: usize = LIST_VALUE_BYTES_MAX;

/// A key and its version, from the previous backup or a listing.
#[derive(Clone, Debug)]
pub(crate) struct KeyVersion {
    pub(crate) partition: u16,
    pub(crate) key: String,
    pub(crate) version: u64,
}

/// The backup action for a key.
#[derive(Clone, Debug)]
pub(crate) enum KeyUpdate {
    /// The previous backup has the current version.
    Unchanged,
    Changed(Change),
}

impl KeyUpdate {
    fn bytes(&self) -> usize {
        match self {
            KeyUpdate::Changed(change) => change.content.as_ref().map_or(0, BackupPayload::bytes),
            KeyUpdate::Unchanged => 0,
        }
    }
}

/// Reads the buckets of a cluster.
#[derive(Clone)]
pub(crate) struct ClusterReader {
    pub(crate) client: Client,
    pub(crate) layout: Arc<Layout>,
    pub(crate) rate_limit: Arc<RateLimit>,
    /// Whether a region could not be reached. From then on, only the client's own region is read.
    pub(crate) lacks_region: Arc<AtomicBool>,
    /// See [`CreateOptions::attempts`](crate::CreateOptions::attempts).
    pub(crate) attempts: u32,
}

impl ClusterReader {
    /// Returns read options that require a majority of replicas in each region. The backup then
    /// includes every write acknowledged before it started, even one with a local quorum in another
    /// region.
    fn read_options(&self) -> Options {
        let r = if self.lacks_region.load(Ordering::Relaxed) {
            Quorum::Local
        } else {
            Quorum::Each
        };
        Options {
            r: Some(r),
            sloppy: Some(false),
            allow_oversized: true,
            // A concurrent drop must not fail the backup.
            allow_missing_bucket: true,
            ..Options::default()
        }
    }

    /// Whether a failed read could make the backup skip unreachable regions, which lowers the
    /// quorum of all later reads. Such a read must get its full number of attempts.
    pub(crate) fn may_skip_regions(&self) -> bool {
        self.layout.regions().count() > 1 && !self.lacks_region.load(Ordering::Relaxed)
    }

    /// Falls back to skipping unreachable regions if a read with the quorum `r` failed because too
    /// few nodes were reachable in some region. Returns whether to retry the read without those
    /// regions.
    fn try_skip_unreachable_regions(&self, error: &ClientError, r: Option<Quorum>) -> bool {
        let has_regions = self.layout.regions().count() > 1;
        let skips_regions = has_regions && r == Some(Quorum::Each) && is_unreachable(error);
        self.lacks_region.fetch_or(skips_regions, Ordering::Relaxed);
        skips_regions
    }

    async fn read_page(&self, list: &ListRequest) -> Result<Listing, Error> {
        let mut retries = RetryState::new(self.attempts);
        loop {
            let options = self.read_options();
            let request = ListRequest {
                options,
                ..list.clone()
            };
            let error = match request_page(&self.client, request, retries.read_timeout()).await? {
                Ok(listing) => return Ok(listing),
                Err(error) => error,
            };
            if retries.wait(&error).await {
                continue;
            }
            if !self.try_skip_unreachable_regions(&error, options.r) {
                return Err(Error::cluster(format!(
                    "failed to list bucket '{}'",
                    list.bucket
                ))(error));
            }
            retries = RetryState::new(self.attempts);
        }
    }

    /// Reads a key's content and version. Returns `None` if it was deleted since its listing.
    ///
    /// Both must come from one response, and only a listing has versions. Other replicas may serve
    /// this read, so it can return an older value than the listing that found the key.
    async fn read_key(&self, bucket: &str, key: &KeyVersion) -> Result<Option<ScanEntry>, Error> {
        // A key is the first one that has itself as a prefix.
        let list = ListRequest {
            bucket: bucket.to_owned(),
            prefix: key.key.clone(),
            partition: Some(Partition(key.partition)),
            limit: 1,
            values: true,
            ..ListRequest::default()
        };
        let entries = decode_page(self.read_page(&list).await?)?;
        Ok(entries.into_iter().find(|entry| entry.key == key.key))
    }

    /// Lists a small bucket in one request. Returns `None` if the bucket has too many keys, or if
    /// the listing times out, as it may with large values on slow disks.
    pub(crate) async fn list_small_bucket(
        &self,
        bucket: &BucketDescription,
    ) -> Result<Option<Vec<KeyVersion>>, Error> {
        let grouping = KeyGrouping::new(&bucket.kind, bucket.group_by.as_deref());
        let partition_of = |key: &str| {
            let (bucket, key) = grouping.partition_key(&bucket.name, key);
            self.layout.partition_of(bucket, &key).0
        };
        let list = ListRequest {
            bucket: bucket.name.clone(),
            limit: SMALL_BUCKET_KEYS,
            options: self.read_options(),
            ..ListRequest::default()
        };
        let page = match request_page(&self.client, list.clone(), None).await? {
            Ok(page) => page,
            Err(ClientError::QuorumTimeout { .. } | ClientError::TimedOut { .. }) => {
                return Ok(None);
            }
            Err(_) => self.read_page(&list).await?,
        };
        if page.next.is_some() {
            return Ok(None);
        }
        let keys = page.keys.into_iter().zip(page.versions);
        let mut found: Vec<KeyVersion> = keys
            .map(|(key, version)| KeyVersion {
                partition: partition_of(&key),
                key,
                version,
            })
            .collect();
        found.sort_by(|a, b| sort_key(a).cmp(&sort_key(b)));
        Ok(Some(found))
    }

    /// Compares a small bucket with the previous backup, and sends the updates to `pages`.
    pub(crate) async fn stream_small_bucket(
        self,
        bucket: String,
        known: Vec<KeyVersion>,
        found: Vec<KeyVersion>,
        pages: Sender<Result<Vec<KeyUpdate>, Error>>,
    ) {
        if let Err(error) = self.compare_and_send(&bucket, known, found, &pages).await {
            let _ = pages.send(Err(error)).await;
        }
    }

    /// Reads one partition of a bucket, starting after the key `after`, and sends the updates to
    /// `pages`. `known` holds the partition's keys in the previous backup.
    pub(crate) async fn stream_partition(
        self,
        bucket: String,
        partition: u16,
        known: Vec<KeyVersion>,
        after: Option<String>,
        pages: Sender<Result<Vec<KeyUpdate>, Error>>,
    ) {
        let list = ListRequest {
            bucket,
            after,
            partition: Some(Partition(partition)),
            ..ListRequest::default()
        };
        let sent = if known.is_empty() {
            self.send_all_values(list, partition, &pages).await
        } else {
            self.send_changes(list, partition, known, &pages).await
        };
        if let Err(error) = sent {
            // Ignore a send error: the receiver is only dropped after the backup has failed.
            let _ = pages.send(Err(error)).await;
        }
    }

    /// Sends every key and value of a partition that has no keys in the previous backup.
    async fn send_all_values(
        &self,
        list: ListRequest,
        partition: u16,
        sender: &Sender<Result<Vec<KeyUpdate>, Error>>,
    ) -> Result<(), Error> {
        let bytes_max = self.rate_limit.burst_bytes();
        let mut pages = Paginator::new(ListRequest { bytes_max, ..list });
        while let Some(list) = pages.next_request() {
            let page = pages.consume_page(self.read_page(list).await?)?;
            let bytes = page
                .iter()
                .map(|listed| listed.content.bytes())
                .sum::<usize>();
            self.rate_limit.acquire(bytes as u64).await;
            let items = page
                .into_iter()
                .map(|entry| change_update(partition, entry))
                .collect();
            if sender.send(Ok(items)).await.is_err() {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Compares a partition with the previous backup page by page, and sends the updates.
    async fn send_changes(
        &self,
        mut list: ListRequest,
        partition: u16,
        known: Vec<KeyVersion>,
        pages: &Sender<Result<Vec<KeyUpdate>, Error>>,
    ) -> Result<(), Error> {
        list.limit = LIST_KEYS_MAX;
        let mut known = known.into_iter().peekable();
        loop {
            let page = self.read_page(&list).await?;
            let keys = page.keys.into_iter().zip(page.versions);
            let found: Vec<KeyVersion> = keys
                .map(|(key, version)| KeyVersion {
                    partition,
                    key,
                    version,
                })
                .collect();
            let is_in_page =
                |known: &KeyVersion| page.next.as_ref().is_none_or(|last| known.key <= *last);
            let mut before = Vec::new();
            while let Some(key) = known.next_if(is_in_page) {
                before.push(key);
            }
            let bucket = list.bucket.clone();
            self.compare_and_send(&bucket, before, found, pages).await?;
            if pages.is_closed() || page.next.is_none() {
                return Ok(());
            }
            list.after = page.next;
        }
    }

    /// Compares the previous backup's keys with the cluster's current keys, both sorted. Reads the
    /// contents of changed keys, and sends an update for each key.
    async fn compare_and_send(
        &self,
        bucket: &str,
        before: Vec<KeyVersion>,
        found: Vec<KeyVersion>,
        pages: &Sender<Result<Vec<KeyUpdate>, Error>>,
    ) -> Result<(), Error> {
        let mut items = Vec::new();
        let mut bytes = 0;
        let mut pairs = outer_join(before, found).into_iter();
        let mut reading = FuturesOrdered::new();
        loop {
            while reading.len() < KEY_READS_IN_FLIGHT
                && let Some((old, new)) = pairs.next()
            {
                reading.push_back(self.compute_key_update(bucket, old, new));
            }
            let Some(item) = reading.next().await else {
                break;
            };
            let item: Option<KeyUpdate> = item?;
            bytes += item.as_ref().map_or(0, KeyUpdate::bytes);
            items.extend(item);
            if bytes >= FORWARDED_BYTES {
                // Ignore a send error: the receiver is only dropped after the backup has failed.
                let _ = pages.send(Ok(std::mem::take(&mut items))).await;
                bytes = 0;
            }
        }
        let _ = pages.send(Ok(items)).await;
        Ok(())
    }

    /// Chooses the action for a key by comparing the previous backup with the cluster.
    async fn compute_key_update(
        &self,
        bucket: &str,
        old: Option<KeyVersion>,
        new: Option<KeyVersion>,
    ) -> Result<Option<KeyUpdate>, Error> {
        let Some(new) = new else {
            return Ok(old.map(deletion_update));
        };
        if old.as_ref().is_some_and(|old| old.version == new.version) {
            return Ok(Some(KeyUpdate::Unchanged));
        }
        let Some(entry) = self.read_key(bucket, &new).await? else {
            return Ok(old.map(deletion_update));
        };
        self.rate_limit.acquire(entry.content.bytes() as u64).await;
        Ok(Some(change_update(new.partition, entry)))
    }
}

/// Whether a request has failed because too few nodes could be reached.
fn is_unreachable(error: &ClientError) -> bool {
    matches!(error, ClientError::QuorumTimeout { .. })
        || matches!(
            internal::rejection(error),
            Some(Rejection::Unavailable { .. })
        )
}

impl Error {
    /// Whether the cluster has no node in the regions of the bucket.
    pub(crate) fn has_no_replicas(&self) -> bool {
        let Error::Cluster { source, .. } = self else {
            return false;
        };
        matches!(internal::rejection(source), Some(Rejection::NoReplicas(_)))
    }
}

/// Computes the full outer join of two sorted key lists.
fn outer_join(
    before: Vec<KeyVersion>,
    found: Vec<KeyVersion>,
) -> Vec<(Option<KeyVersion>, Option<KeyVersion>)> {
    let mut before = before.into_iter().peekable();
    let mut found = found.into_iter().peekable();
    let mut pairs = Vec::new();
    loop {
        let ordering = match (before.peek(), found.peek()) {
            (None, None) => return pairs,
            (Some(_), None) => std::cmp::Ordering::Less,
            (None, Some(_)) => std::cmp::Ordering::Greater,
            (Some(old), Some(new)) => sort_key(old).cmp(&sort_key(new)),
        };
        let old = before.next_if(|_| ordering.is_le());
        let new = found.next_if(|_| ordering.is_ge());
        pairs.push((old, new));
    }
}

/// Returns the update for a key that is new or has changed since the previous backup.
fn change_update(partition: u16, entry: ScanEntry) -> KeyUpdate {
    KeyUpdate::Changed(Change {
        partition,
        key: entry.key,
        version: entry.version,
        content: Some(entry.content),
    })
}

/// Returns the update for a key that was deleted since the previous backup.
fn deletion_update(known: KeyVersion) -> KeyUpdate {
    KeyUpdate::Changed(Change {
        partition: known.partition,
        key: known.key,
        version: known.version,
        content: None,
    })
}

/// Returns a key's sort order within its bucket.
fn sort_key(key: &KeyVersion) -> (u16, &str) {
    (key.partition, &key.key)
}
