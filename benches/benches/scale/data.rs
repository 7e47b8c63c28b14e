//! The keys and values, and the requests that store them.

use std::ops::Range;
use std::time::{Duration, Instant};

use quorate_benches::client::{BATCH_KEYS_MAX, Batch, bulk_load, with_bucket};
use quorate_benches::process::{average_us, cpu_time, own_cpu_time};
use quorate_client::Quorum;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::nodes::BenchCluster;

pub(crate) const BUCKET: &str = "b";

/// Stores the batches on all nodes, waits for the compactions, and prints what that has cost.
pub(crate) fn load(nodes: &BenchCluster, batches: impl Iterator<Item = Batch>) {
    let began = Instant::now();
    let servers_before = cpu_time(nodes.pids());
    let client_before = own_cpu_time();
    let keys = with_bucket(&nodes.cluster, BUCKET, async |bucket| {
        bulk_load(bucket, batches).await as f64
    });
    let rate = keys / began.elapsed().as_secs_f64();
    nodes.await_quiet();
    let servers_us = average_us(cpu_time(nodes.pids()) - servers_before, keys);
    let client_us = average_us(own_cpu_time() - client_before, keys);
    println!(
        "loaded {rate:.0} keys a second; CPU for each: servers {servers_us:.1} µs, client \
         {client_us:.1} µs"
    );
}

/// Numbered keys in one group, and so in one partition. Their random values do not compress.
#[derive(Clone, Copy)]
pub(crate) struct Group {
    pub(crate) value_bytes: usize,
}

/// Maps numbers below 2³² to different ones that are far apart. Ascending keys would be on the disk
/// in the order of their dots, which is the cheapest case for a copy.
fn scatter(number: u64) -> u64 {
    u64::from((number as u32).wrapping_mul(0x9e37_79b9))
}

impl Group {
    /// A key of 17 bytes.
    fn key(number: u64) -> String {
        format!("00000000/{:08x}", scatter(number))
    }

    fn value(self, number: u64) -> Vec<u8> {
        let mut value = vec![0; self.value_bytes];
        ChaCha8Rng::seed_from_u64(number).fill_bytes(&mut value);
        value
    }

    /// Returns batches with this number of keys.
    pub(crate) fn batches(self, keys: u64) -> impl Iterator<Item = Batch> {
        let firsts = (0..keys).step_by(BATCH_KEYS_MAX);
        firsts.map(move |first| self.batch((first..keys).take(BATCH_KEYS_MAX)))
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
                let put = bucket.put(Group::key(number), self.value(number));
                put.w(Quorum::All).await.expect("it is stored");
            }
        });
    }

    fn batch(self, numbers: impl Iterator<Item = u64>) -> Batch {
        let numbers: Vec<u64> = numbers.collect();
        Batch {
            seed: numbers[0],
            keys: numbers.into_iter().map(Group::key).collect(),
            value_bytes: self.value_bytes,
        }
    }
}
