//! The responses of the client protocol: results and errors.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::bucket::{BucketDescription, BucketEntry};
use crate::codec;
use crate::error_details::{BlockedChange, BucketMismatch, ChangeBlocker, MissingResource};
use crate::explanation::{ClusterStatus, Explanation};
use crate::layouts::{BootstrapThrottle, KnownLayouts};
use crate::listing::{KeyContent, Listing};
use crate::lock::LockOutcome;
use crate::notify::Notifications;
use crate::quorum_timeout::{DISK_FULL_HINT, QuorumCause, QuorumTimeout, outcome_text};
use crate::regions::{Named, RegionReplicas};
use crate::repair::Repaired;
use crate::revocations::Revocations;

/// The answer about one key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum KeyAnswer {
    /// The write succeeded, now or in an earlier attempt.
    Written {
        /// The context that names exactly the values that a put has stored (rule R8). Empty for all
        /// other writes.
        #[cfg_attr(test, proptest(strategy = "bytes()"))]
        context: Bytes,
    },
    /// What the key has: the result of a get, or of a write with `return_body`.
    Found(KeyContent),
    /// The key has no value.
    Absent,
    /// The replies to the Redis commands of a request: an encoded list of `quorate_redis::Reply`.
    Replies(#[cfg_attr(test, proptest(strategy = "bytes()"))] Bytes),
}

impl KeyAnswer {
    /// The context of the answer. Empty if it shows nothing.
    #[must_use]
    pub fn context(&self) -> &Bytes {
        static NOTHING: Bytes = Bytes::new();
        match self {
            KeyAnswer::Written { context } => context,
            KeyAnswer::Found(content) => content.context(),
            KeyAnswer::Absent | KeyAnswer::Replies(_) => &NOTHING,
        }
    }
}

impl From<KeyAnswer> for Answer {
    fn from(answer: KeyAnswer) -> Answer {
        Answer::Keys(vec![answer])
    }
}

