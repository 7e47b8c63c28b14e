//! Checks that the history of one object is linearizable (Herlihy and Wing, 1990).
//!
//! Request `i` writes the bit `1 << i`, so a state is the set of visible writes, and 0 means that
//! the key is absent. The checker uses the search of Wing and Gong (1993), but rarely has to
//! backtrack: fencing tokens order the acknowledged writes, and each read identifies the writes
//! that it observed. What remains is mostly to place the writes with unknown outcomes, which may
//! take effect at any later time.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

/// A request's effect on the state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Effect {
    #[default]
    Read,
    /// Adds the request's bit to the state. Never mixed with puts or deletes on the same object.
    Add,
    /// Replaces the state with the request's bit.
    Put,
    /// Like [`Effect::Put`], but the value may expire at any time.
    PutWithTtl,
    Delete,
}

/// The states in which a write takes effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Precondition {
    #[default]
    Any,
    Is(u64),
    /// A bounded increment, which takes effect only within this upper bound. The state is the
    /// counter's total.
    AtMost(u64),
}

/// The outcome observed by the client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Status {
    #[default]
    Unknown,
    Succeeded,
    ConditionFailed,
    /// The request had no effect, and will have none.
    Rejected,
}

/// One request. The times are in microseconds.
#[derive(Clone, Debug, Default)]
pub(super) struct Op {
    pub(super) node: usize,
    pub(super) start: u64,
    pub(super) end: u64,
    pub(super) effect: Effect,
    pub(super) precondition: Precondition,
    pub(super) status: Status,
    /// The state after the request, if the response includes it.
    pub(super) shown: Option<u64>,
    /// The fencing token, if the request is known to have changed the state.
    pub(super) token: Option<u64>,
    /// The errors that the client got, for failure messages.
    pub(super) errors: String,
}

/// Returns the bit of request `id`. A history has at most 64 requests.
pub(super) fn bit(id: usize) -> u64 {
    1 << id
}

/// Returns the request ids in a state or other bit set.
fn ids(set: u64) -> Vec<usize> {
    (0..64).filter(|id| set & bit(*id) != 0).collect()
}

impl Op {
    /// Whether the request has a definite result, so that every linearization must include it.
    fn is_complete(&self) -> bool {
        matches!(self.status, Status::Succeeded | Status::ConditionFailed)
    }

    pub(super) fn is_pending_write(&self) -> bool {
        self.status == Status::Unknown && self.effect != Effect::Read
    }

    /// Whether the request leaves the state unchanged.
    fn is_read_only(&self) -> bool {
        self.effect == Effect::Read || self.status == Status::ConditionFailed
    }

    /// Whether the request is an unconditional put or delete.
    pub(super) fn is_blind(&self) -> bool {
        self.precondition == Precondition::Any && !matches!(self.effect, Effect::Read | Effect::Add)
    }

    /// Returns the next state, or `None` if the observed response is impossible in `state`.
    fn apply(&self, id: usize, state: u64) -> Option<u64> {
        let holds = match self.precondition {
            Precondition::Any => true,
            Precondition::Is(expected) => state == expected,
            Precondition::AtMost(most) => state <= most,
        };
        let next = match self.effect {
            _ if !holds => state,
            Effect::Read => state,
            Effect::Add => state | bit(id),
            Effect::Put | Effect::PutWithTtl => bit(id),
            Effect::Delete => 0,
        };
        let must_hold = self.status != Status::ConditionFailed;
        (holds == must_hold && self.shown.is_none_or(|shown| shown == next)).then_some(next)
    }
}

/// Returns the bit set of the requests that match `predicate`.
fn matching_requests(history: &[Op], predicate: impl Fn(&Op) -> bool) -> u64 {
    history
        .iter()
        .enumerate()
        .filter(|(_, op)| predicate(op))
        .map(|(id, _)| bit(id))
        .sum()
}

/// A prefix of a linearization.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct Prefix {
    /// The bit set of the requests linearized so far.
    done: u64,
    state: u64,
    /// Whether the prefix ends with a pending write that no request has observed. The search need
    /// not try a blind write next, because the same order works without the pending write.
    is_unseen: bool,
}

/// A depth-first search with memoization.
struct Search<'a> {
    history: &'a [Op],
    /// For each request, the complete requests that must come before it.
    predecessors: Vec<u64>,
    complete: u64,
    expiring: u64,
    visited: BTreeSet<Prefix>,
    /// The prefix with the most complete requests.
    longest: Prefix,
}

