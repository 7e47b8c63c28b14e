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

/// No command has a longer name.
const NAME_BYTES_MAX: usize = 24;

/// A row of the table.
#[derive(Debug)]
pub struct Command {
    /// In small letters.
    pub name: &'static str,
    /// The arity: the number of arguments, with the name and the keys. Negative for a minimum.
    pub arity: i8,
    /// The command's data access mode.
    pub effect: Effect,
    /// Which keys the command has, and what carries it out.
    pub run: ExecutionMode,
    /// Whether the command chooses at random. See [`KeyCommand::with_seed`].
    pub is_random: bool,
}

/// A command's data access mode.
#[derive(Clone, Copy, Debug)]
pub enum Effect {
    /// It uses no data.
    None,
    /// It reads only a string, the type, the expiry time, or the fields and elements that its
    /// arguments name.
    ReadsNamed,
    /// It reads all of a value, or many keys.
    Reads,
    /// It removes data, or changes an expiry time. So it also works on a full disk.
    Removes,
    /// It adds data.
    Adds,
    /// It may add to a number.
    Counts,
    /// It replaces the value. The function says whether, with these arguments, the effect and the
    /// reply are the same whatever the key has.
    Replaces(fn(&[Bytes]) -> bool),
}

/// Carries out a command on the value of its key. The arguments do not contain the key.
pub(crate) type OnValue = fn(&mut ValueBuffer, Arguments<'_>, &mut Budget) -> Result<Reply, Error>;

/// The reply of a command that needs its keys together, and its writes. Each write has the position
/// of its key among the keys.
pub type Outcome = (Reply, Vec<(usize, KeyCommand)>);

/// Carries out a command on the values of its keys. The arguments contain the keys.
type OnValues = fn(&[&ValueBuffer], &[Bytes], &mut Budget) -> Result<Outcome, Error>;

/// Which keys a command has, and what carries it out.
#[derive(Clone, Copy, Debug)]
pub enum ExecutionMode {
    /// The first argument is the key. The function runs on its value.
    OneKey(OnValue),
    /// All arguments are keys, or pairs of a key and a value. The function runs on each value.
    EachKey(OnValue, ReplyAggregation),
    /// The function needs the values of all keys together. The frontend reads them.
    MultiKey(OnValues, KeyScope),
    /// The function needs nothing but the arguments.
    Keyless(fn(Arguments<'_>, &mut Budget) -> Result<Reply, Error>),
    /// The frontend carries it out, because it needs the connection, the clock, or many keys.
    Frontend(FrontendCommand),
}

/// Which keys a command can use together.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyScope {
    /// All arguments are keys. They may have several [hash tags](crate::hash_tag_of).
    AnyHashTags,
    /// All arguments are keys of one hash tag.
    OneHashTag,
    /// The arguments are pairs of a key and a value, and the keys have one hash tag.
    PairsOfOneHashTag,
}

/// How the replies for several keys become one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplyAggregation {
    /// The numbers are added.
    Sum,
    /// The replies become a list, with nothing for keys of other types.
    List,
    /// The arguments are pairs, and the reply is `OK`.
    Pairs,
}

/// A command that the frontend carries out. Most variants have the name of their command.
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

/// A row of the table.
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

/// Calls `find` with a name in small letters. `None` if no command has such a long name.
pub(crate) fn by_name<T>(name: &[u8], find: impl FnOnce(&[u8]) -> Option<T>) -> Option<T> {
    let mut buffer = [0; NAME_BYTES_MAX];
    let lower = buffer.get_mut(..name.len())?;
    lower.copy_from_slice(name);
    lower.make_ascii_lowercase();
    find(lower)
}

impl Command {
    /// The same row, for a command that chooses at random.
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

    /// The command with this name, in small or capital letters.
    #[must_use]
    pub fn named(name: &[u8]) -> Option<&'static Command> {
        by_name(name, |name| BY_NAME.get(name).copied())
    }

    /// The name under which a command is counted: its own if Quorate or Redis has it, and otherwise
    /// `unknown`. So clients cannot invent names.
    #[must_use]
    pub fn label(name: &[u8]) -> &'static str {
        let known = Command::named(name).map(|command| command.name);
        let rejected = || rejected::find(name).map(|(name, _)| name);
        known.or_else(rejected).unwrap_or("unknown")
    }

    /// The command that a client or a script has sent. Its name is `argv[0]`.
    ///
    /// # Errors
    /// If Quorate has no such command, or if it has too few or too many arguments.
    pub fn of(argv: &[Bytes]) -> Result<&'static Command, Error> {
        let (name, arguments) = argv.split_first().ok_or(Error::SYNTAX)?;
        let command = Command::named(name).ok_or_else(|| rejected::error(name, arguments))?;
        let has_pairs = command.key_positions()[2] == 2;
        if command.allows(argv.len()) && !(has_pairs && arguments.len() % 2 == 1) {
            Ok(command)
        } else {
            Err(Error::wrong_number(command.name))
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

    /// The keys among the arguments of the command. Scripts name theirs in another way.
    #[must_use]
    pub fn keys<'a>(&self, arguments: &'a [Bytes]) -> Vec<&'a Bytes> {
        let [_, last, step] = self.key_positions();
        let keys = arguments.iter().step_by(step.max(1) as usize);
        keys.take(usize::try_from(last).unwrap_or(usize::MAX))
            .collect()
    }

    /// Runs a command that needs the values of its [keys](Command::keys) together. After an error,
    /// it has no writes.
    ///
    /// # Panics
    /// If it is another command, or if there is not one draft for each key.
    pub fn run_together(
        &self,
        drafts: &[&ValueBuffer],
        arguments: &[Bytes],
        budget: &mut Budget,
    ) -> Outcome {
        let ExecutionMode::MultiKey(function, _) = self.run else {
            panic!("{} is not a multi-key command", self.name);
        };
        function(drafts, arguments, budget).unwrap_or_else(|why| (Reply::Error(why), Vec::new()))
    }

    /// Splits the command by key. Empty if it does not run on values.
    pub fn on_keys<'a>(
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
        parts.map(move |part| (&part[0], KeyCommand::of(self, part[1..].to_vec())))
    }

    /// Combines the replies for the keys of [`Command::on_keys`].
    #[must_use]
    pub fn join(&self, mut replies: Vec<Reply>) -> Reply {
        let ExecutionMode::EachKey(_, join) = self.run else {
            return replies.pop().unwrap_or(Reply::Nil);
        };
        if join == ReplyAggregation::List {
            let of_other_types = replies.iter_mut();
            let of_other_types = of_other_types.filter(|r| r.error() == Some(&Error::WrongType));
            of_other_types.for_each(|reply| *reply = Reply::Nil);
        }
        if let Some(error) = self.error_among(&replies) {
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

    /// The error of a command on several keys, if it has failed for some of them.
    fn error_among(&self, replies: &[Reply]) -> Option<Error> {
        let errors = || replies.iter().filter_map(Reply::error);
        let unconfirmed = errors().find(|error| matches!(error, Error::Unconfirmed(_)));
        let error = unconfirmed.or(errors().next())?;
        let (failed, all) = (errors().count(), replies.len());
        if failed == all || !self.writes() {
            return Some(error.clone());
        }
        let done = all - failed;
        let why = format!("partial write: {done} of {all} keys were written: {error}");
        Some(Error::Unconfirmed(why.into()))
    }
}
