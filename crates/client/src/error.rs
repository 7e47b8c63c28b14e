//! The errors of a client: whether to try again, and whether the request may have happened.

use std::convert::Infallible;
use std::fmt;
use std::time::Duration;

use quorate_protocol::QuorumTimeout;

use crate::config::ConfigError;
use crate::refusal::Refusal;
use crate::unsent::Unsent;
use crate::value::Found;

/// Why a request, or connecting to a cluster, failed.
///
/// [`is_retryable`](Error::is_retryable) says whether the same request may succeed a little later.
/// [`may_have_happened`](Error::may_have_happened) says whether a write may have changed something
/// despite the error. If it did not, it will not do so later either.
///
/// | error | retryable | may have happened | what to do |
/// |---|---|---|---|
/// | `Config`, `Credentials`, `Socket` | no | no | Correct what the text names |
/// | `Unreachable` | if a node may come back | no | Try again, or correct what the text names |
/// | `Refused`: `Unavailable`, `SessionNotSatisfied` | yes | no | Try again |
/// | `Refused`: `ConditionFailed`, `Conflict`, `NotFound` | no | no | Read the current state |
/// | `Refused`: `TooManySiblings` | no | no | Merge the siblings, for example with `update_json` |
/// | `Refused`: `Invalid`, `TooLarge`, `NotAllowed` | no | no | Correct the program, or its
/// certificate's roles |
/// | `Refused`: `DiskFull` | no | no | Free disk space, or add nodes |
/// | `Refused`: `NoReplicas` | no | no | Add a node in a region of the bucket, or drop it |
/// | `QuorumTimeout` | yes | if it is a write that a replica may have | See below |
/// | `Lost`, `TimedOut` | yes | if it is a write | See below |
/// | `Contended` | yes | no | Try again, or use a counter, set or map |
/// | `Locked` | yes | no | Try again, or wait longer |
/// | `LockLost` | no | no | Check the work: it may have had no lock |
/// | `Siblings` | no | no | Merge them with `resolve` or `update_json` |
/// | `InvalidRequest`, `Unreadable` | no | no | Correct the program |
/// | `Unexpected` | no | if it is a write | Use compatible releases of client and nodes |
///
/// [`refusal`](Error::refusal) returns the reason for `Refused`.
///
/// A write that may have happened can take effect at any later time, also after later writes. The
/// client itself repeats only increments, which count once. A put with a context is safe to repeat
/// in a bucket of kind register, because its duplicate can only add a sibling.
///
/// ```no_run
/// # async fn example(users: quorate_client::Bucket) -> Result<(), quorate_client::Error> {
/// match users.put("ada", "countess").await {
///     Err(error) if error.may_have_happened() => println!("unknown outcome: {error}"),
///     Err(error) if error.is_retryable() => println!("not stored, try again: {error}"),
///     stored => println!("stored: {:?}", stored?),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The configuration cannot be used.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The certificate, its key or the CA cannot be used.
    #[error("{reason}")]
    #[non_exhaustive]
    Credentials {
        /// What is wrong, and how to correct it.
        reason: String,
    },
    /// No socket could be opened.
    #[error("{reason}")]
    #[non_exhaustive]
    Socket {
        /// What is wrong, and how to correct it.
        reason: String,
    },
    /// No node could be reached; nothing was sent.
    #[error("no node could be reached, nothing was sent: {}", tried.join("; "))]
    #[non_exhaustive]
    Unreachable {
        /// Each node or address, and what happened there.
        tried: Vec<String>,
        /// Whether one of them may be reached a little later. `false` if somebody has to correct
        /// something first, such as a certificate, an address or a release.
        is_retryable: bool,
    },
    /// A node refused; nothing was changed.
    #[error("{node} refused: {refusal}")]
    #[non_exhaustive]
    Refused {
        /// The node that refused, by name.
        node: String,
        /// Its reason, with details.
        #[doc(hidden)]
        refusal: quorate_protocol::Refusal,
    },
    /// Too few replicas answered.
    #[error("{timeout}")]
    #[non_exhaustive]
    QuorumTimeout {
        /// The coordinator, by name.
        node: String,
        /// How many replicas answered, and whether the write may have happened.
        #[doc(hidden)]
        timeout: QuorumTimeout,
    },
    /// The connection broke after the request was sent.
    #[error(
        "the connection to {node} broke before it answered ({reason}); {}",
        outcome(*write)
    )]
    #[non_exhaustive]
    Lost {
        /// The node, by name.
        node: String,
        /// Why the connection ended.
        reason: String,
        /// Whether the request was a write.
        write: bool,
    },
    /// No answer came in time.
    #[error("no answer within {}; {}", shown(*after), outcome(*write))]
    #[non_exhaustive]
    TimedOut {
        /// How long the client waited.
        after: Duration,
        /// Whether a write had been sent.
        write: bool,
    },
    /// An argument of the request is invalid; nothing was sent.
    #[error("the request is invalid and was not sent: {reason}")]
    #[non_exhaustive]
    InvalidRequest {
        /// What is wrong.
        reason: String,
    },
    /// A key has several values, and the program expects one. The error holds all of them, and the
    /// context to replace them.
    #[error(
        "'{}' has {} values, because clients wrote it at the same time: merge them with `resolve` \
         or `update_json`",
        .0.key(),
        .0.siblings.len()
    )]
    Siblings(Found),
    /// A value does not have the type that the program expects; nothing was changed.
    #[error("the value of '{key}' does not have the expected type: {reason}")]
    #[non_exhaustive]
    Unreadable {
        /// The key.
        key: String,
        /// Why it cannot be read.
        reason: String,
    },
    /// Other writes to the key came first each time; nothing was changed.
    #[error("the update of '{key}' was not stored, because other writes always came first")]
    #[non_exhaustive]
    Contended {
        /// The key.
        key: String,
    },
    /// Another client held the lock until the timeout.
    #[error("the lock '{key}' is held by {holder}")]
    #[non_exhaustive]
    Locked {
        /// The key of the lock.
        key: String,
        /// The holder's name, by default its host name and process id.
        holder: String,
    },
    /// The key of a lock was taken over, deleted or overwritten, or its bucket was dropped.
    #[error("the lock '{key}' was lost: it was taken over or deleted")]
    #[non_exhaustive]
    LockLost {
        /// The key of the lock.
        key: String,
    },
    /// A node sent an answer that does not fit the request.
    #[error("{node} answered {what}: are client and nodes built from compatible releases?")]
    #[non_exhaustive]
    Unexpected {
        /// The node, by name.
        node: String,
        /// What the node answered.
        what: String,
        /// Whether the request was a write.
        write: bool,
    },
}

