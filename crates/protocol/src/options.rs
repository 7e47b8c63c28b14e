//! The options that reads, writes and listings share.

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::quorum::Quorum;

/// The options of a request. `None` means the default of the bucket or the cluster.
///
/// A get uses `r` and `pr`. A put or delete uses `w`, `pw` and `dw`. A write that reads first, such
/// as a delete without a context, uses all of these.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct Options {
    /// The number of replicas that must respond to a read.
    pub r: Option<Quorum>,
    /// The number of replicas that must accept a write.
    pub w: Option<Quorum>,
    /// The minimum number of primaries in the read quorum. See also [`Options::needs_primary`].
    pub pr: Option<Quorum>,
    /// The minimum number of primaries in the write quorum.
    pub pw: Option<Quorum>,
    /// The number of replicas that must have synced a write to disk.
    pub dw: Option<Quorum>,
    /// Whether fallbacks may replace unreachable primaries (sloppy quorum). `None` for the bucket's
    /// setting.
    pub sloppy: Option<bool>,
    /// Whether the response to a put contains the values that the key has afterwards.
    pub return_body: bool,
    /// Whether the response contains an explanation of how the request was handled.
    pub explain: bool,
    /// Whether this read precedes a write that is conditional on the value being unchanged. The
    /// node that will check the condition then also coordinates the read, so that a single clock
    /// decides whether the value has expired.
    pub before_write: bool,
    /// A random id that links a `before_write` read to the subsequent write. Between the two, the
    /// coordinator briefly holds back other exclusive requests for the key. A client sets this
    /// after its condition has failed, so that it makes progress on a contended key.
    pub reservation: Option<u32>,
    /// For `redis` buckets: the client's memory budget for the response, in bytes. A larger
    /// response is rejected with [`TooLarge`](crate::Rejection::TooLarge), which reports the
    /// required size. `None` for no limit.
    pub response_bytes_max: Option<u32>,
    /// The largest session token that the client accepts, in bytes. If the token would be larger,
    /// the client instead gets one that makes its next read require all replicas. `None` for no
    /// limit.
    pub session_bytes_max: Option<u32>,
    /// Whether to relax size limits, for backups and restores of values that concurrent writes have
    /// grown beyond them.
    ///
    /// A get or listing returns all siblings. A write may exceed the item, size and counter limits,
    /// as long as replicas can exchange the record. It requires the role `buckets`, and must be a
    /// single put, CRDT update or Redis restore.
    pub allow_oversized: bool,
    /// Whether a get or listing treats a missing bucket as empty, instead of being rejected with
    /// "bucket not found". Watches, backups and Redis clients need this to outlast a drop.
    pub allow_missing_bucket: bool,
    /// For the requests of a restore: the generation that it has
    /// [closed](crate::BucketAction::Close). The request is rejected unless the bucket is closed in
    /// this generation. It requires the role `buckets`.
    pub closed_generation: Option<u32>,
}

impl Options {
    /// Whether a key is reported as absent, or a write depends on its value, only after a complete
    /// primary has responded. With an explicit `pr=0`, fallbacks alone can report a key of a
    /// multi-value bucket as absent, and a recovering primary can rely on its own record.
    #[must_use]
    pub fn needs_primary(&self) -> bool {
        self.pr != Some(Quorum::Count(0))
    }
}
