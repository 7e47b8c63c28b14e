//! Request sampling for `quorate top`.
//!
//! *Invariant:* a request is counted only where its client connected, after authorization and
//! before load shedding.
//!
//! Only that node knows the credential. Counting on the replicas would include repairs and miss
//! shed requests, and counting permanently would add hashing to every request. A node does not see
//! the requests that a standalone gateway sheds.
//!
//! The CLI contacts each node itself, so a hung node costs only its own sample. A node removes the
//! keys that the requester may not read. It sends no hash in their place, because that would not
//! hide a guessable key.

mod sketch;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use quorate_node::Caller;
use quorate_protocol::{
    BUCKET_BYTES_MAX, KEY_BYTES_MAX, RESERVED_PREFIX, Request, RequestCounts, TOP_ENTRIES_MAX,
    TopBucket, TopCredential, TopKey, TopSample, WRITE_KEYS_MAX,
};

use sketch::FrequentItems;

/// The number of keys, buckets and credentials that a sample tracks. A count is then too low by
/// less than 0.1 % of the total, and a sample needs at most 3 MB.
const COUNTERS: usize = 1024;

/// The maximum number of concurrent samples. Each of them adds work to every request.
const SAMPLES_MAX: usize = 8;

/// The share of [`SAMPLES_MAX`] for one credential, so that it cannot lock out the others.
const SAMPLES_PER_CREDENTIAL_MAX: usize = 2;

/// Longer names of tokens are ignored. Nodes do not validate those that `cli` reports.
const NAME_BYTES_MAX: usize = 255;

/// The running samples of a node. The driver starts and ends them, and shares them with the
/// frontends, which shed requests before these reach the driver.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sampler(Arc<SharedSamples>);

#[derive(Debug, Default)]
struct SharedSamples {
    /// Whether `samples` is not empty. Requests check this without taking the lock.
    is_running: AtomicBool,
    samples: Mutex<Vec<Sample>>,
}

impl Sampler {
    #[inline]
    pub(crate) fn is_running(&self) -> bool {
        self.0.is_running.load(Ordering::Relaxed)
    }

    /// Starts a sample. Returns false if too many are running.
    pub(crate) fn try_start(&self, sample: Sample) -> bool {
        let mut samples = self.lock();
        let of_requester = samples
            .iter()
            .filter(|running| running.requester == sample.requester)
            .count();
        if samples.len() >= SAMPLES_MAX || of_requester >= SAMPLES_PER_CREDENTIAL_MAX {
            return false;
        }
        samples.push(sample);
        self.0.is_running.store(true, Ordering::Relaxed);
        true
    }

    /// Removes and returns the samples that match `has_ended`.
    pub(crate) fn remove(&self, has_ended: impl Fn(&Sample) -> bool) -> Vec<Sample> {
        let mut samples = self.lock();
        let ended = samples.extract_if(.., |sample| has_ended(sample)).collect();
        let is_running = !samples.is_empty();
        self.0.is_running.store(is_running, Ordering::Relaxed);
        ended
    }

