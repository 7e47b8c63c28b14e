//! Accessors and assertions for client responses.

use bytes::Bytes;
use quorate_protocol::{
    BucketDescription, ChangeBlocker, ClusterStatus, Explanation, KeyContent, KeyResponse, Listing,
    LiveValue, QuorumTimeout, Rejection, Response, TypedValue,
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

/// Asserts that a rejection message or reason contains `words`.
#[track_caller]
pub(crate) fn assert_contains(text: &impl ToString, words: &str) {
    let text = text.to_string();
    assert!(text.contains(words), "{words:?} is not in {text:?}");
}

/// Asserts that a request needed more replicas than were reachable.
#[track_caller]
pub(crate) fn assert_unavailable(rejection: &Rejection, needed: u32, reachable: u32) {
    assert_matches!(
        rejection,
        Rejection::Unavailable { needed: n, responded, .. }
            if (*n, *responded) == (needed, reachable)
    );
}

pub(crate) fn sorted<T: Ord>(mut items: Vec<T>) -> Vec<T> {
    items.sort();
    items
}

/// The response to a get of a key without a value.
pub(crate) fn absent() -> Response {
    KeyResponse::Absent.into()
}

/// The response to a successful write other than a put, such as a delete.
pub(crate) fn changed() -> Response {
    let context = Bytes::new();
    KeyResponse::Written { context }.into()
}

/// Response accessors. Each panics if the response has a different type.
pub(crate) trait ResponseExt {
    /// Whether a single-key write succeeded.
    fn is_written(&self) -> bool;
    /// Whether the response guarantees that the request has changed nothing and never will.
    fn nothing_happened(&self) -> bool;
    /// Asserts that a write of several keys has succeeded. Returns the context of each key.
    fn all_written(&self) -> Vec<Bytes>;
    /// The values of a multi-value key. An absent key has none.
    fn siblings(&self) -> Vec<LiveValue>;
    /// The context in a single-key response.
    fn context(&self) -> Bytes;
    /// The fencing token of a write to a linearizable bucket.
    fn token(&self) -> u64;
    /// The counter, set or map.
    fn crdt(&self) -> TypedValue;
    fn listing(&self) -> Listing;
    fn bucket(&self) -> BucketDescription;
    fn status(&self) -> ClusterStatus;
    /// The response to a request with `explain`, and its explanation.
    fn explained(&self) -> (Response, Explanation);
    fn timeout(&self) -> QuorumTimeout;
    fn rejection(&self) -> Rejection;

    /// The values of a multi-value key, as text.
    #[track_caller]
    fn values(&self) -> Vec<String> {
        self.siblings()
            .iter()
            .map(|s| String::from_utf8_lossy(&s.value.data).into_owned())
            .collect()
    }

    /// The dots of the values of a multi-value key.
    #[track_caller]
    fn dots(&self) -> Vec<String> {
        self.siblings().into_iter().map(|s| s.dot).collect()
    }

    /// What blocks a rejected schema or layout change.
    #[track_caller]
    fn blocker(&self) -> ChangeBlocker {
        match self.rejection() {
            Rejection::ChangeBlocked(change) => change.blocker,
            other => panic!("{other:?}"),
        }
    }

    /// Asserts that the rejection has this kind, such as `Rejection::InvalidArgument`, and returns
    /// its message.
    #[track_caller]
    fn rejection_message(&self, kind: fn(String) -> Rejection) -> String {
        let rejection = self.rejection();
        let message = rejection.to_string();
        match kind(message.clone()) {
            Rejection::Conflict(_) => assert!(rejection.is_conflict(), "{rejection:?}"),
            Rejection::InvalidArgument(_) => {
                assert!(rejection.is_invalid_argument(), "{rejection:?}")
            }
            expected => assert_eq!(rejection, expected),
        }
        for syntax in ["`", " --", "/v1/"] {
            assert!(!message.contains(syntax), "interface-specific: {message}");
        }
        message
    }
}

/// Extracts a value with a pattern. Panics at the calling test's line if it does not match.
macro_rules! part {
    ($value:expr, $pattern:pat => $part:expr) => {
        match $value {
            $pattern => $part,
            other => panic!("the client was told {other:?}"),
        }
    };
}

impl ResponseExt for Response {
    fn is_written(&self) -> bool {
        let (Response::Keys(keys) | Response::FencedKeys { keys, .. }) = self else {
            return false;
        };
        matches!(keys[..], [KeyResponse::Written { .. }])
    }

    fn nothing_happened(&self) -> bool {
        match self {
            Response::Rejected(_) => true,
            Response::QuorumTimeout(timeout) => !timeout.may_have_written,
            _ => false,
        }
    }

    #[track_caller]
    fn all_written(&self) -> Vec<Bytes> {
        let keys = part!(self, Response::Keys(keys) | Response::FencedKeys { keys, .. } => keys);
        keys.iter()
            .map(|key| part!(key, KeyResponse::Written { context } => context.clone()))
            .collect()
    }

    #[track_caller]
    fn siblings(&self) -> Vec<LiveValue> {
        match self.clone().into_key_response() {
            Ok(KeyResponse::Found(KeyContent::Values { siblings, .. })) => siblings,
            Ok(KeyResponse::Absent) => Vec::new(),
            other => panic!("the client was told {other:?}"),
        }
    }

    #[track_caller]
    fn context(&self) -> Bytes {
        let context =
            part!(self.clone().into_key_response(), Ok(response) => response.context().clone());
        assert!(!context.is_empty(), "{self:?} has no context");
        context
    }

    #[track_caller]
    fn token(&self) -> u64 {
        part!(self, Response::FencedKeys { token, .. } => *token)
    }

    #[track_caller]
    fn crdt(&self) -> TypedValue {
        part!(
            self.clone().into_key_response(),
            Ok(KeyResponse::Found(KeyContent::Crdt(crdt))) => crdt
        )
    }

    #[track_caller]
    fn listing(&self) -> Listing {
        part!(self, Response::Listed(listing) => listing.clone())
    }

    #[track_caller]
    fn bucket(&self) -> BucketDescription {
        part!(self, Response::Bucket(bucket) => (**bucket).clone())
    }

    #[track_caller]
    fn status(&self) -> ClusterStatus {
        part!(self, Response::Status(status) => status.clone())
    }

    #[track_caller]
    fn explained(&self) -> (Response, Explanation) {
        let explained = part!(self, Response::Explained(explained) => explained.clone());
        explained.open().expect("it can be opened")
    }

    #[track_caller]
    fn timeout(&self) -> QuorumTimeout {
        part!(self, Response::QuorumTimeout(timeout) => timeout.clone())
    }

    #[track_caller]
    fn rejection(&self) -> Rejection {
        part!(self, Response::Rejected(rejection) => rejection.clone())
    }
}
