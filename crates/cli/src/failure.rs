//! Command errors and their exit codes.

use std::fmt;
use std::process::ExitCode;

use quorate_client::{Error, RejectionKind};

use crate::hints::error_message;
use crate::output::remark;

/// Why a command did not succeed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The request was rejected, has failed, or has an unknown outcome. Exit code 1.
    Failed(String),
    /// The arguments parsed, but their combination is invalid. Exit code 2, like clap's own errors.
    Usage(String),
    /// The requested object does not exist. Exit code 3.
    NotFound(String),
    /// The request's bucket does not exist. Exit code 3, but unlike a missing key, it is an error.
    BucketNotFound(String),
    /// The condition of a write does not hold, so nothing was written. Exit code 4.
    Condition(String),
    /// A single value was requested, but the key has siblings. Exit code 6.
    Siblings(String),
    /// Like [`Failure::Failed`], but the command's output already describes the failure.
    Reported,
    /// An exit code from `quorate lock`, without a message.
    Exit(u8),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Failed(message)
            | Failure::Usage(message)
            | Failure::NotFound(message)
            | Failure::BucketNotFound(message)
            | Failure::Siblings(message)
            | Failure::Condition(message) => f.write_str(message),
            Failure::Reported | Failure::Exit(_) => Ok(()),
        }
    }
}

impl Failure {
    /// Creates a generic failure (exit code 1) with this message.
    pub(crate) fn new(message: impl fmt::Display) -> Failure {
        Failure::Failed(message.to_string())
    }

    /// Returns [`Failure::Reported`] unless the command succeeded. For commands whose output
    /// already describes the failure.
    pub(crate) fn reported_unless(has_succeeded: bool) -> Result<(), Failure> {
        has_succeeded.then_some(()).ok_or(Failure::Reported)
    }

    /// Converts a client error to a failure with the matching exit code and a CLI hint.
    pub(crate) fn from_client_error(error: &Error) -> Failure {
        match error.rejection() {
            Some(RejectionKind::ConditionFailed) => Failure::Condition(error_message(error)),
            Some(RejectionKind::BucketNotFound) => Failure::BucketNotFound(error_message(error)),
            None if matches!(error, Error::InvalidRequest { .. }) => {
                Failure::Usage(error_message(error))
            }
            _ => Failure::Failed(error_message(error)),
        }
    }

    /// Wraps an I/O error. `action` completes "failed to ...", as in "read the file".
    pub(crate) fn io(action: impl fmt::Display, error: &std::io::Error) -> Failure {
        Failure::Failed(format!("failed to {action}: {error}"))
    }

    pub(crate) fn code(&self) -> ExitCode {
        ExitCode::from(match self {
            Failure::Failed(_) | Failure::Reported => 1,
            Failure::Usage(_) => 2,
            Failure::NotFound(_) | Failure::BucketNotFound(_) => 3,
            Failure::Condition(_) => 4,
            Failure::Siblings(_) => 6,
            Failure::Exit(code) => *code,
        })
    }

    /// Prints the message to standard error, ignoring write errors.
    pub(crate) fn report(&self) {
        match self {
            Failure::Failed(message)
            | Failure::Usage(message)
            | Failure::BucketNotFound(message)
            | Failure::Condition(message)
            | Failure::Siblings(message) => {
                remark(&format!("error: {message}"));
            }
            Failure::NotFound(message) => remark(message),
            Failure::Reported | Failure::Exit(_) => {}
        }
    }
}
