//! The responses of the client protocol: results and errors.

pub(crate) mod envelope;

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::bucket::{BucketDescription, BucketEntry};
use crate::codec;
use crate::erasure::ErasureProgress;
use crate::error_details::{BlockedChange, BucketMismatch, ChangeBlocker, MissingResource};
use crate::explanation::Explanation;
use crate::layouts::{BootstrapThrottle, NodeLayoutStatus};
use crate::listing::{KeyContent, Listing};
use crate::lock::LockOutcome;
use crate::notify::Notifications;
use crate::quorum_timeout::{DISK_FULL_HINT, QuorumFailureCause, QuorumTimeout, outcome_text};
use crate::regions::{RegionReplicas, RegionsDisplay};
use crate::repair::RepairSummary;
use crate::revocations::Revocations;
use crate::status::ClusterStatus;
use crate::top::TopSample;

pub use envelope::RejectionEnvelope;

/// The result for one key of a get or write.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum KeyResponse {
    /// The write succeeded, now or in an earlier attempt.
    Written {
        /// The context of exactly the values that a put stored (rule R8). Empty for all other
        /// writes.
        #[cfg_attr(test, proptest(strategy = "bytes()"))]
        context: Bytes,
    },
    /// The contents of the key: the result of a get, or of a write with `return_body`.
    Found(KeyContent),
    /// The key has no value.
    Absent,
    /// The replies to the Redis commands of a request: an encoded list of `quorate_redis::Reply`.
    Replies(#[cfg_attr(test, proptest(strategy = "bytes()"))] Bytes),
}

impl KeyResponse {
    /// The causal context of the response. Empty if it returns no value.
    #[must_use]
    pub fn context(&self) -> &Bytes {
        static NOTHING: Bytes = Bytes::new();
        match self {
            KeyResponse::Written { context } => context,
            KeyResponse::Found(content) => content.context(),
            KeyResponse::Absent | KeyResponse::Replies(_) => &NOTHING,
        }
    }
}

impl From<KeyResponse> for Response {
    fn from(response: KeyResponse) -> Response {
        Response::Keys(vec![response])
    }
}

