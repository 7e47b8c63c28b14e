//! The properties. The value of the key is a set of deltas, and each write adds one. So a value
//! shows which writes precede it, and the checker need not search for a linearization.

use super::{Deltas, contains, is_subset};

const WRITES_MAX: usize = 4;

/// A violation of linearizability.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Violation {
    /// The chosen deltas, the merged deltas and the responses do not form one chain.
    Fork,
    /// A result lacks a write that was in a response before its request began.
    Stale,
    /// The fencing token of a write is not above the tokens of the writes before it.
    TokenFalls,
}

/// The value that a request has computed. For a write, it includes the new delta.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Outcome {
    pub(super) value: Deltas,
    is_stale: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct History {
    writes: [Outcome; WRITES_MAX],
    tokens: [u8; WRITES_MAX],
    computed: u8,
    /// The values that have taken effect, one bit for each.
    published: u16,
    /// The union of all responses.
    responded: Deltas,
    pub(super) breach: Option<Violation>,
}

impl History {
    /// Computes a get. The request begins now, because a later begin demands more of its response.
    pub(super) fn read(&self, view: Deltas) -> Outcome {
        Outcome {
            value: view,
            is_stale: !is_subset(self.responded, view),
        }
    }

    /// Computes a write, and returns its delta.
    pub(super) fn write(&mut self, view: Deltas, token: u8) -> Deltas {
        let id = usize::from(self.computed);
        self.computed += 1;
        self.writes[id] = self.read(view | 1 << id);
        self.tokens[id] = token;
        1 << id
    }

    /// Notes that these deltas are chosen or merged.
    pub(super) fn publish(&mut self, deltas: Deltas) {
        for id in each(deltas) {
            let write = self.writes[id];
            self.check_invariants(write);
            if each(write.value).any(|other| other != id && self.tokens[other] >= self.tokens[id]) {
                self.breach.get_or_insert(Violation::TokenFalls);
            }
        }
    }

    pub(super) fn acknowledge(&mut self, deltas: Deltas) {
        for id in each(deltas) {
            self.respond(self.writes[id]);
        }
    }

    pub(super) fn respond(&mut self, outcome: Outcome) {
        self.check_invariants(outcome);
        self.responded |= outcome.value;
    }

    fn check_invariants(&mut self, outcome: Outcome) {
        let value = outcome.value;
        let is_closed = each(value).all(|id| is_subset(self.writes[id].value, value));
        let is_ordered = (0..1 << WRITES_MAX)
            .filter(|other| self.published & 1 << other != 0)
            .all(|other| is_subset(other, value) || is_subset(value, other));
        if !is_closed || !is_ordered {
            self.breach.get_or_insert(Violation::Fork);
        }
        if outcome.is_stale {
            self.breach.get_or_insert(Violation::Stale);
        }
        // The empty value is a part of every chain.
        self.published |= 1 << value & !1;
    }
}

fn each(deltas: Deltas) -> impl Iterator<Item = usize> {
    (0..WRITES_MAX).filter(move |id| contains(deltas, *id))
}
