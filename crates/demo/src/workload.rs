//! The clients of a small shop in each region, and a probe that measures the replication lag
//! between regions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_client::{Client, EnsureBucketRequest, Error, Kind, Quorum};
use rand::RngExt;
use tokio::sync::{RwLock, RwLockWriteGuard};

use crate::http::Endpoint;
use crate::record::{DataType, Key, Value, WriteHistory, WriteOutcome};
use crate::regions::Region;
use crate::samples::Samples;

/// The pause between two operations of one kind in one region. The load is small because the demo
/// shows behaviour and does not measure throughput.
const WRITE_INTERVAL: Duration = Duration::from_millis(150);
/// The interval between two writes of the replication lag probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How often the replication lag probe checks whether its write has arrived.
const POLL_INTERVAL: Duration = Duration::from_millis(15);

/// The timeout for a new bucket to propagate to all regions.
const KNOWN_MAX: Duration = Duration::from_secs(20);

const CARTS: u32 = 20;
const ITEMS: u32 = 5;
const PROFILES: u32 = 10;

/// A client in each region.
pub(crate) type RegionalClients = BTreeMap<Region, Client>;

/// Creates the buckets. Reads and writes wait for a quorum of the client's own region.
pub(crate) async fn create_buckets(clients: &RegionalClients) -> Result<(), String> {
    let kinds = [
        ("carts", Kind::Set),
        ("stock", Kind::Counter),
        ("profiles", Kind::MultiValue),
        ("beats", Kind::Lww),
    ];
    for (name, kind) in kinds {
        create_bucket(clients, name, |bucket| {
            with_local_quorums(bucket).kind(kind)
        })
        .await?;
    }
    Ok(())
}

/// Makes `local_quorum` the bucket's default for reads and writes.
pub(crate) fn with_local_quorums(bucket: EnsureBucketRequest) -> EnsureBucketRequest {
    bucket.default_r(Quorum::Local).default_w(Quorum::Local)
}

/// Creates a bucket in `eu`, and waits until it has propagated to all regions.
pub(crate) async fn create_bucket(
    clients: &RegionalClients,
    name: &str,
    properties: impl FnOnce(EnsureBucketRequest) -> EnsureBucketRequest,
) -> Result<(), String> {
    let deadline = Instant::now() + KNOWN_MAX;
    let setup = properties(clients[&Region::Eu].ensure_bucket(name));
    let created = loop {
        let created = async { setup.clone().await?.properties().await };
        match created.await {
            Ok(created) => break created,
            // Retry, because creating a bucket needs all regions, and a node can report ready
            // before it has connected to the other regions.
            Err(error) if error.is_retryable() && Instant::now() < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Err(error) => return Err(format!("failed to create bucket '{name}': {error}")),
        }
    };
    for client in clients.values() {
        while !matches!(client.bucket(name).properties().await, Ok(known) if known == created) {
            if Instant::now() > deadline {
                return Err(format!("bucket '{name}' has not propagated to all nodes"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// The state that all clients share.
#[derive(Debug)]
pub(crate) struct ShopWorkload {
    pub(crate) record: WriteHistory,
    pub(crate) samples: Samples,
    /// Each operation holds a read lock. A write lock pauses all clients.
    open: RwLock<()>,
    /// A number that makes each written text unique.
    next: AtomicU64,
}

/// Keeps all clients paused. Dropping it resumes them, and records the pause for the plot.
#[derive(Debug)]
pub(crate) struct PauseGuard<'a> {
    _lock: RwLockWriteGuard<'a, ()>,
    samples: &'a Samples,
    start: Instant,
}

impl Drop for PauseGuard<'_> {
    fn drop(&mut self) {
        self.samples.record_pause(self.start);
    }
}

impl ShopWorkload {
    pub(crate) fn new() -> ShopWorkload {
        ShopWorkload {
            record: WriteHistory::default(),
            samples: Samples::new(),
            open: RwLock::default(),
            next: AtomicU64::new(1),
        }
    }

    /// Waits for the operations in progress, and blocks new ones until the guard is dropped.
    pub(crate) async fn pause(&self) -> PauseGuard<'_> {
        PauseGuard {
            _lock: self.open.write().await,
            samples: &self.samples,
            start: Instant::now(),
        }
    }

    /// Returns a unique value that starts with `label`.
    pub(crate) fn unique_text(&self, region: Region, label: &str) -> String {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        format!("{label} {number} from {}", region.name())
    }

    /// Adds a text to a set.
    pub(crate) async fn add(&self, client: &Client, key: &Key, text: &str) -> Result<(), Error> {
        let set = client.bucket(key.bucket).set(&key.name);
        let done = set.add(text).await;
        self.record
            .record_write(key, text, &[], WriteOutcome::from_result(&done));
        done.map(drop)
    }

    /// Adds `by` to a counter.
    pub(crate) async fn increment_counter(
        &self,
        client: &Client,
        key: &Key,
        by: i64,
    ) -> Result<(), Error> {
        let counter = client.bucket(key.bucket).counter(&key.name);
        let done = counter.add(by).await;
        self.record
            .record_increment(key, by, WriteOutcome::from_result(&done));
        done.map(drop)
    }

    /// Stores the first value of a key. A put without a context would replace an existing value.
    pub(crate) async fn put(
        &self,
        client: &Client,
        key: &Key,
        value: &[u8],
        w: Quorum,
    ) -> Result<(), Error> {
        let put = client.bucket(key.bucket).put(&key.name, value).w(w);
        let done = put.await;
        let text = String::from_utf8_lossy(value);
        self.record
            .record_write(key, &text, &[], WriteOutcome::from_result(&done));
        done.map(drop)
    }

    /// Reads a register and replaces the values that it returned. Returns how long the write took.
    pub(crate) async fn replace(
        &self,
        client: &Client,
        key: &Key,
        text: &str,
    ) -> Result<Duration, Error> {
        let found = client.bucket(key.bucket).get(&key.name).await?;
        let (siblings, context) = match found {
            Some(found) => (found.siblings, Some(found.context)),
            None => (Vec::new(), None),
        };
        if siblings.len() > 1 {
            self.record.count_conflict();
        }
        let siblings: Vec<String> = siblings
            .iter()
            .map(|sibling| &sibling.value.data)
            .map(|data| String::from_utf8_lossy(data).into_owned())
            .collect();
        let began = Instant::now();
        let put = client.bucket(key.bucket).put(&key.name, text);
        let done = put.context(context).await;
        self.record
            .record_write(key, text, &siblings, WriteOutcome::from_result(&done));
        done.map(|_| began.elapsed())
    }
}

/// Spawns a region's clients, which run until the runtime shuts down.
pub(crate) fn start(shop: &Arc<ShopWorkload>, region: Region, client: &Client) {
    for kind in [DataType::Set, DataType::Counter, DataType::MultiValue] {
        let shop = Arc::clone(shop);
        let client = client.clone();
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(WRITE_INTERVAL).await;
                let _open = shop.open.read().await;
                let began = Instant::now();
                let done = run_operation(&shop, region, &client, kind).await;
                // Ignore failures here, because the write history counts them.
                if let Ok(write) = done {
                    let took = write.unwrap_or_else(|| began.elapsed());
                    shop.samples.record_latency(region, took);
                }
            }
        });
    }
}

