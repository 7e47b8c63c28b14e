//! The keys and values, and the requests that store and read them.

use std::ops::Range;
use std::time::{Duration, Instant};

use quorate_benches::client::{Batch, bulk_load, with_bucket};
use quorate_benches::process::{average_us, cpu_time, own_cpu_time};
use quorate_client::{Context, Quorum};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::nodes::BenchCluster;

pub(crate) const BUCKET: &str = "b";
/// The largest batch that nodes accept. Batches are the cheapest way to store keys.
const BATCH: u64 = 1_000;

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
        let servers_before = cpu_time(nodes.pids());
        let client_before = own_cpu_time();
        let batches = batch_ranges(numbers.clone()).map(|range| self.batch(range));
        with_bucket(&nodes.cluster, BUCKET, async |bucket| {
            bulk_load(bucket, batches).await;
        });
        let keys = (numbers.end - numbers.start) as f64;
        let rate = keys / began.elapsed().as_secs_f64();
        nodes.await_quiet();
        let servers_us = average_us(cpu_time(nodes.pids()) - servers_before, keys);
        let client_us = average_us(own_cpu_time() - client_before, keys);
        println!(
            "loaded {rate:.0} keys a second; CPU for each: servers {servers_us:.1} µs, client \
             {client_us:.1} µs"
        );
    }

    /// Replaces the values of these keys with one batch. Returns how long that has taken.
    pub(crate) fn overwrite(
        self,
        nodes: &BenchCluster,
        numbers: impl Iterator<Item = u64>,
    ) -> Duration {
        with_bucket(&nodes.cluster, BUCKET, async |bucket| {
            let began = Instant::now();
            self.batch(numbers).store(bucket).await;
            began.elapsed()
        })
    }

    /// Stores these keys on all nodes, with one request for each.
    pub(crate) fn put_each(self, nodes: &BenchCluster, numbers: Range<u64>) {
        with_bucket(&nodes.cluster, BUCKET, async |bucket| {
            for number in numbers {
                let put = bucket.put(self.key(number), self.value(number));
                put.w(Quorum::All).await.expect("it is stored");
            }
        });
    }

    fn batch(self, numbers: impl Iterator<Item = u64>) -> Batch {
        self.batch_with_contexts(numbers.map(|number| (number, None)).collect())
    }

    /// Returns a batch of puts, each given by its key number and its context.
    fn batch_with_contexts(self, puts: Vec<(u64, Option<Context>)>) -> Batch {
        Batch {
            seed: puts[0].0,
            puts: puts
                .into_iter()
                .map(|(number, context)| (self.key(number), context))
                .collect(),
            value_bytes: self.value_bytes,
        }
    }
}

fn batch_ranges(numbers: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let end = numbers.end;
    let firsts = numbers.step_by(BATCH as usize);
    firsts.map(move |first| first..end.min(first + BATCH))
}
