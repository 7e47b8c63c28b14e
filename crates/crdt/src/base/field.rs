//! The data types of CRDTs, and the fields of a map. As in Riak, a field is a name and a type.

use std::fmt;
use std::str::FromStr;

use thiserror::Error;

/// Maximum length of a field's name in bytes, without its suffix.
pub const NAME_BYTES_MAX: usize = 1024;

/// The data type of a CRDT. A bucket can be a counter, set or map. A map field can have any type.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Kind {
    /// A PN-counter.
    Counter,
    /// An observed-remove set of strings.
    Set,
    /// An observed-remove map of typed fields.
    Map,
    /// An enable-wins flag. Only valid in maps.
    Flag,
    /// A last-writer-wins string register. Only valid in maps.
    Register,
}

impl Kind {
    const ALL: [Kind; 5] = [
        Kind::Counter,
        Kind::Set,
        Kind::Map,
        Kind::Flag,
        Kind::Register,
    ];

    /// The name of the kind, which is also the suffix of field names.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Kind::Counter => "counter",
            Kind::Set => "set",
            Kind::Map => "map",
            Kind::Flag => "flag",
            Kind::Register => "register",
        }
    }

    /// Parses the output of [`Kind::name`].
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Kind::ALL.into_iter().find(|kind| kind.name() == name)
    }

    /// Returns the kind's tag in encodings. Tag 6 is reserved for Redis values.
    pub(crate) fn code(self) -> u8 {
        match self {
            Kind::Counter => 1,
            Kind::Set => 2,
            Kind::Map => 3,
            Kind::Flag => 4,
            Kind::Register => 5,
        }
    }

    pub(crate) fn from_code(code: u8) -> Option<Self> {
        Kind::ALL.into_iter().find(|kind| kind.code() == code)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A map field, identified by a name and a kind, and written as `hits_counter`. `hits_counter` and
/// `hits_set` are different fields.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Field {
    name: String,
    kind: Kind,
}

/// An invalid field name.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum FieldError {
    /// The name lacks a valid type suffix.
    #[error(
        "invalid field name '{0}': expected a name followed by _counter, _set, _map, _flag or \
         _register"
    )]
    NoKind(String),
    /// The name is longer than [`NAME_BYTES_MAX`].
    #[error("field name too long: {0} bytes (limit {NAME_BYTES_MAX})")]
    TooLong(usize),
}

impl Field {
    /// Creates a field. `name` excludes the type suffix.
    ///
    /// # Errors
    /// If the name is empty or too long.
    pub fn new(name: &str, kind: Kind) -> Result<Self, FieldError> {
        if name.is_empty() {
            return Err(FieldError::NoKind(format!("{name}_{kind}")));
        }
        if name.len() > NAME_BYTES_MAX {
            return Err(FieldError::TooLong(name.len()));
        }
        Ok(Field {
            name: name.to_owned(),
            kind,
        })
    }

    /// The name without its suffix.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The kind of the field's value.
    #[must_use]
    pub fn kind(&self) -> Kind {
        self.kind
    }
}

impl FromStr for Field {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        let parts = text.rsplit_once('_');
        let field = parts.and_then(|(name, suffix)| {
            let kind = Kind::from_name(suffix)?;
            (!name.is_empty()).then_some((name, kind))
        });
        match field {
            Some((name, kind)) => Field::new(name, kind),
            None => Err(FieldError::NoKind(text.chars().take(80).collect())),
        }
    }
}

impl fmt::Display for Field {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}_{}", self.name, self.kind)
    }
}
