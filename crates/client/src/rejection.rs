//! Rejection reasons and their hints.

use quorate_protocol::{BucketKind, BucketMismatch, BucketRequirement, MissingResource, Rejection};

/// The reason a node rejected a request. The request was not applied. The
/// [`Error`](crate::Error) message has the details.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum RejectionKind {
    /// The write condition failed.
    ConditionFailed,
    /// The request conflicts with the current state, such as an existing bucket's kind.
    Conflict,
    /// The bucket does not exist, or the request needs an explicitly created one. A missing key is
    /// not an error.
    BucketNotFound,
    /// The bucket is closed until its restore from a backup is complete.
    BucketClosed,
    /// Another resource does not exist, such as a keyspace.
    NotFound,
    /// The write would grow a stored value beyond a limit, such as the number of items in a set.
    LimitExceeded,
    /// The write would exceed the sibling count or size limit.
    TooManySiblings,
    /// The value or its metadata is too large.
    TooLarge,
    /// The client certificate lacks the required role.
    PermissionDenied,
    /// The request can never succeed, for example because `w` is greater than the number of
    /// replicas.
    Invalid,
    /// The disks are nearly full.
    DiskFull,
    /// No reachable replica has caught up with the [session](crate::Session).
    SessionNotSatisfied,
    /// The cluster is temporarily unable to serve the request.
    Unavailable,
    /// The cluster has no node in the bucket's regions, or its last nodes there are leaving.
    NoReplicas,
    /// A node of a later version gave a reason that this client does not know. If that reason is
    /// transient, the kind is [`Unavailable`](RejectionKind::Unavailable) instead.
    Other,
}

impl RejectionKind {
    pub(crate) fn from_rejection(reason: &Rejection) -> RejectionKind {
        match reason {
            _ if reason.is_bucket_not_found() => RejectionKind::BucketNotFound,
            Rejection::ConditionFailed(_) => RejectionKind::ConditionFailed,
            Rejection::Conflict(_) => RejectionKind::Conflict,
            Rejection::ChangeBlocked(_) if reason.is_conflict() => RejectionKind::Conflict,
            Rejection::NotFound(_) => RejectionKind::NotFound,
            Rejection::BucketClosed(_) => RejectionKind::BucketClosed,
            Rejection::LimitExceeded(_) => RejectionKind::LimitExceeded,
            Rejection::TooManySiblings { .. } | Rejection::SiblingsTooLarge { .. } => {
                RejectionKind::TooManySiblings
            }
            Rejection::TooLarge { .. } => RejectionKind::TooLarge,
            Rejection::PermissionDenied(_) => RejectionKind::PermissionDenied,
            Rejection::Malformed(_)
            | Rejection::BadContext(_)
            | Rejection::InvalidArgument(_)
            | Rejection::BucketMismatch(_)
            | Rejection::ChangeBlocked(_) => RejectionKind::Invalid,
            // Not transient: an operator has to free disk space.
            Rejection::DiskFull { .. } => RejectionKind::DiskFull,
            Rejection::NoReplicas(_) => RejectionKind::NoReplicas,
            Rejection::SessionNotSatisfied => RejectionKind::SessionNotSatisfied,
            Rejection::Unavailable { .. }
            | Rejection::Overloaded
            | Rejection::Draining
            | Rejection::NodeRemoved
            | Rejection::LayoutMismatch { .. }
            | Rejection::BucketChanged(_)
            | Rejection::HintsFull { .. }
            | Rejection::Recovering(_)
            | Rejection::ReadFailed(_) => RejectionKind::Unavailable,
            // Treat these failures as transient, because they affect only one node. A retry may
            // reach a recovered node or find the corrupt record repaired.
            Rejection::DiskFailed(_) | Rejection::Corrupt(_) | Rejection::ClockSkew(_) => {
                RejectionKind::Unavailable
            }
            Rejection::Unknown(_) if reason.may_succeed_elsewhere() => RejectionKind::Unavailable,
            Rejection::Unknown(_) => RejectionKind::Other,
        }
    }

    /// Returns whether retrying later may succeed. This differs from
    /// [`Rejection::may_succeed_elsewhere`], which decides whether the client tries another node
    /// immediately.
    pub(crate) fn is_retryable(self) -> bool {
        matches!(
            self,
            RejectionKind::Unavailable
                | RejectionKind::SessionNotSatisfied
                | RejectionKind::BucketClosed
        )
    }
}

/// The hint for a rejected request, in terms of this crate's API.
pub(crate) fn hint(reason: &Rejection) -> Option<String> {
    let hint = match reason {
        Rejection::BucketMismatch(mismatch) => return Some(mismatch_hint(mismatch)),
        Rejection::NotFound(MissingResource::Bucket(..)) => {
            "create it with `Client::ensure_bucket`"
        }
        Rejection::TooManySiblings { .. } | Rejection::SiblingsTooLarge { .. } => {
            "merge them with `Bucket::update_json`"
        }
        other => other.default_hint()?,
    };
    Some(hint.to_owned())
}

fn mismatch_hint(mismatch: &BucketMismatch) -> String {
    let setter = match mismatch.required {
        BucketRequirement::Kind(kind) => format!(".kind(Kind::{kind:?})"),
        BucketRequirement::Locks => ".consistency(Consistency::Linearizable)".to_owned(),
    };
    match (mismatch.actual, mismatch.required) {
        (None, _) => format!(
            "create it with `client.ensure_bucket({:?}){setter}`",
            mismatch.bucket
        ),
        (Some(BucketKind::MultiValue | BucketKind::Lww), _) | (_, BucketRequirement::Locks) => {
            format!("use a bucket created with `{setter}`")
        }
        (Some(BucketKind::Redis), _) => "use a Redis client".to_owned(),
        (Some(kind), _) => format!("use `Bucket::{kind}`"),
    }
}