/// The response to a client's request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum Response {
    /// The results of a get or write: one response per key, in request order.
    Keys(#[cfg_attr(test, proptest(strategy = "few()"))] Vec<KeyResponse>),
    /// The layout as JSON, and the name of the responding node.
    Described(DescribeResponse),
    /// A page of keys.
    Listed(Listing),
    /// The current state of a bucket. After a drop, this is its next generation.
    Bucket(Box<BucketDescription>),
    /// All buckets that clients have created or written to, sorted by name.
    Buckets(#[cfg_attr(test, proptest(strategy = "few()"))] Vec<BucketDescription>),
    /// The status of the nodes.
    Status(ClusterStatus),
    /// The result of the anti-entropy exchanges that the repair ran.
    Repaired(RepairSummary),
    /// The proposed layout was chosen. Holds its version.
    Applied(u64),
    /// The layouts that the responding node knows.
    Layouts(Box<NodeLayoutStatus>),
    /// The new bootstrap throttle, which is being propagated to the nodes.
    Throttle(BootstrapThrottle),
    /// Any other response, with the requested explanation.
    Explained(#[cfg_attr(test, proptest(strategy = "explained()"))] Box<ExplainResponse>),
    /// The request was rejected, and will never be applied.
    Rejected(#[serde(with = "envelope")] Rejection),
    /// The quorum was not reached. A read has no result. A write may have happened: see
    /// [`QuorumTimeout::may_have_written`].
    QuorumTimeout(QuorumTimeout),
    /// The response to a request within a session. It wraps another response, which is never a
    /// rejection, a [`QuorumTimeout`] or an explained response.
    InSession(#[cfg_attr(test, proptest(strategy = "in_session()"))] Box<SessionResponse>),
    /// The notifications of a node.
    Notifications(Notifications),
    /// The notification was appended to the node's backlog. Holds the number of listeners for the
    /// bucket's messages.
    Appended(u32),
    /// The result of a linearizable write. See [`Response::split_token`].
    FencedKeys {
        /// One response per key, as in [`Response::Keys`].
        #[cfg_attr(test, proptest(strategy = "few()"))]
        keys: Vec<KeyResponse>,
        /// The fencing token. It is greater than the token of any earlier write to these keys.
        token: u64,
    },
    /// The result of an operation on a lock.
    Lock(LockOutcome),
    /// Revoked tokens and certificates. Nodes also send this unsolicited, with request id 0.
    Revocations(#[cfg_attr(test, proptest(strategy = "revocations()"))] Box<Revocations>),
    /// Like [`Response::Buckets`], after merging the bucket tables of the reachable nodes. It is
    /// the response to [`Header::merges_tables`](crate::Header::merges_tables).
    MergedBuckets {
        /// The buckets, sorted by name.
        #[cfg_attr(test, proptest(strategy = "few()"))]
        buckets: Vec<BucketDescription>,
        /// Whether the nodes whose tables are missing could form a write quorum. They may then
        /// have acknowledged a bucket that is not listed.
        may_lack_buckets: bool,
    },
    /// The result of [`Request::Top`](crate::Request::Top).
    Top(Box<TopSample>),
    /// The result of [`Request::Erase`](crate::Request::Erase).
    Erasure(ErasureProgress),
}

/// A response inside another response. It is encoded separately, so that messages do not nest. A
/// peer could otherwise send a message so deep that decoding it overflows the stack.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(transparent)]
struct NestedResponse(Bytes);

impl NestedResponse {
    fn new(response: &Response) -> Self {
        NestedResponse(codec::to_bytes(response))
    }

    /// Decodes the response, and fails unless it is `allowed` here. `outer` describes the enclosing
    /// response in the error message.
    fn open(&self, outer: &str, allowed: impl Fn(&Response) -> bool) -> Result<Response, String> {
        match codec::from_bytes(&self.0) {
            Ok(response) if allowed(&response) => Ok(response),
            Ok(response) => Err(format!(
                "invalid nested response in {outer}: {}",
                response.name()
            )),
            Err(error) => Err(format!("failed to decode {outer}: {error}")),
        }
    }
}

/// A response to a request within a session.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SessionResponse {
    response: NestedResponse,
    /// Everything that the session has seen of the key, including this response. The client sends
    /// it unchanged with its next requests on that key, like a context
    /// ([`Header::session`](crate::Header::session)).
    pub seen: Bytes,
}

impl SessionResponse {
    /// Wraps a response together with the session history of its key.
    #[must_use]
    pub fn new(response: &Response, seen: Bytes) -> Box<Self> {
        let response = NestedResponse::new(response);
        Box::new(SessionResponse { response, seen })
    }

    /// Splits this into the decoded response and the session history.
    ///
    /// # Errors
    /// If the bytes are not a response, or the response contains another one.
    pub fn open(self) -> Result<(Response, Bytes), String> {
        let response = self.response.open("a session response", |response| {
            !matches!(response, Response::Explained(_) | Response::InSession(_))
        })?;
        Ok((response, self.seen))
    }
}

/// A response with an explanation of how the request was handled.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExplainResponse {
    response: NestedResponse,
    /// The explanation.
    pub explanation: Explanation,
}

impl ExplainResponse {
    /// Combines a response with its explanation.
    #[must_use]
    pub fn new(response: &Response, explanation: Explanation) -> Box<Self> {
        let response = NestedResponse::new(response);
        Box::new(ExplainResponse {
            response,
            explanation,
        })
    }

    /// Splits this into the decoded response and its explanation.
    ///
    /// # Errors
    /// If the bytes are not a response, or the response has its own explanation.
    pub fn open(self) -> Result<(Response, Explanation), String> {
        self.response().map(|response| (response, self.explanation))
    }

    /// Decodes only the response.
    ///
    /// # Errors
    /// As [`ExplainResponse::open`].
    pub fn response(&self) -> Result<Response, String> {
        self.response.open("a query trace", |response| {
            !matches!(response, Response::Explained(_))
        })
    }
}

impl Response {
    /// Extracts the result of a single-key request.
    ///
    /// # Errors
    /// Any other response, unchanged.
    pub fn into_key_response(self) -> Result<KeyResponse, Response> {
        match self {
            Response::Keys(mut keys) | Response::FencedKeys { mut keys, .. } if keys.len() == 1 => {
                Ok(keys.remove(0))
            }
            other => Err(other),
        }
    }

    /// Splits [`Response::FencedKeys`] into [`Response::Keys`] and its fencing token. Other
    /// responses are returned unchanged, without a token.
    #[must_use]
    pub fn split_token(self) -> (Response, Option<u64>) {
        match self {
            Response::FencedKeys { keys, token } => (Response::Keys(keys), Some(token)),
            other => (other, None),
        }
    }

    /// The approximate size of the response's large fields, in bytes.
    #[must_use]
    pub fn large_bytes(&self) -> usize {
        match self {
            Response::Keys(keys) | Response::FencedKeys { keys, .. } => {
                let sizes = keys.iter().map(|key| match key {
                    KeyResponse::Found(content) => content.bytes(),
                    KeyResponse::Written { context } => context.len() + 16,
                    KeyResponse::Absent => 8,
                    KeyResponse::Replies(replies) => replies.len() + 8,
                });
                sizes.sum()
            }
            Response::Described(description) => description.layout.len(),
            Response::Listed(listing) => {
                let keys = listing.keys.iter().map(|key| key.len() + 12);
                keys.chain(listing.contents.iter().map(KeyContent::bytes))
                    .sum()
            }
            Response::InSession(inner) => inner.response.0.len(),
            _ => 0,
        }
    }

    /// Whether this is a rejection that another node might not return for the same request. Also
    /// checks a rejection that is wrapped in an explanation.
    #[must_use]
    pub fn may_succeed_elsewhere(&self) -> bool {
        match self {
            Response::Rejected(rejection) => rejection.may_succeed_elsewhere(),
            Response::Explained(explained) => {
                matches!(
                    explained.response(),
                    Ok(Response::Rejected(rejection)) if rejection.may_succeed_elsewhere()
                )
            }
            _ => false,
        }
    }

    /// The kind of the response, for logs and for errors about unexpected responses.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Response::Keys(keys) | Response::FencedKeys { keys, .. } => match &keys[..] {
                [KeyResponse::Written { .. }] => "Written",
                [KeyResponse::Found(_)] => "Found",
                [KeyResponse::Absent] => "Absent",
                [KeyResponse::Replies(_)] => "Replies",
                _ => "Keys",
            },
            Response::Described(_) => "Described",
            Response::Listed(_) => "Listed",
            Response::Bucket(_) => "Bucket",
            Response::Buckets(_) => "Buckets",
            Response::MergedBuckets { .. } => "MergedBuckets",
            Response::Status(_) => "Status",
            Response::Repaired(_) => "Repaired",
            Response::Applied(_) => "Applied",
            Response::Layouts(_) => "Layouts",
            Response::Throttle(_) => "Throttle",
            Response::Explained(_) => "Explained",
            Response::InSession(_) => "InSession",
            Response::Notifications(_) => "Notifications",
            Response::Appended(_) => "Appended",
            Response::Lock(_) => "Lock",
            Response::Revocations(_) => "Revocations",
            Response::Top(_) => "Top",
            Response::Erasure(_) => "Erasure",
            Response::Rejected(_) => "Rejected",
            Response::QuorumTimeout(_) => "QuorumTimeout",
        }
    }
}

