//! Client errors, classified by retryability and by whether the outcome is known.

use std::convert::Infallible;
use std::fmt;
use std::time::Duration;

use quorate_protocol::{QuorumTimeout, outcome_text, with_hint};

use crate::config::ConfigError;
use crate::dispatch_error::DispatchError;
use crate::rejection::{RejectionKind, hint};
use crate::value::Object;

/// A `Result` whose error type defaults to [`Error`].
///
/// ```no_run
/// use quorate_client::{Bucket, Result};
///
/// async fn exists(users: &Bucket, name: &str) -> Result<bool> {
///     Ok(users.get(name).await?.is_some())
/// }
/// ```
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a request, or connecting to a cluster, failed.
///
/// [`is_retryable`](Error::is_retryable) indicates whether a retry may succeed.
/// [`is_outcome_unknown`](Error::is_outcome_unknown) indicates that a write's outcome is unknown.
/// Otherwise the request was not applied and never will be.
///
/// | error | retryable | outcome unknown | what to do |
/// |---|---|---|---|
/// | `Config`, `Credentials`, `Socket` | no | no | Fix the configuration |
/// | `Unreachable` | if a node may come back | no | Retry, or fix the reported cause |
/// | `Rejected`: `Unavailable`, `SessionNotSatisfied` | yes | no | Retry |
/// | `Rejected`: `BucketClosed` | yes | no | Retry when the restore is complete |
/// | `Rejected`: `ConditionFailed`, `Conflict`, `NotFound` | no | no | Read the current state |
/// | `Rejected`: `BucketNotFound` | no | no | Check the name, or create it with `ensure_bucket` |
/// | `Rejected`: `LimitExceeded` | no | no | Split the value across several keys |
/// | `Rejected`: `TooManySiblings` | no | no | Merge the siblings, for example with `update_json` |
/// | `Rejected`: `Invalid`, `TooLarge`, `PermissionDenied` | no | no | Fix the request or the client's roles |
/// | `Rejected`: `DiskFull` | no | no | Free disk space, or add nodes |
/// | `Rejected`: `NoReplicas` | no | no | Add a node in a region of the bucket, or drop it |
/// | `Rejected`: `Other` | no | no | See the message, or upgrade the client |
/// | `QuorumTimeout` | yes | if it is a write that a replica may have | See below |
/// | `ConnectionLost`, `TimedOut` | yes | if it is a write | See below |
/// | `Contended` | yes | no | Retry, or use a counter, set or map |
/// | `Locked` | yes | no | Retry, or wait longer |
/// | `LockLost` | no | no | Verify the work, which may have run unprotected |
/// | `Siblings` | no | no | Merge them with `resolve` or `update_json` |
/// | `InvalidRequest`, `Decode` | no | no | Fix the application |
/// | `UnexpectedResponse` | no | if it is a write | Use compatible releases of client and nodes |
///
/// [`rejection`](Error::rejection) returns the reason for `Rejected`.
///
/// A write with an unknown outcome can take effect at any time, even after later writes. The
/// client retries only increments, which are deduplicated. A put with a context is safe to retry
/// in a bucket of kind multi-value, because its duplicate can only add a sibling.
///
/// ```no_run
/// # async fn example(users: quorate_client::Bucket) -> quorate_client::Result<()> {
/// match users.put("ada", "countess").await {
///     Err(error) if error.is_outcome_unknown() => println!("unknown outcome: {error}"),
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
        /// The cause, with a hint.
        reason: String,
    },
    /// No socket could be opened.
    #[error("{reason}")]
    #[non_exhaustive]
    Socket {
        /// The cause, with a hint.
        reason: String,
    },
    /// No node accepted a connection. The request was not sent.
    #[error("{}", unreachable_text(tried, revocation.as_deref()))]
    #[non_exhaustive]
    Unreachable {
        /// The connection error per node or address.
        tried: Vec<String>,
        /// `false` if all failures are permanent, such as a bad certificate, address or version.
        is_retryable: bool,
        /// A node's message, if it rejected the client certificate as revoked.
        #[doc(hidden)]
        revocation: Option<String>,
    },
    /// A node rejected the request. It was not applied.
    #[error("{}", with_hint(rejection_text(node, rejection), hint(rejection)))]
    #[non_exhaustive]
    Rejected {
        /// The node name.
        node: String,
        /// The reason for the rejection, with details.
        #[doc(hidden)]
        rejection: quorate_protocol::Rejection,
    },
    /// Too few replicas responded to reach the quorum.
    #[error("{}", with_hint(timeout, timeout.default_hint()))]
    #[non_exhaustive]
    QuorumTimeout {
        /// The coordinator's name.
        node: String,
        /// How many replicas responded, and whether the write may have been applied.
        #[doc(hidden)]
        timeout: QuorumTimeout,
    },
    /// The connection broke after the request was sent.
    #[error("connection to {node} lost ({reason}); {}", outcome_text(*write))]
    #[non_exhaustive]
    ConnectionLost {
        /// The node name.
        node: String,
        /// Why the connection ended.
        reason: String,
        /// Whether the request was a write.
        write: bool,
    },
    /// The request timed out.
    #[error("request timed out after {}; {}", format_duration(*after), outcome_text(*write))]
    #[non_exhaustive]
    TimedOut {
        /// How long the client waited.
        after: Duration,
        /// Whether a write had been sent.
        write: bool,
    },
    /// An argument is invalid. The request was not sent.
    #[error("invalid request: {reason}")]
    #[non_exhaustive]
    InvalidRequest {
        /// The validation error.
        reason: String,
    },
    /// The key has several siblings where a single value was expected. The error holds all of them,
    /// and the context needed to replace them.
    #[error(
        "unresolved siblings: key '{}' has {} concurrent values; merge them with `resolve` or \
         `update_json`",
        .0.key,
        .0.siblings.len()
    )]
    Siblings(Object),
    /// A stored value could not be decoded as the requested type. Nothing was changed.
    #[error("cannot decode the value of '{key}': {reason}")]
    #[non_exhaustive]
    Decode {
        /// The key.
        key: String,
        /// The decoding error.
        reason: String,
    },
    /// Every attempt conflicted with a concurrent write. The update was not applied.
    #[error("too much contention on '{key}'; the update was not applied; retry later")]
    #[non_exhaustive]
    Contended {
        /// The key.
        key: String,
    },
    /// Another client held the lock until the timeout.
    #[error("lock '{key}' is held by {holder}")]
    #[non_exhaustive]
    Locked {
        /// The lock key.
        key: String,
        /// The holder's name, by default its host name and process id.
        holder: String,
    },
    /// The lock was taken over, its key was deleted or overwritten, or its bucket was dropped.
    #[error("lock '{key}' was lost: taken over or deleted")]
    #[non_exhaustive]
    LockLost {
        /// The lock key.
        key: String,
    },
    /// A node sent a response that does not match the request.
    #[error("unexpected response: {node} responded {what}; check client and server versions")]
    #[non_exhaustive]
    UnexpectedResponse {
        /// The node name.
        node: String,
        /// A description of the response.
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
    /// Builds the error for a request that could not be sent, from the failure at each node.
    pub(crate) fn unreachable(tried: Vec<DispatchError>) -> Error {
        Error::Unreachable {
            // An empty list of attempts is also retryable, because a newer layout may provide a
            // node to try.
            is_retryable: tried.is_empty() || tried.iter().any(|error| error.is_retryable),
            revocation: tried.iter().find_map(|error| error.revocation.clone()),
            tried: tried.into_iter().map(|error| error.reason).collect(),
        }
    }

    /// Returns whether a write was rejected because its condition or counter bound did not hold.
    #[must_use]
    pub fn is_condition_failed(&self) -> bool {
        self.rejection() == Some(RejectionKind::ConditionFailed)
    }

    /// Returns whether the request deadline passed, on the client or the coordinator. A write may
    /// still be applied: check [`is_outcome_unknown`](Self::is_outcome_unknown).
    ///
    /// This is `false` for [`Error::Locked`], [`Error::Contended`], and an [`Error::QuorumTimeout`]
    /// that was reported before the deadline because replicas failed.
    #[must_use]
    pub fn is_timeout(&self) -> bool {
        match self {
            Error::TimedOut { .. } => true,
            Error::QuorumTimeout { timeout, .. } => timeout.timed_out,
            _ => false,
        }
    }

    /// Whether the outcome is unknown. If `false`, the request was not applied and never will be.
    #[must_use]
    pub fn is_outcome_unknown(&self) -> bool {
        match self {
            Error::QuorumTimeout { timeout, .. } => timeout.may_have_written,
            Error::ConnectionLost { write, .. }
            | Error::TimedOut { write, .. }
            | Error::UnexpectedResponse { write, .. } => *write,
            Error::Config(_)
            | Error::Credentials { .. }
            | Error::Socket { .. }
            | Error::Unreachable { .. }
            | Error::Rejected { .. }
            | Error::InvalidRequest { .. }
            | Error::Siblings(_)
            | Error::Decode { .. }
            | Error::Contended { .. }
            | Error::LockLost { .. }
            | Error::Locked { .. } => false,
        }
    }

    /// Whether the error is transient, for example because nodes are unreachable or overloaded.
    ///
    /// If the [outcome is unknown](Error::is_outcome_unknown), a retry may apply the write twice.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Error::Rejected { rejection, .. } => {
                RejectionKind::from_rejection(rejection).is_retryable()
            }
            Error::Unreachable { is_retryable, .. } => *is_retryable,
            Error::QuorumTimeout { .. }
            | Error::ConnectionLost { .. }
            | Error::TimedOut { .. }
            | Error::Contended { .. }
            | Error::Locked { .. } => true,
            Error::Config(_)
            | Error::Credentials { .. }
            | Error::Socket { .. }
            | Error::InvalidRequest { .. }
            | Error::Siblings(_)
            | Error::Decode { .. }
            | Error::LockLost { .. }
            | Error::UnexpectedResponse { .. } => false,
        }
    }

    /// Returns the error message for interfaces other than the Rust API. For errors reported by a
    /// node, the message ends with `hint`, or with the protocol's default hint if `hint` is `None`.
    #[doc(hidden)]
    #[must_use]
    pub fn message(&self, hint: Option<&str>) -> String {
        match self {
            Error::Rejected { node, rejection } => with_hint(
                rejection_text(node, rejection),
                hint.or(rejection.default_hint()),
            ),
            Error::QuorumTimeout { timeout, .. } => {
                with_hint(timeout, hint.or(timeout.default_hint()))
            }
            other => other.to_string(),
        }
    }

    /// Why a node rejected the request. `None` if the error is not [`Error::Rejected`].
    #[must_use]
    pub fn rejection(&self) -> Option<RejectionKind> {
        match self {
            Error::Rejected { rejection, .. } => Some(RejectionKind::from_rejection(rejection)),
            _ => None,
        }
    }
}