    /// Counts a client's request in all running samples. Check [`Sampler::is_running`] first.
    #[cold]
    pub(crate) fn record(
        &self,
        credential: Option<&str>,
        on_behalf_of: Option<&str>,
        request: &Request,
    ) {
        let Some(accesses) = Accesses::of(request) else {
            return;
        };
        let now = Instant::now();
        for sample in self.lock().iter_mut() {
            if now < sample.ends_at {
                sample.record(credential, on_behalf_of, &accesses);
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Sample>> {
        self.0.samples.lock().expect("lock poisoned")
    }
}

/// What one request reads or writes.
struct Accesses<'a> {
    /// The distinct buckets and keys. A listing has no key.
    targets: BTreeSet<(&'a str, Option<&'a str>)>,
    /// One read or one write.
    each: RequestCounts,
}

impl<'a> Accesses<'a> {
    /// Returns `None` unless this is a get, write or listing outside the cluster's own buckets. The
    /// request has not been validated yet, so it may have any size.
    fn of(request: &'a Request) -> Option<Accesses<'a>> {
        let targets: BTreeSet<_> = match request {
            Request::Get(get) => [(&*get.bucket, Some(&*get.key))].into(),
            Request::Write(write) if write.keys.len() <= WRITE_KEYS_MAX => {
                let keys = write.keys.iter();
                keys.map(|it| (&*it.bucket, Some(&*it.key))).collect()
            }
            Request::List(_) => request.buckets().map(|bucket| (bucket, None)).collect(),
            _ => return None,
        };
        let has_excluded_bucket = targets.iter().any(|(bucket, _)| {
            bucket.starts_with(RESERVED_PREFIX) || bucket.len() > BUCKET_BYTES_MAX
        });
        if has_excluded_bucket || targets.is_empty() {
            return None;
        }
        let each = RequestCounts {
            reads: u64::from(!request.is_write()),
            writes: u64::from(request.is_write()),
        };
        Some(Accesses { targets, each })
    }
}

/// The counts for one [`Request::Top`].
#[derive(Debug)]
pub(crate) struct Sample {
    /// The pending request that gets the result.
    pub(crate) caller: Caller,
    /// The name of the certificate that requested the sample.
    pub(crate) requester: String,
    pub(crate) ends_at: Instant,
    requests: RequestCounts,
    /// By bucket and key.
    keys: FrequentItems<(String, String)>,
    buckets: FrequentItems<String>,
    /// By verified credential, and the token that it acts for.
    credentials: FrequentItems<(Option<String>, Option<String>)>,
}

impl Sample {
    pub(crate) fn new(caller: Caller, requester: String, ends_at: Instant) -> Sample {
        Sample {
            caller,
            requester,
            ends_at,
            requests: RequestCounts::default(),
            keys: FrequentItems::new(COUNTERS),
            buckets: FrequentItems::new(COUNTERS),
            credentials: FrequentItems::new(COUNTERS),
        }
    }

    /// Counts each access as one request, so that a batch weighs as much as its keys.
    fn record(
        &mut self,
        credential: Option<&str>,
        on_behalf_of: Option<&str>,
        accesses: &Accesses<'_>,
    ) {
        let mut counts = RequestCounts::default();
        for &(bucket, key) in &accesses.targets {
            counts += accesses.each;
            self.buckets.add(bucket.to_owned(), accesses.each);
            if let Some(key) = key.filter(|key| key.len() <= KEY_BYTES_MAX) {
                self.keys
                    .add((bucket.to_owned(), key.to_owned()), accesses.each);
            }
        }
        self.requests += counts;
        let on_behalf_of = on_behalf_of.filter(|name| name.len() <= NAME_BYTES_MAX);
        let client = (credential.map(String::from), on_behalf_of.map(String::from));
        self.credentials.add(client, counts);
    }

    /// Returns the result, without the keys of the buckets that fail `may_read`. `primaries` names
    /// the nodes of a bucket's key.
    pub(crate) fn finish(
        self,
        may_read: impl Fn(&str) -> bool,
        primaries: impl Fn(&str, &str) -> Vec<String>,
    ) -> TopSample {
        let keys = self
            .keys
            .into_ranking(TOP_ENTRIES_MAX, |(bucket, _)| may_read(bucket));
        let mut result = TopSample {
            requests: self.requests,
            key_error: keys.error,
            ..TopSample::default()
        };
        for ((bucket, key), requests) in keys.items {
            result.keys.push(TopKey {
                nodes: primaries(&bucket, &key),
                bucket,
                key,
                requests,
            });
        }
        let buckets = self.buckets.into_ranking(TOP_ENTRIES_MAX, |_| true);
        for (bucket, requests) in buckets.items {
            result.buckets.push(TopBucket {
                keys_hidden: !may_read(&bucket),
                bucket,
                requests,
            });
        }
        let credentials = self.credentials.into_ranking(TOP_ENTRIES_MAX, |_| true);
        for ((credential, on_behalf_of), requests) in credentials.items {
            result.credentials.push(TopCredential {
                credential,
                on_behalf_of,
                requests,
            });
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_protocol::{Action, CLUSTER_BUCKET, Get, KeyWrite, Options, Write};

    use super::*;

    fn sample(requester: &str) -> Sample {
        let ends_at = Instant::now() + Duration::from_secs(3_600);
        Sample::new(Caller(1), requester.to_owned(), ends_at)
    }

    fn get(bucket: &str, key: &str) -> Request {
        Request::Get(Get::new(bucket, key, Options::default()))
    }

    fn result_of(requests: &[Request]) -> TopSample {
        let mut sample = sample("cli");
        for accesses in requests.iter().filter_map(Accesses::of) {
            sample.record(None, None, &accesses);
        }
        sample.finish(|_| true, |_, _| Vec::new())
    }

    #[test]
    fn a_batch_counts_once_per_distinct_key() {
        let keys = [("a", "1"), ("b", "1"), ("a", "2"), ("a", "2")];
        let batch = Write {
            keys: keys
                .map(|(bucket, key)| KeyWrite::new(bucket, key, Action::Delete))
                .into(),
            options: Options::default(),
        };
        let result = result_of(&[Request::Write(batch)]);
        assert_eq!(result.requests.writes, 3);
        assert_eq!(result.keys.len(), 3);
        let writes: Vec<_> = result.buckets.iter().map(|b| b.requests.writes).collect();
        assert_eq!(writes, [2, 1]);
    }

    #[test]
    fn system_keys_and_oversized_names_are_not_stored() {
        let result = result_of(&[
            get(CLUSTER_BUCKET, "access"),
            get(&"b".repeat(BUCKET_BYTES_MAX + 1), "k"),
            get("cart", &"k".repeat(KEY_BYTES_MAX + 1)),
            Request::Status,
        ]);
        assert_eq!(result.requests.total(), 1);
        assert_eq!(result.keys, []);
        assert_eq!(result.buckets.len(), 1);
    }

    #[test]
    fn concurrent_samples_are_limited_per_credential_and_in_total() {
        let sampler = Sampler::default();
        let start_all = |name| (0..99).filter(|_| sampler.try_start(sample(name))).count();
        assert_eq!(["a", "b", "c", "d", "e"].map(start_all), [2, 2, 2, 2, 0]);
        assert_eq!(sampler.remove(|sample| sample.requester == "a").len(), 2);
        assert!(sampler.is_running());
        sampler.remove(|_| true);
        assert!(!sampler.is_running());
    }

    #[test]
    fn requests_after_the_end_are_not_counted() {
        let sampler = Sampler::default();
        assert!(sampler.try_start(Sample::new(Caller(1), "cli".to_owned(), Instant::now())));
        sampler.record(None, None, &get("cart", "ada"));
        assert_eq!(sampler.remove(|_| true)[0].requests.total(), 0);
    }
}
