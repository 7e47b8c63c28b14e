//! The state that a client keeps for its session, in the simulator and against real processes.

use std::collections::BTreeMap;

use crate::history::{Kind, Operation};

/// After more rejections in a row than this, a client begins a new session. The reason is that
/// nodes may have lost what the old session had seen.
const REJECTED_MAX: u32 = 5;

/// A client's session. `T` is the type of the session state that nodes send.
#[derive(Clone, Debug)]
pub struct Session<T> {
    number: usize,
    /// For each key, the session state from the last response, and the values that the next put
    /// replaces. The values are `None` if the client cannot know them.
    keys: BTreeMap<String, (T, Option<Vec<u64>>)>,
    /// The number of rejections since the last response.
    rejected: u32,
}

impl<T: Clone> Session<T> {
    /// A session that has seen nothing yet. Its number must be new among the client's sessions. If
    /// the client begins another session later, that one gets the next number.
    #[must_use]
    pub fn new(number: usize) -> Self {
        Session {
            number,
            keys: BTreeMap::new(),
            rejected: 0,
        }
    }

    /// The number of this session among its client's sessions.
    #[must_use]
    pub fn number(&self) -> usize {
        self.number
    }

    /// The session state to send with a request on this key.
    #[must_use]
    pub fn token(&self, key: &str) -> Option<&T> {
        self.keys.get(key).map(|(token, _)| token)
    }

    /// The values that a put without a context replaces. `None` if the client cannot know them.
    #[must_use]
    pub fn replaces(&self, key: &str) -> Option<Vec<u64>> {
        match self.keys.get(key) {
            Some((_, values)) => values.clone(),
            None => Some(Vec::new()),
        }
    }

    /// Call this when the client's contexts of a key have become invalid. If the client cannot know
    /// what a put in its session replaces, it needed these contexts. So it begins a new session.
    pub fn forgot(&mut self, key: &str) {
        if self.replaces(key).is_none() {
            *self = Session::new(self.number + 1);
        }
    }

    /// Counts a rejection. After too many in a row, the client begins a new session.
    pub fn was_rejected(&mut self) {
        self.rejected += 1;
        if self.rejected > REJECTED_MAX {
            *self = Session::new(self.number + 1);
        }
    }

    /// Stores the session state from a response for a key.
    pub fn observe(&mut self, key: &str, token: T) {
        self.rejected = 0;
        self.keys.insert(key.to_owned(), (token, None));
    }

    /// Stores the session state as [`Session::observe`] does, and updates the values that the next
    /// put replaces. `found` has the values in the response to a put, if it showed any.
    pub fn took(&mut self, op: &Operation, token: T, found: Option<&[u64]>) {
        let is_left = |value: &u64| !op.seen.as_ref().is_some_and(|seen| seen.contains(value));
        let mut values = match &op.kind {
            Kind::Get(shown) => Some(shown.clone()),
            // Such a write has removed all values that there were.
            _ if op.reads_first() => Some(Vec::new()),
            _ => self
                .replaces(&op.key)
                .map(|values| values.into_iter().filter(is_left).collect()),
        };
        if let Some(found) = found {
            // If the response lacks some of these values, the client cannot know why. The node may
            // never have had them, or may know that they were removed.
            values = values.filter(|values| values.iter().all(|value| found.contains(value)));
        }
        let own = Some(op.id).filter(|_| op.kind == Kind::Put);
        for value in own.iter().chain(found.unwrap_or_default()) {
            if let Some(values) = values.as_mut().filter(|values| !values.contains(value)) {
                values.push(*value);
            }
        }
        self.observe(&op.key, token);
        self.keys
            .entry(op.key.clone())
            .and_modify(|(_, known)| *known = values);
    }
}
