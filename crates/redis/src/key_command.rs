//! A single-key command, as the frontend ships it to a replica.

use bytes::{Bytes, BytesMut};

use crate::commands::keys::{IF_VERSION, RESTORE, RESTORE_MORE, VERSION};
use crate::commands::sorted_sets::add_options;
use crate::commands::{hashes, lists, sets, sorted_sets};
use crate::table::OnValue;
use crate::{Command, Effect, ExecutionMode, RedisValue, ReplyAggregation, number};

/// A command on one key, as the frontend sends it to a replica: its table row and its arguments
/// without the key. The arguments are validated when it runs.
#[derive(Clone, Debug)]
pub struct KeyCommand {
    command: &'static Command,
    arguments: Vec<Bytes>,
    seed: u64,
    is_in_transaction: bool,
}

impl PartialEq for KeyCommand {
    fn eq(&self, other: &Self) -> bool {
        self.command.name == other.command.name
            && self.arguments == other.arguments
            && self.seed == other.seed
            && self.is_in_transaction == other.is_in_transaction
    }
}

impl Eq for KeyCommand {}

/// Whether an `EXPIRE` has a positive time, and no condition.
fn is_plain_expiry(arguments: &[Bytes]) -> bool {
    matches!(arguments, [time] if number(time) > Some(0))
}

/// Whether any of the options has one of these names, ignoring case.
fn has_option<'a>(mut options: impl Iterator<Item = &'a Bytes>, names: &[&str]) -> bool {
    options.any(|option| {
        names
            .iter()
            .any(|name| option.eq_ignore_ascii_case(name.as_bytes()))
    })
}

impl KeyCommand {
    pub(crate) fn from_row(command: &'static Command, arguments: Vec<Bytes>) -> KeyCommand {
        KeyCommand {
            command,
            arguments,
            seed: 0,
            is_in_transaction: false,
        }
    }

    /// Looks up a single-key command. `None` if the name is unknown or the argument count is wrong.
    pub(crate) fn new(name: &[u8], arguments: Vec<Bytes>) -> Option<KeyCommand> {
        let internal = [&RESTORE, &RESTORE_MORE, &VERSION, &IF_VERSION]
            .into_iter()
            .find(|command| command.name.as_bytes() == name);
        let command = internal.or_else(|| Command::find_by_name(name))?;
        let fits = match command.run {
            ExecutionMode::OneKey(_) => command.allows(arguments.len() + 2),
            ExecutionMode::EachKey(_, join) => {
                arguments.len() == usize::from(join == ReplyAggregation::Pairs)
            }
            _ => false,
        };
        fits.then(|| KeyCommand::from_row(command, arguments))
    }

    /// Parses a space-separated command without its key, such as `EXPIRE 60 NX`. `None` if there is
    /// no such single-key command.
    #[must_use]
    pub fn parse(line: &str) -> Option<KeyCommand> {
        let mut argv = line.split(' ').map(str::as_bytes);
        let name = argv.next()?;
        KeyCommand::new(name, argv.map(Bytes::copy_from_slice).collect())
    }

    /// Creates a command that replaces the whole value, for example from a backup. Clients and
    /// scripts cannot send it, because it is not in the command table.
    #[must_use]
    pub fn restore(value: &RedisValue) -> KeyCommand {
        let mut encoded = BytesMut::new();
        value.encode(&mut encoded);
        KeyCommand::from_row(&RESTORE, vec![encoded.freeze()])
    }

    /// Adds the next part of a collection that is too large for one [`KeyCommand::restore`].
    #[must_use]
    pub fn restore_more(part: &RedisValue) -> KeyCommand {
        KeyCommand::from_row(&RESTORE_MORE, KeyCommand::restore(part).arguments)
    }

    /// Whether this is a restore command, which checks its own size limits.
    #[must_use]
    pub fn is_restore(&self) -> bool {
        [RESTORE.name, RESTORE_MORE.name].contains(&self.command.name)
    }

    /// Like [`KeyCommand::restore`], but also sets the expiry time. `None` means no TTL.
    pub(crate) fn restore_with_expiry(value: &RedisValue, end_ms: Option<u64>) -> KeyCommand {
        let end_ms = end_ms.map_or(-1, |ms| i64::try_from(ms).unwrap_or(i64::MAX));
        let mut command = KeyCommand::restore(value);
        command.arguments.push(end_ms.to_string().into());
        command
    }

    /// Creates a command that returns a key's version vector, which also covers its tombstones. It
    /// must be the only command for its key, in an unconditional write.
    #[must_use]
    pub fn version() -> KeyCommand {
        KeyCommand::from_row(&VERSION, Vec::new())
    }

    /// Creates a guard that rejects the write if the key may have changed since
    /// [`KeyCommand::version`] returned `version`, `age_ms` milliseconds ago. An empty version
    /// represents an empty record.
    ///
    /// The guard also rejects the write if this `generation` of the bucket was dropped, as by
    /// `FLUSHDB`. A drop leaves no tombstones, so the version alone cannot detect it.
    #[must_use]
    pub fn if_version(version: Bytes, age_ms: u64, generation: u32) -> KeyCommand {
        let age_ms = age_ms.to_string().into();
        let generation = generation.to_string().into();
        KeyCommand::from_row(&IF_VERSION, vec![version, age_ms, generation])
    }

    /// Returns the bucket generation that was passed to [`KeyCommand::if_version`]. `None` for
    /// other commands.
    #[must_use]
    pub fn expected_generation(&self) -> Option<u32> {
        (self.command.name == IF_VERSION.name).then(|| {
            let generation = number(&self.arguments[2]).and_then(|n| u32::try_from(n).ok());
            generation.unwrap_or(0)
        })
    }

