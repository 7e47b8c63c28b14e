//! A single-key command, as the frontend ships it to a replica.

use bytes::{Bytes, BytesMut};

use crate::commands::keys::{IF_VERSION, RESTORE, RESTORE_MORE, VERSION};
use crate::commands::sorted_sets::has_condition;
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
        (self.command.name, &self.arguments) == (other.command.name, &other.arguments)
            && (self.seed, self.is_in_transaction) == (other.seed, other.is_in_transaction)
    }
}

impl Eq for KeyCommand {}

/// Whether an `EXPIRE` has a positive time, and no condition.
fn is_plain_expiry(arguments: &[Bytes]) -> bool {
    matches!(arguments, [time] if number(time) > Some(0))
}

impl KeyCommand {
    pub(crate) fn of(command: &'static Command, arguments: Vec<Bytes>) -> KeyCommand {
        KeyCommand {
            command,
            arguments,
            seed: 0,
            is_in_transaction: false,
        }
    }

    /// `None` if no command on a key has this name and so many arguments.
    pub(crate) fn new(name: &[u8], arguments: Vec<Bytes>) -> Option<KeyCommand> {
        let mut internal = [&RESTORE, &RESTORE_MORE, &VERSION, &IF_VERSION].into_iter();
        let internal = internal.find(|command| command.name.as_bytes() == name);
        let command = internal.or_else(|| Command::named(name))?;
        let fits = match command.run {
            ExecutionMode::OneKey(_) => command.allows(arguments.len() + 2),
            ExecutionMode::EachKey(_, join) => {
                arguments.len() == usize::from(join == ReplyAggregation::Pairs)
            }
            _ => false,
        };
        fits.then(|| KeyCommand::of(command, arguments))
    }

    /// Reads a name and arguments with spaces between them, such as `EXPIRE 60 NX`. `None` if there
    /// is no such command on a key.
    #[must_use]
    pub fn parse(line: &str) -> Option<KeyCommand> {
        let mut argv = line.split(' ').map(str::as_bytes);
        let name = argv.next()?;
        KeyCommand::new(name, argv.map(Bytes::copy_from_slice).collect())
    }

    /// Replaces the whole value, for example by one from a backup. Clients and scripts cannot send
    /// this command, because it is not in the table.
    #[must_use]
    pub fn restore(value: &RedisValue) -> KeyCommand {
        let mut encoded = BytesMut::new();
        value.encode(&mut encoded);
        KeyCommand::of(&RESTORE, vec![encoded.freeze()])
    }

    /// Adds the next part of a collection that is too large for one [`KeyCommand::restore`].
    #[must_use]
    pub fn restore_more(part: &RedisValue) -> KeyCommand {
        KeyCommand::of(&RESTORE_MORE, KeyCommand::restore(part).arguments)
    }

    /// Whether this command restores a value or a part. It checks the size of its value itself.
    #[must_use]
    pub fn is_restore(&self) -> bool {
        [RESTORE.name, RESTORE_MORE.name].contains(&self.command.name)
    }

    /// Like [`KeyCommand::restore`], and the value gets this expiry time, or none at all.
    pub(crate) fn restore_until(value: &RedisValue, end_ms: Option<u64>) -> KeyCommand {
        let end_ms = end_ms.map_or(-1, |ms| i64::try_from(ms).unwrap_or(i64::MAX));
        let mut command = KeyCommand::restore(value);
        command.arguments.push(end_ms.to_string().into());
        command
    }

    /// Asks for the version vector of a key, which covers its tombstones. It must be the only
    /// command for its key, in a write without a condition.
    #[must_use]
    pub fn version() -> KeyCommand {
        KeyCommand::of(&VERSION, Vec::new())
    }