/// The node information sent to a connecting client.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct DescribeResponse {
    /// The responding node's name.
    pub node: String,
    /// Why the node cannot serve requests. `None` if it can.
    pub not_ready: Option<String>,
    /// The layout as JSON.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub layout: Bytes,
    /// The I/O driver sets this to `true`. Without it, the CLI of 0.3 sends no
    /// [`Request::Top`](crate::Request::Top).
    pub can_sample: Option<bool>,
    /// The node's corrected time, in milliseconds since the Unix epoch. The I/O driver sets this
    /// field. `None` if no other machine's clock agrees with it, and before version 0.4.
    pub time_ms: Option<u64>,
}

/// Why a node rejected a request. The request was not applied.
///
/// `Display` gives the condition and the facts. Each interface appends one hint: its own, or
/// [`Rejection::default_hint`]. Variants that hold a complete message get no further hint, so their
/// message may end with advice that is valid in every interface. It must not name a CLI command, an
/// HTTP route or a client method: use a structured variant for that.
///
/// A variant that is added after the first release, here or in a nested enum, must also be sent
/// with a [`RejectionEnvelope::message`], which earlier versions display.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum Rejection {
    /// The request is invalid.
    Malformed(String),
    /// The context was altered or truncated, or belongs to another cluster or another key.
    BadContext(String),
    /// The value, or its metadata, is larger than allowed.
    TooLarge {
        /// The actual size in bytes.
        size: u64,
        /// The limit in bytes.
        limit: u64,
    },
    /// The request is valid, but can never succeed, for example because w > n.
    InvalidArgument(String),
    /// The key would have more siblings than allowed.
    TooManySiblings {
        /// The number of siblings that the key would have.
        count: u32,
        /// The maximum number of siblings.
        limit: u32,
    },
    /// The total size of the key's siblings would be larger than allowed.
    SiblingsTooLarge {
        /// The total size that the siblings would have, in bytes.
        size: u64,
        /// The limit in bytes.
        limit: u64,
    },
    /// Too few replicas are reachable. Nothing was sent to any of them.
    Unavailable {
        /// The number of replicas that the request needs.
        needed: u32,
        /// The number of replicas that are reachable.
        responded: u32,
        /// The regions in which replicas are missing, if the cluster has several regions.
        #[cfg_attr(test, proptest(strategy = "few()"))]
        regions: Vec<RegionReplicas>,
    },
    /// This node's request queue is full.
    Overloaded,
    /// This node is shutting down.
    Draining,
    /// The node's disk failed or is full. The node acknowledges nothing until space is freed, or
    /// until it is restarted with a working disk.
    DiskFailed(String),
    /// The request was sent for a layout that this node does not use.
    LayoutMismatch {
        /// The version of this node's layout.
        version: u64,
    },
    /// This replica cannot respond for the key, because its record is corrupt.
    Corrupt(String),
    /// This replica may be missing data, so it cannot respond yet. For example, it is recovering
    /// lost state, bootstrapping, or running a missing-value check. Nothing is known to be corrupt,
    /// and the same request may succeed shortly.
    Recovering(String),
    /// The client's credential does not allow this request, or the bucket is reserved for the
    /// cluster's own data.
    PermissionDenied(String),
    /// The request's condition does not hold.
    ConditionFailed(String),
    /// The request conflicts with the current state, for example by creating a bucket that exists.
    Conflict(String),
    /// The target of the request does not exist, for example a bucket to update that was never
    /// created.
    NotFound(MissingResource),
    /// The bucket was dropped or created in the meantime. This is its new entry. A coordinator
    /// merges the entry into its bucket table. A client may retry at once.
    BucketChanged(Box<BucketEntry>),
    /// The disk is nearly full, so the node rejects new values from clients and from other
    /// replicas. It keeps the remaining space because even deletes need some.
    DiskFull {
        /// The number of free bytes.
        free: u64,
        /// The number of bytes that must be free for a write.
        needed: u64,
    },
    /// This node has reached its limit of hints for an unreachable primary.
    HintsFull {
        /// The size of the hints for that primary, in bytes.
        held: u64,
        /// The limit for one primary, in bytes.
        limit: u64,
    },
    /// The client's session has seen values that no reachable replica has.
    SessionNotSatisfied,
    /// This replica could not read its disk just now, for example because the process has too many
    /// open files. Nothing is known to be corrupt, and the same read may succeed shortly.
    ReadFailed(String),
    /// The write would store a timestamp, but this node's clock is or may be wrong. The message
    /// describes the problem.
    ClockSkew(String),
    /// The cluster has no node in the bucket's regions, or the last such nodes are leaving. The
    /// message describes the required operator action.
    NoReplicas(String),
    /// The bucket's kind or consistency does not support the operation.
    BucketMismatch(Box<BucketMismatch>),
    /// A schema or layout change requires operator action.
    ChangeBlocked(Box<BlockedChange>),
    /// This node was removed from the cluster and no longer serves requests.
    NodeRemoved,
    /// The write would grow a stored value beyond a limit, such as the number of items in a set.
    LimitExceeded(String),
    /// The bucket with this name is closed to clients until its restore is complete. Another node
    /// may already know that it is open.
    BucketClosed(String),
    /// A rejection from a later version, which this version cannot decode.
    #[serde(skip)]
    #[cfg_attr(test, proptest(skip))]
    Unknown(Box<RejectionEnvelope>),
}

