//! Errors of backups.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::time::Duration;

/// Why a backup, a restore or another operation on backups failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The destination is not a directory or a URL that can be used.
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
    /// The storage has failed, also after several attempts.
    #[error("failed to {doing}: {reason}")]
    Storage {
        /// The failed operation.
        doing: String,
        /// The cause, if known.
        reason: String,
        /// The error of the storage.
        source: object_store::Error,
    },
    /// The storage has not responded.
    #[error(
        "failed to {doing}: backup storage timed out after {} seconds; check for a hung mount \
         or an unreachable server",
        .after.as_secs()
    )]
    Timeout {
        /// The failed operation.
        doing: String,
        /// How long the operation has waited.
        after: Duration,
    },
    /// The cluster has failed, also after several attempts.
    #[error("{doing}: {}", .source.message(None))]
    Cluster {
        /// The failed operation.
        doing: String,
        /// The error of the client.
        source: quorate_client::Error,
    },
    /// The key file cannot be read or written.
    #[error("failed to {doing} backup key file {path}: {reason}")]
    KeyFile {
        /// `read` or `write`.
        doing: &'static str,
        /// Its path.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// A file is missing, was changed, or was written with another key.
    #[error("{path} is corrupt or encrypted with a different key")]
    Damaged {
        /// Its path at the destination.
        path: String,
    },
    /// A file is gone that was stored a short time ago.
    #[error("uploaded file {path} is missing; check for storage data loss or a concurrent prune")]
    Lost {
        /// Its path at the destination.
        path: String,
    },
    /// A later version of Quorate has made a backup, and this version does not know its format.
    #[error(
        "unsupported backup format in {path}; install Quorate {version} or later (current \
         version {})",
        env!("CARGO_PKG_VERSION")
    )]
    UnsupportedVersion {
        /// The path of its manifest at the destination.
        path: String,
        /// The version that has made it.
        version: String,
    },
    /// The destination has no such backup.
    #[error("{0}")]
    NotFound(String),
    /// The operation contradicts the state of the cluster or of the backup.
    #[error("{0}")]
    Rejected(String),
}

impl Error {
    /// Explains an error of the storage. The library shows the storage's whole response, so this
    /// looks for the usual mistakes in it.
    pub(crate) fn storage(doing: String, source: object_store::Error) -> Error {
        let text = source.to_string();
        let reason = if text.contains("169.254.169.254") {
            // Without other credentials, the library asks the machine's cloud for some.
            "object storage credentials not found; set AWS_ACCESS_KEY_ID and \
             AWS_SECRET_ACCESS_KEY, or your provider's equivalent"
                .to_owned()
        } else if text.contains("NoSuchBucket") {
            "object storage bucket not found; create it first".to_owned()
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
            reason,
            source,
        }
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
        // Some servers that speak the protocol of S3 respond with this status.
        is_full || source.to_string().contains("507 Insufficient Storage")
    }

    /// Whether this process may not read a file, although it may read others.
    pub(crate) fn is_not_permitted(&self) -> bool {
        let Error::Storage { source, .. } = self else {
            return false;
        };
        io_kind(source) == Some(ErrorKind::PermissionDenied)
    }

    /// Converts an error of the client. `doing` says what was done.
    pub(crate) fn cluster(doing: impl Into<String>) -> impl FnOnce(quorate_client::Error) -> Error {
        let doing = doing.into();
        move |source| Error::Cluster { doing, source }
    }
}

/// The kind of the error of the file system that has caused this one.
fn io_kind(error: &object_store::Error) -> Option<ErrorKind> {
    let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(error);
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref::<io::Error>() {
            return Some(error.kind());
        }
        cause = error.source();
    }
    None
}
