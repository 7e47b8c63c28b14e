//! The error type for backup operations.

use std::error::Error as StdError;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::time::Duration;

/// Why a backup, a restore or another operation on backups failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The backup location is not a usable directory or URL.
    #[error(
        "invalid backup location '{given}': {reason} (supported: a directory, s3://BUCKET/PATH, \
         gs://BUCKET/PATH, azure://CONTAINER/PATH)"
    )]
    Destination {
        /// The user's input, without secrets.
        given: String,
        /// Why it is invalid.
        reason: String,
    },
    /// A storage operation failed, even after retries.
    #[error("failed to {doing}: {reason}")]
    Storage {
        /// The failed operation.
        doing: String,
        /// The cause, if known.
        reason: String,
        /// The underlying storage error.
        source: object_store::Error,
    },
    /// A storage operation timed out.
    #[error(
        "failed to {doing}: backup storage timed out after {} seconds; check for a hung mount \
         or an unreachable server",
        .after.as_secs()
    )]
    Timeout {
        /// The failed operation.
        doing: String,
        /// The timeout that elapsed.
        after: Duration,
    },
    /// A request to the cluster failed, even after retries.
    #[error("{doing}: {}", .source.message(None))]
    Cluster {
        /// The failed operation.
        doing: String,
        /// The underlying client error.
        source: quorate_client::Error,
    },
    /// The key file cannot be read or written.
    #[error("failed to {doing} backup key file {path}: {reason}")]
    KeyFile {
        /// `read` or `write`.
        doing: &'static str,
        /// The path of the key file.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// A file is missing, modified, or encrypted with a different key.
    #[error("{path} is corrupt or encrypted with a different key")]
    Damaged {
        /// The file's path in the repository.
        path: String,
    },
    /// The storage has moved a file to an archive tier, from which it cannot be read.
    #[error("{path} is archived; retrieve it, and exclude backups from the lifecycle rule")]
    Archived {
        /// The file's path in the repository.
        path: String,
    },
    /// A recently uploaded file has disappeared.
    #[error("uploaded file {path} is missing; check for storage data loss or a concurrent prune")]
    Lost {
        /// The file's path in the repository.
        path: String,
    },
    /// The backup was written by a newer version of Quorate, in a format that this one cannot read.
    #[error(
        "unsupported backup format in {path}; install Quorate {version} or later (current \
         version {})",
        env!("CARGO_PKG_VERSION")
    )]
    UnsupportedVersion {
        /// The manifest's path in the repository.
        path: String,
        /// The version of Quorate that wrote the backup.
        version: String,
    },
    /// The repository has no such backup.
    #[error("{0}")]
    NotFound(String),
    /// The operation conflicts with the state of the cluster or the backup.
    #[error("{0}")]
    Rejected(String),
}

impl Error {
    /// Wraps a storage error. `object_store` reports the server's raw response, so this recognizes
    /// common misconfigurations in it and adds a hint. `location_hint` ends the message.
    pub(crate) fn storage(
        doing: String,
        source: object_store::Error,
        location_hint: &str,
    ) -> Error {
        let text = with_causes(&source);
        let reason = if text.contains("169.254.169.254") {
            // Without credentials, `object_store` falls back to the cloud's instance metadata
            // service.
            "object storage credentials not found; set AWS_ACCESS_KEY_ID and \
             AWS_SECRET_ACCESS_KEY, or your provider's equivalent"
                .to_owned()
        } else if text.contains("NoSuchBucket") {
            "object storage bucket not found; create it first".to_owned()
        } else if matches!(source, object_store::Error::InvalidPath { .. }) {
            format!(
                "unsupported object name: {}; move this object out of the backup location",
                text.replace(char::is_control, "?")
            )
        } else {
            match io_kind(&source) {
                Some(ErrorKind::PermissionDenied) => format!(
                    "{text}; check the backup directory ownership (chown -R to the backup user)"
                ),
                Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                    format!("{text}; run `quorate backup prune` to delete old backups")
                }
                _ => text,
            }
        };
        Error::Storage {
            doing,
            reason: reason + location_hint,
            source,
        }
    }

    /// Whether S3 or Azure has rejected a read because the object is in an archive tier.
    pub(crate) fn is_archived(&self) -> bool {
        let Error::Storage { reason, .. } = self else {
            return false;
        };
        reason.contains("InvalidObjectState") || reason.contains("BlobArchived")
    }

    /// Whether the storage has no space left.
    #[must_use]
    pub fn is_full(&self) -> bool {
        let Error::Storage { source, .. } = self else {
            return false;
        };
        let kind = io_kind(source);
        let is_full = matches!(
            kind,
            Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
        );
        // Some S3-compatible servers report a full disk with this status.
        is_full || source.to_string().contains("507 Insufficient Storage")
    }

    /// Whether the file system denied access to a file.
    pub(crate) fn is_permission_denied(&self) -> bool {
        let Error::Storage { source, .. } = self else {
            return false;
        };
        io_kind(source) == Some(ErrorKind::PermissionDenied)
    }

    /// Returns a function that wraps a client error. `doing` describes the failed operation.
    pub(crate) fn cluster(doing: impl Into<String>) -> impl FnOnce(quorate_client::Error) -> Error {
        let doing = doing.into();
        move |source| Error::Cluster { doing, source }
    }
}

/// Returns an error and its causes, outermost first.
fn chain(error: &object_store::Error) -> impl Iterator<Item = &(dyn StdError + 'static)> {
    std::iter::successors(Some(error as &dyn StdError), |error| (*error).source())
}

/// Returns the message of an error with the causes that it omits. The HTTP client's own message is
/// only "error sending request".
fn with_causes(error: &object_store::Error) -> String {
    let mut text = error.to_string();
    for cause in chain(error).map(ToString::to_string) {
        // The URL of a request may contain a signature.
        if !text.contains(&cause) && !cause.contains("://") {
            text = format!("{text}: {cause}");
        }
    }
    text
}

/// Returns the kind of the first I/O error in the chain of causes.
fn io_kind(error: &object_store::Error) -> Option<ErrorKind> {
    chain(error).find_map(|cause| Some(cause.downcast_ref::<io::Error>()?.kind()))
}
