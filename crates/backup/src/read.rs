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
use crate::pages::{Paginator, ScanEntry, request};
use crate::rate_limit::RateLimit;
use crate::retries::RetryState;
use crate::write::BackupPayload;

/// A bucket with fewer keys is read as a whole, because a request for each partition would cost
/// more.
const SMALL_BUCKET_KEYS: u32 = 512;
/// The number of keys that are read one by one at the same time.
const GETS_IN_FLIGHT: usize = 8;
/// The size at which the values of changed keys are passed on.
const FORWARDED_BYTES: usize = LIST_VALUE_BYTES_MAX;

/// A key of the previous backup.
#[derive(Clone, Debug)]
pub(crate) struct KeyVersion {
    pub(crate) partition: u16,
    pub(crate) key: String,
    pub(crate) version: u64,
}

/// The backup action for a key.
#[derive(Clone, Debug)]
pub(crate) enum KeyUpdate {
    /// The previous backup has it.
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
    /// A majority of the replicas in each region must respond. So the backup has every write that
    /// was acknowledged before it began, even one with a local quorum in another region.
    fn options(&self) -> Options {
        let r = if self.lacks_region.load(Ordering::Relaxed) {
            Quorum::Local
        } else {
            Quorum::Each
        };
        Options {
            r: Some(r),
            sloppy: Some(false),
            allow_oversized: true,
            ..Options::default()
        }
    }

    /// Whether a failed read could lower the quorum of all later ones. It needs all its attempts.
    pub(crate) fn may_give_up_region(&self) -> bool {
        self.layout.regions().count() > 1 && !self.lacks_region.load(Ordering::Relaxed)
    }

    /// Whether to continue without unreachable regions. `r` is the quorum that was missed.
    fn continue_without_region(&self, error: &ClientError, r: Option<Quorum>) -> bool {
        let has_regions = self.layout.regions().count() > 1;
        let gives_up = has_regions && r == Some(Quorum::Each) && is_unreachable(error);
        self.lacks_region.fetch_or(gives_up, Ordering::Relaxed);
        gives_up
    }

    async fn page(&self, list: &ListRequest) -> Result<Listing, Error> {
        let mut retries = RetryState::new(self.attempts);
        loop {
            let options = self.options();
            let draft = ListRequest {
                options,
                ..list.clone()
            };
            let error = match request(&self.client, draft, retries.read_timeout()).await? {
                Ok(listing) => return Ok(listing),
                Err(error) => error,
            };
            if retries.wait(&error).await {
                continue;
            }
            if !self.continue_without_region(&error, options.r) {
                return Err(Error::cluster(format!(
                    "failed to list bucket '{}'",
                    list.bucket
                ))(error));
            }
            retries = RetryState::new(self.attempts);
        }
    }

    /// The current content of a key. `None` if it was deleted meanwhile.
    async fn get(&self, bucket: &str, key: &str) -> Result<Option<BackupPayload>, Error> {
        let mut retries = RetryState::new(self.attempts);
        loop {
            let options = self.options();
            let read = self.client.bucket(bucket).get_entry(key).options(options);
            match read.timeout(retries.read_timeout()).await {
                Ok(entry) => return Ok(entry.map(BackupPayload::from)),
                Err(error) if retries.wait(&error).await => {}
                Err(error) if self.continue_without_region(&error, options.r) => {
                    retries = RetryState::new(self.attempts);
                }
                Err(error) => {
                    return Err(Error::cluster(format!("failed to read key '{key}'"))(error));
                }
            }
        }
    }

    /// Lists a bucket with few keys. `None` if it has many, or if the listing times out, as it may
    /// with large values on slow disks.
    pub(crate) async fn small_bucket(
        &self,
        bucket: &BucketDescription,
    ) -> Result<Option<Vec<KeyVersion>>, Error> {
        let grouping = KeyGrouping::new(&bucket.kind, bucket.group_by.as_deref());
        let partition = |key: &str| {
            let (bucket, key) = grouping.placed_by(&bucket.name, key);
            self.layout.partition_of(bucket, &key).0
        };
        let list = ListRequest {
            bucket: bucket.name.clone(),
            limit: SMALL_BUCKET_KEYS,
            options: self.options(),
            ..ListRequest::default()
        };
        let page = match request(&self.client, list.clone(), None).await? {
            Ok(page) => page,
            Err(ClientError::QuorumTimeout { .. } | ClientError::TimedOut { .. }) => {
                return Ok(None);
            }
            Err(_) => self.page(&list).await?,
        };
        if page.next.is_some() {
            return Ok(None);
        }
        let keys = page.keys.into_iter().zip(page.versions);
        let mut found: Vec<KeyVersion> = keys
            .map(|(key, version)| KeyVersion {
                partition: partition(&key),
                key,
                version,
            })
            .collect();
        found.sort_by(|a, b| order(a).cmp(&order(b)));
        Ok(Some(found))
    }

    /// Sends the keys of a small bucket, compared with the previous backup.
    pub(crate) async fn small(
        self,
        bucket: String,
        known: Vec<KeyVersion>,
        found: Vec<KeyVersion>,
        pages: Sender<Result<Vec<KeyUpdate>, Error>>,
    ) {
        let sent = self.compare(&bucket, known, found, &pages);
        if let Err(error) = sent.await {
            let _ = pages.send(Err(error)).await;
        }
    }

