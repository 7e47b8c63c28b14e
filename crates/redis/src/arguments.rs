//! Parses command arguments.

use bytes::Bytes;

use crate::Error;

/// The number of leading bytes of an argument that are matched against options or quoted in errors.
const SHOWN_BYTES_MAX: usize = 64;

/// Parses an integer as Redis does, rejecting a plus sign, spaces and leading zeros.
#[must_use]
pub fn number(text: &[u8]) -> Option<i64> {
    let is_canonical = matches!(text, [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    if !is_canonical || text.len() > 20 {
        return None;
    }
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Converts an argument to text, truncating it because arguments can be many megabytes long.
#[must_use]
pub fn argument_excerpt(argument: &[u8]) -> String {
    String::from_utf8_lossy(&argument[..argument.len().min(SHOWN_BYTES_MAX)]).into_owned()
}

/// A cursor over a command's remaining arguments.
#[derive(Clone, Debug)]
pub struct Arguments<'a> {
    name: &'static str,
    rest: &'a [Bytes],
    seed: u64,
}

impl<'a> Arguments<'a> {
    /// Creates a cursor over the arguments of the command `name`.
    #[must_use]
    pub fn new(name: &'static str, rest: &'a [Bytes]) -> Self {
        Arguments {
            name,
            rest,
            seed: 0,
        }
    }

    pub(crate) fn with_seed(self, seed: u64) -> Self {
        Arguments { seed, ..self }
    }

    /// Returns the random seed for a command such as `SPOP`.
    pub(crate) fn seed(&self) -> u64 {
        self.seed
    }

    /// Returns the command name, in lowercase.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Returns the remaining arguments.
    #[must_use]
    pub fn rest(&self) -> &'a [Bytes] {
        self.rest
    }

    /// Takes the next argument.
    ///
    /// # Errors
    /// If no arguments remain.
    pub fn bytes(&mut self) -> Result<&'a Bytes, Error> {
        self.rest.split_off_first().ok_or(Error::SYNTAX)
    }

    /// Takes the next argument as an integer.
    ///
    /// # Errors
    /// If the argument is missing, or is not a 64-bit integer.
    pub fn integer(&mut self) -> Result<i64, Error> {
        number(self.bytes()?).ok_or(Error::NOT_INTEGER)
    }

    /// Takes the next argument as an option or a subcommand, in lowercase.
    pub fn option(&mut self) -> Option<String> {
        Some(argument_excerpt(self.bytes().ok()?).to_ascii_lowercase())
    }

    /// Takes the optional trailing flag `name`, and returns whether it was given. Any other
    /// argument is a syntax error.
    pub(crate) fn take_trailing_flag(&mut self, name: &str) -> Result<bool, Error> {
        match self.option() {
            None => Ok(false),
            Some(option) if option == name && self.rest.is_empty() => Ok(true),
            Some(_) => Err(Error::SYNTAX),
        }
    }

    /// Takes the next argument with `take`, if there is one.
    pub(crate) fn optional<T>(
        &mut self,
        take: impl FnOnce(&mut Self) -> Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        (!self.rest.is_empty()).then(|| take(self)).transpose()
    }

    /// Takes the next argument as a non-negative integer, or fails with `message`.
    pub(crate) fn non_negative(&mut self, message: &'static str) -> Result<usize, Error> {
        let natural = number(self.bytes()?).and_then(|number| usize::try_from(number).ok());
        natural.ok_or(Error::invalid(message))
    }

    /// Takes the optional count of a pop command, which must be the last argument.
    pub(crate) fn pop_count(&mut self) -> Result<Option<usize>, Error> {
        if self.rest.len() > 1 {
            return Err(Error::SYNTAX);
        }
        self.optional(|rest| rest.non_negative("value is out of range, must be positive"))
    }

    /// Takes the next argument as a count whose sign selects a mode. Rejects a number that cannot
    /// be negated without overflow.
    pub(crate) fn signed_count(&mut self) -> Result<i64, Error> {
        let count = Some(self.integer()?).filter(|count| *count != i64::MIN);
        count.ok_or(Error::invalid(
            "value is out of range, value must between -9223372036854775807 and \
             9223372036854775807",
        ))
    }

    /// Takes the next argument as a scan cursor.
    ///
    /// # Errors
    /// If the argument is missing, or is not a number.
    pub fn cursor(&mut self) -> Result<u64, Error> {
        let cursor = argument_excerpt(self.bytes()?).parse();
        cursor.map_err(|_| Error::invalid("invalid cursor"))
    }

    /// Takes the next argument as the `COUNT` of a scan.
    ///
    /// # Errors
    /// If the argument is missing, or is not a positive number.
    pub fn count(&mut self) -> Result<usize, Error> {
        let count = usize::try_from(self.integer()?).ok();
        count.filter(|count| *count > 0).ok_or(Error::SYNTAX)
    }
}