/// Performs one random operation. For a read-modify-write, returns the duration of the write alone.
async fn run_operation(
    shop: &ShopWorkload,
    region: Region,
    client: &Client,
    kind: DataType,
) -> Result<Option<Duration>, Error> {
    let random_below = |count| rand::rng().random_range(0..count);
    match kind {
        DataType::Set => {
            let key = Key::new(kind, "carts", format!("cart-{}", random_below(CARTS)));
            let item = shop.unique_text(region, "item");
            shop.add(client, &key, &item).await?;
        }
        DataType::Counter => {
            let key = Key::new(kind, "stock", format!("item-{}", random_below(ITEMS)));
            let by = if random_below(4) == 0 { 10 } else { -1 };
            shop.increment_counter(client, &key, by).await?;
        }
        DataType::MultiValue => {
            let key = Key::new(kind, "profiles", format!("user-{}", random_below(PROFILES)));
            let text = shop.unique_text(region, "address");
            return shop.replace(client, &key, &text).await.map(Some);
        }
    }
    Ok(None)
}

/// Spawns a task that measures the replication lag from `from` to `to` once a second. Until a write
/// arrives, its age counts as the lag. `endpoint` belongs to the first node in `to`.
pub(crate) fn start_lag_probe(
    shop: &Arc<ShopWorkload>,
    from: Region,
    to: Region,
    client: &Client,
    endpoint: Endpoint,
) {
    let shop = Arc::clone(shop);
    let client = client.clone();
    let key = Key::new(
        DataType::MultiValue,
        "beats",
        format!("{}-{}", from.name(), to.name()),
    );
    tokio::spawn(async move {
        let mut beat = 0_u64;
        loop {
            beat += 1;
            tokio::time::sleep(PROBE_INTERVAL).await;
            let open = shop.open.read().await;
            let sent = Instant::now();
            let put = client.bucket(key.bucket).put(&key.name, beat.to_string());
            if put.await.is_err() {
                continue;
            }
            drop(open);
            let mut reported = Duration::ZERO;
            while endpoint.read_local_value(&key).await != Some(heartbeat_value(beat)) {
                if sent.elapsed() > reported + PROBE_INTERVAL {
                    reported = sent.elapsed();
                    shop.samples.record_lag((from, to), reported);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            shop.samples.record_lag((from, to), sent.elapsed());
        }
    });
}

fn heartbeat_value(beat: u64) -> Value {
    Value::Texts([beat.to_string()].into())
}
