//! Chooses requests, and sends them through the client library.

use std::cell::RefCell;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use quorate_client::{Bucket, Error};
use rand::{Rng, RngCore};

use super::args::Bench;

/// The number of keys that are written at a time before the first run.
const PREPARED_AT_ONCE: usize = 64;
/// An odd factor, so that multiplication by it is a bijection of the 64-bit numbers. Consecutive
/// numbers thus become names that are far apart in key order, as real keys are. Ascending keys
/// would make a sorted store look faster than it is.
const SCATTER: u64 = 0x9e37_79b9_7f4a_7c15;

/// The kinds of requests.
#[derive(Clone, Copy, Debug)]
pub(super) enum RequestKind {
    Put,
    Get,
}

impl RequestKind {
    /// Its name in results.
    pub(super) fn name(self) -> &'static str {
        match self {
            RequestKind::Put => "put",
            RequestKind::Get => "get",
        }
    }
}

/// Sends the requests of a benchmark.
pub(super) struct Workload<'a> {
    args: &'a Bench,
    bucket: Bucket,
    /// With `--overwrite`, the keys without a write in flight, by number, and the contexts of their
    /// values. Two writes to a key at the same time would leave siblings.
    idle: RefCell<Vec<(u64, Bytes)>>,
}

impl<'a> Workload<'a> {
    pub(super) fn new(args: &'a Bench, bucket: Bucket) -> Workload<'a> {
        let idle = RefCell::default();
        Workload { args, bucket, idle }
    }

    /// Makes sure that every key of the key space has one value of the right size.
    pub(super) async fn prepare(&self) -> Result<(), Error> {
        stream::iter(0..self.args.keys)
            .map(|number| self.prepare_key(number))
            .buffer_unordered(PREPARED_AT_ONCE)
            .try_collect()
            .await
    }

    async fn prepare_key(&self, number: u64) -> Result<(), Error> {
        let (options, timeout) = (self.args.options(), self.args.timeout.timeout);
        let get = self.bucket.get(name(number));
        let found = get.options(options).timeout(timeout).await?;
        let is_ready = found.as_ref().is_some_and(|found| {
            found
                .one()
                .is_ok_and(|value| value.data.len() == self.args.size)
        });
        let context = found.map(|found| found.context);
        let context = match context {
            Some(context) if is_ready => context,
            context => self.put(name(number), context).await?,
        };
        if self.args.overwrite {
            self.idle.borrow_mut().push((number, context));
        }
        Ok(())
    }

    /// Chooses the kind of the next request by the ratio of the mix.
    pub(super) fn choose(&self) -> RequestKind {
        let mix = self.args.mix;
        match rand::rng().random_ratio(mix.put, mix.put + mix.get) {
            true => RequestKind::Put,
            false => RequestKind::Get,
        }
    }

    /// Sends a request. Fails with a message for people.
    pub(super) async fn send(&self, kind: RequestKind) -> Result<(), String> {
        match kind {
            RequestKind::Get => {
                let number = rand::rng().random_range(0..self.args.keys);
                let get = self.bucket.get(name(number)).options(self.args.options());
                match get.timeout(self.args.timeout.timeout).await {
                    Ok(Some(_)) => Ok(()),
                    Ok(None) => Err("the key has no value".to_owned()),
                    Err(error) => Err(error.to_string()),
                }
            }
            RequestKind::Put if self.args.overwrite => self.overwrite().await,
            RequestKind::Put => {
                let key = format!("put-{:016x}", rand::rng().next_u64());
                let put = self.put(key, None).await;
                put.map_or_else(|error| Err(error.to_string()), |_| Ok(()))
            }
        }
    }

    /// Replaces the value of a random key without a write in flight.
    async fn overwrite(&self) -> Result<(), String> {
        let (number, context) = {
            let mut idle = self.idle.borrow_mut();
            if idle.is_empty() {
                let reason = "each key has a write in flight, or one with an unknown outcome";
                return Err(format!("{reason}: --keys must be larger"));
            }
            let chosen = rand::rng().random_range(0..idle.len());
            idle.swap_remove(chosen)
        };
        let put = self.put(name(number), Some(context.clone())).await;
        let (context, result) = match put {
            Ok(context) => (context, Ok(())),
            // The write may still arrive, so the key is not used again.
            Err(error) if error.may_have_happened() => return Err(error.to_string()),
            Err(error) => (context, Err(error.to_string())),
        };
        self.idle.borrow_mut().push((number, context));
        result
    }

    /// Writes a random value, which does not compress.
    async fn put(&self, key: String, context: Option<Bytes>) -> Result<Bytes, Error> {
        let mut value = vec![0; self.args.size];
        rand::rng().fill_bytes(&mut value);
        self.bucket
            .put(key, value)
            .context(context)
            .options(self.args.options())
            .timeout(self.args.timeout.timeout)
            .await
    }
}

/// The name of a key of the key space.
fn name(number: u64) -> String {
    format!("key-{:016x}", number.wrapping_mul(SCATTER))
}