/// The answer to a client's request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum Answer {
    /// What a get has found, or what a write has done: one answer for each key, in their order.
    Keys(#[cfg_attr(test, proptest(strategy = "few()"))] Vec<KeyAnswer>),
    /// The layout as JSON, and the name of the answering node.
    Described(Description),
    /// A page of keys.
    Listed(Listing),
    /// The current state of a bucket. After a drop, this is its next generation.
    Bucket(Box<BucketDescription>),
    /// All buckets that clients have created or written to, sorted by name.
    Buckets(#[cfg_attr(test, proptest(strategy = "few()"))] Vec<BucketDescription>),
    /// The status of the nodes.
    Status(ClusterStatus),
    /// The result of the requested exchanges.
    Repaired(Repaired),
    /// The layout was chosen. This is its version.
    Applied(u64),
    /// The layouts that the answering node knows.
    Layouts(Box<KnownLayouts>),
    /// The bootstrap throttle that the nodes now receive.
    Throttle(BootstrapThrottle),
    /// Any other answer, with the requested explanation.
    Explained(#[cfg_attr(test, proptest(strategy = "explained()"))] Box<Explained>),
    /// The request was refused. It has changed nothing, and will change nothing.
    Refused(Refusal),
    /// The quorum was not reached. A read has no result. A write may have happened: see
    /// [`QuorumTimeout::may_have_written`].
    QuorumTimeout(QuorumTimeout),
    /// The answer to a request within a session. It contains any other answer except a refusal, a
    /// [`QuorumTimeout`] or an explained answer.
    InSession(#[cfg_attr(test, proptest(strategy = "in_session()"))] Box<InSession>),
    /// The notifications of a node.
    Notifications(Notifications),
    /// The item is in the backlog of the node. The messages of its bucket have so many listeners.
    Appended(u32),
    /// What a write to a linearizable bucket has done. See [`Answer::split_token`].
    FencedKeys {
        /// As in [`Answer::Keys`].
        #[cfg_attr(test, proptest(strategy = "few()"))]
        keys: Vec<KeyAnswer>,
        /// The fencing token. It is greater than that of each earlier write to any of these keys.
        token: u64,
    },
    /// The result of an operation on a lock.
    Lock(LockOutcome),
    /// Revoked tokens and certificates. Nodes also send this unasked, with the request id 0.
    Revocations(#[cfg_attr(test, proptest(strategy = "revocations()"))] Box<Revocations>),
}

/// An answer inside another answer. It is encoded separately, so that messages do not nest. A peer
/// could otherwise send a message so deep that decoding it overflows the stack.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(transparent)]
struct Enclosed(Bytes);

impl Enclosed {
    fn new(answer: &Answer) -> Self {
        Enclosed(codec::to_bytes(answer))
    }

    /// Decodes the answer. Fails unless it is `allowed` here. `what` describes the enclosing
    /// answer, for the error.
    fn open(&self, what: &str, allowed: impl Fn(&Answer) -> bool) -> Result<Answer, String> {
        match codec::from_bytes(&self.0) {
            Ok(answer) if allowed(&answer) => Ok(answer),
            Ok(answer) => Err(format!(
                "{what} must not contain the answer {}",
                answer.name()
            )),
            Err(error) => Err(format!("{what} that cannot be decoded: {error}")),
        }
    }
}

/// An answer to a request within a session.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InSession {
    answer: Enclosed,
    /// Everything that the session has seen of the key, including this answer. The client sends it
    /// unchanged with its next requests on that key, like a context
    /// ([`Header::session`](crate::Header::session)).
    pub seen: Bytes,
}

impl InSession {
    /// Combines an answer with what its client has seen.
    #[must_use]
    pub fn new(answer: &Answer, seen: Bytes) -> Box<Self> {
        let answer = Enclosed::new(answer);
        Box::new(InSession { answer, seen })
    }

    /// Splits it into its two parts.
    ///
    /// # Errors
    /// A sentence, if the bytes are not an answer, or if that answer contains another one.
    pub fn open(self) -> Result<(Answer, Bytes), String> {
        let plain =
            |answer: &Answer| !matches!(answer, Answer::Explained(_) | Answer::InSession(_));
        let answer = self.answer.open("an answer within a session", plain)?;
        Ok((answer, self.seen))
    }
}

/// An answer with an explanation of how the request was handled.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Explained {
    answer: Enclosed,
    /// The explanation.
    pub explanation: Explanation,
}

impl Explained {
    /// Combines an answer with its explanation.
    #[must_use]
    pub fn new(answer: &Answer, explanation: Explanation) -> Box<Self> {
        let answer = Enclosed::new(answer);
        Box::new(Explained {
            answer,
            explanation,
        })
    }

    /// Splits it into its two parts.
    ///
    /// # Errors
    /// A sentence, if the bytes are not an answer, or if that answer has an explanation of its own.
    pub fn open(self) -> Result<(Answer, Explanation), String> {
        self.answer().map(|answer| (answer, self.explanation))
    }

    /// Only the answer.
    ///
    /// # Errors
    /// As [`Explained::open`].
    pub fn answer(&self) -> Result<Answer, String> {
        let once = |answer: &Answer| !matches!(answer, Answer::Explained(_));
        self.answer.open("an explained answer", once)
    }
}

impl Answer {
    /// The answer about a key, if the request had one key.
    ///
    /// # Errors
    /// Any other answer, unchanged.
    pub fn of_key(self) -> Result<KeyAnswer, Answer> {
        match self {
            Answer::Keys(mut keys) | Answer::FencedKeys { mut keys, .. } if keys.len() == 1 => {
                Ok(keys.remove(0))
            }
            other => Err(other),
        }
    }

    /// Splits [`Answer::FencedKeys`] into [`Answer::Keys`] and its fencing token. All other answers
    /// stay as they are, and have no token.
    #[must_use]
    pub fn split_token(self) -> (Answer, Option<u64>) {
        match self {
            Answer::FencedKeys { keys, token } => (Answer::Keys(keys), Some(token)),
            other => (other, None),
        }
    }

    /// The approximate size of the answer's large fields, in bytes.
    #[must_use]
    pub fn large_bytes(&self) -> usize {
        match self {
            Answer::Keys(keys) | Answer::FencedKeys { keys, .. } => {
                let sizes = keys.iter().map(|key| match key {
                    KeyAnswer::Found(content) => content.bytes(),
                    KeyAnswer::Written { context } => context.len() + 16,
                    KeyAnswer::Absent => 8,
                    KeyAnswer::Replies(replies) => replies.len() + 8,
                });
                sizes.sum()
            }
            Answer::Described(description) => description.layout.len(),
            Answer::Listed(listing) => {
                let keys = listing.keys.iter().map(|key| key.len() + 12);
                keys.chain(listing.contents.iter().map(KeyContent::bytes))
                    .sum()
            }
            Answer::InSession(inner) => inner.answer.0.len(),
            _ => 0,
        }
    }

    /// Whether this is a refusal, with or without an explanation, and the same request may succeed
    /// at another node.
    #[must_use]
    pub fn may_succeed_elsewhere(&self) -> bool {
        match self {
            Answer::Refused(refusal) => refusal.may_succeed_elsewhere(),
            Answer::Explained(explained) => {
                let answer = explained.answer();
                matches!(answer, Ok(Answer::Refused(refusal)) if refusal.may_succeed_elsewhere())
            }
            _ => false,
        }
    }

    /// The kind of the answer, for logs and for errors about unexpected answers.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Answer::Keys(keys) | Answer::FencedKeys { keys, .. } => match &keys[..] {
                [KeyAnswer::Written { .. }] => "Written",
                [KeyAnswer::Found(_)] => "Found",
                [KeyAnswer::Absent] => "Absent",
                [KeyAnswer::Replies(_)] => "Replies",
                _ => "Keys",
            },
            Answer::Described(_) => "Described",
            Answer::Listed(_) => "Listed",
            Answer::Bucket(_) => "Bucket",
            Answer::Buckets(_) => "Buckets",
            Answer::Status(_) => "Status",
            Answer::Repaired(_) => "Repaired",
            Answer::Applied(_) => "Applied",
            Answer::Layouts(_) => "Layouts",
            Answer::Throttle(_) => "Throttle",
            Answer::Explained(_) => "Explained",
            Answer::InSession(_) => "InSession",
            Answer::Notifications(_) => "Notifications",
            Answer::Appended(_) => "Appended",
            Answer::Lock(_) => "Lock",
            Answer::Revocations(_) => "Revocations",
            Answer::Refused(_) => "Refused",
            Answer::QuorumTimeout(_) => "QuorumTimeout",
        }
    }
}

