//! The errors of a command, and their exit codes.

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
    /// The arguments were parsed, but are not valid together. Exit code 2, as for errors of the
    /// parser.
    Usage(String),
    /// The requested object does not exist. Exit code 3.
    NotFound(String),
    /// The condition of a write does not hold, so nothing was written. Exit code 4.
    Condition(String),
    /// A single value was requested, but the key has siblings. Exit code 6.
    Siblings(String),
    /// As [`Failure::Failed`], but the output already describes the failure.
    Reported,
    /// The exit code of `quorate lock`, which has no message.
    Exit(u8),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Failed(what)
            | Failure::Usage(what)
            | Failure::NotFound(what)
            | Failure::Siblings(what)
            | Failure::Condition(what) => f.write_str(what),
            Failure::Reported | Failure::Exit(_) => Ok(()),
        }
    }
}

impl Failure {
    /// A failure with a message.
    pub(crate) fn new(what: impl fmt::Display) -> Failure {
        Failure::Failed(what.to_string())
    }

    /// The end of a command whose output says whether it has succeeded.
    pub(crate) fn reported_unless(has_succeeded: bool) -> Result<(), Failure> {
        has_succeeded.then_some(()).ok_or(Failure::Reported)
    }

    /// The failure of a request to the cluster.
    pub(crate) fn of_request(error: &Error) -> Failure {
        match error.rejection() {
            Some(RejectionKind::ConditionFailed) => Failure::Condition(error_message(error)),
            None if matches!(error, Error::InvalidRequest { .. }) => {
                Failure::Usage(error_message(error))
            }
            _ => Failure::Failed(error_message(error)),
        }
    }

    /// A failed operation of the operating system. `doing` names it, as in "read the file".
    pub(crate) fn io(doing: impl fmt::Display, error: &std::io::Error) -> Failure {
        Failure::Failed(format!("failed to {doing}: {error}"))
    }

    pub(crate) fn code(&self) -> ExitCode {
        ExitCode::from(match self {
            Failure::Failed(_) | Failure::Reported => 1,
            Failure::Usage(_) => 2,
            Failure::NotFound(_) => 3,
            Failure::Condition(_) => 4,
            Failure::Siblings(_) => 6,
            Failure::Exit(code) => *code,
        })
    }

    /// Prints the message to standard error. If that fails, only the exit code remains.
    pub(crate) fn report(&self) {
        match self {
            Failure::Failed(what)
            | Failure::Usage(what)
            | Failure::Condition(what)
            | Failure::Siblings(what) => {
                remark(&format!("error: {what}"));
            }
            Failure::NotFound(what) => remark(what),
            Failure::Reported | Failure::Exit(_) => {}
        }
    }
}