impl Rejection {
    /// The rejection of a request that could not be passed to any node.
    pub const NO_NODE: Rejection = Rejection::Unavailable {
        needed: 1,
        responded: 0,
        regions: Vec::new(),
    };

    /// Creates a [`Rejection::ChangeBlocked`].
    #[must_use]
    pub fn blocked(blocker: ChangeBlocker, message: String) -> Rejection {
        Rejection::ChangeBlocked(Box::new(BlockedChange { blocker, message }))
    }

    /// Whether this is [`Rejection::Conflict`] or a structured variant with the same meaning.
    #[must_use]
    pub fn is_conflict(&self) -> bool {
        match self {
            Rejection::Conflict(_) => true,
            Rejection::ChangeBlocked(change) => change.blocker.is_conflict(),
            _ => false,
        }
    }

    /// Whether the request was rejected because its bucket does not exist.
    #[must_use]
    pub fn is_bucket_not_found(&self) -> bool {
        match self {
            Rejection::NotFound(
                MissingResource::Bucket(..)
                | MissingResource::UnknownBucket(_)
                | MissingResource::Generation(_),
            ) => true,
            Rejection::BucketMismatch(mismatch) => mismatch.actual.is_none(),
            _ => false,
        }
    }

    /// Whether this is [`Rejection::InvalidArgument`] or a structured variant with the same
    /// meaning.
    #[must_use]
    pub fn is_invalid_argument(&self) -> bool {
        match self {
            Rejection::InvalidArgument(_) | Rejection::BucketMismatch(_) => true,
            Rejection::ChangeBlocked(change) => !change.blocker.is_conflict(),
            _ => false,
        }
    }