impl From<Infallible> for Error {
    fn from(never: Infallible) -> Self {
        match never {}
    }
}

/// Shows the same text as `Display`, because `main` and `unwrap` print errors in this form.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Error {
    /// Builds the error for a request that was sent to no node, for these reasons.
    pub(crate) fn unreachable(tried: Vec<Unsent>) -> Error {
        Error::Unreachable {
            // With no node to try, a newer layout may contain one.
            is_retryable: tried.is_empty() || tried.iter().any(|why| why.is_retryable),
            tried: tried.into_iter().map(|why| why.reason).collect(),
        }
    }

    /// Whether the request may have been carried out despite the error. If not, it has changed
    /// nothing and will change nothing.
    #[must_use]
    pub fn may_have_happened(&self) -> bool {
        match self {
            Error::QuorumTimeout { timeout, .. } => timeout.may_have_written,
            Error::Lost { write, .. }
            | Error::TimedOut { write, .. }
            | Error::Unexpected { write, .. } => *write,
            Error::Config(_)
            | Error::Credentials { .. }
            | Error::Socket { .. }
            | Error::Unreachable { .. }
            | Error::Refused { .. }
            | Error::InvalidRequest { .. }
            | Error::Siblings(_)
            | Error::Unreadable { .. }
            | Error::Contended { .. }
            | Error::LockLost { .. }
            | Error::Locked { .. } => false,
        }
    }

    /// Whether the same request may succeed a little later without anybody changing anything,
    /// because nodes were unreachable or overloaded.
    ///
    /// If a request [may have happened](Error::may_have_happened), repeating it may apply it twice.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Error::Refused { refusal, .. } => Refusal::of(refusal).is_retryable(),
            Error::Unreachable { is_retryable, .. } => *is_retryable,
            Error::QuorumTimeout { .. }
            | Error::Lost { .. }
            | Error::TimedOut { .. }
            | Error::Contended { .. }
            | Error::Locked { .. } => true,
            Error::Config(_)
            | Error::Credentials { .. }
            | Error::Socket { .. }
            | Error::InvalidRequest { .. }
            | Error::Siblings(_)
            | Error::Unreadable { .. }
            | Error::LockLost { .. }
            | Error::Unexpected { .. } => false,
        }
    }

    /// Why a node refused the request. `None` if the error is not [`Error::Refused`].
    #[must_use]
    pub fn refusal(&self) -> Option<Refusal> {
        match self {
            Error::Refused { refusal, .. } => Some(Refusal::of(refusal)),
            _ => None,
        }
    }
}

