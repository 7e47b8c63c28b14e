//! Reads the arguments of a command.

use bytes::Bytes;

use crate::Error;

/// The longest part of an argument that is compared with options, or shown in an error, in bytes.
const SHOWN_BYTES_MAX: usize = 64;

/// Reads a number as Redis does: without a plus sign, spaces and leading zeros.
#[must_use]
pub fn number(text: &[u8]) -> Option<i64> {
    let is_canonical = matches!(text, [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    let text = Some(text).filter(|text| is_canonical && text.len() <= 20)?;
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// The beginning of an argument, as text. A client can send arguments of many megabytes.
#[must_use]
pub fn shown(argument: &[u8]) -> String {
    String::from_utf8_lossy(&argument[..argument.len().min(SHOWN_BYTES_MAX)]).into_owned()
}

/// The arguments of a command that were not read yet.
#[derive(Clone, Debug)]
pub struct Arguments<'a> {
    name: &'static str,
    rest: &'a [Bytes],
    seed: u64,
}

impl<'a> Arguments<'a> {
    /// The arguments of the command with this name.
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

    /// The seed of a command that chooses at random.
    pub(crate) fn seed(&self) -> u64 {
        self.seed
    }

    /// The name of the command, in small letters.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// The arguments that are left.
    #[must_use]
    pub fn rest(&self) -> &'a [Bytes] {
        self.rest
    }

    /// Takes the next argument.
    ///
    /// # Errors
    /// If there is none.
    pub fn bytes(&mut self) -> Result<&'a Bytes, Error> {
        self.rest.split_off_first().ok_or(Error::SYNTAX)
    }

    /// Takes the next argument as a number.
    ///
    /// # Errors
    /// If there is none, or if it is no number of 64 bits.
    pub fn integer(&mut self) -> Result<i64, Error> {
        number(self.bytes()?).ok_or(Error::NOT_INTEGER)
    }

    /// Takes the next argument as an option or a subcommand, in small letters.
    pub fn option(&mut self) -> Option<String> {
        Some(shown(self.bytes().ok()?).to_ascii_lowercase())
    }

    /// Whether this option follows. Nothing else may be left.
    pub(crate) fn last_option(&mut self, name: &str) -> Result<bool, Error> {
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

    /// Takes the next argument as a number of at least 0. Anything else gets this sentence.
    pub(crate) fn natural(&mut self, otherwise: &'static str) -> Result<usize, Error> {
        let natural = number(self.bytes()?).and_then(|number| usize::try_from(number).ok());
        natural.ok_or(Error::invalid(otherwise))
    }

    /// Takes the count of a pop, if there is one. Nothing else may be left.
    pub(crate) fn count_to_pop(&mut self) -> Result<Option<usize>, Error> {
        if self.rest.len() > 1 {
            return Err(Error::SYNTAX);
        }
        self.optional(|rest| rest.natural("value is out of range, must be positive"))
    }

    /// Takes the next argument as a count whose sign has a meaning of its own.
    pub(crate) fn signed_count(&mut self) -> Result<i64, Error> {
        let count = Some(self.integer()?).filter(|count| *count != i64::MIN);
        count.ok_or(Error::invalid(
            "value is out of range, value must between -9223372036854775807 and \
             9223372036854775807",
        ))
    }

    /// Takes the next argument as the cursor of a scan.
    ///
    /// # Errors
    /// If there is none, or if it is no number.
    pub fn cursor(&mut self) -> Result<u64, Error> {
        let cursor = shown(self.bytes()?).parse();
        cursor.map_err(|_| Error::invalid("invalid cursor"))
    }

    /// Takes the next argument as the `COUNT` of a scan.
    ///
    /// # Errors
    /// If there is none, or if it is no positive number.
    pub fn count(&mut self) -> Result<usize, Error> {
        let count = usize::try_from(self.integer()?).ok();
        count.filter(|count| *count > 0).ok_or(Error::SYNTAX)
    }
}