    /// The hint for interfaces that have no more specific one.
    #[must_use]
    pub fn default_hint(&self) -> Option<&'static str> {
        Some(match self {
            Rejection::TooManySiblings { .. } | Rejection::SiblingsTooLarge { .. } => {
                "read the key and write a merged value with the returned context"
            }
            Rejection::Unavailable { .. }
            | Rejection::Overloaded
            | Rejection::SessionNotSatisfied => "retry later",
            Rejection::LayoutMismatch { .. } | Rejection::BucketChanged(_) => "retry the request",
            Rejection::Draining | Rejection::DiskFailed(_) => "retry on another node",
            Rejection::Corrupt(_) | Rejection::Recovering(_) | Rejection::ReadFailed(_) => {
                "retry later or on another node"
            }
            Rejection::NodeRemoved => "connect to another node",
            Rejection::BucketClosed(_) => "retry when the restore is complete",
            Rejection::DiskFull { .. } => DISK_FULL_HINT,
            Rejection::HintsFull { .. } => "restart the unreachable node",
            Rejection::ClockSkew(_) => "check NTP",
            Rejection::BucketMismatch(mismatch) if mismatch.actual.is_some() => {
                "use another bucket"
            }
            Rejection::BucketMismatch(_) | Rejection::NotFound(MissingResource::Bucket(..)) => {
                "create the bucket first"
            }
            Rejection::ChangeBlocked(change) => change.blocker.default_hint(),
            Rejection::Unknown(envelope) if envelope.may_succeed_elsewhere => "retry later",
            Rejection::Malformed(_)
            | Rejection::BadContext(_)
            | Rejection::TooLarge { .. }
            | Rejection::InvalidArgument(_)
            | Rejection::PermissionDenied(_)
            | Rejection::ConditionFailed(_)
            | Rejection::Conflict(_)
            | Rejection::LimitExceeded(_)
            | Rejection::NotFound(_)
            | Rejection::Unknown(_)
            | Rejection::NoReplicas(_) => return None,
        })
    }

    /// Prefixes the message with the key that caused the rejection. Rejections without a message
    /// are returned unchanged.
    #[must_use]
    pub fn with_key_prefix(mut self, bucket: &str, key: &str) -> Rejection {
        if let Rejection::Malformed(message)
        | Rejection::BadContext(message)
        | Rejection::InvalidArgument(message)
        | Rejection::Corrupt(message)
        | Rejection::Recovering(message)
        | Rejection::ConditionFailed(message)
        | Rejection::Conflict(message)
        | Rejection::LimitExceeded(message)
        | Rejection::ReadFailed(message)
        | Rejection::ClockSkew(message) = &mut self
        {
            *message = format!("'{bucket}/{key}': {message}");
        }
        self
    }

    /// Whether the same request may succeed at another node. This is false for
    /// [`SessionNotSatisfied`](Rejection::SessionNotSatisfied), because the coordinator has already
    /// queried all reachable replicas. That request may succeed later.
    #[must_use]
    pub fn may_succeed_elsewhere(&self) -> bool {
        if let Rejection::Unknown(envelope) = self {
            return envelope.may_succeed_elsewhere;
        }
        matches!(
            self,
            Rejection::Unavailable { .. }
                | Rejection::Overloaded
                | Rejection::Draining
                | Rejection::NodeRemoved
                | Rejection::DiskFailed(_)
                | Rejection::LayoutMismatch { .. }
                | Rejection::Corrupt(_)
                | Rejection::Recovering(_)
                | Rejection::BucketChanged(_)
                | Rejection::BucketClosed(_)
                | Rejection::DiskFull { .. }
                | Rejection::HintsFull { .. }
                | Rejection::ReadFailed(_)
                | Rejection::ClockSkew(_)
        )
    }
}

