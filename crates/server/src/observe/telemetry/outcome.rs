//! The status of a finished span.

use quorate_node::reply_label;
use quorate_protocol::{Answer, Refusal, ReplicaReply};

use crate::observe::metrics::reason_name;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Outcome {
    /// The answer, in a few words. The log uses the same words.
    pub(super) what: &'static str,
    /// Why the request was refused, as in the metrics.
    pub(super) reason: Option<&'static str>,
    pub(super) is_error: bool,
}

impl Outcome {
    /// The request needs no reply.
    pub(super) const UNCONFIRMED: Self = Outcome::new("no reply needed", false);
    /// The connection to the other node broke.
    pub(super) const LOST: Self = Outcome::new("lost", true);
    /// No answer arrived in time.
    pub(super) const UNANSWERED: Self = Outcome::new("unanswered", true);

    const fn new(what: &'static str, is_error: bool) -> Self {
        Outcome {
            what,
            reason: None,
            is_error,
        }
    }

    pub(super) fn of_answer(answer: &Answer) -> Self {
        let what = answer.name();
        match answer {
            Answer::Refused(refusal) => Outcome::refused(what, refusal),
            _ => Outcome::new(what, matches!(answer, Answer::QuorumTimeout(_))),
        }
    }

    pub(super) fn of_reply(reply: &ReplicaReply) -> Self {
        let what = reply_label(reply);
        match reply {
            ReplicaReply::Refused(refusal) => Outcome::refused(what, refusal),
            _ => Outcome::new(what, false),
        }
    }

    /// A refusal is an error if the node is its cause. It is not an error if the request is its
    /// cause, for example because a condition does not hold.
    fn refused(what: &'static str, refusal: &Refusal) -> Self {
        Outcome {
            what,
            reason: Some(reason_name(refusal)),
            is_error: refusal.may_succeed_elsewhere(),
        }
    }
}
