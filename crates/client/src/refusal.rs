//! Rejection reasons and their hints.

use quorate_protocol::{
    BucketKind, BucketMismatch, BucketRequirement, MissingResource, Refusal as Reason,
};

/// The reason a node rejected a request. The request was not applied. The
/// [`Error`](crate::Error) message has the details.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Refusal {
    /// The write condition failed.
    ConditionFailed,
    /// The request conflicts with the current state, such as an existing bucket's kind.
    Conflict,
    /// The requested resource does not exist.
    NotFound,
    /// The write would exceed the sibling count or size limit.
    TooManySiblings,
    /// The value or its metadata is too large.
    TooLarge,
    /// The client certificate lacks the required role.
    NotAllowed,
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
}

impl Refusal {
    pub(crate) fn of(reason: &Reason) -> Refusal {
        match reason {
            Reason::ConditionFailed(_) => Refusal::ConditionFailed,
            Reason::Conflict(_) => Refusal::Conflict,
            Reason::ChangeBlocked(_) if reason.is_conflict() => Refusal::Conflict,
            Reason::NotFound(_) => Refusal::NotFound,
            Reason::TooManySiblings { .. } | Reason::SiblingsTooLarge { .. } => {
                Refusal::TooManySiblings
            }
            Reason::TooLarge { .. } => Refusal::TooLarge,
            Reason::NotAllowed(_) => Refusal::NotAllowed,
            Reason::Malformed(_)
            | Reason::BadContext(_)
            | Reason::Impossible(_)
            | Reason::BucketMismatch(_)
            | Reason::ChangeBlocked(_) => Refusal::Invalid,
            // Somebody has to free disk space.
            Reason::DiskFull { .. } => Refusal::DiskFull,
            Reason::NoReplicas(_) => Refusal::NoReplicas,
            Reason::SessionNotSatisfied => Refusal::SessionNotSatisfied,
            Reason::Unavailable { .. }
            | Reason::Overloaded
            | Reason::Draining
            | Reason::NodeRemoved
            | Reason::WrongLayout { .. }
            | Reason::BucketChanged(_)
            | Reason::HintsFull { .. }
            | Reason::Recovering(_)
            | Reason::ReadFailed(_) => Refusal::Unavailable,
            // These concern one node. A little later, other nodes may be back, or the record may be
            // repaired.
            Reason::DiskFailed(_) | Reason::Corrupt(_) | Reason::ClockOff(_) => {
                Refusal::Unavailable
            }
        }
    }

    /// Whether the reason may be gone a little later. [`Reason::may_succeed_elsewhere`] is
    /// different: it says whether another node may accept the request now. The client has already
    /// asked the other nodes.
    pub(crate) fn is_retryable(self) -> bool {
        matches!(self, Refusal::Unavailable | Refusal::SessionNotSatisfied)
    }
}

/// The hint for a rejected request, in terms of this crate's API.
pub(crate) fn hint(reason: &Reason) -> Option<String> {
    let hint = match reason {
        Reason::BucketMismatch(mismatch) => return Some(mismatch_hint(mismatch)),
        Reason::NotFound(MissingResource::Bucket(..)) => "create it with `Client::ensure_bucket`",
        Reason::TooManySiblings { .. } | Reason::SiblingsTooLarge { .. } => {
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
        (Some(BucketKind::Register | BucketKind::Lww), _) | (_, BucketRequirement::Locks) => {
            format!("use a bucket created with `{setter}`")
        }
        (Some(BucketKind::Redis), _) => "use a Redis client".to_owned(),
        (Some(kind), _) => format!("use `Bucket::{kind}`"),
    }
}
