//! The queue of commands between `MULTI` and `EXEC`.

use bytes::Bytes;
use quorate_redis::{Command, Error, ExecutionMode, FrontendCommand, Limits};

use crate::redis::budget::size_of;
use crate::redis::execution::pipeline::common_hash_tag;
use crate::redis::execution::scripts::script_keys;

/// The commands that wait for `EXEC`. Together, they have the limits of one command.
#[derive(Default)]
pub(super) struct MultiQueue {
    commands: Vec<(&'static Command, Vec<Bytes>)>,
    arguments: usize,
    bytes: usize,
    has_failed: bool,
    /// Whether it follows a `WATCH`.
    has_watch: bool,
}

/// Whether a command runs only after all commands before it.
pub(super) fn needs_earlier_commands(command: FrontendCommand) -> bool {
    use FrontendCommand::{DbSize, FlushAll, FlushDb, Keys, PubSub, Scan, Wait, Watch};
    matches!(
        command,
        Scan | Keys | DbSize | FlushDb | FlushAll | Wait | Watch | PubSub
    )
}

/// Whether a command can wait until the watched keys are checked. The others run alone, or change
/// the connection.
fn can_wait(command: &Command, arguments: &[Bytes]) -> bool {
    use FrontendCommand::{Eval, EvalSha, Info, Ping, Publish, Time, Unwatch};
    match command.run {
        ExecutionMode::OneKey(_) | ExecutionMode::EachKey(..) | ExecutionMode::Keyless(_) => true,
        ExecutionMode::MultiKey(..) => common_hash_tag(command.keys(arguments)).is_some(),
        // A wrong number of keys gets its own error later.
        ExecutionMode::Frontend(Eval | EvalSha) => {
            script_keys(arguments).is_none_or(|k| common_hash_tag(k).is_some())
        }
        ExecutionMode::Frontend(other) => matches!(other, Ping | Time | Info | Unwatch | Publish),
    }
}

impl MultiQueue {
    pub(super) fn new(has_watch: bool) -> MultiQueue {
        MultiQueue {
            has_watch,
            ..MultiQueue::default()
        }
    }

    /// Whether a command waits for `EXEC`. The others end the transaction.
    pub(super) fn takes(command: &Command) -> bool {
        use FrontendCommand::{Discard, Exec, Quit, Reset};
        !matches!(
            command.run,
            ExecutionMode::Frontend(Exec | Discard | Quit | Reset)
        )
    }

    /// The memory of the commands, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a command.
    ///
    /// # Errors
    /// If the command is rejected. Then `EXEC` fails, too.
    pub(super) fn add(
        &mut self,
        command: Result<&'static Command, Error>,
        argv: Vec<Bytes>,
        limits: Limits,
    ) -> Result<(), Error> {
        use FrontendCommand::{Auth, Hello, Multi, Subscribe, Watch};
        let (count, bytes) = (self.arguments + argv.len(), self.bytes + size_of(&argv));
        let checked = command.and_then(|command| match command.run {
            ExecutionMode::Frontend(Multi) => Err(Error::invalid("MULTI calls can not be nested")),
            ExecutionMode::Frontend(Auth | Hello | Subscribe | Watch) => {
                let why = format!(
                    "{} is not allowed in transactions",
                    command.name.to_uppercase()
                );
                Err(Error::Invalid(why.into()))
            }
            _ if self.has_watch && !can_wait(command, &argv[1..]) => {
                let why = format!(
                    "{} is not allowed in a transaction after WATCH; send the command before \
                     WATCH or after EXEC",
                    command.name.to_uppercase()
                );
                Err(Error::Unsupported(why.into()))
            }
            _ if count > limits.arguments_max || bytes > limits.bytes_max => Err(Error::TooLarge(
                "transaction too large; use smaller transactions".into(),
            )),
            _ => Ok(command),
        });
        self.has_failed |= checked.is_err();
        let command = checked?;
        if !self.has_failed {
            (self.arguments, self.bytes) = (count, bytes);
            self.commands.push((command, argv));
        }
        Ok(())
    }

    /// The commands with their arguments. `None` if one of them was rejected.
    pub(super) fn finish(self) -> Option<Vec<(&'static Command, Vec<Bytes>)>> {
        (!self.has_failed).then_some(self.commands)
    }
}