fn unreachable_text(tried: &[String], revocation: Option<&str>) -> String {
    match revocation {
        // Report only the revocation, because it applies to every node and makes the other failures
        // irrelevant.
        Some(message) => message.to_owned(),
        None if tried.is_empty() => "no node reachable (request not sent)".to_owned(),
        None => format!("no node reachable (request not sent): {}", tried.join("; ")),
    }
}

/// Formats a rejection without its hint. The text includes the node name if another node might
/// respond differently.
fn rejection_text(node: &str, rejection: &quorate_protocol::Rejection) -> String {
    if rejection.may_succeed_elsewhere() {
        format!("{rejection} (reported by {node})")
    } else {
        rejection.to_string()
    }
}

fn format_duration(duration: Duration) -> String {
    if duration.subsec_millis() == 0 {
        format!("{}s", duration.as_secs())
    } else {
        format!("{}ms", duration.as_millis())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use quorate_protocol::{
        BucketEntry, BucketKind, BucketMismatch, BucketRequirement, ChangeBlocker, MissingResource,
        Properties, Rejection,
    };
    use quorate_transport::DialError;

    use super::*;

    fn unavailable(is_transient: bool) -> Error {
        let error = if is_transient {
            DispatchError::retryable("silent")
        } else {
            DispatchError::permanent("another CA")
        };
        Error::unreachable(vec![DispatchError::permanent("a wrong address"), error])
    }

    fn quorum_timeout(may_have_written: bool) -> Error {
        Error::QuorumTimeout {
            node: "node-1".to_owned(),
            timeout: QuorumTimeout {
                needed: 2,
                responded: 1,
                timed_out: true,
                may_have_written,
                regions: Vec::new(),
                rejected_for: None,
            },
        }
    }

    fn unknown_rejection(may_succeed_elsewhere: bool) -> Rejection {
        Rejection::Unknown(Box::new(quorate_protocol::RejectionEnvelope {
            encoded: bytes::Bytes::new(),
            may_succeed_elsewhere,
            message: Some("bucket is frozen".to_owned()),
        }))
    }

    fn sample_rejections() -> Vec<Rejection> {
        let text = || "why".to_owned();
        let size = 2;
        let limit = 1;
        vec![
            Rejection::Malformed(text()),
            Rejection::BadContext(text()),
            Rejection::TooLarge { size, limit },
            Rejection::InvalidArgument(text()),
            Rejection::TooManySiblings { count: 2, limit: 1 },
            Rejection::SiblingsTooLarge { size, limit },
            Rejection::Unavailable {
                needed: 2,
                responded: 1,
                regions: Vec::new(),
            },
            Rejection::Overloaded,
            Rejection::Draining,
            Rejection::DiskFailed(text()),
            Rejection::LayoutMismatch { version: 2 },
            Rejection::Corrupt(text()),
            Rejection::Recovering(text()),
            Rejection::PermissionDenied(text()),
            Rejection::ConditionFailed(text()),
            Rejection::Conflict(text()),
            Rejection::LimitExceeded(text()),
            Rejection::NotFound(MissingResource::UnknownBucket(text())),
            Rejection::NotFound(MissingResource::Other(text())),
            Rejection::BucketChanged(Box::new(BucketEntry {
                generation: 1,
                version: 1,
                properties: Some(Properties::default()),
                ..BucketEntry::implicit("b")
            })),
            Rejection::DiskFull { free: 1, needed: 2 },
            Rejection::HintsFull { held: 2, limit: 1 },
            Rejection::SessionNotSatisfied,
            Rejection::ReadFailed(text()),
            Rejection::ClockSkew(text()),
            Rejection::NoReplicas(text()),
            Rejection::blocked(ChangeBlocker::StaleLayout, text()),
            Rejection::NodeRemoved,
            Rejection::BucketClosed(text()),
            unknown_rejection(false),
            unknown_rejection(true),
        ]
    }

    /// Returns a sample of every error variant, once for each outcome that it can have.
    fn sample_errors() -> Vec<Error> {
        let text = || "why".to_owned();
        let mut errors = vec![
            Error::Config(ConfigError::NoEndpoints),
            Error::Credentials { reason: text() },
            Error::Socket { reason: text() },
            Error::InvalidRequest { reason: text() },
            Error::Siblings(Object::with_values("k", &["a", "b"])),
            Error::Decode {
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
        for flag in [false, true] {
            errors.push(unavailable(flag));
            errors.push(quorum_timeout(flag));
            errors.push(Error::ConnectionLost {
                node: text(),
                reason: text(),
                write: flag,
            });
            errors.push(Error::TimedOut {
                after: Duration::from_secs(5),
                write: flag,
            });
            errors.push(Error::UnexpectedResponse {
                node: text(),
                what: text(),
                write: flag,
            });
        }
        errors.extend(
            sample_rejections()
                .into_iter()
                .map(|rejection| Error::Rejected {
                    node: text(),
                    rejection,
                }),
        );
        errors
    }

    /// Returns the error's name in the documentation table. A rejection is listed by its kind.
    fn documented_name(error: &Error) -> String {
        let name = match error {
            Error::Config(_) => "Config",
            Error::Credentials { .. } => "Credentials",
            Error::Socket { .. } => "Socket",
            Error::Unreachable { .. } => "Unreachable",
            Error::Rejected { .. } => return format!("{:?}", error.rejection().unwrap()),
            Error::QuorumTimeout { .. } => "QuorumTimeout",
            Error::ConnectionLost { .. } => "ConnectionLost",
            Error::TimedOut { .. } => "TimedOut",
            Error::InvalidRequest { .. } => "InvalidRequest",
            Error::Siblings(_) => "Siblings",
            Error::Decode { .. } => "Decode",
            Error::Contended { .. } => "Contended",
            Error::Locked { .. } => "Locked",
            Error::LockLost { .. } => "LockLost",
            Error::UnexpectedResponse { .. } => "UnexpectedResponse",
        };
        name.to_owned()
    }

    /// Parses the table in the docs of [`Error`] into the cells "retryable" and "outcome unknown"
    /// of each error.
    fn documented_table() -> BTreeMap<String, [&'static str; 2]> {
        let mut table = BTreeMap::new();
        let rows = include_str!("error.rs").lines();
        for row in rows.filter_map(|line| line.strip_prefix("/// | `")) {
            let cells: Vec<&str> = row.split('|').map(str::trim).collect();
            for name in cells[0].split(['`', ',', ':', ' ']) {
                if !name.is_empty() && name != "Rejected" {
                    table.insert(name.to_owned(), [cells[1], cells[2]]);
                }
            }
        }
        table
    }

    #[test]
    fn a_revoked_certificate_is_reported_once() {
        let revoked = |port| {
            DispatchError::from(DialError::Revoked {
                address: std::net::SocketAddr::from(([127, 0, 0, 1], port)),
                reason: "certificate revoked".to_owned(),
            })
        };
        let error = Error::unreachable(vec![revoked(1).with_node("node-1"), revoked(2)]);
        assert_eq!(error.to_string(), "certificate revoked");
        assert!(!error.is_retryable());
    }

    #[test]
    fn a_rejection_of_a_later_version_was_not_applied() {
        for is_transient in [false, true] {
            let error = Error::Rejected {
                node: "node-1".to_owned(),
                rejection: unknown_rejection(is_transient),
            };
            assert!(!error.is_outcome_unknown());
            assert_eq!(error.is_retryable(), is_transient);
            assert!(error.to_string().starts_with("bucket is frozen"), "{error}");
        }
    }

    #[test]
    fn only_display_has_a_rust_hint() {
        let error = Error::Rejected {
            node: "node-1".to_owned(),
            rejection: Rejection::BucketMismatch(Box::new(BucketMismatch {
                bucket: "hits".to_owned(),
                actual: None,
                required: BucketRequirement::Kind(BucketKind::Counter),
            })),
        };
        assert!(error.to_string().contains("Kind::Counter"), "{error}");
        assert!(!error.message(None).contains('`'));
    }

    #[test]
    fn the_documented_table_matches_every_error() {
        let mut outcomes: BTreeMap<String, [BTreeSet<bool>; 2]> = BTreeMap::new();
        for error in sample_errors() {
            let [retryable, unknown] = outcomes.entry(documented_name(&error)).or_default();
            retryable.insert(error.is_retryable());
            unknown.insert(error.is_outcome_unknown());
            let suggests_retry = error.to_string().contains("; retry");
            assert!(error.is_retryable() || !suggests_retry, "{error}");
        }
        let table = documented_table();
        assert!(table.keys().eq(outcomes.keys()), "{table:?} {outcomes:?}");
        for (name, outcomes) in &outcomes {
            for (outcomes, cell) in outcomes.iter().zip(table[name]) {
                let is_consistent = match cell {
                    "yes" => outcomes.iter().eq([&true]),
                    "no" => outcomes.iter().eq([&false]),
                    cell => cell.starts_with("if ") && outcomes.len() == 2,
                };
                assert!(is_consistent, "{name}: {cell}");
            }
        }
    }
}
