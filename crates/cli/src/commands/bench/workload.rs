//! Chooses requests and their keys, the same way for every protocol.

use std::cell::RefCell;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use quorate_protocol::TIMEOUT_DEFAULT;
use rand::distr::weighted::WeightedIndex;
use rand::{Rng, RngExt};

use super::args::{BenchArgs, OperationMix, WriteKind, YcsbWorkload};
use super::store::{ErrorKind, PutMode, RequestError, Store};

/// An odd multiplier, which makes multiplication a bijection on `u64`. It scatters consecutive key
/// numbers across the key order, like real keys. Ascending keys would make a sorted store look
/// faster than it is.
const SCATTER: u64 = 0x9e37_79b9_7f4a_7c15;
/// The number of key prefixes. With `--group-by /`, each prefix is a group.
const KEY_GROUPS: u64 = 4096;
/// The skew of the Zipfian distribution in YCSB.
const ZIPFIAN_EXPONENT: f64 = 0.99;

/// The kind of a benchmark request.
#[derive(Clone, Copy, Debug)]
pub(super) enum RequestKind {
    Get,
    Write(WriteKind),
    /// The request on the command line.
    Custom,
}

impl RequestKind {
    /// Returns the label used in the results.
    pub(super) fn name(self) -> &'static str {
        match self {
            RequestKind::Get => "get",
            RequestKind::Write(WriteKind::ReadModifyWrite) => "read-modify-write",
            RequestKind::Write(WriteKind::Increment) => "increment",
            RequestKind::Write(_) => "put",
            RequestKind::Custom => "custom",
        }
    }
}

/// Sends the requests of a benchmark.
pub(super) struct Workload<'a> {
    args: &'a BenchArgs,
    store: Store,
    timeout: Duration,
    /// With `--overwrite`, the number and context of each key that has no write in flight.
    /// Concurrent writes to one key would create siblings.
    idle: RefCell<Vec<(u64, Bytes)>>,
    /// With `--workload`, the popularity of the keys.
    zipfian: Option<WeightedIndex<f64>>,
}

