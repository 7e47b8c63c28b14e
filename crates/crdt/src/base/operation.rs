//! The update operations that clients send for counters, sets and maps, and their encoding.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use quorate_causal::{DecodeError, Reader, put_varint};
use quorate_redis::KeyCommand;

use crate::base::field::{Field, Kind};
use crate::base::wire::{decoded, encoded, malformed, put_signed, put_text, rest, signed, text};

/// How deep maps may be nested.
pub const DEPTH_MAX: usize = 8;

/// How many elements and fields one operation may name, over all its lists and at every depth. This
/// is twice what a value may hold, so that one operation can replace a whole value. Without this
/// limit, an operation of the largest accepted size could name millions of them, and occupy the
/// node for a second.
pub const NAMED_MAX: usize = 20_000;

/// The error for an operation that names more than [`NAMED_MAX`] elements and fields.
pub(crate) const NAMES_TOO_MANY: &str =
    "too many elements and fields (limit 20000); split the operation";

/// An operation on a CRDT. Additions need no context.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Operation {
    /// Adds a number to a counter. A negative number counts down.
    Increment(i64),
    /// Adds a number to a counter, unless the result would be out of bounds. For example, it
    /// reserves an item that is in stock, or counts a request of a client that has some left.
    BoundedIncrement {
        /// The number to add.
        by: i64,
        /// The bound of the result.
        bound: Bound,
    },
    /// Adds elements to a set, and removes others. An element that another client adds concurrently
    /// stays.
    ///
    /// On a map, `remove` names fields.
    Change {
        /// Elements to add.
        add: Vec<String>,
        /// Elements to remove, as far as the client has seen them.
        remove: Vec<String>,
    },
    /// Changes some fields of a map, and removes others with everything that was seen in them.
    Update {
        /// The operation for each changed field.
        update: BTreeMap<Field, Operation>,
        /// Fields to remove, as far as the client has seen them.
        remove: Vec<Field>,
    },
    /// Sets the text of a register in a map.
    Assign(String),
    /// Sets a flag in a map, or clears it as far as the client has seen it set.
    Flag(bool),
    /// Removes everything that the client has seen of a key.
    Delete,
    /// Runs a Redis command on a value of kind `redis`.
    Redis(KeyCommand),
}

/// A bound of a counter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bound {
    /// The counter may not be less than this number.
    Min(i64),
    /// The counter may not be more than this number.
    Max(i64),
}

impl Bound {
    /// Whether a counter with this total is within the bound.
    pub(crate) fn allows(self, total: i128) -> bool {
        match self {
            Bound::Min(min) => total >= min.into(),
            Bound::Max(max) => total <= max.into(),
        }
    }
}

const FORMAT: u8 = 1;
const INCREMENT: u8 = 1;
const CHANGE: u8 = 2;
const UPDATE: u8 = 3;
const ASSIGN: u8 = 4;
const SET: u8 = 5;
const CLEAR: u8 = 6;
const DELETE: u8 = 7;
const INCREMENT_WITH_MIN: u8 = 8;
const INCREMENT_WITH_MAX: u8 = 9;
const REDIS: u8 = 10;

impl Operation {
    /// Whether the coordinator must first ask a read quorum for the current value. This is so if
    /// the operation has a bound, or if it removes something and the client has sent no context.
    #[must_use]
    pub fn needs_read(&self, has_context: bool) -> bool {
        self.is_bounded() || (!has_context && self.removes())
    }

    /// Whether the operation is rejected if a counter would be out of bounds.
    #[must_use]
    pub fn is_bounded(&self) -> bool {
        match self {
            Operation::BoundedIncrement { .. } => true,
            Operation::Update { update, .. } => update.values().any(Operation::is_bounded),
            _ => false,
        }
    }

    /// Whether only one of several concurrent writes with this operation may succeed, or see its
    /// effect. All nodes then send the write to the same replica.
    #[must_use]
    pub fn is_exclusive(&self) -> bool {
        self.is_bounded() || matches!(self, Operation::Redis(_))
    }

    /// Whether the effect and the response do not depend on the value. Such an operation needs no
    /// replica that is up to date.
    #[must_use]
    pub fn is_blind(&self) -> bool {
        match self {
            Operation::Redis(command) => command.is_blind(),
            _ => true,
        }
    }

