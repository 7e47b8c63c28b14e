//! The status of a finished span.

use quorate_node::reply_label;
use quorate_protocol::{Rejection, ReplicaReply, Response};

use crate::observe::metrics::reason_name;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SpanOutcome {
    /// The response, in a few words. The log uses the same words.
    pub(super) what: &'static str,
    /// Why the request was rejected, as in the metrics.
    pub(super) reason: Option<&'static str>,
    pub(super) is_error: bool,
}

impl SpanOutcome {
    /// The request needs no reply.
    pub(super) const UNCONFIRMED: Self = SpanOutcome::new("no response expected", false);
    /// The connection to the other node broke.
    pub(super) const LOST: Self = SpanOutcome::new("lost", true);
    /// No response arrived in time.
    pub(super) const UNANSWERED: Self = SpanOutcome::new("no response", true);

    const fn new(what: &'static str, is_error: bool) -> Self {
        SpanOutcome {
            what,
            reason: None,
            is_error,
        }
    }

    pub(super) fn of_response(response: &Response) -> Self {
        let what = response.name();
        match response {
            Response::Rejected(rejection) => SpanOutcome::rejected(what, rejection),
            _ => SpanOutcome::new(what, matches!(response, Response::QuorumTimeout(_))),
        }
    }

    pub(super) fn of_reply(reply: &ReplicaReply) -> Self {
        let what = reply_label(reply);
        match reply {
            ReplicaReply::Rejected(rejection) => SpanOutcome::rejected(what, rejection),
            _ => SpanOutcome::new(what, false),
        }
    }

    /// A rejection is an error if the node is its cause. It is not an error if the request is its
    /// cause, for example because a condition does not hold.
    fn rejected(what: &'static str, rejection: &Rejection) -> Self {
        SpanOutcome {
            what,
            reason: Some(reason_name(rejection)),
            is_error: rejection.may_succeed_elsewhere(),
        }
    }
}
