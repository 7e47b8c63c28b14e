//! Encodes Redis keys and commands for store requests, and checks their size limits.

use std::sync::LazyLock;

use bytes::Bytes;
use quorate_crdt::redis::to_text;
use quorate_crdt::{NAMED_MAX, Operation};
use quorate_protocol::KEY_BYTES_MAX;
use quorate_redis::{Error, KeyCommand, Reply};

/// The `EXISTS` command, which also serves as a no-op.
pub(crate) static EXISTS: LazyLock<KeyCommand> =
    LazyLock::new(|| KeyCommand::parse("EXISTS").expect("the table has this command"));

/// Tracks the size of a request's commands against the store's limits.
#[derive(Clone, Copy, Default)]
pub(crate) struct RequestSize {
    named: usize,
    bytes: usize,
}

impl RequestSize {
    /// Adds a command.
    ///
    /// # Errors
    /// If the request would be too large. `bytes_max` is the value size limit.
    pub(crate) fn add(&mut self, command: &KeyCommand, bytes_max: usize) -> Result<(), Error> {
        let named = self.named + command.arguments().len().max(1);
        // Encoding a command as an operation adds two bytes.
        let bytes = self.bytes + 2 + command.encoded_len();
        let (size, unit, limit) = if named > NAMED_MAX {
            (named, "arguments", NAMED_MAX)
        } else {
            (bytes, "bytes", bytes_max)
        };
        if size > limit {
            let message = format!("request too large: {size} {unit} for one key (limit {limit})");
            return Err(Error::TooLarge(message.into()));
        }
        *self = RequestSize { named, bytes };
        Ok(())
    }
}

/// Checks that a key is within the store's length limit after escaping.
pub(crate) fn check_key(key: &[u8]) -> Result<(), Error> {
    let size = key.len();
    let half = KEY_BYTES_MAX / 2 - 1;
    if size <= half || (size <= KEY_BYTES_MAX && to_text(key).len() <= KEY_BYTES_MAX) {
        return Ok(());
    }
    let message = format!(
        "key too long: {size} bytes (limit {KEY_BYTES_MAX}, or {half} for non-UTF-8 or \
         \\x-prefixed keys)"
    );
    Err(Error::TooLarge(message.into()))
}

/// Converts a Redis key to its key in the store.
pub(crate) fn to_store_key(key: &[u8]) -> Result<String, Error> {
    check_key(key).map(|()| to_text(key))
}

pub(super) fn encode_commands<'a>(
    commands: impl IntoIterator<Item = &'a KeyCommand>,
) -> Vec<Bytes> {
    commands
        .into_iter()
        .map(|command| Operation::Redis(command.clone()).encode())
        .collect()
}

pub(crate) fn decode_replies(replies: &Bytes) -> Result<Vec<Reply>, Error> {
    Reply::decode(replies)
        .map_err(|error| Error::Unconfirmed(format!("failed to decode replies: {error}").into()))
}
