//! Structured details of rejected requests, from which each interface builds its own hint.

use crate::quoting::escape;
use std::fmt;

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::bucket::BucketKind;

/// Formats an error message: the condition and its facts, followed by at most one hint.
#[must_use]
pub fn with_hint(error: impl fmt::Display, hint: Option<impl fmt::Display>) -> String {
    match hint {
        Some(hint) => format!("{error}; {hint}"),
        None => error.to_string(),
    }
}

/// A resource that a request refers to but that does not exist.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum MissingResource {
    /// A bucket that must be created before the request can succeed.
    Bucket(String, MissingBucketCause),
    /// A keyspace, by name.
    Keyspace(String),
    /// A superseded bucket generation, by name.
    Generation(String),
    /// Any other resource. Holds the complete message.
    Other(String),
    /// A bucket to show or drop, by name. Creating it is no remedy.
    UnknownBucket(String),
}

/// Why a bucket is considered missing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum MissingBucketCause {
    /// The bucket was created explicitly and later dropped.
    Dropped,
    /// The request requires an explicitly created bucket.
    NotCreated,
    /// The cluster does not create buckets on first write.
    AutoCreateDisabled,
}

impl fmt::Display for MissingResource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bucket(name, cause) => {
                let name = escape(name);
                let cause = match cause {
                    MissingBucketCause::Dropped => "was dropped",
                    MissingBucketCause::NotCreated => {
                        return write!(f, "bucket '{name}' was not created explicitly");
                    }
                    MissingBucketCause::AutoCreateDisabled => {
                        "was not created explicitly, and auto_create_buckets is false"
                    }
                };
                write!(f, "bucket not found: '{name}' {cause}")
            }
            Self::UnknownBucket(name) => write!(f, "bucket not found: '{}'", escape(name)),
            Self::Keyspace(name) => write!(f, "keyspace not found: '{}'", escape(name)),
            Self::Generation(name) => write!(f, "bucket generation not found: '{}'", escape(name)),
            Self::Other(message) => f.write_str(message),
        }
    }
}

/// An operation that the target bucket does not support.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct BucketMismatch {
    /// The bucket name.
    pub bucket: String,
    /// The bucket's kind, or `None` if it was never created or written to.
    pub actual: Option<BucketKind>,
    /// The unmet requirement.
    pub required: BucketRequirement,
}

/// A bucket property that an operation requires.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum BucketRequirement {
    /// A kind that supports the operation, such as this one.
    Kind(BucketKind),
    /// Lock support: linearizable consistency and opaque values.
    Locks,
}

impl fmt::Display for BucketMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use BucketRequirement::{Kind, Locks};
        let bucket = escape(&self.bucket);
        match (self.actual, self.required) {
            (None, Kind(kind)) => write!(
                f,
                "bucket not found: '{bucket}' (this operation requires a {kind} bucket)"
            ),
            (None, Locks) => write!(
                f,
                "bucket not found: '{bucket}' (locks require a linearizable bucket)"
            ),
            (Some(kind), Kind(_)) => write!(f, "wrong bucket kind: '{bucket}' has kind {kind}"),
            (Some(BucketKind::MultiValue | BucketKind::Lww), Locks) => write!(
                f,
                "locks not supported: bucket '{bucket}' is not linearizable"
            ),
            (Some(kind), Locks) => {
                write!(f, "locks not supported: bucket '{bucket}' has kind {kind}")
            }
        }
    }
}

/// A schema or layout change that requires operator action.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct BlockedChange {
    /// The reason why the change is blocked.
    pub blocker: ChangeBlocker,
    /// The condition and its facts, without a hint.
    pub message: String,
}

/// The reason why a schema or layout change is blocked.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum ChangeBlocker {
    /// The bucket inherits its replication from the keyspace with this name.
    InheritedReplication(String),
    /// The change is based on an outdated layout.
    StaleLayout,
    /// Earlier layout changes must complete first.
    ChangeInProgress,
    /// The cluster's feature level is too low.
    FeatureLevel,
    /// Too few nodes can vote on the layout.
    MissingVoters,
    /// The change may lose acknowledged writes or an earlier layout.
    DataLoss,
    /// A bucket's quorum would exceed its replication factor.
    BucketQuorum,
    /// Some buckets would lose their last region.
    LastRegion,
}

impl ChangeBlocker {
    /// Whether the change conflicts with the current state, as opposed to being unsafe in itself.
    pub(crate) fn is_conflict(&self) -> bool {
        !matches!(self, Self::DataLoss | Self::BucketQuorum | Self::LastRegion)
    }

    pub(crate) fn default_hint(&self) -> &'static str {
        match self {
            Self::InheritedReplication(_) => "alter the keyspace instead",
            Self::StaleLayout => "plan the change again",
            Self::ChangeInProgress => "retry when the layout change is complete",
            Self::FeatureLevel => "upgrade the cluster first",
            Self::MissingVoters | Self::DataLoss => "restart the unreachable nodes",
            Self::BucketQuorum => "lower the bucket's quorum first",
            Self::LastRegion => "keep at least one node in each bucket's regions",
        }
    }
}
