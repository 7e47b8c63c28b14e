//! Adds up the samples of the nodes. The result is the JSON output of `quorate top`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_client::internal::NodeSample;
use quorate_protocol::{RequestCounts, TopSample};
use serde::Serialize;

/// A key with fewer requests is not listed. On an idle cluster, it would have a large share by
/// chance.
const KEY_REQUESTS_MIN: u64 = 10;

/// The busiest keys, buckets and credentials of the sampled nodes, each busiest first.
#[derive(Debug, Serialize)]
pub(super) struct Summary {
    pub(super) duration_ms: u64,
    pub(super) sampled: Vec<String>,
    pub(super) not_sampled: Vec<SkippedNode>,
    pub(super) total: Load,
    pub(super) keys: Vec<KeyRow>,
    /// No readable key that is missing from `keys` had more requests than this.
    pub(super) other_key_requests_max: u64,
    pub(super) buckets: Vec<BucketRow>,
    /// The buckets whose keys the requester may not see.
    pub(super) hidden_buckets: BTreeSet<String>,
    pub(super) credentials: Vec<CredentialRow>,
}

#[derive(Debug, Serialize)]
pub(super) struct SkippedNode {
    pub(super) node: String,
    pub(super) reason: String,
}

#[derive(Debug, Serialize)]
pub(super) struct Load {
    pub(super) reads: u64,
    pub(super) writes: u64,
    pub(super) requests_per_second: f64,
    /// The fraction of all sampled requests, from 0 to 1.
    pub(super) share: f64,
}

#[derive(Debug, Serialize)]
pub(super) struct KeyRow {
    pub(super) bucket: String,
    pub(super) key: String,
    #[serde(flatten)]
    pub(super) load: Load,
    pub(super) nodes: Vec<String>,
}

#[derive(Debug, Serialize)]
pub(super) struct BucketRow {
    pub(super) bucket: String,
    #[serde(flatten)]
    pub(super) load: Load,
}

#[derive(Debug, Serialize)]
pub(super) struct CredentialRow {
    /// `None` for anonymous clients.
    pub(super) credential: Option<String>,
    /// The certificate of the standalone gateway that reported the credential.
    pub(super) gateway: Option<String>,
    #[serde(flatten)]
    pub(super) load: Load,
}

/// The sums over all sampled nodes.
#[derive(Default)]
struct Totals {
    requests: RequestCounts,
    keys: BTreeMap<(String, String), RequestCounts>,
    key_error: u64,
    primaries: BTreeMap<(String, String), Vec<String>>,
    buckets: BTreeMap<String, RequestCounts>,
    hidden_buckets: BTreeSet<String>,
    /// By credential and gateway.
    credentials: BTreeMap<(Option<String>, Option<String>), RequestCounts>,
}

impl Totals {
    fn add(&mut self, sample: TopSample) {
        self.requests += sample.requests;
        self.key_error = self.key_error.saturating_add(sample.key_error);
        for entry in sample.keys {
            let key = (entry.bucket, entry.key);
            self.primaries.insert(key.clone(), entry.nodes);
            *self.keys.entry(key).or_default() += entry.requests;
        }
        for entry in sample.buckets {
            if entry.keys_hidden {
                self.hidden_buckets.insert(entry.bucket.clone());
            }
            *self.buckets.entry(entry.bucket).or_default() += entry.requests;
        }
        for entry in sample.credentials {
            let client = match entry.on_behalf_of {
                Some(token) => (Some(token), entry.credential),
                None => (entry.credential, None),
            };
            *self.credentials.entry(client).or_default() += entry.requests;
        }
    }
}