impl<'a> Workload<'a> {
    pub(super) fn new(args: &'a BenchArgs, store: Store) -> Workload<'a> {
        Workload {
            args,
            store,
            timeout: args.timeout.timeout.unwrap_or(TIMEOUT_DEFAULT),
            idle: RefCell::default(),
            zipfian: args.workload.map(|_| zipfian_distribution(args.keys)),
        }
    }

    /// Ensures that every key in the working set has a single value of the configured size.
    pub(super) async fn preload(&self) -> Result<(), RequestError> {
        stream::iter(0..self.args.keys)
            .map(|number| self.with_deadline(self.preload_key(number)))
            .buffer_unordered(self.args.preload)
            .try_collect()
            .await
    }

    async fn preload_key(&self, number: u64) -> Result<(), RequestError> {
        let key = key_name(number);
        let context = match self.store.get(&key).await? {
            Some(found) if found.value_bytes == Some(self.args.size) => found.context,
            found => {
                let context = found.map(|found| found.context).unwrap_or_default();
                self.put(&key, PutMode::Context(context)).await?
            }
        };
        if self.args.write_kind() == WriteKind::Overwrite {
            self.idle.borrow_mut().push((number, context));
        }
        Ok(())
    }

    /// Chooses the kind of the next request.
    pub(super) fn choose_request_kind(&self) -> RequestKind {
        if !self.args.custom_request.is_empty() {
            RequestKind::Custom
        } else if is_write(self.args.workload, self.args.mix, &mut rand::rng()) {
            RequestKind::Write(self.args.write_kind())
        } else {
            RequestKind::Get
        }
    }

    /// Picks a random key number from the working set.
    fn choose_number(&self) -> u64 {
        match &self.zipfian {
            Some(zipfian) => rand::rng().sample(zipfian) as u64,
            None => rand::rng().random_range(0..self.args.keys),
        }
    }

    fn choose_key(&self) -> String {
        key_name(self.choose_number())
    }

    /// Cycles through the working set from a random key on, so that the keys of one request are
    /// distinct. Consecutive numbers have unrelated names.
    fn choose_keys(&self) -> impl Iterator<Item = String> {
        let first = self.choose_number();
        let numbers = (first..self.args.keys).chain(0..first);
        numbers.cycle().map(key_name)
    }

    /// Sends a request, unless its timeout has expired while it was `queued` in an open loop.
    pub(super) async fn send(
        &self,
        kind: RequestKind,
        queued: Duration,
    ) -> Result<(), RequestError> {
        if queued >= self.timeout {
            let reason = "request timed out in the client queue and was not sent";
            return Err(RequestError::new(ErrorKind::Unsent, reason));
        }
        self.with_deadline(async {
            match (kind, self.args.batch) {
                (RequestKind::Get, None) => self.get(&self.choose_key()).await.map(drop),
                (RequestKind::Get, Some(count)) => self.get_batch(count).await,
                (RequestKind::Write(kind), None) => self.write(kind).await,
                (RequestKind::Write(kind), Some(count)) => self.put_batch(kind, count).await,
                (RequestKind::Custom, _) => self.store.send_custom(self.custom_request()).await,
            }
        })
        .await
    }

    /// Gives up after twice the timeout, so that a server's own timeout error arrives first.
    async fn with_deadline(
        &self,
        request: impl Future<Output = Result<(), RequestError>>,
    ) -> Result<(), RequestError> {
        let result = tokio::time::timeout(2 * self.timeout, request).await;
        result.map_err(|_| RequestError::failed("request timed out"))?
    }

    async fn write(&self, kind: WriteKind) -> Result<(), RequestError> {
        let (key, mode) = match kind {
            WriteKind::New => (new_key(), PutMode::Context(Bytes::new())),
            WriteKind::IfAbsent => (new_key(), PutMode::IfAbsent),
            WriteKind::Blind => (self.choose_key(), PutMode::Blind),
            WriteKind::Overwrite => return self.overwrite().await,
            WriteKind::ReadModifyWrite => return self.read_modify_write().await,
            WriteKind::Increment => {
                let key = format!("counter-{}", self.choose_number());
                return self.store.increment(&key).await;
            }
        };
        self.put(&key, mode).await.map(drop)
    }

    /// Reads a key that must have a value, and returns its context.
    async fn get(&self, key: &str) -> Result<Bytes, RequestError> {
        match self.store.get(key).await? {
            Some(found) => Ok(found.context),
            None => Err(RequestError::failed("key not found")),
        }
    }

    /// Reads keys that must have values.
    async fn get_batch(&self, count: u64) -> Result<(), RequestError> {
        let keys: Vec<String> = self.choose_keys().take(count as usize).collect();
        if self.store.get_batch(&keys).await? < keys.len() {
            return Err(RequestError::failed("key not found"));
        }
        Ok(())
    }

    async fn put_batch(&self, kind: WriteKind, count: u64) -> Result<(), RequestError> {
        let keys: Vec<String> = match kind {
            WriteKind::Blind => self.choose_keys().take(count as usize).collect(),
            _ => (0..count).map(|_| new_key()).collect(),
        };
        let entries = keys.into_iter().map(|key| (key, self.random_value()));
        let result = self.store.put_batch(entries.collect()).await;
        // Whatever has happened to one key, the others may have been written.
        result.map_err(|error| RequestError::failed(error.message))
    }

    /// Overwrites a random key that has no write in flight.
    async fn overwrite(&self) -> Result<(), RequestError> {
        let (number, context) = {
            let mut idle = self.idle.borrow_mut();
            if idle.is_empty() {
                let reason =
                    "no idle key available (writes in flight or outcome unknown); increase --keys";
                return Err(RequestError::new(ErrorKind::Unsent, reason));
            }
            let chosen = rand::rng().random_range(0..idle.len());
            idle.swap_remove(chosen)
        };
        let mode = PutMode::Context(context.clone());
        let (context, result) = match self.put(&key_name(number), mode).await {
            Ok(context) => (context, Ok(())),
            // The write may still take effect, so do not return the key to the idle pool.
            Err(error) if error.kind == ErrorKind::Failed => return Err(error),
            Err(error) => (context, Err(error)),
        };
        self.idle.borrow_mut().push((number, context));
        result
    }

    async fn read_modify_write(&self) -> Result<(), RequestError> {
        let key = self.choose_key();
        loop {
            let context = self.get(&key).await?;
            match self.put(&key, PutMode::Context(context)).await {
                Err(error) if error.kind == ErrorKind::Conflict => {}
                result => return result.map(drop),
            }
        }
    }

    /// Writes a random value, and returns its context.
    async fn put(&self, key: &str, mode: PutMode) -> Result<Bytes, RequestError> {
        self.store.put(key, self.random_value(), mode).await
    }

    /// Returns an incompressible value.
    fn random_value(&self) -> Vec<u8> {
        let mut value = vec![0; self.args.size];
        rand::rng().fill_bytes(&mut value);
        value
    }

    /// Returns the request on the command line, with a new value for each placeholder.
    fn custom_request(&self) -> Vec<String> {
        let mut words = self.args.custom_request.clone();
        let mut keys = self.choose_keys();
        for word in &mut words {
            while word.contains("__key__")
                && let Some(key) = keys.next()
            {
                *word = word.replacen("__key__", &key, 1);
            }
            while word.contains("__number__") {
                *word = word.replacen("__number__", &self.choose_number().to_string(), 1);
            }
        }
        words
    }
}

/// Returns the name of the key with this number. `benches/src/client.rs` bulk-loads the same keys.
fn key_name(number: u64) -> String {
    let scattered = number.wrapping_mul(SCATTER);
    let group = scattered % KEY_GROUPS;
    format!("key-{group:03x}/{:013x}", scattered / KEY_GROUPS)
}

fn new_key() -> String {
    key_name(rand::rng().next_u64())
}

/// Draws whether the next request is a write.
fn is_write(workload: Option<YcsbWorkload>, mix: OperationMix, rng: &mut impl Rng) -> bool {
    match workload {
        None => rng.random_ratio(mix.put, mix.put + mix.get),
        Some(YcsbWorkload::A | YcsbWorkload::F) => rng.random_ratio(50, 100),
        Some(YcsbWorkload::B) => rng.random_ratio(5, 100),
        Some(YcsbWorkload::C) => false,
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
        for (workload, expected) in [
            (None, 10),
            (Some(YcsbWorkload::A), 50),
            (Some(YcsbWorkload::B), 5),
            (Some(YcsbWorkload::C), 0),
            (Some(YcsbWorkload::F), 50),
        ] {
            let share = percent_of_draws(|rng| is_write(workload, mix, rng));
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
