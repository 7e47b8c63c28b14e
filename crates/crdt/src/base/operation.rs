//! The update operations that clients send for counters, sets and maps, and their encoding.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use quorate_causal::{DecodeError, Reader, put_varint};
use quorate_redis::KeyCommand;

use crate::base::field::{Field, Kind};
use crate::base::wire::{
    convert_redis_error, decode_versioned, encode_versioned, put_i64, put_text, read_i64,
    read_remaining, read_text,
};

/// The maximum nesting depth of maps.
pub const DEPTH_MAX: usize = 8;

/// The maximum number of elements and fields in one operation, across all nesting levels. It is
/// twice the item limit of a value, so that one operation can replace an entire value. Without this
/// limit, an operation could list millions of elements and block the node for a second.
pub const NAMED_MAX: usize = 20_000;

/// The error message for an operation that exceeds [`NAMED_MAX`].
pub(crate) const NAMES_TOO_MANY: &str =
    "too many elements and fields (limit 20000); split the operation";

/// An operation on a CRDT. Additions need no context.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Operation {
    /// Adds a number to a counter. A negative number decrements it.
    Increment(i64),
    /// Adds a number to a counter, unless the result would be out of bounds. Useful for stock
    /// reservations and request quotas.
    BoundedIncrement {
        /// The number to add.
        by: i64,
        /// The bound of the result.
        bound: Bound,
    },
    /// Adds elements to a set, and removes others. A concurrent addition wins over a removal.
    ///
    /// On a map, `remove` names fields.
    Change {
        /// Elements to add.
        add: Vec<String>,
        /// Elements to remove. Only additions that the client has observed are removed.
        remove: Vec<String>,
    },
    /// Updates some fields of a map, and removes others with their observed contents.
    Update {
        /// The operation for each changed field.
        update: BTreeMap<Field, Operation>,
        /// Fields to remove. Only contents that the client has observed are removed.
        remove: Vec<Field>,
    },
    /// Assigns a string to a register in a map.
    Assign(String),
    /// Enables or disables a flag in a map. Disabling only cancels enables that the client has
    /// observed.
    Flag(bool),
    /// Removes all contents of a key that the client has observed.
    Delete,
    /// Runs a Redis command on a value of kind `redis`.
    Redis(KeyCommand),
}

