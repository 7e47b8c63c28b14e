//! Command replies, independent of the RESP version.

use bytes::Bytes;

use crate::{Budget, Error};

/// The reply to one command. The frontend serializes it in the client's RESP version.
#[derive(Clone, PartialEq, Debug)]
pub enum Reply {
    /// A null value.
    Nil,
    /// A null array. Only RESP2 distinguishes it from [`Reply::Nil`].
    NilArray,
    /// A simple string without line breaks, such as `OK`.
    Simple(String),
    /// An error reply.
    Error(Error),
    /// An integer.
    Int(i64),
    /// A floating-point number. RESP2 clients receive it as a string.
    Double(f64),
    /// A boolean. RESP2 clients receive 1 or 0.
    Bool(bool),
    /// A binary-safe bulk string.
    Bulk(Bytes),
    /// An array.
    Array(Vec<Reply>),
    /// A map, stored as alternating keys and values. RESP2 clients receive a flat array.
    Map(Vec<Reply>),
    /// Like [`Reply::Map`], but ordered, and keys may repeat. RESP3 clients receive a two-element
    /// array per pair.
    Pairs(Vec<Reply>),
    /// An unordered set.
    Set(Vec<Reply>),
}

impl From<Result<Reply, Error>> for Reply {
    fn from(result: Result<Reply, Error>) -> Reply {
        result.unwrap_or_else(Reply::Error)
    }
}

impl Reply {
    /// Overhead per reply and per element, in bytes: its in-memory size and wire header.
    pub const BYTES: usize = 64;

    /// Returns the simple string `OK`.
    #[must_use]
    pub fn ok() -> Reply {
        Reply::Simple("OK".to_owned())
    }

    /// Returns the integer reply 1 for true, or 0 for false.
    #[must_use]
    pub fn flag(is_set: bool) -> Reply {
        Reply::Int(is_set.into())
    }

    /// Returns an integer reply, saturating at `i64::MAX`.
    #[must_use]
    pub fn count(count: usize) -> Reply {
        Reply::Int(i64::try_from(count).unwrap_or(i64::MAX))
    }

    /// Returns a bulk string reply.
    #[must_use]
    pub fn bulk(bytes: impl Into<Bytes>) -> Reply {
        Reply::Bulk(bytes.into())
    }

    /// Returns a bulk string or [`Reply::Nil`], and charges it to the budget. Commands build their
    /// replies with this function, so that each element is paid for before the next is added.
    pub(crate) fn part(part: Option<&Bytes>, budget: &mut Budget) -> Result<Reply, Error> {
        part.cloned()
            .map_or(Reply::Nil, Reply::Bulk)
            .charged_to(budget)
    }

    /// Charges the reply's cost to the budget, and returns the reply.
    pub(crate) fn charged_to(self, budget: &mut Budget) -> Result<Reply, Error> {
        // Charge CPU work too. The byte budget alone does not bound the work, because the bytes of
        // a dropped reply are refunded.
        budget.spend_steps(Budget::STEPS_PER_VISIT)?;
        budget.spend_bytes(self.size())?;
        Ok(self)
    }

    /// Builds a reply that lists field or member names. If `reply_of` is given, each name is
    /// followed by its value or score.
    pub(crate) fn from_entries<'a, V>(
        parts: impl IntoIterator<Item = (&'a Bytes, V)>,
        reply_of: Option<impl Fn(V) -> Reply>,
        budget: &mut Budget,
    ) -> Result<Reply, Error> {
        let mut items = Vec::new();
        for (name, value) in parts {
            items.push(Reply::part(Some(name), budget)?);
            if let Some(reply_of) = &reply_of {
                items.push(reply_of(value).charged_to(budget)?);
            }
        }
        Ok(match reply_of {
            Some(_) => Reply::Pairs(items),
            None => Reply::Array(items),
        })
    }

    /// Applies [`Reply::part`] to each item.
    pub(crate) fn parts<'a>(
        parts: impl Iterator<Item = &'a Bytes>,
        budget: &mut Budget,
    ) -> Result<Vec<Reply>, Error> {
        parts.map(|part| Reply::part(Some(part), budget)).collect()
    }

    /// The error, if the command has failed.
    #[must_use]
    pub fn error(&self) -> Option<&Error> {
        match self {
            Reply::Error(error) => Some(error),
            _ => None,
        }
    }

    /// Turns a limit error into `Err`, and passes all other replies through, including ordinary
    /// Redis errors.
    ///
    /// # Errors
    /// If the command exceeded [a limit](Error::is_limit).
    pub fn within_limits(self) -> Result<Reply, Error> {
        match self {
            Reply::Error(error) if error.is_limit() => Err(error),
            reply => Ok(reply),
        }
    }

    /// Returns an upper bound on the reply's memory usage, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        Reply::BYTES
            + match self {
                Reply::Nil | Reply::NilArray => 0,
                Reply::Int(_) | Reply::Double(_) | Reply::Bool(_) => 0,
                Reply::Simple(text) => text.len(),
                Reply::Error(error) => error.len(),
                Reply::Bulk(bytes) => bytes.len(),
                Reply::Array(items)
                | Reply::Map(items)
                | Reply::Pairs(items)
                | Reply::Set(items) => items.iter().map(Reply::size).sum(),
            }
    }
}