/// What a node says about itself to a client that connects.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct Description {
    /// The answering node's name.
    pub node: String,
    /// Why the node cannot serve requests. `None` if it can.
    pub not_ready: Option<String>,
    /// The layout as JSON.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub layout: Bytes,
}

/// Why a node rejected a request. The request was not applied.
///
/// `Display` gives the condition and the facts. Each interface appends one hint: its own, or
/// [`Refusal::default_hint`]. Variants that hold a complete message get no further hint, so their
/// message may end with advice that is valid in every interface. It must not name a CLI command, an
/// HTTP route or a client method: use a structured variant for that.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum Refusal {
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
    Impossible(String),
    /// The key would have more siblings than allowed.
    TooManySiblings {
        /// The number of siblings that the key would have.
        count: u32,
        /// The maximum number of siblings.
        limit: u32,
    },
    /// The total size of the key's siblings would be larger than allowed.
    SiblingsTooLarge {
        /// The total size that they would have, in bytes.
        size: u64,
        /// The limit in bytes.
        limit: u64,
    },
    /// Too few replicas are reachable. Nothing was sent to any of them.
    Unavailable {
        /// The number of replicas that the request needs.
        needed: u32,
        /// The number of replicas that are reachable.
        answered: u32,
        /// The regions in which replicas are missing, if the cluster has several regions.
        #[cfg_attr(test, proptest(strategy = "few()"))]
        regions: Vec<RegionReplicas>,
    },
    /// This node's request queue is full.
    Overloaded,
    /// This node is shutting down.
    Draining,
    /// The node's disk failed. The node acknowledges nothing until its full disk has room again, or
    /// until it is restarted with a working disk.
    DiskFailed(String),
    /// The request was sent for a layout that this node does not use.
    WrongLayout {
        /// The version of this node's layout.
        version: u64,
    },
    /// This replica cannot answer for the key, because its record is corrupt.
    Corrupt(String),
    /// This replica may lack data that it should have, so it cannot answer yet. For example, it is
    /// recovering lost state, or is being bootstrapped, or checks whether a missing value was
    /// deleted. Nothing is known to be corrupt, and the same request may succeed shortly.
    Recovering(String),
    /// The client's credential does not allow this request, or the bucket is reserved for the
    /// cluster's own data.
    NotAllowed(String),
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
    /// The disk is nearly full. The node refuses to store values, from clients and from other
    /// replicas. If the disk became completely full, not even deletes could free space.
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
    /// The write would store the current time, but this node's clock is wrong or may be wrong. The
    /// text says what is wrong.
    ClockOff(String),
    /// The cluster has no node in the regions of the bucket, or its last nodes there are leaving.
    /// An operator has to act. The text says how.
    NoReplicas(String),
    /// The bucket's kind or consistency does not support the operation.
    BucketMismatch(Box<BucketMismatch>),
    /// A schema or layout change requires operator action.
    ChangeBlocked(Box<BlockedChange>),
    /// This node was removed from the cluster and no longer serves requests.
    NodeRemoved,
}

