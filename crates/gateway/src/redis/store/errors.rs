//! Maps refusals and missed quorums to Redis error replies.

use quorate_protocol::{Answer, MissingResource, QuorumCause, QuorumTimeout, Refusal, with_hint};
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
    let why = format!("transaction not applied: {refusal}");
    Error::TooLarge(why.into())
}

/// The error for a transaction or a script whose commands do not fit into one request.
pub(crate) fn too_much() -> Error {
    let why = "transaction not applied: too many keys, arguments or bytes for one hash tag, or too \
               much work; split it into smaller ones";
    Error::TooLarge(why.into())
}

/// The error for an answer without a result.
pub(crate) fn error_of(answer: Answer, is_write: bool) -> Error {
    match answer {
        Answer::Refused(refusal) => error_of_refusal(&refusal, is_write),
        Answer::QuorumTimeout(missed) => error_of_quorum(&missed, is_write),
        other => {
            let why = format!("unexpected response: {}", other.name());
            Error::Unconfirmed(why.into())
        }
    }
}

/// The error for a request that has missed its quorum.
fn error_of_quorum(missed: &QuorumTimeout, is_write: bool) -> Error {
    let hint = missed.default_hint();
    if !missed.may_have_written || !is_write {
        Error::Loading(with_hint(missed, hint).into())
    } else if missed.cause() == QuorumCause::BucketDropped {
        Error::Unavailable("database flushed concurrently: the write was discarded".into())
    } else {
        // Redis has no error code for this, so applications match on the documented prefix.
        let message = format!("outcome unknown: {}", missed.summary());
        Error::Unconfirmed(with_hint(message, hint).into())
    }
}

/// The error for a request that has changed nothing.
pub(crate) fn error_of_refusal(refusal: &Refusal, is_write: bool) -> Error {
    let hint = match refusal {
        // No Redis command creates a database.
        Refusal::NotFound(MissingResource::Bucket(name, _)) => Some(format!(
            "create it with `quorate bucket create {name} --kind redis`"
        )),
        Refusal::DiskFull { .. } => Some("free space with DEL or add nodes".to_owned()),
        other => other.default_hint().map(str::to_owned),
    };
    let why = with_hint(refusal, hint);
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
