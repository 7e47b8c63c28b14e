//! Error replies and their codes, such as `WRONGTYPE`.

use std::borrow::Cow;

use thiserror::Error;

/// The error message.
type Sentence = Cow<'static, str>;

const OVER_BUDGET: &str = "command too expensive or reply too large; request fewer elements";

/// A command error. The client receives its [`Display`](std::fmt::Display) text, whose first word
/// is the error code that client libraries match on.
///
/// The command had no effect, except possibly after [`Error::Unconfirmed`] and [`Error::Other`].
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum Error {
    /// The command is malformed, or invalid for the current value.
    #[error("ERR {0}")]
    Invalid(Sentence),
    /// The key has a value of another type.
    #[error("WRONGTYPE Operation against a key holding the wrong kind of value")]
    WrongType,
    /// Quorate does not support this command, or this form of it.
    #[error("ERR {0}")]
    Unsupported(Sentence),
    /// The command or transaction could not be atomic, because its keys have several hash tags.
    #[error("CROSSSLOT {0}")]
    CrossSlot(Sentence),
    /// A key, a value or a script exceeds a limit.
    #[error("ERR {0}")]
    TooLarge(Sentence),
    /// The request has used up its [`Budget`](crate::Budget).
    #[error("ERR {OVER_BUDGET}")]
    OverBudget,
    /// Memory or disks are nearly full.
    #[error("OOM {0}")]
    OutOfMemory(Sentence),
    /// The client must authenticate first.
    #[error("NOAUTH {0}")]
    NoAuth(Sentence),
    /// The access token is invalid.
    #[error("WRONGPASS {0}")]
    WrongPass(Sentence),
    /// The access token lacks the required permission.
    #[error("NOPERM {0}")]
    NoPermission(Sentence),
    /// The store is temporarily unavailable. Some clients retry on this code.
    #[error("LOADING {0}")]
    Loading(Sentence),
    /// Too few replicas are reachable. Some clients retry on this code.
    #[error("NOREPLICAS {0}")]
    NoReplicas(Sentence),
    /// The store is temporarily unavailable, and clients must not retry automatically.
    #[error("ERR {0}")]
    Unavailable(Sentence),
    /// The outcome is unknown: the command may have been applied fully or in part.
    #[error("ERR {0}")]
    Unconfirmed(Sentence),
    /// Any other error, such as one raised by a script. The message includes the error code.
    #[error("{0}")]
    Other(Sentence),
}

impl Error {
    /// An option is unknown, or contradicts another one.
    pub const SYNTAX: Error = Error::invalid("syntax error");
    /// An argument or a value must be a number.
    pub const NOT_INTEGER: Error = Error::invalid("value is not an integer or out of range");
    pub(crate) const NOT_FLOAT: Error = Error::invalid("value is not a valid float");
    pub(crate) const OVERFLOW: Error = Error::invalid("increment or decrement would overflow");

    /// Creates an [`Error::Invalid`] with a static message.
    #[must_use]
    pub const fn invalid(message: &'static str) -> Error {
        Error::Invalid(Cow::Borrowed(message))
    }

    /// The error for a command with too few or too many arguments.
    #[must_use]
    pub fn wrong_arity(name: &str) -> Error {
        Error::Invalid(format!("wrong number of arguments for '{name}' command").into())
    }

    /// The error for an unsupported subcommand.
    #[must_use]
    pub fn unknown_subcommand(command: &str, subcommand: &str) -> Error {
        Error::Unsupported(format!("unknown subcommand '{subcommand}' of {command}").into())
    }

    /// Creates an error from its full text: an uppercase code, a space, and a message.
    #[must_use]
    pub fn from_text(text: String) -> Error {
        Error::Other(text.into())
    }

    /// Whether the command has exceeded a limit that Redis does not have. Such an error rejects a
    /// whole script or transaction, because their authors do not expect it.
    #[must_use]
    pub fn is_limit(&self) -> bool {
        matches!(
            self,
            Error::TooLarge(_) | Error::OverBudget | Error::OutOfMemory(_)
        )
    }

    /// The text without the generic `ERR` code, for embedding in another error.
    #[must_use]
    pub fn message(&self) -> String {
        match self {
            Error::Invalid(message)
            | Error::Unsupported(message)
            | Error::TooLarge(message)
            | Error::Unavailable(message)
            | Error::Unconfirmed(message) => message.to_string(),
            Error::OverBudget => OVER_BUDGET.to_owned(),
            other => other.to_string(),
        }
    }

    /// Returns the length of the message, in bytes.
    pub(crate) fn len(&self) -> usize {
        match self {
            Error::WrongType | Error::OverBudget => 0,
            Error::Invalid(message)
            | Error::Unsupported(message)
            | Error::CrossSlot(message)
            | Error::TooLarge(message)
            | Error::OutOfMemory(message)
            | Error::NoAuth(message)
            | Error::WrongPass(message)
            | Error::NoPermission(message)
            | Error::Loading(message)
            | Error::NoReplicas(message)
            | Error::Unavailable(message)
            | Error::Unconfirmed(message)
            | Error::Other(message) => message.len(),
        }
    }
}