/// An inclusive bound on a counter's value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bound {
    /// The lower bound.
    Min(i64),
    /// The upper bound.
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
    /// Whether the coordinator must perform a quorum read before this operation. Bounded increments
    /// need such a read, as do removals without a causal context.
    #[must_use]
    pub fn needs_read(&self, has_context: bool) -> bool {
        self.is_bounded() || (!has_context && self.removes())
    }

    /// Whether the operation contains a bounded increment.
    #[must_use]
    pub fn is_bounded(&self) -> bool {
        match self {
            Operation::BoundedIncrement { .. } => true,
            Operation::Update { update, .. } => update.values().any(Operation::is_bounded),
            _ => false,
        }
    }

    /// Whether concurrent writes with this operation must exclude each other, because its outcome
    /// decides something between them.
    #[must_use]
    pub fn is_exclusive(&self) -> bool {
        match self {
            Operation::Redis(command) => command.is_exclusive(),
            other => other.is_bounded(),
        }
    }

    /// Whether the effect and the response are independent of the current value, so that a stale
    /// replica can execute the operation.
    #[must_use]
    pub fn is_blind(&self) -> bool {
        match self {
            Operation::Redis(command) => command.is_blind(),
            _ => true,
        }
    }

    /// Returns the name of the bucket kind that a Redis command requires. `None` for other
    /// operations.
    #[must_use]
    pub fn required_bucket_kind(&self) -> Option<&'static str> {
        matches!(self, Operation::Redis(_)).then_some("redis")
    }

    /// Returns the Redis command, if the operation is one.
    #[must_use]
    pub fn into_command(self) -> Option<KeyCommand> {
        match self {
            Operation::Redis(command) => Some(command),
            _ => None,
        }
    }

    /// If the operation is a `WATCH` condition, returns the bucket generation in which the client
    /// watched the key.
    #[must_use]
    pub fn watched_generation(&self) -> Option<u32> {
        match self {
            Operation::Redis(command) => command.expected_generation(),
            _ => None,
        }
    }

    /// Whether an encoded operation restores a Redis value from a backup or an import.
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

    /// Whether the operation increments a counter.
    #[must_use]
    pub fn increments_counter(&self) -> bool {
        match self {
            Operation::Increment(_) | Operation::BoundedIncrement { .. } => true,
            Operation::Update { update, .. } => update.values().any(Operation::increments_counter),
            Operation::Redis(command) => command.increments_counter(),
            _ => false,
        }
    }

    /// Whether the operation assigns a register, and therefore stores a last-writer-wins timestamp.
    #[must_use]
    pub fn assigns_register(&self) -> bool {
        match self {
            Operation::Assign(_) | Operation::Redis(_) => true,
            Operation::Update { update, .. } => update.values().any(Operation::assigns_register),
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

    /// Whether the operation is valid for values of this kind. Nested map fields are not checked.
    pub(crate) fn applies_to(&self, kind: Kind) -> bool {
        match (kind, self) {
            (_, Operation::Delete)
            | (Kind::Counter, Operation::Increment(_) | Operation::BoundedIncrement { .. })
            | (Kind::Set, Operation::Change { .. })
            | (Kind::Map, Operation::Update { .. }) => true,
            // On a map, `Change` is valid only for removing fields.
            (Kind::Map, Operation::Change { add, .. }) => add.is_empty(),
            _ => false,
        }
    }

    /// Returns the number of elements and fields in the operation, at all nesting levels.
    #[must_use]
    pub fn item_count(&self) -> usize {
        match self {
            Operation::Change { add, remove } => add.len() + remove.len(),
            Operation::Update { update, remove } => {
                let nested: usize = update.values().map(Operation::item_count).sum();
                update.len() + remove.len() + nested
            }
            Operation::Redis(command) => command.arguments().len().max(1),
            _ => 0,
        }
    }

    /// Encodes the operation.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encode_versioned(FORMAT, |out| self.put(out))
    }

    /// Decodes an operation.
    ///
    /// # Errors
    /// If the bytes are not the output of [`Operation::encode`], if maps are nested more than
    /// [`DEPTH_MAX`] deep, or if the operation names more than [`NAMED_MAX`] elements and fields.
    /// Counts are checked before the elements are decoded, so a rejection is cheap.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut remaining = NAMED_MAX;
        decode_versioned(FORMAT, bytes, |reader| {
            Operation::read(reader, 0, &mut remaining)
        })
    }

    fn put(&self, out: &mut BytesMut) {
        match self {
            Operation::Increment(by) => {
                out.put_u8(INCREMENT);
                put_i64(out, *by);
            }
            Operation::BoundedIncrement { by, bound } => {
                let (code, limit) = match bound {
                    Bound::Min(min) => (INCREMENT_WITH_MIN, min),
                    Bound::Max(max) => (INCREMENT_WITH_MAX, max),
                };
                out.put_u8(code);
                put_i64(out, *by);
                put_i64(out, *limit);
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

    /// Decodes one operation. `remaining` is how many more elements and fields [`NAMED_MAX`]
    /// allows.
    fn read(
        reader: &mut Reader<'_>,
        depth: usize,
        remaining: &mut usize,
    ) -> Result<Self, DecodeError> {
        Ok(match reader.byte()? {
            INCREMENT => Operation::Increment(read_i64(reader)?),
            INCREMENT_WITH_MIN => Operation::BoundedIncrement {
                by: read_i64(reader)?,
                bound: Bound::Min(read_i64(reader)?),
            },
            INCREMENT_WITH_MAX => Operation::BoundedIncrement {
                by: read_i64(reader)?,
                bound: Bound::Max(read_i64(reader)?),
            },
            CHANGE => Operation::Change {
                add: read_texts(reader, remaining)?,
                remove: read_texts(reader, remaining)?,
            },
            UPDATE => {
                if depth > DEPTH_MAX {
                    return Err(DecodeError::NotCanonical("map nesting too deep"));
                }
                let mut update = BTreeMap::new();
                for _ in 0..read_count(reader, 4, remaining)? {
                    let field = read_field(reader)?;
                    if update
                        .last_key_value()
                        .is_some_and(|(last, _)| *last >= field)
                    {
                        return Err(DecodeError::NotCanonical("fields out of order"));
                    }
                    update.insert(field, Operation::read(reader, depth + 1, remaining)?);
                }
                let count = read_count(reader, 3, remaining)?;
                let remove = (0..count)
                    .map(|_| read_field(reader))
                    .collect::<Result<_, _>>()?;
                Operation::Update { update, remove }
            }
            ASSIGN => Operation::Assign(read_text(reader)?.to_owned()),
            SET => Operation::Flag(true),
            CLEAR => Operation::Flag(false),
            DELETE => Operation::Delete,
            REDIS if depth == 0 => Operation::Redis(
                KeyCommand::decode(read_remaining(reader)?, *remaining)
                    .map_err(convert_redis_error)?,
            ),
            _ => return Err(DecodeError::NotCanonical("unknown operation type")),
        })
    }
}

/// Reads a list length, and deducts it from `remaining`, the number of elements and fields still
/// allowed. Each list entry takes at least `entry_bytes_min` bytes.
fn read_count(
    reader: &mut Reader<'_>,
    entry_bytes_min: usize,
    remaining: &mut usize,
) -> Result<usize, DecodeError> {
    let count = reader.count(entry_bytes_min)?;
    *remaining = remaining
        .checked_sub(count)
        .ok_or(DecodeError::NotCanonical(NAMES_TOO_MANY))?;
    Ok(count)
}

fn read_texts(reader: &mut Reader<'_>, remaining: &mut usize) -> Result<Vec<String>, DecodeError> {
    let count = read_count(reader, 1, remaining)?;
    (0..count)
        .map(|_| Ok(read_text(reader)?.to_owned()))
        .collect()
}

pub(crate) fn put_field(out: &mut BytesMut, field: &Field) {
    out.put_u8(field.kind().code());
    put_text(out, field.name());
}

pub(crate) fn read_field(reader: &mut Reader<'_>) -> Result<Field, DecodeError> {
    let kind =
        Kind::from_code(reader.byte()?).ok_or(DecodeError::NotCanonical("unknown field kind"))?;
    let name = read_text(reader)?;
    Field::new(name, kind).map_err(|_| DecodeError::NotCanonical("field name empty or too long"))
}
