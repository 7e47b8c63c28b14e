//! The key or prefix of a watch, and the errors that end a watch.

use quorate_protocol::Rejection;

/// The maximum number of keys with the prefix of a watch.
pub const WATCH_KEYS_MAX: usize = 10_000;

/// The target of a watch within its bucket.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Target {
    /// One key.
    Key(String),
    /// All keys that begin with this text.
    Prefix(String),
}

impl Target {
    /// Whether the watch follows this key.
    #[must_use]
    pub fn contains(&self, key: &str) -> bool {
        match self {
            Target::Key(own) => key == own,
            Target::Prefix(prefix) => key.starts_with(prefix),
        }
    }
}

/// Why a watch has ended. Failures of nodes and links never end it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum WatchError {
    /// The cluster will never respond to the reads.
    #[error("{0}")]
    Rejected(Rejection),
    /// The prefix has more than [`WATCH_KEYS_MAX`] keys.
    #[error("too many keys match the watch prefix (limit {WATCH_KEYS_MAX}); use a longer prefix")]
    TooManyKeys,
    /// The watch exceeds its [`Budget`](crate::Budget). It may work when other watches have ended.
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
