//! Error replies and their codes, such as `WRONGTYPE`.

use std::borrow::Cow;

use thiserror::Error;

/// The error message.
type Sentence = Cow<'static, str>;

const OVER_BUDGET: &str = "command too expensive or reply too large; request fewer elements";

/// Why a command has failed. A client gets the text of [`Display`](std::fmt::Display), whose first
/// word is the code that libraries compare.
///
/// The command has changed nothing, except after [`Error::Unconfirmed`] and [`Error::Other`].
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum Error {
    /// The command is malformed, or does not fit the value.
    #[error("ERR {0}")]
    Invalid(Sentence),
    /// The key has a value of another type.
    #[error("WRONGTYPE Operation against a key holding the wrong kind of value")]
    WrongType,
    /// Quorate does not have this command, or not in this form.
    #[error("ERR {0}")]
    Unsupported(Sentence),
    /// A key, a value or a script exceeds a limit.
    #[error("ERR {0}")]
    TooLarge(Sentence),
    /// The request has used up its [`Budget`](crate::Budget).
    #[error("ERR {OVER_BUDGET}")]
    OverBudget,
    /// Memory or disks are nearly full.
    #[error("OOM {0}")]
    OutOfMemory(Sentence),
    /// The client must send a token first.
    #[error("NOAUTH {0}")]
    NoAuth(Sentence),
    /// The token is not accepted.
    #[error("WRONGPASS {0}")]
    WrongPass(Sentence),
    /// The token does not allow this.
    #[error("NOPERM {0}")]
    NoPermission(Sentence),
    /// The store cannot respond now. Some clients repeat the command after this code.
    #[error("LOADING {0}")]
    Loading(Sentence),
    /// Too few replicas are reachable. Some clients repeat the command after this code.
    #[error("NOREPLICAS {0}")]
    NoReplicas(Sentence),
    /// The store cannot respond now, and clients must not repeat the command by themselves.
    #[error("ERR {0}")]
    Unavailable(Sentence),
    /// The command may have been stored, as a whole or in part.
    #[error("ERR {0}")]
    Unconfirmed(Sentence),
    /// Any other error, with its code. For example, a script has raised it.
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

    /// An [`Error::Invalid`] with a fixed sentence.
    #[must_use]
    pub const fn invalid(sentence: &'static str) -> Error {
        Error::Invalid(Cow::Borrowed(sentence))
    }

    /// The error for a command with too few or too many arguments.
    #[must_use]
    pub fn wrong_number(name: &str) -> Error {
        Error::Invalid(format!("wrong number of arguments for '{name}' command").into())
    }

    /// The error for a subcommand that Quorate does not have.
    #[must_use]
    pub fn unknown_subcommand(command: &str, subcommand: &str) -> Error {
        Error::Unsupported(format!("unknown subcommand '{subcommand}' of {command}").into())
    }

    /// An error with this text: a code in capital letters, a space, and a sentence.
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

    /// The length of its sentence, in bytes.
    pub(crate) fn len(&self) -> usize {
        match self {
            Error::WrongType | Error::OverBudget => 0,
            Error::Invalid(sentence)
            | Error::Unsupported(sentence)
            | Error::TooLarge(sentence)
            | Error::OutOfMemory(sentence)
            | Error::NoAuth(sentence)
            | Error::WrongPass(sentence)
            | Error::NoPermission(sentence)
            | Error::Loading(sentence)
            | Error::NoReplicas(sentence)
            | Error::Unavailable(sentence)
            | Error::Unconfirmed(sentence)
            | Error::Other(sentence) => sentence.len(),
        }
    }
}
