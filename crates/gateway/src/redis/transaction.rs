//! The commands between `MULTI` and `EXEC`.

use bytes::Bytes;
use quorate_redis::{Command, Error, Limits, PortCommand, Run};

use super::budget::size_of;

/// The commands that wait for `EXEC`. Together, they have the limits of one command.
#[derive(Default)]
pub(super) struct Transaction {
    commands: Vec<(&'static Command, Vec<Bytes>)>,
    words: usize,
    bytes: usize,
    has_failed: bool,
}

impl Transaction {
    /// Whether a command waits for `EXEC`. The others end the transaction.
    pub(super) fn takes(command: &Command) -> bool {
        use PortCommand::{Discard, Exec, Quit, Reset};
        !matches!(command.run, Run::Port(Exec | Discard | Quit | Reset))
    }

    /// The memory of the commands, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a command.
    ///
    /// # Errors
    /// If the command is refused. Then `EXEC` fails, too.
    pub(super) fn add(
        &mut self,
        command: Result<&'static Command, Error>,
        words: Vec<Bytes>,
        limits: Limits,
    ) -> Result<(), Error> {
        use PortCommand::{Auth, Hello, Multi, Subscribe, Unsubscribe};
        let (count, bytes) = (self.words + words.len(), self.bytes + size_of(&words));
        let checked = command.and_then(|command| match command.run {
            Run::Port(Multi) => Err(Error::invalid("MULTI calls can not be nested")),
            Run::Port(Auth | Hello | Subscribe | Unsubscribe) => {
                let why = format!(
                    "{} is not allowed in transactions",
                    command.name.to_uppercase()
                );
                Err(Error::Invalid(why.into()))
            }
            _ if count > limits.words_max || bytes > limits.bytes_max => Err(Error::TooLarge(
                "the transaction is too large: send several".into(),
            )),
            _ => Ok(command),
        });
        self.has_failed |= checked.is_err();
        let command = checked?;
        if !self.has_failed {
            (self.words, self.bytes) = (count, bytes);
            self.commands.push((command, words));
        }
        Ok(())
    }

    /// The commands with their words. `None` if one of them was refused.
    pub(super) fn finish(self) -> Option<Vec<(&'static Command, Vec<Bytes>)>> {
        (!self.has_failed).then_some(self.commands)
    }
}
