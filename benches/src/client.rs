//! Prepares the data of a benchmark, through the Rust client.

use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_client::{Bucket, Client, ClientConfig, Quorum};
use quorate_tests::Cluster;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::runtime::Builder;
use tokio::task::JoinSet;

/// The largest batch that nodes accept.
pub const BATCH_KEYS_MAX: usize = 1_000;
/// These two define the keys of `quorate bench`, as in its `workload.rs`.
const KEY_GROUPS: u64 = 4096;
const SCATTER: u64 = 0x9e37_79b9_7f4a_7c15;
const BATCHES_IN_FLIGHT: usize = 4;
/// A node may stall writes until its compactions have caught up.
const BATCH_TIMEOUT: Duration = Duration::from_secs(120);
const BATCH_ATTEMPTS: u32 = 30;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Connects a client, and runs `requests` with it.
pub fn with_client<T>(cluster: &Cluster, requests: impl AsyncFnOnce(Client) -> T) -> T {
    let runtime = Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(async {
        let config = ClientConfig::load(cluster.client_config()).expect("init wrote it");
        let client = Client::connect(config).await.expect("the nodes are ready");
        requests(client).await
    })
}

/// Creates the bucket `name`, grouped by `/`, if it does not exist, and runs `requests` with it.
pub fn with_bucket<T>(cluster: &Cluster, name: &str, requests: impl AsyncFnOnce(Bucket) -> T) -> T {
    with_client(cluster, async |client| {
        let bucket = client.ensure_bucket(name).group_by("/").await;
        requests(bucket.expect("the bucket can be created")).await
    })
}

/// Puts to the keys of one group, with random values that do not compress.
#[derive(Debug)]
pub struct Batch {
    /// The keys.
    pub keys: Vec<String>,
    /// The size of each value.
    pub value_bytes: usize,
    /// The random seed of the values.
    pub seed: u64,
}

impl Batch {
    /// Writes the batch with retries. It waits for all replicas, so that none falls behind.
    pub async fn store(self, bucket: Bucket) {
        let mut values = vec![0; self.keys.len() * self.value_bytes];
        ChaCha8Rng::seed_from_u64(self.seed).fill_bytes(&mut values);
        let values = Bytes::from(values);
        for _ in 0..BATCH_ATTEMPTS {
            let mut batch = bucket.batch();
            let mut remaining = values.clone();
            for key in &self.keys {
                let put = bucket.put(key, remaining.split_to(self.value_bytes));
                batch = batch.write(put);
            }
            match batch.w(Quorum::All).timeout(BATCH_TIMEOUT).await {
                Ok(_) => return,
                Err(error) => eprintln!("  retrying a batch: {error}"),
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        panic!("a batch failed {BATCH_ATTEMPTS} times");
    }
}

/// Returns batches with the working set of `quorate bench --keys KEYS --size VALUE_BYTES`. They
/// store it much faster than that command's preload.
pub fn working_set(keys: u64, value_bytes: usize) -> impl Iterator<Item = Batch> {
    // Numbers with the same remainder have the same group.
    (0..KEY_GROUPS).flat_map(move |first| {
        let numbers: Vec<u64> = (first..keys).step_by(KEY_GROUPS as usize).collect();
        let batches = numbers.chunks(BATCH_KEYS_MAX).map(|numbers| Batch {
            keys: numbers.iter().copied().map(key_name).collect(),
            value_bytes,
            seed: numbers[0],
        });
        batches.collect::<Vec<_>>()
    })
}

fn key_name(number: u64) -> String {
    let scattered = number.wrapping_mul(SCATTER);
    let group = scattered % KEY_GROUPS;
    format!("key-{group:03x}/{:013x}", scattered / KEY_GROUPS)
}

/// Stores the batches, a few at a time, and returns the number of keys. Progress goes to standard
/// error.
pub async fn bulk_load(bucket: Bucket, batches: impl Iterator<Item = Batch>) -> usize {
    let began = Instant::now();
    let mut last_progress = began;
    let mut keys = 0;
    let mut in_flight = JoinSet::new();
    for batch in batches {
        if in_flight.len() == BATCHES_IN_FLIGHT {
            let result = in_flight.join_next().await.expect("a batch is in flight");
            result.expect("the batch is stored");
        }
        if last_progress.elapsed() >= PROGRESS_INTERVAL {
            last_progress = Instant::now();
            eprintln!("  loading, {} s: {keys} keys", began.elapsed().as_secs());
        }
        keys += batch.keys.len();
        in_flight.spawn(batch.store(bucket.clone()));
    }
    in_flight.join_all().await;
    keys
}