    /// Reads a partition of a bucket, and sends its keys page by page. `known` has its keys in the
    /// previous backup. Keys up to `after` are left out.
    pub(crate) async fn partition(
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
            self.all_values(list, partition, &pages).await
        } else {
            self.changes(list, partition, known, &pages).await
        };
        if let Err(error) = sent {
            // If the receiver is gone, the backup has failed already.
            let _ = pages.send(Err(error)).await;
        }
    }

    /// Sends all keys of a partition that the previous backup does not have.
    async fn all_values(
        &self,
        list: ListRequest,
        partition: u16,
        sender: &Sender<Result<Vec<KeyUpdate>, Error>>,
    ) -> Result<(), Error> {
        let bytes_max = self.rate_limit.burst_bytes();
        let mut pages = Paginator::new(ListRequest { bytes_max, ..list });
        while let Some(list) = pages.list() {
            let page = pages.take(self.page(list).await?)?;
            let bytes = page
                .iter()
                .map(|listed| listed.content.bytes())
                .sum::<usize>();
            self.rate_limit.spend(bytes as u64).await;
            let changed = |listed: ScanEntry| {
                KeyUpdate::Changed(Change {
                    partition,
                    key: listed.key,
                    version: listed.version,
                    content: Some(listed.content),
                })
            };
            let items = page.into_iter().map(changed).collect();
            if sender.send(Ok(items)).await.is_err() {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Sends the keys of a partition, compared with the previous backup.
    async fn changes(
        &self,
        mut list: ListRequest,
        partition: u16,
        known: Vec<KeyVersion>,
        pages: &Sender<Result<Vec<KeyUpdate>, Error>>,
    ) -> Result<(), Error> {
        list.limit = LIST_KEYS_MAX;
        let mut known = known.into_iter().peekable();
        loop {
            let page = self.page(&list).await?;
            let keys = page.keys.into_iter().zip(page.versions);
            let found = keys.map(|(key, version)| KeyVersion {
                partition,
                key,
                version,
            });
            let found: Vec<KeyVersion> = found.collect();
            let is_within = |known: &KeyVersion| page.next.as_ref().is_none_or(|n| known.key <= *n);
            let mut before = Vec::new();
            while let Some(key) = known.next_if(is_within) {
                before.push(key);
            }
            let bucket = list.bucket.clone();
            self.compare(&bucket, before, found, pages).await?;
            if pages.is_closed() || page.next.is_none() {
                return Ok(());
            }
            list.after = page.next;
        }
    }

    /// Compares the keys of the previous backup with those that the cluster has now. Both are in
    /// order. Reads the contents of the keys that were changed, and sends everything.
    async fn compare(
        &self,
        bucket: &str,
        before: Vec<KeyVersion>,
        found: Vec<KeyVersion>,
        pages: &Sender<Result<Vec<KeyUpdate>, Error>>,
    ) -> Result<(), Error> {
        let (mut items, mut bytes) = (Vec::new(), 0);
        let mut pairs = pairs(before, found).into_iter();
        let mut reading = FuturesOrdered::new();
        loop {
            while reading.len() < GETS_IN_FLIGHT
                && let Some((old, new)) = pairs.next()
            {
                reading.push_back(self.item(bucket, old, new));
            }
            let Some(item) = reading.next().await else {
                break;
            };
            let item: Option<KeyUpdate> = item?;
            bytes += item.as_ref().map_or(0, KeyUpdate::bytes);
            items.extend(item);
            if bytes >= FORWARDED_BYTES {
                // If the receiver is gone, the backup has failed already.
                let _ = pages.send(Ok(std::mem::take(&mut items))).await;
                bytes = 0;
            }
        }
        let _ = pages.send(Ok(items)).await;
        Ok(())
    }

    /// Chooses the action for a key by comparing the previous backup with the cluster.
    async fn item(
        &self,
        bucket: &str,
        old: Option<KeyVersion>,
        new: Option<KeyVersion>,
    ) -> Result<Option<KeyUpdate>, Error> {
        let Some(new) = new else {
            return Ok(old.map(deleted));
        };
        if old.as_ref().is_some_and(|old| old.version == new.version) {
            return Ok(Some(KeyUpdate::Unchanged));
        }
        let had_all_regions = !self.lacks_region.load(Ordering::Relaxed);
        let Some(content) = self.get(bucket, &new.key).await? else {
            return Ok(old.map(deleted));
        };
        // If a region was lost since the listing, this content may be older than the version. With
        // another version, the next backup reads the key again.
        let lost_region = had_all_regions && self.lacks_region.load(Ordering::Relaxed);
        self.rate_limit.spend(content.bytes() as u64).await;
        Ok(Some(KeyUpdate::Changed(Change {
            partition: new.partition,
            key: new.key,
            version: if lost_region { 0 } else { new.version },
            content: Some(content),
        })))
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

/// Pairs the keys of two lists, which are in order.
fn pairs(
    before: Vec<KeyVersion>,
    found: Vec<KeyVersion>,
) -> Vec<(Option<KeyVersion>, Option<KeyVersion>)> {
    let (mut before, mut found) = (before.into_iter().peekable(), found.into_iter().peekable());
    let mut pairs = Vec::new();
    loop {
        let which = match (before.peek(), found.peek()) {
            (None, None) => return pairs,
            (Some(_), None) => std::cmp::Ordering::Less,
            (None, Some(_)) => std::cmp::Ordering::Greater,
            (Some(old), Some(new)) => order(old).cmp(&order(new)),
        };
        let old = before.next_if(|_| which.is_le());
        let new = found.next_if(|_| which.is_ge());
        pairs.push((old, new));
    }
}

/// The item of a key that the cluster no longer has.
fn deleted(known: KeyVersion) -> KeyUpdate {
    KeyUpdate::Changed(Change {
        partition: known.partition,
        key: known.key,
        version: known.version,
        content: None,
    })
}

/// The place of a key in the order of its bucket.
fn order(key: &KeyVersion) -> (u16, &str) {
    (key.partition, &key.key)
}
