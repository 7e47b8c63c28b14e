//! The status of a finished span.

use quorate_node::reply_label;
use quorate_protocol::{Rejection, ReplicaReply, Response};

use crate::observe::metrics::reason_name;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SpanOutcome {
    /// A short description of the response, which is also used in the log.
    pub(super) what: &'static str,
    /// The rejection's `reason` label, as in the metrics.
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

    const fn new(label: &'static str, is_error: bool) -> Self {
        SpanOutcome {
            what: label,
            reason: None,
            is_error,
        }
    }

    pub(super) fn from_response(response: &Response) -> Self {
        let label = response.name();
        match response {
            Response::Rejected(rejection) => SpanOutcome::rejected(label, rejection),
            _ => SpanOutcome::new(label, matches!(response, Response::QuorumTimeout(_))),
        }
    }

    pub(super) fn from_reply(reply: &ReplicaReply) -> Self {
        let label = reply_label(reply);
        match reply {
            ReplicaReply::Rejected(rejection) => SpanOutcome::rejected(label, rejection),
            _ => SpanOutcome::new(label, false),
        }
    }

    /// A rejection counts as a span error only if the node caused it. Rejections that the request
    /// itself causes, such as a failed condition, do not.
    fn rejected(label: &'static str, rejection: &Rejection) -> Self {
        SpanOutcome {
            what: label,
            reason: Some(reason_name(rejection)),
            is_error: rejection.may_succeed_elsewhere(),
        }
    }
}
