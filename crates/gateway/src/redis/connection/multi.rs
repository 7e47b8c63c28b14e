//! The queue of commands between `MULTI` and `EXEC`.

use bytes::Bytes;
use quorate_redis::{Command, Error, ExecutionMode, FrontendCommand, Limits};

use crate::redis::budget::command_bytes;
use crate::redis::execution::pipeline::common_hash_tag;
use crate::redis::execution::scripts::script_keys;

/// The commands queued for `EXEC`. The size limits of a single command apply to their total.
#[derive(Default)]
pub(super) struct MultiQueue {
    commands: Vec<(&'static Command, Vec<Bytes>)>,
    arguments: usize,
    bytes: usize,
    has_failed: bool,
    /// Whether the transaction was preceded by `WATCH`.
    has_watch: bool,
}

/// Whether all earlier commands of the pipeline must complete before this one runs.
pub(super) fn needs_earlier_commands(command: FrontendCommand) -> bool {
    use FrontendCommand::{DbSize, FlushAll, FlushDb, Keys, PubSub, Scan, Wait, Watch};
    matches!(
        command,
        Scan | Keys | DbSize | FlushDb | FlushAll | Wait | Watch | PubSub
    )
}

/// Whether a command may be queued in a `MULTI` that follows `WATCH`. Such commands are deferred
/// until the watched keys are validated, which is impossible for commands that run outside the
/// pipeline or change the connection state.
fn is_allowed_after_watch(command: &Command, arguments: &[Bytes]) -> bool {
    use FrontendCommand::{Eval, EvalSha, Info, Ping, Publish, Time, Unwatch};
    match command.run {
        ExecutionMode::OneKey(_) | ExecutionMode::EachKey(..) | ExecutionMode::Keyless(_) => true,
        ExecutionMode::MultiKey(..) => common_hash_tag(command.keys(arguments)).is_some(),
        // An invalid key count is reported when the command runs.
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

    /// Whether a command is queued for `EXEC`, as opposed to ending the transaction.
    pub(super) fn should_queue(command: &Command) -> bool {
        use FrontendCommand::{Discard, Exec, Quit, Reset};
        !matches!(
            command.run,
            ExecutionMode::Frontend(Exec | Discard | Quit | Reset)
        )
    }

    /// Returns the memory used by the queued commands, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Queues a command.
    ///
    /// # Errors
    /// If the command is rejected, which also makes `EXEC` fail.
    pub(super) fn add(
        &mut self,
        command: Result<&'static Command, Error>,
        argv: Vec<Bytes>,
        limits: Limits,
    ) -> Result<(), Error> {
        use FrontendCommand::{Auth, Hello, Multi, Subscribe, Watch};
        let count = self.arguments + argv.len();
        let bytes = self.bytes + command_bytes(&argv);
        let checked = command.and_then(|command| match command.run {
            ExecutionMode::Frontend(Multi) => Err(Error::invalid("MULTI calls can not be nested")),
            ExecutionMode::Frontend(Auth | Hello | Subscribe | Watch) => {
                let message = format!(
                    "{} is not allowed in transactions",
                    command.name.to_uppercase()
                );
                Err(Error::Invalid(message.into()))
            }
            _ if self.has_watch && !is_allowed_after_watch(command, &argv[1..]) => {
                let message = format!(
                    "{} is not allowed in a transaction after WATCH; send the command before \
                     WATCH or after EXEC",
                    command.name.to_uppercase()
                );
                Err(Error::Unsupported(message.into()))
            }
            _ if count > limits.arguments_max || bytes > limits.bytes_max => Err(Error::TooLarge(
                "transaction too large; use smaller transactions".into(),
            )),
            _ => Ok(command),
        });
        self.has_failed |= checked.is_err();
        let command = checked?;
        if !self.has_failed {
            self.arguments = count;
            self.bytes = bytes;
            self.commands.push((command, argv));
        }
        Ok(())
    }

    /// Returns the queued commands and their arguments, or `None` if any command was rejected.
    pub(super) fn finish(self) -> Option<Vec<(&'static Command, Vec<Bytes>)>> {
        (!self.has_failed).then_some(self.commands)
    }
}