impl<'a> Search<'a> {
    fn new(history: &'a [Op]) -> Self {
        let predecessors = history.iter().enumerate().map(|(id, op)| {
            let precedes = |other: &Op| {
                let has_lower_token = other.token.zip(op.token).is_some_and(|(a, b)| a < b);
                let lacks_addition = op.effect == Effect::Add
                    && !op.is_read_only()
                    && other.shown.is_some_and(|shown| shown & bit(id) == 0);
                other.is_complete() && (other.end < op.start || has_lower_token || lacks_addition)
            };
            matching_requests(history, precedes)
        });
        Search {
            history,
            predecessors: predecessors.collect(),
            complete: matching_requests(history, Op::is_complete),
            expiring: matching_requests(history, |op| op.effect == Effect::PutWithTtl),
            visited: BTreeSet::new(),
            longest: Prefix::default(),
        }
    }

    /// Returns the next state if request `id` may follow the prefix.
    fn next_state(&self, prefix: Prefix, id: usize) -> Option<u64> {
        if prefix.done & bit(id) != 0 || self.predecessors[id] & !prefix.done != 0 {
            return None;
        }
        self.history[id].apply(id, prefix.state)
    }

    /// Whether this prefix can be extended to a full linearization.
    fn can_complete(&mut self, mut prefix: Prefix) -> bool {
        let history = self.history;
        let all = || history.iter().enumerate();
        // Linearize read-only requests greedily, because deferring them never helps.
        while let Some((id, _)) = all().find(|(id, op)| {
            op.is_complete() && op.is_read_only() && self.next_state(prefix, *id).is_some()
        }) {
            prefix.done |= bit(id);
            prefix.is_unseen = false;
        }
        let length = (prefix.done & self.complete).count_ones();
        if length == self.complete.count_ones() {
            return true;
        }
        if !self.visited.insert(prefix) {
            return false;
        }
        if length > (self.longest.done & self.complete).count_ones() {
            self.longest = prefix;
        }
        let acknowledged = all().filter(|(_, op)| op.is_complete() && !op.is_read_only());
        for (id, op) in acknowledged.chain(all().filter(|(_, op)| op.is_pending_write())) {
            if prefix.is_unseen && op.is_blind() {
                continue;
            }
            let Some(state) = self.next_state(prefix, id) else {
                continue;
            };
            let next = Prefix {
                done: prefix.done | bit(id),
                state,
                is_unseen: op.is_pending_write(),
            };
            if self.can_complete(next) {
                return true;
            }
        }
        prefix.state & self.expiring != 0 && self.can_complete(Prefix { state: 0, ..prefix })
    }
}

/// Checks that a history is linearizable and that its fencing tokens increase.
///
/// # Errors
/// Returns a description of the first violation.
pub(super) fn check(history: &[Op]) -> Result<(), String> {
    let possible = matching_requests(history, |op| {
        !op.is_read_only() && op.status != Status::Rejected
    });
    for (id, op) in history.iter().enumerate() {
        let impossible = op.shown.unwrap_or(0) & !possible;
        if impossible != 0 {
            let writes = ids(impossible);
            return Err(format!("{id} shows {writes:?}, which had no effect"));
        }
        let contradicting = matching_requests(history, |other| {
            let tokens = other.token.zip(op.token);
            tokens.is_some_and(|(a, b)| a == b || (other.end < op.start && a > b))
        });
        let others = ids(contradicting & !bit(id));
        if !others.is_empty() {
            return Err(format!(
                "the token of {id} is not above those of {others:?}"
            ));
        }
    }
    let mut search = Search::new(history);
    if search.can_complete(Prefix::default()) {
        return Ok(());
    }
    let Prefix { done, state, .. } = search.longest;
    Err(format!(
        "it is not linearizable: the longest order ends in the state {:?}, and lacks {:?}",
        ids(state),
        ids(search.complete & !done)
    ))
}

/// Formats a history with one line per request.
pub(super) fn describe(history: &[Op]) -> String {
    history
        .iter()
        .enumerate()
        .map(|(id, op)| describe_op(id, op))
        .collect()
}

fn describe_op(id: usize, op: &Op) -> String {
    let precondition = match op.precondition {
        Precondition::Any => String::new(),
        Precondition::Is(state) => format!(" if {:?}", ids(state)),
        Precondition::AtMost(state) => format!(" if at most {:?}", ids(state)),
    };
    let shown = op.shown.map(|state| format!(", shows {:?}", ids(state)));
    let token = op.token.map(|token| format!(", token {token}"));
    format!(
        "\n{id:2}: {}..{} at node {}: {:?}{precondition}: {:?}{}{}{}",
        op.start,
        op.end,
        op.node,
        op.effect,
        op.status,
        shown.unwrap_or_default(),
        token.unwrap_or_default(),
        op.errors
    )
}
