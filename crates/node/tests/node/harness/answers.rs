//! Takes the answers to clients apart, and asserts what they contain.

use bytes::Bytes;
use quorate_protocol::{
    Answer, BucketDescription, ChangeBlocker, ClusterStatus, Explanation, FoundValue, KeyAnswer,
    KeyContent, Listing, QuorumTimeout, Refusal, TypedValue,
};

/// Asserts that a value matches a pattern, and shows the value if it does not.
macro_rules! assert_matches {
    ($value:expr, $pattern:pat $(if $guard:expr)? $(,)?) => {
        match $value {
            $pattern $(if $guard)? => {}
            ref other => panic!("{other:?} is not {}", stringify!($pattern $(if $guard)?)),
        }
    };
}
pub(crate) use assert_matches;

/// Asserts that the text of a refusal or of a reason contains these words.
#[track_caller]
pub(crate) fn assert_says(text: &impl ToString, words: &str) {
    let text = text.to_string();
    assert!(text.contains(words), "{words:?} is not in {text:?}");
}

/// Asserts that a request needed more replicas than were in reach.
#[track_caller]
pub(crate) fn assert_unavailable(refusal: &Refusal, needed: u32, in_reach: u32) {
    assert_matches!(
        refusal,
        Refusal::Unavailable { needed: n, answered, .. } if (*n, *answered) == (needed, in_reach)
    );
}

pub(crate) fn sorted<T: Ord>(mut items: Vec<T>) -> Vec<T> {
    items.sort();
    items
}

/// The answer to a get of a key without a value.
pub(crate) fn absent() -> Answer {
    KeyAnswer::Absent.into()
}

/// The answer to a successful write that is no put, such as a delete.
pub(crate) fn changed() -> Answer {
    let context = Bytes::new();
    KeyAnswer::Written { context }.into()
}

/// The parts of an answer. A method panics if the answer has no such part.
pub(crate) trait Parts {
    /// Whether a write of one key has succeeded.
    fn is_written(&self) -> bool;
    /// Whether the answer guarantees that the request has changed nothing and never will.
    fn nothing_happened(&self) -> bool;
    /// Asserts that a write of several keys has succeeded. Returns the context of each key.
    fn all_written(&self) -> Vec<Bytes>;
    /// The values of a register. An absent key has none.
    fn siblings(&self) -> Vec<FoundValue>;
    /// The context in the answer about one key.
    fn context(&self) -> Bytes;
    /// The fencing token of a write to a linearizable bucket.
    fn token(&self) -> u64;
    /// The counter, set or map.
    fn crdt(&self) -> TypedValue;
    fn listing(&self) -> Listing;
    fn bucket(&self) -> BucketDescription;
    fn status(&self) -> ClusterStatus;
    /// The answer to a request with `explain`, and its explanation.
    fn explained(&self) -> (Answer, Explanation);
    fn timeout(&self) -> QuorumTimeout;
    fn refusal(&self) -> Refusal;

    /// The values of a register, as text.
    #[track_caller]
    fn values(&self) -> Vec<String> {
        let text = |s: &FoundValue| String::from_utf8_lossy(&s.value.data).into_owned();
        self.siblings().iter().map(text).collect()
    }

    /// The dots of the values of a register.
    #[track_caller]
    fn dots(&self) -> Vec<String> {
        self.siblings().into_iter().map(|s| s.dot).collect()
    }

    /// What blocks a rejected schema or layout change.
    #[track_caller]
    fn blocker(&self) -> ChangeBlocker {
        match self.refusal() {
            Refusal::ChangeBlocked(change) => change.blocker,
            other => panic!("{other:?}"),
        }
    }

    /// The reason of a refusal of this kind, such as `Refusal::Impossible`.
    #[track_caller]
    fn why(&self, kind: fn(String) -> Refusal) -> String {
        let refusal = self.refusal();
        let message = refusal.to_string();
        match kind(message.clone()) {
            Refusal::Conflict(_) => assert!(refusal.is_conflict(), "{refusal:?}"),
            Refusal::Impossible(_) => assert!(refusal.is_impossible(), "{refusal:?}"),
            expected => assert_eq!(refusal, expected),
        }
        for syntax in ["`", " --", "/v1/"] {
            assert!(!message.contains(syntax), "interface-specific: {message}");
        }
        message
    }
}

/// What a pattern binds. Panics at the line of the test if the value does not match.
macro_rules! part {
    ($value:expr, $pattern:pat => $part:expr) => {
        match $value {
            $pattern => $part,
            other => panic!("the client was told {other:?}"),
        }
    };
}

impl Parts for Answer {
    fn is_written(&self) -> bool {
        let (Answer::Keys(keys) | Answer::FencedKeys { keys, .. }) = self else {
            return false;
        };
        matches!(keys[..], [KeyAnswer::Written { .. }])
    }

    fn nothing_happened(&self) -> bool {
        match self {
            Answer::Refused(_) => true,
            Answer::QuorumTimeout(timeout) => !timeout.may_have_written,
            _ => false,
        }
    }

    #[track_caller]
    fn all_written(&self) -> Vec<Bytes> {
        let keys = part!(self, Answer::Keys(keys) | Answer::FencedKeys { keys, .. } => keys);
        let context =
            |key: &KeyAnswer| part!(key, KeyAnswer::Written { context } => context.clone());
        keys.iter().map(context).collect()
    }

    #[track_caller]
    fn siblings(&self) -> Vec<FoundValue> {
        match self.clone().of_key() {
            Ok(KeyAnswer::Found(KeyContent::Values { siblings, .. })) => siblings,
            Ok(KeyAnswer::Absent) => Vec::new(),
            other => panic!("the client was told {other:?}"),
        }
    }

    #[track_caller]
    fn context(&self) -> Bytes {
        let context = part!(self.clone().of_key(), Ok(answer) => answer.context().clone());
        assert!(!context.is_empty(), "{self:?} has no context");
        context
    }

    #[track_caller]
    fn token(&self) -> u64 {
        part!(self, Answer::FencedKeys { token, .. } => *token)
    }

    #[track_caller]
    fn crdt(&self) -> TypedValue {
        part!(self.clone().of_key(), Ok(KeyAnswer::Found(KeyContent::Crdt(crdt))) => crdt)
    }

    #[track_caller]
    fn listing(&self) -> Listing {
        part!(self, Answer::Listed(listing) => listing.clone())
    }

    #[track_caller]
    fn bucket(&self) -> BucketDescription {
        part!(self, Answer::Bucket(bucket) => (**bucket).clone())
    }

    #[track_caller]
    fn status(&self) -> ClusterStatus {
        part!(self, Answer::Status(status) => status.clone())
    }

    #[track_caller]
    fn explained(&self) -> (Answer, Explanation) {
        let explained = part!(self, Answer::Explained(explained) => explained.clone());
        explained.open().expect("it can be opened")
    }

    #[track_caller]
    fn timeout(&self) -> QuorumTimeout {
        part!(self, Answer::QuorumTimeout(timeout) => timeout.clone())
    }

    #[track_caller]
    fn refusal(&self) -> Refusal {
        part!(self, Answer::Refused(refusal) => refusal.clone())
    }
}
