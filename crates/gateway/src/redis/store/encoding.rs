//! Encodes Redis keys and commands for store requests, and checks their size limits.

use std::sync::LazyLock;

use bytes::Bytes;
use quorate_crdt::redis::to_text;
use quorate_crdt::{NAMED_MAX, Operation};
use quorate_protocol::KEY_BYTES_MAX;
use quorate_redis::{Error, KeyCommand, Reply};

/// A command that changes nothing.
pub(crate) static EXISTS: LazyLock<KeyCommand> =
    LazyLock::new(|| KeyCommand::parse("EXISTS").expect("the table has this command"));

/// Counts the commands of a request, which must stay within the limits of the store.
#[derive(Clone, Copy, Default)]
pub(crate) struct RequestSize {
    named: usize,
    bytes: usize,
}

impl RequestSize {
    /// Adds a command.
    ///
    /// # Errors
    /// If the request would be too large. `bytes_max` is the limit of a value.
    pub(crate) fn add(&mut self, command: &KeyCommand, bytes_max: usize) -> Result<(), Error> {
        let named = self.named + command.arguments().len().max(1);
        // An operation has two bytes more than its command.
        let bytes = self.bytes + 2 + command.encoded_len();
        let (size, unit, limit) = if named > NAMED_MAX {
            (named, "arguments", NAMED_MAX)
        } else {
            (bytes, "bytes", bytes_max)
        };
        if size > limit {
            let why = format!("request too large: {size} {unit} for one key (limit {limit})");
            return Err(Error::TooLarge(why.into()));
        }
        *self = RequestSize { named, bytes };
        Ok(())
    }
}

/// Checks that the name of a key in the store is not too long.
pub(crate) fn check_key(key: &[u8]) -> Result<(), Error> {
    let (size, half) = (key.len(), KEY_BYTES_MAX / 2 - 1);
    if size <= half || (size <= KEY_BYTES_MAX && to_text(key).len() <= KEY_BYTES_MAX) {
        return Ok(());
    }
    let why = format!(
        "key too long: {size} bytes (limit {KEY_BYTES_MAX}, or {half} for non-UTF-8 or \
         \\x-prefixed keys)"
    );
    Err(Error::TooLarge(why.into()))
}

/// The name under which the store has a key.
pub(crate) fn name_of(key: &[u8]) -> Result<String, Error> {
    check_key(key).map(|()| to_text(key))
}

pub(super) fn encoded<'a>(commands: impl IntoIterator<Item = &'a KeyCommand>) -> Vec<Bytes> {
    let operations = commands.into_iter().cloned().map(Operation::Redis);
    operations.map(|operation| operation.encode()).collect()
}

pub(crate) fn decoded(replies: &Bytes) -> Result<Vec<Reply>, Error> {
    let unreadable = |why| Error::Unconfirmed(format!("failed to decode replies: {why}").into());
    Reply::decode(replies).map_err(unreadable)
}
