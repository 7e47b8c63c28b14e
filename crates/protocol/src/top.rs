//! Request samples for `quorate top`: the busiest keys, buckets and credentials of one node.

use std::ops::AddAssign;
use std::time::Duration;

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

/// The longest sample that a node accepts.
pub const TOP_DURATION_MAX: Duration = Duration::from_secs(60);

/// The maximum length of each list in a [`TopSample`].
pub const TOP_ENTRIES_MAX: usize = 100;

/// Asks a node to count the requests of its clients for some time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct TopRequest {
    /// How long to count, in milliseconds. At most [`TOP_DURATION_MAX`].
    pub duration_ms: u32,
}

/// A number of requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct RequestCounts {
    /// Gets and listings.
    pub reads: u64,
    /// Writes of all kinds.
    pub writes: u64,
}

impl RequestCounts {
    /// Returns the sum of reads and writes.
    #[must_use]
    pub fn total(self) -> u64 {
        self.reads.saturating_add(self.writes)
    }
}

impl AddAssign for RequestCounts {
    fn add_assign(&mut self, other: RequestCounts) {
        self.reads = self.reads.saturating_add(other.reads);
        self.writes = self.writes.saturating_add(other.writes);
    }
}

/// The requests that clients sent to one node during a sample. Requests that other nodes forwarded
/// are excluded, so the samples of several nodes can be added.
///
/// Each list is sorted busiest first, and its counts are lower bounds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct TopSample {
    /// The exact number of requests.
    pub requests: RequestCounts,
    /// The busiest keys of the buckets that the requester may read.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub keys: Vec<TopKey>,
    /// The maximum number of requests by which `keys` undercounts a readable key, listed or not.
    pub key_error: u64,
    /// The busiest buckets.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub buckets: Vec<TopBucket>,
    /// The busiest credentials.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub credentials: Vec<TopCredential>,
}

/// The requests for one key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct TopKey {
    /// The bucket's name.
    pub bucket: String,
    /// The key.
    pub key: String,
    /// The requests that named the key.
    pub requests: RequestCounts,
    /// The names of the key's primaries, in the order of its preference list.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub nodes: Vec<String>,
}

/// The requests for one bucket.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct TopBucket {
    /// The bucket's name.
    pub bucket: String,
    /// The requests that named the bucket.
    pub requests: RequestCounts,
    /// Whether its keys are omitted, because the requester may not read the bucket.
    pub keys_hidden: bool,
}

/// The requests of one credential.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct TopCredential {
    /// The name of the token or certificate that the node verified. `None` for anonymous clients.
    pub credential: Option<String>,
    /// The name of the token, if `credential` is a gateway that reported one.
    pub on_behalf_of: Option<String>,
    /// The requests that it sent.
    pub requests: RequestCounts,
}
