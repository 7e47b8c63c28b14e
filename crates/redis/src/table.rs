//! The command table: the name, arity, key positions and handler of each command.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use bytes::Bytes;

use crate::commands::{hashes, keys, lists, multi_key, server, sets, sorted_sets, strings};
use crate::{Arguments, Budget, Error, KeyCommand, Reply, ValueBuffer, rejected};

/// The rows of all commands that clients can send.
const ROWS: &[&[Command]] = &[
    strings::ROWS,
    hashes::ROWS,
    sets::ROWS,
    sorted_sets::ROWS,
    lists::ROWS,
    keys::ROWS,
    multi_key::ROWS,
    server::ROWS,
];

static BY_NAME: LazyLock<BTreeMap<&[u8], &Command>> = LazyLock::new(|| {
    Command::all()
        .map(|row| (row.name.as_bytes(), row))
        .collect()
});

/// An upper bound on the length of command names.
const NAME_BYTES_MAX: usize = 24;

/// A row of the command table.
#[derive(Debug)]
pub struct Command {
    /// The command name, in lowercase.
    pub name: &'static str,
    /// The number of arguments, including the name and the keys. A negative arity is a minimum.
    pub arity: i8,
    /// The command's data access mode.
    pub effect: Effect,
    /// The command's key layout and handler.
    pub run: ExecutionMode,
    /// Whether the command is randomized. See [`KeyCommand::with_seed`].
    pub is_random: bool,
}

/// A command's data access mode.
#[derive(Clone, Copy, Debug)]
pub enum Effect {
    /// Accesses no data.
    None,
    /// Reads only a string, the type, the expiry time, or the fields and elements named in the
    /// arguments.
    ReadsNamed,
    /// Reads an entire value, or many keys.
    Reads,
    /// Removes data or changes an expiry time, and is therefore allowed on a full disk.
    Removes,
    /// Adds data.
    Adds,
    /// May increment a number.
    Counts,
    /// Replaces the value. The function returns whether the write is blind with the given
    /// arguments, meaning that its effect and reply do not depend on the current value.
    Replaces(fn(&[Bytes]) -> bool),
}