fn outcome(write: bool) -> &'static str {
    if write {
        "the outcome is unknown: the write may or may not have happened"
    } else {
        "nothing was changed"
    }
}

fn shown(after: Duration) -> String {
    if after.subsec_millis() == 0 {
        format!("{}s", after.as_secs())
    } else {
        format!("{}ms", after.as_millis())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use quorate_protocol::{BucketEntry, Properties, Refusal};

    use super::*;

    fn unavailable(is_node_expected: bool) -> Error {
        let unsent = if is_node_expected {
            Unsent::retryable("silent")
        } else {
            Unsent::permanent("another CA")
        };
        Error::unreachable(vec![Unsent::permanent("a wrong address"), unsent])
    }

    fn quorum_timeout(may_have_written: bool) -> Error {
        Error::QuorumTimeout {
            node: "node-1".to_owned(),
            timeout: QuorumTimeout {
                needed: 2,
                answered: 1,
                timed_out: true,
                may_have_written,
                regions: Vec::new(),
                refused_for: None,
            },
        }
    }

    fn refusals() -> Vec<Refusal> {
        let why = || "why".to_owned();
        let (size, limit) = (2, 1);
        vec![
            Refusal::Malformed(why()),
            Refusal::BadContext(why()),
            Refusal::TooLarge { size, limit },
            Refusal::Impossible(why()),
            Refusal::TooManySiblings { count: 2, limit: 1 },
            Refusal::SiblingsTooLarge { size, limit },
            Refusal::Unavailable {
                needed: 2,
                answered: 1,
                regions: Vec::new(),
            },
            Refusal::Overloaded,
            Refusal::Draining,
            Refusal::DiskFailed(why()),
            Refusal::WrongLayout { version: 2 },
            Refusal::Corrupt(why()),
            Refusal::Recovering(why()),
            Refusal::NotAllowed(why()),
            Refusal::ConditionFailed(why()),
            Refusal::Conflict(why()),
            Refusal::NotFound(why()),
            Refusal::BucketChanged(Box::new(BucketEntry {
                name: "b".into(),
                generation: 1,
                version: 1,
                properties: Some(Properties::default()),
                superseded: None,
                is_explicit: false,
            })),
            Refusal::DiskFull { free: 1, needed: 2 },
            Refusal::HintsFull { held: 2, limit: 1 },
            Refusal::SessionNotSatisfied,
            Refusal::ReadFailed(why()),
            Refusal::ClockOff(why()),
            Refusal::NoReplicas(why()),
        ]
    }

    /// Every error. Errors with several outcomes occur with each of them.
    fn errors() -> Vec<Error> {
        let text = || "why".to_owned();
        let mut errors = vec![
            Error::Config(ConfigError::NoEndpoints),
            Error::Credentials { reason: text() },
            Error::Socket { reason: text() },
            Error::InvalidRequest { reason: text() },
            Error::Siblings(Found::of("k", &["a", "b"])),
            Error::Unreadable {
                key: text(),
                reason: text(),
            },
            Error::Contended { key: text() },
            Error::Locked {
                key: text(),
                holder: text(),
            },
            Error::LockLost { key: text() },
        ];
        for is in [false, true] {
            errors.push(unavailable(is));
            errors.push(quorum_timeout(is));
            errors.push(Error::Lost {
                node: text(),
                reason: text(),
                write: is,
            });
            errors.push(Error::TimedOut {
                after: Duration::from_secs(5),
                write: is,
            });
            errors.push(Error::Unexpected {
                node: text(),
                what: text(),
                write: is,
            });
        }
        let refused = |refusal| Error::Refused {
            node: text(),
            refusal,
        };
        errors.extend(refusals().into_iter().map(refused));
        errors
    }

    /// The name of the error in the table. For a refusal, that is the reason.
    fn name(error: &Error) -> String {
        let name = match error {
            Error::Config(_) => "Config",
            Error::Credentials { .. } => "Credentials",
            Error::Socket { .. } => "Socket",
            Error::Unreachable { .. } => "Unreachable",
            Error::Refused { .. } => return format!("{:?}", error.refusal().unwrap()),
            Error::QuorumTimeout { .. } => "QuorumTimeout",
            Error::Lost { .. } => "Lost",
            Error::TimedOut { .. } => "TimedOut",
            Error::InvalidRequest { .. } => "InvalidRequest",
            Error::Siblings(_) => "Siblings",
            Error::Unreadable { .. } => "Unreadable",
            Error::Contended { .. } => "Contended",
            Error::Locked { .. } => "Locked",
            Error::LockLost { .. } => "LockLost",
            Error::Unexpected { .. } => "Unexpected",
        };
        name.to_owned()
    }

    /// The table in the documentation: for each error, the cells "retryable" and "may have
    /// happened".
    fn table() -> BTreeMap<String, [&'static str; 2]> {
        let mut table = BTreeMap::new();
        let rows = include_str!("error.rs").lines();
        for row in rows.filter_map(|line| line.strip_prefix("/// | `")) {
            let cells: Vec<&str> = row.split('|').map(str::trim).collect();
            for name in cells[0].split(['`', ',', ':', ' ']) {
                if !name.is_empty() && name != "Refused" {
                    table.insert(name.to_owned(), [cells[1], cells[2]]);
                }
            }
        }
        table
    }

    #[test]
    fn the_table_in_the_documentation_is_true_for_every_error() {
        let mut outcomes: BTreeMap<String, [BTreeSet<bool>; 2]> = BTreeMap::new();
        for error in errors() {
            let [retryable, happened] = outcomes.entry(name(&error)).or_default();
            retryable.insert(error.is_retryable());
            happened.insert(error.may_have_happened());
            let is_promising = error.to_string().contains("try again shortly");
            assert!(error.is_retryable() || !is_promising, "{error}");
        }
        let shown = |outcomes: &BTreeSet<bool>, cell: &str| match cell {
            "yes" => outcomes.iter().eq([&true]),
            "no" => outcomes.iter().eq([&false]),
            cell => cell.starts_with("if ") && outcomes.len() == 2,
        };
        let table = table();
        assert!(table.keys().eq(outcomes.keys()), "{table:?} {outcomes:?}");
        for (name, outcomes) in &outcomes {
            for (outcomes, cell) in outcomes.iter().zip(table[name]) {
                assert!(shown(outcomes, cell), "{name}: {cell}");
            }
        }
    }
}
