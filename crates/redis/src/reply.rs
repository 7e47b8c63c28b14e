//! Command replies, independent of the RESP version.

use bytes::Bytes;

use crate::{Budget, Error};

/// The response to one command. The frontend writes it in the version of the protocol that its
/// client speaks.
#[derive(Clone, PartialEq, Debug)]
pub enum Reply {
    /// There is no value.
    Nil,
    /// There is no list. Only clients of the older protocol can tell it from [`Reply::Nil`].
    NilArray,
    /// A short text without line breaks, such as `OK`.
    Simple(String),
    /// The command has failed.
    Error(Error),
    /// A whole number.
    Int(i64),
    /// A number with a fraction. Clients of the older protocol get it as text.
    Double(f64),
    /// True or false. Clients of the older protocol get 1 or 0.
    Bool(bool),
    /// Bytes.
    Bulk(Bytes),
    /// A list.
    Array(Vec<Reply>),
    /// A list of pairs: keys and values in turn. Clients of the older protocol get a flat list.
    Map(Vec<Reply>),
    /// Like [`Reply::Map`], but in an order, and keys may repeat. Clients of the newer protocol get
    /// a list of two for each pair.
    Pairs(Vec<Reply>),
    /// A list without an order.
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

    /// `OK`.
    #[must_use]
    pub fn ok() -> Reply {
        Reply::Simple("OK".to_owned())
    }

    /// 1 for true, and 0 for false.
    #[must_use]
    pub fn flag(is_set: bool) -> Reply {
        Reply::Int(is_set.into())
    }

    /// The number of things.
    #[must_use]
    pub fn count(count: usize) -> Reply {
        Reply::Int(i64::try_from(count).unwrap_or(i64::MAX))
    }

    /// These bytes.
    #[must_use]
    pub fn bulk(bytes: impl Into<Bytes>) -> Reply {
        Reply::Bulk(bytes.into())
    }

    /// A part of a value, or [`Reply::Nil`]. Commands build their replies with this function, so
    /// that the budget covers each part before the next one is added.
    pub(crate) fn part(part: Option<&Bytes>, budget: &mut Budget) -> Result<Reply, Error> {
        part.cloned()
            .map_or(Reply::Nil, Reply::Bulk)
            .charged_to(budget)
    }

    /// The same reply, once the budget has covered it.
    pub(crate) fn charged_to(self, budget: &mut Budget) -> Result<Reply, Error> {
        // Bytes alone do not bound the work, because those of a dropped reply are refunded.
        budget.spend_steps(Budget::STEPS_PER_VISIT)?;
        budget.spend_bytes(self.size())?;
        Ok(self)
    }

    /// The names of fields or members. With `reply_of`, the text or the score follows each name.
    pub(crate) fn named<'a, V>(
        parts: impl IntoIterator<Item = (&'a Bytes, V)>,
        reply_of: Option<impl Fn(V) -> Reply>,
        budget: &mut Budget,
    ) -> Result<Reply, Error> {
        let mut all = Vec::new();
        for (name, value) in parts {
            all.push(Reply::part(Some(name), budget)?);
            if let Some(reply_of) = &reply_of {
                all.push(reply_of(value).charged_to(budget)?);
            }
        }
        Ok(match reply_of {
            Some(_) => Reply::Pairs(all),
            None => Reply::Array(all),
        })
    }

    /// Several parts of a value. See [`Reply::part`].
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

    /// The reply itself, which may be an error that Redis has too.
    ///
    /// # Errors
    /// If its command has exceeded [a limit](Error::is_limit).
    pub fn within_limits(self) -> Result<Reply, Error> {
        match self {
            Reply::Error(error) if error.is_limit() => Err(error),
            reply => Ok(reply),
        }
    }

    /// The memory that it takes at most, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        Reply::BYTES
            + match self {
                Reply::Nil | Reply::NilArray => 0,
                Reply::Int(_) | Reply::Double(_) | Reply::Bool(_) => 0,
                Reply::Simple(text) => text.len(),
                Reply::Error(error) => error.len(),
                Reply::Bulk(bytes) => bytes.len(),
                Reply::Array(all) | Reply::Map(all) | Reply::Pairs(all) | Reply::Set(all) => {
                    all.iter().map(Reply::size).sum()
                }
            }
    }
}