impl Refusal {
    /// The refusal of a request that could not be passed to any node.
    pub const NO_NODE: Refusal = Refusal::Unavailable {
        needed: 1,
        answered: 0,
        regions: Vec::new(),
    };

    /// Creates a [`Refusal::ChangeBlocked`].
    #[must_use]
    pub fn blocked(blocker: ChangeBlocker, message: String) -> Refusal {
        Refusal::ChangeBlocked(Box::new(BlockedChange { blocker, message }))
    }

    /// Whether this is [`Refusal::Conflict`] or a structured variant with the same meaning.
    #[must_use]
    pub fn is_conflict(&self) -> bool {
        match self {
            Refusal::Conflict(_) => true,
            Refusal::ChangeBlocked(change) => change.blocker.is_conflict(),
            _ => false,
        }
    }

    /// Whether this is [`Refusal::Impossible`] or a structured variant with the same meaning.
    #[must_use]
    pub fn is_impossible(&self) -> bool {
        match self {
            Refusal::Impossible(_) | Refusal::BucketMismatch(_) => true,
            Refusal::ChangeBlocked(change) => !change.blocker.is_conflict(),
            _ => false,
        }
    }

    /// The hint for interfaces that have no more specific one.
    #[must_use]
    pub fn default_hint(&self) -> Option<&'static str> {
        Some(match self {
            Refusal::TooManySiblings { .. } | Refusal::SiblingsTooLarge { .. } => {
                "read the key and write a merged value with the returned context"
            }
            Refusal::Unavailable { .. } | Refusal::Overloaded | Refusal::SessionNotSatisfied => {
                "retry later"
            }
            Refusal::WrongLayout { .. } | Refusal::BucketChanged(_) => "retry the request",
            Refusal::Draining | Refusal::DiskFailed(_) => "retry on another node",
            Refusal::Corrupt(_) | Refusal::Recovering(_) | Refusal::ReadFailed(_) => {
                "retry later or on another node"
            }
            Refusal::NodeRemoved => "connect to another node",
            Refusal::DiskFull { .. } => DISK_FULL_HINT,
            Refusal::HintsFull { .. } => "bring the unreachable node back",
            Refusal::ClockOff(_) => "check NTP",
            Refusal::BucketMismatch(mismatch) if mismatch.actual.is_some() => "use another bucket",
            Refusal::BucketMismatch(_) | Refusal::NotFound(MissingResource::Bucket(..)) => {
                "create the bucket first"
            }
            Refusal::ChangeBlocked(change) => change.blocker.default_hint(),
            Refusal::Malformed(_)
            | Refusal::BadContext(_)
            | Refusal::TooLarge { .. }
            | Refusal::Impossible(_)
            | Refusal::NotAllowed(_)
            | Refusal::ConditionFailed(_)
            | Refusal::Conflict(_)
            | Refusal::NotFound(_)
            | Refusal::NoReplicas(_) => return None,
        })
    }

    /// The same refusal, which says which key of a write is the reason. Refusals without a text
    /// stay as they are.
    #[must_use]
    pub fn of_key(mut self, bucket: &str, key: &str) -> Refusal {
        if let Refusal::Malformed(why)
        | Refusal::BadContext(why)
        | Refusal::Impossible(why)
        | Refusal::Corrupt(why)
        | Refusal::Recovering(why)
        | Refusal::ConditionFailed(why)
        | Refusal::Conflict(why)
        | Refusal::ReadFailed(why)
        | Refusal::ClockOff(why) = &mut self
        {
            *why = format!("'{bucket}/{key}': {why}");
        }
        self
    }

    /// Whether the same request may succeed at another node. This is false for
    /// [`SessionNotSatisfied`](Refusal::SessionNotSatisfied), because the coordinator has already
    /// asked all reachable replicas. That request may succeed later.
    #[must_use]
    pub fn may_succeed_elsewhere(&self) -> bool {
        matches!(
            self,
            Refusal::Unavailable { .. }
                | Refusal::Overloaded
                | Refusal::Draining
                | Refusal::NodeRemoved
                | Refusal::DiskFailed(_)
                | Refusal::WrongLayout { .. }
                | Refusal::Corrupt(_)
                | Refusal::Recovering(_)
                | Refusal::BucketChanged(_)
                | Refusal::DiskFull { .. }
                | Refusal::HintsFull { .. }
                | Refusal::ReadFailed(_)
                | Refusal::ClockOff(_)
        )
    }
}

