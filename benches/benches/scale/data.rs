//! The keys and values, and the requests that store and read them.

use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_benches::{cpu, cpu_of};
use quorate_client::{Bucket, Client, ClientConfig, Context, Quorum};
use rand::{RngCore, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::task::JoinSet;

use crate::nodes::{BenchCluster, PROGRESS_EVERY};

pub(crate) const BUCKET: &str = "b";
/// The largest batch that nodes accept. Batches are the cheapest way to store keys.
const BATCH: u64 = 1_000;
const BATCHES_IN_FLIGHT: usize = 4;
/// A node may stop writes for a while, until its compactions have caught up.
const TIMEOUT: Duration = Duration::from_secs(120);
/// How often a batch is sent before the benchmark gives up.
const ATTEMPTS: u32 = 10;

/// How the keys are spread over the partitions.
#[derive(Clone, Copy)]
pub(crate) enum KeyDistribution {
    /// All keys are in one group, and so in one partition.
    One,
    /// Each batch is a group.
    Many,
}

/// Numbered keys with random values, which do not compress.
#[derive(Clone, Copy)]
pub(crate) struct Dataset {
    groups: KeyDistribution,
    value_bytes: usize,
}

/// Maps numbers below 2³² to different ones that are far apart. Ascending keys would be on the disk
/// in the order of their dots, which is the cheapest case for a copy.
fn scatter(number: u64) -> u64 {
    u64::from((number as u32).wrapping_mul(0x9e37_79b9))
}

/// One of `keys` keys for the request with this number, chosen at random.
pub(crate) fn pick(number: u64, keys: u64) -> u64 {
    ChaCha8Rng::seed_from_u64(number).next_u64() % keys
}

/// Connects a client, and runs `requests` with it.
pub(crate) fn with_bucket<T>(nodes: &BenchCluster, requests: impl AsyncFnOnce(Bucket) -> T) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    runtime.block_on(async {
        let config = ClientConfig::load(nodes.cluster.client_config()).expect("init wrote it");
        let client = Client::connect(config).await.expect("the nodes are ready");
        let bucket = client.ensure_bucket(BUCKET).group_by("/").await;
        requests(bucket.expect("the bucket can be created")).await
    })
}

impl Dataset {
    pub(crate) fn new(groups: KeyDistribution, value_bytes: usize) -> Dataset {
        Dataset {
            groups,
            value_bytes,
        }
    }

    /// A key of 17 bytes.
    pub(crate) fn key(self, number: u64) -> String {
        self.key_beside(number, number)
    }

    /// The key with this number, in the group of the key `neighbour`.
    pub(crate) fn key_beside(self, number: u64, neighbour: u64) -> String {
        let group = match self.groups {
            KeyDistribution::One => 0,
            KeyDistribution::Many => scatter(neighbour / BATCH),
        };
        format!("{group:08x}/{:08x}", scatter(number))
    }

    pub(crate) fn value(self, number: u64) -> Vec<u8> {
        let mut value = vec![0; self.value_bytes];
        ChaCha8Rng::seed_from_u64(number).fill_bytes(&mut value);
        value
    }

    /// Stores these keys on all nodes, waits for the compactions, and prints what that has cost.
    pub(crate) fn load(self, nodes: &BenchCluster, numbers: Range<u64>) {
        if numbers.is_empty() {
            return;
        }
        let began = Instant::now();
        let servers = cpu_of(nodes.pids());
        let client = cpu();
        with_bucket(nodes, async |bucket| {
            let mut shown = Instant::now();
            let mut in_flight = JoinSet::new();
            for batch in batches(numbers.clone()) {
                if in_flight.len() == BATCHES_IN_FLIGHT {
                    let ended = in_flight.join_next().await;
                    ended.expect("a batch").expect("it is stored");
                }
                if shown.elapsed() >= PROGRESS_EVERY {
                    shown = Instant::now();
                    let seconds = began.elapsed().as_secs();
                    eprintln!("  loading, {seconds} s: {} of {}", batch.start, numbers.end);
                }
                let puts = batch.map(|number| (number, None)).collect();
                in_flight.spawn(self.store(bucket.clone(), puts));
            }
            in_flight.join_all().await;
        });
        let keys = (numbers.end - numbers.start) as f64;
        let rate = keys / began.elapsed().as_secs_f64();
        nodes.await_quiet();
        let [servers_us, client_us] = [cpu_of(nodes.pids()) - servers, cpu() - client]
            .map(|cpu| cpu.as_secs_f64() * 1e6 / keys);
        println!(
            "loaded {rate:.0} keys a second; CPU for each: servers {servers_us:.1} µs, client \
             {client_us:.1} µs"
        );
    }

    /// Stores these keys, and replaces the value of every second one.
    pub(crate) fn load_and_overwrite_half(self, nodes: &BenchCluster, numbers: Range<u64>) {
        with_bucket(nodes, async |bucket| {
            for batch in batches(numbers) {
                let puts = batch.clone().map(|number| (number, None)).collect();
                let contexts = self.store(bucket.clone(), puts).await;
                let puts = batch.zip(contexts).step_by(2).collect();
                self.store(bucket.clone(), puts).await;
            }
        });
    }

    /// Replaces the values of these keys with one batch. Returns how long that has taken.
    pub(crate) fn overwrite(
        self,
        nodes: &BenchCluster,
        numbers: impl Iterator<Item = u64>,
    ) -> Duration {
        with_bucket(nodes, async |bucket| {
            let began = Instant::now();
            self.store(bucket, numbers.map(|number| (number, None)).collect())
                .await;
            began.elapsed()
        })
    }

    /// Stores these keys on all nodes, with one request for each.
    pub(crate) fn put_each(self, nodes: &BenchCluster, numbers: Range<u64>) {
        with_bucket(nodes, async |bucket| {
            for number in numbers {
                let put = bucket.put(self.key(number), self.value(number));
                put.w(Quorum::All).await.expect("it is stored");
            }
        });
    }

    /// Sends one batch. Each put has the number of its key, and a context. Returns the new
    /// contexts.
    async fn store(
        self,
        bucket: Bucket,
        puts: Vec<(u64, Option<Context>)>,
    ) -> Vec<Option<Context>> {
        let mut values = vec![0; puts.len() * self.value_bytes];
        ChaCha8Rng::seed_from_u64(puts[0].0).fill_bytes(&mut values);
        let values = Bytes::from(values);
        for _ in 0..ATTEMPTS {
            let mut batch = bucket.batch();
            let mut values = values.clone();
            for (number, context) in &puts {
                let put = bucket.put(self.key(*number), values.split_to(self.value_bytes));
                batch = batch.write(put.context(context.clone()));
            }
            // Wait for all nodes, so that none of them falls behind.
            match batch.w(Quorum::All).timeout(TIMEOUT).await {
                Ok(contexts) => return contexts,
                Err(error) => eprintln!("  a batch is sent again: {error}"),
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        panic!("a batch has failed {ATTEMPTS} times");
    }
}

fn batches(numbers: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let end = numbers.end;
    let firsts = numbers.step_by(BATCH as usize);
    firsts.map(move |first| first..end.min(first + BATCH))
}