/// The handler of a single-key command. The arguments exclude the key.
pub(crate) type OnValue = fn(&mut ValueBuffer, Arguments<'_>, &mut Budget) -> Result<Reply, Error>;

/// The reply of a multi-key command, and its writes, each with the index of its key.
pub type Outcome = (Reply, Vec<(usize, KeyCommand)>);

/// The handler of a multi-key command. The arguments include the keys.
type OnValues = fn(&[&ValueBuffer], &[Bytes], &mut Budget) -> Result<Outcome, Error>;

/// The key layout and handler of a command.
#[derive(Clone, Copy, Debug)]
pub enum ExecutionMode {
    /// The first argument is the key. The handler runs on its value.
    OneKey(OnValue),
    /// All arguments are keys, or key-value pairs. The handler runs on each key separately.
    EachKey(OnValue, ReplyAggregation),
    /// The handler needs the values of all keys at once, which the frontend reads.
    MultiKey(OnValues, KeyScope),
    /// The handler needs only the arguments.
    Keyless(fn(Arguments<'_>, &mut Budget) -> Result<Reply, Error>),
    /// The frontend executes the command, because it needs the connection, the clock, or many keys.
    Frontend(FrontendCommand),
}

/// The hash tag restriction on a multi-key command's keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyScope {
    /// All arguments are keys, which may have different [hash tags](crate::hash_tag_of).
    AnyHashTags,
    /// All arguments are keys with the same hash tag.
    OneHashTag,
    /// The arguments are key-value pairs, and all keys have the same hash tag.
    PairsOfOneHashTag,
}

/// How per-key replies are combined into one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplyAggregation {
    /// The integer replies are summed.
    Sum,
    /// The replies form an array, with nil for keys of the wrong type.
    List,
    /// The arguments are pairs, and the reply is `OK`.
    Pairs,
}

/// A command that the frontend executes. Most variants are named after their command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[expect(missing_docs, reason = "the names are those of the commands")]
pub enum FrontendCommand {
    Auth,
    Client,
    DbSize,
    Discard,
    Eval,
    EvalSha,
    Exec,
    FlushAll,
    FlushDb,
    Hello,
    Info,
    Keys,
    Multi,
    Ping,
    Publish,
    PubSub,
    Quit,
    Reset,
    Scan,
    Script,
    Select,
    /// `SUBSCRIBE`, `UNSUBSCRIBE`, and their forms for patterns.
    Subscribe,
    Time,
    Unwatch,
    Wait,
    Watch,
}

/// Creates a row of the command table.
pub(crate) const fn row(
    name: &'static str,
    arity: i8,
    effect: Effect,
    run: ExecutionMode,
) -> Command {
    Command {
        name,
        arity,
        effect,
        run,
        is_random: false,
    }
}

/// Calls `find` with the lowercased name. Returns `None` if the name is too long for any command.
pub(crate) fn with_lowercase_name<T>(
    name: &[u8],
    find: impl FnOnce(&[u8]) -> Option<T>,
) -> Option<T> {
    let mut buffer = [0; NAME_BYTES_MAX];
    let lower = buffer.get_mut(..name.len())?;
    lower.copy_from_slice(name);
    lower.make_ascii_lowercase();
    find(lower)
}

impl Command {
    /// Marks the command as randomized.
    pub(crate) const fn random(self) -> Command {
        Command {
            is_random: true,
            ..self
        }
    }

    /// All commands that clients can send.
    pub fn all() -> impl Iterator<Item = &'static Command> {
        ROWS.iter().copied().flatten()
    }

    /// Looks up a command by name, ignoring case.
    #[must_use]
    pub fn find_by_name(name: &[u8]) -> Option<&'static Command> {
        with_lowercase_name(name, |name| BY_NAME.get(name).copied())
    }

    /// Returns the metrics label of a command: its name if Quorate or Redis knows it, and otherwise
    /// `unknown`. This prevents clients from creating arbitrary labels.
    #[must_use]
    pub fn label(name: &[u8]) -> &'static str {
        Command::find_by_name(name)
            .map(|command| command.name)
            .or_else(|| rejected::find(name).map(|(name, _)| name))
            .unwrap_or("unknown")
    }

    /// Looks up the command named by `argv[0]`, and checks its arity.
    ///
    /// # Errors
    /// If the command is unsupported, or has the wrong number of arguments.
    pub fn from_argv(argv: &[Bytes]) -> Result<&'static Command, Error> {
        let (name, arguments) = argv.split_first().ok_or(Error::SYNTAX)?;
        let command =
            Command::find_by_name(name).ok_or_else(|| rejected::error(name, arguments))?;
        let has_pairs = command.key_positions()[2] == 2;
        if command.allows(argv.len()) && !(has_pairs && arguments.len() % 2 == 1) {
            Ok(command)
        } else {
            Err(Error::wrong_arity(command.name))
        }
    }

    /// Whether the command accepts this number of arguments, including its name.
    pub(crate) fn allows(&self, argc: usize) -> bool {
        let arity = usize::from(self.arity.unsigned_abs());
        argc == arity || (self.arity < 0 && argc > arity)
    }

    /// Whether the command may change data.
    #[must_use]
    pub fn writes(&self) -> bool {
        !matches!(
            self.effect,
            Effect::None | Effect::ReadsNamed | Effect::Reads
        )
    }

    /// The positions of the first and the last key in `argv`, and the step between keys, as
    /// `COMMAND` shows them.
    pub(crate) fn key_positions(&self) -> [i64; 3] {
        match self.run {
            ExecutionMode::OneKey(_) => [1, 1, 1],
            ExecutionMode::EachKey(_, ReplyAggregation::Pairs)
            | ExecutionMode::MultiKey(_, KeyScope::PairsOfOneHashTag) => [1, -1, 2],
            ExecutionMode::MultiKey(..) if self.arity > 0 => [1, i64::from(self.arity) - 1, 1],
            ExecutionMode::EachKey(..)
            | ExecutionMode::MultiKey(..)
            | ExecutionMode::Frontend(FrontendCommand::Watch) => [1, -1, 1],
            ExecutionMode::Keyless(_) | ExecutionMode::Frontend(_) => [0, 0, 0],
        }
    }

    /// Returns the keys among the command's arguments. Scripts declare their keys differently.
    #[must_use]
    pub fn keys<'a>(&self, arguments: &'a [Bytes]) -> Vec<&'a Bytes> {
        let [_, last, step] = self.key_positions();
        let keys = arguments.iter().step_by(step.max(1) as usize);
        keys.take(usize::try_from(last).unwrap_or(usize::MAX))
            .collect()
    }

    /// Runs a multi-key command on the values of its [keys](Command::keys). A failed command
    /// returns no writes.
    ///
    /// # Panics
    /// If this is not a multi-key command, or if there is not one buffer per key.
    pub fn run_multi_key(
        &self,
        buffers: &[&ValueBuffer],
        arguments: &[Bytes],
        budget: &mut Budget,
    ) -> Outcome {
        let ExecutionMode::MultiKey(function, _) = self.run else {
            panic!("{} is not a multi-key command", self.name);
        };
        function(buffers, arguments, budget)
            .unwrap_or_else(|error| (Reply::Error(error), Vec::new()))
    }

    /// Splits the command into one command per key. Empty unless its handler runs on single values.
    pub fn split_by_key<'a>(
        &'static self,
        arguments: &'a [Bytes],
    ) -> impl ExactSizeIterator<Item = (&'a Bytes, KeyCommand)> {
        let (arguments, arguments_per_key) = match self.run {
            ExecutionMode::OneKey(_) => (arguments, arguments.len().max(1)),
            ExecutionMode::EachKey(_, ReplyAggregation::Pairs) => (arguments, 2),
            ExecutionMode::EachKey(..) => (arguments, 1),
            ExecutionMode::MultiKey(..)
            | ExecutionMode::Keyless(_)
            | ExecutionMode::Frontend(_) => (&[][..], 1),
        };
        let parts = arguments.chunks(arguments_per_key);
        parts.map(move |part| (&part[0], KeyCommand::from_row(self, part[1..].to_vec())))
    }

    /// Combines the replies for the keys of [`Command::split_by_key`].
    #[must_use]
    pub fn join(&self, mut replies: Vec<Reply>) -> Reply {
        let ExecutionMode::EachKey(_, join) = self.run else {
            return replies.pop().unwrap_or(Reply::Nil);
        };
        if join == ReplyAggregation::List {
            for reply in &mut replies {
                if reply.error() == Some(&Error::WrongType) {
                    *reply = Reply::Nil;
                }
            }
        }
        if let Some(error) = self.combined_error(&replies) {
            return Reply::Error(error);
        }
        match join {
            ReplyAggregation::List => Reply::Array(replies),
            ReplyAggregation::Pairs => Reply::ok(),
            ReplyAggregation::Sum => {
                Reply::count(replies.iter().filter(|r| **r == Reply::Int(1)).count())
            }
        }
    }

    /// Returns the overall error of a command that failed for at least one of its keys.
    fn combined_error(&self, replies: &[Reply]) -> Option<Error> {
        let errors = || replies.iter().filter_map(Reply::error);
        let unconfirmed = errors().find(|error| matches!(error, Error::Unconfirmed(_)));
        let error = unconfirmed.or(errors().next())?;
        let failed = errors().count();
        let total = replies.len();
        if failed == total || !self.writes() {
            return Some(error.clone());
        }
        let done = total - failed;
        let message = format!("partial write: {done} of {total} keys were written: {error}");
        Some(Error::Unconfirmed(message.into()))
    }
}