impl QuorumCause {
    /// The cause that the refusal of a replica stands for.
    #[must_use]
    pub fn of(refusal: &Refusal) -> Self {
        match refusal {
            Refusal::DiskFull { .. } => QuorumCause::DisksFull,
            Refusal::BucketChanged(_) => QuorumCause::BucketDropped,
            _ => QuorumCause::Refused,
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let not_applied = outcome_text(false);
        match self {
            Refusal::Malformed(message)
            | Refusal::BadContext(message)
            | Refusal::Impossible(message)
            | Refusal::NotAllowed(message)
            | Refusal::ConditionFailed(message)
            | Refusal::Conflict(message)
            | Refusal::NoReplicas(message) => f.write_str(message),
            Refusal::NotFound(resource) => write!(f, "{resource}"),
            Refusal::BucketMismatch(mismatch) => write!(f, "{mismatch}"),
            Refusal::ChangeBlocked(change) => f.write_str(&change.message),
            Refusal::TooLarge { size, limit } => {
                write!(f, "size limit exceeded: {size} bytes (limit {limit})")
            }
            Refusal::TooManySiblings { count, limit } => {
                write!(f, "too many siblings: {count} (limit {limit})")
            }
            Refusal::SiblingsTooLarge { size, limit } => write!(
                f,
                "siblings too large: {size} bytes in total (limit {limit})"
            ),
            Refusal::Unavailable {
                needed: 1,
                answered: 0,
                regions,
            } => write!(
                f,
                "quorum unavailable: no primary replica is reachable{}; {not_applied}",
                Named(regions)
            ),
            Refusal::Unavailable {
                needed,
                answered,
                regions,
            } => write!(
                f,
                "quorum unavailable: {needed} replicas required, {answered} reachable{}; \
                 {not_applied}",
                Named(regions)
            ),
            Refusal::Overloaded => f.write_str("node overloaded: request queue is full"),
            Refusal::Draining => f.write_str("node is shutting down"),
            Refusal::NodeRemoved => f.write_str("node was removed from the cluster"),
            Refusal::DiskFailed(cause) => write!(f, "disk failed or full: {cause}"),
            Refusal::WrongLayout { version } => {
                write!(f, "layout version mismatch: node has version {version}")
            }
            Refusal::Corrupt(cause) => write!(f, "corrupt record: {cause}"),
            Refusal::Recovering(cause) => write!(f, "node not ready: {cause}"),
            Refusal::BucketChanged(entry) => write!(
                f,
                "bucket '{}' was dropped or created concurrently; {not_applied}",
                entry.name
            ),
            Refusal::DiskFull { free, needed } => {
                write!(f, "disk nearly full: {free} bytes free, {needed} required")
            }
            Refusal::HintsFull { held, limit } => write!(
                f,
                "hint storage full: {held} bytes for an unreachable node (limit {limit})"
            ),
            Refusal::SessionNotSatisfied => f.write_str(
                "session guarantee not met: no reachable replica has caught up with the session",
            ),
            Refusal::ReadFailed(cause) => write!(f, "disk read failed: {cause}"),
            Refusal::ClockOff(cause) => write!(f, "clock not synchronized: {cause}; {not_applied}"),
        }
    }
}