    /// The name of the only kind that has this operation, if it is a command.
    #[must_use]
    pub fn kind_of_command(&self) -> Option<&'static str> {
        matches!(self, Operation::Redis(_)).then_some("redis")
    }

    /// The command that the operation runs, if it is one.
    #[must_use]
    pub fn into_command(self) -> Option<KeyCommand> {
        match self {
            Operation::Redis(command) => Some(command),
            _ => None,
        }
    }

    /// The generation of the bucket in which a client has watched the key, if the operation is the
    /// condition of a `WATCH`.
    #[must_use]
    pub fn watched_generation(&self) -> Option<u32> {
        match self {
            Operation::Redis(command) => command.expected_generation(),
            _ => None,
        }
    }

    /// Whether an encoded operation replaces a Redis value by one from a backup or an import.
    #[must_use]
    pub fn is_restore(encoded: &Bytes) -> bool {
        matches!(Operation::decode(encoded), Ok(Operation::Redis(command)) if command.is_restore())
    }

    /// Whether a delayed duplicate of an encoded operation leaves all later writes intact. This is
    /// true for commands that only read, and for increments that have an operation id.
    ///
    /// The id protects only increments, because a counter subtracts duplicates when replicas merge.
    /// An addition or an assignment in the same update would take effect again.
    #[must_use]
    pub fn tolerates_duplicate(encoded: &Bytes, has_id: bool) -> bool {
        Operation::decode(encoded).is_ok_and(|operation| match operation {
            Operation::Redis(command) => command.only_reads(),
            other => has_id && other.only_increments(),
        })
    }

    fn only_increments(&self) -> bool {
        match self {
            Operation::Increment(_) | Operation::BoundedIncrement { .. } => true,
            Operation::Update { update, remove } => {
                remove.is_empty() && update.values().all(Operation::only_increments)
            }
            _ => false,
        }
    }

    /// Whether a causal context affects the operation. It limits a removal to the observed items,
    /// and orders a register assignment after the observed ones.
    #[must_use]
    pub fn uses_context(&self) -> bool {
        match self {
            Operation::Assign(_) => true,
            Operation::Update { update, remove } => {
                !remove.is_empty() || update.values().any(Operation::uses_context)
            }
            _ => self.removes(),
        }
    }

    /// Whether the operation removes anything.
    pub(crate) fn removes(&self) -> bool {
        match self {
            Operation::Increment(_)
            | Operation::BoundedIncrement { .. }
            | Operation::Assign(_)
            | Operation::Redis(_)
            | Operation::Flag(true) => false,
            Operation::Change { remove, .. } => !remove.is_empty(),
            Operation::Update { update, remove } => {
                !remove.is_empty() || update.values().any(Operation::removes)
            }
            Operation::Flag(false) | Operation::Delete => true,
        }
    }

    /// Whether the operation adds to a counter.
    #[must_use]
    pub fn counts(&self) -> bool {
        match self {
            Operation::Increment(_) | Operation::BoundedIncrement { .. } => true,
            Operation::Update { update, .. } => update.values().any(Operation::counts),
            Operation::Redis(command) => command.counts(),
            _ => false,
        }
    }

    /// Whether the operation sets the text of a register. Such a write stores the time, because the
    /// last writer wins.
    #[must_use]
    pub fn assigns(&self) -> bool {
        match self {
            Operation::Assign(_) | Operation::Redis(_) => true,
            Operation::Update { update, .. } => update.values().any(Operation::assigns),
            _ => false,
        }
    }

    /// Whether the operation adds data.
    #[must_use]
    pub fn adds(&self) -> bool {
        match self {
            Operation::Delete | Operation::Flag(false) => false,
            Operation::Redis(command) => command.adds(),
            Operation::Change { add, .. } => !add.is_empty(),
            Operation::Update { update, .. } => !update.is_empty(),
            Operation::Increment(_)
            | Operation::BoundedIncrement { .. }
            | Operation::Assign(_)
            | Operation::Flag(true) => true,
        }
    }

    /// Whether the operation exists for values of this kind. The fields of a map are not checked.
    pub(crate) fn is_for(&self, kind: Kind) -> bool {
        match (kind, self) {
            (_, Operation::Delete)
            | (Kind::Counter, Operation::Increment(_) | Operation::BoundedIncrement { .. })
            | (Kind::Set, Operation::Change { .. })
            | (Kind::Map, Operation::Update { .. }) => true,
            // Here, `remove` names fields.
            (Kind::Map, Operation::Change { add, .. }) => add.is_empty(),
            _ => false,
        }
    }

    /// The number of elements and fields that the operation names.
    #[must_use]
    pub fn named(&self) -> usize {
        match self {
            Operation::Change { add, remove } => add.len() + remove.len(),
            Operation::Update { update, remove } => {
                let within: usize = update.values().map(Operation::named).sum();
                update.len() + remove.len() + within
            }
            Operation::Redis(command) => command.arguments().len().max(1),
            _ => 0,
        }
    }

    /// Encodes the operation.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encoded(FORMAT, |out| self.put(out))
    }

    /// Decodes an operation.
    ///
    /// # Errors
    /// If the bytes are not the output of [`Operation::encode`], if maps are nested more than
    /// [`DEPTH_MAX`] deep, or if the operation names more than [`NAMED_MAX`] elements and fields.
    /// The numbers are checked before the elements are read, so that a rejection costs little.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut room = NAMED_MAX;
        decoded(FORMAT, bytes, |reader| {
            Operation::read(reader, 0, &mut room)
        })
    }

    fn put(&self, out: &mut BytesMut) {
        match self {
            Operation::Increment(by) => {
                out.put_u8(INCREMENT);
                put_signed(out, *by);
            }
            Operation::BoundedIncrement { by, bound } => {
                let (code, limit) = match bound {
                    Bound::Min(min) => (INCREMENT_WITH_MIN, min),
                    Bound::Max(max) => (INCREMENT_WITH_MAX, max),
                };
                out.put_u8(code);
                put_signed(out, *by);
                put_signed(out, *limit);
            }
            Operation::Change { add, remove } => {
                out.put_u8(CHANGE);
                for texts in [add, remove] {
                    put_varint(out, texts.len() as u64);
                    texts.iter().for_each(|text| put_text(out, text));
                }
            }
            Operation::Update { update, remove } => {
                out.put_u8(UPDATE);
                put_varint(out, update.len() as u64);
                for (field, operation) in update {
                    put_field(out, field);
                    operation.put(out);
                }
                put_varint(out, remove.len() as u64);
                remove.iter().for_each(|field| put_field(out, field));
            }
            Operation::Assign(text) => {
                out.put_u8(ASSIGN);
                put_text(out, text);
            }
            Operation::Flag(true) => out.put_u8(SET),
            Operation::Flag(false) => out.put_u8(CLEAR),
            Operation::Delete => out.put_u8(DELETE),
            Operation::Redis(command) => {
                out.put_u8(REDIS);
                command.encode(out);
            }
        }
    }

    /// `room` is how many more elements and fields the operation may name.
    fn read(reader: &mut Reader<'_>, depth: usize, room: &mut usize) -> Result<Self, DecodeError> {
        Ok(match reader.byte()? {
            INCREMENT => Operation::Increment(signed(reader)?),
            INCREMENT_WITH_MIN => Operation::BoundedIncrement {
                by: signed(reader)?,
                bound: Bound::Min(signed(reader)?),
            },
            INCREMENT_WITH_MAX => Operation::BoundedIncrement {
                by: signed(reader)?,
                bound: Bound::Max(signed(reader)?),
            },
            CHANGE => Operation::Change {
                add: texts(reader, room)?,
                remove: texts(reader, room)?,
            },
            UPDATE => {
                if depth > DEPTH_MAX {
                    return Err(DecodeError::NotCanonical("map nesting too deep"));
                }
                let mut update = BTreeMap::new();
                for _ in 0..named(reader, 4, room)? {
                    let field = read_field(reader)?;
                    if update
                        .last_key_value()
                        .is_some_and(|(last, _)| *last >= field)
                    {
                        return Err(DecodeError::NotCanonical("fields out of order"));
                    }
                    update.insert(field, Operation::read(reader, depth + 1, room)?);
                }
                let count = named(reader, 3, room)?;
                let remove = (0..count).map(|_| read_field(reader));
                let remove = remove.collect::<Result<_, _>>()?;
                Operation::Update { update, remove }
            }
            ASSIGN => Operation::Assign(text(reader)?.to_owned()),
            SET => Operation::Flag(true),
            CLEAR => Operation::Flag(false),
            DELETE => Operation::Delete,
            REDIS if depth == 0 => {
                Operation::Redis(KeyCommand::decode(rest(reader)?, *room).map_err(malformed)?)
            }
            _ => return Err(DecodeError::NotCanonical("unknown operation type")),
        })
    }
}

/// Reads the number of elements or fields that follow, each of at least `each` bytes, and subtracts
/// it from `room`.
fn named(reader: &mut Reader<'_>, each: usize, room: &mut usize) -> Result<usize, DecodeError> {
    let count = reader.count(each)?;
    *room = room
        .checked_sub(count)
        .ok_or(DecodeError::NotCanonical(NAMES_TOO_MANY))?;
    Ok(count)
}

fn texts(reader: &mut Reader<'_>, room: &mut usize) -> Result<Vec<String>, DecodeError> {
    let count = named(reader, 1, room)?;
    let texts = (0..count).map(|_| Ok(text(reader)?.to_owned()));
    texts.collect()
}

pub(crate) fn put_field(out: &mut BytesMut, field: &Field) {
    out.put_u8(field.kind().code());
    put_text(out, field.name());
}

pub(crate) fn read_field(reader: &mut Reader<'_>) -> Result<Field, DecodeError> {
    let kind = Kind::of_code(reader.byte()?);
    let kind = kind.ok_or(DecodeError::NotCanonical("unknown field kind"))?;
    let name = text(reader)?;
    Field::new(name, kind).map_err(|_| DecodeError::NotCanonical("field name empty or too long"))
}
