//! Paginated key listings by scatter-gather: the client's request, and the range scans that its
//! coordinator sends to replicas.

use bytes::Bytes;
use quorate_ring::{KeyspaceId, Partition};
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::bucket::BucketKind;
use crate::expiry::last_expiry;
use crate::ids::BucketId;
use crate::options::Options;
use crate::value::LiveValue;

/// The maximum number of keys in one response. A client that wants more sends another request with
/// `after`.
pub const LIST_KEYS_MAX: u32 = 10_000;
/// The default number of keys in one response.
pub const LIST_KEYS_DEFAULT: u32 = 1_000;
/// The maximum total size of the values in one response, in bytes. A page that reaches it has fewer
/// keys than requested, but at least one.
pub const LIST_VALUE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Lists the keys of a bucket that have a live value, in byte order or in reverse.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct ListRequest {
    /// The bucket's name.
    pub bucket: String,
    /// List only keys with this prefix.
    pub prefix: String,
    /// The inclusive lower bound of the key range.
    pub start: Option<String>,
    /// The exclusive upper bound of the key range.
    pub end: Option<String>,
    /// Whether to list in descending order.
    pub reverse: bool,
    /// The pagination cursor: list only keys that follow this one in listing order.
    pub after: Option<String>,
    /// The maximum number of keys to return, from 1 to [`LIST_KEYS_MAX`].
    pub limit: u32,
    /// The page ends once its values total this many bytes. 0 selects the maximum,
    /// [`LIST_VALUE_BYTES_MAX`].
    pub bytes_max: u32,
    /// The request options. A listing uses only `r` and `pr`: how many replicas of each partition
    /// must respond.
    pub options: Options,
    /// Restricts the listing to one partition. `None` for all partitions.
    #[cfg_attr(test, proptest(strategy = "maybe(partition())"))]
    pub partition: Option<Partition>,
    /// Whether to return each key's content too, as a strict get with the same `r` and `pr` would.
    pub values: bool,
}

/// A page of a listing.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct Listing {
    /// The keys, in the order of the listing.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub keys: Vec<String>,
    /// The pagination cursor, to pass as `after` in the next request. `None` if there are no more
    /// keys. A page that is not the last may still have fewer keys than requested, or none.
    pub next: Option<String>,
    /// For each key, a hash of the dots of its visible values. If two responses have the same hash
    /// for a key, its content is the same.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub versions: Vec<u64>,
    /// The content of each key, if requested.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub contents: Vec<KeyContent>,
}

/// The contents of a key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum KeyContent {
    /// One or several concurrent values.
    Values {
        /// At least one value, in ascending order of the dots.
        #[cfg_attr(test, proptest(strategy = "few()"))]
        siblings: Vec<LiveValue>,
        /// The context that removes exactly these values.
        #[cfg_attr(test, proptest(strategy = "bytes()"))]
        context: Bytes,
    },
    /// A counter, set or map.
    Crdt(TypedValue),
}

/// A counter, set or map.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct TypedValue {
    /// The bucket's kind.
    pub kind: BucketKind,
    /// An encoded `quorate_crdt::Value`.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub value: Bytes,
    /// The context of exactly this value, for an operation that removes something.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub context: Bytes,
    /// When the value expires, in milliseconds since the Unix epoch. `None` if it does not expire.
    pub expires_ms: Option<u64>,
    /// The coordinator's time at the read, if any part of the value expires. The client's clock may
    /// differ.
    pub read_ms: Option<u64>,
    /// When the first part of the value expires, if that is before `expires_ms`. This time is
    /// always after `read_ms`. Parts have different expiry times if nodes have created the value
    /// concurrently.
    pub partial_expiry_ms: Option<u64>,
}

impl KeyContent {
    /// The causal context of this content.
    #[must_use]
    pub fn context(&self) -> &Bytes {
        match self {
            KeyContent::Values { context, .. } => context,
            KeyContent::Crdt(crdt) => &crdt.context,
        }
    }

    /// When the key expires with all its siblings, in milliseconds since the Unix epoch. `None` if
    /// any of them does not expire.
    #[must_use]
    pub fn expires_ms(&self) -> Option<u64> {
        match self {
            KeyContent::Values { siblings, .. } => {
                last_expiry(siblings.iter().map(|s| s.expires_ms))
            }
            KeyContent::Crdt(crdt) => crdt.expires_ms,
        }
    }

    /// The approximate size, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            KeyContent::Values { siblings, context } => {
                let sizes = siblings.iter().map(|s| s.value.data.len() + 64);
                sizes.sum::<usize>() + context.len()
            }
            KeyContent::Crdt(crdt) => crdt.value.len() + crdt.context.len(),
        }
    }
}

/// A coordinator's request to a node for the keys of some partitions.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct ScanRequest {
    /// The keyspace of the vnodes.
    #[cfg_attr(test, proptest(strategy = "keyspace()"))]
    pub keyspace: KeyspaceId,
    /// The bucket id, including its generation.
    pub bucket: BucketId,
    /// The bucket's kind, because it determines which records count as having a value.
    pub kind: BucketKind,
    /// The partitions, as a bitmap: bit `p % 8` of byte `p / 8` stands for partition `p`.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub partitions: Bytes,
    /// The inclusive lower bound of the key range.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub from: Bytes,
    /// The exclusive upper bound of the key range, if any.
    #[cfg_attr(test, proptest(strategy = "maybe(bytes())"))]
    pub to: Option<Bytes>,
    /// Whether to scan in descending order.
    pub reverse: bool,
    /// The approximate number of keys to return.
    pub limit: u32,
    /// The scan ends early once its keys and their records have about this size, in bytes, even if
    /// it returns no records. [`ScanRequest::KEYS_ONLY`] for a listing without values.
    pub bytes_max: u32,
    /// Whether to return the records.
    pub records: bool,
    /// Keys whose records the reply must include even if they have no visible value here, in
    /// listing order. Such an entry has digest 0. Another replica has listed these keys, and the
    /// coordinator needs this replica's tombstones to merge the replies.
    #[cfg_attr(test, proptest(strategy = "few_of(bytes())"))]
    pub listed: Vec<Bytes>,
    /// Whether the client requested a [superseded](crate::SupersededGenerations) generation.
    /// Otherwise, the replica refuses to scan one.
    pub superseded: bool,
    /// Whether a replica that may have lost acknowledged writes must reject the scan, as for
    /// [`ReadRequest::strict`](crate::ReadRequest::strict).
    pub strict: bool,
}

impl ScanRequest {
    /// The value of `bytes_max` with which records count only if they are returned.
    pub const KEYS_ONLY: u32 = u32::MAX;
}

/// The reply to a [`ScanRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct ScanPage {
    /// All keys with a live value in the requested range, up to and including `upto`, in the
    /// requested order.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub entries: Vec<ScanEntry>,
    /// The last key that the scan covers. `None` if it reached the end.
    #[cfg_attr(test, proptest(strategy = "maybe(bytes())"))]
    pub upto: Option<Bytes>,
}

/// One key in a scan.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct ScanEntry {
    /// The key.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub key: Bytes,
    /// The first eight bytes of the digest of the key's live dots, big-endian. Replicas with equal
    /// digests have the same values, except with a probability of one in 2⁶⁴.
    pub digest: u64,
    /// The encoded record, if it was requested. Otherwise empty.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub record: Bytes,
}
