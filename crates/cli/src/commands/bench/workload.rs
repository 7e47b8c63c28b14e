//! Chooses requests, and sends them through the client library.

use std::cell::RefCell;

use futures_util::{StreamExt, TryStreamExt, stream};
use quorate_client::{Bucket, Context, Error};
use rand::distr::weighted::WeightedIndex;
use rand::{Rng, RngExt};

use super::args::{BenchArgs, OperationMix, YcsbWorkload};

/// The number of concurrent writes while preloading the working set.
const PRELOAD_CONCURRENCY: usize = 64;
/// An odd multiplier, which makes multiplication a bijection on `u64`. It scatters consecutive key
/// numbers across the key order, like real keys. Ascending keys would make a sorted store look
/// faster than it is.
const SCATTER: u64 = 0x9e37_79b9_7f4a_7c15;
/// The skew of the Zipfian distribution in YCSB.
const ZIPFIAN_EXPONENT: f64 = 0.99;

/// The kind of a benchmark request.
#[derive(Clone, Copy, Debug)]
pub(super) enum RequestKind {
    Put,
    Get,
    ReadModifyWrite,
}

impl RequestKind {
    /// Returns the label used in the results.
    pub(super) fn name(self) -> &'static str {
        match self {
            RequestKind::Put => "put",
            RequestKind::Get => "get",
            RequestKind::ReadModifyWrite => "read-modify-write",
        }
    }
}

/// Sends the requests of a benchmark.
pub(super) struct Workload<'a> {
    args: &'a BenchArgs,
    bucket: Bucket,
    /// With `--overwrite`, the number and causal context of each key that has no write in flight.
    /// Concurrent writes to one key would create siblings.
    idle: RefCell<Vec<(u64, Context)>>,
    /// With `--workload`, the popularity of the keys.
    zipfian: Option<WeightedIndex<f64>>,
}