    /// Rejects its write if the key may have been written since [`KeyCommand::version`] returned
    /// this version, `age_ms` milliseconds ago. An empty version is that of an empty record.
    ///
    /// It also rejects the write if this `generation` of the bucket was dropped, as by `FLUSHDB`. A
    /// drop leaves no tombstones, so the version cannot show a value that it has removed.
    #[must_use]
    pub fn if_version(version: Bytes, age_ms: u64, generation: u32) -> KeyCommand {
        let [age_ms, generation] = [age_ms, generation.into()].map(|n| n.to_string().into());
        KeyCommand::of(&IF_VERSION, vec![version, age_ms, generation])
    }

    /// The generation in [`KeyCommand::if_version`], if this is such a command.
    #[must_use]
    pub fn expected_generation(&self) -> Option<u32> {
        (self.command.name == IF_VERSION.name).then(|| {
            let generation = number(&self.arguments[2]).and_then(|n| u32::try_from(n).ok());
            generation.unwrap_or(0)
        })
    }

    /// The version and its age in [`KeyCommand::if_version`], if this is such a command.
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

    /// See [`KeyCommand::in_transaction`].
    #[must_use]
    pub fn is_in_transaction(&self) -> bool {
        self.is_in_transaction
    }

    /// How many bytes the command may create beyond its own size: the offset of a `SETRANGE`. 0 if
    /// the command will be rejected, because a value may have only `bytes_max` bytes.
    #[must_use]
    pub fn padding_bytes(&self, bytes_max: usize) -> usize {
        let offset = self
            .arguments
            .first()
            .filter(|_| self.command.name == "setrange");
        let offset = offset.and_then(|argument| usize::try_from(number(argument)?).ok());
        offset.filter(|bytes| *bytes < bytes_max).unwrap_or(0)
    }

    /// Gives a command that chooses at random its seed. With the same seed and value, it chooses
    /// the same, because the commands of a script run twice. Other commands stay as they are.
    #[must_use]
    pub fn with_seed(self, seed: u64) -> KeyCommand {
        let seed = if self.command.is_random { seed } else { 0 };
        KeyCommand { seed, ..self }
    }

    pub(crate) fn seed(&self) -> u64 {
        self.seed
    }

    /// Its row of the table.
    #[must_use]
    pub fn command(&self) -> &'static Command {
        self.command
    }

    /// Its arguments, without the key.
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

    /// Whether the command never changes anything.
    #[must_use]
    pub fn only_reads(&self) -> bool {
        !self.command.writes()
    }

    /// The only fields or elements that the command needs of a value. `None` if it needs all.
    #[must_use]
    pub fn named_parts(&self) -> Option<&[Bytes]> {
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

    /// Whether the command may add to a number.
    #[must_use]
    pub fn counts(&self) -> bool {
        matches!(self.command.effect, Effect::Counts)
    }

    /// Whether these commands must know the present value of their key. Conditions, removals and
    /// reads must. Increments and additions need not, because they merge with the value later.
    /// Their replies count only the part of the value that is known.
    ///
    /// `is_present` says that the key is known to have a value, or a part of one.
    pub fn any_needs_value<'a>(
        commands: impl IntoIterator<Item = &'a KeyCommand>,
        mut is_present: bool,
    ) -> bool {
        // The value is known after a command that replaces it.
        for command in commands.into_iter().take_while(|one| !one.is_blind()) {
            let is_unconditional = match command.command.name {
                "hset" | "hmset" | "sadd" | "lpush" | "rpush" => true,
                "zadd" => !has_condition(&command.arguments),
                // Otherwise, the counter of a rate limiter would be created and never expire.
                "expire" | "pexpire" | "expireat" | "pexpireat" => {
                    is_present && is_plain_expiry(&command.arguments)
                }
                _ => command.counts(),
            };
            if !is_unconditional {
                return true;
            }
            is_present = true;
        }
        false
    }

    /// Whether the effect and the reply are the same whatever the key has.
    #[must_use]
    pub fn is_blind(&self) -> bool {
        matches!(self.command.effect, Effect::Replaces(is_blind) if is_blind(&self.arguments))
    }
}
