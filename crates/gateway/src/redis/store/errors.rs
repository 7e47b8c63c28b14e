//! Maps rejections and missed quorums to Redis error replies.

use quorate_protocol::{
    MissingResource, QuorumFailureCause, QuorumTimeout, Rejection, Response, shell_word, with_hint,
};
use quorate_redis::Error;

/// Whether a write's outcome is unknown because the node that would have confirmed it was lost.
pub(super) fn is_node_lost(response: &Response) -> bool {
    let Response::QuorumTimeout(missed) = response else {
        return false;
    };
    missed.may_have_written && missed.cause() == QuorumFailureCause::NodeLost
}

/// Whether a request with fewer keys or commands may be accepted.
pub(crate) fn is_too_large(rejection: &Rejection) -> bool {
    use Rejection::{Conflict, InvalidArgument, LimitExceeded, TooLarge};
    matches!(
        rejection,
        InvalidArgument(_) | TooLarge { .. } | LimitExceeded(_) | Conflict(_)
    )
}

/// The error for a transaction or a script whose request [is too large](is_too_large).
pub(crate) fn transaction_rejected_as_too_large(rejection: &Rejection) -> Error {
    let message = format!("transaction not applied: {rejection}");
    Error::TooLarge(message.into())
}

/// The error for a transaction or a script whose commands do not fit into one request.
pub(crate) fn transaction_too_large() -> Error {
    let message =
        "transaction not applied: size or complexity limit exceeded; use smaller transactions";
    Error::TooLarge(message.into())
}

/// Converts an unsuccessful or unexpected response to a Redis error.
pub(crate) fn error_from_response(response: Response, is_write: bool) -> Error {
    match response {
        Response::Rejected(rejection) => error_from_rejection(&rejection, is_write),
        Response::QuorumTimeout(missed) => error_from_quorum_timeout(&missed, is_write),
        other => {
            let message = format!("unexpected response: {}", other.name());
            Error::Unconfirmed(message.into())
        }
    }
}

/// The error for a request that has missed its quorum.
fn error_from_quorum_timeout(missed: &QuorumTimeout, is_write: bool) -> Error {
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

/// Converts a rejection, which guarantees that nothing was changed, to a Redis error.
pub(crate) fn error_from_rejection(rejection: &Rejection, is_write: bool) -> Error {
    let hint = match rejection {
        // No Redis command can create the missing bucket, so the error needs a hint.
        Rejection::NotFound(MissingResource::Bucket(name, _)) => Some(format!(
            "create the bucket with `quorate bucket create {} --kind redis`",
            shell_word(name)
        )),
        Rejection::DiskFull { .. } => Some("free space with DEL or add nodes".to_owned()),
        Rejection::Unavailable { regions, .. }
            if let Some(name) = regions.iter().find_map(|it| it.home_of.as_ref()) =>
        {
            Some(format!(
                "this command is decided in the home region; retry later or on another node; if \
                 two regions may give the same reply, such as one lock to two holders, let each \
                 decide for itself with `quorate bucket update {} --local-conditions true \
                 --skip-unreachable-regions`",
                shell_word(name)
            ))
        }
        other => other.default_hint().map(str::to_owned),
    };
    let message = with_hint(rejection, hint);
    let kind = match rejection {
        Rejection::Unavailable { .. } if is_write => Error::NoReplicas,
        Rejection::NoReplicas(_) => Error::NoReplicas,
        Rejection::DiskFull { .. } => Error::OutOfMemory,
        Rejection::PermissionDenied(_) => Error::NoPermission,
        rejection if is_too_large(rejection) => Error::TooLarge,
        Rejection::Malformed(_) => Error::Invalid,
        // The command is safe to retry, and some clients retry automatically on `LOADING`.
        rejection if rejection.may_succeed_elsewhere() => Error::Loading,
        _ => Error::Unavailable,
    };
    kind(message.into())
}

#[cfg(test)]
mod tests {
    use quorate_protocol::RejectionEnvelope;

    use super::*;

    #[test]
    fn a_rejection_of_a_later_version_is_retried_only_if_it_is_transient() {
        for (may_succeed_elsewhere, code) in [(false, "ERR"), (true, "LOADING")] {
            let rejection = Rejection::Unknown(Box::new(RejectionEnvelope {
                encoded: bytes::Bytes::new(),
                may_succeed_elsewhere,
                message: Some("bucket is frozen".to_owned()),
            }));
            let reply = error_from_rejection(&rejection, true).to_string();
            let expected = format!("{code} bucket is frozen; the request was not applied");
            assert!(reply.starts_with(&expected), "{reply}");
        }
    }
}
