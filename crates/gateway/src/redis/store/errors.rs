//! Maps refusals and missed quorums to Redis error replies.

use quorate_protocol::{Answer, QuorumCause, QuorumTimeout, Refusal};
use quorate_redis::Error;

/// Whether a write may have been made, and the node that would confirm it was lost.
pub(super) fn is_lost(answer: &Answer) -> bool {
    let is_lost =
        |missed: &QuorumTimeout| missed.may_have_written && missed.cause() == QuorumCause::NodeLost;
    matches!(answer, Answer::QuorumTimeout(missed) if is_lost(missed))
}

/// Whether a request with fewer keys or commands may be accepted.
pub(crate) fn is_too_large(refusal: &Refusal) -> bool {
    use Refusal::{Conflict, Impossible, TooLarge};
    matches!(refusal, Impossible(_) | TooLarge { .. } | Conflict(_))
}

/// The error for a transaction or a script whose request [is too large](is_too_large).
pub(crate) fn too_large_together(refusal: &Refusal) -> Error {
    let why = match refusal {
        // It has the error of a command.
        Refusal::Conflict(why) => format!("nothing was changed: {}", why.replacen("ERR ", "", 1)),
        _ => format!(
            "the keys are too large to be used in one step, and nothing was changed: use fewer \
             keys at once, or keep them smaller ({refusal})"
        ),
    };
    Error::TooLarge(why.into())
}

/// The error for a transaction or a script whose commands do not fit into one request.
pub(crate) fn too_much() -> Error {
    let why = "the script or the transaction has too many keys, arguments or bytes for one hash \
               tag, or needs too much work: nothing was changed. Send several smaller ones";
    Error::TooLarge(why.into())
}

/// The error for an answer without a result.
pub(crate) fn error_of(answer: Answer, is_write: bool) -> Error {
    match answer {
        Answer::Refused(refusal) => error_of_refusal(&refusal, is_write),
        Answer::QuorumTimeout(missed) => error_of_quorum(&missed, is_write),
        other => {
            let why = format!("an unexpected answer of the store: {}", other.name());
            Error::Unconfirmed(why.into())
        }
    }
}

/// The error for a request that has missed its quorum.
fn error_of_quorum(missed: &QuorumTimeout, is_write: bool) -> Error {
    let QuorumTimeout {
        needed, answered, ..
    } = missed;
    let what = match missed.cause() {
        _ if !missed.may_have_written || !is_write => {
            return Error::Loading(missed.to_string().into());
        }
        QuorumCause::BucketDropped => {
            let why = "the database was emptied during the command, and its write is gone, too";
            return Error::Unavailable(why.into());
        }
        QuorumCause::TimedOut => "the others have not answered in time",
        QuorumCause::NodeLost => "a node was lost",
        QuorumCause::Refused => "the others have refused it",
        QuorumCause::DisksFull => "the disks of the others are nearly full",
    };
    let why = format!(
        "the outcome is unknown: {answered} of {needed} replicas have confirmed the write, and \
         {what}. The write may still take effect later"
    );
    Error::Unconfirmed(why.into())
}

/// The error for a request that has changed nothing.
pub(crate) fn error_of_refusal(refusal: &Refusal, is_write: bool) -> Error {
    let why = match refusal {
        Refusal::Unavailable {
            needed, answered, ..
        } if *needed > 1 => {
            format!("{needed} replicas are needed and {answered} are in reach: nothing was done")
        }
        refusal => refusal.to_string(),
    };
    let kind = match refusal {
        Refusal::Unavailable { .. } if is_write => Error::NoReplicas,
        Refusal::NoReplicas(_) => Error::NoReplicas,
        Refusal::DiskFull { .. } => Error::NoRoom,
        Refusal::NotAllowed(_) => Error::NoPermission,
        refusal if is_too_large(refusal) => Error::TooLarge,
        Refusal::Malformed(_) => Error::Invalid,
        // A client may repeat the command. Some do so after this code.
        refusal if refusal.may_succeed_elsewhere() => Error::Loading,
        _ => Error::Unavailable,
    };
    kind(why.into())
}
