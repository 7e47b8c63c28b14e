//! Why nodes refuse requests.

use quorate_protocol::Refusal as Reason;

/// Why a node refused a request. Nothing was changed. The text of the [`Error`](crate::Error) has
/// the details.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Refusal {
    /// The condition of the request does not hold.
    ConditionFailed,
    /// The request contradicts the current state, for example the kind of an existing bucket.
    Conflict,
    /// The target of the request does not exist.
    NotFound,
    /// The key would have more siblings than allowed, or they would be too large together.
    TooManySiblings,
    /// The value or its metadata is too large.
    TooLarge,
    /// The certificate of the client has no role that allows the request.
    NotAllowed,
    /// The request can never succeed, for example because `w` is greater than the number of
    /// replicas.
    Invalid,
    /// The disks are nearly full.
    DiskFull,
    /// No reachable node has everything that the [session](crate::Session) has seen.
    SessionNotSatisfied,
    /// The nodes cannot serve the request at the moment.
    Unavailable,
    /// The cluster has no node in the regions of the bucket, or its last nodes there are leaving.
    NoReplicas,
}

impl Refusal {
    pub(crate) fn of(reason: &Reason) -> Refusal {
        match reason {
            Reason::ConditionFailed(_) => Refusal::ConditionFailed,
            Reason::Conflict(_) => Refusal::Conflict,
            Reason::NotFound(_) => Refusal::NotFound,
            Reason::TooManySiblings { .. } | Reason::SiblingsTooLarge { .. } => {
                Refusal::TooManySiblings
            }
            Reason::TooLarge { .. } => Refusal::TooLarge,
            Reason::NotAllowed(_) => Refusal::NotAllowed,
            Reason::Malformed(_) | Reason::BadContext(_) | Reason::Impossible(_) => {
                Refusal::Invalid
            }
            // Somebody has to free disk space.
            Reason::DiskFull { .. } => Refusal::DiskFull,
            Reason::NoReplicas(_) => Refusal::NoReplicas,
            Reason::SessionNotSatisfied => Refusal::SessionNotSatisfied,
            Reason::Unavailable { .. }
            | Reason::Overloaded
            | Reason::Draining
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
