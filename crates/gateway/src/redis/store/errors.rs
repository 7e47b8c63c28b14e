//! Maps rejections and missed quorums to Redis error replies.

use quorate_protocol::{
    MissingResource, QuorumFailureCause, QuorumTimeout, Rejection, Response, with_hint,
};
use quorate_redis::Error;

/// Whether a write may have been made, and the node that would confirm it was lost.
pub(super) fn is_lost(response: &Response) -> bool {
    let is_lost = |missed: &QuorumTimeout| {
        missed.may_have_written && missed.cause() == QuorumFailureCause::NodeLost
    };
    matches!(response, Response::QuorumTimeout(missed) if is_lost(missed))
}

/// Whether a request with fewer keys or commands may be accepted.
pub(crate) fn is_too_large(rejection: &Rejection) -> bool {
    use Rejection::{Conflict, InvalidArgument, TooLarge};
    matches!(
        rejection,
        InvalidArgument(_) | TooLarge { .. } | Conflict(_)
    )
}

/// The error for a transaction or a script whose request [is too large](is_too_large).
pub(crate) fn too_large_together(rejection: &Rejection) -> Error {
    let why = format!("transaction not applied: {rejection}");
    Error::TooLarge(why.into())
}

/// The error for a transaction or a script whose commands do not fit into one request.
pub(crate) fn too_much() -> Error {
    let why =
        "transaction not applied: size or complexity limit exceeded; use smaller transactions";
    Error::TooLarge(why.into())
}

/// The error for a response without a result.
pub(crate) fn error_of(response: Response, is_write: bool) -> Error {
    match response {
        Response::Rejected(rejection) => error_of_rejection(&rejection, is_write),
        Response::QuorumTimeout(missed) => error_of_quorum(&missed, is_write),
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
    } else if missed.cause() == QuorumFailureCause::BucketDropped {
        Error::Unavailable("database flushed concurrently: the write was discarded".into())
    } else {
        // Redis has no error code for this, so applications match on the documented prefix.
        let message = format!("outcome unknown: {}", missed.summary());
        Error::Unconfirmed(with_hint(message, hint).into())
    }
}

/// The error for a request that has changed nothing.
pub(crate) fn error_of_rejection(rejection: &Rejection, is_write: bool) -> Error {
    let hint = match rejection {
        // No Redis command creates a database.
        Rejection::NotFound(MissingResource::Bucket(name, _)) => Some(format!(
            "create the bucket with `quorate bucket create {name} --kind redis`"
        )),
        Rejection::DiskFull { .. } => Some("free space with DEL or add nodes".to_owned()),
        other => other.default_hint().map(str::to_owned),
    };
    let why = with_hint(rejection, hint);
    let kind = match rejection {
        Rejection::Unavailable { .. } if is_write => Error::NoReplicas,
        Rejection::NoReplicas(_) => Error::NoReplicas,
        Rejection::DiskFull { .. } => Error::OutOfMemory,
        Rejection::PermissionDenied(_) => Error::NoPermission,
        rejection if is_too_large(rejection) => Error::TooLarge,
        Rejection::Malformed(_) => Error::Invalid,
        // A client may repeat the command. Some do so after this code.
        rejection if rejection.may_succeed_elsewhere() => Error::Loading,
        _ => Error::Unavailable,
    };
    kind(why.into())
}
