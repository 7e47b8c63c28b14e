//! Checks that the history of one object is linearizable (Herlihy and Wing, 1990).
//!
//! Request number `i` writes the bit `1 << i`. So a state is the set of the writes that it shows,
//! and 0 is the absent key. The checker searches for an order as Wing and Gong (1993) do, but it
//! rarely has a choice. Fencing tokens order the acknowledged writes, and each read names the
//! writes that it has seen. Mostly the writes with unknown outcomes are left to place. They stay
//! pending forever.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

/// A request's effect on the state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Effect {
    #[default]
    Read,
    /// Adds its bit. An object with such writes has no puts and no deletes.
    Add,
    /// Replaces the state by its bit.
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
    /// The bound of a counter, whose total is the state.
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
    /// The state after the request, if the response shows it.
    pub(super) shown: Option<u64>,
    /// The fencing token, if the request has certainly changed the state.
    pub(super) token: Option<u64>,
    /// The errors that the client got, for failure messages.
    pub(super) errors: String,
}

/// The bit of a request. A history has at most 64 requests.
pub(super) fn bit(id: usize) -> u64 {
    1 << id
}

/// The requests in a state, or in another set of requests.
fn ids(set: u64) -> Vec<usize> {
    (0..64).filter(|id| set & bit(*id) != 0).collect()
}

impl Op {
    /// Whether every linearization has this request.
    fn is_complete(&self) -> bool {
        matches!(self.status, Status::Succeeded | Status::ConditionFailed)
    }

    pub(super) fn is_pending_write(&self) -> bool {
        self.status == Status::Unknown && self.effect != Effect::Read
    }

    /// Whether it leaves the state unchanged.
    fn only_observes(&self) -> bool {
        self.effect == Effect::Read || self.status == Status::ConditionFailed
    }

    /// Whether it replaces the state without looking at it.
    pub(super) fn is_blind(&self) -> bool {
        self.precondition == Precondition::Any && !matches!(self.effect, Effect::Read | Effect::Add)
    }

    /// The next state. `None` if the request cannot have got its response in this state.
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

/// The requests for which `is_in` holds, as a set.
fn set_of(history: &[Op], is_in: impl Fn(&Op) -> bool) -> u64 {
    let members = history.iter().enumerate().filter(|(_, op)| is_in(op));
    members.map(|(id, _)| bit(id)).sum()
}

/// A prefix of a linearization.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct Prefix {
    /// Its requests.
    done: u64,
    state: u64,
    /// Whether it ends with a pending write that no request has seen. A blind write need not follow
    /// then, because the same order works without the pending write.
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
                    && !op.only_observes()
                    && other.shown.is_some_and(|shown| shown & bit(id) == 0);
                other.is_complete() && (other.end < op.start || has_lower_token || lacks_addition)
            };
            set_of(history, precedes)
        });
        Search {
            history,
            predecessors: predecessors.collect(),
            complete: set_of(history, Op::is_complete),
            expiring: set_of(history, |op| op.effect == Effect::PutWithTtl),
            visited: BTreeSet::new(),
            longest: Prefix::default(),
        }
    }

    /// The next state, if this request may follow the prefix.
    fn step(&self, prefix: Prefix, id: usize) -> Option<u64> {
        if prefix.done & bit(id) != 0 || self.predecessors[id] & !prefix.done != 0 {
            return None;
        }
        self.history[id].apply(id, prefix.state)
    }

    /// Whether a linearization begins with this prefix.
    fn completes(&mut self, mut prefix: Prefix) -> bool {
        let history = self.history;
        let all = || history.iter().enumerate();
        // A request that changes nothing never has to wait for a later state.
        while let Some((id, _)) = all().find(|(id, op)| {
            op.is_complete() && op.only_observes() && self.step(prefix, *id).is_some()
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
        let acknowledged = all().filter(|(_, op)| op.is_complete() && !op.only_observes());
        for (id, op) in acknowledged.chain(all().filter(|(_, op)| op.is_pending_write())) {
            let is_useful = !(prefix.is_unseen && op.is_blind());
            let Some(state) = self.step(prefix, id).filter(|_| is_useful) else {
                continue;
            };
            let next = Prefix {
                done: prefix.done | bit(id),
                state,
                is_unseen: op.is_pending_write(),
            };
            if self.completes(next) {
                return true;
            }
        }
        prefix.state & self.expiring != 0 && self.completes(Prefix { state: 0, ..prefix })
    }
}

/// Checks a history.
///
/// # Errors
/// A sentence about the first violation.
pub(super) fn check(history: &[Op]) -> Result<(), String> {
    let possible = set_of(history, |op| {
        !op.only_observes() && op.status != Status::Rejected
    });
    for (id, op) in history.iter().enumerate() {
        let impossible = op.shown.unwrap_or(0) & !possible;
        if impossible != 0 {
            let writes = ids(impossible);
            return Err(format!("{id} shows {writes:?}, which had no effect"));
        }
        let contradicting = set_of(history, |other| {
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
    if search.completes(Prefix::default()) {
        return Ok(());
    }
    let Prefix { done, state, .. } = search.longest;
    Err(format!(
        "it is not linearizable: the longest order ends in the state {:?}, and lacks {:?}",
        ids(state),
        ids(search.complete & !done)
    ))
}

/// A history, with one line for each request.
pub(super) fn describe(history: &[Op]) -> String {
    let line = |(id, op): (usize, &Op)| {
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
    };
    history.iter().enumerate().map(line).collect()
}