    /// Returns the version and age that were passed to [`KeyCommand::if_version`]. `None` for other
    /// commands.
    #[must_use]
    pub fn expected_version(&self) -> Option<(&Bytes, u64)> {
        (self.command.name == IF_VERSION.name).then(|| {
            let age_ms = number(&self.arguments[1]).map_or(u64::MAX, i64::unsigned_abs);
            (&self.arguments[0], age_ms)
        })
    }

    /// Sets whether the command belongs to a transaction. The replica then runs all commands for
    /// its key with [`ValueBuffer::run_all`](crate::ValueBuffer::run_all), so a limit rejects the
    /// whole write.
    #[must_use]
    pub fn in_transaction(self, is_in_transaction: bool) -> KeyCommand {
        KeyCommand {
            is_in_transaction,
            ..self
        }
    }

    /// Whether the command belongs to a transaction. See [`KeyCommand::in_transaction`].
    #[must_use]
    pub fn is_in_transaction(&self) -> bool {
        self.is_in_transaction
    }

    /// Returns how many bytes the command may allocate beyond its own size: the offset of a
    /// `SETRANGE`. Returns 0 if the command will be rejected for exceeding `bytes_max`.
    #[must_use]
    pub fn padding_bytes(&self, bytes_max: usize) -> usize {
        if self.command.name != "setrange" {
            return 0;
        }
        let offset = self
            .arguments
            .first()
            .and_then(|argument| usize::try_from(number(argument)?).ok());
        offset.filter(|bytes| *bytes < bytes_max).unwrap_or(0)
    }

    /// Sets the seed of a randomized command, and has no effect on other commands. The same seed
    /// and value produce the same result, which is necessary because a script's commands run twice.
    #[must_use]
    pub fn with_seed(self, seed: u64) -> KeyCommand {
        let seed = if self.command.is_random { seed } else { 0 };
        KeyCommand { seed, ..self }
    }

    pub(crate) fn seed(&self) -> u64 {
        self.seed
    }

    /// Returns the command's row in the command table.
    #[must_use]
    pub fn command(&self) -> &'static Command {
        self.command
    }

    /// Returns the arguments, excluding the key.
    #[must_use]
    pub fn arguments(&self) -> &[Bytes] {
        &self.arguments
    }

    pub(crate) fn function(&self) -> OnValue {
        match self.command.run {
            ExecutionMode::OneKey(function) | ExecutionMode::EachKey(function, _) => function,
            _ => unreachable!("it was made from a command on keys"),
        }
    }

    /// Whether the command is read-only.
    #[must_use]
    pub fn only_reads(&self) -> bool {
        !self.command.writes()
    }

    /// Returns the names of the fields or elements that the command reads. `None` if it needs the
    /// whole value.
    #[must_use]
    pub fn referenced_names(&self) -> Option<&[Bytes]> {
        matches!(self.command.effect, Effect::ReadsNamed).then_some(&self.arguments)
    }

    /// Whether the command applies only to hashes, sets, sorted sets or lists.
    #[must_use]
    pub fn is_for_collections(&self) -> bool {
        let groups = [hashes::ROWS, sets::ROWS, sorted_sets::ROWS, lists::ROWS];
        groups
            .into_iter()
            .flatten()
            .any(|row| row.name == self.command.name)
    }

    /// Whether the command may add data.
    #[must_use]
    pub fn adds(&self) -> bool {
        self.command.writes() && !matches!(self.command.effect, Effect::Removes)
    }

    /// Whether the command may increment a number.
    #[must_use]
    pub fn increments_counter(&self) -> bool {
        matches!(self.command.effect, Effect::Counts)
    }

    /// Whether the reply decides something between concurrent clients, such as who gets a lock, a
    /// number or an element. Two such commands must not both succeed on the same old value.
    #[must_use]
    pub fn is_exclusive(&self) -> bool {
        match self.command.name {
            "setnx" | "hsetnx" | "getset" | "getdel" => true,
            "lpop" | "rpop" | "spop" | "zpopmin" | "zpopmax" => true,
            "set" => has_option(self.arguments.iter().skip(1), &["nx", "get"]),
            "zadd" => has_option(add_options(&self.arguments), &["nx", "gt", "lt", "incr"]),
            _ => self.increments_counter(),
        }
    }

    /// Whether any of these commands needs the key's current value. Conditional commands, removals
    /// and reads need it. Increments and additions can be merged into the value later, although
    /// their replies then reflect only the known part of the value.
    pub fn any_needs_value<'a>(commands: impl IntoIterator<Item = &'a KeyCommand>) -> bool {
        let mut is_present = false;
        // Stop at a command that replaces the value, because the value is known from then on.
        for command in commands
            .into_iter()
            .take_while(|command| !command.is_blind())
        {
            let is_unconditional = match command.command.name {
                "hset" | "hmset" | "sadd" | "lpush" | "rpush" => true,
                "zadd" => !has_option(add_options(&command.arguments), &["nx", "xx", "gt", "lt"]),
                // Let an unconditional EXPIRE after an addition run without the full value.
                // Otherwise, a rate limiter could create its counter but fail to set the TTL.
                "expire" | "pexpire" | "expireat" | "pexpireat" => {
                    is_present && is_plain_expiry(&command.arguments)
                }
                _ => command.increments_counter(),
            };
            if !is_unconditional {
                return true;
            }
            is_present = true;
        }
        false
    }

    /// Whether the effect and the reply are independent of the key's current value.
    #[must_use]
    pub fn is_blind(&self) -> bool {
        matches!(self.command.effect, Effect::Replaces(is_blind) if is_blind(&self.arguments))
    }
}
