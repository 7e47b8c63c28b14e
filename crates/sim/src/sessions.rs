//! The state that a client keeps for its session, in the simulator and against real processes.

use std::collections::BTreeMap;

use crate::history::{Kind, Operation};

/// The number of consecutive rejections that a client tolerates before it starts a new session,
/// because the nodes may have lost data that the old session had seen.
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
    /// Creates an empty session. `number` must be unique among the client's sessions; its
    /// successors count up from it.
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

    /// Handles the invalidation of a key's contexts. Starts a new session if the client relied on
    /// them to know which values a put replaces.
    pub fn on_contexts_invalidated(&mut self, key: &str) {
        if self.replaces(key).is_none() {
            *self = Session::new(self.number + 1);
        }
    }

    /// Counts a rejection, and starts a new session after too many consecutive ones.
    pub fn record_rejection(&mut self) {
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
    /// put replaces. `found` holds the values that the response to a put returned, if any.
    pub fn record_response(&mut self, op: &Operation, token: T, found: Option<&[u64]>) {
        let survives = |value: &u64| !op.seen.as_ref().is_some_and(|seen| seen.contains(value));
        let mut values = match &op.kind {
            Kind::Get(returned) => Some(returned.clone()),
            // A write that reads first has removed all existing values.
            _ if op.reads_first() => Some(Vec::new()),
            _ => self
                .replaces(&op.key)
                .map(|values| values.into_iter().filter(survives).collect()),
        };
        if let Some(found) = found {
            // If the response omits some of these values, the client cannot tell whether the node
            // never had them or knows that they were removed.
            values = values.filter(|values| values.iter().all(|value| found.contains(value)));
        }
        let written = (op.kind == Kind::Put).then_some(op.id);
        for value in written.iter().chain(found.unwrap_or_default()) {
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
