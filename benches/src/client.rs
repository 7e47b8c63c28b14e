//! Loads through the Rust client: bulk loading, and the CPU cost of requests in a closed loop.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_client::{Bucket, Client, ClientConfig, Context, Quorum};
use quorate_tests::Cluster;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

use crate::process::{average_us, cpu_time, own_cpu_time};

const REQUESTS_IN_FLIGHT: usize = 64;
const BATCHES_IN_FLIGHT: usize = 4;
/// A node may stall writes until its compactions have caught up.
const BATCH_TIMEOUT: Duration = Duration::from_secs(120);
const BATCH_ATTEMPTS: u32 = 30;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Returns a single-threaded runtime, because clients share the cores with the servers.
pub fn runtime() -> Runtime {
    Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime")
}

/// Connects a client, and runs `requests` with it.
pub fn with_client<T>(cluster: &Cluster, requests: impl AsyncFnOnce(Client) -> T) -> T {
    runtime().block_on(async {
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
    /// The key and the causal context of each put.
    pub puts: Vec<(String, Option<Context>)>,
    /// The size of each value.
    pub value_bytes: usize,
    /// The random seed of the values.
    pub seed: u64,
}

impl Batch {
    /// Writes the batch with retries, and returns the new contexts. It waits for all replicas, so
    /// that none falls behind.
    pub async fn store(self, bucket: Bucket) -> Vec<Option<Context>> {
        let mut values = vec![0; self.puts.len() * self.value_bytes];
        ChaCha8Rng::seed_from_u64(self.seed).fill_bytes(&mut values);
        let values = Bytes::from(values);
        for _ in 0..BATCH_ATTEMPTS {
            let mut batch = bucket.batch();
            let mut remaining = values.clone();
            for (key, context) in &self.puts {
                let put = bucket.put(key, remaining.split_to(self.value_bytes));
                batch = batch.write(put.context(context.clone()));
            }
            match batch.w(Quorum::All).timeout(BATCH_TIMEOUT).await {
                Ok(contexts) => return contexts,
                Err(error) => eprintln!("  retrying a batch: {error}"),
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        panic!("a batch failed {BATCH_ATTEMPTS} times");
    }
}

/// Stores the batches, a few at a time. Progress goes to standard error.
pub async fn bulk_load(bucket: Bucket, batches: impl Iterator<Item = Batch>) {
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
        keys += batch.puts.len();
        in_flight.spawn(batch.store(bucket.clone()));
    }
    in_flight.join_all().await;
}

/// The average cost per request.
#[derive(Clone, Copy, Debug)]
pub struct RequestCost {
    /// The number of requests per second.
    pub rate: f64,
    /// The CPU time of all servers.
    pub servers_us: f64,
    /// The CPU time of this process.
    pub client_us: f64,
}

/// Keeps 64 requests in flight for `duration`, and measures the CPU time of the processes
/// `servers`.
pub async fn measure_cost<R, F>(servers: &[u32], duration: Duration, request: R) -> RequestCost
where
    R: Fn() -> F + Send + Sync + 'static,
    F: Future<Output = ()> + Send,
{
    let request = Arc::new(request);
    let completed = Arc::new(AtomicU64::new(0));
    let servers_before = cpu_time(servers);
    let client_before = own_cpu_time();
    let began = Instant::now();
    let mut workers = JoinSet::new();
    for _ in 0..REQUESTS_IN_FLIGHT {
        let request = request.clone();
        let completed = completed.clone();
        workers.spawn(async move {
            while began.elapsed() < duration {
                request().await;
                completed.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    workers.join_all().await;
    let completed = completed.load(Ordering::Relaxed) as f64;
    RequestCost {
        rate: completed / began.elapsed().as_secs_f64(),
        servers_us: average_us(cpu_time(servers) - servers_before, completed),
        client_us: average_us(own_cpu_time() - client_before, completed),
    }
}