impl Summary {
    /// Summarizes samples of the given duration, with at most `limit` rows per list.
    pub(super) fn new(mut nodes: Vec<NodeSample>, duration: Duration, limit: usize) -> Summary {
        nodes.sort_by(|a, b| a.node.cmp(&b.node));
        let mut totals = Totals::default();
        let mut sampled = Vec::new();
        let mut not_sampled = Vec::new();
        for NodeSample { node, result } in nodes {
            match result {
                Ok(sample) => {
                    totals.add(sample);
                    sampled.push(node);
                }
                Err(reason) => not_sampled.push(SkippedNode { node, reason }),
            }
        }
        let load = |requests: RequestCounts| Load {
            reads: requests.reads,
            writes: requests.writes,
            requests_per_second: requests.total() as f64 / duration.as_secs_f64(),
            share: requests.total() as f64 / totals.requests.total().max(1) as f64,
        };

        let mut keys = Vec::new();
        let mut other_key_requests_max = totals.key_error;
        for (name, requests) in busiest_first(totals.keys) {
            // Within the error bound, a key may be no busier than those that no node has listed.
            let count = requests.total();
            if keys.len() == limit || count <= totals.key_error || count < KEY_REQUESTS_MIN {
                other_key_requests_max = count.saturating_add(totals.key_error);
                break;
            }
            let nodes = totals.primaries.remove(&name).unwrap_or_default();
            let (bucket, key) = name;
            keys.push(KeyRow {
                bucket,
                key,
                load: load(requests),
                nodes,
            });
        }
        let buckets: Vec<BucketRow> = busiest_first(totals.buckets)
            .take(limit)
            .map(|(bucket, requests)| BucketRow {
                bucket,
                load: load(requests),
            })
            .collect();
        let mut hidden_buckets = totals.hidden_buckets;
        hidden_buckets.retain(|name| buckets.iter().any(|row| row.bucket == *name));
        let credentials = busiest_first(totals.credentials)
            .take(limit)
            .map(|((credential, gateway), requests)| CredentialRow {
                credential,
                gateway,
                load: load(requests),
            })
            .collect();
        Summary {
            duration_ms: duration.as_millis() as u64,
            sampled,
            not_sampled,
            total: load(totals.requests),
            keys,
            other_key_requests_max,
            buckets,
            hidden_buckets,
            credentials,
        }
    }
}

fn busiest_first<T>(
    counts: BTreeMap<T, RequestCounts>,
) -> impl Iterator<Item = (T, RequestCounts)> {
    let mut sorted: Vec<_> = counts.into_iter().collect();
    sorted.sort_by_key(|(_, requests)| Reverse(requests.total()));
    sorted.into_iter()
}

#[cfg(test)]
mod tests {
    use quorate_protocol::TopKey;

    use super::*;

    /// Summarizes three nodes that each report 1,000 reads, these keys and this error bound.
    fn summarize(keys: &[(&str, u64)], key_error: u64) -> Summary {
        let reads = |reads| RequestCounts { reads, writes: 0 };
        let keys = keys.iter().map(|(key, count)| TopKey {
            bucket: "cart".to_owned(),
            key: (*key).to_owned(),
            requests: reads(*count),
            nodes: Vec::new(),
        });
        let sample = TopSample {
            requests: reads(1_000),
            keys: keys.collect(),
            key_error,
            ..TopSample::default()
        };
        let nodes = ["a", "b", "c"].map(|node| NodeSample {
            node: node.to_owned(),
            result: Ok(sample.clone()),
        });
        Summary::new(nodes.into(), Duration::from_secs(2), 10)
    }

    #[test]
    fn only_keys_above_the_error_bound_are_listed() {
        let summary = summarize(&[("hot", 500), ("ordinary", 8)], 8);
        let [hot] = &summary.keys[..] else {
            panic!("{summary:?}");
        };
        assert_eq!(hot.key, "hot");
        assert_eq!(hot.load.requests_per_second, 750.0);
        assert_eq!(hot.load.share, 0.5);
        assert_eq!(summary.other_key_requests_max, 48);
    }

    #[test]
    fn a_few_requests_do_not_make_a_key_hot() {
        let summary = summarize(&[("rare", 3)], 0);
        assert!(summary.keys.is_empty());
        assert_eq!(summary.other_key_requests_max, 9);
    }
}
