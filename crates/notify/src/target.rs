//! The key or prefix of a watch, and the errors that end a watch.

use quorate_protocol::Rejection;

/// The maximum number of keys that a prefix watch may match.
pub const WATCH_KEYS_MAX: usize = 10_000;

/// The target of a watch within its bucket.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Target {
    /// One key.
    Key(String),
    /// All keys with this prefix.
    Prefix(String),
}

impl Target {
    /// Whether the watch covers this key.
    #[must_use]
    pub fn contains(&self, key: &str) -> bool {
        match self {
            Target::Key(own) => key == own,
            Target::Prefix(prefix) => key.starts_with(prefix),
        }
    }
}

/// The reason why a watch ended. Node and network failures never end a watch.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum WatchError {
    /// The cluster permanently rejects the watch's reads.
    #[error("{0}")]
    Rejected(Rejection),
    /// The prefix has more than [`WATCH_KEYS_MAX`] keys.
    #[error("too many keys match the watch prefix (limit {WATCH_KEYS_MAX}); use a longer prefix")]
    TooManyKeys,
    /// The watch exceeds its [`Budget`](crate::Budget). A retry may succeed once other watches have
    /// ended.
    #[error("watch memory limit reached; watch fewer keys or increase http_response_bytes_max")]
    NoMemory,
}

impl From<WatchError> for Rejection {
    fn from(error: WatchError) -> Rejection {
        match error {
            WatchError::Rejected(rejection) => rejection,
            other => Rejection::InvalidArgument(other.to_string()),
        }
    }
}