impl QuorumFailureCause {
    /// Maps a replica's rejection to a cause.
    #[must_use]
    pub fn from_rejection(rejection: &Rejection) -> Self {
        match rejection {
            Rejection::DiskFull { .. } => QuorumFailureCause::DisksFull,
            Rejection::BucketChanged(_) => QuorumFailureCause::BucketDropped,
            _ => QuorumFailureCause::Rejected,
        }
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let not_applied = outcome_text(false);
        match self {
            Rejection::Malformed(message)
            | Rejection::BadContext(message)
            | Rejection::InvalidArgument(message)
            | Rejection::PermissionDenied(message)
            | Rejection::ConditionFailed(message)
            | Rejection::Conflict(message)
            | Rejection::LimitExceeded(message)
            | Rejection::NoReplicas(message) => f.write_str(message),
            Rejection::NotFound(resource) => write!(f, "{resource}"),
            Rejection::BucketMismatch(mismatch) => write!(f, "{mismatch}"),
            Rejection::ChangeBlocked(change) => f.write_str(&change.message),
            Rejection::TooLarge { size, limit } => {
                write!(f, "size limit exceeded: {size} bytes (limit {limit})")
            }
            Rejection::TooManySiblings { count, limit } => {
                write!(f, "too many siblings: {count} (limit {limit})")
            }
            Rejection::SiblingsTooLarge { size, limit } => write!(
                f,
                "siblings too large: {size} bytes in total (limit {limit})"
            ),
            Rejection::Unavailable {
                needed: 1,
                responded: 0,
                regions,
            } => write!(
                f,
                "quorum unavailable: no primary replica is reachable{}; {not_applied}",
                RegionsDisplay(regions)
            ),
            Rejection::Unavailable {
                needed,
                responded,
                regions,
            } => write!(
                f,
                "quorum unavailable: {needed} replicas required, {responded} reachable{}; \
                 {not_applied}",
                RegionsDisplay(regions)
            ),
            Rejection::Overloaded => f.write_str("node overloaded: request queue is full"),
            Rejection::Draining => f.write_str("node is shutting down"),
            Rejection::NodeRemoved => f.write_str("node was removed from the cluster"),
            Rejection::DiskFailed(cause) => write!(f, "disk failed or full: {cause}"),
            Rejection::LayoutMismatch { version } => {
                write!(f, "layout version mismatch: node has version {version}")
            }
            Rejection::Corrupt(cause) => write!(f, "corrupt record: {cause}"),
            Rejection::Recovering(cause) => write!(f, "node not ready: {cause}"),
            Rejection::BucketChanged(entry) => write!(
                f,
                "bucket '{}' was dropped or created concurrently; {not_applied}",
                entry.name
            ),
            Rejection::BucketClosed(name) => {
                let name = crate::quoting::escape(name);
                write!(f, "bucket closed: '{name}' is being restored from a backup")
            }
            Rejection::DiskFull { free, needed } => {
                write!(f, "disk nearly full: {free} bytes free, {needed} required")
            }
            Rejection::HintsFull { held, limit } => write!(
                f,
                "hint storage full: {held} bytes for an unreachable node (limit {limit})"
            ),
            Rejection::SessionNotSatisfied => f.write_str(
                "session guarantee not met: no reachable replica has caught up with the session",
            ),
            Rejection::ReadFailed(cause) => write!(f, "disk read failed: {cause}"),
            Rejection::ClockSkew(cause) => {
                write!(f, "clock not synchronized: {cause}; {not_applied}")
            }
            Rejection::Unknown(envelope) => write!(f, "{envelope}; {not_applied}"),
        }
    }
}