impl<'a> Workload<'a> {
    pub(super) fn new(args: &'a BenchArgs, bucket: Bucket) -> Workload<'a> {
        let idle = RefCell::default();
        let zipfian = args.workload.map(|_| zipfian_distribution(args.keys));
        Workload {
            args,
            bucket,
            idle,
            zipfian,
        }
    }

    /// Ensures that every key in the working set has a single value of the configured size.
    pub(super) async fn prepare(&self) -> Result<(), Error> {
        stream::iter(0..self.args.keys)
            .map(|number| self.prepare_key(number))
            .buffer_unordered(PRELOAD_CONCURRENCY)
            .try_collect()
            .await
    }

    async fn prepare_key(&self, number: u64) -> Result<(), Error> {
        let options = self.args.read_options();
        let timeout = self.args.timeout.timeout;
        let get = self.bucket.get(key_name(number));
        let found = get.options(options).timeout(timeout).await?;
        let is_ready = found.as_ref().is_some_and(|found| {
            found
                .one()
                .is_ok_and(|value| value.data.len() == self.args.size)
        });
        let context = found.map(|found| found.context);
        let context = match context {
            Some(context) if is_ready => context,
            context => {
                self.put(key_name(number), Some(context.unwrap_or_default()))
                    .await?
            }
        };
        if self.args.overwrite {
            self.idle.borrow_mut().push((number, context));
        }
        Ok(())
    }

    /// Chooses the kind of the next request.
    pub(super) fn choose_request_kind(&self) -> RequestKind {
        random_request_kind(self.args.workload, self.args.mix, &mut rand::rng())
    }

    /// Picks a random key from the working set.
    fn choose_key(&self) -> String {
        key_name(match &self.zipfian {
            Some(zipfian) => rand::rng().sample(zipfian) as u64,
            None => rand::rng().random_range(0..self.args.keys),
        })
    }

    /// Sends a request. The error is a human-readable message.
    pub(super) async fn send(&self, kind: RequestKind) -> Result<(), String> {
        let (key, context) = match kind {
            RequestKind::Get => return self.get(self.choose_key()).await.map(drop),
            RequestKind::Put if self.args.overwrite => return self.overwrite().await,
            // Send no context, because a YCSB update is a blind write.
            RequestKind::Put if self.args.workload.is_some() => (self.choose_key(), None),
            RequestKind::Put => (
                format!("put-{:016x}", rand::rng().next_u64()),
                Some(Context::default()),
            ),
            RequestKind::ReadModifyWrite => {
                let key = self.choose_key();
                (key.clone(), Some(self.get(key).await?))
            }
        };
        let put = self.put(key, context).await;
        put.map(drop).map_err(|error| error.message(None))
    }

    /// Reads a key that must have a value, and returns its context.
    async fn get(&self, key: String) -> Result<Context, String> {
        let get = self.bucket.get(key).options(self.args.read_options());
        match get.timeout(self.args.timeout.timeout).await {
            Ok(Some(found)) => Ok(found.context),
            Ok(None) => Err("key not found".to_owned()),
            Err(error) => Err(error.message(None)),
        }
    }

    /// Overwrites a random key that has no write in flight.
    async fn overwrite(&self) -> Result<(), String> {
        let (number, context) = {
            let mut idle = self.idle.borrow_mut();
            if idle.is_empty() {
                let reason = "no idle key available (writes in flight or outcome unknown)";
                return Err(format!("{reason}; increase --keys"));
            }
            let chosen = rand::rng().random_range(0..idle.len());
            idle.swap_remove(chosen)
        };
        let put = self.put(key_name(number), Some(context.clone())).await;
        let (context, result) = match put {
            Ok(context) => (context, Ok(())),
            // The write may still take effect, so do not return the key to the idle pool.
            Err(error) if error.is_outcome_unknown() => return Err(error.message(None)),
            Err(error) => (context, Err(error.message(None))),
        };
        self.idle.borrow_mut().push((number, context));
        result
    }

    /// Writes a random, incompressible value. Without a context, it overwrites all existing values.
    async fn put(&self, key: String, context: Option<Context>) -> Result<Context, Error> {
        let mut value = vec![0; self.args.size];
        rand::rng().fill_bytes(&mut value);
        let mut put = self.bucket.put(key, value);
        if let Some(context) = context {
            put = put.context(context);
        }
        put.options(self.args.write_options())
            .timeout(self.args.timeout.timeout)
            .await
    }
}

/// Returns the name of the working-set key with this number.
fn key_name(number: u64) -> String {
    format!("key-{:016x}", number.wrapping_mul(SCATTER))
}

fn random_request_kind(
    workload: Option<YcsbWorkload>,
    mix: OperationMix,
    rng: &mut impl Rng,
) -> RequestKind {
    let (write, writes, gets) = match workload {
        None => (RequestKind::Put, mix.put, mix.get),
        Some(YcsbWorkload::A) => (RequestKind::Put, 50, 50),
        Some(YcsbWorkload::B) => (RequestKind::Put, 5, 95),
        Some(YcsbWorkload::C) => return RequestKind::Get,
        Some(YcsbWorkload::F) => (RequestKind::ReadModifyWrite, 50, 50),
    };
    if rng.random_ratio(writes, writes + gets) {
        write
    } else {
        RequestKind::Get
    }
}

/// Returns a Zipfian distribution over key numbers. [`key_name`] scatters the popular keys.
fn zipfian_distribution(keys: u64) -> WeightedIndex<f64> {
    let weights = (1..=keys).map(|rank| (rank as f64).powf(-ZIPFIAN_EXPONENT));
    WeightedIndex::new(weights).expect("key count must be nonzero")
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    /// Returns the percentage of random draws for which `draw` is true.
    fn percent_of_draws(draw: impl Fn(&mut StdRng) -> bool) -> usize {
        let mut rng = StdRng::seed_from_u64(1);
        let hits = (0..100_000)
            .map(|_| draw(&mut rng))
            .filter(|hit| *hit)
            .count();
        (hits + 500) / 1_000
    }

    #[test]
    fn workloads_have_the_shares_of_ycsb() {
        let mix = OperationMix { put: 1, get: 9 };
        for (workload, kind, expected) in [
            (None, "put", 10),
            (Some(YcsbWorkload::A), "put", 50),
            (Some(YcsbWorkload::B), "put", 5),
            (Some(YcsbWorkload::C), "get", 100),
            (Some(YcsbWorkload::F), "read-modify-write", 50),
        ] {
            let share =
                percent_of_draws(|rng| random_request_kind(workload, mix, rng).name() == kind);
            assert_eq!(share, expected, "{workload:?}");
        }
    }

    /// The Zipfian weights of the top 1, 100 and 10,000 keys add up to 1, 5.29 and 10.22, so the
    /// top key gets 10% of the requests and the top 100 get 52%.
    #[test]
    fn a_hundredth_of_the_keys_gets_half_of_the_requests() {
        let keys = zipfian_distribution(10_000);
        assert_eq!(percent_of_draws(|rng| rng.sample(&keys) == 0), 10);
        let share = percent_of_draws(|rng| rng.sample(&keys) < 100);
        assert!(share.abs_diff(52) <= 1, "{share}");
    }
}
